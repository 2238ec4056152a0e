//! Repairs unreadable entries with copies from other replicas, and serves those replicas' repair requests.
//!
//! ```text
//! A: RepairRequest 43 ──► B: RepairData 43, the entry      equal byte for byte: A writes it to its old place
//!                    └──► C: RepairMiss 43, its header     if B misses it, too, A marks the entry as lost
//! ```
//! Repair works in any role, and even without a leader. An entry is identified by its header, or by epoch and LSN, and
//! the repair restores exactly the original bytes. A replica that does not respond may have the entry, so an entry is
//! marked as lost only after every other replica has responded.

use corelog_base::io::memory::Piece;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::limits::{REPAIR_MISS_VALID_NS, REPAIR_RETRY_NS_MAX};
use corelog_connections::LinkSender;
use corelog_log::{LaneRead, ReadId};
use corelog_protocol::entry::{ENTRY_HEADER_BYTES, EntryHeader, EntryKind};
use corelog_protocol::ids::{BrokerId, Epoch, Lsn};
use corelog_replica::LaneMessage;
use corelog_step::Cx;

use crate::lane::Lane;

/// The repair state of this replica's log. Also holds the repair requests from other replicas while they wait for a
/// disk read.
#[derive(Debug, Default)]
pub(super) struct Repair {
    /// The entry that this log is missing and is requesting from the other replicas.
    missing: Option<MissingEntry>,
    /// Disk reads that serve other replicas' repair requests.
    reads: Vec<RepairRead>,
}

#[derive(Debug)]
struct MissingEntry {
    lsn: Lsn,
    /// Time of the first request.
    since: Monotonic,
    /// Replicas that do not have the entry either.
    misses: Vec<Miss>,
    /// Set when all other replicas have reported a miss and are being asked a second time. The second round is needed
    /// because a replica may have obtained the entry in the meantime.
    is_confirming: bool,
    /// Set when another replica's version of the entry does not fit into the entry's position in this log. This happens
    /// when a cleaner has changed one of the two versions.
    has_other_version: bool,
    /// The entry's header, as found on another replica.
    header: Option<EntryHeader>,
}

/// The reply from a replica that does not have the entry.
#[derive(Clone, Copy, Debug)]
struct Miss {
    broker: BrokerId,
    had_it: bool,
    received_at: Monotonic,
}

/// A disk read for another replica's repair request.
#[derive(Clone, Copy, Debug)]
struct RepairRead {
    read: ReadId,
    to: BrokerId,
    lsn: Lsn,
    /// Whether to reply with `RepairMiss` if the read fails.
    is_miss_final: bool,
}

impl Repair {
    /// Stops requesting the missing entry, because the log is stopping.
    pub fn abandon(&mut self) {
        self.missing = None;
    }

    /// Forgets the in-flight reads, because the log was replaced.
    pub fn forget_reads(&mut self) {
        self.reads.clear();
    }

    /// Whether a repair may succeed soon, so that a consumer should try again. True for at most `REPAIR_RETRY_NS_MAX`
    /// after the first request, because the repair may have to wait for a broker that is down.
    pub fn may_succeed_soon(&self, now: Monotonic) -> bool {
        let has_time = |missing: &MissingEntry| now < missing.since + Nanos(REPAIR_RETRY_NS_MAX);
        self.missing.as_ref().is_none_or(has_time)
    }
}

impl MissingEntry {
    fn has_missed(&self, broker: BrokerId) -> bool {
        self.misses.iter().any(|miss| miss.broker == broker)
    }
}

impl Lane {
    fn repair(&mut self) -> Option<&mut Repair> {
        self.replica_context.as_mut().map(|context| &mut context.repair)
    }

    /// Starts requesting a copy of an entry that the log needs.
    pub fn on_missing_entry(&mut self, cx: &mut Cx<'_>, links: &mut LinkSender<'_>, lsn: Lsn) {
        let since = cx.now.monotonic;
        let Some(repair) = self.repair() else { return };
        repair.missing = Some(MissingEntry {
            lsn,
            since,
            misses: Vec::new(),
            is_confirming: false,
            has_other_version: false,
            header: None,
        });
        self.request_missing_entry(cx, links);
    }

    /// Requests the missing entry from the replicas that have not responded. Retried on each tick, because messages may
    /// be lost. Gives up on the entry after the second round of misses.
    pub fn request_missing_entry(&mut self, cx: &mut Cx<'_>, links: &mut LinkSender<'_>) {
        if self.repair().is_none_or(|repair| repair.missing.is_none()) {
            return;
        }

        let now = cx.now.monotonic;
        let needed = self.log.missing_entry().map(|(lsn, _)| lsn);
        let others = self.other_replicas(cx);
        let Some(repair) = self.repair() else { return };
        let Some(missing) = &mut repair.missing else { return };
        if needed != Some(missing.lsn) {
            // The log no longer needs the entry.
            repair.missing = None;
            return;
        }

        // An old miss proves nothing, because its sender may have repaired the entry since.
        missing.misses.retain(|miss| now < miss.received_at + Nanos(REPAIR_MISS_VALID_NS));
        let lsn = missing.lsn;
        let unanswered: Vec<_> =
            others.iter().copied().filter(|other| !missing.has_missed(*other)).collect();
        if unanswered.is_empty() && !others.is_empty() {
            if missing.is_confirming {
                return self.give_up_entry(cx);
            }
            // The second round starts with the next tick.
            missing.is_confirming = true;
            missing.misses.clear();
        }

        for to in unanswered {
            let message = LaneMessage::RepairRequest { lsn };
            self.send_message(cx, links, to, Epoch(0), &message, &[]);
        }
    }

    /// All other brokers with a replica of this lane, including the brokers in the previous and the next replica set.
    fn other_replicas(&self, cx: &Cx<'_>) -> Vec<BrokerId> {
        let Some(record) = cx.view.lane(self.id) else { return Vec::new() };
        let mut others: Vec<_> =
            record.replicas_in_all_sets().map(|replica| replica.broker).collect();
        others.sort_unstable();
        others.dedup();
        others.retain(|broker| *broker != cx.config.broker);
        others
    }

    /// Whether `brokers` and this broker together form a quorum in either the lane's current or its previous replica
    /// set.
    fn is_quorum(&self, cx: &Cx<'_>, brokers: &[BrokerId]) -> bool {
        let Some(record) = cx.view.lane(self.id) else { return false };
        let sets = std::iter::once(&record.replicas[..]).chain(record.previous_replicas.as_deref());
        let is_one = |id: BrokerId| id == cx.config.broker || brokers.contains(&id);
        sets.into_iter().any(|set| {
            let count = set.iter().filter(|replica| is_one(replica.broker)).count();
            count > set.len() / 2
        })
    }

    /// Called when all other replicas have reported a miss twice. If a quorum once had the entry, the entry is lost.
    /// Otherwise the entry was never committed.
    fn give_up_entry(&mut self, cx: &mut Cx<'_>) {
        let Some(missing) = self.repair().and_then(|repair| repair.missing.take()) else { return };
        let had_it: Vec<_> =
            missing.misses.iter().filter(|miss| miss.had_it).map(|miss| miss.broker).collect();
        let was_committed = missing.lsn < self.log.commit_index() || self.is_quorum(cx, &had_it);
        if was_committed && !missing.has_other_version {
            self.mark_entry_lost(cx, &missing);
        } else {
            // If possible, the log rewrites the segment with the other version of the entry. Otherwise the log is
            // truncated at the entry.
            self.log.give_up_missing(&mut cx.io());
        }
    }

    /// Marks the entry as lost in this log.
    fn mark_entry_lost(&mut self, cx: &mut Cx<'_>, missing: &MissingEntry) {
        let header = self.log.missing_entry().and_then(|(_, header)| header).or(missing.header);
        let file = self.log.repair_file().unwrap_or_default();
        let is_marked = self.log.mark_lost(&mut cx.io(), header);
        if !is_marked {
            self.log.mark_range_lost(&mut cx.io(), missing.lsn);
        }
        if let Some(header) = header.filter(|_| is_marked) {
            self.add_lost_range(header.partition, header.base_offset..header.next_offset());
        }
        match header.filter(|_| is_marked) {
            Some(header) => tracing::error!(
                lane = self.id.0,
                lsn = missing.lsn.0,
                file = &*file,
                partition = header.partition.0,
                first_offset = header.base_offset.0,
                records = header.offsets,
                "entry lost, no replica can read it: fetches of its offsets fail with RangeCorrupt"
            ),
            None => tracing::error!(
                lane = self.id.0,
                lsn = missing.lsn.0,
                file = &*file,
                "entry lost, no replica can read it: its offsets are unknown"
            ),
        }
    }

    /// Called when another replica has sent a copy of the missing entry.
    pub fn on_repair_data(
        &mut self,
        cx: &mut Cx<'_>,
        links: &mut LinkSender<'_>,
        from: BrokerId,
        lsn: Lsn,
        entry: Piece,
    ) {
        let is_needed = self.log.missing_entry().is_some_and(|(needed, _)| needed == lsn);
        let Some(repair) = self.repair().filter(|_| is_needed) else { return };
        if repair.missing.as_ref().is_none_or(|missing| missing.lsn != lsn) {
            return;
        }

        if self.log.fill_missing(&mut cx.io(), entry) {
            if let Some(repair) = self.repair() {
                repair.abandon();
            }
        } else {
            // A different epoch at this LSN means that the logs diverge. The same epoch means that a cleaner changed
            // the entry.
            let known = self.log.missing_entry().and_then(|(_, header)| header);
            let epoch = known.map(|header| header.epoch).or(self.log.epoch_of(lsn));
            let is_version = EntryHeader::decode(cx.memory.piece(entry))
                .is_ok_and(|header| Some(header.epoch) == epoch || header.kind == EntryKind::Gap);
            if let Some(missing) = self.repair().and_then(|repair| repair.missing.as_mut()) {
                missing.has_other_version |= is_version;
            }
            if is_version && !self.log.is_dormant() && lsn < self.log.cleanable_end() {
                return self.give_up_entry(cx);
            }
            self.on_repair_miss(cx, links, from, lsn, false, None);
        }
    }

    /// Called when another replica reports that it is missing the entry too. `header` is the entry's header, if that
    /// replica still has the header.
    pub fn on_repair_miss(
        &mut self,
        cx: &mut Cx<'_>,
        links: &mut LinkSender<'_>,
        from: BrokerId,
        lsn: Lsn,
        had_it: bool,
        header: Option<EntryHeader>,
    ) {
        if let Some(header) = header.filter(|header| header.lsn == lsn) {
            self.log.offer_missing_header(&mut cx.io(), &header);
        }

        let received_at = cx.now.monotonic;
        let others = self.other_replicas(cx);
        let missing = self.repair().and_then(|repair| repair.missing.as_mut());
        let Some(missing) = missing.filter(|missing| missing.lsn == lsn) else { return };
        missing.misses.retain(|miss| miss.broker != from);
        missing.misses.push(Miss { broker: from, had_it, received_at });
        missing.header = missing.header.or(header.filter(|header| header.lsn == lsn));
        if others.iter().all(|other| missing.has_missed(*other)) {
            self.request_missing_entry(cx, links);
        }
    }

    /// Handles another replica's request for this entry. If this replica cannot tell yet whether it has the entry, it
    /// sends no reply, and the other replica asks again.
    pub fn on_repair_request(
        &mut self,
        cx: &mut Cx<'_>,
        links: &mut LinkSender<'_>,
        to: BrokerId,
        lsn: Lsn,
    ) {
        if let Some((_, header)) = self.log.missing_entry().filter(|(needed, _)| *needed == lsn) {
            return self.send_repair_miss(cx, links, to, lsn, true, header);
        }
        match self.log.salvaged_entry(cx.memory, lsn) {
            Some(Ok(entry)) => return self.send_repair_data(cx, links, to, lsn, &entry),
            Some(Err(header)) => {
                return self.send_repair_miss(cx, links, to, lsn, true, Some(header));
            }
            None => {}
        }

        // A damaged header hides the rest of its write group, so an unreadable entry may become readable once this log
        // has repaired an earlier one. No miss is reported until then. Replicas wait only for lower LSNs, so they
        // cannot deadlock.
        let is_miss_final = match self.log.corruption_at(lsn) {
            None => false,
            Some(false) => true,
            Some(true) => self.log.missing_entry().is_some_and(|(needed, _)| needed > lsn),
        };
        let mut pieces = Vec::new();
        match self.log.read_lane(&mut cx.io(), lsn, 1, &mut pieces) {
            LaneRead::Ready { .. } => self.send_repair_pieces(cx, links, to, lsn, pieces),
            LaneRead::Waiting(read) => {
                if let Some(repair) = self.repair() {
                    repair.reads.push(RepairRead { read, to, lsn, is_miss_final });
                }
            }
            // This log ends before the entry, and no repair will extend the log.
            LaneRead::AtEnd if lsn >= self.log.next_lsn() && !self.log.is_repairing() => {
                let had_it = self.log.acked_bound().end > lsn;
                self.send_repair_miss(cx, links, to, lsn, had_it, None);
            }
            LaneRead::Gone { .. } => self.send_repair_miss(cx, links, to, lsn, true, None),
            LaneRead::AtEnd | LaneRead::Busy | LaneRead::Failed | LaneRead::Unreadable { .. } => {}
        }
    }

    /// Called when a disk read completes. Returns its pieces if the read was not for a repair request.
    pub fn on_repair_read(
        &mut self,
        cx: &mut Cx<'_>,
        links: &mut LinkSender<'_>,
        read: ReadId,
        answer: LaneRead,
        pieces: Vec<Piece>,
    ) -> Option<Vec<Piece>> {
        let found = self.repair().and_then(|repair| {
            let at = repair.reads.iter().position(|pending| pending.read == read)?;
            Some(repair.reads.swap_remove(at))
        });
        let Some(RepairRead { to, lsn, is_miss_final, .. }) = found else { return Some(pieces) };
        match answer {
            LaneRead::Unreadable { lsn: unreadable, .. } if unreadable == lsn && is_miss_final => {
                self.send_repair_miss(cx, links, to, lsn, true, None);
            }
            _ => self.send_repair_pieces(cx, links, to, lsn, pieces),
        }
        None
    }

    fn send_repair_pieces(
        &mut self,
        cx: &mut Cx<'_>,
        links: &mut LinkSender<'_>,
        to: BrokerId,
        lsn: Lsn,
        pieces: Vec<Piece>,
    ) {
        let mut entry = Vec::new();
        for piece in pieces {
            entry.extend_from_slice(cx.memory.piece(piece));
            cx.memory.release(piece.slot);
        }
        if !entry.is_empty() {
            self.send_repair_data(cx, links, to, lsn, &entry);
        }
    }

    fn send_repair_data(
        &mut self,
        cx: &mut Cx<'_>,
        links: &mut LinkSender<'_>,
        to: BrokerId,
        lsn: Lsn,
        entry: &[u8],
    ) {
        let Ok(header) = EntryHeader::decode(entry) else { return };
        let body = entry.get(ENTRY_HEADER_BYTES..ENTRY_HEADER_BYTES + header.body_len as usize);
        if body.is_some_and(|body| header.is_lost(body)) {
            self.send_repair_miss(cx, links, to, lsn, true, Some(header));
        } else {
            let message = LaneMessage::RepairData { lsn };
            self.send_with_bytes(cx, links, to, Epoch(0), &message, entry);
        }
    }

    fn send_repair_miss(
        &mut self,
        cx: &mut Cx<'_>,
        links: &mut LinkSender<'_>,
        to: BrokerId,
        lsn: Lsn,
        had_it: bool,
        header: Option<EntryHeader>,
    ) {
        let header = header.map(|header| header.encode());
        let header = header.as_ref().map_or(&[][..], |header| header);
        let message = LaneMessage::RepairMiss { lsn, had_it };
        self.send_with_bytes(cx, links, to, Epoch(0), &message, header);
    }

    /// Sends a message with a copy of `payload`.
    pub(super) fn send_with_bytes(
        &mut self,
        cx: &mut Cx<'_>,
        links: &mut LinkSender<'_>,
        to: BrokerId,
        epoch: Epoch,
        message: &LaneMessage,
        payload: &[u8],
    ) {
        if payload.is_empty() {
            self.send_message(cx, links, to, epoch, message, &[]);
            return;
        }
        let slot = cx.memory.allocate(payload.len());
        cx.memory.bytes_mut(slot)[..payload.len()].copy_from_slice(payload);
        let piece = Piece::new(slot, 0, payload.len());
        self.send_message(cx, links, to, epoch, message, &[piece]);
        cx.memory.release(slot);
    }
}
