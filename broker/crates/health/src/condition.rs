//! The kinds of problems. Their names are part of the public interface: they appear on the wire, in log lines and in
//! metrics.

use corelog_protocol::message::Severity;

macro_rules! conditions {
    ($($variant:ident: $name:literal, $severity:ident;)*) => {
        /// A kind of problem. Critical ones come first, and a cause comes before its consequences.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum Condition {
            $($variant,)*
        }

        impl Condition {
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            pub const fn severity(self) -> Severity {
                match self { $(Self::$variant => Severity::$severity,)* }
            }
        }
    };
}

conditions! {
    ClusterSuperseded: "cluster_superseded", Critical;
    DirectoryFailed: "directory_failed", Critical;
    DiskFull: "disk_full", Critical;
    QuorumLost: "quorum_lost", Critical;
    BrokerCutOff: "broker_cut_off", Critical;
    BucketDamaged: "bucket_damaged", Critical;
    DataLost: "data_lost", Critical;
    CertificateExpired: "certificate_expired", Critical;
    BrokerNotReady: "broker_not_ready", Degraded;
    BrokerUnreachable: "broker_unreachable", Degraded;
    BrokerSlow: "broker_slow", Degraded;
    BrokerFlapping: "broker_flapping", Degraded;
    DetectTooShort: "detect_too_short", Degraded;
    QuorumAtRisk: "quorum_at_risk", Degraded;
    ReplicaMissing: "replica_missing", Degraded;
    HealingStopped: "healing_stopped", Degraded;
    TooFewReplicas: "too_few_replicas", Degraded;
    ReplicaBehind: "replica_behind", Degraded;
    BucketReadOnly: "bucket_read_only", Degraded;
    BucketFailing: "bucket_failing", Degraded;
    RestorePointOld: "restore_point_old", Degraded;
    DiskNearlyFull: "disk_nearly_full", Degraded;
    FreedEarly: "freed_early", Degraded;
    MoveInterrupted: "move_interrupted", Degraded;
    DiskThrottled: "disk_throttled", Degraded;
    DiskQuotaFull: "disk_quota_full", Degraded;
    DiskQuotaNearlyFull: "disk_quota_nearly_full", Degraded;
    OpenFilesScarce: "open_files_scarce", Degraded;
    DataRepairing: "data_repairing", Degraded;
    ListenerMissing: "listener_missing", Degraded;
    PoolMissing: "pool_missing", Degraded;
    PoolNotIsolated: "pool_not_isolated", Degraded;
    ClockOff: "clock_off", Degraded;
    CertificateExpiring: "certificate_expiring", Degraded;
    KeysNotReloaded: "keys_not_reloaded", Degraded;
    NamingNotInForce: "naming_not_in_force", Degraded;
    RuleNeverMatches: "rule_never_matches", Degraded;
    AuditDropped: "audit_dropped", Degraded;
    LogLinesDropped: "log_lines_dropped", Degraded;
    ShareNearlyFull: "share_nearly_full", Degraded;
    ConnectionsRefused: "connections_refused", Degraded;
    ProducersEvicted: "producers_evicted", Degraded;
    GroupStuck: "group_stuck", Degraded;
    GroupLostRecords: "group_lost_records", Degraded;
    GroupSkippedRecords: "group_skipped_records", Degraded;
    QueueStuck: "queue_stuck", Degraded;
    WorkerFailing: "worker_failing", Degraded;
    QueueLostJobs: "queue_lost_jobs", Degraded;
    TransactionStuck: "transaction_stuck", Degraded;
}
