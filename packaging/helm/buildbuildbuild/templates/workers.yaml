{{- range $suffix, $group := include "bbb.workerGroups" . | fromJson }}
{{- $name := printf "%s-workers%s" (include "bbb.name" $) $suffix }}
{{- include "bbb.completeStorage" (dict "group" . "name" $name) }}

{{- $settings := dict "BBB_WORKER_SLOTS" .slots "BBB_SANDBOX" "namespaces" }}
{{- if .tunResource }}{{ $_ := set .resources "limits" (merge (dict .tunResource 1) (.resources.limits | default dict)) }}{{ end }}
{{- if .dedicatedPool }}{{ $_ := set $settings "BBB_POOL" .dedicatedPool }}
{{- else if .pool }}{{ $_ := set $settings "BBB_PLATFORM" (print "Pool=" .pool) }}{{ end }}
{{- if .preemptible }}{{ $_ := set $settings "BBB_PREEMPTIBLE" true }}{{ end }}
{{- if include "bbb.isExternal" . }}
{{- $settings = merge $settings (dict "BBB_SERVER" .external.server "BBB_CACHE_DIR" "/var/lib/buildbuildbuild" "BBB_LOG_FORMAT" "json") }}
{{- end }}
{{- $pods := dict "root" $ "component" (print "worker" $suffix) "group" . "settings" $settings "name" $name "maxUnavailable" "25%" }}

{{- $slots := toString .slots }}
{{- if eq $slots "auto" }}
  {{- $slots = dig "limits" "cpu" "" .resources | toString }}
  {{- if not (regexMatch "^[1-9][0-9]*$" $slots) }}{{ fail (print $name ": 'slots: auto' needs resources.limits.cpu in whole processors") }}{{ end }}
{{- end }}
{{- $minReplicas := ternary (ternary 0 2 (eq .autoscaler "keda")) .minReplicas (kindIs "invalid" .minReplicas) }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{- include "bbb.selector" $pods | nindent 4 }}
spec:
  {{- if eq .autoscaler "none" }}
  replicas: {{ $minReplicas }}
  {{- end }}
  strategy:
    rollingUpdate: { maxSurge: 25%, maxUnavailable: 0 }
  selector:
    matchLabels: {{- include "bbb.selector" $pods | nindent 6 }}
  template: {{- include "bbb.pod" $pods | nindent 4 }}
---
{{ include "bbb.disruptionBudget" $pods }}

{{- if eq .autoscaler "cpu" }}
{{- if not $minReplicas }}{{ fail (print $name ": only 'autoscaler: keda' scales up from zero") }}{{ end }}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: {{ $name }}
  labels: {{- include "bbb.label" $ | nindent 4 }}
spec:
  scaleTargetRef: { apiVersion: apps/v1, kind: Deployment, name: {{ $name }} }
  minReplicas: {{ $minReplicas }}
  maxReplicas: {{ .maxReplicas }}
  metrics:
    - type: Resource
      resource:
        name: cpu
        target: { type: Utilization, averageUtilization: 60 }
  behavior:
    scaleDown: { stabilizationWindowSeconds: {{ .scaleDownSeconds }} }
{{- end }}

{{- if eq .autoscaler "keda" }}
{{- if not $.Values.cache.enabled }}{{ fail (print $name ": 'autoscaler: keda' needs cache nodes, which hold the queue while there is no worker") }}{{ end }}
---
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: {{ $name }}
  labels: {{- include "bbb.label" $ | nindent 4 }}
spec:
  scaleTargetRef: { name: {{ $name }} }
  minReplicaCount: {{ $minReplicas }}
  maxReplicaCount: {{ .maxReplicas }}
  pollingInterval: 5
  cooldownPeriod: {{ .scaleDownSeconds }}
  advanced:
    horizontalPodAutoscalerConfig:
      behavior:
        scaleDown: { stabilizationWindowSeconds: {{ .scaleDownSeconds }} }
  triggers:
    - type: metrics-api
      metricType: AverageValue
      metadata:
        # KEDA calls from its own namespace, so the address names that of the nodes.
        url: http{{ if $.Values.tls.existingSecret }}s{{ end }}://{{ include "bbb.host" $ }}:1234/api/v1/scale{{ with or .dedicatedPool .pool }}?pool={{ urlquery . }}{{ end }}
        valueLocation: desired_slots
        # The slots of one worker.
        targetValue: {{ quote $slots }}
        authMode: apiKey
        method: header
        keyParamName: {{ ternary "x-build-key" "x-build-token" $.Values.policy.enabled }}
      authenticationRef: { name: {{ include "bbb.name" $ }} }
{{- end }}
{{- end }}

{{- if include "bbb.usesKeda" . }}
---
apiVersion: keda.sh/v1alpha1
kind: TriggerAuthentication
metadata:
  name: {{ include "bbb.name" . }}
  labels: {{- include "bbb.label" . | nindent 4 }}
spec:
  secretTargetRef:
    {{- if .Values.policy.enabled }}
    - { parameter: apiKey, name: {{ include "bbb.policySecret" . }}, key: scaler-token }
    {{- else }}
    - { parameter: apiKey, name: {{ include "bbb.secret" . }}, key: token }
    {{- end }}
{{- end }}
