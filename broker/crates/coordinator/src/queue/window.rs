//! The records that a queue delivers next for the first time, in memory and in the order of their due times.
//!
//! The window is a cache: a new leader builds it again from the log. A record that is due later,
//! or has no room, leaves only its due time in the index. It is read again shortly before it is due:
//!
//! ```text
//! log ── head ──┬─────────────────────────────────────────▶ in the window, loaded ──▶ lease
//!               └─▶ index ── refill ─▶ in the window, not loaded ── read ──▲
//! ```
//! With order by key, only the first unfinished record of each key gets here, see `keys`.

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

/// A queue with so many bytes of due records reads no further.
const READ_AHEAD_BYTES: usize = 2 << 20;
/// Records that are due later stay in the index even if the window has room.
const HOLD_MS_MAX: i64 = 60_000;
/// A refill may begin so long before its first record is due.
const REFILL_LEAD_MS: i64 = 5_000;
/// A due record on the disks waits so long for earlier ones that must come from the bucket (I29).
const BUCKET_WAIT_MS_MAX: i64 = 1_000;
/// A refill moves so many records before each read, which keeps its steps short.
const REFILL_RECORDS_MAX: usize = 1_024;

#[derive(Debug, Default)]
pub struct Window {
    records: BTreeMap<Offset, WaitingRecord>,
    loads: Loads,
    /// The ranks of `records` and `loads`. All are lower than those in `index`.
    order: BTreeSet<Rank>,
    /// `None` without order by key.
    keys: Option<Keys>,
    index: DueIndex,
    /// A refill has begun, and has more records to move.
    is_refilling: bool,
    /// Only the bucket has the offsets below this one.
    disk_start: Offset,
    /// The offsets below this one cannot be read now.
    reachable_start: Offset,
    /// The records below `reachable_start` that are not loaded. They hold up no other record.
    unreachable: DueIndex,
    head: Head,
    /// The head may advance up to here.
    end: Offset,
    /// Includes the room that is kept for `loads`.
    bytes: usize,
    /// One record may reach beyond this limit.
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

    /// With order by key, a quarter of the bytes is for the blocked records.
    pub fn set_limits(&mut self, end: Offset, bytes_max: usize) {
        self.end = end;
        self.bytes_max = bytes_max;
        if let Some(keys) = &mut self.keys {
            keys.set_limit(bytes_max / 4);
            self.bytes_max -= bytes_max / 4;
        }

        // A plain backlog needs no index, or each idle queue would keep one for its last window.
        // The keys rely on a head that never goes back.
        while self.keys.is_none()
            && let Some(last) = self.surplus()
            && self.head.step_back_to(last)
        {
            self.take(last.offset);
        }
        self.trim();
    }

    /// Keeps the head where it is, until the limits are set again.
    pub fn stop_head(&mut self) {
        self.end = Offset(0);
    }

    pub fn set_disk_start(&mut self, start: Offset) {
        self.disk_start = start;
    }

    pub fn reachable_start(&self) -> Offset {
        self.reachable_start
    }

    /// Sets the records below `start` aside, and takes back those from there on.
    pub fn set_reachable_start(&mut self, start: Offset) {
        self.reachable_start = start;
        self.index.append(std::mem::take(&mut self.unreachable));
        self.unreachable = self.index.extract(Offset(0)..start);
        while let Some(offset) = self.loads.first_in(Offset(0)..start) {
            self.move_to_index(offset);
        }

        // The records that are back may rank lower than those that have taken their room.
        while let Some(&last) = self.order.last()
            && self.index.first().is_some_and(|first| first < last)
        {
            self.move_to_index(last.offset);
        }

        // An unread record may have any key, so with order by key no later record can pass it.
        if self.keys.is_none() {
            self.head.restart_at(start);
        }
    }

    /// Moves the head past the records that need no read.
    pub fn skip_settled(&mut self, progress: &Progress) {
        // A record with an attempt matters to the window only for its key.
        match &mut self.keys {
            Some(keys) => {
                self.head.skip(|from| progress.finished.next_missing(from));
                keys.next_read(progress, self.reachable_start);
            }
            None => self.head.skip(|from| progress.next_waiting(from)),
        }
    }

    /// The read that the window needs next. `may_grow`: the shard has memory for more records.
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
        // The loads have their room already, and a full window only exchanges records.
        if !may_grow && self.bytes() < self.bytes_max {
            return self.loads.next_read(self.disk_start);
        }
        self.refill(now);

        // While an unread record may be the next one, no load could be delivered. It might even
        // lose its room again. So the head goes first.
        let can_read_head = self.can_advance() && self.head.next() >= self.reachable_start;
        let is_head_urgent =
            can_read_head && self.first().is_none_or(|first| !self.head.is_before_unread(first));
        let load = if is_head_urgent { None } else { self.loads.next_read(self.disk_start) };
        if load.as_ref().is_some_and(|load| load.from >= self.disk_start) {
            return load;
        }

        let starved =
            self.keys.as_mut().and_then(|keys| keys.next_read(progress, self.reachable_start));

        // Blocked records that the cache refuses have to be read a second time.
        let has_room_for_blocked = self.blocked_bytes() <= self.bytes_max / 16;
        let has_room = self.is_low() && self.bytes() < READ_AHEAD_BYTES && has_room_for_blocked;
        let wants_head = is_head_urgent || can_read_head && has_room && !self.has_backlog();

        // A load from the bucket goes last, since the reads from the disks would wait for it.
        let from = starved.or(wants_head.then_some(self.head.next()));
        from.map(|from| WantedRead::batches(from, self.bytes_max)).or(load)
    }

    /// Reserves room in the window for the earliest records of the index.
    fn refill(&mut self, now: Wall) {
        // A refill waits until it can take many records, since these share their reads.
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

    /// Whether more records come before all unread ones than the window holds.
    fn has_backlog(&self) -> bool {
        self.index.first().is_some_and(|first| self.head.is_before_unread(first))
    }

    fn can_advance(&self) -> bool {
        self.head.next() < self.end
    }

    /// A read passes a batch with these offsets next.
    pub fn begin_batch(&mut self, offsets: Range<Offset>) {
        if let Some(keys) = &mut self.keys {
            keys.begin_batch(offsets);
        }
    }

    /// A read has passed these offsets of a batch. The caller then offers the record at the last one, if there is any.
    pub fn pass(&mut self, offsets: Range<Offset>, appended: Wall) {
        // The census reads a whole backlog. Its records are in order already, and must not fill
        // the index.
        if self.can_advance() && !self.has_backlog() {
            self.head.pass(offsets, appended);
        }
    }

    /// Notes the key of an unfinished record. Returns false if the record waits for its key, or if the head has not passed it yet.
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

    /// As [`Self::admit`], for a record without its contents. It must have an attempt, so that the window never offers it.
    pub fn hold_key(&mut self, key: Hash, record: QueueRecord, now: Wall) {
        if let Some(keys) = &mut self.keys
            && record.offset < self.head.next()
        {
            let offset = record.offset;
            let bytes = record.heap_bytes();
            keys.admit(offset, key, bytes, || WaitingRecord { due: now, record, place: None });
        }
    }

    /// Takes an admitted record that was never delivered, or notes it in the index. Offering it
    /// again does no harm.
    pub fn offer(&mut self, record: Indexed, now: Wall, copy: impl FnOnce() -> QueueRecord) {
        let offset = record.rank.offset;
        if let Some(load) = self.loads.remove(offset) {
            // The record keeps its first rank. After a clock's error a second reading may differ.
            self.bytes -= load.bytes;
            return self.insert(load, copy());
        }
        if self.records.contains_key(&offset) {
            return;
        }
        if self.index_for(offset).contains(offset) {
            // If the cleaner has moved a batch, one read of it gives all its records their new places.
            return self.index_for(offset).update(record);
        }

        let is_behind_index = self.index.first().is_some_and(|first| first < record.rank);
        // After the clock has stepped back, the window may have even later records.
        let is_last = self.order.last().is_none_or(|last| *last < record.rank);
        if is_behind_index || is_last && record.rank.due > later(now, HOLD_MS_MAX) {
            self.index_for(offset).insert(record);
        } else {
            self.insert(record, copy());
        }
    }

    /// Loads the records from this offset on, as long as the extent has them.
    pub fn on_extent(&mut self, from: Offset, extent: &Extent, now: Wall) {
        while let Some(load) = self.loads.first_from(from)
            && let Some(record) = load.place.and_then(|place| place.find(extent, load.rank.due))
        {
            self.offer(load, now, || copy(load.rank.offset, &record));
        }

        // If the first record is still wanted, it has moved or is damaged.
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

    /// The record with the highest rank, if the others fill the window without it.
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

    /// The due records in order, as long as they are loaded and no unread record can rank lower.
    pub fn available(&self, now: Wall) -> impl Iterator<Item = Offset> {
        let mut ranks = self.order.iter().take_while(move |rank| {
            rank.due <= now && (!self.can_advance() || self.head.is_before_unread(**rank))
        });

        // Behind a record that waits for the bucket, only those on the disks follow, after a moment.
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

    /// Whether further reads may find a record that is due, if none is available.
    pub fn may_find_more(&self, now: Wall) -> bool {
        self.can_advance()
            || self.next_due().is_some_and(|due| due <= now)
            || self.keys.as_ref().is_some_and(Keys::has_starved)
    }

    pub fn get(&self, offset: Offset) -> Option<&QueueRecord> {
        self.records.get(&offset).map(|waiting| &waiting.record)
    }

    /// Removes a record from the window, and returns its contents if they are loaded. Its key stays
    /// held.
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

    /// Removes finished records. The next records of their keys take their place.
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
            // A blocked record has an attempt if it was delivered before the queue got its order by key.
            if progress.attempts.get(next.record.offset).is_none() {
                self.offer(next.indexed(), now, || next.record);
            }
        }
    }

    /// The due time of the next record among those that the head has passed.
    pub fn next_due(&self) -> Option<Wall> {
        self.first().map(|rank| rank.due)
    }

    fn first(&self) -> Option<Rank> {
        self.order.first().copied().or(self.index.first())
    }

    /// The same with the records that cannot be read now.
    pub fn earliest_due(&self) -> Option<Wall> {
        self.next_due().into_iter().chain(self.unreachable.first().map(|rank| rank.due)).min()
    }

    /// Number of offsets from the head up to `end`.
    pub fn unread_count(&self, end: Offset) -> u64 {
        end.0.saturating_sub(self.head.next().0)
    }

    pub fn index_bytes(&self) -> usize {
        self.index.bytes() + self.unreachable.bytes()
    }

    fn blocked_bytes(&self) -> usize {
        self.keys.as_ref().map_or(0, Keys::cached_bytes)
    }

    /// Estimate of the heap bytes besides the contents of records.
    pub fn state_bytes(&self) -> usize {
        self.index_bytes() + self.keys.as_ref().map_or(0, Keys::state_bytes)
    }

    /// Estimate of the heap bytes of the records.
    pub fn bytes(&self) -> usize {
        self.bytes + self.blocked_bytes()
    }

    pub fn bytes_max(&self) -> usize {
        self.bytes_max
    }
}
