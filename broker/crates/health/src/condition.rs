//! The kinds of problems. Their names are part of the public interface: they appear on the wire, in log lines and in
//! metrics.
//!
//! Each doc comment says what the problem means and how to fix it. `broker/docs/reference/health-checks.md` is
//! generated from these comments, so their links are relative to that page.

use corelog_protocol::message::Severity;

macro_rules! conditions {
    ($($(#[doc = $doc:literal])+ $variant:ident: $name:literal, $severity:ident;)*) => {
        /// A kind of problem. Critical ones come first, and a cause comes before its consequences.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum Condition {
            $($(#[doc = $doc])+ $variant,)*
        }

        impl Condition {
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            pub const fn severity(self) -> Severity {
                match self { $(Self::$variant => Severity::$severity,)* }
            }

            /// The lines of the doc comment, in Markdown.
            pub const fn description(self) -> &'static [&'static str] {
                match self { $(Self::$variant => &[$($doc),+],)* }
            }
        }
    };
}

conditions! {
    /// Another cluster is writing to this cluster's bucket: either one that was restored with `--take-over`, or one
    /// that runs on a copy of these data directories. This cluster still acknowledges records, but no longer uploads
    /// them. Its old records stay readable only until the other cluster deletes their objects.
    ///
    /// [Decide which cluster to keep](../disaster-recovery.md#two-clusters-are-running) immediately.
    ClusterSuperseded: "cluster_superseded", Critical;

    /// A write or an fsync has failed on a disk, or an open file on it was deleted. The broker can no longer be sure
    /// what is durable on that disk, so it stops writing to it until the next restart. Reads continue, and lanes with a
    /// quorum on other brokers keep accepting records. This problem is also reported if a disk that holds replicas is
    /// missing from the `data` setting.
    ///
    /// Check the broker's log and the kernel log. If this broker has the only replica of some records, save them with
    /// `corelog consume` **before** you restart it. Then fix the cause and restart, or [replace the
    /// disk](../scaling.md#remove-or-replace-a-disk).
    DirectoryFailed: "directory_failed", Critical;

    /// A disk has no free space beyond the disk reserve, `free_bytes_min`, or a log is rejecting records for lack of
    /// space. Produce requests are rejected unless a quorum of other replicas has space. Consumers and workers keep
    /// running.
    ///
    /// Find the large topics with `corelog topic list`, and [shorten their retention, trim them or delete
    /// them](../scaling.md#when-a-disk-is-full). This does not require a restart. Never delete files in the data
    /// directory yourself. If you use tiered storage, check `corelog bucket status` first, because records cannot be
    /// evicted from the disks while uploads are failing.
    DiskFull: "disk_full", Critical;

    /// A majority of a lane's replicas is not available, or the lane has had no leader for 5 s. Its producers and
    /// consumers have to wait. If the metadata has lost its quorum, topics and leaders cannot change, and client
    /// requests may be rejected in all lanes.
    ///
    /// Bring back the brokers that are listed in the message. If they are all reachable, check their logs for a hung
    /// disk. Waiting never loses an acknowledged record, but [recovering the
    /// survivors](../disaster-recovery.md#some-disks-are-left) can, so do that only if the other brokers are
    /// permanently lost.
    QuorumLost: "quorum_lost", Critical;

    /// The broker that reports this problem cannot reach a majority, and the brokers that it cannot reach are numerous
    /// enough to form a majority without it. It has stopped serving clients. Because it cannot tell whether the other
    /// brokers are still serving them, it reports nothing about those brokers.
    ///
    /// Run `corelog cluster status`, which queries all brokers. If a majority is working, the command reports the
    /// cluster only as degraded. Fix the network, and do not remove any broker.
    BrokerCutOff: "broker_cut_off", Critical;

    /// The bucket has lost records that are no longer on any disk, and the message lists their topics and offsets. This
    /// problem is also reported if both the cluster's claim and its newest restore point are missing from the bucket.
    /// Until it clears, no records are evicted from the disks, so the disks fill up.
    ///
    /// First find out what is deleting the objects, for example a lifecycle rule. Then restore them from older object
    /// versions in the bucket. The next inspection, which starts within 15 minutes, clears the problem. If there are no
    /// older versions, [accept the loss](../tiered-storage.md#when-records-are-lost), or [claim the emptied bucket
    /// again](../tiered-storage.md#when-the-bucket-was-emptied-or-replaced).
    BucketDamaged: "bucket_damaged", Critical;

    /// Some records are unreadable on every replica and are not in a bucket, so readers get `RangeCorrupt` at their
    /// offsets. Check the disks, and [advance the consumers](../groups-and-queues.md#read-records-again-or-skip-some)
    /// to the offset given in the message. The problem clears when these records expire or are trimmed. In a
    /// single-replica lane, it clears when their segment is deleted. A restart only hides it until a reader hits the
    /// records again.
    ///
    /// With the `compact` policy, the lost records never expire. The same is true after a restore with `--accept-loss`.
    /// To clear the problem, first produce the current value of every key in the partition again. Only then trim that
    /// partition to the offset given in the message, because a trim deletes all earlier records.
    ///
    /// If the message names a lane instead of offsets, an entry's header is destroyed on a majority of its replicas:
    /// see [When data is corrupt](../failures.md#when-data-is-corrupt).
    ///
    /// If the message names a file, a single-replica lane or the metadata has lost that file: [put it back, or accept
    /// the loss](../failures.md#when-files-are-missing). If it names the state of a queue, finished jobs may be
    /// redelivered. Recreate the topic's queues if they are missing.
    DataLost: "data_lost", Critical;

    /// A certificate has expired, or has less than a day left. Once it has expired, connections that depend on it fail.
    /// An expired CA certificate in `tls.client_ca` counts only if no valid one is left. Replace the certificate now,
    /// as described under [`certificate_expiring`](#certificate_expiring).
    CertificateExpired: "certificate_expired", Critical;

    /// A broker is running, but is not serving as a cluster member. This is normal for a moment after each startup. If
    /// it persists, the message gives the reason:
    ///
    /// - The broker is waiting for other brokers. Start them: a cluster's first startup needs all brokers in
    ///   `cluster.brokers`, and later startups need a majority.
    /// - It is out of date: for 3 s, it has been unable to confirm that it has the latest metadata. Check its network,
    ///   and whether its disk is hung.
    /// - It has an empty data directory, which [is not yet allowed to replace the previous
    ///   one](../failures.md#replace-a-broker).
    /// - All brokers are empty, and [wait for a restore](../disaster-recovery.md#only-the-bucket-is-left) because
    ///   `bucket.url` has restore points. Their logs give the next step.
    /// - All brokers are empty, but [their markers](../deployment.md#the-cluster-marker) show that the cluster has
    ///   existed. Mount their disks or restore the data. To start empty instead, delete the markers and restart the
    ///   brokers.
    /// - Another broker rejects it. The message includes that broker's reason.
    /// - It was removed from the cluster. Stop it once its log says that it can be stopped.
    BrokerNotReady: "broker_not_ready", Degraded;

    /// The connection to a broker is lost, or the broker has not sent a report for 3 s plus `cluster.detect_ms`. Other
    /// brokers take over each of its lanes that still has a quorum.
    ///
    /// Start the broker, or check its host and the network. If it exited on its own, its [exit
    /// code](./errors.md#exit-codes-of-corelogd) gives the reason. With a spare broker, the cluster [rebuilds the
    /// missing replicas](../failures.md#let-the-cluster-heal-itself) after 15 minutes.
    BrokerUnreachable: "broker_unreachable", Degraded;

    /// A broker's disk, CPU or network is much slower than those of the other brokers. The message names the likely
    /// cause and both measurements. The broker has handed over its leaderships, so clients are barely affected, but
    /// they will be if another broker stops.
    ///
    /// [Check the resource that the message names](../failures.md#slow-brokers). The problem clears about 10 s after
    /// the broker has recovered, and its leaderships then return.
    BrokerSlow: "broker_slow", Degraded;

    /// A broker has crashed or become unreachable at least twice, or has stalled or slowed down at least twice, with
    /// less than 15 minutes between the failures. It keeps replicating, but does not get its leaderships back until it
    /// has been healthy for the time in the message.
    ///
    /// After crashes, read the lines of its log before its latest start. If they show no error, it was killed from
    /// outside, so look for out-of-memory kills in `journalctl -k`. If two brokers are named together, check the link
    /// between them. Otherwise its log names the cause of each slow period. [The
    /// backoff](../failures.md#flapping-brokers) expires automatically.
    BrokerFlapping: "broker_flapping", Degraded;

    /// The round trip between two brokers takes more than a third of `cluster.detect_ms`. Elections may then time out
    /// and repeat, and healthy brokers may be considered failed.
    ///
    /// Set `cluster.detect_ms` to the value in the message on all brokers, and restart them one at a time. A failover
    /// after a host failure takes correspondingly longer.
    DetectTooShort: "detect_too_short", Degraded;

    /// Some replicas are unavailable, and one more failure would stop their lanes. Everything still works. With three
    /// replicas, every broker restart triggers this check.
    ///
    /// Do not stop another broker until the problem has cleared. In scripts, use
    /// [`corelog cluster safe-to-stop`](../upgrades.md#restart-brokers), which waits until it is safe to stop a broker.
    QuorumAtRisk: "quorum_at_risk", Degraded;

    /// A replica has not participated in its lane for 10 s, and the cause is not a failed disk. In the meantime, new
    /// records are stored on one replica fewer.
    ///
    /// Bring the broker back, and it catches up automatically. If its disks are lost, [replace
    /// it](../failures.md#replace-a-broker).
    ReplicaMissing: "replica_missing", Degraded;

    /// Self-healing would normally [rebuild lost replicas](../failures.md#let-the-cluster-heal-itself), but it needs
    /// you to act first.
    ///
    /// If many brokers have disappeared at once, check their network and power. If they are permanently lost, run
    /// `corelog cluster healing resume`. The same command resumes self-healing after an operator has paused it. If no
    /// disk has enough space, add a disk or a broker, or free some space. Self-healing leaves a tenth of each disk
    /// free. `corelog cluster healing status` and the metric `corelog_healing_replicas_lost` show the remaining work.
    HealingStopped: "healing_stopped", Degraded;

    /// A lane has fewer replicas than the target replication factor, although there are enough brokers. Usually the
    /// cluster has just grown from one broker to three, or a change of the replication factor was interrupted.
    ///
    /// Run the command given in the message, such as `corelog cluster replicas 3`. It [creates the
    /// replicas](../scaling.md#change-the-replication-factor) under load, and sets the target replication factor. Until
    /// you have run that command, the target is the setting `cluster.replicas`.
    TooFewReplicas: "too_few_replicas", Degraded;

    /// A follower is missing entries that its leader had 10 s ago, or a replica has been waiting 10 s for its own disk.
    /// Producers may not notice, because they wait only for the fastest majority. After another failure, however, they
    /// would have to wait for this replica.
    ///
    /// This is normal while a broker catches up after a long downtime. If the number of missing entries does not fall,
    /// check that broker's disk and network.
    ReplicaBehind: "replica_behind", Degraded;

    /// The cluster no longer writes to its bucket and therefore takes no restore points. The cluster was created by
    /// `corelogd recover` or a read-only restore, attaching the bucket failed, or an operator has [detached
    /// it](../tiered-storage.md#detach-or-move-the-bucket).
    ///
    /// This is expected in a recovery drill. Otherwise, decide which cluster to keep, and stop the other one. On the
    /// cluster that you keep, `corelog bucket attach URL` [claims the bucket](../tiered-storage.md#attach-a-bucket), or
    /// explains why it cannot.
    BucketReadOnly: "bucket_read_only", Degraded;

    /// A broker's uploads have been failing for 10 s, a read has failed in the last minute, or the last inspection
    /// could not finish. This problem is also reported if `bucket.url` names a bucket that the cluster could not
    /// attach, or does not use, and while the cluster is [repairing the
    /// bucket](../tiered-storage.md#the-cluster-repairs-lost-objects), which it does automatically. Producers can
    /// continue until the disks are full. Consumers of old records wait rather than skip anything. If other brokers can
    /// access the bucket, the failing broker transfers its leaderships to them after about 15 s, and gets them back
    /// once it has access again.
    ///
    /// The message gives the cause. Check the object store, and that broker's network and
    /// [credentials](../tiered-storage.md#credentials). Uploads then resume automatically. If an object is missing or
    /// damaged, run `corelog bucket verify`.
    BucketFailing: "bucket_failing", Degraded;

    /// The newest restore point is older than three intervals (15 minutes by default) and older than a minute, or no
    /// restore point has been taken in that time. A restore would now lose more data than you planned for.
    ///
    /// A restore point needs a working bucket and a quorum in every lane, so fix the other problems first. After you
    /// attach a bucket, this problem is normal until the existing records have been uploaded. `corelog bucket status`
    /// shows that backlog, and `corelog cluster copy-rate` sets its upload rate.
    RestorePointOld: "restore_point_old", Degraded;

    /// The free space above the disk reserve is less than a tenth of the broker's space on that disk, or less than the
    /// reserve itself. This problem is also reported if, for 2 minutes, the data has been growing fast enough to fill
    /// the disk within an hour.
    ///
    /// [See what is using the disk](../scaling.md#see-what-uses-the-disks). If it is live records, retain fewer, add a
    /// disk or attach a bucket. If it is dead bytes, use `corelog cleaner` to check that the cleaner is not paused.
    DiskNearlyFull: "disk_nearly_full", Degraded;

    /// In the last 15 minutes, the cluster has freed data that it would normally have kept in case of a mistake. Either
    /// it has [purged a deleted topic](../topics.md#when-the-grace-period-ends-early) before the end of its grace
    /// period, or it has freed trimmed or expired records before a restore point had them, because a disk was low on
    /// space. The message names the topic.
    ///
    /// No action is needed if you meant to remove that data. Undelete any other topic that you still need. To keep the
    /// full protection, add disk space, fix the bucket, or delete temporary topics with `--purge`.
    FreedEarly: "freed_early", Degraded;

    /// No client has worked on an unfinished [move of partitions](../scaling.md#move-partitions-to-another-core) for
    /// 30 s, usually because `corelog topic move` was stopped. The partitions are served as before and no records are
    /// at risk, but the partial copy uses disk space, and compaction keeps their tombstones.
    ///
    /// Run `corelog topic move --resume` to finish the move, or `corelog topic move --cancel` to abandon it.
    MoveInterrupted: "move_interrupted", Degraded;

    /// A disk has stalled in the way that is typical of an IOPS limit, such as that of a cloud volume, and the broker
    /// knew of no limit or of a higher one. The message names the rate at which the disk throttles. The broker now
    /// stays below that rate, which ends most of the stalls. But it has to detect the limit again after each restart,
    /// and it verifies the limit from time to time. Both cause a few seconds of stalls.
    ///
    /// Set `log.disk_iops` to the value in the message, or to the limit that your provider states, and restart the
    /// broker. See [disks with an IOPS limit](../scaling.md#disks-with-an-iops-limit).
    DiskThrottled: "disk_throttled", Degraded;

    /// Topics have used up their [disk quota](../multi-tenancy.md#quotas-on-disk-space). Their producers get an error,
    /// and do not retry. Other topics are not affected.
    ///
    /// Raising the limit helps immediately, for example with `corelog quota set --topic 'logs-*' --disk 600GiB`. A
    /// shorter retention or `corelog topic trim` helps within seconds.
    DiskQuotaFull: "disk_quota_full", Degraded;

    /// Topics are using 80 % of their disk quota. Nothing is rejected yet. Watch `corelog quota list`, and if usage
    /// keeps growing, follow the steps for [`disk_quota_full`](#disk_quota_full).
    DiskQuotaNearlyFull: "disk_quota_nearly_full", Degraded;

    /// The broker has more than nine tenths of its open file limit in use. At the limit, it accepts no new connections,
    /// and disk requests that need a descriptor wait.
    ///
    /// Raise `LimitNOFILE` or `ulimit -n`, and restart the broker. Connections may take three quarters of the limit.
    /// The number of segments does not matter, because the broker closes idle ones.
    OpenFilesScarce: "open_files_scarce", Degraded;

    /// A replica has corrupt entries or lost files and is fetching them from the other replicas, or it has repaired
    /// some in the last 16 s. This problem is also reported while a broker with a new data directory is copying its
    /// lanes, and while records that no replica can repair are read from the bucket.
    ///
    /// Keep the other brokers running, because they have the intact replicas. Unless you have just replaced the disk,
    /// check it: the broker's log lists the affected files. If a majority of a lane's replicas has [lost
    /// files](../failures.md#when-files-are-missing), the lane waits for your decision.
    DataRepairing: "data_repairing", Degraded;

    /// A broker is missing a [listener](../deployment.md#serve-clients-in-several-networks) that other brokers have.
    /// Clients of that listener may be unable to reach this broker's partitions, while all other partitions work.
    ///
    /// Configure the same listener names on all brokers, and restart the affected broker.
    ListenerMissing: "listener_missing", Degraded;

    /// A broker is running the lanes of a [pool](../tuning.md#reserve-cores-for-a-topic) on its ordinary shards, so the
    /// pool's topics share cores with other tenants again. This is expected while you add a pool with a rolling
    /// restart. No records are at risk.
    ///
    /// Configure the same `pools` on all brokers, and restart the affected broker. This check also reports a lane
    /// number in `lanes` that is unknown or belongs to another pool.
    PoolMissing: "pool_missing", Degraded;

    /// For 30 s, producers have been reaching a pool through an ordinary shard, so that shard's load delays them. Kafka
    /// clients do this unless you set [`kafka.nodes = "shards"`](../tuning.md#reserve-cores-for-a-topic).
    ///
    /// This problem is also reported if a replica cannot be moved to or from [the pool's
    /// disk](../tuning.md#give-the-pool-a-disk). Free some space on the target disk, or replace the disk if it has
    /// failed.
    PoolNotIsolated: "pool_not_isolated", Degraded;

    /// A broker's clock has differed from the median of all brokers by more than 2 s for 5 s. Append times, retention
    /// and job delays depend on the clock. If the skew exceeds 10 s, the broker transfers its leaderships to other
    /// brokers. A broker whose clock is that far ahead does not expire any records, so its single-replica lanes keep
    /// growing.
    ///
    /// Fix the host's time synchronization. The broker [does not need a
    /// restart](../failures.md#when-a-clock-was-wrong). A standalone broker has no other clock to compare with, and
    /// never reports this problem.
    ClockOff: "clock_off", Degraded;

    /// A certificate has 30 days or a fifth of its lifetime left, whichever is less. The message names the
    /// certificate's setting, and `corelog_certificate_expiry_seconds` gives the time.
    ///
    /// For `tls.certificate` or `tls.client_ca`, [replace the certificate in the
    /// file](../security.md#use-your-own-certificates-or-tokens), which the broker reloads within 10 s. For
    /// `security.key`, [rotate the cluster key](../security.md#rotate-the-cluster-key). Start early, because every
    /// client needs the new CA certificate.
    CertificateExpiring: "certificate_expiring", Degraded;

    /// A key or certificate file is invalid, or the keys for verifying tokens cannot be fetched. The broker keeps using
    /// the previous keys, if it has any. Fix the file **before the next restart**, which discards the previous keys.
    ///
    /// This problem is also reported if a CA certificate in `tls.client_ca` is expired or revoked, or if a revocation
    /// list in `tls.client_crl` is past its next update. Remove that CA, or add a new list.
    KeysNotReloaded: "keys_not_reloaded", Degraded;

    /// A broker has a new `tls.principal`, but certificates still map to their previous principal names. If the cluster
    /// has never had a mapping, no client can log in with a certificate.
    ///
    /// The change takes effect only when all brokers agree on it and no Deny rule would stop matching. The message says
    /// which of these conditions is not met. Follow [the steps for changing the
    /// mapping](../security.md#change-the-naming), or revert the setting.
    NamingNotInForce: "naming_not_in_force", Degraded;

    /// An ACL rule, a role or a quota refers to a principal that [no certificate can map
    /// to](../security.md#the-names-of-certificates). For example, it refers to `User:CN=shop,O=acme`, while the
    /// brokers use only the common name. **If it is a Deny rule, it does not block any client.**
    ///
    /// Find the name with `corelog acl list`, `corelog role list` and `corelog quota list`. Replace it, or change
    /// `tls.principal`.
    ///
    /// If the full subject is used as the principal, this check also reports a Deny rule whose `CN` comes last or
    /// stands alone, such as `O=acme,CN=shop`. The certificate's subject is usually `CN=shop,O=acme`. To clear the
    /// problem, add a Deny rule for that form, with the same or a broader resource, operation and host. The extra rule
    /// does no harm if your certificates really use the unusual form.
    RuleNeverMatches: "rule_never_matches", Degraded;

    /// In the last minute, a broker has dropped [audit log](../security.md#the-audit-log) events. Requests are still
    /// served, but the audit log has a gap.
    ///
    /// Look for a flood of events with `corelog audit --since -10m`, and block the addresses that it comes from. If
    /// there is no flood, the `__audit` topic has not accepted records for a long time, and another health check
    /// usually explains why.
    AuditDropped: "audit_dropped", Degraded;

    /// In the last minute, a broker has dropped log lines because [it could not write them to
    /// stderr](../monitoring.md#logs). Requests are still served, but the broker's log has a gap.
    ///
    /// Check the program that reads the broker's stderr, such as journald or the container's logging driver, and the
    /// disk to which that program writes.
    LogLinesDropped: "log_lines_dropped", Degraded;

    /// An [account](../multi-tenancy.md#accounts-and-shares), which is usually one application, will soon have to wait
    /// or be rejected. It is using 80 % of its share of a shard's memory or connections, or 90 % of its share of
    /// topics, partitions or configs. This problem is also reported when all accounts together use 70 % of that memory
    /// or of the connections. Short peaks do not count: connections must stay at that level for 10 s, and requests and
    /// replies must be stalled for 10 s or cause rejections.
    ///
    /// `corelog clients --accounts` shows what each account holds. Before you raise a limit, look for a leak, such as a
    /// new group id at each startup or clients that are never closed. See [how to fix each kind of
    /// leak](../multi-tenancy.md#when-a-share-is-nearly-full).
    ShareNearlyFull: "share_nearly_full", Degraded;

    /// In the last 16 s, a broker has refused a connection because it reached one of its limits.
    ///
    /// `corelog clients` shows where the connections come from. If they are all needed, raise `network.connections_max`
    /// or `network.connections_per_address_max`. A low open file limit also lowers the effective
    /// `network.connections_max`.
    ConnectionsRefused: "connections_refused", Degraded;

    /// A lane remembers each producer for a day in order to deduplicate its retries. In the last 16 s, a lane's
    /// producer table was full. The lane then evicts native and transactional producers, and others that have been idle
    /// for five minutes, by when clients have stopped retrying. If it has none,
    /// [new producers wait](../producers.md#limitations).
    ///
    /// Look for an application that creates a producer for each message, and change it to reuse one. Until then, you
    /// can throttle it with `corelog quota set` and `--producer-ids`.
    ProducersEvicted: "producers_evicted", Degraded;

    /// A consumer group is not reading some of its partitions. A rebalance has made no progress for a session timeout,
    /// or partitions have had no owner for that long. This problem is also reported if members keep getting removed at
    /// the same offset: two members that exceeded `processing_max`, or three that died. It is also reported if a native
    /// member has left one record unfinished for a minute after later ones, which holds back its commits.
    ///
    /// `corelog group describe GROUP` names the member or the offset. [Restart that member, or deal with the
    /// record](../groups-and-queues.md#when-a-group-is-stuck).
    GroupStuck: "group_stuck", Degraded;

    /// In the last 10 minutes, a member has found that retention or a trim deleted records before its group had read
    /// them. The loss of a Kafka consumer is found at its next commit.
    ///
    /// `corelog group lag` shows the number of lost records in its `LOST` column. Increase the topic's retention, or
    /// add members. If you have a bucket, [a restore point](../topics.md#restore-a-topic-from-the-bucket) still
    /// contains the records.
    GroupLostRecords: "group_lost_records", Degraded;

    /// A Kafka consumer found its position deleted, and jumped over records that are still retained.
    /// `corelog group lag` counts them in its `SKIPPED` column.
    ///
    /// Stop the group's members, and [go back to the
    /// records](../groups-and-queues.md#when-a-kafka-consumer-has-skipped-records) with
    /// `corelog group reset GROUP TOPIC --skipped`. Any other reset gives them up. With `auto.offset.reset=earliest`, a
    /// consumer never skips retained records.
    GroupSkippedRecords: "group_skipped_records", Degraded;

    /// For 10 s, a queue has been holding back new jobs because its memory is full of retries, delayed jobs and waiting
    /// keys. No jobs are lost. The message and the metric `corelog_queue_held_back_records` show how many jobs the
    /// queue has not read yet. These jobs have to wait even if they are due. The queue resumes as its delayed jobs
    /// become due. Until then, `corelog queue release` retries failed jobs immediately, and `corelog queue cancel`
    /// removes waiting jobs.
    ///
    /// The [limit of 32 MiB](../groups-and-queues.md#limitations) per partition is fixed. Raising `memory.shard_bytes`
    /// helps only if the queue stalls below that limit, which happens if its shard has less than 256 MiB or its account
    /// has other large queues or groups. Added partitions receive only future jobs, and a queue that is ordered by key
    /// needs a new topic to get more partitions.
    ///
    /// This problem is also reported if the queue has been unable to write its dead letters for 5 s. The partition
    /// leader logs the cause: see [dead letters](../groups-and-queues.md#dead-letters).
    ///
    /// It is reported too while an unfinished job is older than its topic's retention. The partition then keeps all
    /// records from that job on, and its disk fills up. Start workers, cancel the job, or delete the queue if it is
    /// unused.
    QueueStuck: "queue_stuck", Degraded;

    /// A worker has failed at least 8 times in a row in one partition, on 3 or more different jobs, and its latest
    /// failure was within the last minute. The broker [throttles
    /// it](../groups-and-queues.md#when-a-worker-fails-every-job) and prefers other workers.
    ///
    /// Check that worker's log, and fix or stop the worker. If all workers are failing, inspect the jobs with
    /// `corelog queue peek`. The problem clears as soon as the worker accepts one job.
    WorkerFailing: "worker_failing", Degraded;

    /// In the last 10 minutes, a queue has found that retention or a trim deleted unfinished jobs, or it has skipped
    /// jobs that it cannot read. These jobs will not run.
    ///
    /// Increase the retention, add workers, or delete the queue if it is unused. A topic with [the `queue`
    /// policy](../topics.md#choose-what-a-topic-keeps) keeps each job until it is finished.
    ///
    /// The queue's status counts expired and unreadable jobs separately. An unreadable job is either damaged or [too
    /// large for a queue](../groups-and-queues.md#dead-letters). A consumer can still read an oversized job from the
    /// topic, at the offset given in its dead letter.
    QueueLostJobs: "queue_lost_jobs", Degraded;

    /// A transaction is still unfinished a minute after its timeout, and is blocking the readers of a partition.
    /// Usually its coordinator has no quorum, so first bring back any brokers that are down. If all lanes are
    /// available, run the `corelog transaction abort` command given in the message. See [open
    /// transactions](../transactions.md#when-a-transaction-stays-open).
    ///
    /// This problem is also reported if an account's open and aborted transactions nearly fill its share of a lane, so
    /// that its next transactions will have to wait: see [aborts that pile up](../transactions.md#aborts-that-pile-up).
    TransactionStuck: "transaction_stuck", Degraded;
}
