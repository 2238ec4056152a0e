//! Generates the book's reference page for the numeric limits, from the constants that enforce them.

use corelog_base::limits;
use corelog_manual::reference::{assert_part, table};
use corelog_protocol::{access, batch, compression, message};

#[test]
fn reference_of_cluster_limits_is_current() {
    let rows = [
        count("Brokers", message::BROKERS_MAX),
        count("Shards per broker", limits::SHARDS_MAX.into()),
        count("Data directories over a broker's lifetime", message::DISKS_MAX),
        count("Lanes", message::LANES_MAX),
        count("Replicas per lane", limits::REPLICAS_MAX.into()),
        count("Unfinished partition moves", message::MOVES_MAX),
        count("Partitions in all unfinished moves", message::MOVING_PARTITIONS_MAX),
        size("All users, role memberships and ACL rules", limits::ACCESS_BYTES_MAX),
        count("Roles per principal", limits::ROLES_PER_MEMBER_MAX),
        count("Disk quotas", access::DISK_QUOTAS_MAX),
    ];
    assert_limits("cluster", rows);
}

#[test]
fn reference_of_topic_limits_is_current() {
    let rows = [
        count("Topics", limits::TOPICS_MAX),
        count("Partitions of all topics", limits::PARTITIONS_MAX as usize),
        count("Partitions per topic", message::PARTITIONS_PER_TOPIC_MAX as usize),
        size("Topic name", message::TOPIC_NAME_BYTES_MAX),
        size("Configs of all topics and groups", limits::CONFIG_BYTES_MAX),
        size("Batch after decompression", compression::UNPACKED_BYTES_MAX),
        count("Records per batch", batch::RECORDS_PER_BATCH_MAX as usize),
        count("Producer entries per lane, one per producer and partition", limits::PRODUCERS_MAX),
        time("Idle time of a producer entry", limits::PRODUCER_IDLE_MS_MAX as u64),
    ];
    assert_limits("topics", rows);
}

#[test]
fn reference_of_group_limits_is_current() {
    let rows = [
        count("Members per group", message::GROUP_MEMBERS_MAX),
        size("Group name, member id or instance id", message::GROUP_NAME_BYTES_MAX),
        size("Subscription pattern", message::PATTERN_BYTES_MAX),
        size("Metadata of a committed offset", message::OFFSET_TEXT_BYTES_MAX),
        count("Shards that coordinate groups", message::GROUP_HOMES as usize),
        count("Queues per topic", message::QUEUES_PER_TOPIC_MAX),
        count("Jobs per request", message::QUEUE_RECORDS_MAX as usize),
        time("Lease, or one renewal", message::LEASE_MS_MAX.into()),
        size("Transactional id", message::TRANSACTIONAL_ID_BYTES_MAX),
        time("Transaction timeout", message::TRANSACTION_TIMEOUT_MS_MAX.into()),
    ];
    assert_limits("groups", rows);
}

#[test]
fn reference_of_request_limits_is_current() {
    let rows = [
        size("Native frame, whatever `network.frame_bytes_max` says", limits::FRAME_BYTES_HARD),
        count("Partitions per native fetch", limits::PARTITIONS_PER_REQUEST_MAX),
        size("Reply to a native fetch, approximately", limits::FETCH_BYTES_MAX as usize),
        time("Wait time of a fetch", limits::FETCH_WAIT_MS_MAX.into()),
        count("Pending fetches and admin calls per connection", limits::REQUESTS_PER_SESSION_MAX),
        count("Pending fetches per shard", limits::FETCHES_MAX),
        size("Kafka Produce request", limits::KAFKA_PRODUCE_BYTES_MAX),
        size("Any other Kafka request", limits::KAFKA_REQUEST_BYTES_MAX),
        count("Partitions per Kafka fetch", limits::KAFKA_FETCH_PARTITIONS_MAX),
        size("SASL message, such as a token", message::CREDENTIALS_BYTES_MAX),
    ];
    assert_limits("requests", rows);
}

fn assert_limits(part: &str, rows: impl IntoIterator<Item = [String; 2]>) {
    assert_part("limits.md", part, &table(["Limit", "At most"], rows));
}

fn count(what: &str, limit: usize) -> [String; 2] {
    [what.to_owned(), with_commas(limit)]
}

/// Uses the largest unit that divides the size, so that no limit is rounded.
fn size(what: &str, bytes: usize) -> [String; 2] {
    let units: [(usize, &str); 3] = [(1 << 20, "MiB"), (1 << 10, "KiB"), (1, "B")];
    let (unit, name) = units.into_iter().find(|(unit, _)| bytes.is_multiple_of(*unit)).unwrap();
    [what.to_owned(), format!("{} {name}", with_commas(bytes / unit))]
}

fn time(what: &str, millis: u64) -> [String; 2] {
    let seconds = millis / 1_000;
    let is_hours = seconds.is_multiple_of(3_600);
    let text = if is_hours { format!("{} h", seconds / 3_600) } else { format!("{seconds} s") };
    [what.to_owned(), text]
}

fn with_commas(number: usize) -> String {
    match number {
        0..1_000 => number.to_string(),
        _ => format!("{},{:03}", with_commas(number / 1_000), number % 1_000),
    }
}
