//! Every limit of the broker, with its reason. The relations between limits are checked by the compiler.

use crate::io::time::Nanos;

/// The alignment of write groups and slots. It is also the largest unit that a device is assumed to write atomically if
/// power is lost.
pub const BLOCK_BYTES: usize = 4096;

/// The smallest buffer in the pool.
pub const SLOT_BYTES_MIN: usize = BLOCK_BYTES;

/// Size of the receive buffer that all connections of a shard share. This size bounds the bytes that one step has to
/// process.
pub const RECEIVE_BYTES: usize = 64 << 10;

/// A write group stops growing at this size, so that it cannot delay later ones for long: 1 MiB takes about 0.7 ms on a
/// 1.5 GB/s device. A single larger entry gets its own write group.
pub const WRITE_GROUP_BYTES_TARGET: usize = 1 << 20;

/// With n write groups in flight, the next one is submitted only once it has accumulated n times this many bytes.
/// Otherwise large batches would be written one by one, each with its own fsync, which lowers their throughput.
pub const GATHER_BYTES_DEFAULT: usize = 128 << 10;

/// A write group lingers if neither a durable batch nor a tailing consumer is waiting for it. It is submitted once it
/// holds `WRITE_GROUP_LINGER_BYTES`, or after `WRITE_GROUP_LINGER_NS`.
///
/// If a durable batch joins such a write group, the batch is delayed by the 0.2 to 0.5 ms that it takes to write these
/// bytes. A crash can lose records that were acknowledged in memory, and the time limit bounds how many.
pub const WRITE_GROUP_LINGER_BYTES: usize = 256 << 10;
pub const WRITE_GROUP_LINGER_NS: u64 = 4_000_000;

/// Maximum number of write groups in flight, that is, submitted but not yet durable. Two are enough to overlap an fsync
/// with the next write, and more than 4 only add latency.
pub const WRITE_GROUPS_IN_FLIGHT_MAX: usize = 4;

/// The next four constants limit a frame's size, which is the control table plus the payload. The first limit applies
/// before the hello and the login, and must be large enough for a token with many claims. The others are the lowest
/// allowed setting, the default, and the hard limit.
pub const FRAME_BYTES_PRE_HELLO: usize = 16 << 10;
pub const FRAME_BYTES_MIN: usize = 4 << 10;
pub const FRAME_BYTES_DEFAULT: usize = 1 << 20;
pub const FRAME_BYTES_HARD: usize = 16 << 20;

/// Minimum, default and maximum segment size.
pub const SEGMENT_BYTES_MIN: usize = 64 << 10;
pub const SEGMENT_BYTES_DEFAULT: usize = 256 << 20;
pub const SEGMENT_BYTES_MAX: usize = 1 << 30;

/// Highest read rate of the scrub on one disk, in bytes per second. This rate is an eighth of a basic cloud volume's
/// bandwidth, and is enough to read 10 TB in a week.
pub const SCRUB_BYTES_DEFAULT: u64 = 16 << 20;
/// Time over which the scrub spreads one pass.
pub const SCRUB_INTERVAL_MS_DEFAULT: u64 = 7 * 24 * 60 * 60 * 1_000;

/// Interval at which retention, compaction and the cleaner check for work. Only tests change it.
pub const RETENTION_EVERY_MS: u64 = 1_000;

/// How long health reports that records or deleted topics were freed early, for lack of disk space.
pub const FREED_EARLY_REPORT_TIME: Nanos = Nanos::from_secs(15 * 60);

/// Size of a lane's first segment. Each later segment is twice as large, up to the configured size.
pub const SEGMENT_BYTES_FIRST: usize = 4 << 20;

/// Segment size of the metadata lane. A snapshot takes 10.8 MiB if there are `TOPICS_MAX` topics with the longest
/// names, and `PARTITIONS_MAX` partitions that were each added by a separate change. Configs add at most
/// `CONFIG_BYTES_MAX`, and users and ACL rules add at most `ACCESS_BYTES_MAX`.
pub const METADATA_SEGMENT_BYTES: usize = 16 << 20;
pub const METADATA_BODY_BYTES_MAX: usize = (15 << 20) + (768 << 10);

/// Disk space that producers must leave free. One third is for the metadata, which may need two more segments. Two
/// thirds are for entries that free space, such as the deletion of a topic.
pub const RESERVE_BYTES_MAX: usize = 96 << 20;

/// The largest batch. Together with its entry header, it must fit in one fetch reply.
pub const BODY_BYTES_HARD: usize = FRAME_BYTES_HARD - (128 << 10);

/// Maximum number of shards per broker. A shard number has 16 bits, and its largest value means "any shard".
pub const SHARDS_MAX: u16 = 1024;

/// Number of lanes that each shard leads.
pub const LANES_PER_SHARD_DEFAULT: u16 = 2;
/// As partitions are created, lanes are added until each shard leads this many. Under a heavy load each lane
/// fsyncs its own segment, so eight lanes would cost up to a third of the peak throughput.
pub const LANES_PER_SHARD_GROWN_DEFAULT: u16 = 4;
pub const LANES_PER_SHARD_MAX: u16 = 64;

/// Memory budget of a shard, unless the driver chooses one based on the host's memory.
pub const SHARD_MEMORY_BYTES_DEFAULT: usize = 256 << 20;
pub const SHARD_MEMORY_BYTES_MIN: usize = 8 << 20;

/// Connection limits per shard: in total, and per address.
pub const CONNECTIONS_DEFAULT: u32 = 10_000;
pub const CONNECTIONS_PER_ADDRESS_DEFAULT: u32 = CONNECTIONS_DEFAULT;

/// Port for clients and other brokers.
pub const PORT_DEFAULT: u16 = 7420;

/// Default and maximum replication factor of a lane. An odd number is best, because adding one more replica would not
/// let the lane survive any more failures.
pub const REPLICAS_DEFAULT: u8 = 3;
pub const REPLICAS_MAX: u8 = 7;

pub use corelog_protocol::message::BROKERS_MAX;

/// The highest cluster version that this program supports. It increases with each release that introduces a new on-disk
/// or inter-broker format. A new format is used only once the metadata has reached the version that introduced it.
pub const CLUSTER_VERSION: u16 = 6;
/// The cluster version that allows the formats of release 0.7.0.
pub const CLUSTER_VERSION_0_7: u16 = 6;
/// The lowest cluster version under which this program serves: that of release 0.6.0. Older data is raised to it as soon
/// as all its brokers run this release.
pub const CLUSTER_VERSION_MIN: u16 = 5;

/// The brokers' clocks agree if they are at most this many ms apart.
pub const CLOCKS_APART_MS_MAX: i64 = 10_000;

/// Size of a redo journal, unless segments are smaller. At 5,000 writes a second, half of it lasts for 0.4 s, which is how
/// long a lane can then accumulate a write group.
pub const JOURNAL_BYTES_MAX: u64 = 16 << 20;

/// Limit on the transaction items that one lane keeps. The items are unfinished transactions, their partitions, and
/// aborted ranges. At the limit, they take 2 MiB in a checkpoint.
pub const LANE_TRANSACTION_ITEMS_MAX: usize = 65_536;

/// Speed at which a replica is copied to another broker or disk: default and minimum.
pub const COPY_BYTES_PER_SECOND_DEFAULT: u64 = 100 << 20;
pub use corelog_protocol::message::COPY_BYTES_PER_SECOND_MIN;

/// A broker that is unreachable for this long counts as failed.
pub const DETECT_MS_DEFAULT: u64 = 500;
/// If a broker or disk is absent for this long, its replicas are rebuilt elsewhere. A reboot takes less time than this.
pub const REPLACE_AFTER_MS_DEFAULT: u64 = 15 * 60_000;

/// Maximum number of bytes queued on one connection to another broker. Beyond this, messages are rejected, because the
/// other broker is not keeping up.
pub const PEER_SEND_BYTES_MAX: usize = 8 << 20;

/// Backoff between connection attempts to a broker: doubles from the minimum to the maximum. Half of each wait is
/// random.
pub const REDIAL_MS_MIN: u64 = 20;
pub const REDIAL_MS_MAX: u64 = 1_000;

/// Number of extra connections that are accepted from the hosts of known brokers, on top of the client limits. Without
/// these connections, clients on such a host could use up the limit and lock out the broker that runs there.
pub const PEER_CONNECTIONS_RESERVED: u32 = 64;

/// Maximum number of brokers that a shard remembers. For each, it stores the identity from that broker's last greeting.
pub const KNOWN_PEERS_MAX: usize = 1024;

/// Amount of work after which the next account is scheduled. A unit of work is about a nanosecond.
pub const SLICE_WORK: u64 = 250_000;

/// Once a shard's groups have done this much subscription and assignment work, they wait for the next turn.
pub const GROUP_SLICE_WORK: u64 = 4 * SLICE_WORK;

/// Maximum work that a step may spend on unpacking a batch. This is enough for a batch of 100 B records at librdkafka's
/// default batch size of 1 MB.
pub const BATCH_WORK_MAX: u64 = 1_500_000;

/// Maximum work in one step (I25). Only a single large message, pattern, assignment or queue snapshot can take more.
pub const STEP_WORK_MAX: u64 = 5_000_000;

/// If a connection has more than this many unsent reply bytes, the shard stops reading requests from it.
pub const SEND_BYTES_MAX: usize = 4 << 20;

/// Replaces `SEND_BYTES_MAX` while the memory budget has no space for the connection.
pub const SEND_BYTES_MAX_LOW_MEMORY: usize = 4 * SLOT_BYTES_MIN;

/// Per-connection limit on pending requests that may hold a lot of memory: fetches, and requests about topics and the
/// cluster.
pub const REQUESTS_PER_SESSION_MAX: usize = 256;

/// Per-connection limit on pending requests in each of the lightweight classes: batches, queue watches, and other group
/// and queue requests. A client may have a few per partition, so the limit grows with the shard's budget. At 128 bytes
/// per request, one class on one connection takes at most a sixteenth of the budget.
pub const fn small_requests_per_session_max(memory_bytes: usize) -> usize {
    memory_bytes / (16 * 128)
}

/// Maximum number of pending fetches on one shard, counting both long polls and reads.
pub const FETCHES_MAX: usize = 20_000;

/// Maximum number of outstanding requests that one shard has forwarded to other shards. Long polls have a separate
/// limit of the same size.
pub const FORWARDS_MAX: usize = 10_000;

/// Maximum number of pending metadata changes from one broker's clients.
pub const CHANGES_QUEUED_MAX: usize = 1_000;

/// Maximum number of partitions in one fetch or offsets request.
pub const PARTITIONS_PER_REQUEST_MAX: usize = 1024;

/// Maximum number of partitions in a Kafka client's fetch. A Kafka client cannot be asked to split its request.
pub const KAFKA_FETCH_PARTITIONS_MAX: usize = 32_768;

/// Size limits for Kafka requests: one for Produce, which is read one batch at a time, and one for all others. The
/// Produce limit is Kafka's default.
pub const KAFKA_PRODUCE_BYTES_MAX: usize = 100 << 20;
pub const KAFKA_REQUEST_BYTES_MAX: usize = 16 << 20;

/// Maximum number of pending batches on one Kafka connection. Beyond this, the shard stops reading from the connection.
pub const KAFKA_OPEN_BATCHES_MAX: usize = 2_048;
const _: () =
    assert!(KAFKA_OPEN_BATCHES_MAX < small_requests_per_session_max(SHARD_MEMORY_BYTES_MIN));

/// Maximum wait time of a fetch, and the approximate size limit of its reply.
pub const FETCH_WAIT_MS_MAX: u32 = 60_000;
pub const FETCH_BYTES_MAX: u32 = 4 << 20;

/// Interval of a shard's timer. Connection deadlines are counted in its ticks, so that a pause of the process does not
/// expire the deadlines.
pub const TICK_MS: u64 = 1_000;
/// If a log's deadline passes while the log is waiting for the disk, the log is woken again after this delay.
pub const LANE_WAKE_MS_MIN: u64 = 10;
/// Deadline for the TLS handshake, the hello and the login together.
pub const LOGIN_TICKS_MAX: u32 = 30;
/// Deadline for the handshake of a link that this broker has dialed.
pub const DIAL_TICKS_MAX: u32 = 5;
/// Timeout for a peer that leaves a frame incomplete, or leaves its replies unread. Any progress restarts the timeout.
pub const STALL_TICKS_MAX: u32 = 30;
/// Replaces `STALL_TICKS_MAX` for a connection that holds a lot of memory while its account is running short.
pub const LARGE_HOLDER_TICKS_MAX: u32 = 10;

/// A frame that arrives at this rate or faster does not time out, even while its account is short of memory.
pub const FRAME_BYTES_PER_TICK_MIN: usize = 64 << 10;

/// A connection is closed after this many bad frames: unknown frame kinds before the hello, and malformed frames after
/// it.
pub const FRAMES_UNSUPPORTED_MAX: u32 = 3;
pub const FRAMES_MALFORMED_MAX: u32 = 10;

/// Retry delay that an `Overloaded` error suggests: long enough for a few commits.
pub const RETRY_AFTER_MS: u32 = 50;

/// Tick of the metadata Raft group. With `detect_ms` = 500 a leader sends heartbeats every 2 ticks, and a follower
/// starts an election after 6 to 11 ticks without one. A group with one member has no ticks.
pub const GROUP_TICK_MS: u64 = 50;

/// During shutdown, a shard waits this long for pending work to finish, and then drops whatever is left.
pub const STOP_GRACE_MS: u64 = 5_000;

/// During shutdown, a broker in a cluster leaves the metadata group after at most this long. The broker's log no longer
/// accepts entries. If the broker stayed on as leader, its heartbeats would keep the other members from electing a new
/// leader.
pub const STOP_METADATA_GROUP_MS: u64 = 500;

/// During shutdown, a broker waits this long for other brokers to take over the leadership of its lanes.
pub const STOP_DRAIN_MS: u64 = 3_000;

pub use corelog_protocol::message::{PARTITIONS_PER_TOPIC_MAX, TOPIC_NAME_BYTES_MAX};

/// Maximum number of topics and partitions in the cluster. A 64 MiB metadata snapshot could hold far more, but each
/// shard keeps the whole list in memory.
pub const TOPICS_MAX: usize = 20_000;
pub const PARTITIONS_MAX: u32 = 200_000;
/// Maximum total size of all topic and group configs. Each config counts as the length of its value plus 3 bytes. With
/// `TOPICS_MAX` topics, this allows 157 bytes per topic. The retention and compaction configs take at most 127 of those
/// bytes.
pub const CONFIG_BYTES_MAX: usize = 3 << 20;
/// Maximum total stored size of users, role memberships and ACL rules. This is all the space that remains in a frame
/// that holds the largest snapshot. A user takes about 300 bytes and a rule about 40, so 2,000 users can have 10 rules
/// each.
pub const ACCESS_BYTES_MAX: usize = 3 << 19;
/// Maximum number of roles per principal. An access decision checks the ACL rules of each role.
pub const ROLES_PER_MEMBER_MAX: usize = 32;

/// Maximum number of producer entries (one per producer and partition) that a lane keeps for deduplication. A small
/// memory budget lowers the limit. So do small segments, because the entries may fill at most an eighth of a segment.
pub const PRODUCERS_MAX: usize = 100_000;
/// Approximate memory use of a producer entry.
pub const PRODUCER_BYTES: usize = 244;
/// Upper bound on the size of a producer entry in a checkpoint. An entry typically takes 30 bytes if it has one batch,
/// and 90 bytes if it has five.
pub const PRODUCER_IMAGE_BYTES: usize = 208;
/// Maximum total size of the producer entries in a checkpoint. The limit is needed because a checkpoint must fit in a
/// frame that is sent to another broker.
pub const PRODUCERS_IMAGE_BYTES_MAX: usize = FRAME_BYTES_HARD / 2;
/// A producer that sends no batch for this long is forgotten. One day is far longer than any delivery deadline.
pub const PRODUCER_IDLE_MS_MAX: i64 = 24 * 3_600 * 1_000;

/// Maximum number of batches in a lane that may wait for a quorum. Without a limit, a leader could append indefinitely
/// at the non-quorum levels while one follower is down and the other follower's disk is stalled. The limit is reached
/// after 20 s at 10,000 batches per second, or after 2 s at 100,000. The limit is lower with a small memory budget.
pub const UNCOMMITTED_MAX: usize = 200_000;
/// Approximate memory use of one uncommitted batch, excluding its payload. The total is at most 32 MB per lane.
pub const UNCOMMITTED_BYTES: usize = 160;

const _: () = assert!(BLOCK_BYTES.is_power_of_two());
const _: () = assert!(REPLICAS_DEFAULT % 2 == 1 && REPLICAS_DEFAULT <= REPLICAS_MAX);
const _: () = assert!(REDIAL_MS_MIN <= REDIAL_MS_MAX);
const _: () = assert!(PARTITIONS_PER_TOPIC_MAX <= PARTITIONS_MAX);
const _: () = assert!(2 * (SLICE_WORK + BATCH_WORK_MAX) <= STEP_WORK_MAX);
// Groups can use as many as three slices in one turn: one for the waiting groups, one for the requests that run before
// those groups, and one for the requests that run after them.
const _: () = assert!(3 * GROUP_SLICE_WORK <= STEP_WORK_MAX);
const _: () = assert!(FETCH_BYTES_MAX as usize <= FRAME_BYTES_HARD);
const _: () = assert!(SHARD_MEMORY_BYTES_MIN >= 2 * SEND_BYTES_MAX);
const _: () =
    assert!((CONNECTIONS_DEFAULT as usize) * FRAME_BYTES_PRE_HELLO <= SHARD_MEMORY_BYTES_DEFAULT);
const _: () = assert!(METADATA_BODY_BYTES_MAX + 8 * BLOCK_BYTES <= METADATA_SEGMENT_BYTES);
const _: () = assert!(METADATA_BODY_BYTES_MAX < FRAME_BYTES_HARD);
const _: () = assert!(SEGMENT_BYTES_MIN > 8 * BLOCK_BYTES);
const _: () = assert!(BODY_BYTES_HARD + 8 * BLOCK_BYTES <= SEGMENT_BYTES_DEFAULT);
const _: () =
    assert!(PARTITIONS_PER_REQUEST_MAX == corelog_protocol::message::FETCH_PARTITIONS_MAX);
const _: () = assert!(RECEIVE_BYTES >= FRAME_BYTES_PRE_HELLO);
const _: () = assert!(corelog_protocol::message::CREDENTIALS_BYTES_MAX < FRAME_BYTES_PRE_HELLO);
const _: () = assert!(FRAME_BYTES_DEFAULT <= FRAME_BYTES_HARD);
const _: () = assert!(WRITE_GROUP_BYTES_TARGET < SEGMENT_BYTES_DEFAULT);
const _: () = assert!(WRITE_GROUP_LINGER_BYTES < WRITE_GROUP_BYTES_TARGET);
const _: () = assert!(SEGMENT_BYTES_MIN <= SEGMENT_BYTES_DEFAULT);
const _: () = assert!(SEGMENT_BYTES_DEFAULT <= SEGMENT_BYTES_MAX);

/// Maximum number of bytes that a leader has in flight to one follower of a lane, that is, sent but not yet
/// acknowledged as received.
pub const REPLICATION_WINDOW_BYTES: usize = 4 << 20;

/// A leader that cannot reach a quorum for this long stops serving until the quorum is back.
pub const QUORUM_LOST_AFTER_NS: u64 = 1_000_000_000;

/// A preferred leader must have been caught up for this long (5 s) before leadership is transferred to it.
pub const TRANSFER_CAUGHT_UP_NS: u64 = 5_000_000_000;

/// During a reassignment, the leader pauses appends for at most this long (2 s), so that the new replicas can receive
/// the last entry. If the pause was too short, the leader tries again after `APPENDS_PAUSE_RETRY_NS` (30 s).
pub const APPENDS_PAUSED_NS_MAX: u64 = 2_000_000_000;
pub const APPENDS_PAUSE_RETRY_NS: u64 = 30_000_000_000;

/// Interval at which a leader reports its followers' progress to the controller (1 s). A change in the set of caught-up
/// followers is reported immediately.
pub const PROGRESS_REPORT_NS: u64 = 1_000_000_000;

/// The load of a lane is averaged over about 30 s. The load counts as unknown until the lane's leader has measured for
/// 3 s.
pub const LOAD_SMOOTHING_NS: u64 = 30_000_000_000;
pub const LOAD_WARMUP_NS: u64 = 3_000_000_000;
const _: () = assert!(LOAD_WARMUP_NS >= 2 * PROGRESS_REPORT_NS);

/// Interval at which the controller considers rebalancing leaders (60 s). It is twice the smoothing time, so that the
/// load from before the previous check barely affects a measurement.
pub const BALANCE_INTERVAL_NS: u64 = 60_000_000_000;
const _: () = assert!(BALANCE_INTERVAL_NS >= 2 * LOAD_SMOOTHING_NS);

/// Load differences below this are treated as noise: 64 KiB per second, or 16 requests per second.
pub const LOAD_NOISE: u64 = 64 << 10;

/// Interval at which an idle leader resends the commit index to its followers (500 ms).
pub const COMMITTED_REPEAT_NS: u64 = 500_000_000;

/// How long a `RepairMiss` from another replica stays valid (1 s). It expires because that replica may receive the
/// entry later.
pub const REPAIR_MISS_VALID_NS: u64 = 1_000_000_000;

/// While a corrupt entry is being repaired from other replicas, its readers are asked to retry for at most this long
/// (2 s).
pub const REPAIR_RETRY_NS_MAX: u64 = 2_000_000_000;

/// A follower serves readers only if its leader last confirmed the commit index at most this long ago (2 s).
pub const FOLLOWER_READ_AGE_NS_MAX: u64 = 2_000_000_000;
const _: () = assert!(FOLLOWER_READ_AGE_NS_MAX > 2 * COMMITTED_REPEAT_NS);

/// A leader resends its `LeaderAnnounce` to a follower that has not responded for this long.
pub const LEADER_ANNOUNCE_RETRY_NS: u64 = 200_000_000;

/// After a follower has reported a full disk, the leader asks at this interval whether the disk has space again.
pub const FULL_FOLLOWER_RETRY_NS: u64 = 2_000_000_000;

/// Entries in flight to a follower are sent again if the leader hears nothing about them for this long.
pub const REPLICATION_STALL_NS: u64 = 5_000_000_000;

/// A leader's disk counts as stalled if, for this many consecutive ticks, it has made nothing durable while a
/// follower's disk has made progress. That is 2 s for a lane leader, and 1 s for the metadata group's leader. The
/// leader then steps down. The time is counted in ticks so that a process pause does not look like a stalled disk.
pub const DISK_STALL_TICKS: u32 = 20;

/// Maximum bytes of entries in one frame to a follower.
pub const REPLICATION_FRAME_BYTES: usize = 1 << 20;

/// Interval at which replicas resend messages that may have been lost. Shards that share lanes also send heartbeats at
/// this interval.
pub const REPLICA_TICK_MS: u64 = 100;
