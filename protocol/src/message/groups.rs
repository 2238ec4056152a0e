//! Consumer group messages.
//!
//! Each group is stored in one partition of the internal topic [`GROUPS_TOPIC`], its coordinator partition. The leader
//! of that partition is the group's coordinator, and receives all of the group's requests.

use flatbuffers::{FlatBufferBuilder, UnionWIPOffset, WIPOffset};

use super::fields::{Field, Mirror, messages, tables};
use super::{
    GroupRequest, RACK_BYTES_MAX, TABLES_MAX, check, check_topic_name, message, read_root_within,
    sealed,
};
use crate::checksum::crc32c;
use crate::generated::groups as wire;
use crate::ids::{Epoch, Offset, PartitionId};
use crate::malformed::MalformedError;
use crate::wire_enum::wire_enum;

/// The internal topic with the state of all groups. Brokers create it when a client first describes it.
pub const GROUPS_TOPIC: &str = "__groups";
/// Number of partitions of [`GROUPS_TOPIC`]. It is constant, so that a group keeps its coordinator partition when the
/// cluster grows.
pub const GROUP_HOMES: u32 = 16;
/// Maximum length of a group name, a member id and an instance id.
pub const GROUP_NAME_BYTES_MAX: usize = 249;
/// Maximum number of members of a group.
pub const GROUP_MEMBERS_MAX: usize = 1_000;
/// Maximum number of offsets in one request, and of groups or partitions in one page of a reply.
pub const GROUP_PAGE_MAX: usize = 1_024;
/// Maximum number of partitions that one member can own. This equals the cluster-wide limit.
pub const MEMBER_PARTITIONS_MAX: usize = 200_000;
/// Assignment size, in partitions, that every client accepts.
pub const SMALL_ASSIGNMENT_PARTITIONS_MAX: usize = 12_000;
/// Upper bound on the bytes that one partition takes up in an assignment, excluding the topic name.
pub const ASSIGNED_PARTITION_BYTES: usize = 128;
/// Maximum length of the metadata text stored with a committed offset.
pub const OFFSET_TEXT_BYTES_MAX: usize = 4 << 10;
/// Maximum number of [`Subscription::topics`]. This equals the cluster-wide limit.
pub const SUBSCRIPTION_TOPICS_MAX: usize = 20_000;
/// Maximum length of [`Subscription::pattern`].
pub const PATTERN_BYTES_MAX: usize = 16 << 10;
/// Maximum of [`Subscription::bytes`] for a [small](Subscription::is_small) subscription.
pub const SMALL_SUBSCRIPTION_BYTES_MAX: usize = 12 << 10;
/// Maximum length of the pattern of a [small](Subscription::is_small) subscription.
pub const SMALL_PATTERN_BYTES_MAX: usize = 256;
/// Maximum number of missing topics listed in a reply.
pub const MISSING_TOPICS_MAX: usize = 32;

/// Returns the number of the partition of [`GROUPS_TOPIC`] that holds a group.
#[must_use]
pub fn group_home(group: &str) -> u32 {
    crc32c(group.as_bytes()) % GROUP_HOMES
}

fn is_name(name: &str) -> bool {
    (1..=GROUP_NAME_BYTES_MAX).contains(&name.len())
}

/// The [`GroupSummary::protocol_type`] of Kafka's share groups.
pub const SHARE_PROTOCOL_TYPE: &str = "share";

wire_enum! {
    /// How a group assigns partitions to its members.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
    pub enum Assigner {
        /// The coordinator assigns each partition to one member, incrementally.
        #[default]
        Broker = 0,
        /// A member computes the assignment, using data that is opaque to the coordinator. Reserved: brokers refuse it.
        Member = 1,
        /// Every member reads all partitions, through a queue. Only Kafka's share groups use this assigner, and brokers
        /// refuse it in a native join.
        Shared = 2,
    }
}

wire_enum! {
    /// Progress of a group towards its target assignment.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
    pub enum GroupState {
        /// The group has no members.
        #[default]
        Empty = 0 => "empty",
        /// Every member owns exactly its target assignment.
        Stable = 1 => "stable",
        /// Partitions are moving between members.
        Rebalancing = 2 => "rebalancing",
        /// The rebalance has made no progress for a whole session timeout, or members keep getting removed from the
        /// group while processing the same offset.
        Stuck = 3 => "stuck",
    }
}

tables! {
    /// The topics that a member reads: the listed ones, and those that match the pattern. They need not exist yet.
    Subscription, SubscriptionArgs {
        /// Names of topics.
        topics: Vec<String>,
        /// Regular expression that a whole topic name must match. Empty if there is none.
        pattern: String,
    } where it {
        it.topics.iter().all(|name| check_topic_name(name).is_ok()) => "subscription: invalid topic name",
        it.pattern.len() <= PATTERN_BYTES_MAX => "subscription: the pattern has more than 16 KiB",
        it.topics.len() <= SUBSCRIPTION_TOPICS_MAX => "subscription: more than 20,000 topic names",
    };

    /// The position of a group in a partition.
    CommittedOffset, CommittedOffsetArgs {
        /// The partition.
        partition: PartitionId,
        /// Offset of the next record to process.
        offset: Offset,
        /// Leader epoch of the last processed record, stored for the client. 0 if unknown.
        leader_epoch: Epoch,
        /// Text that is stored for the application. At most [`OFFSET_TEXT_BYTES_MAX`] bytes.
        text: String,
        /// Number of records that retention or a trim deleted before the group read them. Only a reset can lower this
        /// count, never a commit.
        lost: u64,
        /// Start of the retained records that a Kafka consumer jumped over when its position had been deleted. Only the
        /// coordinator sets this range.
        skipped_start: Offset,
        /// The offset after those records.
        skipped_end: Offset,
    } where it {
        it.text.len() <= OFFSET_TEXT_BYTES_MAX => "the text of an offset has more than 4 KiB",
    };

    /// A partition as a group sees it.
    GroupPartition, GroupPartitionArgs {
        /// Cluster-wide partition id. A recreated topic gets new ids, so it has no committed offsets.
        id: PartitionId,
        /// Name of the topic.
        topic: String,
        /// Number of the partition in its topic.
        index: u32,
        /// Id of the owning member. Empty if there is no owner, and always empty in an assignment.
        owner: String,
        /// The committed offset. In an assignment, its metadata text is omitted.
        committed: Option<CommittedOffset>,
        /// Whether the owner is a Kafka client. Unlike a native member, a Kafka client may start at the end without
        /// committing that offset.
        owner_is_kafka: bool,
    };

    /// Request to join a group, stay in it, report owned partitions, or leave.
    GroupHeartbeat, GroupHeartbeatArgs {
        /// Name of the group: any UTF-8 string of 1 to 249 bytes.
        group: String,
        /// Id of the member, chosen at random by the client.
        member: String,
        /// The epoch from the last reply, or one of [`Self::JOIN`], [`Self::LEAVE`], [`Self::RESTART`] and
        /// [`Self::STALLED`].
        epoch: i32,
        /// Identity of a static member, which survives restarts. Empty if there is none. Only read when joining.
        instance: String,
        /// The member's rack, or empty. Only read when joining.
        rack: String,
        /// The assigner that the member requests, which must match the group's. Only read when joining.
        assigner: Assigner,
        /// Time that the member may take to release a partition. Only read when joining.
        rebalance_timeout_ms: u32,
        /// The member's subscription, or `None` if it is unchanged. Required when joining.
        subscription: Option<Subscription>,
        /// The partitions that the member has not released, in ascending order. `None` if unchanged.
        owned: Option<Vec<PartitionId>>,
        /// Time without a heartbeat after which the member is removed. 0 selects the broker's default. Only read when
        /// joining.
        session_timeout_ms: u32,
        /// After the member's connection closes, the time within which the member must send another heartbeat. 0
        /// selects the broker's default, except for a static member, where 0 selects the session timeout. Only read
        /// when joining.
        reconnect_grace_ms: u32,
        /// The member's previous id, if it is rejoining. A rejoin does not replace another member that has the same
        /// instance id.
        previous_member: String,
        /// With [`Self::STALLED`], the record that the application is working on. In other heartbeats, an unfinished
        /// record that has held back its partition's commits for a long time.
        stalled_at: Option<CommittedOffset>,
        /// The largest assignment that the client accepts. Applies only if the client accepts more than
        /// [`SMALL_ASSIGNMENT_PARTITIONS_MAX`] partitions.
        assignment_bytes_max: u32,
    } where it {
        is_name(&it.group) => "a group name has 1 to 249 bytes",
        is_name(&it.member) => "a member id has 1 to 249 bytes",
        it.instance.len() <= GROUP_NAME_BYTES_MAX => "an instance id has at most 249 bytes",
        it.rack.len() <= RACK_BYTES_MAX => "a rack name has at most 249 bytes",
        it.previous_member.len() <= GROUP_NAME_BYTES_MAX => "a previous member id has at most 249 bytes",
        it.epoch >= Self::STALLED => "group heartbeat: epoch",
        it.epoch != Self::JOIN || it.subscription.is_some() => "group heartbeat: a join without a subscription",
        it.owned.iter().all(|ids| ids.len() <= MEMBER_PARTITIONS_MAX) => "group heartbeat: too many partitions",
        it.owned.iter().all(|ids| ids.is_sorted_by(|a, b| a < b)) => "group heartbeat: partitions out of order",
    };

    /// The reply to a [`GroupHeartbeat`].
    GroupHeartbeatReply, GroupHeartbeatReplyArgs {
        /// The member's epoch. It changes whenever the member gains partitions.
        epoch: i32,
        /// Time until the next heartbeat.
        interval_ms: u32,
        /// The member is removed if it sends no heartbeat for this long, or takes longer than this to release its
        /// revoked partitions.
        session_timeout_ms: u32,
        /// All partitions that the member may read. The member must release any others that it owns. `None` if the
        /// assignment matches what the member reported.
        assignment: Option<Vec<GroupPartition>>,
        /// How long the member keeps its partitions after sending the request, even if its connection closes.
        lease_ms: u32,
        /// When the group was created, in ms since the Unix epoch. If a record's append time is equal to or later than
        /// this, a member treats the record as newer than the group.
        began_ms: i64,
        /// Partitions with this id or a higher one were created after the group.
        first_new_partition: PartitionId,
        /// Topics that the subscription lists but the coordinator does not know. At most [`MISSING_TOPICS_MAX`].
        missing_topics: Vec<String>,
    };

    /// Request to advance committed offsets. An offset below the committed one changes nothing.
    GroupCommit, GroupCommitArgs {
        /// Name of the group.
        group: String,
        /// The member that owns the partitions. May only be empty if the group has no members.
        member: String,
        /// The member's current epoch.
        epoch: i32,
        /// The new offsets, at most [`GROUP_PAGE_MAX`].
        offsets: Vec<CommittedOffset>,
    } where it {
        is_name(&it.group) => "a group name has 1 to 249 bytes",
        it.offsets.len() <= GROUP_PAGE_MAX => "group commit: too many offsets",
    };

    /// Request to set the offsets of an empty group, forward or backward. Creates the group if necessary.
    GroupReset, GroupResetArgs {
        /// Name of the group.
        group: String,
        /// The new offsets, at most [`GROUP_PAGE_MAX`].
        offsets: Vec<CommittedOffset>,
    } where it {
        is_name(&it.group) => "a group name has 1 to 249 bytes",
        it.offsets.len() <= GROUP_PAGE_MAX => "group reset: too many offsets",
    };

    /// Request to delete an empty group and its offsets.
    GroupDelete, GroupDeleteArgs {
        /// Name of the group.
        group: String,
    };

    /// Request to delete a dead group, or to delete a group's offsets for a topic that no member reads.
    GroupPrune, GroupPruneArgs {
        /// Name of the group.
        group: String,
        /// Name of the topic. If empty, the whole group is deleted, and it must have no members.
        topic: String,
        /// The request is refused if [`GroupSummary::idle_ms`] is below this.
        idle_ms_min: u64,
    } where it {
        is_name(&it.group) => "a group name has 1 to 249 bytes",
        it.topic.len() <= super::TOPIC_NAME_BYTES_MAX => "a topic name has at most 249 bytes",
    };

    /// Request to remove a member from its group. A member that is still running will rejoin.
    GroupRemoveMember, GroupRemoveMemberArgs {
        /// Name of the group.
        group: String,
        /// Id of the member, or its instance id.
        member: String,
    } where it {
        is_name(&it.member) => "a member id has 1 to 249 bytes",
    };

    /// Confirms that a commit, reset, removal or deletion is durable on a quorum.
    GroupChanged, GroupChangedArgs {
        /// The group's epoch at the time of the change.
        epoch: i32,
    };

    /// Request for a group's partitions: those that have a subscriber, an owner or a committed offset.
    GroupOffsets, GroupOffsetsArgs {
        /// Name of the group.
        group: String,
        /// Lowest partition id to return.
        first: PartitionId,
    };

    /// One page of a group's partitions.
    GroupOffsetsReply, GroupOffsetsReplyArgs {
        /// The partitions, ordered by id.
        partitions: Vec<GroupPartition>,
        /// Whether more partitions follow this page.
        more: bool,
    };

    /// Request for the members of a group.
    GroupDescribe, GroupDescribeArgs {
        /// Name of the group.
        group: String,
    };

    /// A member in the description of its group.
    GroupMember, GroupMemberArgs {
        /// Id of the member.
        id: String,
        /// Identity of a static member. Empty if there is none.
        instance: String,
        /// The member's rack, or empty.
        rack: String,
        /// The member's epoch.
        epoch: i32,
        /// The topics that the member reads, truncated to the size of a [small](Subscription::is_small) subscription.
        subscription: Option<Subscription>,
        /// Number of partitions that the member may read.
        assigned: u32,
        /// Number of partitions that the member still has to release.
        revoking: u32,
        /// Number of partitions that the member will own after the rebalance.
        target: u32,
        /// Time without a heartbeat after which the member is removed.
        session_timeout_ms: u32,
        /// Whether the connection that carried the member's last heartbeat has closed.
        is_disconnected: bool,
        /// A Kafka client's self-reported name. Empty for a native member.
        client_id: String,
        /// Address from which a Kafka client joined. Empty for a native member.
        client_host: String,
    };

    /// An offset that a group cannot get past, because the partition's owner never finishes that record, or because
    /// each owner ends up being removed from the group.
    GroupStandstill, GroupStandstillArgs {
        /// Name of the topic.
        topic: String,
        /// Number of the partition in its topic.
        index: u32,
        /// Offset of the record or batch that was being processed, if the member reported that offset. Otherwise, the
        /// committed offset.
        offset: Offset,
        /// Number of members that were removed at this offset. 0 if a member is still running, but does not finish the
        /// record.
        removals: u32,
        /// Human-readable reason for the last removal, or for the standstill.
        reason: String,
    };

    /// Records that retention or a trim deleted before a group read them.
    GroupLoss, GroupLossArgs {
        /// Topic of the latest loss.
        topic: String,
        /// Partition number of the latest loss.
        index: u32,
        /// Number of recently lost records, across all partitions.
        records: u64,
    };

    /// State and members of a group.
    GroupDescribeReply, GroupDescribeReplyArgs {
        /// The latest epoch that a member of the group was given.
        epoch: i32,
        /// Progress of the rebalance.
        state: GroupState,
        /// The members, ordered by id.
        members: Vec<GroupMember>,
        /// Topics that members subscribe to by name but that do not exist, at most [`MISSING_TOPICS_MAX`].
        missing_topics: Vec<String>,
        /// The offset at which members keep getting removed. If set, the state is [`GroupState::Stuck`].
        standstill: Option<GroupStandstill>,
        /// The losses that members have reported. Cleared after 10 minutes without a new loss.
        loss: Option<GroupLoss>,
        /// As in [`GroupSummary::protocol_type`].
        protocol_type: String,
        /// The protocol that the members of a classic group have chosen, such as `range`. Empty if there is none.
        protocol: String,
    };

    /// Request for the groups in one coordinator partition.
    GroupList, GroupListArgs {
        /// Number of the coordinator partition, below [`GROUP_HOMES`].
        home: u32,
        /// Return only names after this one.
        after: String,
    } where it {
        it.home < GROUP_HOMES => "group list: home",
    };

    /// A group in a list.
    GroupSummary, GroupSummaryArgs {
        /// Name of the group.
        name: String,
        /// Progress of the rebalance.
        state: GroupState,
        /// Number of members.
        members: u32,
        /// The protocol type of a group that uses Kafka's classic protocol, such as `consumer` or `connect`. Empty if
        /// the coordinator assigns the partitions.
        protocol_type: String,
        /// The account that pays for the group's memory.
        account: String,
        /// Time since the group last had a member, a commit or a reset.
        idle_ms: u64,
    };

    /// One page of the groups in a coordinator partition.
    GroupListReply, GroupListReplyArgs {
        /// The groups, ordered by name.
        groups: Vec<GroupSummary>,
        /// Whether more groups follow this page.
        more: bool,
    };
}

messages! {
    GroupHeartbeat: 2,
    GroupCommit: GROUP_PAGE_MAX,
    GroupReset: GROUP_PAGE_MAX,
    GroupDelete,
    GroupPrune,
    GroupRemoveMember,
    GroupOffsets,
    GroupDescribe,
    GroupList,
    GroupHeartbeatReply: 2 * MEMBER_PARTITIONS_MAX,
    GroupChanged,
    GroupOffsetsReply: 2 * GROUP_PAGE_MAX,
    GroupDescribeReply: 2 * GROUP_MEMBERS_MAX + 2,
    GroupListReply: GROUP_PAGE_MAX,
}

impl Subscription {
    /// Total length of the pattern and all names, plus 2 bytes for each name.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.pattern.len() + self.topics.iter().map(|name| name.len() + 2).sum::<usize>()
    }

    /// Whether every client accepts a subscription of this size.
    #[must_use]
    pub fn is_small(&self) -> bool {
        self.pattern.len() <= SMALL_PATTERN_BYTES_MAX
            && self.bytes() <= SMALL_SUBSCRIPTION_BYTES_MAX
    }
}

impl GroupHeartbeat {
    /// Epoch value that a member sends to join.
    pub const JOIN: i32 = 0;
    /// Epoch value that a member sends to leave.
    pub const LEAVE: i32 = -1;
    /// Epoch value that a static member sends to leave temporarily. Its partitions stay reserved for the same instance
    /// for one session timeout.
    pub const RESTART: i32 = -2;
    /// Epoch value that a member sends to leave because its application has exceeded the processing time limit.
    pub const STALLED: i32 = -3;
}

impl GroupRequest {
    /// Name of the group. Empty for a list request.
    #[must_use]
    pub fn group(&self) -> &str {
        match self {
            Self::Heartbeat(GroupHeartbeat { group, .. })
            | Self::Commit(GroupCommit { group, .. })
            | Self::Reset(GroupReset { group, .. })
            | Self::Delete(GroupDelete { group })
            | Self::Prune(GroupPrune { group, .. })
            | Self::RemoveMember(GroupRemoveMember { group, .. })
            | Self::Offsets(GroupOffsets { group, .. })
            | Self::Describe(GroupDescribe { group }) => group,
            Self::List(_) => "",
        }
    }

    /// The partition of [`GROUPS_TOPIC`] whose leader handles the request.
    #[must_use]
    pub fn home(&self) -> u32 {
        match self {
            Self::List(list) => list.home,
            _ => group_home(self.group()),
        }
    }
}
