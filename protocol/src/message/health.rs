//! Cluster health messages.

use flatbuffers::{FlatBufferBuilder, UnionWIPOffset, WIPOffset};

use super::fields::{Field, Mirror, messages, tables};
use super::{
    BROKERS_MAX, BucketActivity, TABLES_MAX, check, message, read_root, read_root_within, sealed,
};
use crate::generated::health as wire;
use crate::ids::{BrokerId, LaneId, ShardId};
use crate::malformed::MalformedError;
use crate::wire_enum::wire_enum;

/// Maximum number of problems in one reply.
pub const FINDINGS_MAX: usize = 32;
/// Maximum number of [`TopicLoad`]s in one reply.
pub const TOPIC_LOADS_MAX: usize = 128;

/// Request for the cluster's health. A broker responds even without a quorum.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Health;

impl Health {
    /// Reads a control part.
    pub fn decode(control: &[u8]) -> Result<Self, MalformedError> {
        read_root::<wire::Health>(control, TABLES_MAX).map(|_| Self)
    }
}

impl sealed::Table for Health {
    fn build(&self, builder: &mut FlatBufferBuilder<'_>) -> WIPOffset<UnionWIPOffset> {
        wire::Health::create(builder, &wire::HealthArgs {}).as_union_value()
    }
}

wire_enum! {
    /// Severity of a problem.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
    pub enum Severity {
        /// The cluster needs attention.
        #[default]
        Degraded = 0 => "degraded",
        /// A quorum, a disk or data is lost.
        Critical = 1 => "critical",
    }
}

tables! {
    /// One problem found by a health check.
    Finding, FindingArgs {
        /// Stable name of the kind of problem, such as `disk_full`.
        condition: String,
        /// Severity of the problem.
        severity: Severity,
        /// A one-sentence description of the problem, including hosts and topics.
        summary: String,
        /// The operator's next step.
        advice: String,
        /// When the responding broker first reported the problem, in ms since the Unix epoch.
        since_ms: i64,
        /// Distinguishes problems with the same condition. For a problem with a broker, this is the broker's id.
        subject: String,
    };

    /// Another broker, as the responding broker sees it.
    Peer, PeerArgs {
        /// Id of the other broker.
        broker: BrokerId,
        /// `host:port`, as advertised. Empty if unknown.
        address: String,
        /// Whether the responding broker is receiving the other broker's reports.
        is_reachable: bool,
    };

    /// A topic's traffic in one lane on the responding broker. The values are per second, averaged over about 5 s.
    TopicLoad, TopicLoadArgs {
        /// Name of the topic.
        topic: String,
        /// The lane.
        lane: LaneId,
        /// The shard that runs the lane on this broker.
        shard: ShardId,
        /// Records that the broker appended as leader.
        records_in: u64,
        /// Total size of the batches that the broker appended as leader.
        bytes_in: u64,
        /// Bytes served to consumers.
        bytes_out: u64,
    };

    /// The health of the cluster, as one broker sees it.
    HealthReply, HealthReplyArgs {
        /// The responding broker.
        broker: BrokerId,
        /// The problems, sorted with the most severe first. At most [`FINDINGS_MAX`]. Empty if the cluster is healthy.
        findings: Vec<Finding>,
        /// All other brokers of the cluster, at most [`BROKERS_MAX`].
        peers: Vec<Peer>,
        /// A sentence about hot partitions that share a lane and therefore cannot be separated by rebalancing. Empty if
        /// there are none. This does not count as a problem, since nothing is failing.
        uneven_load: String,
        /// Tiered storage activity. `None` if the cluster has no bucket.
        bucket: Option<BucketActivity>,
        /// The busiest topics of each lane, at most [`TOPIC_LOADS_MAX`]. `None` if the broker is too old to report
        /// them.
        topic_loads: Option<Vec<TopicLoad>>,
        /// Id of the responding broker's cluster, as 32 hexadecimal digits. Empty if unknown.
        cluster: String,
    } where it {
        it.findings.len() <= FINDINGS_MAX => "health reply: too many problems",
        it.peers.len() <= BROKERS_MAX => "health reply: too many brokers",
        it.topic_loads.iter().flatten().count() <= TOPIC_LOADS_MAX => "health reply: too many topics",
    };
}

impl HealthReply {
    /// The highest severity of any problem, or `None` if the cluster is healthy.
    #[must_use]
    pub fn severity(&self) -> Option<Severity> {
        self.findings.iter().map(|it| it.severity).max()
    }

    /// Returns `healthy`, `degraded` or `critical`.
    #[must_use]
    pub fn state(&self) -> &'static str {
        self.severity().map_or("healthy", Severity::name)
    }

    /// The state and the most severe problem, in one line.
    #[must_use]
    pub fn headline(&self) -> String {
        let state = self.state();
        match &self.findings[..] {
            [] => state.into(),
            [only] => format!("{state}: {}", only.summary),
            [first, rest @ ..] => format!("{state}: {} (and {} more)", first.summary, rest.len()),
        }
    }
}

message!(Health);

messages! {
    HealthReply: FINDINGS_MAX + BROKERS_MAX + TOPIC_LOADS_MAX,
}
