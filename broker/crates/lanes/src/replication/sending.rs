//! Sends entries to followers, byte for byte as they were written. The entries come from the log's in-memory tail or,
//! if the follower is behind, from disk.
//!
//! The bytes in flight are limited per follower, so a slow follower uses a bounded amount of memory and does not delay
//! the others.

use std::collections::BTreeSet;

use corelog_base::io::memory::Piece;
use corelog_base::limits::{FRAME_BYTES_HARD, REPLICATION_FRAME_BYTES};
use corelog_connections::LinkSender;
use corelog_log::{LaneRead, ReadId};
use corelog_protocol::ids::{BrokerId, Epoch, LaneId, Lsn, ShardId};
use corelog_replica::{Append, ExpectedRead, LaneMessage, Progress};
use corelog_step::Cx;

use crate::Lanes;
use crate::lane::Lane;

/// A disk read for a follower that is behind.
#[derive(Clone, Copy, Debug)]
pub(super) struct FollowerRead {
    read: ReadId,
    to: BrokerId,
    epoch: Epoch,
}

/// The buffers of the last message, kept so that sending a message does not allocate.
#[derive(Debug, Default)]
pub(crate) struct SendBuffers {
    control: Vec<u8>,
    /// Empty between messages.
    pieces: Vec<Piece>,
}

/// Whether a leader can continue leading.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub enum LeaderState {
    Fit,
    /// The leader cannot read all of its log, so it has to step down.
    MustStepDown,
}

/// The next step after sending one message to a follower.
enum Next {
    /// More entries can be sent immediately.
    Entries,
    /// Sending resumes on the follower's next message, a completed disk read, or new entries.
    Wait,
    StepDown,
}

/// The shard that hosts this lane on another broker.
pub(super) fn peer_shard(cx: &Cx<'_>, broker: BrokerId, lane: LaneId) -> Option<ShardId> {
    cx.view.shard_on(lane, broker)
}

impl Lane {
    /// Sends a message to the lane's shard on broker `to`. Returns false if it could not be sent.
    pub fn send_message(
        &mut self,
        cx: &mut Cx<'_>,
        links: &mut LinkSender<'_>,
        to: BrokerId,
        epoch: Epoch,
        message: &LaneMessage,
        payload: &[Piece],
    ) -> bool {
        let Some(shard) = peer_shard(cx, to, self.id) else { return false };
        let control = &mut self.send_buffers.control;
        *control = message.encode_reusing(std::mem::take(control), self.id, epoch);
        links.send_lane_message(cx, to, shard, control, payload)
    }

    /// Whether any follower is missing entries that may be sent to it.
    pub fn has_entries_to_send(&self) -> bool {
        let Some(leader) = self.leader() else { return false };
        let end = self.log.sendable_end();
        leader.followers.iter().any(|follower| follower.sent < end && follower.sendable_bytes() > 0)
    }

    /// Sends missing entries to the lane's followers, as far as their windows allow.
    pub fn replicate(&mut self, cx: &mut Cx<'_>, links: &mut LinkSender<'_>) -> LeaderState {
        let leader = self.leader().filter(|leader| leader.epoch_start.is_some());
        for at in 0..leader.map_or(0, |leader| leader.followers.len()) {
            loop {
                match self.send_next_entries(cx, links, at) {
                    Next::Entries => {}
                    Next::Wait => break,
                    Next::StepDown => return LeaderState::MustStepDown,
                }
            }
        }
        LeaderState::Fit
    }

    /// Sends the next entries to the follower with index `at`, or starts reading them from disk.
    fn send_next_entries(
        &mut self,
        cx: &mut Cx<'_>,
        links: &mut LinkSender<'_>,
        at: usize,
    ) -> Next {
        let Some(leader) = self.leader() else { return Next::Wait };
        let (epoch, Some(follower)) = (leader.epoch, leader.followers.get(at)) else {
            return Next::Wait;
        };
        let to = follower.broker;
        let from = follower.sent;
        let window = follower.sendable_bytes();

        let shard = peer_shard(cx, to, self.id);
        if window == 0
            || from >= self.log.sendable_end()
            || shard.is_none_or(|shard| !links.has_peer_room(to, shard))
            || self
                .follower_reads()
                .is_some_and(|reads| reads.iter().any(|pending| pending.to == to))
        {
            return Next::Wait;
        }
        if self.log.corruption_at(from) == Some(true) {
            // The entry is being repaired. Sending resumes afterwards.
            return Next::Wait;
        }

        let bytes_max = window.min(REPLICATION_FRAME_BYTES) as u32;
        match self.log.read_lane(&mut cx.io(), from, bytes_max, &mut self.send_buffers.pieces) {
            LaneRead::Ready { end, .. } => {
                let mut pieces = std::mem::take(&mut self.send_buffers.pieces);
                let is_sent = self.send_entries(cx, links, to, from, end, &pieces);
                pieces.clear();
                self.send_buffers.pieces = pieces;
                if is_sent {
                    return Next::Entries;
                }
            }
            LaneRead::Waiting(read) => self.add_follower_read(FollowerRead { read, to, epoch }),
            LaneRead::Gone { first } => {
                self.change_follower(to, Progress::require_snapshot);
                tracing::warn!(
                    lane = self.id.0,
                    follower = to.0,
                    first = first.0,
                    wanted = from.0,
                    "a follower needs entries that this log no longer has: sending it a snapshot"
                );
                match self.log.read_snapshot(&mut cx.io()) {
                    LaneRead::Waiting(read) => {
                        self.add_follower_read(FollowerRead { read, to, epoch });
                    }
                    // The follower will announce its position again, which triggers a retry.
                    _ => self.change_follower(to, Progress::become_probing),
                }
            }
            LaneRead::Unreadable { .. } if !self.log.is_repairing() => {
                self.change_follower(to, Progress::require_snapshot);
                return Next::StepDown;
            }
            // A busy log will report when it has capacity. If the log is stopping or has failed, the shard already
            // knows.
            LaneRead::AtEnd | LaneRead::Busy | LaneRead::Failed | LaneRead::Unreadable { .. } => {}
        }
        Next::Wait
    }

    fn follower_reads(&mut self) -> Option<&mut Vec<FollowerRead>> {
        self.replica_context.as_mut().map(|context| &mut context.follower_reads)
    }

    fn add_follower_read(&mut self, read: FollowerRead) {
        if let Some(reads) = self.follower_reads() {
            reads.push(read);
        }
    }

    fn take_follower_read(&mut self, read: ReadId) -> Option<FollowerRead> {
        let reads = self.follower_reads()?;
        let at = reads.iter().position(|pending| pending.read == read)?;
        Some(reads.swap_remove(at))
    }

    fn change_follower(&mut self, broker: BrokerId, change: impl FnOnce(&mut Progress)) {
        if let Some(follower) = self.leader_mut().and_then(|leader| leader.follower(broker)) {
            change(follower);
        }
    }

    /// Called when a disk read for a follower completes. Sends the entries or the snapshot to the follower. `first` is
    /// the LSN of the first entry read.
    pub fn on_follower_read(
        &mut self,
        cx: &mut Cx<'_>,
        links: &mut LinkSender<'_>,
        read: ReadId,
        first: Lsn,
        answer: LaneRead,
        pieces: Vec<Piece>,
    ) -> LeaderState {
        // The epoch or the follower's position may have changed during the read.
        let expected =
            self.take_follower_read(read).and_then(|FollowerRead { to, epoch, .. }| {
                let leader = self.leader().filter(|leader| leader.epoch == epoch)?;
                let follower = leader.followers.iter().find(|follower| follower.broker == to)?;
                Some((to, epoch, follower.expected_read(first)?))
            });

        match (expected, answer) {
            (Some((to, epoch, ExpectedRead::Snapshot)), LaneRead::Ready { .. }) => {
                self.send_snapshot(cx, links, to, epoch, first, pieces);
                return LeaderState::Fit;
            }
            (Some((to, _, ExpectedRead::Entries)), LaneRead::Ready { end, .. }) => {
                self.send_entries(cx, links, to, first, end, &pieces);
                return LeaderState::Fit;
            }
            _ => pieces.iter().for_each(|piece| cx.memory.release(piece.slot)),
        }

        match (expected, answer) {
            // No other leader could send this entry either. The follower asks again after the next announcement.
            (Some((to, ..)), LaneRead::Unreadable { lsn, .. })
                if self.log.is_in_lost_range(lsn) =>
            {
                self.change_follower(to, Progress::become_probing);
            }
            (Some((to, ..)), LaneRead::Unreadable { .. }) if !self.log.is_repairing() => {
                self.change_follower(to, Progress::require_snapshot);
                return LeaderState::MustStepDown;
            }
            // The follower will announce its position again, which triggers a retry.
            (Some((to, _, ExpectedRead::Snapshot)), _) => {
                self.change_follower(to, Progress::become_probing);
            }
            _ => {}
        }
        LeaderState::Fit
    }

    /// Sends the log's first checkpoint as a snapshot. The follower gets nothing else until it announces its position.
    fn send_snapshot(
        &mut self,
        cx: &mut Cx<'_>,
        links: &mut LinkSender<'_>,
        to: BrokerId,
        epoch: Epoch,
        first: Lsn,
        pieces: Vec<Piece>,
    ) {
        self.change_follower(to, Progress::become_probing);
        let message = LaneMessage::InstallSnapshot { first, end: self.log.next_lsn() };
        let bytes: usize = pieces.iter().map(|piece| piece.len as usize).sum();
        if message.encode(self.id, epoch).len() + bytes > FRAME_BYTES_HARD {
            tracing::error!(
                lane = self.id.0,
                bytes,
                "the lane's snapshot is too large to be sent: the follower cannot catch up"
            );
        } else {
            self.send_message(cx, links, to, epoch, &message, &pieces);
        }
        pieces.iter().for_each(|piece| cx.memory.release(piece.slot));
    }

    /// Sends the entries from `first` up to `end`, and releases their pieces. Returns true if they were sent.
    fn send_entries(
        &mut self,
        cx: &mut Cx<'_>,
        links: &mut LinkSender<'_>,
        to: BrokerId,
        first: Lsn,
        end: Lsn,
        pieces: &[Piece],
    ) -> bool {
        let now = cx.now.monotonic;
        let context = self.replica_context.as_mut();
        let append = context
            .and_then(|context| context.replica_mut()?.append_message(to, first, &self.log, now));
        let is_sent = append.is_some_and(|(epoch, append)| {
            let may_linger = self.log.is_lingering(first);
            let message = LaneMessage::Append(Append { may_linger, ..append });
            self.send_message(cx, links, to, epoch, &message, pieces)
        });
        let bytes: u32 = pieces.iter().map(|piece| piece.len).sum();
        pieces.iter().for_each(|piece| cx.memory.release(piece.slot));
        if is_sent {
            self.change_follower(to, |follower| follower.on_sent(end, bytes, now));
            cx.counters.copy_bytes_out += u64::from(bytes);
            self.record_replication_time(now);
        } else {
            self.change_follower(to, Progress::become_probing);
        }
        is_sent
    }

    /// Tells a follower with a full disk which of its records have expired.
    pub fn send_log_starts(&mut self, cx: &mut Cx<'_>, links: &mut LinkSender<'_>, to: BrokerId) {
        if let Some(epoch) = self.replica_mut().and_then(|replica| replica.serving_epoch()) {
            let body = self.log.committed_log_starts();
            let message = LaneMessage::LogStarts { cleanable_end: self.log.cleanable_end() };
            self.send_with_bytes(cx, links, to, epoch, &message, &body);
        }
    }

    /// Sends the commit index to the followers that are due for an update.
    pub fn send_commit_updates(&mut self, cx: &mut Cx<'_>, links: &mut LinkSender<'_>) {
        let now = cx.now.monotonic;
        let Some(leader) = self.leader() else { return };
        for (to, next) in leader.due_commit_updates(self.log.is_disk_full(), now) {
            let context = self.replica_context.as_mut();
            let append = context.and_then(|context| {
                context.replica_mut()?.append_message(to, next, &self.log, now)
            });
            if let Some((epoch, append)) = append {
                self.send_message(cx, links, to, epoch, &LaneMessage::Append(append), &[]);
            }
        }
    }
}

/// Sends a heartbeat to every shard that shares a lane with this shard, to show that this broker is alive.
pub fn send_heartbeats(cx: &mut Cx<'_>, lanes: &Lanes, links: &mut LinkSender<'_>) {
    let mut peers = BTreeSet::new();
    for lane in lanes.iter().filter(|lane| lane.replica_context.is_some()) {
        let Some(record) = cx.view.lane(lane.id) else { continue };
        let others = record.replicas.iter().filter(|replica| replica.broker != cx.config.broker);
        peers.extend(others.filter_map(|replica| {
            Some((replica.broker, peer_shard(cx, replica.broker, lane.id)?))
        }));
    }
    let heartbeat = LaneMessage::Heartbeat.encode(LaneId::METADATA, Epoch(0));
    for (broker, shard) in peers {
        links.send_lane_message(cx, broker, shard, &heartbeat, &[]);
    }
}
