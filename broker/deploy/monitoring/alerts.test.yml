# promtool test rules alerts.test.yml
# Each case is healthy for 30 minutes, without any alert. Then its problem begins, and only its alerts fire.
rule_files: [alerts.yml]
tests:
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="disk_full"}', values: 0x30 1x30 }
      - { series: 'corelog_health_findings{job="corelog", instance="b", condition="disk_full"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogCritical", alertstate="firing", severity="critical", job="corelog", condition="disk_full"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="broker_cut_off"}', values: 0x30 1x30 }
      - { series: 'corelog_health_findings{job="corelog", instance="b", condition="broker_cut_off"}', values: 0x50 1x10 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 45m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogDegraded", alertstate="firing", severity="warning", job="corelog", condition="broker_cut_off"}', value: 1 }
      - expr: ALERTS{severity="critical"}
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogCritical", alertstate="firing", severity="critical", job="corelog", condition="broker_cut_off"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="bucket_read_only"}', values: 0x30 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogDegraded", alertstate="firing", severity="warning", job="corelog", condition="bucket_read_only"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'corelog_health_findings{job="corelog", instance="a", condition="freed_early"}', values: 0x30 1 0x29 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 34m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogIncident", alertstate="firing", severity="warning", job="corelog", condition="freed_early"}', value: 1 }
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
      - { series: 'corelog_queue_overdue_seconds{job="corelog", instance="a", topic="t", queue="q"}', values: 5x30 60+60x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 60m
        exp_samples:
          - { labels: 'ALERTS{alertname="CorelogQueueBehind", alertstate="firing", severity="warning", job="corelog", topic="t", queue="q"}', value: 1 }
