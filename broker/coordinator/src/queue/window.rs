//! The records that a queue delivers next for the first time, in memory and in the order of their due times.
//!
//! The window is a cache: a new leader builds it again from the log. A full window spills its latest records, see
//! `spilled`. With order by key it stops reading instead, since each record depends on all earlier ones.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use corelog_base::io::time::Wall;
use corelog_base::offset_set::OffsetSet;
use corelog_protocol::ids::Offset;
use corelog_protocol::message::QueueRecord;

use super::due::Rank;
use super::keys::Keys;
use super::spilled::Spilled;

/// A queue with so many bytes of due records reads no further.
const READ_AHEAD_BYTES: usize = 2 << 20;

#[derive(Debug, Default)]
pub struct Window {
    records: BTreeMap<Offset, WaitingRecord>,
    /// The records that do not wait for their key.
    order: BTreeSet<Rank>,
    /// `None` without order by key.
    keys: Option<Keys>,
    pub spilled: Spilled,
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
struct WaitingRecord {
    due: Wall,
    record: QueueRecord,
}

impl Window {
    pub fn new(order_by_key: bool) -> Self {
        Self { keys: order_by_key.then(Keys::default), ..Self::default() }
    }

    pub fn set_limits(&mut self, end: Offset, bytes_max: usize) {
        (self.end, self.bytes_max) = (end, bytes_max);
        self.trim();
    }

    /// The offset from which the window wants records.
    pub fn next_read(&mut self, now: Wall, finished: &OffsetSet) -> Option<Offset> {
        self.head = finished.next_missing(self.head);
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
        let wants_read_ahead = is_low && self.bytes < READ_AHEAD_BYTES;
        let unread_may_be_next =
            self.order.first().is_none_or(|first| Some(first.due) > self.head_time);
        let wants_head = (wants_read_ahead || unread_may_be_next) && self.can_advance();
        swept.or(wants_head.then_some(self.head))
    }

    /// Whether the head may move. With order by key nothing is spilled, so the head stops before the window is full.
    fn can_advance(&self) -> bool {
        self.head < self.end && (self.keys.is_none() || self.bytes <= self.bytes_max / 4 * 3)
    }

    /// A read has passed these offsets of a batch. The caller then offers the record at the last one, if there is any.
    pub fn pass(&mut self, offsets: Range<Offset>, appended: Wall) {
        self.spilled.pass(&offsets);
        if offsets.contains(&self.head) {
            (self.head, self.head_time) = (offsets.end, self.head_time.max(Some(appended)));
        }
    }

    /// Makes later records of this key wait for an unfinished one.
    pub fn hold_key(&mut self, offset: Offset, key: Option<&[u8]>) {
        if let (Some(keys), Some(key)) = (&mut self.keys, key)
            && offset < self.head
        {
            keys.insert(offset, key);
        }
    }

    /// Takes or spills a record that was never delivered. Offering it again does no harm.
    pub fn offer(&mut self, rank: Rank, now: Wall, copy: impl FnOnce() -> QueueRecord) {
        if rank.offset >= self.head || self.records.contains_key(&rank.offset) {
            return;
        }
        if self.keys.is_none() && self.spilled.takes(rank, now) {
            return self.spilled.insert(rank);
        }
        if !self.keys.as_ref().is_some_and(|keys| keys.is_blocked(rank.offset)) {
            self.order.insert(rank);
        }
        let record = copy();
        self.bytes += record.heap_bytes();
        self.records.insert(rank.offset, WaitingRecord { due: rank.due, record });
        self.trim();
    }

    /// Evicts the last records until at most one reaches beyond the limit.
    fn trim(&mut self) {
        while self.bytes > self.bytes_max
            && let Some(last) = self.last()
            && self.bytes - last.record.heap_bytes() >= self.bytes_max
        {
            let (due, offset) = (last.due, last.record.offset);
            self.remove(offset..offset.next());
            match self.keys {
                // The head moves back, and reads the record again.
                Some(_) => (self.head, self.head_time) = (offset, None),
                None => self.spilled.insert(Rank { due, offset }),
            }
        }
    }

    /// The record with the highest rank, or with the highest offset if the order is by key.
    fn last(&self) -> Option<&WaitingRecord> {
        match self.keys {
            Some(_) => self.records.values().next_back(),
            None => self.order.last().and_then(|rank| self.records.get(&rank.offset)),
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
        self.can_advance() || self.spilled.lower_bound().is_some_and(|bound| bound.due <= now)
    }

    pub fn get(&self, offset: Offset) -> Option<&QueueRecord> {
        self.records.get(&offset).map(|waiting| &waiting.record)
    }

    /// Removes a record for its delivery. Its key stays held.
    pub fn take(&mut self, offset: Offset) -> Option<QueueRecord> {
        let WaitingRecord { due, record } = self.records.remove(&offset)?;
        self.order.remove(&Rank { due, offset });
        self.bytes -= record.heap_bytes();
        Some(record)
    }

    /// Removes records, and frees their keys.
    pub fn remove(&mut self, offsets: Range<Offset>) {
        while let Some((&offset, _)) = self.records.range(offsets.clone()).next() {
            self.take(offset);
        }
        for offset in self.keys.as_mut().map(|keys| keys.remove(offsets)).unwrap_or_default() {
            self.order
                .extend(self.records.get(&offset).map(|waiting| Rank { due: waiting.due, offset }));
        }
    }

    pub fn next_due(&self) -> Option<Wall> {
        self.order.first().map(|rank| rank.due)
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn bytes_max(&self) -> usize {
        self.bytes_max
    }
}
