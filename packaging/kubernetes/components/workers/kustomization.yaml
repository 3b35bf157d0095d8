# Nodes with slots, on disks that end with the pod.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - workers.yaml
