# A remote cache without execution.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: buildbuildbuild
resources:
  - ../base
components:
  - ../components/cache
