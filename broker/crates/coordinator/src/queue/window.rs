//! The window holds the records that are next in line for their first delivery. It keeps them in memory, ordered by due
//! time.
//!
//! The window is a cache: a new leader rebuilds it from the log. If a record is due later or does not fit in the
//! window, only its due time is kept, and that time goes into the index. The record is reread shortly before it is due:
//!
//! ```text
//! log ── head ──┬─────────────────────────────────────────▶ in the window, loaded ──▶ lease
//!               └─▶ index ── refill ─▶ in the window, not loaded ── read ──▲
//! ```
//! With key ordering, only the first unfinished record of each key enters the window; see `keys`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use corelog_base::invariant;
use corelog_base::io::time::Wall;
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::batch::Record;
use corelog_protocol::ids::Offset;
use corelog_protocol::message::QueueRecord;

use super::due::{Rank, later};
use super::due_index::{DueIndex, Indexed};
use super::head::Head;
use super::keys::{Hash, Keys, hash_of};
use super::loads::Loads;
use super::place::{Extent, Place};
use super::progress::Progress;
use super::{WantedRead, copy};

/// A queue stops reading ahead once it has this many bytes of due records.
const READ_AHEAD_BYTES: usize = 2 << 20;
/// Records that are due later than this stay in the index even if the window has space.
const HOLD_MS_MAX: i64 = 60_000;
/// A refill may begin this long before its first record is due.
const REFILL_LEAD_MS: i64 = 5_000;
/// If earlier records must be read from the bucket, a due record on local disk waits this long for them (I29).
const BUCKET_WAIT_MS_MAX: i64 = 1_000;
/// A refill moves at most this many records before each read, so that its steps stay short.
const REFILL_RECORDS_MAX: usize = 1_024;

#[derive(Debug, Default)]
pub struct Window {
    records: BTreeMap<Offset, WaitingRecord>,
    loads: Loads,
    /// The ranks of the records in `records` and `loads`. All of them are lower than the ranks in `index`.
    order: BTreeSet<Rank>,
    /// The state for key ordering. `None` if the queue does not order by key.
    keys: Option<Keys>,
    index: DueIndex,
    /// A refill has begun, and has more records to move.
    is_refilling: bool,
    /// Offsets below this one exist only in the bucket.
    disk_start: Offset,
    /// The offsets below this one cannot be read now.
    reachable_start: Offset,
    /// The unloaded records below `reachable_start`. They do not hold up other records.
    unreachable: DueIndex,
    head: Head,
    /// The read head may advance up to here.
    end: Offset,
    /// The size of the records in the window, including the space reserved for `loads`.
    bytes: usize,
    /// The window may exceed this limit by one record.
    bytes_max: usize,
}

#[derive(Debug)]
pub struct WaitingRecord {
    pub due: Wall,
    pub record: QueueRecord,
    place: Option<Place>,
}

impl WaitingRecord {
    fn indexed(&self) -> Indexed {
        let rank = Rank { due: self.due, offset: self.record.offset };
        Indexed { rank, bytes: self.record.heap_bytes(), place: self.place }
    }
}

impl Window {
    pub fn new(order_by_key: bool) -> Self {
        Self { keys: order_by_key.then(Keys::default), ..Self::default() }
    }

    /// Sets how far the read head may advance, and the window's size limit. With key ordering, a quarter of `bytes_max`
    /// is reserved for blocked records.
    pub fn set_limits(&mut self, end: Offset, bytes_max: usize) {
        self.end = end;
        self.bytes_max = bytes_max;
        if let Some(keys) = &mut self.keys {
            keys.set_limit(bytes_max / 4);
            self.bytes_max -= bytes_max / 4;
        }

        // When evicting records that belong to a plain backlog, rewind the read head instead of indexing them.
        // Otherwise every idle queue would keep an index of its last window. Rewinding is not possible with key
        // ordering, which requires that the head never move back.
        while self.keys.is_none()
            && let Some(last) = self.surplus()
            && self.head.step_back_to(last)
        {
            self.take(last.offset);
        }
        self.trim();
    }

    /// Stops the read head until the limits are set again.
    pub fn stop_head(&mut self) {
        self.end = Offset(0);
    }

    pub fn set_disk_start(&mut self, start: Offset) {
        self.disk_start = start;
    }

    pub fn reachable_start(&self) -> Offset {
        self.reachable_start
    }

    /// Sets aside the records below `start`, and restores those at or above it.
    pub fn set_reachable_start(&mut self, start: Offset) {
        self.reachable_start = start;
        self.index.append(std::mem::take(&mut self.unreachable));
        self.unreachable = self.index.extract(Offset(0)..start);
        while let Some(offset) = self.loads.first_in(Offset(0)..start) {
            self.move_to_index(offset);
        }

        // The restored records may be due earlier than records that have entered the window in the meantime.
        while let Some(&last) = self.order.last()
            && self.index.first().is_some_and(|first| first < last)
        {
            self.move_to_index(last.offset);
        }

        // With key ordering, the head must not skip ahead. A skipped record could have any key, so a later record with
        // the same key might be delivered before it.
        if self.keys.is_none() {
            self.head.restart_at(start);
        }
    }

    /// Moves the read head past the records that need not be read.
    pub fn skip_settled(&mut self, progress: &Progress) {
        // Records that were already delivered need to be read only with key ordering, to learn which keys they block.
        match &mut self.keys {
            Some(keys) => {
                self.head.skip(|from| progress.finished.next_missing(from));
                keys.next_read(progress, self.reachable_start);
            }
            None => self.head.skip(|from| progress.next_waiting(from)),
        }
    }

    /// The read that the window needs next. `may_grow` says whether the shard has memory for more records.
    pub fn next_read(
        &mut self,
        now: Wall,
        progress: &Progress,
        may_grow: bool,
    ) -> Option<WantedRead> {
        self.skip_settled(progress);
        if self.bytes_max == 0 {
            return None;
        }
        // Without spare memory, allow only reads that need no extra memory. Pending loads already have their space
        // reserved, and a full window evicts one record for each record that it adds.
        if !may_grow && self.bytes() < self.bytes_max {
            return self.loads.next_read(self.disk_start);
        }
        self.refill(now);

        // If an unread record could be the next one to deliver, advance the read head before loading anything. Any
        // record that was loaded now could not be delivered yet, and might even be evicted again.
        let can_read_head = self.can_advance() && self.head.next() >= self.reachable_start;
        let is_head_urgent =
            can_read_head && self.first().is_none_or(|first| !self.head.is_before_unread(first));
        let load = if is_head_urgent { None } else { self.loads.next_read(self.disk_start) };
        if load.as_ref().is_some_and(|load| load.from >= self.disk_start) {
            return load;
        }

        let starved =
            self.keys.as_mut().and_then(|keys| keys.next_read(progress, self.reachable_start));

        // Stop reading ahead when many records are blocked by their keys, because blocked records that do not fit in
        // the cache have to be read a second time.
        let has_room_for_blocked = self.blocked_bytes() <= self.bytes_max / 16;
        let has_room = self.is_low() && self.bytes() < READ_AHEAD_BYTES && has_room_for_blocked;
        let wants_head = is_head_urgent || can_read_head && has_room && !self.has_backlog();

        // A load from the bucket goes last, because local disk reads would otherwise have to wait for it.
        let from = starved.or(wants_head.then_some(self.head.next()));
        from.map(|from| WantedRead::batches(from, self.bytes_max)).or(load)
    }

    /// Reserves space in the window for the earliest records in the index.
    fn refill(&mut self, now: Wall) {
        // Delay a refill until it can move many records, because one read can then load several of them.
        self.is_refilling |= self.is_low() && self.has_indexed_until(later(now, REFILL_LEAD_MS));

        for _ in 0..REFILL_RECORDS_MAX {
            self.is_refilling &=
                self.bytes < self.bytes_max && self.has_indexed_until(later(now, HOLD_MS_MAX));
            if !self.is_refilling {
                return;
            }
            let Some(record) = self.index.pop_first() else { return };
            self.bytes += record.bytes;
            self.order.insert(record.rank);
            self.loads.insert(record);
        }
    }

    fn is_low(&self) -> bool {
        self.bytes <= self.bytes_max / 2
    }

    fn has_indexed_until(&self, time: Wall) -> bool {
        self.index.first().is_some_and(|first| first.due <= time)
    }

    /// Whether the queue already knows of more records than the window can hold. Only records that are due before all
    /// unread records count.
    fn has_backlog(&self) -> bool {
        self.index.first().is_some_and(|first| self.head.is_before_unread(first))
    }

    fn can_advance(&self) -> bool {
        self.head.next() < self.end
    }

    /// Called before a read processes a batch with these offsets.
    pub fn begin_batch(&mut self, offsets: Range<Offset>) {
        if let Some(keys) = &mut self.keys {
            keys.begin_batch(offsets);
        }
    }

    /// Called when a read has covered these offsets of a batch. The caller then offers the record at the last offset,
    /// if there is one.
    pub fn pass(&mut self, offsets: Range<Offset>, appended: Wall) {
        // The delayed-record census reads the whole backlog, but the read head must not advance with the census.
        // Backlog records are already in delivery order in the log, so adding them to the index would only fill it up.
        if self.can_advance() && !self.has_backlog() {
            self.head.pass(offsets, appended);
        }
    }

    /// Registers the key of an unfinished record. Returns false if the record is blocked by its key, or if the read
    /// head has not passed it yet.
    pub fn admit(&mut self, indexed: Indexed, record: &Record<'_>) -> bool {
        let Indexed { rank: Rank { due, offset }, bytes, place } = indexed;
        match (&mut self.keys, record.key) {
            _ if self.loads.get(offset).is_some() => true,
            _ if offset >= self.head.next() => false,
            (Some(keys), Some(key)) if !is_planted(Bug::KeyOrderIgnored) => {
                let waiting = || WaitingRecord { due, record: copy(offset, record), place };
                keys.admit(offset, hash_of(key), bytes, waiting)
            }
            _ => true,
        }
    }

    /// Like [`Self::admit`], but for a record whose contents are not available. The record must have an attempt, so
    /// that the window never offers it.
    pub fn hold_key(&mut self, key: Hash, record: QueueRecord, now: Wall) {
        if let Some(keys) = &mut self.keys
            && record.offset < self.head.next()
        {
            let offset = record.offset;
            let bytes = record.heap_bytes();
            keys.admit(offset, key, bytes, || WaitingRecord { due: now, record, place: None });
        }
    }

    /// Adds an admitted, never-delivered record to the window or the index. Offering it again is harmless.
    pub fn offer(&mut self, record: Indexed, now: Wall, copy: impl FnOnce() -> QueueRecord) {
        let offset = record.rank.offset;
        if let Some(load) = self.loads.remove(offset) {
            // Keep the rank from the first read. After a clock error, the current read may have computed a different
            // due time.
            self.bytes -= load.bytes;
            return self.insert(load, copy());
        }
        if self.records.contains_key(&offset) {
            return;
        }
        if self.index_for(offset).contains(offset) {
            // If the cleaner has moved a batch, one read of the batch updates the locations of all the batch's records.
            return self.index_for(offset).update(record);
        }

        let is_behind_index = self.index.first().is_some_and(|first| first < record.rank);
        // After the clock has jumped back, the window may hold records that are due even later than this one.
        let is_last = self.order.last().is_none_or(|last| *last < record.rank);
        if is_behind_index || is_last && record.rank.due > later(now, HOLD_MS_MAX) {
            self.index_for(offset).insert(record);
        } else {
            self.insert(record, copy());
        }
    }

    /// Loads the records that the extent contains, starting at this offset.
    pub fn on_extent(&mut self, from: Offset, extent: &Extent, now: Wall) {
        while let Some(load) = self.loads.first_from(from)
            && let Some(record) = load.place.and_then(|place| place.find(extent, load.rank.due))
        {
            self.offer(load, now, || copy(load.rank.offset, &record));
        }

        // If the first record is still not loaded, it has moved or is damaged.
        self.loads.forget_place(from);
    }

    fn insert(&mut self, Indexed { rank, place, .. }: Indexed, record: QueueRecord) {
        self.bytes += record.heap_bytes();
        self.order.insert(rank);
        self.records.insert(rank.offset, WaitingRecord { due: rank.due, record, place });
        self.trim();
    }

    fn trim(&mut self) {
        while let Some(last) = self.surplus() {
            self.move_to_index(last.offset);
        }
    }

    /// Returns the last record in delivery order, if the window would still be full without that record.
    fn surplus(&self) -> Option<Rank> {
        if self.bytes <= self.bytes_max {
            return None;
        }
        let last = self.find(self.order.last()?.offset)?;
        (self.bytes - last.bytes >= self.bytes_max).then_some(last.rank)
    }

    fn move_to_index(&mut self, offset: Offset) {
        if let Some(record) = self.find(offset) {
            self.take(offset);
            self.index_for(offset).insert(record);
        }
    }

    fn index_for(&mut self, offset: Offset) -> &mut DueIndex {
        if offset < self.reachable_start { &mut self.unreachable } else { &mut self.index }
    }

    /// A record in the window, loaded or not.
    fn find(&self, offset: Offset) -> Option<Indexed> {
        self.records.get(&offset).map(WaitingRecord::indexed).or_else(|| self.loads.get(offset))
    }

    /// The due time of a record in the window or in the index.
    pub fn due_of(&self, offset: Offset) -> Option<Wall> {
        self.find(offset).map(|record| record.rank.due).or_else(|| self.index.due_of(offset))
    }

    /// The due records, in order. Stops at the first record that is not loaded, or that an unread record might precede.
    pub fn available(&self, now: Wall) -> impl Iterator<Item = Offset> {
        let mut ranks = self.order.iter().take_while(move |rank| {
            rank.due <= now && (!self.can_advance() || self.head.is_before_unread(**rank))
        });

        // Once a record is waiting to be read from the bucket, only records on local disk may overtake it, and only
        // after a short delay.
        let mut awaits_bucket = false;
        std::iter::from_fn(move || {
            loop {
                let &Rank { due, offset } = ranks.next()?;
                let is_loaded = self.loads.get(offset).is_none();
                if offset < self.disk_start && (awaits_bucket || !is_loaded) {
                    awaits_bucket = true;
                    continue;
                }
                let has_its_turn = !awaits_bucket || later(due, BUCKET_WAIT_MS_MAX) <= now;
                return (is_loaded && has_its_turn).then_some(offset);
            }
        })
        .fuse()
    }

    /// Whether further reads may find a due record, assuming that no record is available now.
    pub fn may_find_more(&self, now: Wall) -> bool {
        self.can_advance()
            || self.next_due().is_some_and(|due| due <= now)
            || self.keys.as_ref().is_some_and(Keys::has_starved)
    }

    pub fn get(&self, offset: Offset) -> Option<&QueueRecord> {
        self.records.get(&offset).map(|waiting| &waiting.record)
    }

    /// Removes a record from the window, and returns its contents if they are loaded. The record still blocks its key.
    pub fn take(&mut self, offset: Offset) -> Option<QueueRecord> {
        let loaded = self.records.remove(&offset);
        let Indexed { rank, bytes, .. } = match &loaded {
            Some(waiting) => waiting.indexed(),
            None => self.loads.remove(offset)?,
        };
        let had_rank = self.order.remove(&rank);
        self.bytes -= bytes;
        invariant!(had_rank, "a rank leaves with its record");
        invariant!(!self.order.is_empty() || self.bytes == 0);
        loaded.map(|waiting| waiting.record)
    }

    /// Removes finished records. With key ordering, each finished record is replaced by the next record with the same
    /// key.
    pub fn on_finished(&mut self, offsets: Range<Offset>, now: Wall, progress: &Progress) {
        while let Some((&offset, _)) = self.records.range(offsets.clone()).next() {
            self.take(offset);
        }
        while let Some(offset) = self.loads.first_in(offsets.clone()) {
            self.take(offset);
        }
        self.index.extract(offsets.clone());
        self.unreachable.extract(offsets.clone());

        let Some(keys) = &mut self.keys else { return };
        for next in keys.on_finished(offsets, progress) {
            // A blocked record has an attempt if it was delivered before key ordering was enabled on the queue.
            if progress.attempts.get(next.record.offset).is_none() {
                self.offer(next.indexed(), now, || next.record);
            }
        }
    }

    /// The earliest due time among the records that the read head has passed.
    pub fn next_due(&self) -> Option<Wall> {
        self.first().map(|rank| rank.due)
    }

    fn first(&self) -> Option<Rank> {
        self.order.first().copied().or(self.index.first())
    }

    /// Like `next_due`, but includes the records that cannot be read right now.
    pub fn earliest_due(&self) -> Option<Wall> {
        self.next_due().into_iter().chain(self.unreachable.first().map(|rank| rank.due)).min()
    }

    /// The number of offsets from the read head up to `end`.
    pub fn unread_count(&self, end: Offset) -> u64 {
        end.0.saturating_sub(self.head.next().0)
    }

    pub fn index_bytes(&self) -> usize {
        self.index.bytes() + self.unreachable.bytes()
    }

    fn blocked_bytes(&self) -> usize {
        self.keys.as_ref().map_or(0, Keys::cached_bytes)
    }

    /// Estimated heap usage in bytes, excluding record contents.
    pub fn state_bytes(&self) -> usize {
        self.index_bytes() + self.keys.as_ref().map_or(0, Keys::state_bytes)
    }

    /// Estimated heap usage of the records in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes + self.blocked_bytes()
    }

    pub fn bytes_max(&self) -> usize {
        self.bytes_max
    }
}
