//! Handles a client's request to join a classic group. The client may be joining for the first time, rejoining in a
//! rebalance, or replacing an earlier member that has the same instance id.

use std::sync::Arc;

use corelog_api::Caller;
use corelog_api::kafka_group::classic::{
    ClassicError, ClassicReply, Join, JoinKind, Joined, MemberData, MemberName, MemberProfile,
};
use corelog_base::io::time::Nanos;
use corelog_protocol::message::GROUP_MEMBERS_MAX;

use super::{Classic, ClassicHandler, MEMBER_BYTES, Member, Phase, Step};

/// `Ok(None)` means that the request is parked.
type JoinResult = Result<Option<ClassicReply>, ClassicError>;

impl ClassicHandler<'_> {
    pub(super) fn join(&mut self, caller: Caller, join: Join) -> JoinResult {
        let session_ms = join.profile.session_timeout_ms;
        if session_ms == 0 || !self.cx.settings.allows_timeout(session_ms) {
            return Err(ClassicError::InvalidSessionTimeout);
        }
        if join.kind == JoinKind::Known && self.group.is_void() {
            return Err(ClassicError::UnknownMember);
        }
        let classic = &self.group.classic;
        if !self.group.members.is_empty() || !classic.is_compatible(&join) {
            return Err(ClassicError::InconsistentProtocol);
        }
        let is_reserved = classic.reserved_ids.contains_key(&*join.member);
        let instance = join.profile.instance.as_deref();
        if join.kind == JoinKind::Known && !(is_reserved && instance.is_none()) {
            let name = MemberName { id: join.member, instance: join.profile.instance.clone() };
            let id = classic.find(&name)?;
            return self.rejoin(caller, &id, join.profile);
        }
        if classic.members.contains_key(&*join.member) {
            // The random id collided with an existing one. The client will ask for another.
            return Err(ClassicError::UnknownMember);
        }
        match instance.and_then(|instance| classic.member_of_instance(instance)) {
            Some(previous) => self.replace(caller, &previous, join),
            None if join.kind == JoinKind::Reservation && instance.is_none() => self.reserve(join),
            None => self.add(caller, join),
        }
    }

    /// The reserved id is not durable. After a failover the client gets an unknown-member error and asks for a new id.
    fn reserve(&mut self, join: Join) -> JoinResult {
        self.check_room(None, &join.profile)?;
        if self.group.classic.reserved_ids.len() >= GROUP_MEMBERS_MAX {
            return Err(ClassicError::GroupFull);
        }
        if self.group.is_void() {
            self.shared().mark_used();
        }
        let session = Nanos::from_millis(join.profile.session_timeout_ms.into());
        self.group.classic.reserved_ids.insert(join.member.into(), self.cx.now.monotonic + session);
        Err(ClassicError::MemberIdRequired)
    }

    fn add(&mut self, caller: Caller, join: Join) -> JoinResult {
        self.check_room(None, &join.profile)?;
        if !self.group.classic.has_members() {
            self.shared().mark_used();
            self.group.classic.protocol_type = join.protocol_type;
        }
        let id: Arc<str> = join.member.into();
        let classic = &mut self.group.classic;
        classic.reserved_ids.remove(&id);
        classic.members.insert(Arc::clone(&id), Member::new(join.profile, true));
        if !classic.members.contains_key(&classic.leader) {
            classic.leader = Arc::clone(&id);
        }
        self.wait_for_more_members();
        self.park_join(caller, &id, "a member has joined")
    }

    fn rejoin(&mut self, caller: Caller, id: &str, mut profile: MemberProfile) -> JoinResult {
        let classic = &mut self.group.classic;
        let is_unchanged = classic.member(id).profile.protocols == profile.protocols;
        let has_missed_answer = match classic.phase {
            Phase::Completing => is_unchanged,
            // The leader rejoins when it wants to reassign, for example because a topic has gained partitions.
            Phase::Stable => is_unchanged && *classic.leader != *id,
            _ => false,
        };
        if has_missed_answer {
            classic.member(id).renew_session(self.cx.now.monotonic);
            return Ok(Some(ClassicReply::Joined(classic.joined(id))));
        }
        self.check_room(Some(id), &profile)?;
        let member = self.group.classic.member(id);
        // Old versions of the request have no instance id.
        profile.instance = member.profile.instance.take();
        member.profile = profile;
        self.park_join(caller, id, "a member has joined again")
    }

    /// Handles the restart of a static member. The member keeps its assignment, and its previous id is fenced.
    fn replace(&mut self, caller: Caller, previous: &str, join: Join) -> JoinResult {
        self.check_room(Some(previous), &join.profile)?;
        let id: Arc<str> = join.member.into();
        tracing::info!(
            group = &*self.group.name,
            member = &*id,
            previous,
            "replaced a member by one with the same instance id"
        );

        let classic = &mut self.group.classic;
        classic.set_step(previous, Step::Working, ClassicError::FencedInstance);
        let mut member = classic.members.remove(previous).ok_or(ClassicError::UnknownMember)?;
        member.profile = join.profile;
        member.renew_session(self.cx.now.monotonic);
        classic.members.insert(Arc::clone(&id), member);
        let is_leader = *classic.leader == *previous;
        if is_leader {
            classic.leader = Arc::clone(&id);
        }

        // If the protocol stays the same, the other members need not notice the restart.
        if classic.phase == Phase::Stable && classic.vote() == classic.protocol {
            let deadline = self.cx.now.monotonic + classic.rebalance_timeout();
            classic.member(&id).step = Step::MustSync { deadline };
            let replaced_leader = is_leader.then(|| previous.to_owned());
            let joined = Joined { replaced_leader, ..classic.joined(&id) };
            self.write_image();
            return Ok(Some(ClassicReply::Joined(joined)));
        }

        // Otherwise the group must rebalance. That is true even while a generation is completing, because the leader
        // may be assigning partitions to the member's previous id.
        let generation = classic.generation;
        let parked = self.park_join(caller, &id, "a static member has restarted");
        if self.group.classic.generation == generation {
            // Requests with the previous id now fail with a fencing error. Persist the replacement, so that the id
            // stays fenced after a failover.
            self.write_image();
        }
        parked
    }

    fn park_join(&mut self, caller: Caller, id: &str, reason: &'static str) -> JoinResult {
        self.begin_rebalance(reason);
        self.group.classic.set_step(id, Step::Joining(caller), ClassicError::RebalanceInProgress);
        self.continue_rebalance();
        Ok(None)
    }

    /// Checks a new member profile against the limits. `replaced` is the member whose current profile would be
    /// replaced.
    fn check_room(
        &mut self,
        replaced: Option<&str>,
        profile: &MemberProfile,
    ) -> Result<(), ClassicError> {
        let members = &self.group.classic.members;
        let replaced = replaced.and_then(|id| members.get(id));
        if replaced.is_some_and(|member| profile.heap_bytes() <= member.profile.heap_bytes()) {
            return Ok(());
        }
        let present: usize = members.values().map(|member| member.profile.heap_bytes()).sum();
        let freed = replaced.map_or(0, |member| member.profile.heap_bytes());
        if present - freed + profile.heap_bytes() > self.cx.classic_bytes_max
            || replaced.is_none() && members.len() >= GROUP_MEMBERS_MAX
        {
            return Err(ClassicError::GroupFull);
        }

        let added_bytes = profile.heap_bytes() - freed + replaced.map_or(MEMBER_BYTES, |_| 0);
        if self.shared().may_grow(added_bytes) { Ok(()) } else { Err(ClassicError::NoMemory) }
    }
}

impl Classic {
    /// Whether the client offers a protocol that all members offer. This check ensures that the members always have a
    /// protocol in common.
    fn is_compatible(&self, join: &Join) -> bool {
        let has_same_type = !self.has_members() || join.protocol_type == self.protocol_type;
        let mut offered = join.profile.protocols.iter();
        !join.protocol_type.is_empty()
            && has_same_type
            && offered.any(|protocol| self.is_offered_by_all(&protocol.name))
    }

    fn is_offered_by_all(&self, protocol: &str) -> bool {
        self.members.values().all(|member| member.profile.metadata(protocol).is_some())
    }

    /// Chooses the group's protocol. Each member votes for its favorite among the protocols that all members offer, and
    /// the leader's order of preference breaks a tie.
    pub(super) fn vote(&self) -> String {
        let Some(leader) = self.members.get(&self.leader) else { return String::new() };
        let offered = leader.profile.protocols.iter().map(|protocol| &*protocol.name);
        let common: Vec<&str> = offered.filter(|name| self.is_offered_by_all(name)).collect();
        let mut votes = vec![0_usize; common.len()];
        for member in self.members.values() {
            let mut preferences = member.profile.protocols.iter();
            let favorite = preferences
                .find_map(|protocol| common.iter().position(|name| *name == protocol.name));
            if let Some(index) = favorite {
                votes[index] += 1;
            }
        }
        // `max_by_key` returns the last of equal elements.
        let winner = common.into_iter().zip(votes).rev().max_by_key(|(_, votes)| *votes);
        winner.map(|(name, _)| name.to_owned()).unwrap_or_default()
    }

    /// Builds the join response that describes the current generation to a member.
    pub(super) fn joined(&self, id: &str) -> Joined {
        let mut members = Vec::new();
        if *self.leader == *id {
            for (id, member) in &self.members {
                let data = member.profile.metadata(&self.protocol).cloned().unwrap_or_default();
                members.push(MemberData { member: member.name(id), data });
            }
        }
        Joined {
            generation: self.generation,
            protocol_type: self.protocol_type.clone(),
            protocol: self.protocol.clone(),
            leader: self.leader.to_string(),
            members,
            replaced_leader: None,
        }
    }
}
