{{- if .Values.networkPolicy.enabled }}
{{- $members := list (dict "podSelector" (dict "matchLabels" (include "bbb.label" . | fromYaml))) | toJson }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "bbb.name" . }}
  labels: {{- include "bbb.label" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "bbb.label" . | nindent 6 }}
  policyTypes: [Ingress{{ if .Values.networkPolicy.egress }}, Egress{{ end }}]
  ingress:
    - from: {{ $members }}
      ports: [{ port: 1234, protocol: TCP }, { port: 7946, protocol: UDP }]
    {{- /* A rule with an empty 'from' would admit everybody. */}}
    {{- with .Values.networkPolicy.clients }}
    - from: {{ toJson . }}
      ports: [{ port: 1234, protocol: TCP }]
    {{- end }}
  {{- with .Values.networkPolicy.egress }}
  egress:
    - to: {{ $members }}
    {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}
