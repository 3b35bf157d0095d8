# Named tokens and rules. KEDA gets a token that opens only the metrics. Needs the Secret of ../../make-policy.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
configMapGenerator:
  - name: buildbuildbuild
    behavior: merge
    literals:
      - BBB_POLICY=/run/policy/policy.toml
patches:
  - target: { kind: Deployment|StatefulSet, labelSelector: app.kubernetes.io/name=buildbuildbuild }
    patch: |
      - op: add
        path: /spec/template/spec/containers/0/volumeMounts/-
        value: { name: policy, mountPath: /run/policy }
      - op: add
        path: /spec/template/spec/volumes/-
        value:
          name: policy
          secret:
            secretName: buildbuildbuild-policy
            items: [{ key: policy.toml, path: policy.toml }]
  - target: { kind: ScaledObject, name: buildbuildbuild-workers }
    patch: |
      - { op: replace, path: /spec/triggers/0/metadata/keyParamName, value: x-build-key }
  - target: { kind: TriggerAuthentication, name: buildbuildbuild }
    patch: |
      - op: replace
        path: /spec/secretTargetRef/0
        value: { parameter: apiKey, name: buildbuildbuild-policy, key: scaler-token }
