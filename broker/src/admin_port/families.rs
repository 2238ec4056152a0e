//! Declares the metric families of `/metrics`, so that the reference can list every family, even one that a broker does
//! not always export. The shard counters have their own table, in `shard_metrics.rs`.

#[derive(Clone, Copy, Debug)]
pub struct Family {
    /// The family's name without the prefix, in upper or lower case.
    name: &'static str,
    labels: &'static [&'static str],
    help: &'static str,
}

impl Family {
    pub fn of_shards(name: &'static str, help: &'static str) -> Self {
        Self { name, labels: &["shard"], help }
    }

    pub fn name(self) -> String {
        format!("corelog_{}", self.name.to_ascii_lowercase())
    }

    /// The Prometheus metric type, derived from the name's suffix.
    pub fn kind(self) -> &'static str {
        match self.name() {
            name if name.ends_with("_total") => "counter",
            name if name.ends_with("_duration_seconds") => "histogram",
            _ => "gauge",
        }
    }

    pub fn labels(self) -> &'static [&'static str] {
        self.labels
    }

    pub fn help(self) -> &'static str {
        self.help
    }
}

/// Defines a constant for each row `NAME [labels] help;`.
macro_rules! families {
    ($($part:literal { $($name:ident [$($label:tt),*] $help:literal;)* })*) => {
        $($(pub const $name: Family =
            Family { name: stringify!($name), labels: &[$(stringify!($label)),*], help: $help };)*)*

        /// The families of each part of the reference page.
        #[cfg(test)]
        pub const PARTS: &[(&str, &[Family])] = &[$(($part, &[$($name),*])),*];
    };
}

families! {
    "health" {
        BUILD_INFO [broker, version] "Number and version of this broker.";
        SHARD_POOL_INFO [shard, pool] "1 for each shard of this broker that is reserved for a pool.";
        HEALTH_STATE [] "Health of the cluster: 0 healthy, 1 degraded, 2 critical.";
        HEALTH_FINDINGS [condition] "Current problems of the cluster, as this broker sees them.";
        HEALING_STATE [state] "What self-healing is doing, or why it is idle: 1 for the current state.";
        HEALING_REPLICAS_LOST [] "Replicas that are considered lost and have not been rebuilt yet.";
        READY [] "Whether this broker is ready for clients.";
        PEER_REACHABLE [peer] "Whether this broker receives reports from a broker.";
        PEER_SLOW [peer, cause] "1 if a broker is much slower than the others, by the likely cause: cpu, disk or network.";
        PEER_FLAPPING [peer] "1 if a broker has failed repeatedly, and may not lead yet.";
        PEER_CLOCK_OFFSET_SECONDS [peer] "How far a broker's clock is ahead of this broker's clock.";
        TOPICS [] "Topics in the cluster.";
        STDERR_DROPPED_LINES_TOTAL [] "Log lines that were dropped because stderr was blocked or has failed.";
    }

    "latency" {
        PRODUCE_DURATION_SECONDS [shard] "Time from a produce request's arrival to its acknowledgment.";
        PRODUCE_STAGE_DURATION_SECONDS [shard, stage] "Time that acknowledged produce requests spent in each stage.";
    }

    "disks" {
        DISK_USED_BYTES [directory] "Size of the logs in a data directory.";
        DISK_FREE_BYTES [directory] "Free space above the reserve.";
        DISK_UNTIL_FULL_SECONDS [directory] "Time until the free space is used up. Absent if the data does not grow.";
        QUOTA_DISK_LIMIT_BYTES [topics] "Limit of a disk quota.";
        QUOTA_DISK_USED_BYTES [topics] "Size of one replica of the records under a quota, in the whole cluster.";
    }

    "usage" {
        TOPIC_PRODUCED_RECORDS_TOTAL [topic] "Records appended as leader.";
        TOPIC_PRODUCED_BYTES_TOTAL [topic] "Bytes of batches appended as leader.";
        TOPIC_FETCHED_BYTES_TOTAL [topic] "Bytes of batches served to consumers.";
        TOPIC_STORED_BYTES [topic] "Live bytes of this broker's replicas.";
        TOPICS_OMITTED [] "Number of topics that have no series, because of admin.series_max.";
        PARTITION_PRODUCED_RECORDS_TOTAL [topic, partition] "Records appended as leader.";
        PARTITION_PRODUCED_BYTES_TOTAL [topic, partition] "Bytes of batches appended as leader.";
        PARTITION_FETCHED_BYTES_TOTAL [topic, partition] "Bytes of batches served to consumers.";
        PARTITION_STORED_BYTES [topic, partition] "Live bytes of this broker's replicas.";
        PARTITIONS_OMITTED [] "Number of partitions that have no series, because of admin.series_max.";
        LANE_PRODUCED_RECORDS_TOTAL [lane] "Records appended as leader.";
        LANE_PRODUCED_BYTES_TOTAL [lane] "Bytes of batches appended as leader.";
        LANE_FETCHED_BYTES_TOTAL [lane] "Bytes of batches served to consumers.";
        LANE_STORED_BYTES [lane] "Live bytes of this broker's replicas.";
        LANES_OMITTED [] "Number of lanes that have no series, because of admin.series_max.";
        REPLICA_LAG_ENTRIES [lane, broker]
            "Entries that this broker has as leader, and that a replica has not fsynced. Absent if the replica \
             is not participating.";
        REPLICAS_OMITTED [] "Number of replicas that have no series, because of admin.series_max.";
    }

    "consumers" {
        GROUP_MEMBERS [group] "Members of a consumer group.";
        GROUP_LAG_RECORDS [group, topic]
            "Records behind a group's committed offsets. Topics without their own series are summed as (other).";
        GROUP_LAG_SECONDS [group, topic] "Age of the oldest record behind a group's committed offsets.";
        GROUP_LOST_RECORDS [group, topic] "Records that were deleted before a group read them, since its last reset.";
        GROUP_SKIPPED_RECORDS [group, topic]
            "Retained records that a Kafka consumer jumped over when it found its position deleted.";
        GROUPS_LAG_UNKNOWN [] "Groups whose lag could not be looked up in time.";
        GROUPS_OMITTED [] "Number of groups that have no series, because of admin.series_max.";
        QUEUE_RECORDS [topic, queue, state] "Unfinished records of a queue.";
        QUEUE_OVERDUE_SECONDS [topic, queue]
            "How long the oldest due record of a queue has waited for a worker.";
        QUEUE_FINISHED_RECORDS_TOTAL [topic, queue, outcome] "Finished records since the creation of a queue.";
        QUEUE_TOPICS_UNKNOWN [] "Topics whose queues could not be looked up in time.";
        QUEUES_OMITTED [] "Number of queues that have no series, because of admin.series_max.";
    }

    "accounts" {
        RESOURCE_FILL_RATIO [shard, resource] "How close a shared resource is to refusing requests, from 0 to 1.";
        ACCOUNT_SHARE_RATIO [account] "Fraction of an account's share in use, in its fullest resource and shard.";
        ACCOUNT_WORK_CORES [account] "Estimated CPU time per second that an account has recently used.";
        ACCOUNT_CONNECTIONS [account] "Open connections of an account.";
        ACCOUNT_MEMORY_BYTES [account, use] "Memory that an account holds.";
    }

    "bucket" {
        BUCKET_STATE [state] "The cluster's relation to its bucket: 1 for the current state.";
        BUCKET_HELD [] "Whether an operator has put a hold on all restore points and objects.";
        RESTORE_POINT_AGE_SECONDS [] "Age of the newest restore point.";
        BUCKET_BACKLOG_BYTES [] "Estimated bytes not yet uploaded, in the lanes that this broker leads.";
        BUCKET_STORED_BYTES [part] "Bytes in the bucket for the lanes that this broker leads, excluding unused \
            objects.";
        BUCKET_EVICTED_PARTITIONS [] "Partitions led by this broker that have records only in the bucket.";
        BUCKET_REQUESTS_TOTAL [kind] "Requests to the bucket, excluding retries.";
        BUCKET_FAILED_REQUESTS_TOTAL [] "Requests that have failed after all retries.";
        BUCKET_DELETED_OBJECTS_TOTAL [] "Objects that were deleted.";
        BUCKET_UPLOADED_BYTES_TOTAL [] "Bytes sent to the bucket.";
        BUCKET_DOWNLOADED_BYTES_TOTAL [] "Bytes read from the bucket.";
    }

    "security" {
        CERTIFICATE_EXPIRY_SECONDS [setting] "Time until the first certificate in a setting's file expires.";
        AUDIT_EVENTS_TOTAL [] "Audit events, including repeated and dropped ones.";
        AUDIT_DROPPED_EVENTS_TOTAL [] "Audit events that were dropped without being logged.";
        AUDIT_UNSTORED_EVENTS_TOTAL []
            "Events that are in the broker's log, but were dropped before the topic __audit.";
    }
}
