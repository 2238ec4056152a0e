//! Requests from Kafka consumers and tools: committed offsets, KIP-848 heartbeats, and share groups.

use std::collections::BTreeMap;

use corelog_protocol::ids::{PartitionId, TopicId};
use corelog_protocol::message::{
    CommittedOffset, GROUP_NAME_BYTES_MAX, GROUP_PAGE_MAX, GroupHeartbeat, MEMBER_PARTITIONS_MAX,
    OFFSET_TEXT_BYTES_MAX, OffsetsAnswer, RACK_BYTES_MAX, SUBSCRIPTION_TOPICS_MAX, Subscription,
};

use super::classic::ClassicError;
use super::require;

/// Maximum length of the client id and of the host that a group stores for a member.
pub const CLIENT_TEXT_BYTES_MAX: usize = 249;

/// The naming rule for share groups. The rule is the same as for queue names, because a share group has the same name
/// as its queues.
pub const SHARE_GROUP_NAME_RULE: &str =
    "the name of a share group has 1 to 249 letters, digits and characters of ._-:@+=";

/// Estimated heap bytes for the ids and names in one request or one member.
const NAMES_BYTES: usize = 1 << 10;

#[derive(Clone, Debug)]
pub enum ConsumerRequest {
    Commit(OffsetCommit),
    FetchOffsets(OffsetFetch),
    /// Removes the offsets of these partitions, except where members subscribe to the partition's topic.
    DeleteOffsets(Vec<PartitionId>),
    Heartbeat(ConsumerHeartbeat),
    Describe,
    Share(ShareRequest),
}

/// A request about a share group (KIP-932). A share group's topics are the topics on which the group may have queues.
#[derive(Clone, Debug)]
pub enum ShareRequest {
    /// A share group heartbeat, which carries no instance id, pattern, assignor or owned partitions.
    Heartbeat(ConsumerHeartbeat),
    Describe,
    Topics,
    /// Adds topics to the group, and creates the group if necessary. Rejected while the group has members.
    AddTopics(Vec<TopicId>),
    /// Removes topics from the group. Rejected while the group has members, even if the list is empty.
    RemoveTopics(Vec<TopicId>),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ConsumerReply {
    /// The changes are durable, except for the partitions in the sorted list `refused`. A commit is refused if memory
    /// is short. A deletion is refused if members subscribe to the partition.
    OffsetsChanged {
        refused: Vec<PartitionId>,
    },
    /// One page of committed offsets, ordered by partition. `more` means that the reply is full and more offsets
    /// follow.
    Offsets {
        offsets: Vec<CommittedOffset>,
        more: bool,
        /// The requested partitions for which a transaction has staged an offset.
        unstable: Vec<PartitionId>,
        unstarted: Unstarted,
    },
    Heartbeat(ConsumerHeartbeatReply),
    Described(ConsumerGroup),
    /// All of a share group's topics, sorted, after the requested change has been applied.
    ShareTopics(Vec<TopicId>),
    /// A classic group rejected the commit.
    CommitRefused(ClassicError),
}

/// The member on whose behalf a client commits or fetches offsets.
#[derive(Clone, Debug)]
pub struct MemberClaim {
    pub id: String,
    pub instance: Option<String>,
    /// The member's epoch, or the generation of a classic group. Negative if the client is not a member.
    pub epoch: i32,
}

/// Replaces committed offsets, even if the new offsets are lower.
#[derive(Clone, Debug)]
pub struct OffsetCommit {
    pub member: MemberClaim,
    /// The offset changes, which are applied in this order.
    pub changes: Vec<OffsetChange>,
    pub bounds: CommitBounds,
}

/// What the leaders know about the partitions of a commit. `offset_at` is where the consumer began to fetch, if known.
pub type CommitBounds = BTreeMap<PartitionId, OffsetsAnswer>;

#[derive(Clone, Debug)]
pub enum OffsetChange {
    /// Sets a partition's offset. The fields about lost and skipped records are ignored, because the coordinator
    /// maintains them.
    Set(CommittedOffset),
    /// A negative offset. kafkajs commits one to reset a position that is out of range: -1 for the partition's end, and
    /// -2 for its start.
    Remove { partition: PartitionId, means_end: bool },
}

/// The requested partitions that a group has to read, but has no offset for.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Unstarted {
    /// When the group began, in ms since the Unix epoch.
    pub since_ms: i64,
    /// The partitions that existed then.
    pub older: Vec<PartitionId>,
    /// The partitions that were created later.
    pub newer: Vec<PartitionId>,
}

/// Asks for one page of committed offsets.
#[derive(Clone, Debug)]
pub struct OffsetFetch {
    /// The member, if the request comes from a KIP-848 member. Such a member receives offsets only if its epoch is
    /// current.
    pub member: Option<MemberClaim>,
    /// The partitions to fetch offsets for, sorted. `None` means all partitions.
    pub partitions: Option<Vec<PartitionId>>,
    /// Lowest partition to return.
    pub first: PartitionId,
}

/// A KIP-848 heartbeat. In every field, `None` means that the value is unchanged.
#[derive(Clone, Debug, Default)]
pub struct ConsumerHeartbeat {
    pub member: String,
    /// Like [`GroupHeartbeat::epoch`], but never [`GroupHeartbeat::STALLED`].
    pub epoch: i32,
    pub instance: Option<String>,
    pub rack: Option<String>,
    pub rebalance_timeout_ms: Option<u32>,
    pub topics: Option<Vec<String>>,
    /// The subscription pattern. An empty string removes the pattern.
    pub pattern: Option<String>,
    pub assignor: Option<Assignor>,
    /// The partitions that the member has not released.
    pub owned: Option<Vec<PartitionNumber>>,
    pub client_id: String,
    pub client_host: String,
}

/// A strategy for computing the target assignments of a group's members.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Assignor {
    /// Balances over all topics, and moves as few partitions as possible.
    Uniform,
    /// Assigns a member the same partition numbers in all topics that have the same number of partitions. Joins require
    /// this.
    Range,
}

/// A partition, identified the way Kafka clients identify it. The partition need not exist.
#[derive(Clone, Copy, Debug)]
pub struct PartitionNumber {
    pub topic: TopicId,
    pub index: u32,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConsumerHeartbeatReply {
    pub epoch: i32,
    /// Time until the next heartbeat, or 0 after the member has left.
    pub interval_ms: u32,
    /// All partitions that the member may read, or `None` if the member already knows them.
    pub assignment: Option<Vec<AssignedTopic>>,
}

/// The partitions of one topic in an assignment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AssignedTopic {
    pub id: TopicId,
    /// How often the topic was undeleted under another name. Its Kafka UUID depends on this.
    pub renames: u8,
    pub name: String,
    /// The partition numbers, in ascending order.
    pub indexes: Vec<u32>,
}

/// The description of a group whose coordinator assigns the partitions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConsumerGroup {
    /// Kafka's name for the state, such as `Reconciling`.
    pub state: &'static str,
    pub epoch: i32,
    pub assignor: Assignor,
    /// Native and KIP-848 members, ordered by id.
    pub members: Vec<ConsumerMember>,
}

/// A member in a group description. Strings that the member has not set are empty.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConsumerMember {
    pub id: String,
    pub instance: String,
    pub rack: String,
    /// The member's epoch, or [`GroupHeartbeat::RESTART`] for a static member that is away.
    pub epoch: i32,
    pub client_id: String,
    pub client_host: String,
    pub subscription: Subscription,
    pub assigned: Vec<AssignedTopic>,
    pub target: Vec<AssignedTopic>,
}

impl Assignor {
    pub const ALL: [Self; 2] = [Self::Uniform, Self::Range];

    /// The name that Kafka clients use for this assignor.
    pub fn name(self) -> &'static str {
        match self {
            Self::Uniform => "uniform",
            Self::Range => "range",
        }
    }
}

impl MemberClaim {
    fn bytes(&self) -> usize {
        self.id.len() + self.instance.as_ref().map_or(0, String::len)
    }
}

impl OffsetChange {
    pub fn partition(&self) -> PartitionId {
        match self {
            Self::Set(offset) => offset.partition,
            Self::Remove { partition, .. } => *partition,
        }
    }

    fn text_bytes(&self) -> usize {
        match self {
            Self::Set(offset) => offset.text.len(),
            Self::Remove { .. } => 0,
        }
    }
}

impl ConsumerRequest {
    pub(super) fn is_read_only(&self) -> bool {
        matches!(
            self,
            Self::FetchOffsets(_)
                | Self::Describe
                | Self::Share(ShareRequest::Describe | ShareRequest::Topics)
        )
    }

    /// Whether a member sends this request during normal operation. Such a request does not have to wait for a quorum
    /// to confirm the coordinator. Confirmation is unnecessary because the coordinator writes a record for each
    /// accepted commit and each fatal refusal, and that write needs a quorum.
    pub(super) fn is_of_member(&self) -> bool {
        match self {
            Self::Commit(commit) => commit.member.epoch >= 0,
            Self::Heartbeat(_) => true,
            Self::Share(request) => matches!(request, ShareRequest::Heartbeat(_)),
            Self::FetchOffsets(_) | Self::DeleteOffsets(_) | Self::Describe => false,
        }
    }

    pub(super) fn heap_bytes(&self) -> usize {
        let lists = match self {
            Self::Commit(commit) => {
                let texts: usize = commit.changes.iter().map(OffsetChange::text_bytes).sum();
                size_of_val(&commit.changes[..]) + texts + commit.member.bytes()
            }
            Self::FetchOffsets(fetch) => {
                fetch.partitions.as_deref().map_or(0, size_of_val)
                    + fetch.member.as_ref().map_or(0, MemberClaim::bytes)
            }
            Self::DeleteOffsets(partitions) => size_of_val(&partitions[..]),
            Self::Share(ShareRequest::AddTopics(topics) | ShareRequest::RemoveTopics(topics)) => {
                size_of_val(&topics[..])
            }
            Self::Heartbeat(heartbeat) | Self::Share(ShareRequest::Heartbeat(heartbeat)) => {
                heartbeat.owned.as_deref().map_or(0, size_of_val)
                    + heartbeat.topics.as_deref().map_or(0, names_bytes)
                    + heartbeat.pattern.as_ref().map_or(0, String::len)
            }
            Self::Describe | Self::Share(ShareRequest::Describe | ShareRequest::Topics) => 0,
        };
        NAMES_BYTES + lists
    }

    pub(super) fn check(&self) -> Result<(), &'static str> {
        let partitions = match self {
            Self::Commit(commit) => {
                let fits = |change: &OffsetChange| change.text_bytes() <= OFFSET_TEXT_BYTES_MAX;
                require(
                    commit.changes.iter().all(fits),
                    "the text of an offset has at most 4 KiB",
                )?;
                commit.changes.len()
            }
            Self::FetchOffsets(fetch) => {
                let partitions = fetch.partitions.as_deref().unwrap_or_default();
                require(partitions.is_sorted(), "offset fetch: partitions out of order")?;
                partitions.len()
            }
            Self::DeleteOffsets(partitions) => partitions.len(),
            Self::Heartbeat(heartbeat) | Self::Share(ShareRequest::Heartbeat(heartbeat)) => {
                return heartbeat.check();
            }
            Self::Describe | Self::Share(_) => 0,
        };
        require(partitions <= GROUP_PAGE_MAX, "a request names at most 1,024 offsets")
    }
}

impl ConsumerHeartbeat {
    /// Whether the heartbeat contains any value that the group stores for the member.
    pub fn has_settings(&self) -> bool {
        self.topics.is_some()
            || self.pattern.is_some()
            || self.rack.is_some()
            || self.rebalance_timeout_ms.is_some()
            || self.assignor.is_some()
    }

    /// # Errors
    /// The first rule that the heartbeat violates. The coordinator checks the pattern, and the subscription as a whole.
    pub fn check(&self) -> Result<(), &'static str> {
        let is_name = |name: &String| (1..=GROUP_NAME_BYTES_MAX).contains(&name.len());
        require(is_name(&self.member), "a member id has 1 to 249 bytes")?;
        require(self.instance.iter().all(is_name), "an instance id has 1 to 249 bytes")?;
        require(
            self.rack.iter().all(|rack| (1..=RACK_BYTES_MAX).contains(&rack.len())),
            "a rack name has 1 to 249 bytes",
        )?;
        require(
            self.client_id.len().max(self.client_host.len()) <= CLIENT_TEXT_BYTES_MAX,
            "a client id and a host have at most 249 bytes",
        )?;
        require(
            self.topics.as_ref().map_or(0, Vec::len) <= SUBSCRIPTION_TOPICS_MAX,
            "a subscription has at most 20,000 topic names",
        )?;
        require(
            self.owned.iter().all(|owned| owned.len() <= MEMBER_PARTITIONS_MAX),
            "a member owns at most 200,000 partitions",
        )?;
        match self.epoch {
            GroupHeartbeat::JOIN => {
                require(self.rebalance_timeout_ms.is_some(), "a join needs a rebalance timeout")?;
                require(
                    self.owned.as_ref().is_some_and(Vec::is_empty),
                    "a join needs an empty list of owned partitions",
                )?;
                require(
                    self.topics.is_some() || self.pattern.is_some(),
                    "a join needs topic names or a regular expression",
                )
            }
            GroupHeartbeat::RESTART => {
                require(self.instance.is_some(), "only a static member leaves with epoch -2")
            }
            epoch => require(epoch >= GroupHeartbeat::LEAVE, "a member epoch is at least -2"),
        }
    }
}

impl ConsumerReply {
    pub(super) fn heap_bytes(&self) -> usize {
        match self {
            Self::OffsetsChanged { refused } => size_of_val(&refused[..]),
            Self::ShareTopics(topics) => size_of_val(&topics[..]),
            Self::CommitRefused(_) => 0,
            Self::Offsets { offsets, unstarted: Unstarted { older, newer, .. }, .. } => {
                let texts: usize = offsets.iter().map(|offset| offset.text.len()).sum();
                size_of_val(&offsets[..])
                    + texts
                    + size_of_val(&older[..])
                    + size_of_val(&newer[..])
            }
            Self::Heartbeat(reply) => reply.assignment.as_deref().map_or(0, assignment_bytes),
            Self::Described(group) => {
                let member_bytes = |member: &ConsumerMember| {
                    NAMES_BYTES
                        + names_bytes(&member.subscription.topics)
                        + assignment_bytes(&member.assigned)
                        + assignment_bytes(&member.target)
                };
                group.members.iter().map(member_bytes).sum()
            }
        }
    }
}

fn names_bytes(names: &[String]) -> usize {
    size_of_val(names) + names.iter().map(String::len).sum::<usize>()
}

fn assignment_bytes(topics: &[AssignedTopic]) -> usize {
    let topic_bytes = |topic: &AssignedTopic| topic.name.len() + size_of_val(&topic.indexes[..]);
    size_of_val(topics) + topics.iter().map(topic_bytes).sum::<usize>()
}
