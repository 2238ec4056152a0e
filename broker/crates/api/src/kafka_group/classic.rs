//! Kafka's classic group protocol, in which one member assigns the work and the coordinator only relays opaque data.

use std::sync::Arc;

use corelog_protocol::message::{GROUP_MEMBERS_MAX, GROUP_NAME_BYTES_MAX};

use super::require;

/// Maximum number of protocols that one member offers.
pub const PROTOCOLS_MAX: usize = 32;

/// Data that only the members understand: a subscription or an assignment. Clones share the bytes.
pub type Opaque = Arc<[u8]>;

#[derive(Clone, Debug)]
pub enum ClassicRequest {
    /// The response is sent when the next generation begins, which may take minutes.
    Join(Join),
    /// The response is sent when the leader's assignments are committed.
    Sync(SyncAssignments),
    Heartbeat(Membership),
    Leave(Vec<MemberName>),
    Describe,
}

#[derive(Clone, Debug)]
pub struct Join {
    /// The member id. For a new member, the broker that the client is connected to generates the id.
    pub member: String,
    pub kind: JoinKind,
    /// The protocol type, such as `consumer` or `connect`. All members of a group have the same type.
    pub protocol_type: String,
    pub profile: MemberProfile,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum JoinKind {
    /// The client has sent its member id.
    Known,
    /// The client has no id, and joins with the generated one.
    New,
    /// The client has no id, and must rejoin with the generated one, so that a lost response leaves no orphaned member.
    Reservation,
}

/// The values that a member supplies when it joins.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MemberProfile {
    /// Identity of a static member, which survives restarts.
    pub instance: Option<String>,
    pub client_id: String,
    pub client_host: String,
    pub session_timeout_ms: u32,
    /// How long the member may take to rejoin, and then to request its assignment.
    pub rebalance_timeout_ms: u32,
    /// The protocols that the member supports, in order of preference.
    pub protocols: Vec<Protocol>,
}

/// An assignment strategy, with the member's input for it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Protocol {
    pub name: String,
    pub metadata: Opaque,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MemberName {
    /// The member id. Empty if an operator removes a static member by its instance id.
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
    /// If set, `protocol_type` and `protocol` must match the group's.
    pub protocol_type: Option<String>,
    pub protocol: Option<String>,
    /// The assignments of all members. They are ignored unless the sender is the group's leader.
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
    /// The result for each leaving member, in the order of the request.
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
    /// Set to the leader's previous id if the leader has restarted. The assignments remain valid, so the leader must
    /// not compute new ones.
    pub replaced_leader: Option<String>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Synced {
    pub protocol_type: String,
    pub protocol: String,
    pub assignment: Opaque,
}

/// The description of a classic group. Protocol, subscriptions and assignments are empty unless the group is stable.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Description {
    /// Kafka's name for the state, such as `PreparingRebalance`.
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

/// Why a classic group rejected a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClassicError {
    /// The member's generation is not the group's.
    IllegalGeneration,
    /// The member shares no protocol with the group, or the coordinator assigns this group's partitions.
    InconsistentProtocol,
    UnknownMember,
    InvalidSessionTimeout,
    /// The member must rejoin.
    RebalanceInProgress,
    /// The generated id is reserved. See [`JoinKind::Reservation`].
    MemberIdRequired,
    /// The group would have too many members, or too much opaque data.
    GroupFull,
    /// A newer member has taken over the instance id.
    FencedInstance,
    UnknownGroup,
    /// The group exists, but its partitions are assigned by the coordinator.
    NotClassic,
    /// The group's account has used up its share of the memory for stored state.
    NoMemory,
}

impl ClassicRequest {
    /// Estimates the heap bytes of the request's lists and opaque data.
    pub fn heap_bytes(&self) -> usize {
        match self {
            Self::Join(join) => join.profile.heap_bytes(),
            Self::Sync(sync) => sync.assignments.iter().map(MemberData::bytes).sum(),
            Self::Heartbeat(membership) => membership.member.bytes(),
            Self::Leave(members) => members.iter().map(MemberName::bytes).sum(),
            Self::Describe => 0,
        }
    }

    /// Checks the lists, and the strings that the coordinator stores. Strings that are only compared need no limit.
    ///
    /// # Errors
    /// The first rule that the request violates.
    pub fn check(&self) -> Result<(), &'static str> {
        if let Self::Leave(members) = self {
            // The coordinator may scan all members for each name, all within one step.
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
    /// Estimates the reply's heap bytes.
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
    /// Estimates the profile's heap bytes. Its encoded size is never larger.
    pub fn heap_bytes(&self) -> usize {
        let mut bytes = self.client_id.len() + self.client_host.len();
        bytes += self.instance.as_ref().map_or(0, String::len);
        for protocol in &self.protocols {
            bytes += size_of::<Protocol>() + protocol.name.len() + protocol.metadata.len();
        }
        bytes
    }

    /// The member's input for the named protocol, if it offers that protocol.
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
