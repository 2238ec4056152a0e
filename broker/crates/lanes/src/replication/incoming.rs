//! Appends a leader's entries to its follower's log.
//!
//! If the log has no space, a bounded amount of entries is held and appended later. The rest are dropped and requested
//! again.

use std::collections::VecDeque;

use corelog_base::io::memory::{Memory, Piece};
use corelog_base::limits::REPLICATION_WINDOW_BYTES;
use corelog_connections::LinkSender;
use corelog_log::{AppendError, CopyError, LaneSnapshot};
use corelog_protocol::ids::{BrokerId, Epoch, Lsn};
use corelog_replica::{Append, LaneMessage, Replica};
use corelog_step::Cx;

use crate::lane::Lane;

/// Entries waiting for space in the log.
#[derive(Default)]
pub(super) struct Inbox {
    held: VecDeque<ReceivedEntries>,
    /// Whether additional entries were dropped. They are requested from the leader once there is space.
    has_dropped: bool,
    /// Whether the leader allows this follower to use the disk reserve. The leader allows it when its next entries will
    /// free space.
    may_use_reserve: bool,
}

/// An `Append` message from a leader. The message's entries are not in the log yet.
#[derive(Clone, Copy, Debug)]
pub struct ReceivedEntries {
    pub from: BrokerId,
    pub epoch: Epoch,
    pub append: Append,
    /// The entries. While they are in an `Inbox`, they own a reference to their slot.
    pub piece: Piece,
}

/// Result of an attempt to append a leader's entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AppendOutcome {
    All,
    /// This many bytes were appended. The rest is waiting for space.
    Part(u32),
    /// The entries do not match this log, because they come from another leader or epoch, or would leave a hole in the
    /// log.
    Rejected,
}

impl Inbox {
    pub fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    pub fn clear(&mut self, memory: &mut dyn Memory) {
        for entries in self.held.drain(..) {
            memory.release(entries.piece.slot);
        }
    }

    /// Whether entries were dropped since the last call. Returns false while held entries remain, because those have to
    /// be appended first.
    pub fn take_dropped(&mut self) -> bool {
        self.held.is_empty() && std::mem::take(&mut self.has_dropped)
    }
}

impl ReceivedEntries {
    /// Returns the remaining entries after `used` bytes have been appended. `next` is the log's next LSN after that
    /// append.
    fn after(self, used: u32, next: Lsn) -> Self {
        let Piece { start, len, slot } = self.piece;
        let piece = Piece { start: start + used, len: len - used, slot };
        let first = if used == 0 { self.append.first } else { next };
        Self { append: Append { first, ..self.append }, piece, ..self }
    }
}

impl Lane {
    /// Records whether the leader allows using the disk reserve. Returns true if the leader has just granted this
    /// permission, in which case entries that are waiting for space may be retried.
    pub fn update_reserve_permission(&mut self, entries: &ReceivedEntries) -> bool {
        let Some(context) = &mut self.replica_context else { return false };
        let follower = context.replica().and_then(Replica::follower);
        let is_from_leader = follower.is_some_and(|follower| {
            follower.leader == entries.from && follower.epoch == entries.epoch
        });
        let may_use_reserve = entries.append.may_use_reserve;
        if !is_from_leader || context.inbox.may_use_reserve == may_use_reserve {
            return false;
        }
        context.inbox.may_use_reserve = may_use_reserve;
        may_use_reserve
    }

    /// Appends as many of the leader's entries as the log has space for.
    pub fn append_received(&mut self, cx: &mut Cx<'_>, entries: &ReceivedEntries) -> AppendOutcome {
        let ReceivedEntries { from, epoch, append, piece } = *entries;
        let Some(context) = &mut self.replica_context else { return AppendOutcome::Rejected };
        let may_use_reserve = context.inbox.may_use_reserve;
        let Some(replica) = context.replica_mut() else { return AppendOutcome::Rejected };
        if !replica.accepts_entries(from, epoch, &append, &self.log, cx.now.monotonic) {
            return AppendOutcome::Rejected;
        }

        let mut used = 0;
        while used < piece.len {
            let rest = Piece { start: piece.start + used, len: piece.len - used, ..piece };
            let gaps = self.log.counters().gaps_copied;
            match self.log.append_copy(&mut cx.io(), rest, may_use_reserve, append.may_linger) {
                Ok(0) => break,
                Ok(bytes) => {
                    used += bytes;
                    if self.log.counters().gaps_copied > gaps {
                        replica.on_gap_appended(cx.now.monotonic);
                    }
                    cx.counters.copy_bytes_in += u64::from(bytes);
                }
                Err(CopyError::Refused(AppendError::Busy | AppendError::Full)) => {
                    return AppendOutcome::Part(used);
                }
                // This broker is stopping. Ignore the entries. The leader keeps sending them until it learns of the
                // shutdown.
                Err(CopyError::Refused(AppendError::Stopping)) => break,
                Err(error) => {
                    cx.counters.copies_refused += 1;
                    tracing::warn!(
                        lane = self.id.0,
                        from = from.0,
                        ?error,
                        "rejected entries from the leader"
                    );
                    break;
                }
            }
        }

        replica.on_entries_appended();
        if used > 0 {
            // If the last appended entry is not committed yet, the leader must have appended it only a moment ago.
            let is_fresh = Lsn(0) < append.committed && append.committed < self.log.next_lsn();
            self.log.follow_leader_clock(is_fresh.then_some(cx.now));
        }

        // A message without entries may still carry a higher commit index.
        let committed = replica.committed(&self.log);
        self.log.set_committed(committed);
        AppendOutcome::All
    }

    /// Holds a copy of the entries that did not fit into the log, namely those after the first `used` bytes. The amount
    /// held is limited. If the disk is full, the limit is one message, because the wait may take days.
    pub fn hold_received(&mut self, cx: &mut Cx<'_>, entries: ReceivedEntries, used: u32) {
        if let Some(replica) = self.replica_mut() {
            replica.on_entries_held(entries.from, entries.epoch, entries.append.committed);
        }
        let rest = entries.after(used, self.log.next_lsn());
        let len = rest.piece.len as usize;
        let Some(context) = self.replica_context.as_mut().filter(|_| len > 0) else { return };
        let inbox = &mut context.inbox;
        let held: usize = inbox.held.iter().map(|held| held.piece.len as usize).sum();
        let held_max = if self.log.is_disk_full() { 0 } else { 2 * REPLICATION_WINDOW_BYTES };
        // Always hold at least one message. Otherwise a large message would be sent again and again.
        if held > 0 && held + len > held_max {
            inbox.has_dropped = true;
            return;
        }
        let slot = cx.memory.allocate(len);
        let (source, target) = cx.memory.pair(rest.piece.slot, slot);
        target[..len].copy_from_slice(&source[rest.piece.range()]);
        inbox.held.push_back(ReceivedEntries { piece: Piece::new(slot, 0, len), ..rest });
    }

    /// Appends the entries that have waited longest. Returns `None` if none are waiting.
    pub fn append_held(&mut self, cx: &mut Cx<'_>) -> Option<AppendOutcome> {
        let entries = self.replica_context.as_mut()?.inbox.held.pop_front()?;
        let outcome = self.append_received(cx, &entries);
        let AppendOutcome::Part(used) = outcome else {
            cx.memory.release(entries.piece.slot);
            return Some(outcome);
        };
        let inbox = &mut self.replica_context.as_mut()?.inbox;
        inbox.held.push_front(entries.after(used, self.log.next_lsn()));
        if self.log.is_disk_full() {
            for dropped in inbox.held.drain(1..) {
                inbox.has_dropped = true;
                cx.memory.release(dropped.piece.slot);
            }
        }
        Some(outcome)
    }

    /// Sends the acknowledgment that this follower owes its leader, if one is due.
    pub fn send_due_ack(&mut self, cx: &mut Cx<'_>, links: &mut LinkSender<'_>) {
        let Some(context) = &mut self.replica_context else { return };
        let ack = context.replica_mut().and_then(|replica| replica.poll_ack(&self.log));
        if let Some((to, epoch, message)) = ack {
            self.send_message(cx, links, to, epoch, &message, &[]);
        }
    }

    /// Handles the log start offsets that the leader sent because this follower's disk is full.
    pub fn on_log_starts(&mut self, from: BrokerId, epoch: Epoch, cleanable_end: Lsn, body: &[u8]) {
        let Some(replica) = self.replica_context.as_ref().and_then(|context| context.replica())
        else {
            return;
        };
        if replica
            .follower()
            .is_some_and(|follower| follower.leader == from && follower.epoch == epoch)
        {
            let log = &mut self.log;
            log.set_committed(replica.committed(log));
            self.log.adopt_log_starts(body, cleanable_end);
        }
    }

    /// Exchanges compaction progress while tombstones are waiting for it. A follower reports how far it has compacted,
    /// and the leader collects the reports.
    pub fn exchange_purged_cycle(&mut self, cx: &mut Cx<'_>, links: &mut LinkSender<'_>) {
        let Some(round) = self.log.purged_cycle() else { return };
        if let Some(leader) = self.leader() {
            let lowest = leader.followers.iter().map(|follower| follower.purged_cycle).min();
            self.log.set_purged_by_followers(lowest.unwrap_or(round));
        } else if let Some(follower) = self.replica_mut().and_then(|replica| replica.follower()) {
            let (to, epoch) = (follower.leader, follower.epoch);
            self.send_message(cx, links, to, epoch, &LaneMessage::Purged { round }, &[]);
        }
    }

    /// Called when the leader's log starts beyond this log's end. Accepts the leader's snapshot in place of this log,
    /// if the snapshot is consistent with the message. `payload` is the checkpoint at the start of the leader's log,
    /// and `end` is the end of that log.
    pub fn accept_snapshot(
        &mut self,
        cx: &mut Cx<'_>,
        from: BrokerId,
        epoch: Epoch,
        first: Lsn,
        end: Lsn,
        payload: Piece,
    ) -> bool {
        let Some(context) = self.replica_context.as_mut() else { return false };
        let Some(replica) = context.replica_mut() else { return false };
        replica.on_contact(from, cx.now.monotonic);

        let snapshot = LaneSnapshot::read(self.id, cx.memory.piece(payload));
        match snapshot.filter(|snapshot| snapshot.first() == first && snapshot.epoch() <= epoch) {
            Some(snapshot) => {
                let is_accepted = replica.on_snapshot(from, epoch, first, end, &self.log);
                if is_accepted {
                    context.accepted_snapshot = Some(Box::new(snapshot));
                }
                is_accepted
            }
            None => {
                cx.counters.copies_refused += 1;
                tracing::warn!(
                    lane = self.id.0,
                    from = from.0,
                    "rejected the leader's snapshot: it is damaged, or belongs to another lane or epoch"
                );
                false
            }
        }
    }
}
