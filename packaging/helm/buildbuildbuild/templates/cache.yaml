{{- if .Values.cache.enabled }}
{{- $name := printf "%s-cache" (include "bbb.name" .) }}
{{- $pods := dict "root" . "component" "cache" "group" .Values.cache "settings" (dict "BBB_WORKER_SLOTS" 0) "name" $name "maxUnavailable" 1 }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "bbb.selector" $pods | nindent 4 }}
spec:
  # A StatefulSet keeps each node's name, which decides the blobs that it owns, together with its disk.
  replicas: {{ .Values.cache.replicas }}
  serviceName: {{ include "bbb.name" . }}-members
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels: {{- include "bbb.selector" $pods | nindent 6 }}
  template: {{- include "bbb.pod" $pods | nindent 4 }}
  volumeClaimTemplates:
    - metadata:
        name: cache
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.cache.storageClassName }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: { storage: {{ .Values.cache.storage }} }
---
{{ include "bbb.disruptionBudget" $pods }}
{{- end }}
