# Admits only the nodes themselves, and clients in namespaces with the label buildbuildbuild-client=true.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - network-policy.yaml
