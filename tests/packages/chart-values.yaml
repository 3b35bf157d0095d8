# Values of the chart that no Kustomize folder has.
image: { pullSecrets: [registry] }
serviceAccount:
  annotations: { example.org/role: builds }
settings: { BBB_BUCKET_SIZE: 1073741824, BBB_WRITE_BACK: true }
existingSecret: keys
policy: { existingSecret: policy }
service:
  type: LoadBalancer
  annotations: { example.org/internal: "true" }
networkPolicy:
  enabled: true
  clients: []
  egress: [ports: [{ port: 443 }, { port: 53, protocol: UDP }]]
podMonitor:
  enabled: true
  labels: { release: prometheus }
cache: { storageClassName: fast, priorityClassName: high }
workers:
  preemptible: true
  appArmorProfile: { type: Localhost, localhostProfile: buildbuildbuild }
  seLinuxOptions: { type: control_t }
  nodeSelector: { example.org/spot: "true" }
  tolerations: [{ key: spot, operator: Exists }]
  podLabels: { team: builds }
  podAnnotations: { example.org/note: "yes" }
  env: [{ name: BBB_REGISTRY_CONFIG, value: /run/registry/.dockerconfigjson }]
  volumeMounts: [{ name: registry, mountPath: /run/registry }]
  volumes: [{ name: registry, secret: { secretName: registry } }]
extraWorkers:
  large: { pool: large, slots: 16, autoscaler: keda }
  lasting: { preemptible: false, autoscaler: none, minReplicas: 1 }
  unused: { enabled: false }
