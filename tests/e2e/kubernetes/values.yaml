# Everything that the chart offers, in sizes for a small machine.
bucket: { existingSecret: bucket }
tls: { existingSecret: buildbuildbuild-tls }
zones: true
networkPolicy: { enabled: true }
podMonitor: { enabled: true }
cache:
  settings: { BBB_CACHE_SIZE: 1GiB, BBB_MEMORY: 128MiB }
  resources:
    requests: { cpu: 100m, memory: 256Mi }
workers:
  autoscaler: keda
  maxReplicas: 2
  slots: auto
  settings: { BBB_CACHE_SIZE: 1GiB, BBB_MEMORY: 128MiB }
  resources:
    requests: { cpu: 100m, memory: 256Mi, ephemeral-storage: 1Gi }
    limits: { cpu: 1, memory: 2Gi }
