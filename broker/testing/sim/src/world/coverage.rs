//! Events that a large set of seeds must cover. Without them, a run with no violation proves little.
//!
//! Each name is a counter of the simulator, a shard or a log.

/// Counters for a single broker and for a cluster.
const ALL: &[&str] = &[
    "checked I1 records read back",
    "checked I1 committed entries",
    "checked I2 acks against the disks",
    "checked I3 entries served",
    "checked I4 records in order",
    "checked I5 failures never seen",
    "checked I6 batches with sequences",
    "checked I7 entries on disks at the end",
    "checked I9 recoveries",
    "checked I12 requests answered",
    "checked I12 steps within memory",
    "checked I13 full disks",
    "checked I14 progress",
    "checked I24 requests of small accounts",
    "checked metadata versions",
    "records acknowledged quorum_memory",
    "records acknowledged quorum_durable",
    "records consumed",
    "records of unknown fate",
    "records failed for certain",
    "topics deleted",
    "topics undeleted",
    "topics purged",
    "partitions added",
    "log_starts_moved",
    "fragments",
    "journals_replayed",
    "write_groups_restored",
    "files lost",
    "kills",
    "power losses",
    "power cuts of a recovery planned",
    "stops in good order",
    "sectors kept by power losses",
    "sectors lost by power losses",
    "fault kill",
    "fault power cut",
    "fault restart",
    "fault stalled disk",
    "fault full disk",
    "fault clients cut off",
    "fault links reset",
    "fault wall clock jump",
    "refusals StorageFull",
    "connections broken by silence",
    "dials refused",
    "fault links half open",
    "fault links silent in one direction",
    "fault new address",
    "refusals BatchMissing",
    "checked pauses after a silent death",
];

const SINGLE: &[&str] = &[
    "partitions trimmed by retention",
    "corrupt ranges found",
    "lanes refused for lost files",
    "offsets out of range",
    "connections closed by a broker",
    "fetches without data",
    "fetches with data",
    "fault write refused",
    "fault flush refused",
    "fault read refused",
    "fault write lost",
    "fault write misdirected",
    "fault bit flipped on the network",
    "fault bit flipped on disk",
    "fault sector misplaced on disk",
    "bits flipped on the network",
    "records voided by the medium",
    "records damaged, with a typed error",
    "refusals Overloaded",
    "refusals StorageFailed",
    "requests_forwarded",
    "requests_adopted",
    "requests_overloaded",
    "connections_timed_out",
    "frames_garbled",
    "frames_too_large",
    "frames_unsupported",
    "frames_malformed",
    "batches_invalid",
    "lane_busy",
    "fetch_waits",
    "rolls",
    "rolls_waited",
    "footers_written",
    "recoveries",
    "recoveries_scanned_segments",
    "reads_corrupt",
    "torn_tails",
    "commits_truncated",
    "segments_recycled",
    "segments_dropped",
    "corrupt_ranges",
    "disk_full",
    "disk_full_recovered",
    "commits_idle_padding",
    "reads_cold",
];

const CLUSTER: &[&str] = &[
    "fetches served by followers",
    "checked I7 acknowledged entries",
    "checked I7 epochs led",
    "checked I7 entries compared",
    "acked records",
    "leader changes",
    "metadata terms led",
    "power losses of all",
    "pauses",
    "cuts",
    "one-way cuts",
    "partial partitions",
    "dials without an answer",
    "fault power cut of all",
    "fault power cut at a promise",
    "fault power cut at a leader's first word",
    "fault power cut at a follower's first word",
    "fault power cut at an acknowledgment",
    "fault power cut at a vote",
    "fault power cut at a record",
    "power cuts at a moment",
    "fault rot",
    "bytes spoilt on a disk",
    "repairs",
    "lane_truncations",
    "segments_reserved",
    "lane_rebuilds",
    "fault pause",
    "fault slow disk",
    "acks before the leader's fsync",
    "disks that stand still at the end",
    "fault cut",
    "fault one-way cut",
    "fault isolation",
    "fault one-way isolation",
    "fault dials failing",
    "refusals NotLeader",
    "transfers begun",
    "transfers done",
    "drains begun",
    "drains done",
    "drains ended",
    "operations asked about and possible",
    "operations obstructed",
    "operations seen under way",
    "operations taken back",
    "cluster looked at",
    "records of weaker levels that must stay",
    "leaders_balanced",
    "empty disks admitted",
];

/// Counters for a cluster with `--decay`. They replace the lists above.
const DECAY: &[&str] = &[
    "fault rot on all disks",
    "fault rot on each disk",
    "batches spoilt on all disks",
    "batches spoilt on one disk of several",
    "blocks of batches that cannot be read",
    "sectors lost under the head",
    "headers spoilt",
    "votes spoilt",
    "votes_lost",
    "commits written again in their place",
    "ranges refused for rot on all disks",
    "records damaged, with a typed error",
    "minorities left whole, for rot on several disks",
    "checked I1 records read back",
    "checked I7 entries on disks at the end",
    "checked I14 progress",
    "kills",
    "power losses",
    "power losses of all",
    "pauses",
    "stops in good order",
];

/// Additional counters for runs with consumer groups.
pub const GROUPS: &[&str] = &[
    "checked I11 commits",
    "checked group reads by owners",
    "checked group records not skipped",
    "checked groups not stuck",
    "checked closed connections of members",
    "group losses reported",
    "group requests repeated",
    "members left",
    "members crashed",
    "members cut off",
    "members disconnected",
    "members removed by an operator",
    "memberships lost",
    "revocations",
    "group_loads",
    "group_snapshots",
];

/// Additional counters for runs with work queues.
pub const QUEUES: &[&str] = &[
    "checked I17 deliveries",
    "checked dead letters",
    "checked queues not stuck",
    "leases renewed",
    "answers repeated",
    "jobs isolated",
    "workers crashed",
    "workers left",
    "queue_acks_refused",
    "queue_redeliveries",
    "queue_snapshots",
];

/// Additional counters for runs with Kafka clients.
pub const KAFKA: &[&str] = &[
    "checked Kafka responses in order",
    "checked Kafka records read",
    "checked Kafka ends of partitions",
    "checked Kafka searches by time",
    "checked Kafka offsets fetched",
    "checked Kafka classic assignments",
    "checked Kafka incremental assignments",
    "checked Kafka clients not stuck",
    "Kafka records delivered",
    "Kafka fetches in sessions",
    "Kafka batches retried",
    "Kafka commits that go back",
    "Kafka members crashed",
    "Kafka members left",
];

/// Additional counters for runs with both queues and Kafka clients.
pub const SHARE_GROUPS: &[&str] = &[
    "checked share deliveries",
    "checked share leases",
    "checked share groups not stuck",
    "share answers refused",
    "share sessions closed",
];

/// Additional counters for runs with a cluster key.
pub const SECURITY: &[&str] = &[
    "checked I20 logins",
    "checked I20 writes",
    "checked I20 reads",
    "checked I20 lists",
    "checked I20 requests of groups",
    "checked I20 requests of queues",
    "checked I20 denials",
    "checked I20 names",
    "checked I20 forbidden batches",
    "checked I21 open connections",
    "checked I21 waiting requests",
    "changes of access",
    "intrusions without a login",
    "passwords checked by the driver",
    "logins_failed",
    "connections_revoked",
    "connections_rights_lost",
];

/// Counters for growth runs, with any number of brokers.
pub const GROWTH: &[&str] = &[
    "disk moves done",
    "erasures done",
    "replicas_freed",
    "checked I16 erasures",
    "checked I16 files of former replicas",
    "fault power cut at a new placement",
    "fault power cut in a move to another disk",
    "fault power cut at the removal of a file",
    "power cuts at a moment",
];

/// Additional counters for growth runs with several brokers.
pub const GROWING_CLUSTER: &[&str] = &[
    "lanes that have left one copy",
    "lanes that are back at one copy",
    "checked I14 new replicas",
];

/// Counters for runs with the forger.
pub const FORGER: &[&str] = &[
    "records with forged contents",
    "segment files copied into records",
    "journal writes forged",
    "segments_recycled",
    "power cuts before a forged entry",
];

/// Counters for runs with a bucket.
pub const BUCKET: &[&str] = &[
    "uploads",
    "uploads_failed",
    "reads_bucket",
    "restore_points",
    "objects deleted",
    "bucket orders completed after their timeout",
    "bucket reads with a flipped bit",
    "checked I27 evicted batches",
    "checked I28 kept points",
    "checked I30 restores",
];

/// Counters for self-healing runs.
pub const HEALING: &[&str] = &[
    "healing_steps",
    "replicas_freed",
    "checked I26 dead brokers replaced",
    "checked I26 flapping brokers left alone",
    "checked I14 new replicas",
];

/// Returns the counters that must be above zero.
pub fn minimum(brokers: usize, decays: bool) -> Vec<&'static str> {
    match brokers {
        _ if decays => DECAY.to_vec(),
        1 => [ALL, SINGLE].concat(),
        _ => [ALL, CLUSTER].concat(),
    }
}

/// Additional counters for runs with transactions.
pub const TRANSACTIONS: &[&str] = &[
    "checked T2 records",
    "checked T2 records of members",
    "checked T4 jobs",
    "checked T4 offsets",
    "checked T5 transactions ended",
    "native transactions committed",
    "atomic writes committed",
    "transactions of version 1 committed",
    "transactions of version 2 committed",
    "transactions aborted",
    "transactions aborted by the broker",
    "transactional producers fenced",
    "transactional applications crashed",
    "commits reported as aborted",
    "commits reported as fenced",
    "commits reported as unknown",
    "producer ids used up",
    "aborted batches skipped",
    "reads that ended at an open transaction",
    "requests of transactions delayed",
    "requests of transactions repeated later",
];

/// Counters that runs with pools must reach.
pub const POOLS: &[&str] = &[
    "starts with pools",
    "starts without pools",
    "checked I32 lanes made for pools",
    "checked I32 lanes given to pools",
];

/// Counters that runs with moves of partitions must reach.
pub const MOVES: &[&str] = &[
    "moves completed",
    "moves canceled",
    "movers killed",
    "power cuts at a moment",
    "checked I39 copied batches",
    "checked I39 switches",
];

/// Counters that runs with seeking consumers must reach.
pub const SEEKS: &[&str] =
    &["seeks backward", "seeks forward", "seeks to the beginning", "partitions paused"];
