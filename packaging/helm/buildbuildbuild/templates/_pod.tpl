{{/*
The templates below take 'root', 'component' and 'group', which holds the values of the cache nodes or of a group of workers.
*/}}

{{- define "bbb.selector" -}}
{{- /* External workers are no members, so services and network policies must not select them. */ -}}
{{ include "bbb.label" .root }}{{ if include "bbb.isExternal" (.group | default dict) }}-external{{ end }}
app.kubernetes.io/component: {{ .component }}
{{- end }}

{{/* Also takes 'settings', the variables that the group's values imply. */}}
{{- define "bbb.pod" -}}
{{- $values := .root.Values -}}
{{- $name := include "bbb.name" .root -}}
{{- $secret := include "bbb.secret" .root -}}
{{- $isWorker := ne .component "cache" -}}
{{- $external := ternary .group.external dict (not (empty (include "bbb.isExternal" .group))) -}}
{{- $defaults := dict "BBB_DRAIN_TIMEOUT" (printf "%ds" (int .group.drainSeconds)) "BBB_CACHE_SIZE" (include "bbb.cacheSize" .group.storage) -}}
{{- range .group.env }}{{ $_ := unset $defaults .name }}{{ end -}}
metadata:
  labels:
    {{- include "bbb.selector" . | nindent 4 }}
    {{- with .group.podLabels }}{{ toYaml . | nindent 4 }}{{ end }}
  annotations:
    {{- if not $external }}
    # A changed setting restarts the pods.
    checksum/settings: {{ include "bbb.settings" .root | sha256sum | quote }}
    {{- end }}
    {{- with .group.podAnnotations }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  {{- if $external }}
  automountServiceAccountToken: false
  {{- else }}
  serviceAccountName: {{ $name }}
  {{- end }}
  # Service links would define variables such as BBB_PORT if a service were named bbb.
  enableServiceLinks: false
  # The preStop pause, up to an hour for the jobs of `run`, BBB_DRAIN_TIMEOUT, and 15 s to copy pending writes and close.
  terminationGracePeriodSeconds: {{ add .group.drainSeconds 3620 }}
  {{- with $values.image.pullSecrets }}
  imagePullSecrets:
    {{- range . }}
    - name: {{ . }}
    {{- end }}
  {{- end }}
  {{- range $key := list "nodeSelector" "tolerations" "priorityClassName" }}
  {{- with get $.group $key }}
  {{ $key }}: {{ toJson . }}
  {{- end }}
  {{- end }}
  {{- if $isWorker }}
  # Kubernetes allows 'procMount: Unmasked' only in a pod with its own user namespace.
  hostUsers: false
  {{- end }}
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    fsGroup: 10001
    # Otherwise Kubernetes changes the mode of every cached file at each start.
    fsGroupChangePolicy: OnRootMismatch
    {{- if $isWorker }}
    # The default profiles forbid the sandbox's namespaces and mounts. Each action gets the sandbox's own filter.
    seccompProfile: { type: Unconfined }
    appArmorProfile: {{ toJson .group.appArmorProfile }}
    {{- with .group.seLinuxOptions }}
    seLinuxOptions: {{ toJson . }}
    {{- end }}
    {{- else }}
    seccompProfile: { type: RuntimeDefault }
    {{- end }}
  affinity:
    podAntiAffinity:
      preferredDuringSchedulingIgnoredDuringExecution:
        - weight: 100
          podAffinityTerm:
            topologyKey: kubernetes.io/hostname
            labelSelector:
              matchLabels: {{- include "bbb.selector" . | nindent 16 }}
  containers:
    - name: node
      image: {{ required "set image.repository to where you have copied the image" $values.image.repository }}:{{ $values.image.tag | default .root.Chart.AppVersion }}
      {{- if $external }}
      args: [worker{{ if $external.caKey }}, --tls_certificate=/run/ca/ca.crt{{ end }}]
      {{- else }}
      ports:
        - { name: api, containerPort: 1234 }
        - { name: gossip, containerPort: 7946, protocol: UDP }
      envFrom:
        # Each key is a variable with credentials for the bucket.
        - secretRef: { name: {{ $values.bucket.existingSecret | default (print $name "-bucket") }}, optional: {{ empty $values.bucket.existingSecret }} }
        - configMapRef: { name: {{ $name }} }
      {{- end }}
      env:
        {{- range $variable, $value := mergeOverwrite $defaults .settings (.group.settings | default dict) }}
        {{- if not (kindIs "invalid" $value) }}
        - { name: {{ $variable }}, value: {{ include "bbb.text" $value }} }
        {{- end }}
        {{- end }}
        {{- if $external }}
        - name: BBB_NODE_NAME
          valueFrom:
            fieldRef: { fieldPath: metadata.name }
        - name: BBB_TOKEN
          valueFrom:
            secretKeyRef: { name: {{ required "set external.existingSecret to a Secret with the worker's token" $external.existingSecret }}, key: token }
        {{- else }}
        # Named here so that the pod does not start without a bucket.
        - name: BBB_BUCKET
          valueFrom:
            configMapKeyRef: { name: {{ $name }}, key: BBB_BUCKET }
        - name: BBB_NODE_NAME
          valueFrom:
            fieldRef: { fieldPath: metadata.name }
        - name: BBB_BIND_HOST
          valueFrom:
            fieldRef: { fieldPath: status.podIP }
        - name: BBB_ADVERTISE_HOST
          valueFrom:
            fieldRef: { fieldPath: status.podIP }
        {{- if $values.zones }}
        - name: BBB_ZONE
          valueFrom:
            fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" }
        {{- end }}
        - name: BBB_SECRET_KEY
          valueFrom:
            secretKeyRef: { name: {{ $secret }}, key: cluster-key }
        - name: TOKEN
          valueFrom:
            secretKeyRef: { name: {{ $secret }}, key: token }
        - name: BBB_REQUIRED_HEADER
          value: x-build-token=$(TOKEN)
        {{- range $variable := list "AWS_ACCESS_KEY_ID" "AWS_SECRET_ACCESS_KEY" }}
        - name: {{ $variable }}
          valueFrom:
            secretKeyRef:
              name: {{ $values.bucket.existingSecret | default $secret }}
              key: {{ $variable | lower | replace "_" "-" }}
              optional: true
        {{- end }}
        {{- end }}
        {{- with .group.env }}{{ toYaml . | nindent 8 }}{{ end }}
      resources: {{- toYaml .group.resources | nindent 8 }}
      {{- if not $external }}
      # The port opens when the store is open, which takes time for a large one.
      startupProbe:
        tcpSocket: { port: api }
        periodSeconds: 2
        failureThreshold: 300
      readinessProbe:
        httpGet: { path: /healthz, port: api{{ if $values.tls.existingSecret }}, scheme: HTTPS{{ end }} }
        periodSeconds: 2
        timeoutSeconds: 3
        failureThreshold: 2
      # Not /healthz: a restart does not cure a full disk.
      livenessProbe:
        tcpSocket: { port: api }
        periodSeconds: 10
        timeoutSeconds: 5
        failureThreshold: 6
      lifecycle:
        # An idle node exits at once on SIGTERM, before the service has stopped sending clients to it.
        preStop:
          sleep: { seconds: 5 }
      {{- end }}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities:
          drop: [ALL]
        {{- if $isWorker }}
        # The kernel refuses to mount a new /proc for an action while parts of the container's are masked.
        procMount: Unmasked
        {{- end }}
      volumeMounts:
        - { name: cache, mountPath: /var/lib/buildbuildbuild }
        - { name: tmp, mountPath: /tmp }
        {{- if and $values.policy.enabled (not $external) }}
        - { name: policy, mountPath: /run/policy }
        {{- end }}
        {{- if $external.caKey }}
        - { name: ca, mountPath: /run/ca }
        {{- else if and $values.tls.existingSecret (not $external) }}
        - { name: tls, mountPath: /run/tls }
        {{- end }}
        {{- with .group.volumeMounts }}{{ toYaml . | nindent 8 }}{{ end }}
  volumes:
    - name: tmp
      emptyDir: { sizeLimit: 1Gi }
    {{- if $isWorker }}
    - name: cache
      # Kubernetes evicts the pod at this limit. BBB_CACHE_SIZE and the request for ephemeral-storage go with it.
      emptyDir: { sizeLimit: {{ .group.storage }} }
    {{- end }}
    {{- if and $values.policy.enabled (not $external) }}
    - name: policy
      secret:
        secretName: {{ include "bbb.policySecret" .root }}
        items: [{ key: policy.toml, path: policy.toml }]
    {{- end }}
    {{- if $external.caKey }}
    - name: ca
      secret:
        secretName: {{ $external.existingSecret }}
        items: [{ key: {{ $external.caKey }}, path: ca.crt }]
    {{- else if and $values.tls.existingSecret (not $external) }}
    - name: tls
      secret: { secretName: {{ $values.tls.existingSecret }} }
    {{- end }}
    {{- with .group.volumes }}{{ toYaml . | nindent 4 }}{{ end }}
{{- end }}

{{/* Also takes 'name' and 'maxUnavailable'. */}}
{{- define "bbb.disruptionBudget" -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .name }}
  labels: {{- include "bbb.selector" . | nindent 4 }}
spec:
  maxUnavailable: {{ .maxUnavailable }}
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{- include "bbb.selector" . | nindent 6 }}
{{- end }}
