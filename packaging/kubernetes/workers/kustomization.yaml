# Workers alone, which also serve the clients and the cache.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: buildbuildbuild
resources:
  - ../base
components:
  - ../components/workers
  - ../components/hpa
