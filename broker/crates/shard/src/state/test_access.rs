//! Direct access to a shard for simulator tests, in addition to events. Tests can inspect the shard's queues, and force
//! a few states that events reach only with rare timing. The driver uses none of this.

use corelog_base::account::{Account, Ledger};
use corelog_base::io::connection::Conn;
use corelog_base::io::disk::{DirectoryId, OpId};
use corelog_base::io::memory::{Memory, Piece};
use corelog_base::io::time::{Monotonic, Now};
use corelog_connections::loans;
use corelog_controller::admission::AdmissionWait;
use corelog_lanes::journals::REPLAY_OWNER;
use corelog_lanes::lane::Lane;
use corelog_log::{OpIds, ReplayError};
use corelog_protocol::ids::{BrokerId, LaneId, PartitionId, ShardId};
use corelog_step::effect::Effects;

use crate::Shard;

/// A change that a test makes directly to a shard's state.
#[derive(Clone, Copy, Debug)]
pub enum Intervention<'a> {
    /// Puts the partition's lane into the state that it would have if its directory had failed during recovery.
    FailRecovery(PartitionId),
    /// Makes the partition's lane report free space although its log has too little.
    ReportRoom(PartitionId),
    /// Sends arbitrary bytes as a lane message to a broker's shard 0. The payload is sent in two pieces.
    SendLaneMessage { to: BrokerId, control: &'a [u8], payload: &'a [u8] },
    /// Handles a lane message as if shard 0 of a broker had sent it.
    ReceiveLaneMessage { from: BrokerId, control: &'a [u8], payload: &'a [u8] },
}

impl Shard {
    /// The other brokers that are waiting with empty data directories, as the health check sees them.
    pub fn waiting_claims(&self, now: Monotonic) -> Vec<(BrokerId, AdmissionWait)> {
        self.state
            .controller
            .as_ref()
            .map(|controller| controller.waiting_claims(now))
            .unwrap_or_default()
    }

    /// A step with an intervention in place of an event. Returns false if a message could not be sent.
    ///
    /// # Panics
    /// If the shard does not serve the named partition.
    pub fn intervene(
        &mut self,
        now: Now,
        intervention: Intervention<'_>,
        memory: &mut dyn Memory,
        effects: &mut Effects,
    ) -> bool {
        let (state, cx) = &mut self.split(now, memory, effects);
        let lane_of = |partition| state.partitions.get(partition).expect("served").lane();
        let mut is_sent = true;
        match intervention {
            Intervention::FailRecovery(partition) => {
                state.lanes[lane_of(partition)].fail_recovery();
            }
            Intervention::ReportRoom(partition) => {
                // Leave the step unfinished, so that the test can deliver the turn itself.
                state.lanes[lane_of(partition)].clear_busy();
                return true;
            }
            Intervention::SendLaneMessage { to, control, payload } => {
                let slot = cx.memory.copy_in(payload).slot;
                let half = payload.len() / 2;
                let pieces =
                    [Piece::new(slot, 0, half), Piece::new(slot, half, payload.len() - half)];
                let pieces = if payload.is_empty() { &[] } else { &pieces[..] };
                is_sent = state.links.sender(&mut state.connections).send_lane_message(
                    cx,
                    to,
                    ShardId(0),
                    control,
                    pieces,
                );
                cx.memory.release(slot);
            }
            Intervention::ReceiveLaneMessage { from, control, payload } => {
                let piece = cx.memory.copy_in(payload);
                state.on_lane_message(cx, from, ShardId(0), control, piece);
                cx.memory.release(piece.slot);
            }
        }
        state.finish_step(cx);
        is_sent
    }

    /// Length of a partition's long poll list, including entries for long polls that have finished.
    pub fn fetch_waiter_count(&self, partition: PartitionId) -> usize {
        self.state.partitions.get(partition).expect("served").waiter_count()
    }

    /// The connections waiting for space in the partition's lane, in queue order.
    pub fn connections_waiting_for(&self, partition: PartitionId) -> Vec<Conn> {
        self.lane_of(partition).waiting().connections().collect()
    }

    /// Whether the log of the partition's lane has refused an append for lack of space.
    pub fn is_lane_busy(&self, partition: PartitionId) -> bool {
        self.lane_of(partition).is_busy()
    }

    /// Number of segments in this shard's replica of the lane.
    pub fn segment_count(&self, lane: LaneId) -> usize {
        let index = self.state.lanes.index_of(lane).expect("a replica is here");
        self.state.lanes[index].log().segment_count()
    }

    /// True if a lane has lost a file and is either out of service or still being recopied from other replicas.
    pub fn has_lost_file(&self) -> bool {
        let lanes = &self.state.lanes;
        lanes.iter().any(|lane| lane.log().lost_file().is_some())
            || matches!(lanes.journals().replay_error(), Some((_, ReplayError::Unreadable { .. })))
    }

    /// Whether this disk request belongs to the replay of the redo journals.
    pub fn is_replay(op: OpId) -> bool {
        OpIds::owner(op) == REPLAY_OWNER
    }

    /// Whether this lane's files in this directory are an unfinished copy, as opposed to a log.
    pub fn is_copying(&self, lane: LaneId, to: DirectoryId) -> bool {
        self.state.lanes.iter().any(|it| it.id() == lane && it.copy_target() == Some(to))
    }

    /// Heap bytes that count against the memory budget.
    pub fn held_bytes(&self) -> usize {
        self.common.held_bytes()
    }

    /// The memory that each account has borrowed.
    pub fn borrowed(&self) -> &Ledger {
        &self.common.ledgers().borrowed
    }

    /// The account that pays for the memory of a connection.
    pub fn borrower(&self, conn: Conn) -> Option<&Account> {
        loans::borrower(self.state.connections.sessions(), conn)
    }

    /// Like [`Self::is_idle`], but for a shard whose groups have members or offsets. Members and offsets outlive all
    /// connections.
    pub fn is_idle_but_for_groups(&self) -> bool {
        self.state.is_idle()
            && self.held_bytes()
                == self.state.groups.held_bytes() + self.state.coordinators.held_bytes()
    }

    /// Whether a queue stays in memory so that the health check can report the queue's problem, such as lost jobs.
    pub fn has_queue_problems(&self) -> bool {
        self.state.queues.has_problems()
    }

    /// Whether a link to this broker is established.
    pub fn is_linked_to(&self, broker: BrokerId) -> bool {
        self.state.links.brokers_up().contains(&broker)
    }

    fn lane_of(&self, partition: PartitionId) -> &Lane {
        &self.state.lanes[self.state.partitions.get(partition).expect("served").lane()]
    }
}
