//! Kafka's classic group protocol, in which one member assigns the work and the coordinator only passes opaque data on.

use std::sync::Arc;

use corelog_protocol::message::{GROUP_MEMBERS_MAX, GROUP_NAME_BYTES_MAX};

use super::require;

/// Maximum number of protocols that one member offers.
pub const PROTOCOLS_MAX: usize = 32;

/// Data that only the members understand: a subscription or an assignment. Copies share the bytes.
pub type Opaque = Arc<[u8]>;

#[derive(Clone, Debug)]
pub enum ClassicRequest {
    /// Answered when the next generation begins, which may take minutes.
    Join(Join),
    /// Answered when the leader's assignments are committed.
    Sync(SyncAssignments),
    Heartbeat(Membership),
    Leave(Vec<MemberName>),
    Describe,
}

#[derive(Clone, Debug)]
pub struct Join {
    /// A new member's id is drawn by the broker that has its connection.
    pub member: String,
    pub kind: JoinKind,
    /// Such as `consumer` or `connect`. Equal for all members of a group.
    pub protocol_type: String,
    pub profile: MemberProfile,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum JoinKind {
    /// The client has sent its member id.
    Known,
    /// The client has no id, and joins with the drawn one.
    New,
    /// The client has no id, and must join again with the drawn one. So a lost answer leaves no member behind.
    Reservation,
}

/// The values that a member states when it joins.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MemberProfile {
    /// Identity of a static member, which survives restarts.
    pub instance: Option<String>,
    pub client_id: String,
    pub client_host: String,
    pub session_timeout_ms: u32,
    /// Time that the member may take to join again, and then to ask for its assignment.
    pub rebalance_timeout_ms: u32,
    /// In the order of the member's preference.
    pub protocols: Vec<Protocol>,
}

/// A way to assign the work, with the member's input for it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Protocol {
    pub name: String,
    pub metadata: Opaque,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MemberName {
    /// Empty if an operator removes a static member by its instance id.
    pub id: String,
    pub instance: Option<String>,
}

/// A client's claim to be a member of a generation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Membership {
    pub member: MemberName,
    pub generation: i32,
}

#[derive(Clone, Debug)]
pub struct SyncAssignments {
    pub membership: Membership,
    /// If set, these two must equal those of the group.
    pub protocol_type: Option<String>,
    pub protocol: Option<String>,
    /// Ignored unless the member is the group's leader.
    pub assignments: Vec<MemberData>,
}

/// The subscription or the assignment of one member.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MemberData {
    pub member: MemberName,
    pub data: Opaque,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ClassicReply {
    Joined(Joined),
    Synced(Synced),
    /// The heartbeat has renewed the session, and no rebalance is waiting for the member.
    Alive,
    /// In the order of the request.
    Left(Vec<Result<(), ClassicError>>),
    Described(Description),
    Failed(ClassicError),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Joined {
    pub generation: i32,
    pub protocol_type: String,
    pub protocol: String,
    pub leader: String,
    /// The subscriptions of all members. Only the leader gets them.
    pub members: Vec<MemberData>,
    /// The leader has restarted, and this was its previous id. The assignments stand, so it must not compute new ones.
    pub replaced_leader: Option<String>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Synced {
    pub protocol_type: String,
    pub protocol: String,
    pub assignment: Opaque,
}

/// Protocol, subscriptions and assignments are empty unless the group is stable.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Description {
    /// Kafka's name of the state, such as `PreparingRebalance`.
    pub state: &'static str,
    pub protocol_type: String,
    pub protocol: String,
    pub members: Vec<DescribedMember>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DescribedMember {
    pub name: MemberName,
    pub client_id: String,
    pub client_host: String,
    pub metadata: Opaque,
    pub assignment: Opaque,
}

/// Why a classic group has rejected a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClassicError {
    /// The member's generation is not the group's.
    IllegalGeneration,
    /// The member shares no protocol with the group, or the coordinator assigns this group's partitions.
    InconsistentProtocol,
    UnknownMember,
    InvalidSessionTimeout,
    /// The member must join again.
    RebalanceInProgress,
    /// The drawn id is reserved, see [`JoinKind::Reservation`].
    MemberIdRequired,
    /// The group would have too many members, or too much opaque data.
    GroupFull,
    /// A newer member has taken over the instance id.
    FencedInstance,
    UnknownGroup,
    /// The group to describe exists, and the coordinator assigns its partitions.
    NotClassic,
    /// The group's account has filled its share of the memory for stored state.
    NoMemory,
}

impl ClassicRequest {
    /// Estimate of the heap bytes of the request's lists and opaque data.
    pub fn heap_bytes(&self) -> usize {
        match self {
            Self::Join(join) => join.profile.heap_bytes(),
            Self::Sync(sync) => sync.assignments.iter().map(MemberData::bytes).sum(),
            Self::Heartbeat(membership) => membership.member.bytes(),
            Self::Leave(members) => members.iter().map(MemberName::bytes).sum(),
            Self::Describe => 0,
        }
    }

    /// Checks the lists, and the texts that the coordinator stores. Texts that are only compared need no limit.
    ///
    /// # Errors
    /// The first rule that the request violates.
    pub fn check(&self) -> Result<(), &'static str> {
        if let Self::Leave(members) = self {
            // The coordinator may search all members for each name, within one step.
            require(members.len() <= GROUP_MEMBERS_MAX, "at most 1,000 members leave at once")?;
        }
        let Self::Join(Join { member, protocol_type, profile, .. }) = self else { return Ok(()) };
        require(profile.protocols.len() <= PROTOCOLS_MAX, "a member offers at most 32 protocols")?;
        let mut texts = [member, protocol_type, &profile.client_id, &profile.client_host]
            .into_iter()
            .chain(&profile.instance)
            .chain(profile.protocols.iter().map(|protocol| &protocol.name));
        require(
            texts.all(|text| text.len() <= GROUP_NAME_BYTES_MAX),
            "the ids of a member and the names of protocols have at most 249 bytes",
        )
    }
}

impl ClassicReply {
    /// Estimate of the reply's heap bytes.
    pub fn heap_bytes(&self) -> usize {
        match self {
            Self::Joined(joined) => joined.members.iter().map(MemberData::bytes).sum(),
            Self::Synced(synced) => synced.assignment.len(),
            Self::Left(results) => size_of_val(&results[..]),
            Self::Described(group) => group.members.iter().map(DescribedMember::bytes).sum(),
            Self::Alive | Self::Failed(_) => 0,
        }
    }
}

impl MemberProfile {
    /// Estimate of the profile's heap bytes. Its encoding is never larger.
    pub fn heap_bytes(&self) -> usize {
        let mut bytes = self.client_id.len() + self.client_host.len();
        bytes += self.instance.as_ref().map_or(0, String::len);
        for protocol in &self.protocols {
            bytes += size_of::<Protocol>() + protocol.name.len() + protocol.metadata.len();
        }
        bytes
    }

    /// The member's input for the protocol with this name, if it offers that.
    pub fn metadata(&self, protocol: &str) -> Option<&Opaque> {
        let offered = self.protocols.iter().find(|offered| offered.name == protocol)?;
        Some(&offered.metadata)
    }
}

impl MemberName {
    fn bytes(&self) -> usize {
        size_of::<Self>() + self.id.len() + self.instance.as_ref().map_or(0, String::len)
    }
}

impl MemberData {
    fn bytes(&self) -> usize {
        self.member.bytes() + self.data.len()
    }
}

impl DescribedMember {
    fn bytes(&self) -> usize {
        let texts = self.name.bytes() + self.client_id.len() + self.client_host.len();
        size_of::<Self>() + texts + self.metadata.len() + self.assignment.len()
    }
}
