# Prometheus alert rules. They expect one scrape job per cluster, with a name that starts with "corelog".
# Each `runbook` is a page of the book. The Debian package has it below /usr/share/doc/corelog, and the archive below share/doc/corelog.
groups:
  # Every broker evaluates the whole cluster, so `max` gives one alert per cluster.
  - name: corelog-health
    rules:
      - alert: CorelogCritical
        # A broker that is cut off knows nothing about the others. That is critical only if all that answer are cut off.
        expr: >-
          max by (job, condition) (corelog_health_findings{condition=~"cluster_superseded|directory_failed|disk_full|quorum_lost|bucket_damaged|data_lost|certificate_expired"}) > 0
          or min by (job, condition) (corelog_health_findings{condition="broker_cut_off"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The cluster has the critical problem {{ $labels.condition }}. Run `corelog cluster status` for the next step."
          runbook: broker/docs/reference/health-checks.md#{{ $labels.condition }}
      - alert: CorelogDegraded
        # Matches all other health checks, including those of later releases.
        expr: >-
          max by (job, condition) (corelog_health_findings{
            condition!~"cluster_superseded|directory_failed|disk_full|quorum_lost|bucket_damaged|data_lost|certificate_expired",
            condition!~"data_repairing|broker_flapping|freed_early|audit_dropped|log_lines_dropped|connections_refused|producers_evicted|group_lost_records|queue_lost_jobs"
          }) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The cluster has had the problem {{ $labels.condition }} for five minutes. Run `corelog cluster status` for the next step."
          runbook: broker/docs/reference/health-checks.md#{{ $labels.condition }}
      - alert: CorelogIncident
        # These health checks report an event, and may clear before anyone has looked.
        expr: >-
          max by (job, condition) (max_over_time(corelog_health_findings{
            condition=~"data_repairing|broker_flapping|freed_early|audit_dropped|log_lines_dropped|connections_refused|producers_evicted|group_lost_records|queue_lost_jobs"
          }[5m])) > 0
        labels: { severity: warning }
        annotations:
          summary: "The cluster has reported {{ $labels.condition }}. Run `corelog cluster status`, or see the brokers' logs."
          runbook: broker/docs/reference/health-checks.md#{{ $labels.condition }}
      - alert: CorelogScrapeFailed
        expr: up{job=~"corelog.*"} == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} gives no metrics. Check the process and `admin.listen`."
          runbook: broker/docs/monitoring.md
      - alert: CorelogClusterDown
        expr: max by (job) (up{job=~"corelog.*"}) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "No broker gives metrics, so no other alert can fire."
          runbook: broker/docs/failures.md

  # Adapt these thresholds to your load.
  - name: corelog-load
    rules:
      - alert: CorelogProduceSlow
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(corelog_produce_duration_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The 99th percentile of produce requests at {{ $labels.instance }} is above 250 ms. Run `corelog why-slow`."
          runbook: broker/docs/monitoring.md#diagnose-high-latency
      - alert: CorelogShardSaturated
        expr: rate(corelog_shard_busy_seconds_total[5m]) > 0.9
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Shard {{ $labels.shard }} of {{ $labels.instance }} is over 90 % busy. Run `corelog cluster balance`, or add cores."
          runbook: broker/docs/scaling.md
      - alert: CorelogOverloaded
        expr: sum by (job, instance) (rate(corelog_requests_overloaded_total[5m])) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} keeps refusing requests. Look at `corelog clients`, and at `memory.shard_bytes`."
          runbook: broker/docs/multi-tenancy.md
      - alert: CorelogGroupLagGrowing
        expr: max by (job, group, topic) (corelog_group_lag_records > 10000 and deriv(corelog_group_lag_records[10m]) > 0)
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Group {{ $labels.group }} falls behind in {{ $labels.topic }}. Check its members, or add some."
          runbook: broker/docs/groups-and-queues.md
      # Also fires for a group that has stopped with a few records left.
      - alert: CorelogGroupBehind
        expr: max by (job, group, topic) (corelog_group_lag_seconds) > 900
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Group {{ $labels.group }} is over 15 minutes behind in {{ $labels.topic }}. Run `corelog group lag`, or delete the group if it is unused."
          runbook: broker/docs/groups-and-queues.md
      # The lowest backlog of 10 minutes ignores bursts that the workers clear.
      - alert: CorelogQueueBacklogGrowing
        expr: >
          max by (job, topic, queue) (min_over_time(corelog_queue_records{state="waiting"}[10m]))
          > max by (job, topic, queue) (min_over_time(corelog_queue_records{state="waiting"}[10m] offset 10m))
          and max by (job, topic, queue) (corelog_queue_overdue_seconds{queue!~"redrive-.*"}) > 300
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The backlog of queue {{ $labels.queue }} of {{ $labels.topic }} grows. Check its workers, or add some."
          runbook: broker/docs/groups-and-queues.md
      - alert: CorelogQueueBehind
        expr: max by (job, topic, queue) (corelog_queue_overdue_seconds{queue!~"redrive-.*"}) > 900
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A job of queue {{ $labels.queue }} of {{ $labels.topic }} has been due for over 15 minutes. Check its workers, or add some."
          runbook: broker/docs/groups-and-queues.md
      - alert: CorelogQueueRejectsJobs
        expr: sum by (job, topic, queue, outcome) (increase(corelog_queue_finished_records_total{outcome="rejected"}[10m])) > 0
        labels: { severity: warning }
        annotations:
          summary: "Queue {{ $labels.queue }} of {{ $labels.topic }} has {{ $labels.outcome }} jobs. Run `corelog queue describe`."
          runbook: broker/docs/groups-and-queues.md
