# promtool test rules monitoring/alerts.test.yml
# Each case lists all alerts that fire, so it also shows that the others stay silent.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: a busy healthy cluster with misses, failing tests and a few faults
    interval: 1m
    input_series:
      - {series: 'up{job="buildbuildbuild", instance="a"}', values: 1x40}
      - {series: 'up{job="buildbuildbuild", instance="b"}', values: 1x40}
      - {series: 'bbb_health{job="buildbuildbuild", instance="a", state="ok"}', values: 1x40}
      - {series: 'bbb_health{job="buildbuildbuild", instance="a", state="disk full"}', values: 0x40}
      - {series: 'bbb_health{job="buildbuildbuild", instance="a", state="disk failing"}', values: 0x40}
      - {series: 'bbb_health{job="buildbuildbuild", instance="a", state="bucket failing"}', values: 0x40}
      - {series: 'bbb_health{job="buildbuildbuild", instance="a", state="no peers"}', values: 0x40}
      - {series: 'bbb_health{job="buildbuildbuild", instance="a", state="stopping"}', values: 0x40}
      - {series: 'bbb_members{job="buildbuildbuild", instance="a"}', values: 2x40}
      - {series: 'bbb_members{job="buildbuildbuild", instance="b"}', values: 2x40}
      - {series: 'process_open_fds{job="buildbuildbuild", instance="a"}', values: 500x40}
      - {series: 'process_max_fds{job="buildbuildbuild", instance="a"}', values: 1000x40}
      - {series: 'bbb_rpc_seconds_count{job="buildbuildbuild", instance="a", code="OK"}', values: 0+100x40}
      - {series: 'bbb_rpc_seconds_count{job="buildbuildbuild", instance="a", code="NOT_FOUND"}', values: 0+100x40}
      - {series: 'bbb_rpc_seconds_count{job="buildbuildbuild", instance="a", code="UNAVAILABLE"}', values: 0+1x40}
      - {series: 'bbb_actions_total{job="buildbuildbuild", instance="a", outcome="succeeded"}', values: 0+100x40}
      - {series: 'bbb_actions_total{job="buildbuildbuild", instance="a", outcome="failed"}', values: 0+100x40}
      - {series: 'bbb_actions_total{job="buildbuildbuild", instance="a", outcome="error"}', values: 0+1x40}
      - {series: 'buildbuildbuild_oldest_wait_seconds{job="buildbuildbuild", instance="a"}', values: 60x40}
      - {series: 'buildbuildbuild_pool_queued_operations{job="buildbuildbuild", instance="a", pool="Pool=gpu"}', values: 50x40}
      - {series: 'buildbuildbuild_pool_slots{job="buildbuildbuild", instance="a", pool="Pool=gpu"}', values: 8x40}
      - {series: 'buildbuildbuild_pool_queued_operations{job="buildbuildbuild", instance="a", pool="Pool=mac"}', values: 0x40}
      - {series: 'buildbuildbuild_pool_slots{job="buildbuildbuild", instance="a", pool="Pool=mac"}', values: 0x40}
      - {series: 'bbb_retries_total{job="buildbuildbuild", instance="a", reason="worker_lost"}', values: 0+1x40}
      - {series: 'buildbuildbuild_granted_total{job="buildbuildbuild", instance="a"}', values: 0+100x40}
      - {series: 'bbb_bucket_requests_total{job="buildbuildbuild", instance="a", code="ok"}', values: 0+100x40}
      - {series: 'bbb_bucket_requests_total{job="buildbuildbuild", instance="a", code="missing"}', values: 0+100x40}
      - {series: 'bbb_bucket_requests_total{job="buildbuildbuild", instance="a", code="precondition_failed"}', values: 0+100x40}
      - {series: 'bbb_bucket_requests_total{job="buildbuildbuild", instance="a", code="throttled"}', values: 0+1x40}
      - {series: 'bbb_bucket_request_seconds_bucket{job="buildbuildbuild", instance="a", op="head", le="1"}', values: 0+95x40}
      - {series: 'bbb_bucket_request_seconds_bucket{job="buildbuildbuild", instance="a", op="head", le="2.5"}', values: 0+100x40}
      - {series: 'bbb_bucket_request_seconds_bucket{job="buildbuildbuild", instance="a", op="head", le="+Inf"}', values: 0+100x40}
      - {series: 'buildbuildbuild_write_back_pending{job="buildbuildbuild", instance="a"}', values: 20x40}
      - {series: 'buildbuildbuild_write_back_written_total{job="buildbuildbuild", instance="a"}', values: 0+100x40}
      - {series: 'buildbuildbuild_write_back_set_aside{job="buildbuildbuild", instance="a"}', values: 0x40}
      - {series: 'buildbuildbuild_write_back_pending{job="buildbuildbuild", instance="b"}', values: 0x40}
      - {series: 'buildbuildbuild_write_back_written_total{job="buildbuildbuild", instance="b"}', values: 7x40}
      - {series: 'buildbuildbuild_write_back_dropped_total{job="buildbuildbuild", instance="a"}', values: 1x40}
      - {series: 'bbb_damaged_total{job="buildbuildbuild", instance="a", tier="disk"}', values: 1x40}
      - {series: 'bbb_bes_dropped_events_total{job="buildbuildbuild", instance="a"}', values: 1x40}
      - {series: 'bbb_insight_dropped_total{job="buildbuildbuild", instance="a", table="actions"}', values: 1x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples: []

  - name: all nodes are down
    interval: 1m
    input_series:
      - {series: 'up{job="buildbuildbuild", instance="a"}', values: 0x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="BbbClusterDown"}', value: 1}
          - {labels: '{alertname="BbbNodeDown"}', value: 1}

  - name: service discovery finds no node
    interval: 1m
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="BbbClusterDown"}', value: 1}

  - name: one node is down for longer than a restart takes
    interval: 1m
    input_series:
      - {series: 'up{job="buildbuildbuild", instance="a"}', values: 1x40}
      - {series: 'up{job="buildbuildbuild", instance="b"}', values: 0x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="BbbNodeDown"}', value: 1}

  - name: a node reports "disk full"
    interval: 1m
    input_series:
      - {series: 'up{job="buildbuildbuild", instance="a"}', values: 1x40}
      - {series: 'bbb_health{job="buildbuildbuild", instance="a", state="disk full"}', values: 1x40}
      - {series: 'bbb_finding{job="buildbuildbuild", instance="a", kind="disk_full", severity="critical"}', values: 1x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="BbbDiskFull"}', value: 1}

  - name: a node reports "disk failing"
    interval: 1m
    input_series:
      - {series: 'up{job="buildbuildbuild", instance="a"}', values: 1x40}
      - {series: 'bbb_health{job="buildbuildbuild", instance="a", state="disk failing"}', values: 1x40}
      - {series: 'bbb_finding{job="buildbuildbuild", instance="a", kind="disk_failing", severity="critical"}', values: 1x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="BbbDiskFailing"}', value: 1}

  - name: a node reports "bucket failing"
    interval: 1m
    input_series:
      - {series: 'up{job="buildbuildbuild", instance="a"}', values: 1x40}
      - {series: 'bbb_health{job="buildbuildbuild", instance="a", state="bucket failing"}', values: 1x40}
      - {series: 'bbb_finding{job="buildbuildbuild", instance="a", kind="bucket_failing", severity="critical"}', values: 1x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="BbbBucketFailing"}', value: 1}

  - name: a worker has stepped aside for the bucket, and later actions wait for it
    interval: 1m
    input_series:
      - {series: 'up{job="buildbuildbuild", instance="a"}', values: 1x40}
      - {series: 'bbb_finding{job="buildbuildbuild", instance="b", kind="bucket_failing", severity="critical"}', values: 1x40}
      - {series: 'buildbuildbuild_pool_queued_operations{job="buildbuildbuild", instance="a", pool="Pool=gpu"}', values: 0x20 3x20}
      - {series: 'buildbuildbuild_pool_slots{job="buildbuildbuild", instance="a", pool="Pool=gpu"}', values: 0x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="BbbBucketFailing"}', value: 1}

  - name: a node reports "no peers"
    interval: 1m
    input_series:
      - {series: 'up{job="buildbuildbuild", instance="a"}', values: 1x40}
      - {series: 'bbb_health{job="buildbuildbuild", instance="a", state="no peers"}', values: 1x40}
      - {series: 'bbb_finding{job="buildbuildbuild", instance="a", kind="no_peers", severity="warning"}', values: 1x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="BbbNoPeers"}', value: 1}

  - name: a node reports "stopping"
    interval: 1m
    input_series:
      - {series: 'up{job="buildbuildbuild", instance="a"}', values: 1x40}
      - {series: 'bbb_health{job="buildbuildbuild", instance="a", state="stopping"}', values: 1x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="BbbLongDrain"}', value: 1}

  - name: one node sees fewer members
    interval: 1m
    input_series:
      - {series: 'up{job="buildbuildbuild", instance="a"}', values: 1x40}
      - {series: 'bbb_members{job="buildbuildbuild", instance="a"}', values: 3x40}
      - {series: 'bbb_members{job="buildbuildbuild", instance="b"}', values: 2x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="BbbMembersDisagree"}', value: 1}

  - name: each of two nodes is alone
    interval: 1m
    input_series:
      - {series: 'up{job="buildbuildbuild", instance="a"}', values: 1x40}
      - {series: 'bbb_members{job="buildbuildbuild", instance="a"}', values: 1x40}
      - {series: 'bbb_members{job="buildbuildbuild", instance="b"}', values: 1x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="BbbMembersDisagree"}', value: 1}

  - name: file descriptors run out
    interval: 1m
    input_series:
      - {series: 'up{job="buildbuildbuild", instance="a"}', values: 1x40}
      - {series: 'process_open_fds{job="buildbuildbuild", instance="a"}', values: 900x40}
      - {series: 'process_max_fds{job="buildbuildbuild", instance="a"}', values: 1000x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="BbbFileDescriptors"}', value: 1}

  - name: calls fail
    interval: 1m
    input_series:
      - {series: 'up{job="buildbuildbuild", instance="a"}', values: 1x40}
      - {series: 'bbb_rpc_seconds_count{job="buildbuildbuild", instance="a", code="OK"}', values: 0+90x40}
      - {series: 'bbb_rpc_seconds_count{job="buildbuildbuild", instance="a", code="UNAVAILABLE"}', values: 0+10x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="BbbRpcErrors"}', value: 1}

  - name: executions fail among many cache hits
    interval: 1m
    input_series:
      - {series: 'up{job="buildbuildbuild", instance="a"}', values: 1x40}
      - {series: 'bbb_actions_total{job="buildbuildbuild", instance="a", outcome="hit"}', values: 0+9000x40}
      - {series: 'bbb_actions_total{job="buildbuildbuild", instance="a", outcome="succeeded"}', values: 0+90x40}
      - {series: 'bbb_actions_total{job="buildbuildbuild", instance="a", outcome="error"}', values: 0+10x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="BbbActionErrors"}', value: 1}

  - name: a cluster without slots is only a cache
    interval: 1m
    input_series:
      - {series: 'up{job="buildbuildbuild", instance="a"}', values: 1x40}
      - {series: 'buildbuildbuild_slots{job="buildbuildbuild", instance="a"}', values: 0x40}
      - {series: 'bbb_actions_total{job="buildbuildbuild", instance="a", outcome="error"}', values: 3x40}
      - {series: 'bbb_finding{job="buildbuildbuild", instance="a", kind="no_worker", severity="critical"}', values: 0x40}
      - {series: 'bbb_finding{job="buildbuildbuild", instance="a", kind="disk_nearly_full", severity="warning"}', values: 0x40}
      - {series: 'bbb_finding{job="buildbuildbuild", instance="a", kind="cache_too_small", severity="critical"}', values: 0x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples: []

  - name: the last worker has gone
    interval: 1m
    input_series:
      - {series: 'up{job="buildbuildbuild", instance="a"}', values: 1x40}
      - {series: 'bbb_finding{job="buildbuildbuild", instance="a", kind="no_worker", severity="critical"}', values: 1x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="BbbNoWorker"}', value: 1}

  - name: actions fail without workers, in a release without findings
    interval: 1m
    input_series:
      - {series: 'up{job="buildbuildbuild", instance="a"}', values: 1x40}
      - {series: 'buildbuildbuild_slots{job="buildbuildbuild", instance="a"}', values: 0x40}
      - {series: 'bbb_actions_total{job="buildbuildbuild", instance="a", outcome="error"}', values: 0+1x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="BbbNoWorker"}', value: 1}
          - {labels: '{alertname="BbbActionErrors"}', value: 1}

  - name: a critical finding has no rule of its own
    interval: 1m
    input_series:
      - {series: 'up{job="buildbuildbuild", instance="a"}', values: 1x40}
      - {series: 'bbb_finding{job="buildbuildbuild", instance="a", kind="cache_too_small", severity="critical"}', values: 1x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="BbbCriticalFinding"}', value: 1}

  - name: one finding lasts, and one refused action passes
    interval: 1m
    input_series:
      - {series: 'up{job="buildbuildbuild", instance="a"}', values: 1x40}
      - {series: 'bbb_finding{job="buildbuildbuild", instance="a", kind="disk_nearly_full", severity="warning"}', values: 1x40}
      - {series: 'bbb_finding{job="buildbuildbuild", instance="a", kind="refused_actions", severity="warning"}', values: 1x10 0x30}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="BbbFinding"}', value: 1}

  - name: two nodes report one external worker with a full disk
    interval: 1m
    input_series:
      - {series: 'up{job="buildbuildbuild", instance="a"}', values: 1x40}
      - {series: 'bbb_worker_findings{job="buildbuildbuild", instance="a", kind="disk_full"}', values: 1x40}
      - {series: 'bbb_worker_findings{job="buildbuildbuild", instance="b", kind="disk_full"}', values: 1x40}
      - {series: 'bbb_worker_findings{job="buildbuildbuild", instance="a", kind="worker_failing"}', values: 1x10 0x30}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="BbbWorkerFinding"}', value: 1}

  - name: actions wait for long
    interval: 1m
    input_series:
      - {series: 'up{job="buildbuildbuild", instance="a"}', values: 1x40}
      - {series: 'buildbuildbuild_oldest_wait_seconds{job="buildbuildbuild", instance="a"}', values: 0+60x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="BbbLongQueue"}', value: 1}

  - name: a queue has no workers
    interval: 1m
    input_series:
      - {series: 'up{job="buildbuildbuild", instance="a"}', values: 1x40}
      - {series: 'buildbuildbuild_pool_queued_operations{job="buildbuildbuild", instance="a", pool="Pool=gpu"}', values: 3x40}
      - {series: 'buildbuildbuild_pool_slots{job="buildbuildbuild", instance="a", pool="Pool=gpu"}', values: 0x40}
      - {series: 'buildbuildbuild_pool_slots{job="buildbuildbuild", instance="a", pool="Pool=mac"}', values: 8x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="BbbQueueWithoutWorkers"}', value: 1}

  - name: attempts fail
    interval: 1m
    input_series:
      - {series: 'up{job="buildbuildbuild", instance="a"}', values: 1x40}
      - {series: 'bbb_retries_total{job="buildbuildbuild", instance="a", reason="worker_failed"}', values: 0+10x40}
      - {series: 'buildbuildbuild_granted_total{job="buildbuildbuild", instance="a"}', values: 0+100x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="BbbRetries"}', value: 1}

  - name: the bucket throttles
    interval: 1m
    input_series:
      - {series: 'up{job="buildbuildbuild", instance="a"}', values: 1x40}
      - {series: 'bbb_bucket_requests_total{job="buildbuildbuild", instance="a", code="ok"}', values: 0+90x40}
      - {series: 'bbb_bucket_requests_total{job="buildbuildbuild", instance="a", code="throttled"}', values: 0+10x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="BbbBucketErrors"}', value: 1}

  - name: the bucket is slow
    interval: 1m
    input_series:
      - {series: 'up{job="buildbuildbuild", instance="a"}', values: 1x40}
      - {series: 'bbb_bucket_request_seconds_bucket{job="buildbuildbuild", instance="a", op="head", le="1"}', values: 0+80x40}
      - {series: 'bbb_bucket_request_seconds_bucket{job="buildbuildbuild", instance="a", op="head", le="2.5"}', values: 0+100x40}
      - {series: 'bbb_bucket_request_seconds_bucket{job="buildbuildbuild", instance="a", op="head", le="+Inf"}', values: 0+100x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="BbbBucketSlow"}', value: 1}

  - name: most reads of the bucket are slow
    interval: 1m
    input_series:
      - {series: 'up{job="buildbuildbuild", instance="a"}', values: 1x40}
      - {series: 'bbb_bucket_request_seconds_bucket{job="buildbuildbuild", instance="a", op="get", le="1"}', values: 0+20x40}
      - {series: 'bbb_bucket_request_seconds_bucket{job="buildbuildbuild", instance="a", op="get", le="2.5"}', values: 0+100x40}
      - {series: 'bbb_bucket_request_seconds_bucket{job="buildbuildbuild", instance="a", op="get", le="+Inf"}', values: 0+100x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="BbbBucketSlow"}', value: 1}

  - name: write-back makes no progress
    interval: 1m
    input_series:
      - {series: 'up{job="buildbuildbuild", instance="a"}', values: 1x40}
      - {series: 'buildbuildbuild_write_back_pending{job="buildbuildbuild", instance="a"}', values: 20x40}
      - {series: 'buildbuildbuild_write_back_written_total{job="buildbuildbuild", instance="a"}', values: 7x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="BbbWriteBackStuck"}', value: 1}

  - name: write-back sets an entry aside while others succeed
    interval: 1m
    input_series:
      - {series: 'up{job="buildbuildbuild", instance="a"}', values: 1x40}
      - {series: 'buildbuildbuild_write_back_set_aside{job="buildbuildbuild", instance="a"}', values: 1x40}
      - {series: 'buildbuildbuild_write_back_pending{job="buildbuildbuild", instance="a"}', values: 20x40}
      - {series: 'buildbuildbuild_write_back_written_total{job="buildbuildbuild", instance="a"}', values: 0+100x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="BbbWriteBackStuck"}', value: 1}

  - name: an entry is damaged
    interval: 1m
    input_series:
      - {series: 'up{job="buildbuildbuild", instance="a"}', values: 1x40}
      - {series: 'bbb_damaged_total{job="buildbuildbuild", instance="a", tier="disk"}', values: 0x29 1x10}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="BbbDamagedEntries"}', value: 1}

  - name: a pending write-back is dropped
    interval: 1m
    input_series:
      - {series: 'up{job="buildbuildbuild", instance="a"}', values: 1x40}
      - {series: 'buildbuildbuild_write_back_dropped_total{job="buildbuildbuild", instance="a"}', values: 0x29 1x10}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="BbbDamagedEntries"}', value: 1}

  - name: build events are dropped
    interval: 1m
    input_series:
      - {series: 'up{job="buildbuildbuild", instance="a"}', values: 1x40}
      - {series: 'bbb_bes_dropped_events_total{job="buildbuildbuild", instance="a"}', values: 0x29 1x10}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="BbbEventsDropped"}', value: 1}

  - name: rows are dropped
    interval: 1m
    input_series:
      - {series: 'up{job="buildbuildbuild", instance="a"}', values: 1x40}
      - {series: 'bbb_insight_dropped_total{job="buildbuildbuild", instance="a", table="actions"}', values: 0x29 1x10}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="BbbRowsDropped"}', value: 1}
