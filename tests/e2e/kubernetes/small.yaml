# The end of a kustomization.yaml: sizes for a small machine.
patches:
  - target: { kind: Deployment|StatefulSet }
    patch: |
      - op: replace
        path: /spec/template/spec/containers/0/resources/requests
        value: { cpu: 100m, memory: 256Mi }
