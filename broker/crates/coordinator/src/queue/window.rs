//! The records that a queue delivers next for the first time, in memory and in the order of their due times.
//!
//! The window is a cache: a new leader builds it again from the log. A full window spills its latest records, see
//! `spilled`. With order by key, only the first unfinished record of each key gets here, see `keys`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use corelog_base::invariant;
use corelog_base::io::time::Wall;
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::batch::Record;
use corelog_protocol::ids::Offset;
use corelog_protocol::message::QueueRecord;

use super::copy;
use super::due::Rank;
use super::keys::{Hash, Keys, hash_of};
use super::progress::Progress;
use super::spilled::Spilled;

/// A queue with so many bytes of due records reads no further.
const READ_AHEAD_BYTES: usize = 2 << 20;

#[derive(Debug, Default)]
pub struct Window {
    records: BTreeMap<Offset, WaitingRecord>,
    order: BTreeSet<Rank>,
    /// `None` without order by key.
    keys: Option<Keys>,
    spilled: Spilled,
    /// The first offset that was not read yet.
    head: Offset,
    /// Lower bound of the due times from the head on. `None`: unknown.
    head_time: Option<Wall>,
    /// The head may advance up to here.
    end: Offset,
    bytes: usize,
    /// One record may reach beyond this limit.
    bytes_max: usize,
}

#[derive(Debug)]
pub struct WaitingRecord {
    pub due: Wall,
    pub record: QueueRecord,
}

impl Window {
    pub fn new(order_by_key: bool) -> Self {
        Self { keys: order_by_key.then(Keys::default), ..Self::default() }
    }

    /// With order by key, a quarter of the bytes is for the blocked records.
    pub fn set_limits(&mut self, end: Offset, bytes_max: usize) {
        self.end = end;
        self.bytes_max = bytes_max;
        if let Some(keys) = &mut self.keys {
            keys.set_limit(bytes_max / 4);
            self.bytes_max -= bytes_max / 4;
        }
        self.trim();
    }

    /// Keeps the head where it is, until the limits are set again.
    pub fn stop_head(&mut self) {
        self.end = Offset(0);
    }

    /// The offset from which the window wants records.
    pub fn next_read(&mut self, now: Wall, progress: &Progress) -> Option<Offset> {
        let finished = &progress.finished;
        // A record with an attempt matters to the window only for its key.
        self.head = match self.keys {
            Some(_) => finished.next_missing(self.head),
            None => progress.next_waiting(self.head),
        };
        if self.bytes_max == 0 {
            return None;
        }
        let is_low = self.bytes <= self.bytes_max / 2;
        // A sweep goes before the head, since spilled records hold up the window's records that rank higher.
        let mut swept = self.spilled.continue_sweep(now, finished, self.head);
        if swept.is_none() && is_low {
            self.spilled.begin_sweep_if_due(now);
            swept = self.spilled.continue_sweep(now, finished, self.head);
        }
        let starved = self.keys.as_mut().and_then(|keys| keys.next_read(progress));
        // Blocked records that the cache refuses have to be read a second time.
        let has_room_for_blocked = self.blocked_bytes() <= self.bytes_max / 16;
        let wants_read_ahead = is_low && self.bytes() < READ_AHEAD_BYTES && has_room_for_blocked;
        let unread_may_be_next =
            self.order.first().is_none_or(|first| Some(first.due) > self.head_time);
        let wants_head = (wants_read_ahead || unread_may_be_next) && self.can_advance();
        swept.or(starved).or(wants_head.then_some(self.head))
    }

    fn can_advance(&self) -> bool {
        self.head < self.end
    }

    /// A read passes a batch with these offsets next.
    pub fn begin_batch(&mut self, offsets: Range<Offset>) {
        if let Some(keys) = &mut self.keys {
            keys.begin_batch(offsets);
        }
    }

    /// A read has passed these offsets of a batch. The caller then offers the record at the last one, if there is any.
    pub fn pass(&mut self, offsets: Range<Offset>, appended: Wall) {
        self.spilled.pass(&offsets, appended);
        if offsets.contains(&self.head) && self.can_advance() {
            (self.head, self.head_time) = (offsets.end, self.head_time.max(Some(appended)));
        }
    }

    /// Notes the key of an unfinished record. Returns false if the record waits for its key, or if the head has not passed it yet.
    pub fn admit(&mut self, Rank { due, offset }: Rank, record: &Record<'_>) -> bool {
        match (&mut self.keys, record.key) {
            _ if offset >= self.head => false,
            (Some(keys), Some(key)) if !is_planted(Bug::KeyOrderIgnored) => {
                let waiting = || WaitingRecord { due, record: copy(offset, record) };
                keys.admit(offset, hash_of(key), QueueRecord::heap_bytes_of(record), waiting)
            }
            _ => true,
        }
    }

    /// As [`Self::admit`], for a record without its contents. It must have an attempt, so that the window never offers it.
    pub fn hold_key(&mut self, key: Hash, record: QueueRecord, now: Wall) {
        if let Some(keys) = &mut self.keys
            && record.offset < self.head
        {
            let offset = record.offset;
            let bytes = record.heap_bytes();
            keys.admit(offset, key, bytes, || WaitingRecord { due: now, record });
        }
    }

    /// Takes or spills an admitted record that was never delivered. Offering it again does no harm.
    pub fn offer(&mut self, rank: Rank, now: Wall, copy: impl FnOnce() -> QueueRecord) {
        if self.records.contains_key(&rank.offset) {
            return;
        }
        if self.spilled.takes(rank, now) {
            return self.spilled.insert(rank);
        }
        let record = copy();
        self.bytes += record.heap_bytes();
        self.order.insert(rank);
        self.records.insert(rank.offset, WaitingRecord { due: rank.due, record });
        invariant!(self.order.len() == self.records.len(), "a record has one rank");
        self.trim();
    }

    /// Spills the records with the highest ranks, until at most one reaches beyond the limit.
    fn trim(&mut self) {
        while self.bytes > self.bytes_max
            && let Some(&last) = self.order.last()
            && let Some(record) = self.get(last.offset)
            && self.bytes - record.heap_bytes() >= self.bytes_max
        {
            self.take(last.offset);
            self.spilled.insert(last);
        }
    }

    /// The due records in order, as long as no record outside the window can rank lower.
    pub fn available(&self, now: Wall) -> impl Iterator<Item = Offset> {
        let until = if self.can_advance() { self.head_time.min(Some(now)) } else { Some(now) };
        let spilled = self.spilled.lower_bound();
        let is_next = move |rank: &&Rank| {
            Some(rank.due) <= until && spilled.is_none_or(|bound| **rank < bound)
        };
        self.order.iter().take_while(is_next).map(|rank| rank.offset)
    }

    /// Whether further reads may find a record that is due.
    pub fn may_find_more(&self, now: Wall) -> bool {
        self.can_advance()
            || self.spilled.lower_bound().is_some_and(|bound| bound.due <= now)
            || self.keys.as_ref().is_some_and(Keys::has_starved)
    }

    pub fn get(&self, offset: Offset) -> Option<&QueueRecord> {
        self.records.get(&offset).map(|waiting| &waiting.record)
    }

    /// Removes a record for its delivery. Its key stays held.
    pub fn take(&mut self, offset: Offset) -> Option<QueueRecord> {
        let WaitingRecord { due, record } = self.records.remove(&offset)?;
        self.order.remove(&Rank { due, offset });
        self.bytes -= record.heap_bytes();
        invariant!(self.order.len() == self.records.len(), "a rank leaves with its record");
        invariant!(!self.records.is_empty() || self.bytes == 0);
        Some(record)
    }

    /// Removes finished records. The next records of their keys take their place.
    pub fn on_finished(&mut self, offsets: Range<Offset>, now: Wall, progress: &Progress) {
        while let Some((&offset, _)) = self.records.range(offsets.clone()).next() {
            self.take(offset);
        }
        let Some(keys) = &mut self.keys else { return };
        for WaitingRecord { due, record } in keys.on_finished(offsets, progress) {
            // A blocked record has an attempt if it was delivered before the queue got its order by key.
            if progress.attempts.get(record.offset).is_none() {
                self.offer(Rank { due, offset: record.offset }, now, || record);
            }
        }
    }

    /// The earliest due time in memory.
    pub fn next_due(&self) -> Option<Wall> {
        self.order.first().map(|rank| rank.due)
    }

    /// The earliest due time of the records that the window has read, in memory or spilled.
    pub fn earliest_due(&self) -> Option<Wall> {
        self.next_due().into_iter().chain(self.spilled.lower_bound().map(|rank| rank.due)).min()
    }

    /// Whether the log has records below this offset that the window has not seen.
    pub fn has_unread(&self, end: Offset) -> bool {
        self.head < end
    }

    fn blocked_bytes(&self) -> usize {
        self.keys.as_ref().map_or(0, Keys::cached_bytes)
    }

    /// Estimate of the heap bytes besides the contents of records.
    pub fn state_bytes(&self) -> usize {
        self.spilled.bytes() + self.keys.as_ref().map_or(0, Keys::state_bytes)
    }

    /// Estimate of the heap bytes of the records.
    pub fn bytes(&self) -> usize {
        self.bytes + self.blocked_bytes()
    }

    pub fn bytes_max(&self) -> usize {
        self.bytes_max
    }
}
