//! The phases of a classic rebalance, and the deadlines that keep an unresponsive member from holding up its group.
//!
//! | A member that | is removed |
//! | --- | --- |
//! | has a reserved id | after its session timeout |
//! | sends no heartbeat | after its session timeout, unless it has a parked request |
//! | does not rejoin | after the rebalance timeout; a static member stays in the next generation |
//! | does not ask for its assignment | after the rebalance timeout |
//!
//! A group's rebalance timeout is the longest rebalance timeout among its members.

use std::sync::Arc;

use corelog_api::kafka_group::classic::{ClassicError, ClassicReply, Opaque};
use corelog_base::invariant;
use corelog_base::io::time::{Monotonic, Nanos};

use super::{Answer, Classic, ClassicHandler, ClassicRecord, Member, Phase, Step};
use crate::group::record::Record;
use crate::group::setbacks::Removal;

impl Classic {
    /// Finishes replay. `start` is the time by which the members should have found their new coordinator.
    pub fn start(&mut self, now: Monotonic, start: Monotonic) {
        let deadline = start + self.rebalance_timeout();
        for member in self.members.values_mut() {
            member.renew_session(start);
            if self.phase == Phase::Completing {
                member.step = Step::MustSync { deadline };
            }
        }
        if self.phase.awaits_joins() {
            self.phase = Phase::Preparing { deadline };
        }
        self.unstable_since = (!matches!(self.phase, Phase::Empty | Phase::Stable)).then_some(now);
        self.partial_image = Vec::new();
        self.recount();
    }

    pub(super) fn rebalance_timeout(&self) -> Nanos {
        let timeouts = self.members.values().map(|member| member.profile.rebalance_timeout_ms);
        Nanos::from_millis(timeouts.max().unwrap_or(0).into())
    }

    fn ids_where(&self, is_wanted: impl Fn(&Member) -> bool) -> Vec<Arc<str>> {
        let wanted = self.members.iter().filter(|(_, member)| is_wanted(member));
        wanted.map(|(id, _)| Arc::clone(id)).collect()
    }
}

impl ClassicHandler<'_> {
    /// Acts on the deadlines that have passed.
    pub fn expire(&mut self) {
        let now = self.cx.now.monotonic;
        let classic = &mut self.group.classic;
        if classic.deadline_min.is_none_or(|deadline| deadline > now) {
            return;
        }
        classic.reserved_ids.retain(|_, deadline| *deadline > now);
        let is_expired =
            |member: &Member| member.deadline().is_some_and(|deadline| deadline <= now);
        for id in classic.ids_where(is_expired) {
            let is_session_over = self.group.classic.member(&id).session_deadline <= now;
            self.remove(
                id,
                if is_session_over { Removal::SessionTimeout } else { Removal::NotSynced },
            );
        }
        self.continue_rebalance();
        self.group.classic.recount();
    }

    /// Removes the member with this id or instance id on behalf of an operator. Returns false if there is no such
    /// member.
    pub fn remove_by_name(&mut self, name: &str) -> bool {
        let classic = &self.group.classic;
        let by_id = classic.members.get_key_value(name).map(|(id, _)| Arc::clone(id));
        let Some(id) = by_id.or_else(|| classic.member_of_instance(name)) else { return false };
        self.remove(id, Removal::ByOperator);
        self.continue_rebalance();
        self.group.classic.recount();
        true
    }

    /// Called when replay has skipped lost records, so the restored state may be stale. All members must rejoin with
    /// new ids.
    pub fn recover_from_loss(&mut self) {
        for id in self.group.classic.ids_where(|_| true) {
            self.remove(id, Removal::StateLost);
        }
        self.continue_rebalance();
        self.group.classic.recount();
    }

    /// Removes a member and begins a rebalance. The caller must then call [`Self::continue_rebalance`].
    pub(super) fn remove(&mut self, id: Arc<str>, removal: Removal) {
        let Some(member) = self.group.classic.members.remove(&id) else { return };
        let reason = removal.reason();
        tracing::info!(group = &*self.group.name, member = &*id, reason, "removed a member");
        self.group.classic.fail_parked(member.step, ClassicError::UnknownMember);
        // Update the group's last-used time before journaling the removal. In the other order, a crash between the two
        // records could leave an empty group with an old last-used time, and the group's offsets would expire
        // immediately.
        self.shared().mark_used();
        if !member.is_new {
            self.journal.push(&self.group.name, Record::Classic(ClassicRecord::MemberRemoved(id)));
        }
        self.begin_rebalance("a member was removed");
    }

    /// Called when a member was added. If the group was empty, more members are probably starting, so the group waits
    /// in order to cover them all with one rebalance.
    pub(super) fn wait_for_more_members(&mut self) {
        let now = self.cx.now.monotonic;
        let delay = Nanos::from_millis(self.cx.settings.first_rebalance_delay_ms.into());
        let classic = &mut self.group.classic;
        let limit = match classic.phase {
            Phase::Empty => now + classic.rebalance_timeout(),
            Phase::Gathering { limit, .. } => limit,
            _ => return,
        };
        classic.phase = Phase::Gathering { until: limit.min(now + delay), limit };
        classic.unstable_since.get_or_insert(now);
    }

    /// Asks all members to rejoin, unless a rebalance is already waiting for them.
    pub(super) fn begin_rebalance(&mut self, reason: &'static str) {
        let now = self.cx.now.monotonic;
        let classic = &mut self.group.classic;
        if classic.phase.awaits_joins() {
            return;
        }
        let generation = classic.generation;
        tracing::info!(group = &*self.group.name, generation, reason, "began a rebalance");
        classic.phase = Phase::Preparing { deadline: now + classic.rebalance_timeout() };
        classic.unstable_since.get_or_insert(now);
        for id in classic.ids_where(|member| member.step != Step::Working) {
            let member = classic.member(&id);
            if member.step.caller().is_some() {
                member.renew_session(now);
            }
            classic.set_step(&id, Step::Working, ClassicError::RebalanceInProgress);
        }
    }

    /// Begins the next generation if the group has waited long enough.
    pub(super) fn continue_rebalance(&mut self) {
        let now = self.cx.now.monotonic;
        let classic = &self.group.classic;
        let is_over = match classic.phase {
            Phase::Empty | Phase::Completing | Phase::Stable => false,
            _ if classic.members.is_empty() => true,
            Phase::Gathering { until, .. } => until <= now,
            // Wait for clients with reserved ids, because they are about to join and would immediately trigger another
            // rebalance.
            Phase::Preparing { deadline } => {
                deadline <= now
                    || classic.reserved_ids.is_empty()
                        && classic.members.values().all(Member::has_joined)
            }
            Phase::Overdue => true,
        };
        if !is_over {
            return;
        }

        // A static member may be restarting, so it is removed only when its session times out.
        let is_late = |member: &Member| !member.has_joined() && member.profile.instance.is_none();
        for id in classic.ids_where(is_late) {
            self.remove(id, Removal::NotRejoined);
        }

        // The leader computes the assignments, so it must be a member that has joined.
        let classic = &mut self.group.classic;
        if !classic.members.get(&classic.leader).is_some_and(Member::has_joined) {
            match classic.ids_where(Member::has_joined).into_iter().next() {
                Some(id) => classic.leader = id,
                None if classic.members.is_empty() => classic.leader = Arc::default(),
                None => {
                    classic.phase = Phase::Overdue;
                    return;
                }
            }
        }
        self.begin_generation();
    }

    /// Begins the next generation. The responses are held until the group's state is committed, so no later coordinator
    /// can reuse this generation for other members.
    fn begin_generation(&mut self) {
        let now = self.cx.now.monotonic;
        let classic = &mut self.group.classic;
        // Generations are only compared for equality, so they can wrap around after 2^31.
        classic.generation = classic.generation.checked_add(1).unwrap_or(1);
        classic.protocol = classic.vote();
        if classic.has_members() {
            invariant!(classic.members.get(&classic.leader).is_some_and(Member::has_joined));
            classic.phase = Phase::Completing;
        } else {
            classic.phase = Phase::Empty;
            classic.unstable_since = None;
        }

        let deadline = now + classic.rebalance_timeout();
        for id in classic.ids_where(|_| true) {
            let member = classic.member(&id);
            member.assignment = Opaque::default();
            member.is_new = false;
            let step = std::mem::replace(&mut member.step, Step::MustSync { deadline });
            if let Step::Joining(caller) = step {
                member.renew_session(now);
                let reply = ClassicReply::Joined(classic.joined(&id));
                classic.answers.push(Answer { caller, reply });
            }
        }

        tracing::info!(
            group = &*self.group.name,
            generation = classic.generation,
            members = classic.members.len(),
            protocol = classic.protocol,
            "began a generation"
        );
        self.write_image();
    }
}
