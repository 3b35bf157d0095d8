# Nodes without slots, on persistent disks.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - cache.yaml
patches:
  # Clients connect to these nodes only, because workers come and go.
  - patch: |
      apiVersion: v1
      kind: Service
      metadata:
        name: buildbuildbuild
      spec:
        selector:
          app.kubernetes.io/component: cache
