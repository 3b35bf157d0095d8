{{/* The name of the release's objects. It begins as the alerts expect the name of a scrape job to. */}}
{{- define "bbb.name" -}}
{{- if hasPrefix .Chart.Name .Release.Name }}{{ .Release.Name }}{{ else }}{{ .Chart.Name }}-{{ .Release.Name }}{{ end -}}
{{- end }}

{{/* The label of all objects of the release. */}}
{{- define "bbb.label" -}}
app.kubernetes.io/name: {{ include "bbb.name" . }}
{{- end }}

{{- define "bbb.host" -}}
{{ include "bbb.name" . }}.{{ .Release.Namespace }}.svc
{{- end }}

{{- define "bbb.secret" -}}
{{ .Values.existingSecret | default (include "bbb.name" .) }}
{{- end }}

{{- define "bbb.policySecret" -}}
{{ .Values.policy.existingSecret | default (printf "%s-policy" (include "bbb.name" .)) }}
{{- end }}

{{/* Takes 'root', 'secret', 'key' and 'prefix'. Gives the value that the cluster has, or a new random one. */}}
{{- define "bbb.keptOrRandom" -}}
{{- $secret := lookup "v1" "Secret" .root.Release.Namespace .secret -}}
{{ dig "data" .key "" $secret | b64dec | default (print .prefix (randBytes 32 | sha256sum)) }}
{{- end }}

{{/* Gives a setting as text. Helm reads numbers as floats, and would print large ones with an exponent. */}}
{{- define "bbb.text" -}}
{{ if kindIs "string" . }}{{ quote . }}{{ else }}{{ toJson . | quote }}{{ end }}
{{- end }}

{{/* The enabled groups of workers, by the suffix of their names. */}}
{{- define "bbb.workerGroups" -}}
{{- $groups := dict -}}
{{- if .Values.workers.enabled }}{{ $_ := set $groups "" .Values.workers }}{{ end -}}
{{- range $name, $differences := .Values.extraWorkers -}}
  {{- $group := mergeOverwrite (deepCopy $.Values.workers) (dict "enabled" true) $differences -}}
  {{- if $group.enabled }}{{ $_ := set $groups (print "-" $name) $group }}{{ end -}}
{{- end -}}
{{ toJson $groups }}
{{- end }}

{{/* Takes a group. Not empty if it has external workers. */}}
{{- define "bbb.isExternal" -}}
{{ dig "external" "server" "" . }}
{{- end }}

{{/* Not empty if the release has nodes, and not only external workers. */}}
{{- define "bbb.hasNodes" -}}
{{- if .Values.cache.enabled }}yes{{ end -}}
{{- range include "bbb.workerGroups" . | fromJson }}{{ if not (include "bbb.isExternal" .) }}yes{{ end }}{{ end -}}
{{- end }}

{{/* Not empty if KEDA scales any group. */}}
{{- define "bbb.usesKeda" -}}
{{- range include "bbb.workerGroups" . | fromJson }}{{ if eq .autoscaler "keda" }}yes{{ end }}{{ end -}}
{{- end }}

{{/* The variables of all nodes. */}}
{{- define "bbb.settings" -}}
{{- $settings := dict
  "BBB_BUCKET" (required "set bucket.url, such as s3://builds/main" .Values.bucket.url)
  "BBB_LISTEN" "[::]"
  "BBB_JOIN" (printf "%s-members:7946" (include "bbb.name" .))
  "BBB_AUTOJOIN_UDP" "false"
  "BBB_CACHE_DIR" "/var/lib/buildbuildbuild"
  "BBB_LOG_FORMAT" "json" -}}
{{- /* Secrets are mounted below /run, because actions see /etc. */ -}}
{{- if .Values.policy.enabled }}{{ $_ := set $settings "BBB_POLICY" "/run/policy/policy.toml" }}{{ end -}}
{{- if .Values.tls.existingSecret -}}
  {{- $_ := set $settings "BBB_TLS_CERT" "/run/tls/tls.crt" }}{{ $_ := set $settings "BBB_TLS_KEY" "/run/tls/tls.key" -}}
{{- end -}}
{{- range $name, $value := mergeOverwrite $settings .Values.settings }}
{{ $name }}: {{ include "bbb.text" $value }}
{{- end }}
{{- end }}
