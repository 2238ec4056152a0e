//! Messages for reading a broker's slowest produce requests.

use flatbuffers::{FlatBufferBuilder, UnionWIPOffset, WIPOffset};

use super::fields::{Field, Mirror, messages, tables};
use super::{TABLES_MAX, check, check_topic_name, message, read_root_within, sealed};
use crate::generated::slow as wire;
use crate::ids::ShardId;
use crate::malformed::MalformedError;
use crate::wire_enum::wire_enum;

/// Maximum number of requests in one reply.
pub const SLOW_REQUESTS_MAX: usize = 64;

/// A condition of a shard that can delay its requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Disturbance {
    /// The lane had no leader.
    Election,
    /// The memory budget was used up.
    MemoryPressure,
    /// The shard was ready to run, but did not get its core.
    StolenCore,
    /// The shard kept its core fully busy.
    BusyCore,
    /// Zeros were being written ahead of the write groups. Only brokers before release 0.6 report this.
    ZeroFilling,
    /// Appends waited for the next segment.
    SegmentRoll,
    /// The cleaner was using the disk.
    Cleaning,
}

impl Disturbance {
    /// Number of disturbances that this version knows.
    pub const COUNT: usize = Self::Cleaning as usize + 1;
}

wire_enum! {
    /// How a slow request ended.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
    pub enum SlowOutcome {
        /// The batch reached its durability level.
        #[default]
        Acknowledged = 0,
        /// The batch was appended, but its deadline passed, its leader stepped down, or its disk failed.
        Failed = 1,
        /// The batch was refused for lack of memory. The reported time covers a series of consecutive refusals. It
        /// starts at the first refusal, and ends at the retry that follows the last refusal.
        Refused = 2,
        /// The shard stalled under load. The reported time is the longest that a request may have waited in its socket.
        Unread = 3,
    }
}

tables! {
    /// Request for the responding broker's slowest produce requests.
    SlowRequests, SlowRequestsArgs {
        /// Restricts the reply to requests that ended at most this long ago.
        within_ms: u32,
    };

    /// The slowest produce request on one shard within a quarter-second interval.
    SlowRequest, SlowRequestArgs {
        /// Time since the request ended.
        age_ms: u32,
        /// The shard that handled the request.
        shard: ShardId = ShardId(0),
        /// Name of the topic. Empty if the topic is deleted, or the request was not read.
        topic: String,
        /// Number of the partition within its topic.
        partition: u32,
        /// Size of the batch.
        bytes: u32,
        /// How the request ended.
        outcome: SlowOutcome,
        /// Total time of all stages, plus any preceding wait for a leader or for memory.
        total_us: u32,
        /// Time spent in each stage, in the order of [`StageTimes::NAMES`](crate::produce::StageTimes::NAMES).
        stages_us: Vec<u32>,
        /// How long the request overlapped with each [`Disturbance`]. Disturbances may overlap each other.
        coincided_us: Vec<u32>,
    } where it {
        it.topic.is_empty() || check_topic_name(&it.topic).is_ok() => "slow request: name of topic",
    };

    /// One broker's slowest produce requests, across all its shards.
    SlowRequestsReply, SlowRequestsReplyArgs {
        /// False if recording is disabled in the broker's settings.
        is_recording: bool,
        /// The requests, slowest first.
        requests: Vec<SlowRequest>,
    } where it {
        it.requests.len() <= SLOW_REQUESTS_MAX => "slow requests: too many",
    };
}

messages! {
    SlowRequests,
    SlowRequestsReply: SLOW_REQUESTS_MAX,
}

impl SlowRequest {
    /// How long the request overlapped with a disturbance, in microseconds.
    #[must_use]
    pub fn coincided(&self, disturbance: Disturbance) -> u32 {
        self.coincided_us.get(disturbance as usize).copied().unwrap_or(0)
    }
}
