# Cache nodes that serve the clients, and workers that KEDA scales by the queue, down to none.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: buildbuildbuild
resources:
  - ../base
components:
  - ../components/cache
  - ../components/workers
  - ../components/keda
