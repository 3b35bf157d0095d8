# docs/how-to/kubernetes.md is the manual. 'image.repository' and 'bucket.url' are required.

image:
  repository: ""
  # The default is the chart's version.
  tag: ""
  pullSecrets: []

bucket:
  # s3://NAME/PREFIX, gs://NAME/PREFIX or az://CONTAINER/PREFIX.
  url: ""
  # A Secret whose keys are variables, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, GOOGLE_SERVICE_ACCOUNT_KEY, or
  # AZURE_STORAGE_KEY. 'aws-access-key-id' and 'aws-secret-access-key' work too. Not needed with a cloud role.
  existingSecret: ""

serviceAccount:
  # Attach a cloud role for the bucket here.
  annotations: {}

# Flags of all nodes, as variables: BBB_ENDPOINT, BBB_REGION, BBB_EXPIRE_AFTER, BBB_WRITE_BACK and so on. A change restarts the pods.
settings: {}

# A Secret with 'cluster-key' and 'token'. Without one the chart makes both, and keeps them in an upgrade.
# That needs access to the cluster, which 'helm template' and Argo CD lack: they would make new ones each time.
existingSecret: ""

policy:
  # Without a policy there are no named tokens, and KEDA gets the administrator's.
  enabled: true
  # A Secret with 'policy.toml', 'scaler-token' and 'scraper-token'. Without one the chart makes it, like the other.
  existingSecret: ""
  # The policy file, without the table [tokens] and the rule for 'metrics/*', which the chart adds. Nodes read a change without a restart.
  rules: |
    # Developers read the cache and have workers run actions. They upload no results.
    [[rule]]
    token = "dev/*"
    rights = ["execute", "events", "pages"]

    # CI for trusted branches also uploads results, which everybody then uses.
    [[rule]]
    token = "ci/*"
    rights = ["execute", "upload", "network", "events", "pages"]

    # CI for pull requests reads those results, and keeps its own apart.
    [[rule]]
    token = "pr/*"
    rights = ["execute", "upload", "events", "pages"]
    scope = "{identity}"

    # For external workers. They run any action, and all clients trust their results. scopes and pools restrict them.
    #[[rule]]
    #token = "worker/*"
    #rights = ["work"]

tls:
  # A Secret of type kubernetes.io/tls. Its certificate must cover NAME.NAMESPACE.svc, and the names that clients use.
  existingSecret: ""

# Gives each pod the zone of its node as --zone. Needs Kubernetes 1.35, or the feature gate PodTopologyLabelsAdmission.
zones: false

service:
  type: ClusterIP
  annotations: {}

networkPolicy:
  enabled: false
  # Who may reach the port for clients. Include KEDA and Prometheus.
  clients:
    - namespaceSelector:
        matchLabels: { buildbuildbuild-client: "true" }
  # Rules for what pods may reach besides each other. Include DNS, the bucket and registries. Empty allows everything.
  egress: []

# Scraping by the Prometheus operator. Needs the policy.
podMonitor:
  enabled: false
  labels: {}
  # With TLS: the key of the authority's certificate in its Secret. Empty for a public authority.
  caKey: ca.crt

# Nodes without slots, on persistent disks. They serve the clients; without them the workers do.
cache:
  enabled: true
  replicas: 2
  # BBB_CACHE_SIZE is four fifths of this, unless 'settings' below has it.
  storage: 100Gi
  storageClassName: ""
  drainSeconds: 45
  settings:
    BBB_MEMORY: 1GiB
  resources:
    requests: { cpu: "1", memory: 3Gi }
    limits: { memory: 3Gi }
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  podAnnotations: {}
  podLabels: {}
  # Further entries of the container's 'env' and 'volumeMounts', and of the pod's 'volumes'.
  env: []
  volumeMounts: []
  volumes: []

# Nodes with slots, on disks that end with the pod.
workers:
  enabled: true
  # A number, or 'auto'. That needs 'resources.limits.cpu' in whole processors, because the pod would otherwise count those of its node.
  slots: 4
  # These workers take only the actions whose platform property Pool has this value. Empty for actions that name none.
  dedicatedPool: ""
  # Instead of that: they take the actions of this pool, and also those that name none.
  pool: ""
  # The resource of a device plugin that offers /dev/net/tun. Without it, actions that set dockerNetwork=standard are refused.
  tunResource: ""
  # With a server, these are external workers: they get a token, but neither the bucket's nor the cluster's key.
  external:
    # grpcs://HOST:PORT of any cluster.
    server: ""
    # A Secret with 'token', which a rule with the right 'work' must match.
    existingSecret: ""
    # The key of the authority's certificate in that Secret. Empty for a public authority.
    caKey: ""
  # For spot machines, and for workers that come and go often.
  preemptible: false
  # 'cpu' needs the metrics server. 'keda' follows the queue, and needs KEDA and cache nodes. 'none' runs 'minReplicas' workers.
  autoscaler: cpu
  # The default is 0 with KEDA, and otherwise 2.
  minReplicas: null
  maxReplicas: 20
  # A new worker starts with an empty disk, so keep workers between builds.
  scaleDownSeconds: 600
  # The cache's part of the node's disk. BBB_CACHE_SIZE is four fifths of it and the pod requests 1Gi more, unless you set those below.
  # The default is 40Gi, which fits a default node of GKE. It grows with your BBB_CACHE_SIZE, and shrinks with your limit on ephemeral-storage.
  storage: ""
  drainSeconds: 285
  # The default profile forbids the sandbox's mounts. Ubuntu 24.04 needs { type: Localhost, localhostProfile: buildbuildbuild }.
  appArmorProfile: { type: Unconfined }
  seLinuxOptions: {}
  settings:
    BBB_MEMORY: 1GiB
  # BBB_REUSE and BBB_LAZY_INPUTS need /dev/fuse: add the resource of a device plugin that offers it to the limits.
  resources:
    requests: { cpu: "4", memory: 10Gi }
    limits: { memory: 10Gi }
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  podAnnotations: {}
  podLabels: {}
  env: []
  volumeMounts: []
  volumes: []

# Further groups of workers by name, each with its differences from 'workers':
#   large: { dedicatedPool: large, slots: 16, resources: { requests: { cpu: "16" } } }
extraWorkers: {}
