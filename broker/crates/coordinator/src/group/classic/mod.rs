//! Groups with Kafka's classic protocol. One member, the *leader*, assigns the work. The coordinator only gathers the
//! members and passes their opaque data on, so the same rules serve consumers, Connect and any other protocol type.
//!
//! ```text
//!          first join           delay over              leader's assignments
//! Empty ──────────────▶ Gathering ────────▶ Completing ─────────────────────▶ Stable
//!   ▲                                        ▲    │                             │
//!   │              all have joined, or the   │    │ a member joins,             │
//!   │              rebalance timeout is over │    ▼ changes or is removed       │
//!   └─────────────── no member is left ───── Preparing ◀────────────────────────┘
//! ```
//!
//! | Word | Meaning |
//! | --- | --- |
//! | generation | A numbered set of members with one leader and one protocol. |
//! | parked | A join or sync request whose answer waits for other members. |
//! | reserved id | A member id that a client has been told, and has not joined with yet. |
//! | image | The durable state of a classic group, written as a whole. |
//!
//! | To read about | see |
//! | --- | --- |
//! | joining, and static members | `join` |
//! | the phases of a rebalance, and all deadlines | `rebalance` |
//! | sync, heartbeat, commit and leave | `session` |
//! | what survives a failover | `image` |
//! | descriptions, and the data of the protocol type `consumer` | `describe`, `consumer_data` |
//!
//! A closed connection changes nothing here: Kafka's clients reconnect at will.

mod consumer_data;
mod describe;
mod image;
mod join;
mod rebalance;
mod session;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use corelog_api::Caller;
use corelog_api::kafka_group::classic::{
    ClassicError, ClassicReply, ClassicRequest, MemberName, MemberProfile, Opaque,
};
use corelog_base::io::time::{Monotonic, Nanos};
use describe::Owners;
pub use image::ClassicRecord;

use super::handler::GroupHandler;
use super::state::Group;
use super::{Context, Journal};

/// Estimates of heap bytes, with the nodes of maps. The first is without the member's profile and assignment.
const MEMBER_BYTES: usize = 768;
const RESERVED_ID_BYTES: usize = 320;

/// The classic part of a group. It has no members while the coordinator assigns the group's partitions.
#[derive(Debug, Default)]
pub struct Classic {
    /// Stays when the last member has gone. Empty: the group is not classic.
    protocol_type: String,
    /// The latest generation that has begun, with its protocol and its leader.
    generation: i32,
    protocol: String,
    leader: Arc<str>,
    phase: Phase,
    members: BTreeMap<Arc<str>, Member>,
    /// Each with the time at which it expires.
    reserved_ids: BTreeMap<Arc<str>, Monotonic>,
    /// When the group was last stable or empty. `None` while it is stable or empty.
    unstable_since: Option<Monotonic>,
    /// Lower bound of all deadlines. `None`: the group has no deadline.
    deadline_min: Option<Monotonic>,
    /// Answers to parked requests, until the coordinator collects them.
    answers: Vec<Answer>,
    /// The parts of an image that the replay has read so far.
    partial_image: Vec<u8>,
    /// Estimate of the heap bytes of `members`, without their assignments.
    members_bytes: usize,
    /// Size of the latest assignments. A rebalance drops them, and keeps their room for the next ones.
    assignments_bytes: usize,
    /// Set while a tool reads the pages of the group's offsets.
    owners: Option<Owners>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Phase {
    #[default]
    Empty,
    /// The first rebalance waits for more members. Each new one moves `until`, up to `limit`.
    Gathering {
        until: Monotonic,
        limit: Monotonic,
    },
    /// Waits until all members have joined again.
    Preparing {
        deadline: Monotonic,
    },
    /// No member has joined in time, and only static ones are left. Their sessions are no longer renewed.
    /// During the replay, this stands for every phase that waits for joins, since none has a deadline yet.
    Overdue,
    /// A generation has begun, and waits for its leader's assignments.
    Completing,
    Stable,
}

#[derive(Debug)]
struct Member {
    profile: MemberProfile,
    /// Empty from the beginning of a generation until its leader has assigned.
    assignment: Opaque,
    step: Step,
    /// Does not apply while a request of the member is parked, since its connection can carry no heartbeat then.
    session_deadline: Monotonic,
    /// The member is in no generation yet, and so in no image.
    is_new: bool,
}

/// Where a member is in a rebalance.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    /// The member works, or has yet to join again.
    Working,
    /// Parked until the phase ends, which has a deadline.
    Joining(Caller),
    /// The member is removed unless it asks for its assignment in time, even if it sends heartbeats.
    MustSync { deadline: Monotonic },
    /// Parked until the leader assigns, or misses its own deadline.
    Syncing(Caller),
}

/// The result of a parked request. It may be sent only once the journal is committed.
#[derive(Debug)]
pub struct Answer {
    pub caller: Caller,
    pub reply: ClassicReply,
}

/// Borrows what a request about one classic group may change.
pub struct ClassicHandler<'a> {
    group: &'a mut Group,
    journal: &'a mut Journal,
    cx: &'a Context<'a>,
}

impl Classic {
    /// Whether the group's latest members were classic ones.
    pub fn is_in_use(&self) -> bool {
        !self.protocol_type.is_empty()
    }

    pub fn has_members(&self) -> bool {
        !self.members.is_empty()
    }

    pub fn member_count(&self) -> usize {
        self.members.len()
    }

    /// Estimate of the heap bytes.
    pub fn bytes(&self) -> usize {
        let reserved_bytes = self.reserved_ids.len() * RESERVED_ID_BYTES;
        let owners_bytes = self.owners.as_ref().map_or(0, Owners::bytes);
        let members_bytes = self.members_bytes + self.assignments_bytes;
        members_bytes + reserved_bytes + owners_bytes + self.partial_image.len()
    }

    /// When [`ClassicHandler::expire`] may have work.
    pub fn deadline_min(&self) -> Option<Monotonic> {
        self.deadline_min
    }

    /// The empty group has got a member whose partitions the coordinator assigns. The generation stays, so none repeats.
    pub fn on_kind_changed(&mut self) {
        self.protocol_type = String::new();
    }

    pub fn take_answers(&mut self) -> Vec<Answer> {
        std::mem::take(&mut self.answers)
    }

    /// The callers of all parked requests.
    pub fn parked(&self) -> impl Iterator<Item = Caller> {
        self.members.values().filter_map(|member| member.step.caller())
    }

    /// Finds a member. With an instance id, the member must be that instance's latest.
    fn find(&self, name: &MemberName) -> Result<Arc<str>, ClassicError> {
        if let Some((id, member)) = self.members.get_key_value(&*name.id)
            && (name.instance.is_none() || name.instance == member.profile.instance)
        {
            return Ok(Arc::clone(id));
        }
        match name.instance.as_deref().and_then(|instance| self.member_of_instance(instance)) {
            Some(_) => Err(ClassicError::FencedInstance),
            None => Err(ClassicError::UnknownMember),
        }
    }

    fn member_of_instance(&self, instance: &str) -> Option<Arc<str>> {
        let mut members = self.members.iter();
        let (id, _) =
            members.find(|(_, member)| member.profile.instance.as_deref() == Some(instance))?;
        Some(Arc::clone(id))
    }

    fn member(&mut self, id: &str) -> &mut Member {
        self.members.get_mut(id).expect("the request has found or added the member")
    }

    /// Moves a member to its next step. A request that it has parked fails with `error`.
    fn set_step(&mut self, id: &str, step: Step, error: ClassicError) {
        let previous = std::mem::replace(&mut self.member(id).step, step);
        self.fail_parked(previous, error);
    }

    fn fail_parked(&mut self, step: Step, error: ClassicError) {
        if let Some(caller) = step.caller() {
            self.answers.push(Answer { caller, reply: ClassicReply::Failed(error) });
        }
    }

    /// Walks all members. Must follow each change other than the renewal of a session.
    fn recount(&mut self) {
        self.forget_owners();
        let members = self.members.values();
        self.members_bytes = members.clone().map(Member::bytes).sum();

        let assigned: usize = members.clone().map(|member| member.assignment.len()).sum();
        self.assignments_bytes = match self.phase {
            Phase::Empty | Phase::Stable => assigned,
            _ => assigned.max(self.assignments_bytes),
        };

        self.deadline_min = members
            .filter_map(Member::deadline)
            .chain(self.reserved_ids.values().copied())
            .chain(self.phase.deadline())
            .min();
    }
}

impl Phase {
    fn deadline(self) -> Option<Monotonic> {
        match self {
            Self::Gathering { until: deadline, .. } | Self::Preparing { deadline } => {
                Some(deadline)
            }
            Self::Empty | Self::Overdue | Self::Completing | Self::Stable => None,
        }
    }

    /// Whether the group waits for members to join.
    fn awaits_joins(self) -> bool {
        matches!(self, Self::Gathering { .. } | Self::Preparing { .. } | Self::Overdue)
    }
}

impl Member {
    fn new(profile: MemberProfile, is_new: bool) -> Self {
        let (assignment, session_deadline) = Default::default();
        Self { profile, assignment, step: Step::Working, session_deadline, is_new }
    }

    fn session_timeout(&self) -> Nanos {
        Nanos::from_millis(self.profile.session_timeout_ms.into())
    }

    fn renew_session(&mut self, now: Monotonic) {
        self.session_deadline = now + self.session_timeout();
    }

    /// When the member is removed, unless it acts.
    fn deadline(&self) -> Option<Monotonic> {
        match self.step {
            Step::Working => Some(self.session_deadline),
            Step::MustSync { deadline } => Some(deadline.min(self.session_deadline)),
            Step::Joining(_) | Step::Syncing(_) => None,
        }
    }

    fn has_joined(&self) -> bool {
        matches!(self.step, Step::Joining(_))
    }

    fn name(&self, id: &str) -> MemberName {
        MemberName { id: id.into(), instance: self.profile.instance.clone() }
    }

    fn bytes(&self) -> usize {
        MEMBER_BYTES + self.profile.heap_bytes()
    }
}

impl Step {
    fn caller(self) -> Option<Caller> {
        match self {
            Self::Joining(caller) | Self::Syncing(caller) => Some(caller),
            Self::Working | Self::MustSync { .. } => None,
        }
    }
}

impl GroupHandler<'_> {
    pub fn classic(&mut self) -> ClassicHandler<'_> {
        ClassicHandler { group: self.group, journal: self.journal, cx: self.cx }
    }
}

impl ClassicHandler<'_> {
    /// Returns `None` if the request is parked. Its caller then gets exactly one [`Answer`], perhaps from this call.
    pub fn handle(&mut self, caller: Caller, request: ClassicRequest) -> Option<ClassicReply> {
        let result = match request {
            ClassicRequest::Heartbeat(membership) => {
                let result = self.heartbeat(&membership);
                return Some(result.map_or_else(ClassicReply::Failed, |()| ClassicReply::Alive));
            }
            ClassicRequest::Join(join) => self.join(caller, join),
            ClassicRequest::Sync(sync) => self.sync(caller, sync),
            ClassicRequest::Leave(members) => {
                let results = members.iter().map(|member| self.leave(member)).collect();
                self.continue_rebalance();
                Ok(Some(ClassicReply::Left(results)))
            }
            ClassicRequest::Describe => self
                .group
                .describe_classic(self.cx)
                .map(|group| Some(ClassicReply::Described(group))),
        };
        self.group.classic.recount();
        result.unwrap_or_else(|error| Some(ClassicReply::Failed(error)))
    }

    /// The handler for what all kinds of groups share.
    fn shared(&mut self) -> GroupHandler<'_> {
        GroupHandler { group: self.group, journal: self.journal, cx: self.cx }
    }
}
