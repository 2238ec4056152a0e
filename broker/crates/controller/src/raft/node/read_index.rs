//! Determines, without writing to the log, whether this member has applied everything that the group has committed.
//!
//! The member asks all voters for their term in a numbered round, and the leader also returns its commit index. If a
//! quorum is in that leader's term, then no later leader had committed anything when the round began, so this member's
//! state is current once the member has applied that index.
//!
//! This is Raft's ReadIndex (Ongaro 2014, section 6.4), except that the requesting member counts the quorum. That takes
//! one round trip instead of two, and the leader keeps no state for it.

use raft::StateRole;

use super::RaftNode;
use crate::raft::members::ReplicaId;
use crate::raft::message::{PeerBody, PeerMessage};
use crate::raft::output::Output;

/// The replies in the latest round. They are valid only within one term.
#[derive(Default)]
pub(super) struct ReadRound {
    number: u64,
    term: u64,
    /// Other members that have replied in `term`.
    answered_by: Vec<ReplicaId>,
    /// The read index reported by the leader of `term`.
    index: Option<u64>,
}

/// The progress of a round.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadProgress {
    /// Still waiting for a reply from the leader or from a quorum.
    NoQuorum,
    /// Some committed entries have not been applied here yet.
    Behind,
    /// All entries that were committed when the round began are applied.
    Current,
}

impl RaftNode {
    /// Starts a round, or retries it for the voters that have not replied. `number` must not have been used for any
    /// earlier round, even by an earlier process.
    pub fn ask_read_index(&mut self, number: u64) {
        let (me, term) = (self.config.id, self.raw.raft.term);
        if (self.read.number, self.read.term) != (number, term) {
            self.read = ReadRound { number, term, ..ReadRound::default() };
        }
        self.read.index = self.read.index.or(self.leader_read_index());
        // Until the leader has replied, ask all voters again, because a candidate that already replied may have become
        // the leader since.
        let is_wanted =
            |voter: &ReplicaId| self.read.index.is_none() || !self.read.answered_by.contains(voter);
        for to in self.members.all() {
            if to != me && self.members.is_voter(to) && is_wanted(&to) {
                let body = PeerBody::ReadIndex { round: number };
                self.outputs.push_back(Output::Send(PeerMessage { from: me, to, term, body }));
            }
        }
    }

    /// The progress of the latest round. Valid once all outputs are polled.
    pub fn read_progress(&self) -> ReadProgress {
        let is_quorum_of = |voters: &[ReplicaId]| {
            let agrees = |voter: &&ReplicaId| {
                **voter == self.config.id || self.read.answered_by.contains(voter)
            };
            voters.is_empty() || 2 * voters.iter().filter(agrees).count() > voters.len()
        };
        match self.read.index {
            None => ReadProgress::NoQuorum,
            // Check the applied index before counting the quorum, because the entries that are not applied yet may
            // change the membership.
            Some(index) if self.applied() < index => ReadProgress::Behind,
            Some(_)
                if is_quorum_of(&self.members.voters)
                    && is_quorum_of(&self.members.voters_outgoing) =>
            {
                ReadProgress::Current
            }
            Some(_) => ReadProgress::NoQuorum,
        }
    }

    /// True if this member is the leader and still has to apply entries that it or an earlier leader has committed.
    pub fn is_leading_behind(&self) -> bool {
        self.leader_read_index().is_some_and(|index| self.applied() < index)
    }

    /// Returns an upper bound on the index of any entry committed in this term or earlier, or `None` if this member is
    /// not the leader.
    fn leader_read_index(&self) -> Option<u64> {
        let raft = &self.raw.raft;
        // Until its first commit, a new leader knows only that all committed entries are in its log.
        let index =
            if raft.commit_to_current_term() { raft.raft_log.committed } else { self.last_index() };
        (raft.state == StateRole::Leader).then_some(index)
    }

    /// Replies to a read index request immediately, even if the disk hangs. That is safe because the in-memory term is
    /// at least as high as the term of any vote that this member has cast.
    pub(super) fn on_read_index(&mut self, from: ReplicaId, round: u64) {
        let term = self.raw.raft.term;
        if term > 0 {
            let body =
                PeerBody::ReadIndexReply { round, index: self.leader_read_index().unwrap_or(0) };
            self.outputs.push_back(Output::Send(PeerMessage {
                from: self.config.id,
                to: from,
                term,
                body,
            }));
        }
    }

    pub(super) fn on_read_index_reply(
        &mut self,
        from: ReplicaId,
        term: u64,
        round: u64,
        index: u64,
    ) {
        let read = &mut self.read;
        if (read.number, read.term) != (round, term) || !self.members.is_voter(from) {
            return;
        }
        if !read.answered_by.contains(&from) {
            read.answered_by.push(from);
        }
        read.index = read.index.or((index > 0).then_some(index));
    }
}
