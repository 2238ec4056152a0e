//! Messages of consumer groups.
//!
//! A group lives in one partition of the internal topic [`GROUPS_TOPIC`], its *home*. The leader of that partition is
//! the group's *coordinator*, and gets all its requests.

use std::fmt;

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

/// The internal topic with the state of all groups. Brokers create it when a client first describes it.
pub const GROUPS_TOPIC: &str = "__groups";
/// Partitions of [`GROUPS_TOPIC`]. A constant, so that a group keeps its home when the cluster grows.
pub const GROUP_HOMES: u32 = 16;
/// Maximum length of a group name, a member id and an instance id.
pub const GROUP_NAME_BYTES_MAX: usize = 249;
/// Maximum number of members of a group.
pub const GROUP_MEMBERS_MAX: usize = 1_000;
/// Maximum number of offsets in one request, and of groups or partitions in one page of an answer.
pub const GROUP_PAGE_MAX: usize = 1_024;
/// Maximum number of partitions that one member owns: all that a cluster may have.
pub const MEMBER_PARTITIONS_MAX: usize = 200_000;
/// Number of partitions for one member that every client takes.
pub const SMALL_ASSIGNMENT_PARTITIONS_MAX: usize = 12_000;
/// Upper bound of the size of a partition in an assignment, without the name of its topic.
pub const ASSIGNED_PARTITION_BYTES: usize = 128;
/// Maximum length of the text of a committed offset.
pub const OFFSET_TEXT_BYTES_MAX: usize = 4 << 10;
/// Maximum number of [`Subscription::topics`]: all that a cluster may have.
pub const SUBSCRIPTION_TOPICS_MAX: usize = 20_000;
/// Maximum length of [`Subscription::pattern`].
pub const PATTERN_BYTES_MAX: usize = 16 << 10;
/// Maximum of [`Subscription::bytes`] for a [small](Subscription::is_small) subscription.
pub const SMALL_SUBSCRIPTION_BYTES_MAX: usize = 12 << 10;
/// Maximum length of the pattern of a [small](Subscription::is_small) subscription.
pub const SMALL_PATTERN_BYTES_MAX: usize = 256;
/// Maximum number of missing topics that an answer names.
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

/// How a group assigns partitions to its members.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Assigner {
    /// The coordinator gives each partition to one member, incrementally.
    #[default]
    Broker,
    /// A member assigns, with data that is opaque to the coordinator. Reserved: brokers refuse it.
    Member,
    /// Every member reads all partitions, through a queue. Only for Kafka's share groups: brokers refuse it in a native join.
    Shared,
}

impl Assigner {
    /// All assigners, by their number on the wire.
    pub const ALL: [Self; 3] = [Self::Broker, Self::Member, Self::Shared];
}

/// Progress of a group towards its target assignment.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum GroupState {
    /// The group has no members.
    #[default]
    Empty,
    /// Every member owns exactly its target.
    Stable,
    /// Partitions are moving between members.
    Rebalancing,
    /// The rebalance has made no progress for a whole session timeout, or members keep getting removed at one offset.
    Stuck,
}

impl GroupState {
    /// All states, by their number on the wire.
    pub const ALL: [Self; 4] = [Self::Empty, Self::Stable, Self::Rebalancing, Self::Stuck];
}

impl fmt::Display for GroupState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Empty => "empty",
            Self::Stable => "stable",
            Self::Rebalancing => "rebalancing",
            Self::Stuck => "stuck",
        })
    }
}

tables! {
    /// The topics that a member reads: the listed ones, and those that match the pattern. They need not exist yet.
    Subscription, SubscriptionArgs {
        /// Names of topics.
        topics: Vec<String>,
        /// Regular expression that a whole topic name must match. Empty: none.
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
        /// Leader epoch of the last processed record, stored for the client. 0: unknown.
        leader_epoch: Epoch,
        /// Text that is stored for the application. At most [`OFFSET_TEXT_BYTES_MAX`] bytes.
        text: String,
        /// Records that retention or a trim deleted before the group read them. A commit never lowers it, a reset does.
        lost: u64,
    } where it {
        it.text.len() <= OFFSET_TEXT_BYTES_MAX => "the text of an offset has more than 4 KiB",
    };

    /// A partition as a group sees it.
    GroupPartition, GroupPartitionArgs {
        /// Id in the cluster. A recreated topic has other ids, and so no committed offsets.
        id: PartitionId,
        /// Name of the topic.
        topic: String,
        /// Number of the partition in its topic.
        index: u32,
        /// Id of the owning member. Empty without an owner, and in an assignment.
        owner: String,
        /// The committed offset. An assignment omits its text.
        committed: Option<CommittedOffset>,
        /// The owner is a Kafka client. Unlike a native member, it may start at the end without committing that offset.
        owner_is_kafka: bool,
    };

    /// Request to join a group, stay in it, report owned partitions, or leave.
    GroupHeartbeat, GroupHeartbeatArgs {
        /// Name of the group: any UTF-8 of 1 to 249 bytes.
        group: String,
        /// Id of the member, chosen at random by the client.
        member: String,
        /// Epoch of the last answer, or [`Self::JOIN`], [`Self::LEAVE`], [`Self::RESTART`], [`Self::STALLED`].
        epoch: i32,
        /// Identity of a static member, which survives restarts. Empty: none. Read at the join.
        instance: String,
        /// Rack of the member. Empty: none. Read at the join.
        rack: String,
        /// Must equal the assigner of the group. Read at the join.
        assigner: Assigner,
        /// Time that the member may take to release a partition. Read at the join.
        rebalance_timeout_ms: u32,
        /// `None`: unchanged. A join must have one.
        subscription: Option<Subscription>,
        /// The partitions that the member has not released, ascending. `None`: unchanged.
        owned: Option<Vec<PartitionId>>,
        /// Time without a heartbeat after which the member is removed. 0: the broker's default. Read at the join.
        session_timeout_ms: u32,
        /// Time after its connection has closed in which the member must send a heartbeat. 0: the broker's default, or the
        /// session timeout for a static member. Read at the join.
        reconnect_grace_ms: u32,
        /// Id of the member before it joined again. Such a join replaces no other member with its instance id.
        previous_member: String,
        /// With [`Self::STALLED`]: the record that the application is working on.
        stalled_at: Option<CommittedOffset>,
        /// The largest assignment that the client takes, if that has more than [`SMALL_ASSIGNMENT_PARTITIONS_MAX`] partitions.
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

    /// The answer to a [`GroupHeartbeat`].
    GroupHeartbeatReply, GroupHeartbeatReplyArgs {
        /// The member's epoch. It changes whenever the member gains partitions.
        epoch: i32,
        /// Time until the next heartbeat.
        interval_ms: u32,
        /// The member is removed after this time without a heartbeat, or without releasing its revoked partitions.
        session_timeout_ms: u32,
        /// All partitions that the member may read. It must release the rest. `None`: as reported.
        assignment: Option<Vec<GroupPartition>>,
        /// The member keeps its partitions for so long after it sent the request, even if its connection closes.
        lease_ms: u32,
        /// When the group began, ms since the Unix epoch. Records with this append time or a later one are new to it.
        began_ms: i64,
        /// Partitions with this id or a higher one were created after the group began.
        first_new_partition: PartitionId,
        /// Listed topics of the subscription that the coordinator does not know, at most [`MISSING_TOPICS_MAX`].
        missing_topics: Vec<String>,
    };

    /// Request to advance committed offsets. An offset below the committed one changes nothing.
    GroupCommit, GroupCommitArgs {
        /// Name of the group.
        group: String,
        /// The member that owns the partitions. Empty: none, which only a group without members accepts.
        member: String,
        /// The member's current epoch.
        epoch: i32,
        /// The new offsets, at most [`GROUP_PAGE_MAX`].
        offsets: Vec<CommittedOffset>,
    } where it {
        is_name(&it.group) => "a group name has 1 to 249 bytes",
        it.offsets.len() <= GROUP_PAGE_MAX => "group commit: too many offsets",
    };

    /// Request to set offsets of a group without members, also backwards. Creates the group if necessary.
    GroupReset, GroupResetArgs {
        /// Name of the group.
        group: String,
        /// The new offsets, at most [`GROUP_PAGE_MAX`].
        offsets: Vec<CommittedOffset>,
    } where it {
        is_name(&it.group) => "a group name has 1 to 249 bytes",
        it.offsets.len() <= GROUP_PAGE_MAX => "group reset: too many offsets",
    };

    /// Request to delete a group without members, and its offsets.
    GroupDelete, GroupDeleteArgs {
        /// Name of the group.
        group: String,
    };

    /// Request to delete a dead group, or a group's offsets of a topic that its members do not read.
    GroupPrune, GroupPruneArgs {
        /// Name of the group.
        group: String,
        /// Name of the topic. Empty: the whole group, which must have no members.
        topic: String,
        /// The request is refused if [`GroupSummary::idle_ms`] is below this.
        idle_ms_min: u64,
    } where it {
        is_name(&it.group) => "a group name has 1 to 249 bytes",
        it.topic.len() <= super::TOPIC_NAME_BYTES_MAX => "a topic name has at most 249 bytes",
    };

    /// Request to remove a member from its group. A member that is still running joins again.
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
        /// Epoch of the group at the change.
        epoch: i32,
    };

    /// Request for the partitions that have a subscriber, an owner or a committed offset in a group.
    GroupOffsets, GroupOffsetsArgs {
        /// Name of the group.
        group: String,
        /// Lowest partition id to return.
        first: PartitionId,
    };

    /// One page of a group's partitions.
    GroupOffsetsReply, GroupOffsetsReplyArgs {
        /// Ordered by id.
        partitions: Vec<GroupPartition>,
        /// More partitions follow the last one.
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
        /// Identity of a static member. Empty: none.
        instance: String,
        /// Rack of the member. Empty: none.
        rack: String,
        /// The member's epoch.
        epoch: i32,
        /// The topics that the member reads, cut to the size of a [small](Subscription::is_small) subscription.
        subscription: Option<Subscription>,
        /// Number of partitions that the member may read.
        assigned: u32,
        /// Number of partitions that the member still has to release.
        revoking: u32,
        /// Number of partitions that the member will own after the rebalance.
        target: u32,
        /// Time without a heartbeat after which the member is removed.
        session_timeout_ms: u32,
        /// The connection of the member's last heartbeat has closed.
        is_disconnected: bool,
        /// The name that a Kafka client gives itself. Empty for a native member.
        client_id: String,
        /// Address from which a Kafka client has joined. Empty for a native member.
        client_host: String,
    };

    /// An offset that a group does not get past, because the owners of its partition keep getting removed.
    GroupStandstill, GroupStandstillArgs {
        /// Name of the topic.
        topic: String,
        /// Number of the partition in its topic.
        index: u32,
        /// The record or batch in progress if the member has named it, else the committed offset.
        offset: Offset,
        /// Number of members that were removed at this offset.
        removals: u32,
        /// Reason of the last removal, for people.
        reason: String,
    };

    /// Records that retention or a trim deleted before a group read them.
    GroupLoss, GroupLossArgs {
        /// Topic of the latest loss.
        topic: String,
        /// Number of its partition.
        index: u32,
        /// Records that were recently lost, in all partitions.
        records: u64,
    };

    /// State and members of a group.
    GroupDescribeReply, GroupDescribeReplyArgs {
        /// The latest epoch that a member of the group was given.
        epoch: i32,
        /// Progress of the rebalance.
        state: GroupState,
        /// Ordered by id.
        members: Vec<GroupMember>,
        /// Topics that members list and that do not exist, at most [`MISSING_TOPICS_MAX`].
        missing_topics: Vec<String>,
        /// Where members keep getting removed. The state is then [`GroupState::Stuck`].
        standstill: Option<GroupStandstill>,
        /// The losses that members have reported, until there has been none for 10 minutes.
        loss: Option<GroupLoss>,
        /// As in [`GroupSummary::protocol_type`].
        protocol_type: String,
        /// The protocol that the members of a classic group have chosen, such as `range`. Empty: none.
        protocol: String,
    };

    /// Request for the groups of one home.
    GroupList, GroupListArgs {
        /// Below [`GROUP_HOMES`].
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
        /// Set for a group with Kafka's classic protocol, such as `consumer` or `connect`. Empty: the coordinator assigns.
        protocol_type: String,
        /// The account that pays for the group's memory.
        account: String,
        /// Time since the group last had a member, a commit or a reset.
        idle_ms: u64,
    };

    /// One page of a home's groups.
    GroupListReply, GroupListReplyArgs {
        /// Ordered by name.
        groups: Vec<GroupSummary>,
        /// More groups follow the last one.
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
    /// Length of the pattern and of all names, plus 2 for each name.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.pattern.len() + self.topics.iter().map(|name| name.len() + 2).sum::<usize>()
    }

    /// Whether every client takes a subscription of this size.
    #[must_use]
    pub fn is_small(&self) -> bool {
        self.pattern.len() <= SMALL_PATTERN_BYTES_MAX
            && self.bytes() <= SMALL_SUBSCRIPTION_BYTES_MAX
    }
}

impl GroupHeartbeat {
    /// Epoch of a member that joins.
    pub const JOIN: i32 = 0;
    /// Epoch of a member that leaves.
    pub const LEAVE: i32 = -1;
    /// Epoch of a static member that leaves. Its partitions wait a session timeout for the same instance.
    pub const RESTART: i32 = -2;
    /// Epoch of a member that leaves because its application has exceeded its processing time.
    pub const STALLED: i32 = -3;
}

impl GroupRequest {
    /// Name of the group. Empty for a list.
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

    /// The partition of [`GROUPS_TOPIC`] whose leader answers the request.
    #[must_use]
    pub fn home(&self) -> u32 {
        match self {
            Self::List(list) => list.home,
            _ => group_home(self.group()),
        }
    }
}
