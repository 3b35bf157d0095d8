# TLS for clients. Needs the Secret buildbuildbuild-tls, whose certificate covers buildbuildbuild.buildbuildbuild.svc.
# List it after the component 'pod-monitor'.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
configMapGenerator:
  - name: buildbuildbuild
    behavior: merge
    literals:
      - BBB_TLS_CERT=/run/tls/tls.crt
      - BBB_TLS_KEY=/run/tls/tls.key
patches:
  - target: { kind: Deployment|StatefulSet, labelSelector: app.kubernetes.io/name=buildbuildbuild }
    patch: |
      - { op: add, path: /spec/template/spec/containers/0/readinessProbe/httpGet/scheme, value: HTTPS }
      - op: add
        path: /spec/template/spec/containers/0/volumeMounts/-
        value: { name: tls, mountPath: /run/tls }
      - op: add
        path: /spec/template/spec/volumes/-
        value:
          name: tls
          secret: { secretName: buildbuildbuild-tls }
  - target: { kind: ScaledObject, name: buildbuildbuild-workers }
    patch: |
      - op: replace
        path: /spec/triggers/0/metadata/url
        value: https://buildbuildbuild.buildbuildbuild.svc:1234/api/v1/scale
  - target: { kind: PodMonitor, name: buildbuildbuild }
    patch: |
      - { op: add, path: /spec/podMetricsEndpoints/0/scheme, value: https }
      - op: add
        path: /spec/podMetricsEndpoints/0/tlsConfig
        value:
          serverName: buildbuildbuild.buildbuildbuild.svc
          # Remove this for a public authority.
          ca:
            secret: { name: buildbuildbuild-tls, key: ca.crt }
