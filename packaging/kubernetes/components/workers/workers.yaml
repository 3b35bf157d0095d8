# Written by scripts/render-kubernetes from the Helm chart.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: buildbuildbuild-workers
  labels:
    app.kubernetes.io/name: buildbuildbuild
    app.kubernetes.io/component: worker
spec:
  strategy:
    rollingUpdate: { maxSurge: 25%, maxUnavailable: 0 }
  selector:
    matchLabels:
      app.kubernetes.io/name: buildbuildbuild
      app.kubernetes.io/component: worker
  template:
    metadata:
      labels:
        app.kubernetes.io/name: buildbuildbuild
        app.kubernetes.io/component: worker
    spec:
      serviceAccountName: buildbuildbuild
      # Service links would define variables such as BBB_PORT if a service were named bbb.
      enableServiceLinks: false
      # The preStop pause, up to an hour for the jobs of `run`, BBB_DRAIN_TIMEOUT, and 15 s to copy pending writes and close.
      terminationGracePeriodSeconds: 3905
      # Kubernetes allows 'procMount: Unmasked' only in a pod with its own user namespace.
      hostUsers: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        # Otherwise Kubernetes changes the mode of every cached file at each start.
        fsGroupChangePolicy: OnRootMismatch
        # The default profiles forbid the sandbox's namespaces and mounts. Each action gets the sandbox's own filter.
        seccompProfile: { type: Unconfined }
        appArmorProfile: {"type":"Unconfined"}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: buildbuildbuild
                    app.kubernetes.io/component: worker
      containers:
        - name: node
          image: buildbuildbuild
          ports:
            - { name: api, containerPort: 1234 }
            - { name: gossip, containerPort: 7946, protocol: UDP }
          envFrom:
            # Each key is a variable with credentials for the bucket.
            - secretRef: { name: buildbuildbuild-bucket, optional: true }
            - configMapRef: { name: buildbuildbuild }
          env:
            - { name: BBB_WORKER_SLOTS, value: "4" }
            - { name: BBB_SANDBOX, value: "namespaces" }
            - { name: BBB_CACHE_SIZE, value: "32GiB" }
            - { name: BBB_MEMORY, value: "1GiB" }
            - { name: BBB_DRAIN_TIMEOUT, value: "285s" }
            # Named here so that the pod does not start without a bucket.
            - name: BBB_BUCKET
              valueFrom:
                configMapKeyRef: { name: buildbuildbuild, key: BBB_BUCKET }
            - name: BBB_NODE_NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
            - name: BBB_BIND_HOST
              valueFrom:
                fieldRef: { fieldPath: status.podIP }
            - name: BBB_ADVERTISE_HOST
              valueFrom:
                fieldRef: { fieldPath: status.podIP }
            - name: BBB_SECRET_KEY
              valueFrom:
                secretKeyRef: { name: buildbuildbuild, key: cluster-key }
            - name: TOKEN
              valueFrom:
                secretKeyRef: { name: buildbuildbuild, key: token }
            - name: BBB_REQUIRED_HEADER
              value: x-build-token=$(TOKEN)
            - name: AWS_ACCESS_KEY_ID
              valueFrom:
                secretKeyRef:
                  name: buildbuildbuild
                  key: aws-access-key-id
                  optional: true
            - name: AWS_SECRET_ACCESS_KEY
              valueFrom:
                secretKeyRef:
                  name: buildbuildbuild
                  key: aws-secret-access-key
                  optional: true
          resources:
            limits:
              memory: 10Gi
            requests:
              cpu: "4"
              ephemeral-storage: 41Gi
              memory: 10Gi
          # The port opens when the store is open, which takes time for a large one.
          startupProbe:
            tcpSocket: { port: api }
            periodSeconds: 2
            failureThreshold: 300
          readinessProbe:
            httpGet: { path: /healthz, port: api }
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
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
            # The kernel refuses to mount a new /proc for an action while parts of the container's are masked.
            procMount: Unmasked
          volumeMounts:
            - { name: cache, mountPath: /var/lib/buildbuildbuild }
            - { name: tmp, mountPath: /tmp }
      volumes:
        - name: tmp
          emptyDir: { sizeLimit: 1Gi }
        - name: cache
          # Kubernetes evicts the pod at this limit. BBB_CACHE_SIZE and the request for ephemeral-storage go with it.
          emptyDir: { sizeLimit: 40Gi }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: buildbuildbuild-workers
  labels:
    app.kubernetes.io/name: buildbuildbuild
    app.kubernetes.io/component: worker
spec:
  maxUnavailable: 25%
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: buildbuildbuild
      app.kubernetes.io/component: worker
