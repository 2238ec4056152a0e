# promtool test rules alerts.test.yml
# Each case is healthy for 30 minutes, without any alert. Then its problem begins, and only its alerts fire.
rule_files: [alerts.yml]
tests:
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="directory_failed"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogDirectoryFailed", alertstate="firing", severity="critical", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="disk_full"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogDiskFull", alertstate="firing", severity="critical", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="quorum_lost"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogQuorumLost", alertstate="firing", severity="critical", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="broker_cut_off"}', values: 0x30 1x30 }
      - { series: 'corelog_health_findings{job="corelog", instance="b", condition="broker_cut_off"}', values: 0x50 1x10 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 45m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogBrokerCutOff", alertstate="firing", severity="warning", job="corelog", instance="a"}', value: 1 }
      - expr: ALERTS{severity="critical"}
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogQuorumLost", alertstate="firing", severity="critical", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="data_lost"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogDataLost", alertstate="firing", severity="critical", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="broker_not_ready"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogBrokerNotReady", alertstate="firing", severity="warning", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="broker_unreachable"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogBrokerUnreachable", alertstate="firing", severity="warning", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="quorum_at_risk"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogQuorumAtRisk", alertstate="firing", severity="warning", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="replica_missing"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogReplicaMissing", alertstate="firing", severity="warning", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="healing_stopped"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogHealingStopped", alertstate="firing", severity="warning", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="bucket_damaged"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogBucketDamaged", alertstate="firing", severity="critical", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="bucket_read_only"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogBucketReadOnly", alertstate="firing", severity="warning", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="cluster_superseded"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogClusterSuperseded", alertstate="firing", severity="critical", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="bucket_failing"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogBucketFailing", alertstate="firing", severity="warning", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="restore_point_old"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogRestorePointOld", alertstate="firing", severity="warning", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="too_few_replicas"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogTooFewReplicas", alertstate="firing", severity="warning", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="open_files_scarce"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogOpenFilesScarce", alertstate="firing", severity="warning", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="replica_behind"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogReplicaBehind", alertstate="firing", severity="warning", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="disk_nearly_full"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogDiskNearlyFull", alertstate="firing", severity="warning", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="data_repairing"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogDataRepairing", alertstate="firing", severity="warning", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="clock_off"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogClockOff", alertstate="firing", severity="warning", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="certificate_expired"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogCertificateExpired", alertstate="firing", severity="critical", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="certificate_expiring"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogCertificateExpiring", alertstate="firing", severity="warning", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="listener_missing"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogListenerMissing", alertstate="firing", severity="warning", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="pool_not_isolated"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogPoolNotIsolated", alertstate="firing", severity="warning", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="pool_missing"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogPoolMissing", alertstate="firing", severity="warning", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="naming_not_in_force"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogNamingNotInForce", alertstate="firing", severity="warning", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="rule_never_matches"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogRuleNeverMatches", alertstate="firing", severity="warning", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="keys_not_reloaded"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogKeysNotReloaded", alertstate="firing", severity="warning", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="audit_dropped"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogAuditDropped", alertstate="firing", severity="warning", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="log_lines_dropped"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogLogLinesDropped", alertstate="firing", severity="warning", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="broker_flapping"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogBrokerFlapping", alertstate="firing", severity="warning", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="broker_slow"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogBrokerSlow", alertstate="firing", severity="warning", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="detect_too_short"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogDetectTooShort", alertstate="firing", severity="warning", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="disk_throttled"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogDiskThrottled", alertstate="firing", severity="warning", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="connections_refused"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogConnectionsRefused", alertstate="firing", severity="warning", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="share_nearly_full"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogShareNearlyFull", alertstate="firing", severity="warning", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="disk_quota_full"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogDiskQuotaFull", alertstate="firing", severity="warning", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="disk_quota_nearly_full"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogDiskQuotaNearlyFull", alertstate="firing", severity="warning", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="producers_evicted"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogProducersEvicted", alertstate="firing", severity="warning", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="group_stuck"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogGroupStuck", alertstate="firing", severity="warning", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="transaction_stuck"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogTransactionStuck", alertstate="firing", severity="warning", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="group_lost_records"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogGroupLostRecords", alertstate="firing", severity="warning", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'up{job="corelog", instance="a"}', values: 1x30 0x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogScrapeFailed", alertstate="firing", severity="warning", job="corelog", instance="a"}', value: 1 }
          - { labels: 'ALERTS{alertname="CorelogClusterDown", alertstate="firing", severity="critical", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_produce_duration_seconds_bucket{job="corelog", instance="a", shard="0", le="0.004096"}', values: 0+100x30 3090+90x30 }
      - { series: 'corelog_produce_duration_seconds_bucket{job="corelog", instance="a", shard="0", le="1.048576"}', values: 0+100x61 }
      - { series: 'corelog_produce_duration_seconds_bucket{job="corelog", instance="a", shard="0", le="+Inf"}', values: 0+100x61 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogProduceSlow", alertstate="firing", severity="warning", job="corelog", instance="a"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_shard_busy_seconds_total{job="corelog", instance="a", shard="0"}', values: 0+30x30 958+58x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogShardSaturated", alertstate="firing", severity="warning", job="corelog", instance="a", shard="0"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_requests_overloaded_total{job="corelog", instance="a", shard="0"}', values: 5x30 6+9x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogOverloaded", alertstate="firing", severity="warning", job="corelog", instance="a"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_group_lag_records{job="corelog", instance="a", group="g", topic="t"}', values: 90000-1000x30 61000+1000x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogGroupLagGrowing", alertstate="firing", severity="warning", job="corelog", group="g", topic="t"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_queue_finished_records_total{job="corelog", instance="a", topic="t", queue="q", outcome="accepted"}', values: 0+9x61 }
      - { series: 'corelog_queue_finished_records_total{job="corelog", instance="a", topic="t", queue="q", outcome="rejected"}', values: 2x30 3+1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogQueueRejectsJobs", alertstate="firing", severity="warning", job="corelog", topic="t", queue="q", outcome="rejected"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_group_lag_seconds{job="corelog", instance="a", group="g", topic="t"}', values: 5x30 60+60x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogGroupBehind", alertstate="firing", severity="warning", job="corelog", group="g", topic="t"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_queue_records{job="corelog", instance="a", topic="t", queue="q", state="waiting"}', values: 9000-300x30 1+1x30 }
      - { series: 'corelog_queue_overdue_seconds{job="corelog", instance="a", topic="t", queue="q"}', values: 800x30 0+20x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogQueueBacklogGrowing", alertstate="firing", severity="warning", job="corelog", topic="t", queue="q"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="queue_stuck"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogQueueStuck", alertstate="firing", severity="warning", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="worker_failing"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogWorkerFailing", alertstate="firing", severity="warning", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="queue_lost_jobs"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogQueueLostJobs", alertstate="firing", severity="warning", job="corelog"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_queue_overdue_seconds{job="corelog", instance="a", topic="t", queue="q"}', values: 5x30 60+60x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogQueueBehind", alertstate="firing", severity="warning", job="corelog", topic="t", queue="q"}', value: 1 }
