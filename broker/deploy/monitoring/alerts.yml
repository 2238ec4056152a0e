# Prometheus alert rules. They expect one scrape job per cluster, with a name that starts with "corelog".
# Each `runbook` is a page of the book. The Debian package has it in /usr/share/doc/corelog/broker/docs.
groups:
  # Every broker evaluates the whole cluster, so `max` gives one alert per cluster.
  - name: corelog-health
    rules:
      - alert: CorelogDirectoryFailed
        expr: max by (job) (corelog_health_findings{condition="directory_failed"}) > 0
        labels: { severity: critical }
        annotations:
          summary: "A data directory has failed. Run `corelog cluster status` for the next step."
          runbook: operating/findings.md#directory_failed
      - alert: CorelogDiskFull
        expr: max by (job) (corelog_health_findings{condition="disk_full"}) > 0
        labels: { severity: critical }
        annotations:
          summary: "A disk is full. Run `corelog cluster status` for the next step."
          runbook: operating/findings.md#disk_full
      - alert: CorelogQuorumLost
        # A broker that is cut off knows nothing about the others. The quorum is lost only if all that answer are cut off.
        expr: max by (job) (corelog_health_findings{condition="quorum_lost"}) > 0 or min by (job) (corelog_health_findings{condition="broker_cut_off"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "A quorum is lost. Run `corelog cluster status` for the next step."
          runbook: operating/findings.md#quorum_lost
      - alert: CorelogBrokerCutOff
        expr: max by (job, instance) (corelog_health_findings{condition="broker_cut_off"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} reaches no majority of the brokers. Run `corelog cluster status` for the next step."
          runbook: operating/findings.md#broker_cut_off
      - alert: CorelogDataLost
        expr: max by (job) (corelog_health_findings{condition="data_lost"}) > 0
        labels: { severity: critical }
        annotations:
          summary: "Records are lost. Run `corelog cluster status` for the next step."
          runbook: operating/findings.md#data_lost
      - alert: CorelogBrokerNotReady
        expr: max by (job) (corelog_health_findings{condition="broker_not_ready"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A broker has not joined the cluster, or is out of date. Run `corelog cluster status` for the next step."
          runbook: operating/findings.md#broker_not_ready
      - alert: CorelogBrokerUnreachable
        expr: max by (job) (corelog_health_findings{condition="broker_unreachable"}) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "A broker is unreachable. Run `corelog cluster status` for the next step."
          runbook: operating/findings.md#broker_unreachable
      - alert: CorelogQuorumAtRisk
        expr: max by (job) (corelog_health_findings{condition="quorum_at_risk"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "One more failure loses a quorum. Run `corelog cluster status` for the next step."
          runbook: operating/findings.md#quorum_at_risk
      - alert: CorelogReplicaMissing
        expr: max by (job) (corelog_health_findings{condition="replica_missing"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A replica is missing. Run `corelog cluster status` for the next step."
          runbook: operating/findings.md#replica_missing
      - alert: CorelogHealingStopped
        expr: max by (job) (corelog_health_findings{condition="healing_stopped"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The cluster cannot rebuild lost replicas by itself. Run `corelog cluster status` for the next step."
          runbook: operating/findings.md#healing_stopped
      - alert: CorelogTooFewReplicas
        expr: max by (job) (corelog_health_findings{condition="too_few_replicas"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Lanes have fewer copies than the brokers allow. Run `corelog cluster status` for the next step."
          runbook: operating/findings.md#too_few_replicas
      - alert: CorelogReplicaBehind
        expr: max by (job) (corelog_health_findings{condition="replica_behind"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A replica is far behind. Run `corelog cluster status` for the next step."
          runbook: operating/findings.md#replica_behind
      - alert: CorelogClusterSuperseded
        expr: max by (job) (corelog_health_findings{condition="cluster_superseded"}) > 0
        labels: { severity: critical }
        annotations:
          summary: "Another cluster has taken this cluster's bucket over. Run `corelog cluster status` for the next step."
          runbook: operating/findings.md#cluster_superseded
      - alert: CorelogBucketDamaged
        expr: max by (job) (corelog_health_findings{condition="bucket_damaged"}) > 0
        labels: { severity: critical }
        annotations:
          summary: "Objects in the bucket are missing or corrupt. Run `corelog cluster status` for the next step."
          runbook: operating/findings.md#bucket_damaged
      - alert: CorelogBucketReadOnly
        expr: max by (job) (corelog_health_findings{condition="bucket_read_only"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The cluster has lost its claim on the bucket, and takes no restore points. Run `corelog cluster status` for the next step."
          runbook: operating/findings.md#bucket_read_only
      - alert: CorelogBucketFailing
        expr: max by (job) (corelog_health_findings{condition="bucket_failing"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Requests to the bucket fail. Run `corelog cluster status` for the next step."
          runbook: operating/findings.md#bucket_failing
      - alert: CorelogRestorePointOld
        expr: max by (job) (corelog_health_findings{condition="restore_point_old"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The newest restore point is too old. Run `corelog cluster status` for the next step."
          runbook: operating/findings.md#restore_point_old
      - alert: CorelogDiskNearlyFull
        expr: max by (job) (corelog_health_findings{condition="disk_nearly_full"}) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "A disk is nearly full. Run `corelog cluster status` for the next step."
          runbook: operating/findings.md#disk_nearly_full
      - alert: CorelogDataRepairing
        expr: max by (job) (max_over_time(corelog_health_findings{condition="data_repairing"}[5m])) > 0
        labels: { severity: warning }
        annotations:
          summary: "A disk has returned corrupt data. Run `corelog cluster status` for the next step."
          runbook: operating/findings.md#data_repairing
      - alert: CorelogClockOff
        expr: max by (job) (corelog_health_findings{condition="clock_off"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The clock of a broker is wrong. Run `corelog cluster status` for the next step."
          runbook: operating/findings.md#clock_off
      - alert: CorelogCertificateExpired
        expr: max by (job) (corelog_health_findings{condition="certificate_expired"}) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "A certificate has expired, or will within a day. Run `corelog cluster status` for the next step."
          runbook: operating/findings.md#certificate_expired
      - alert: CorelogCertificateExpiring
        expr: max by (job) (corelog_health_findings{condition="certificate_expiring"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A certificate expires soon. Run `corelog cluster status` for the next step."
          runbook: operating/findings.md#certificate_expiring
      - alert: CorelogListenerMissing
        expr: max by (job) (corelog_health_findings{condition="listener_missing"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "A broker lacks a listener that others have. Run `corelog cluster status` for its name."
          runbook: operating/findings.md#listener_missing
      - alert: CorelogPoolMissing
        expr: max by (job) (corelog_health_findings{condition="pool_missing"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "A broker runs lanes outside their pool. Run `corelog cluster status` for the next step."
          runbook: operating/findings.md#pool_missing
      - alert: CorelogPoolNotIsolated
        expr: max by (job) (corelog_health_findings{condition="pool_not_isolated"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "A pool depends on a shared core or disk. Run `corelog cluster status` for the next step."
          runbook: operating/findings.md#pool_not_isolated
      - alert: CorelogNamingNotInForce
        expr: max by (job) (corelog_health_findings{condition="naming_not_in_force"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "A new `tls.principal` is not in force. Run `corelog cluster status` for the reason."
          runbook: operating/findings.md#naming_not_in_force
      - alert: CorelogRuleNeverMatches
        expr: max by (job) (corelog_health_findings{condition="rule_never_matches"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "An access rule names a certificate that cannot exist. Run `corelog cluster status` for its name."
          runbook: operating/findings.md#rule_never_matches
      - alert: CorelogKeysNotReloaded
        expr: max by (job) (corelog_health_findings{condition="keys_not_reloaded"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A broker has a problem with a key or a certificate. Run `corelog cluster status` for the next step."
          runbook: operating/findings.md#keys_not_reloaded
      - alert: CorelogAuditDropped
        expr: max by (job) (max_over_time(corelog_health_findings{condition="audit_dropped"}[5m])) > 0
        labels: { severity: warning }
        annotations:
          summary: "A broker drops events of the audit log. Run `corelog cluster status` for the next step."
          runbook: operating/findings.md#audit_dropped
      - alert: CorelogLogLinesDropped
        expr: max by (job) (max_over_time(corelog_health_findings{condition="log_lines_dropped"}[5m])) > 0
        labels: { severity: warning }
        annotations:
          summary: "A broker drops log lines. Run `corelog cluster status` for the next step."
          runbook: operating/findings.md#log_lines_dropped
      - alert: CorelogBrokerFlapping
        expr: max by (job) (corelog_health_findings{condition="broker_flapping"}) > 0
        for: 0m
        labels: { severity: warning }
        annotations:
          summary: "A broker fails repeatedly. Run `corelog cluster status` for the next step."
          runbook: operating/findings.md#broker_flapping
      - alert: CorelogBrokerSlow
        expr: max by (job) (corelog_health_findings{condition="broker_slow"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A broker is much slower than the others. Run `corelog cluster status` for the next step."
          runbook: operating/findings.md#broker_slow
      - alert: CorelogDetectTooShort
        expr: max by (job) (corelog_health_findings{condition="detect_too_short"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The failure timeout is too short for the distance between brokers. Run `corelog cluster status` for the next step."
          runbook: operating/findings.md#detect_too_short
      - alert: CorelogDiskThrottled
        expr: max by (job) (corelog_health_findings{condition="disk_throttled"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A disk limits its operations per second. Run `corelog cluster status` for the next step."
          runbook: operating/findings.md#disk_throttled
      - alert: CorelogOpenFilesScarce
        expr: max by (job) (corelog_health_findings{condition="open_files_scarce"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A broker is close to its limit of open files. Run `corelog cluster status` for the next step."
          runbook: operating/findings.md#open_files_scarce
      - alert: CorelogShareNearlyFull
        expr: max by (job) (corelog_health_findings{condition="share_nearly_full"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "An application has nearly used up its share of memory or connections. Run `corelog cluster status` for its name and the next step."
          runbook: operating/findings.md#share_nearly_full
      - alert: CorelogConnectionsRefused
        expr: max by (job) (max_over_time(corelog_health_findings{condition="connections_refused"}[5m])) > 0
        labels: { severity: warning }
        annotations:
          summary: "A broker refuses connections. Run `corelog cluster status` for the next step."
          runbook: operating/findings.md#connections_refused
      - alert: CorelogDiskQuotaFull
        expr: max by (job) (corelog_health_findings{condition="disk_quota_full"}) > 0
        labels: { severity: warning }
        annotations:
          summary: "Topics refuse records, because their disk quota is full. Run `corelog quota list`."
          runbook: operating/findings.md#disk_quota_full
      - alert: CorelogDiskQuotaNearlyFull
        expr: max by (job) (corelog_health_findings{condition="disk_quota_nearly_full"}) > 0
        labels: { severity: warning }
        annotations:
          summary: "Topics use 80 % of their disk quota. Run `corelog quota list`."
          runbook: operating/findings.md#disk_quota_nearly_full
      - alert: CorelogProducersEvicted
        expr: max by (job) (max_over_time(corelog_health_findings{condition="producers_evicted"}[5m])) > 0
        labels: { severity: warning }
        annotations:
          summary: "A lane forgets producers early. Run `corelog cluster status` for the next step."
          runbook: operating/findings.md#producers_evicted
      - alert: CorelogGroupStuck
        expr: max by (job) (corelog_health_findings{condition="group_stuck"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "A consumer group is stuck. Run `corelog cluster status` for the next step."
          runbook: operating/findings.md#group_stuck
      - alert: CorelogGroupLostRecords
        expr: max by (job) (corelog_health_findings{condition="group_lost_records"}) > 0
        labels: { severity: warning }
        annotations:
          summary: "Records were deleted before a consumer group read them. Run `corelog cluster status` for the next step."
          runbook: operating/findings.md#group_lost_records
      - alert: CorelogTransactionStuck
        expr: max by (job) (corelog_health_findings{condition="transaction_stuck"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "A transaction stays open, or a lane takes no new ones. Run `corelog cluster status` for the next step."
          runbook: operating/findings.md#transaction_stuck
      - alert: CorelogQueueStuck
        expr: max by (job) (corelog_health_findings{condition="queue_stuck"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "A work queue holds back jobs or dead letters. Run `corelog cluster status` for the next step."
          runbook: operating/findings.md#queue_stuck
      - alert: CorelogWorkerFailing
        expr: max by (job) (corelog_health_findings{condition="worker_failing"}) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "A worker of a queue fails every job. `corelog cluster status` names it."
          runbook: operating/findings.md#worker_failing
      - alert: CorelogQueueLostJobs
        expr: max by (job) (corelog_health_findings{condition="queue_lost_jobs"}) > 0
        labels: { severity: warning }
        annotations:
          summary: "Jobs were deleted or skipped before their queue had finished them. Run `corelog cluster status` for the next step."
          runbook: operating/findings.md#queue_lost_jobs
      - alert: CorelogScrapeFailed
        expr: up{job=~"corelog.*"} == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} gives no metrics. Check the process and `admin.listen`."
          runbook: operating/monitoring.md
      - alert: CorelogClusterDown
        expr: max by (job) (up{job=~"corelog.*"}) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "No broker gives metrics, so no other alert can fire."
          runbook: operating/failures.md

  # Adapt these thresholds to your load.
  - name: corelog-load
    rules:
      - alert: CorelogProduceSlow
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(corelog_produce_duration_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The 99th percentile of produce requests at {{ $labels.instance }} is above 250 ms. Run `corelog why-slow`."
          runbook: operating/LATENCY.md
      - alert: CorelogShardSaturated
        expr: rate(corelog_shard_busy_seconds_total[5m]) > 0.9
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Shard {{ $labels.shard }} of {{ $labels.instance }} is over 90 % busy. Run `corelog cluster balance`, or add cores."
          runbook: operating/growth.md
      - alert: CorelogOverloaded
        expr: sum by (job, instance) (rate(corelog_requests_overloaded_total[5m])) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} keeps refusing requests. Look at `corelog clients`, and at `memory.shard_bytes`."
          runbook: operating/NEIGHBOURS.md
      - alert: CorelogGroupLagGrowing
        expr: max by (job, group, topic) (corelog_group_lag_records > 10000 and deriv(corelog_group_lag_records[10m]) > 0)
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Group {{ $labels.group }} falls behind in {{ $labels.topic }}. Check its members, or add some."
          runbook: operating/groups.md
      # Also fires for a group that has stopped with a few records left.
      - alert: CorelogGroupBehind
        expr: max by (job, group, topic) (corelog_group_lag_seconds) > 900
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Group {{ $labels.group }} is over 15 minutes behind in {{ $labels.topic }}. Run `corelog group lag`, or delete the group if it is unused."
          runbook: operating/groups.md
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
          runbook: operating/queues.md
      - alert: CorelogQueueBehind
        expr: max by (job, topic, queue) (corelog_queue_overdue_seconds{queue!~"redrive-.*"}) > 900
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A job of queue {{ $labels.queue }} of {{ $labels.topic }} has been due for over 15 minutes. Check its workers, or add some."
          runbook: operating/queues.md
      - alert: CorelogQueueRejectsJobs
        expr: sum by (job, topic, queue, outcome) (increase(corelog_queue_finished_records_total{outcome="rejected"}[10m])) > 0
        labels: { severity: warning }
        annotations:
          summary: "Queue {{ $labels.queue }} of {{ $labels.topic }} has {{ $labels.outcome }} jobs. Run `corelog queue describe`."
          runbook: operating/queues.md
