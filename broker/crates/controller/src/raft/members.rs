//! The members of the group: voters and learners. While several voters are changing at once, there are two sets of
//! voters (joint consensus).

use corelog_base::codec::{DecodeError, fields, values, variants};

/// Upper limit on terms, indexes and ids. They increase by one at a time, so a higher value indicates corruption.
pub(super) const NUMBER_MAX: u64 = 1 << 62;

/// Upper limit on members in all roles. It is twice the number of brokers, because a voter is in two sets during a
/// change.
pub const MEMBERS_MAX: usize = 128;

/// A member's id, never 0. A member that has lost its log does not participate until it has a new snapshot.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ReplicaId(pub u64);

impl ReplicaId {
    /// Returns the id, or an error if it is out of range.
    pub fn checked(id: u64) -> Result<Self, DecodeError> {
        if (1..=NUMBER_MAX).contains(&id) { Ok(Self(id)) } else { Err(DecodeError) }
    }
}

/// The membership as of the entries so far. All lists are sorted.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Members {
    /// The voters. A majority of them is needed to elect a leader or to commit an entry. The list is empty only on a
    /// member that has not joined yet.
    pub voters: Vec<ReplicaId>,
    /// Learners receive all entries, but do not vote or count towards commits.
    pub learners: Vec<ReplicaId>,
    /// The voters from before the current change began. A majority of these voters is needed as well.
    pub voters_outgoing: Vec<ReplicaId>,
    /// Outgoing voters that will be learners.
    pub learners_next: Vec<ReplicaId>,
    /// Whether the leader leaves joint consensus automatically.
    pub auto_leave: bool,
}

/// One step of a membership change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MemberChange {
    /// Adds a voter, or promotes a learner.
    AddVoter(ReplicaId),
    /// Adds a learner, or demotes a voter.
    AddLearner(ReplicaId),
    Remove(ReplicaId),
}

impl Members {
    /// A group with only these voters.
    pub fn of_voters(voters: &[ReplicaId]) -> Self {
        let mut voters = voters.to_vec();
        voters.sort_unstable();
        voters.dedup();
        Self { voters, ..Self::default() }
    }

    /// True while two sets of voters are needed for each decision.
    pub fn is_joint(&self) -> bool {
        !self.voters_outgoing.is_empty()
    }

    /// True if this member votes in at least one set.
    pub fn is_voter(&self, id: ReplicaId) -> bool {
        self.voters.contains(&id) || self.voters_outgoing.contains(&id)
    }

    /// All members in any role, sorted, without duplicates.
    pub fn all(&self) -> Vec<ReplicaId> {
        let mut all = [&self.voters[..], &self.learners, &self.voters_outgoing].concat();
        all.sort_unstable();
        all.dedup();
        all
    }

    /// True if this member is the only voter.
    pub fn is_only_voter(&self, id: ReplicaId) -> bool {
        !self.is_joint() && self.voters == [id]
    }

    /// True if the group has no other member. Called in every step, so it does not allocate.
    pub fn is_alone(&self, id: ReplicaId) -> bool {
        self.is_only_voter(id) && self.learners.is_empty()
    }

    /// Returns false if this membership could not result from any committed change.
    pub fn is_valid(&self) -> bool {
        let lists = [&self.voters, &self.learners, &self.voters_outgoing, &self.learners_next];
        let are_sorted = lists.iter().all(|list| list.windows(2).all(|pair| pair[0] < pair[1]));
        let are_ids =
            lists.iter().all(|list| list.iter().all(|id| ReplicaId::checked(id.0).is_ok()));
        let are_few = lists.iter().map(|list| list.len()).sum::<usize>() <= MEMBERS_MAX;
        let are_apart = self.learners.iter().all(|id| !self.is_voter(*id));
        let are_next_outgoing = self
            .learners_next
            .iter()
            .all(|id| self.voters_outgoing.contains(id) && !self.voters.contains(id));
        let is_plain = !self.auto_leave && self.learners_next.is_empty();
        are_sorted
            && are_ids
            && are_few
            && are_apart
            && are_next_outgoing
            && !self.voters.is_empty()
            && (self.is_joint() || is_plain)
    }
}

values! {
    ReplicaId: |writer, id| writer.u64(id.0), |reader| Self::checked(reader.u64()?);
}

fields!(Members { voters, learners, voters_outgoing, learners_next, auto_leave } if Members::is_valid);

variants!(MemberChange {
    1 => AddVoter(id),
    2 => AddLearner(id),
    3 => Remove(id),
});
