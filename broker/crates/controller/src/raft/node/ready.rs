//! Processes the `raft` crate's `Ready` values: writes the records first, then releases the messages that depend on
//! them.

use corelog_base::planted::{Bug, is_planted};
use raft::StateRole;
use raft::eraftpb::{Entry, Message, MessageType};

use super::{InFlight, RaftNode};
use crate::raft::convert;
use crate::raft::entry::{LogEntry, Payload, Snapshot};
use crate::raft::members::{MemberChange, ReplicaId};
use crate::raft::message::{PeerBody, PeerMessage};
use crate::raft::output::{Output, Role, Status};
use crate::raft::record::Record;

impl RaftNode {
    /// Processes everything that the crate has ready, and everything that became durable.
    pub(super) fn pump(&mut self) {
        self.has_proposed = false;
        loop {
            self.hold_heartbeat_replies();
            while self.raw.has_ready() {
                self.take_ready();
            }
            let is_durable = |waiting: &mut InFlight| waiting.number <= self.disk.durable;
            let Some(waiting) = self.disk.in_flight.pop_front_if(is_durable) else { break };
            self.on_persisted(waiting);
        }
        if self.raw.store().take_wanted() {
            self.outputs.push_back(Output::SnapshotWanted);
        }
        self.update_status();
    }

    /// While a record is in flight, keeps only the latest heartbeat reply per leader, to avoid taking a `Ready` for
    /// each reply. The crate remembers every `Ready` until it is durable, and a disk may hang for days while ten
    /// heartbeats arrive per second.
    fn hold_heartbeat_replies(&mut self) {
        let Some(last) = self.disk.in_flight.back_mut() else { return };
        let is_reply =
            |message: &Message| message.get_msg_type() == MessageType::MsgHeartbeatResponse;
        if !self.raw.raft.msgs.iter().all(is_reply) {
            return;
        }
        let replies = std::mem::take(&mut self.raw.raft.msgs);
        if self.raw.has_ready() {
            // Leave the replies with the crate, because they may depend on the pending `Ready`, for example on a new
            // term in it.
            self.raw.raft.msgs = replies;
            return;
        }
        for reply in replies.iter().map(convert::message_from_crate) {
            last.messages.retain(|held| {
                held.to != reply.to || !matches!(held.body, PeerBody::HeartbeatReply { .. })
            });
            last.messages.push(reply);
        }
    }

    fn take_ready(&mut self) {
        let mut ready = self.raw.ready();
        let hard = convert::hard_from_crate(&self.raw.raft.hard_state());
        let vote = hard.vote.map_or(0, |id| id.0);
        if self.disk.vote != (hard.term, vote) {
            self.disk.vote = (hard.term, vote);
            self.disk.vote_record = self.record(&Record::HardState(hard));
        }

        // Hold messages until the term is durable. A sole voter becomes leader before its term is durable, so after a
        // crash it could lead the same term again.
        let mut held = ready.take_messages();
        if self.disk.vote_record <= self.disk.durable {
            self.send(&std::mem::take(&mut held));
        }
        held.extend(ready.take_persisted_messages());

        let mut snapshot = None;
        if !ready.snapshot().is_empty() {
            let new = convert::snapshot_from_crate(ready.snapshot());
            self.raw.mut_store().restore(new.index, new.term);
            self.record(&Record::Snapshot(new.clone()));
            snapshot = Some(new);
        }

        // Write the snapshot first and then the entries, because replay needs them in that order.
        let entries = ready.take_entries();
        self.raw.mut_store().append(&entries);
        for entry in &entries {
            let entry = convert::entry_from_crate(entry);
            self.record(&Record::Entry { commit: hard.commit, entry });
        }

        let committed = ready.take_committed_entries();
        // Persist the commit index as soon as a membership change commits. The next entry would record the index too,
        // but there may never be one. A restarted member would then not know that the change is committed, and would
        // ask for votes from voters that have left.
        let is_new_change = |entry: &Entry| {
            entry.index > self.disk.recovered_commit
                && matches!(convert::entry_from_crate(entry).payload, Payload::Members(_))
        };
        if committed.iter().any(is_new_change) {
            self.record(&Record::HardState(hard));
        }

        let messages: Vec<PeerMessage> = held.iter().map(convert::message_from_crate).collect();
        let number = ready.number();
        self.raw.advance_append_async(ready);
        // Messages without a record of their own also wait for all earlier records, because a retransmitted entry may
        // be acknowledged only once it is durable.
        let last = self.disk.next_record - 1;
        let mut waiting = InFlight { number: last, ready: number, messages, snapshot };
        if is_planted(Bug::VoteBeforeDurable) {
            self.send_votes_early(&mut waiting);
        }
        self.disk.in_flight.push_back(waiting);
        self.apply(&committed);
    }

    /// Sends votes before they are durable. Only a planted bug does that.
    fn send_votes_early(&mut self, waiting: &mut InFlight) {
        let is_vote = |message: &mut PeerMessage| {
            matches!(message.body, PeerBody::VoteReply { .. } | PeerBody::VoteRequest { .. })
        };
        for message in waiting.messages.extract_if(.., is_vote) {
            self.outputs.push_back(Output::Send(message));
        }
    }

    fn on_persisted(&mut self, waiting: InFlight) {
        self.raw.on_persist_ready(waiting.ready);
        if let Some(snapshot) = waiting.snapshot {
            self.install(snapshot);
        }
        self.outputs.extend(waiting.messages.into_iter().map(Output::Send));
    }

    fn install(&mut self, snapshot: Snapshot) {
        self.raw.advance_apply_to(snapshot.index);
        while let Some(proposal) =
            self.proposals.pop_front_if(|proposal| proposal.index <= snapshot.index)
        {
            let context = proposal.context;
            // The proposal's outcome is unknown, because the snapshot may or may not contain its command.
            self.outputs.push_back(Output::Dropped { context, is_lost: false });
        }
        self.members = snapshot.members.clone();
        self.outputs.push_back(Output::InstallSnapshot(snapshot));
    }

    fn send(&mut self, messages: &[Message]) {
        let messages = messages.iter().map(convert::message_from_crate).map(Output::Send);
        self.outputs.extend(messages);
    }

    /// Reports committed entries and applies membership changes.
    fn apply(&mut self, entries: &[Entry]) {
        let Some(last) = entries.last().map(|entry| entry.index) else { return };
        for entry in entries {
            let LogEntry { index, term, payload } = convert::entry_from_crate(entry);
            if let Payload::Members(changes) = &payload {
                self.apply_members(changes);
            }
            let context = self.take_context(index, term);
            match payload {
                Payload::Command(command) => {
                    self.outputs.push_back(Output::Committed { index, term, context, command });
                }
                Payload::Members(_) => {
                    let members = self.members.clone();
                    self.outputs.push_back(Output::Members { index, context, members });
                }
                Payload::Noop => {
                    // If this empty entry was one of our proposals, it was a membership change that the crate rejected
                    // and replaced. Report the proposal as lost.
                    self.outputs
                        .extend(context.map(|context| Output::Dropped { context, is_lost: true }));
                }
            }
        }
        self.raw.advance_apply_to(last);
    }

    fn apply_members(&mut self, changes: &[MemberChange]) {
        // An invalid change can safely be skipped, because every member reaches the same result.
        let Ok(state) = self.raw.apply_conf_change(&convert::changes_to_crate(changes)) else {
            return;
        };
        self.members = convert::members_from_crate(&state);
        // A snapshot that is already on offer has the old membership, so a newly added member would reject it.
        self.raw.mut_store().offer(None);
        if self.raw.raft.state == StateRole::Leader && !self.members.is_voter(self.config.id) {
            // A membership change proposed by an earlier leader has made this leader a non-voter. Step down, because a
            // non-voter cannot remain leader.
            let term = self.raw.raft.term;
            self.raw.raft.become_follower(term, raft::INVALID_ID);
        }
    }

    /// Returns the committed entry's context if this process proposed the entry. Any proposal made for this index in an
    /// earlier term is lost.
    fn take_context(&mut self, index: u64, term: u64) -> Option<u64> {
        while let Some(proposal) = self.proposals.pop_front_if(|proposal| proposal.index <= index) {
            if (proposal.index, proposal.term) == (index, term) {
                return Some(proposal.context);
            }
            let context = proposal.context;
            self.outputs.push_back(Output::Dropped { context, is_lost: true });
        }
        None
    }

    /// Reports proposals from earlier terms as lost if other entries have replaced them in the log. This is correct
    /// because a new leader has all committed entries.
    fn drop_overwritten(&mut self) {
        for proposal in std::mem::take(&mut self.proposals) {
            if self.term_at(proposal.index) == Some(proposal.term) {
                self.proposals.push_back(proposal);
            } else {
                let context = proposal.context;
                self.outputs.push_back(Output::Dropped { context, is_lost: true });
            }
        }
    }

    /// Reports a change of role, leader or term, and draws a new election timeout for the new status.
    fn update_status(&mut self) {
        let raft = &self.raw.raft;
        let (term, state) = (raft.term, raft.state);
        let leader = Some(raft.leader_id).filter(|&id| id != raft::INVALID_ID).map(ReplicaId);
        let role = match state {
            StateRole::Leader => Role::Leader,
            StateRole::Candidate | StateRole::PreCandidate => Role::Candidate,
            StateRole::Follower => Role::Follower,
        };
        self.timeout.on_status(term, state, self.config.election_ticks);
        let status = Status { role, leader, term };
        if self.status != status {
            self.status = status;
            self.outputs.push_back(Output::Status(status));
            if role == Role::Leader {
                self.drop_overwritten();
            }
        }
    }
}
