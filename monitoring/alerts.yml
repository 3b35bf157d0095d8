# Prometheus alert rules for buildbuildbuild. They expect one scrape job per cluster, with a name that begins with
# "buildbuildbuild". Severity "critical" means that builds fail or data is at risk; "warning" can wait for working hours.
groups:
  - name: buildbuildbuild-health
    rules:
      - alert: BbbClusterDown
        expr: max by (job) (up{job=~"buildbuildbuild.*"}) == 0 or absent(up{job=~"buildbuildbuild.*"})
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: No node of the cluster answers Prometheus.
          runbook: docs/runbook.md#bbbclusterdown
      - alert: BbbNodeDown
        expr: up{job=~"buildbuildbuild.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer Prometheus."
          runbook: docs/runbook.md#bbbnodedown
      - alert: BbbDiskFull
        expr: bbb_health{state="disk full"} == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is full, and eviction cannot free space."
          runbook: docs/runbook.md#bbbdiskfull
      - alert: BbbDiskFailing
        expr: bbb_health{state="disk failing"} == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Writes to the disk of {{ $labels.instance }} fail."
          runbook: docs/runbook.md#bbbdiskfailing
      # A node that has stepped aside has another state. It counts only while actions lack a worker.
      - alert: BbbBucketFailing
        expr: |
          sum by (job) (bbb_health{state="bucket failing"}) > 0
          or (
            sum by (job) (bbb_finding{kind="bucket_failing"}) > 0
            and on (job) (buildbuildbuild_pool_queued_operations > 0 and buildbuildbuild_pool_slots == 0)
          )
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The bucket is gone, does not answer or refuses requests. Nodes affected: {{ $value }}."
          runbook: docs/runbook.md#bbbbucketfailing
      - alert: BbbNoPeers
        expr: bbb_health{state="no peers"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot join its cluster."
          runbook: docs/runbook.md#bbbnopeers
      # The second part also covers nodes of releases without bbb_finding.
      - alert: BbbNoWorker
        expr: |
          max by (job) (bbb_finding{kind="no_worker"}) == 1
          or (sum by (job) (buildbuildbuild_slots) == 0 and sum by (job) (increase(bbb_actions_total{outcome="error"}[5m])) > 0)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The cluster has no worker, so remote execution fails.
          runbook: docs/runbook.md#bbbnoworker
      # These two cover every finding that has no rule above.
      - alert: BbbCriticalFinding
        expr: sum by (job, kind) (bbb_finding{severity="critical", kind!~"disk_full|disk_failing|bucket_failing|no_worker"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Nodes with the finding {{ $labels.kind }}: {{ $value }}. `buildbuildbuild status` has its cause and remedy."
          runbook: docs/runbook.md#bbbcriticalfinding
      - alert: BbbFinding
        expr: sum by (job, kind) (bbb_finding{severity="warning", kind!="no_peers"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Nodes with the finding {{ $labels.kind }}: {{ $value }}. `buildbuildbuild status` has its cause and remedy."
          runbook: docs/runbook.md#bbbfinding
      - alert: BbbWorkerFinding
        expr: max by (job, kind) (bbb_worker_findings) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Workers with the finding {{ $labels.kind }}: {{ $value }}. `buildbuildbuild status` names them."
          runbook: docs/runbook.md#bbbworkerfinding
      - alert: BbbLongDrain
        expr: bbb_health{state="stopping"} == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has been stopping for 30 minutes."
          runbook: docs/runbook.md#bbblongdrain
      # The second comparison finds a split into parts of equal size.
      - alert: BbbMembersDisagree
        expr: |
          min by (job) (bbb_members) < max by (job) (bbb_members)
          or min by (job) (bbb_members) < count by (job) (bbb_members)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The nodes do not all see each other. The smallest member count is {{ $value }}."
          runbook: docs/runbook.md#bbbmembersdisagree
      - alert: BbbFileDescriptors
        expr: process_open_fds{job=~"buildbuildbuild.*"} / process_max_fds{job=~"buildbuildbuild.*"} > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptors."
          runbook: docs/runbook.md#bbbfiledescriptors

  - name: buildbuildbuild-work
    rules:
      - alert: BbbRpcErrors
        expr: |
          sum by (job) (rate(bbb_rpc_seconds_count{code=~"UNKNOWN|INTERNAL|UNAVAILABLE|DATA_LOSS|RESOURCE_EXHAUSTED"}[5m]))
          / sum by (job) (rate(bbb_rpc_seconds_count[5m])) > 0.05
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the calls of clients fail with a server error."
          runbook: docs/runbook.md#bbbrpcerrors
      - alert: BbbActionErrors
        expr: |
          sum by (job) (rate(bbb_actions_total{outcome="error"}[5m]))
          / sum by (job) (rate(bbb_actions_total{outcome=~"succeeded|failed|timed_out|error"}[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the executions end with an error instead of an exit code."
          runbook: docs/runbook.md#bbbactionerrors
      - alert: BbbLongQueue
        expr: max by (job) (buildbuildbuild_oldest_wait_seconds) > 300
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The oldest queued action has waited for {{ $value | humanizeDuration }}."
          runbook: docs/runbook.md#bbblongqueue
      - alert: BbbQueueWithoutWorkers
        expr: |
          sum by (job, pool) (buildbuildbuild_pool_queued_operations) > 0
          and sum by (job, pool) (buildbuildbuild_pool_slots) == 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: 'No worker suits the queued actions that require "{{ $labels.pool }}".'
          runbook: docs/runbook.md#bbbqueuewithoutworkers
      - alert: BbbRetries
        expr: sum by (job) (rate(bbb_retries_total[5m])) / sum by (job) (rate(buildbuildbuild_granted_total[5m])) > 0.05
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the attempts to run an action come to no result."
          runbook: docs/runbook.md#bbbretries

  - name: buildbuildbuild-storage
    rules:
      - alert: BbbBucketErrors
        expr: |
          sum by (job) (rate(bbb_bucket_requests_total{code!~"ok|missing|precondition_failed"}[5m]))
          / sum by (job) (rate(bbb_bucket_requests_total[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to the bucket fail."
          runbook: docs/runbook.md#bbbbucketerrors
      # The duration of a HEAD does not depend on the size of the object. Format 2 sends few, and most of its GETs are small.
      - alert: BbbBucketSlow
        expr: |
          histogram_quantile(0.9, sum by (job, le) (rate(bbb_bucket_request_seconds_bucket{op="head"}[5m]))) > 1
          or histogram_quantile(0.5, sum by (job, le) (rate(bbb_bucket_request_seconds_bucket{op="get"}[5m]))) > 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A tenth of the lookups or half of the reads in the bucket take more than a second.
          runbook: docs/runbook.md#bbbbucketslow
      - alert: BbbWriteBackStuck
        expr: |
          buildbuildbuild_write_back_set_aside > 0
          or (buildbuildbuild_write_back_pending > 0 and rate(buildbuildbuild_write_back_written_total[5m]) == 0)
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot upload entries that exist only on its disk: {{ $value }}."
          runbook: docs/runbook.md#bbbwritebackstuck
      - alert: BbbDamagedEntries
        expr: increase(bbb_damaged_total[1h]) > 0 or increase(buildbuildbuild_write_back_dropped_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} dropped damaged entries in the last hour."
          runbook: docs/runbook.md#bbbdamagedentries
      - alert: BbbEventsDropped
        expr: sum by (job) (increase(bbb_bes_dropped_events_total[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: Build events were dropped, so the pages of some builds are incomplete.
          runbook: docs/runbook.md#bbbeventsdropped
      - alert: BbbRowsDropped
        expr: sum by (job) (increase(bbb_insight_dropped_total[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: Recorded rows were dropped, so history and trends are incomplete.
          runbook: docs/runbook.md#bbbrowsdropped
