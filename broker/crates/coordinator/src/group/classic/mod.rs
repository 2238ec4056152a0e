//! Groups that use Kafka's classic protocol, in which one member, the group leader, assigns the work. The coordinator
//! only collects the members and relays their opaque data, so the same rules serve consumers, Connect and any other
//! protocol type.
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
//! A join or sync request is parked until the other members have done their part.
//!
//! | To read about | see |
//! | --- | --- |
//! | joining, and static members | `join` |
//! | the phases of a rebalance, and all deadlines | `rebalance` |
//! | sync, heartbeat, commit and leave | `session` |
//! | what survives a failover | `image` |
//! | descriptions, and the data of the protocol type `consumer` | `describe`, `consumer_data` |
//!
//! A closed connection changes nothing here, because Kafka clients reconnect at will.
//! A parked request is canceled with its connection, but its member still counts as joined.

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

/// The estimated heap usage per member and per reserved id, in bytes and including map nodes. The estimate for a member
/// excludes its profile and assignment.
const MEMBER_BYTES: usize = 768;
const RESERVED_ID_BYTES: usize = 320;

/// The part of a group's state that belongs to the classic protocol. This part has no members while the group uses
/// server-side assignment.
#[derive(Debug, Default)]
pub struct Classic {
    /// The members' protocol type, which is kept after the last member leaves. Empty if the group is not classic.
    protocol_type: String,
    /// The latest generation that has begun, with its protocol and its leader.
    generation: i32,
    protocol: String,
    leader: Arc<str>,
    phase: Phase,
    members: BTreeMap<Arc<str>, Member>,
    /// Member ids that have been issued to clients but not yet used in a join, each with its expiry time.
    reserved_ids: BTreeMap<Arc<str>, Monotonic>,
    /// The time at which the group left the stable or empty state. `None` while the group is in either state.
    unstable_since: Option<Monotonic>,
    /// A lower bound on all deadlines, or `None` if the group has none.
    deadline_min: Option<Monotonic>,
    /// Responses to parked requests, held until the coordinator collects them.
    answers: Vec<Answer>,
    /// The parts of the serialized state that replay has read so far.
    partial_image: Vec<u8>,
    /// Estimated heap usage of `members` in bytes, excluding their assignments.
    members_bytes: usize,
    /// The size of the latest assignments. A rebalance drops the assignments but keeps this much memory reserved for
    /// the next assignments.
    assignments_bytes: usize,
    /// A cache of each partition's owner, kept while a tool is paging through the group's offsets.
    owners: Option<Owners>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Phase {
    #[default]
    Empty,
    /// The first rebalance is waiting for more members. Each new member extends `until`, up to `limit`.
    Gathering {
        until: Monotonic,
        limit: Monotonic,
    },
    /// Waiting for all members to rejoin.
    Preparing {
        deadline: Monotonic,
    },
    /// No member joined within the rebalance timeout, and only static members are left. Their sessions are no longer
    /// renewed. Replay also uses this variant for any phase that waits for joins, because the other variants need
    /// deadlines, which are not known during replay.
    Overdue,
    /// A generation has begun and is waiting for its leader's assignments.
    Completing,
    Stable,
}

#[derive(Debug)]
struct Member {
    profile: MemberProfile,
    /// The member's assignment. It is empty from the start of a generation until the group leader sends the
    /// assignments.
    assignment: Opaque,
    step: Step,
    /// The time at which the member's session expires. This deadline is ignored while the member has a parked request,
    /// because its connection cannot carry heartbeats then.
    session_deadline: Monotonic,
    /// The member is not in any generation yet, and therefore not in the serialized state.
    is_new: bool,
}

/// Where a member is in a rebalance.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    /// The member is working, or has yet to rejoin.
    Working,
    /// The member's join request is parked until the current phase ends. The phase has its own deadline.
    Joining(Caller),
    /// The member must ask for its assignment before the deadline. Otherwise it is removed, even if it sends
    /// heartbeats.
    MustSync { deadline: Monotonic },
    /// The member's sync request is parked until the group leader sends the assignments or misses its deadline for
    /// doing so.
    Syncing(Caller),
}

/// The result of a parked request. It must not be sent until the journal is committed.
#[derive(Debug)]
pub struct Answer {
    pub caller: Caller,
    pub reply: ClassicReply,
}

/// Borrows everything that a request for one classic group may change.
pub struct ClassicHandler<'a> {
    group: &'a mut Group,
    journal: &'a mut Journal,
    cx: &'a Context<'a>,
}

impl Classic {
    /// Whether the group's most recent members used the classic protocol.
    pub fn is_in_use(&self) -> bool {
        !self.protocol_type.is_empty()
    }

    pub fn has_members(&self) -> bool {
        !self.members.is_empty()
    }

    pub fn member_count(&self) -> usize {
        self.members.len()
    }

    /// Estimated heap usage in bytes.
    pub fn bytes(&self) -> usize {
        let reserved_bytes = self.reserved_ids.len() * RESERVED_ID_BYTES;
        let owners_bytes = self.owners.as_ref().map_or(0, Owners::bytes);
        let members_bytes = self.members_bytes + self.assignments_bytes;
        members_bytes + reserved_bytes + owners_bytes + self.partial_image.len()
    }

    /// The earliest time at which [`ClassicHandler::expire`] may have work to do.
    pub fn deadline_min(&self) -> Option<Monotonic> {
        self.deadline_min
    }

    /// Called when the empty group gains a member that uses server-side assignment. The generation number is kept so
    /// that it never repeats.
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

    /// Finds a member. If an instance id is given, the member must be the latest one that joined with that instance id.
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

    /// Moves a member to its next step. If the member has a parked request, that request fails with `error`.
    fn set_step(&mut self, id: &str, step: Step, error: ClassicError) {
        let previous = std::mem::replace(&mut self.member(id).step, step);
        self.fail_parked(previous, error);
    }

    fn fail_parked(&mut self, step: Step, error: ClassicError) {
        if let Some(caller) = step.caller() {
            self.answers.push(Answer { caller, reply: ClassicReply::Failed(error) });
        }
    }

    /// Recomputes the derived values by scanning all members. Must be called after every change except a session
    /// renewal.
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

    /// When the member will be removed unless it acts first.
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
    /// Handles a request, and returns `None` if it is parked. For a parked request, `caller` receives exactly one
    /// [`Answer`]. That answer may already exist by the time this call returns.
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

    /// The handler for the logic that all kinds of groups share.
    fn shared(&mut self) -> GroupHandler<'_> {
        GroupHandler { group: self.group, journal: self.journal, cx: self.cx }
    }
}
