# Written by scripts/render-kubernetes from the Helm chart.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: buildbuildbuild-cache
  labels:
    app.kubernetes.io/name: buildbuildbuild
    app.kubernetes.io/component: cache
spec:
  # A StatefulSet keeps each node's name, which decides the blobs that it owns, together with its disk.
  replicas: 2
  serviceName: buildbuildbuild-members
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels:
      app.kubernetes.io/name: buildbuildbuild
      app.kubernetes.io/component: cache
  template:
    metadata:
      labels:
        app.kubernetes.io/name: buildbuildbuild
        app.kubernetes.io/component: cache
    spec:
      serviceAccountName: buildbuildbuild
      # Service links would define variables such as BBB_PORT if a service were named bbb.
      enableServiceLinks: false
      # The preStop pause, up to an hour for the jobs of `run`, BBB_DRAIN_TIMEOUT, and 15 s to copy pending writes and close.
      terminationGracePeriodSeconds: 3665
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        # Otherwise Kubernetes changes the mode of every cached file at each start.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: buildbuildbuild
                    app.kubernetes.io/component: cache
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
            - { name: BBB_WORKER_SLOTS, value: "0" }
            - { name: BBB_CACHE_SIZE, value: "80GiB" }
            - { name: BBB_MEMORY, value: "1GiB" }
            - { name: BBB_DRAIN_TIMEOUT, value: "45s" }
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
              memory: 3Gi
            requests:
              cpu: "1"
              memory: 3Gi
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
          volumeMounts:
            - { name: cache, mountPath: /var/lib/buildbuildbuild }
            - { name: tmp, mountPath: /tmp }
      volumes:
        - name: tmp
          emptyDir: { sizeLimit: 1Gi }
  volumeClaimTemplates:
    - metadata:
        name: cache
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 100Gi }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: buildbuildbuild-cache
  labels:
    app.kubernetes.io/name: buildbuildbuild
    app.kubernetes.io/component: cache
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: buildbuildbuild
      app.kubernetes.io/component: cache
