//! Finds out whether this member has applied everything that the group has committed. It needs no write.
//!
//! The member asks all voters for their term, in a numbered *round*. The leader adds its commit index. If a quorum is in
//! the term of that leader, no later leader had committed anything when the round began. So the state is current as
//! soon as it has reached that index.
//!
//! This is Raft's ReadIndex (Ongaro 2014, section 6.4), with the quorum counted by the member that asks. That takes one
//! round trip instead of two, and the leader keeps no state for it.

use raft::StateRole;

use super::RaftNode;
use crate::raft::members::ReplicaId;
use crate::raft::message::{PeerBody, PeerMessage};
use crate::raft::output::Output;

/// The answers to the latest round. They count only within one term.
#[derive(Default)]
pub(super) struct ReadRound {
    number: u64,
    term: u64,
    /// Other members that have answered in `term`.
    answered_by: Vec<ReplicaId>,
    /// From the leader of `term`.
    index: Option<u64>,
}

/// How far a round has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadProgress {
    /// The leader or a quorum has not answered.
    NoQuorum,
    /// Committed entries are not applied here yet.
    Behind,
    /// All entries that were committed when the round began are applied.
    Current,
}

impl RaftNode {
    /// Begins a round, or repeats it for the voters that have not answered. `number` must differ from that of all earlier
    /// rounds, also those of earlier processes.
    pub fn ask_read_index(&mut self, number: u64) {
        let (me, term) = (self.config.id, self.raw.raft.term);
        if (self.read.number, self.read.term) != (number, term) {
            self.read = ReadRound { number, term, ..ReadRound::default() };
        }
        self.read.index = self.read.index.or(self.leader_read_index());
        // A candidate that has answered may lead by now.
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
            // The quorum is counted only afterwards, since the missing entries may change the members.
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

    /// Whether this member leads, and has not yet applied everything that it or an earlier leader has committed.
    pub fn is_leading_behind(&self) -> bool {
        self.leader_read_index().is_some_and(|index| self.applied() < index)
    }

    /// An index at or above every entry that was committed up to this term. `None` unless this member leads.
    fn leader_read_index(&self) -> Option<u64> {
        let raft = &self.raw.raft;
        // Until its first commit, a new leader knows only that all committed entries are in its log.
        let index =
            if raft.commit_to_current_term() { raft.raft_log.committed } else { self.last_index() };
        (raft.state == StateRole::Leader).then_some(index)
    }

    /// Answers at once, also while the disk hangs: the term in memory is at least that of every vote given.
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
