# Scales the workers by their CPU use. Needs the metrics server.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - hpa.yaml
