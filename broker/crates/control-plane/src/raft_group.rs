//! This broker's state in the metadata Raft group: its member, that member's records, and the origin of each proposal.

use std::collections::VecDeque;

use bytes::Bytes;
use corelog_controller::raft::{
    LogReplay, MemberChange, Members, Output, PeerMessage, ProposeError, RaftNode, Role, Status,
};

use super::records::Records;

/// This broker's state in the Raft group. `P` identifies where a proposal came from, and is returned with the
/// proposal's result.
#[derive(Debug)]
pub struct Group<P> {
    phase: Phase,
    pub records: Records,
    /// Proposals that have no result yet, keyed by context.
    proposals: VecDeque<(u64, P)>,
    next_context: u64,
}

#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "one per broker")]
enum Phase {
    /// Recovery is replaying lane 0's records.
    Recovering(LogReplay),
    Member(Box<RaftNode>),
    /// The broker is shutting down or was removed, or its metadata has failed.
    Left,
}

/// An event from the Raft group. Callers handle events in order.
pub enum GroupEvent<P> {
    /// Send this message now. It may be lost.
    Send(PeerMessage),
    /// Apply this command. `origin` is set if this process proposed it.
    Committed {
        command: Bytes,
        origin: Option<P>,
    },
    /// Replace the state with this snapshot.
    InstallSnapshot(Bytes),
    MembersChanged,
    /// This proposal will not be reported as committed. If `is_lost` is set, it has definitely failed; otherwise its
    /// outcome is unknown.
    Dropped {
        origin: P,
        is_lost: bool,
    },
    /// A follower needs a snapshot, so offer a snapshot of the current state.
    SnapshotWanted,
    Status(Status),
}

impl<P> Default for Group<P> {
    fn default() -> Self {
        Self {
            phase: Phase::Recovering(LogReplay::default()),
            records: Records::default(),
            proposals: VecDeque::new(),
            next_context: 0,
        }
    }
}

impl<P> Group<P> {
    /// Replays a record found by recovery.
    pub fn replay(&mut self, body: &[u8]) {
        if let Phase::Recovering(replay) = &mut self.phase {
            replay.on_record(body);
        }
    }

    /// Ends recovery. The caller creates the member from the replayed records and passes it to [`Self::start`].
    pub fn take_replay(&mut self) -> LogReplay {
        match std::mem::replace(&mut self.phase, Phase::Left) {
            Phase::Recovering(replay) => replay,
            Phase::Member(_) | Phase::Left => LogReplay::default(),
        }
    }

    pub fn start(&mut self, node: RaftNode) {
        self.phase = Phase::Member(Box::new(node));
    }

    /// Leaves the group. Returns the origins of all proposals that have no result yet. Those proposals may still be
    /// committed.
    pub fn leave(&mut self) -> impl Iterator<Item = P> + use<P> {
        if matches!(self.phase, Phase::Member(_)) {
            self.phase = Phase::Left;
        }
        self.records = Records::default();
        std::mem::take(&mut self.proposals).into_iter().map(|(_, origin)| origin)
    }

    /// This broker's Raft member. Returns `None` during recovery, and after the broker has left the group.
    pub fn node(&self) -> Option<&RaftNode> {
        match &self.phase {
            Phase::Member(node) => Some(node),
            Phase::Recovering(_) | Phase::Left => None,
        }
    }

    pub fn node_mut(&mut self) -> Option<&mut RaftNode> {
        match &mut self.phase {
            Phase::Member(node) => Some(node),
            Phase::Recovering(_) | Phase::Left => None,
        }
    }

    pub fn is_leading(&self) -> bool {
        self.node().is_some_and(|node| node.status().role == Role::Leader)
    }

    pub fn members(&self) -> Option<&Members> {
        self.node().map(RaftNode::members)
    }

    pub fn has_proposals(&self) -> bool {
        !self.proposals.is_empty()
    }

    /// Whether this broker leads the group and its disk has stalled while a follower's has not. Nothing can be
    /// committed here in that case.
    pub fn is_disk_stalled(&self) -> bool {
        self.records.is_disk_stalled() && self.node().is_some_and(RaftNode::is_behind_followers)
    }

    pub fn on_tick(&mut self) {
        self.records.on_tick();
        if let Some(node) = self.node_mut() {
            node.tick();
        }
    }

    /// # Errors
    /// Same as [`RaftNode::propose`]. Without a member, fails as busy.
    pub fn propose(&mut self, command: Vec<u8>, origin: P) -> Result<(), ProposeError> {
        self.propose_with(origin, |node, context| node.propose(command, context))
    }

    /// # Errors
    /// Same as [`RaftNode::change_members`]. Without a member, fails as busy.
    pub fn change_members(
        &mut self,
        changes: &[MemberChange],
        origin: P,
    ) -> Result<(), ProposeError> {
        self.propose_with(origin, |node, context| node.change_members(changes, context))
    }

    fn propose_with(
        &mut self,
        origin: P,
        propose: impl FnOnce(&mut RaftNode, u64) -> Result<(), ProposeError>,
    ) -> Result<(), ProposeError> {
        let context = self.next_context;
        propose(self.node_mut().ok_or(ProposeError::Busy)?, context)?;
        self.next_context += 1;
        self.proposals.push_back((context, origin));
        Ok(())
    }

    /// Writes a checkpoint with this serialized state, or postpones it.
    pub fn checkpoint(&mut self, image: Vec<u8>) {
        match self.node_mut().and_then(|node| node.checkpoint(image.into())) {
            Some((first, last)) => self.records.begin_checkpoint(first, last),
            // A checkpoint must wait until the snapshot from the leader is durable.
            None => self.records.postpone_checkpoint(),
        }
    }

    /// Returns the next event. The member's records go to [`Self::records`].
    pub fn poll(&mut self) -> Option<GroupEvent<P>> {
        loop {
            return Some(match self.node_mut()?.poll()? {
                Output::Append { number, body } => {
                    self.records.push(number, body);
                    continue;
                }
                Output::Send(message) => GroupEvent::Send(message),
                Output::Committed { context, command, .. } => {
                    let origin = context.and_then(|context| self.take_origin(context));
                    GroupEvent::Committed { command, origin }
                }
                Output::InstallSnapshot(snapshot) => GroupEvent::InstallSnapshot(snapshot.image),
                Output::Members { context, .. } => {
                    // No client waits for a membership change.
                    _ = context.and_then(|context| self.take_origin(context));
                    GroupEvent::MembersChanged
                }
                Output::Dropped { context, is_lost } => match self.take_origin(context) {
                    Some(origin) => GroupEvent::Dropped { origin, is_lost },
                    None => continue,
                },
                Output::SnapshotWanted => GroupEvent::SnapshotWanted,
                Output::Status(status) => GroupEvent::Status(status),
            });
        }
    }

    fn take_origin(&mut self, context: u64) -> Option<P> {
        let at = self.proposals.iter().position(|(proposed, _)| *proposed == context)?;
        self.proposals.remove(at).map(|(_, origin)| origin)
    }
}
