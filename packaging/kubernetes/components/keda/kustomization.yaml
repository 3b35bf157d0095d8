# Scales the workers by queued and running actions, down to none. Needs KEDA and the component 'cache', whose nodes
# hold the queue meanwhile. Use it instead of the component 'hpa'.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - keda.yaml
