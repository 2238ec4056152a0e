//! I1, I3, I4, I5: acknowledgments, failures and the records that consumers read must be consistent, even after
//! crashes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use corelog_protocol::message::{Cleanup, CleanupPolicy};

use super::record::{RecordId, StoredRecord};
use crate::trace::{Checked, Violation};

/// A partition of one of the run's topics. The run numbers its topics, and never creates the same one twice.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct PartitionRef {
    pub topic: usize,
    pub partition: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fate {
    Open,
    /// Acknowledged at this partition and offset.
    Acked(PartitionRef, u64),
    /// Acknowledged without an offset, at level `none`.
    Sent,
    Definite,
    Indefinite,
}

#[derive(Clone, Copy, Debug)]
struct Sent {
    topic: usize,
    bytes: u32,
    /// Bytes in its key and headers, beyond those of an ordinary record.
    extra_bytes: u32,
    wall_ms: i64,
    fate: Fate,
    seen: Option<(PartitionRef, u64)>,
    /// Set if the medium lost this record, so that no guarantee applies to it. Holds the first offset that was lost
    /// with it.
    void_from: Option<u64>,
    /// The record may be stored at several offsets of its partition.
    may_repeat: bool,
}

impl Sent {
    fn acked(&self) -> Option<(PartitionRef, u64)> {
        match self.fate {
            Fate::Acked(place, offset) => Some((place, offset)),
            _ => None,
        }
    }
}

#[derive(Debug, Default)]
struct Partition {
    /// Records acknowledged as durable, by offset.
    acked: BTreeMap<u64, RecordId>,
    /// Records seen by a consumer, by offset.
    seen: BTreeMap<u64, RecordId>,
    /// End of the records that were acknowledged `quorum_durable`.
    committed_end: u64,
    /// The lowest offset whose record the medium lost, leaving no evidence that it was durable.
    void_from: Option<u64>,
}

impl Partition {
    /// The medium lost the record at `first`, so the partition may have ended there.
    fn end_from(&mut self, first: u64) {
        self.void_from = Some(self.void_from.map_or(first, |from| from.min(first)));
    }
}

/// The retention settings of a topic.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Kept {
    pub age_ms: Option<u64>,
    pub bytes: Option<u64>,
    pub cleanup: Cleanup,
}

#[derive(Debug, Default)]
struct Topic {
    kept: Kept,
    deleted: bool,
}

#[derive(Debug, Default)]
pub struct History {
    topics: Vec<Topic>,
    partitions: BTreeMap<PartitionRef, Partition>,
    /// Sent records by producer, then sequence.
    sent: Vec<Vec<Sent>>,
    /// Copies that the medium lost. A consumer may have fetched one before, and the producer may have stored another.
    lost_copies: BTreeSet<StoredRecord>,
    pub read_back: u64,
    pub failures: u64,
    pub definite: u64,
    pub indefinite: u64,
    pub indefinite_seen: u64,
    /// Durable records that damage has made unreadable, with a typed error.
    pub lost_to_damage: u64,
    /// Durable records that the medium lost, leaving no evidence that they were durable.
    pub voided: u64,
}

/// The result of reading a whole partition while nothing else happens.
#[derive(Debug, Default)]
pub struct ReadBack {
    pub log_start: u64,
    pub committed_end: u64,
    pub records: BTreeMap<u64, RecordId>,
    /// Ranges that the broker reported as corrupt, with exclusive ends.
    pub corrupt: Vec<(u64, u64)>,
    /// Missing offsets that compaction may have removed.
    pub compacted: BTreeSet<u64>,
}

impl Sent {
    fn stored_bytes_max(&self) -> u64 {
        u64::from(self.bytes + self.extra_bytes) + OVERHEAD_BYTES_MAX
    }
}

impl History {
    pub fn add_topic(&mut self, kept: Kept) -> usize {
        self.topics.push(Topic { kept, deleted: false });
        self.topics.len() - 1
    }

    /// Drops all guarantees for this topic.
    pub fn on_deleting(&mut self, topic: usize) {
        self.topics[topic].deleted = true;
    }

    /// Restores all guarantees for this topic, including those for the records from before its deletion (I35).
    pub fn on_undeleted(&mut self, topic: usize) {
        self.topics[topic].deleted = false;
    }

    pub fn is_deleted(&self, topic: usize) -> bool {
        self.topics[topic].deleted
    }

    pub fn add_producer(&mut self) -> u32 {
        self.sent.push(Vec::new());
        self.sent.len() as u32 - 1
    }

    /// A record is about to be handed to a client.
    pub fn on_send(&mut self, producer: u32, topic: usize, bytes: usize, wall_ms: i64) -> RecordId {
        let sent = &mut self.sent[producer as usize];
        let sequence = sent.len() as u32;
        sent.push(Sent {
            topic,
            bytes: bytes as u32,
            extra_bytes: 0,
            wall_ms,
            fate: Fate::Open,
            seen: None,
            void_from: None,
            may_repeat: false,
        });
        RecordId { producer, sequence }
    }

    pub fn allow_repetition(&mut self, id: RecordId) {
        self.sent[id.producer as usize][id.sequence as usize].may_repeat = true;
    }

    /// `offset` is absent at level `none`. `durable` is set if the level that was reached survives a crash.
    pub fn on_delivered(
        &mut self,
        id: RecordId,
        place: PartitionRef,
        offset: Option<u64>,
        durable: bool,
    ) -> Checked {
        let sent = self.record(id)?;
        if sent.fate != Fate::Open {
            return Err(Violation::new(
                "client",
                format!("{id:?} is delivered after {:?}", sent.fate),
            ));
        }
        let Some(offset) = offset else {
            sent.fate = Fate::Sent;
            return Ok(());
        };
        sent.fate = Fate::Acked(place, offset);
        match sent.seen {
            Some(seen) if seen != (place, offset) && !sent.may_repeat => {
                return Err(Violation::new(
                    "I4",
                    format!("{id:?} was seen at {seen:?} and acknowledged at {place:?} {offset}"),
                ));
            }
            _ => {}
        }
        if !durable || sent.void_from.is_some() {
            return Ok(());
        }
        let partition = self.partitions.entry(place).or_default();
        let other =
            partition.acked.insert(offset, id).or_else(|| partition.seen.get(&offset).copied());
        match other {
            Some(other) if other != id => {
                let text = format!(
                    "{place:?} offset {offset} was acknowledged for {id:?} and belongs to {other:?}"
                );
                Err(Violation::new("I4", text))
            }
            _ => Ok(()),
        }
    }

    pub fn on_failed(&mut self, id: RecordId, definite: bool) -> Checked {
        self.failures += 1;
        *(if definite { &mut self.definite } else { &mut self.indefinite }) += 1;
        let sent = self.record(id)?;
        if sent.fate != Fate::Open {
            return Err(Violation::new("client", format!("{id:?} fails after {:?}", sent.fate)));
        }
        sent.fate = if definite { Fate::Definite } else { Fate::Indefinite };
        match sent.seen {
            Some(seen) if definite => Err(Violation::new(
                "I5",
                format!("{id:?} failed for certain and was seen at {seen:?}"),
            )),
            _ => Ok(()),
        }
    }

    /// Called before a record with an unknown outcome gets its final result.
    pub fn on_resolving(&mut self, id: RecordId) -> Checked {
        let sent = self.record(id)?;
        match std::mem::replace(&mut sent.fate, Fate::Open) {
            Fate::Indefinite => Ok(()),
            fate => Err(Violation::new("client", format!("{id:?} is resolved after {fate:?}"))),
        }
    }

    pub fn is_topic_of_record_deleted(&self, id: RecordId) -> bool {
        self.is_deleted(self.sent_of(id).topic)
    }

    /// Records that the key or headers have `bytes` extra bytes, which count toward size-based retention.
    pub fn set_extra_bytes(&mut self, id: RecordId, bytes: usize) {
        self.sent[id.producer as usize][id.sequence as usize].extra_bytes = bytes as u32;
    }

    /// Called when a consumer has read a record whose bytes match its identity.
    pub fn on_seen(
        &mut self,
        id: RecordId,
        bytes: usize,
        place: PartitionRef,
        offset: u64,
    ) -> Checked {
        let is_lost_copy = self.lost_copies.contains(&(offset, id));
        let sent = self.record(id)?;
        if sent.topic != place.topic || sent.bytes as usize != bytes {
            return Err(Violation::new(
                "I10",
                format!("{id:?} was read at {place:?} {offset}, it was sent as {sent:?}"),
            ));
        }
        match (sent.fate, sent.seen) {
            (Fate::Definite, _) => {
                let text = format!("{id:?} failed for certain and is at {place:?} offset {offset}");
                return Err(Violation::new("I5", text));
            }
            (_, Some(seen)) if seen.0 != place || seen.1 != offset && !sent.may_repeat => {
                let text = format!("{id:?} is at {seen:?} and at {place:?} offset {offset}");
                return Err(Violation::new("I5", text));
            }
            (Fate::Acked(at, acked), _)
                if at != place || acked != offset && !is_lost_copy && !sent.may_repeat =>
            {
                let text = format!(
                    "{id:?} was acknowledged at {at:?} {acked} and read at {place:?} {offset}"
                );
                return Err(Violation::new("I4", text));
            }
            // The consumer fetched the record before the medium lost it, and continues after it.
            _ if let Some(first) = sent.void_from => {
                self.partitions.entry(place).or_default().end_from(first);
                return Ok(());
            }
            (fate, None) => {
                sent.seen = Some((place, offset));
                if fate == Fate::Indefinite {
                    self.indefinite_seen += 1;
                }
            }
            _ => {}
        }
        let partition = self.partitions.entry(place).or_default();
        let seen =
            partition.seen.insert(offset, id).or_else(|| partition.acked.get(&offset).copied());
        match seen {
            Some(other) if other != id => {
                let text = format!("{place:?} offset {offset} was {other:?} and is now {id:?}");
                Err(Violation::new("I3", text))
            }
            _ => Ok(()),
        }
    }

    /// Called when the medium has lost these records of a partition, starting at offset `first`, with no evidence left
    /// that they were durable. From now on each record may or may not be present, its offset may belong to another
    /// record, and the partition may have ended at `first`.
    pub fn void(&mut self, first: u64, records: &[StoredRecord]) {
        self.lost_copies.extend(records);
        let mut place = None;
        for (_, id) in records {
            let Ok(sent) = self.record(*id) else { continue };
            sent.void_from = Some(first);
            let seen = sent.seen.take();
            let mut copies: Vec<_> = seen.into_iter().chain(sent.acked()).collect();
            if sent.may_repeat {
                for (at, partition) in &self.partitions {
                    copies.extend(
                        partition
                            .seen
                            .iter()
                            .filter(|(_, seen)| *seen == id)
                            .map(|(offset, _)| (*at, *offset)),
                    );
                }
            }
            for (at, offset) in copies {
                place = Some(at);
                let Some(partition) = self.partitions.get_mut(&at) else { continue };
                if partition.acked.get(&offset) == Some(id) {
                    partition.acked.remove(&offset);
                    self.voided += 1;
                }
                if partition.seen.get(&offset) == Some(id) {
                    partition.seen.remove(&offset);
                }
            }
        }
        // A partition without acknowledged or read records has no guarantees to lose.
        if let Some(partition) = place.and_then(|place| self.partitions.get_mut(&place)) {
            partition.end_from(first);
        }
    }

    /// Whether the medium has lost so much that a partition may have ended here.
    pub fn may_have_ended(&self, place: PartitionRef, end: u64) -> bool {
        let from = self.partitions.get(&place).and_then(|partition| partition.void_from);
        from.is_some_and(|from| from <= end)
    }

    /// Whether a record is known to have been at this offset.
    pub fn is_known(&self, place: PartitionRef, offset: u64) -> bool {
        let partition = self.partitions.get(&place);
        partition.is_some_and(|it| it.acked.contains_key(&offset) || it.seen.contains_key(&offset))
    }

    /// When the record at this offset was handed to its producer, in ms since the Unix epoch. Returns `None` if no
    /// record is known there.
    pub fn sent_at(&self, place: PartitionRef, offset: u64) -> Option<i64> {
        let partition = self.partitions.get(&place)?;
        let id = partition.acked.get(&offset).or(partition.seen.get(&offset))?;
        Some(self.sent.get(id.producer as usize)?.get(id.sequence as usize)?.wall_ms)
    }

    /// The partitions for which some guarantee has been made.
    pub fn promised(&self) -> BTreeSet<PartitionRef> {
        let places = self.partitions.keys().copied();
        places.filter(|place| !self.topics[place.topic].deleted).collect()
    }

    /// The records below `end` were acknowledged `quorum_durable`.
    pub fn on_committed(&mut self, place: PartitionRef, end: u64) {
        let partition = self.partitions.entry(place).or_default();
        partition.committed_end = partition.committed_end.max(end);
    }

    /// The minimum high watermark that a partition must have by now. Weaker acknowledgments do not count, because they
    /// precede the commit, even if their record must survive.
    pub fn high_watermark_at_least(&self, place: PartitionRef) -> u64 {
        let Some(partition) = self.partitions.get(&place) else { return 0 };
        let seen_end = partition.seen.last_key_value().map_or(0, |(offset, _)| offset + 1);
        partition.committed_end.max(seen_end)
    }

    /// The timestamp of a record that was acknowledged as durable or read.
    pub fn timestamp_at(&self, place: PartitionRef, offset: u64) -> Option<i64> {
        let partition = self.partitions.get(&place)?;
        let id = partition.seen.get(&offset).or_else(|| partition.acked.get(&offset))?;
        Some(self.sent[id.producer as usize][id.sequence as usize].wall_ms)
    }

    /// Checks the result of a search for the first record at or after `time`, which skipped the offsets in `skipped`.
    /// `found` is the timestamp of the record after them.
    pub fn check_search(
        &self,
        place: PartitionRef,
        time: i64,
        skipped: Range<u64>,
        found: Option<i64>,
    ) -> Checked {
        let may_vanish = self.topics[place.topic].kept.cleanup != Cleanup::default();
        let is_match =
            |offset: &u64| self.timestamp_at(place, *offset).is_some_and(|at| at >= time);
        let missed = skipped.clone().find(is_match).filter(|_| !may_vanish);
        let stored = self.timestamp_at(place, skipped.end);
        let is_wrong = |found| found < time || stored.is_some_and(|stored| stored != found);
        if missed.is_none() && !found.is_some_and(is_wrong) {
            return Ok(());
        }
        let text = format!(
            "a search of {place:?} for {time} skips {skipped:?} and finds {found:?}; the record \
             there has {stored:?}, and the first skipped match is {missed:?}"
        );
        Err(Violation::new("search", text))
    }

    /// The minimum end offset that a partition must have by now: past everything that was acknowledged or seen.
    pub fn end_at_least(&self, place: PartitionRef) -> u64 {
        let Some(partition) = self.partitions.get(&place) else { return 0 };
        let last = |known: &BTreeMap<u64, RecordId>| {
            known.last_key_value().map_or(0, |(offset, _)| offset + 1)
        };
        last(&partition.acked).max(last(&partition.seen))
    }

    /// Compares a full read with all guarantees. `damaged` means that the medium broke its contract in this run, so
    /// missing ranges with a typed error are acceptable. Wrong bytes and a decreasing end offset never are.
    pub fn check_read_back(
        &mut self,
        place: PartitionRef,
        read: &ReadBack,
        wall_ms: i64,
        damaged: bool,
    ) -> Checked {
        let Some(partition) = self.partitions.get(&place) else { return Ok(()) };
        let at = |offset: u64| format!("{place:?} offset {offset}");
        for (offset, id) in partition.acked.iter().chain(&partition.seen) {
            // Later records arrived after the bounds were queried.
            if *offset < read.log_start || *offset >= read.committed_end {
                continue;
            }
            match read.records.get(offset) {
                Some(found) if found == id => self.read_back += 1,
                Some(found) => {
                    let text = format!("{} was {id:?} and is now {found:?}", at(*offset));
                    return Err(Violation::new("I1", text));
                }
                None if read.compacted.contains(offset) => {}
                None if damaged => {
                    let typed =
                        read.corrupt.iter().any(|(first, end)| (*first..*end).contains(offset));
                    if !typed {
                        let text = format!(
                            "{} held {id:?}; after damage it is gone without a typed error ({}..{}, corrupt {:?})",
                            at(*offset),
                            read.log_start,
                            read.committed_end,
                            read.corrupt
                        );
                        return Err(Violation::new("I10", text));
                    }
                    self.lost_to_damage += 1;
                }
                None => {
                    let text = format!(
                        "{} held {id:?} and is gone (log {}..{})",
                        at(*offset),
                        read.log_start,
                        read.committed_end
                    );
                    return Err(Violation::new("I1", text));
                }
            }
        }
        if !damaged && !read.corrupt.is_empty() {
            return Err(Violation::new(
                "I10",
                format!("{place:?} reports corruption that never was: {:?}", read.corrupt),
            ));
        }
        self.check_dense(place, read)?;
        self.check_retention(place, read, wall_ms)
    }

    /// I4: every offset is either present or refused. [`super::order`] checks the order.
    fn check_dense(&self, place: PartitionRef, read: &ReadBack) -> Checked {
        let corrupt: u64 = read.corrupt.iter().map(|(first, end)| end - first).sum();
        let expected = read.committed_end - read.log_start;
        if (read.records.len() + read.compacted.range(read.log_start..).count()) as u64 + corrupt
            < expected
        {
            let text = format!(
                "{place:?} has {} records in {}..{}",
                read.records.len(),
                read.log_start,
                read.committed_end
            );
            return Err(Violation::new("I4", text));
        }
        Ok(())
    }

    /// Retention is the only exception to I1.
    fn check_retention(&self, place: PartitionRef, read: &ReadBack, wall_ms: i64) -> Checked {
        let Kept { age_ms, bytes, cleanup } = self.topics[place.topic].kept;
        // Under the `queue` policy, the queue checker instead requires an acceptance or a dead letter for every record.
        if read.log_start == 0 || cleanup.policy == CleanupPolicy::Queue {
            return Ok(());
        }
        let Partition { acked, seen, .. } = &self.partitions[&place];
        let kept: u64 = read.records.values().map(|id| self.sent_of(*id).stored_bytes_max()).sum();
        // Damaged records count as retained, because the medium changed them, not retention.
        let mut damaged = 0;
        for &(from, end) in &read.corrupt {
            let known: BTreeMap<u64, RecordId> = acked
                .range(from..end)
                .chain(seen.range(from..end))
                .map(|(at, id)| (*at, *id))
                .collect();
            if (known.len() as u64) < end - from {
                // The sizes of some damaged records are unknown.
                return Ok(());
            }
            damaged += known.values().map(|id| self.sent_of(*id).stored_bytes_max()).sum::<u64>();
        }
        let kept = kept + damaged;
        let by_size = bytes.is_some_and(|bytes| kept >= bytes);
        let gone = acked.range(..read.log_start).chain(seen.range(..read.log_start));
        let gone = gone.filter(|(offset, _)| !read.compacted.contains(offset));
        let youngest = gone.map(|(_, id)| self.sent_of(*id).wall_ms).max();
        let by_age = age_ms
            .is_some_and(|age| youngest.is_none_or(|youngest| wall_ms - youngest >= age as i64));
        if by_size || by_age {
            return Ok(());
        }
        let text = format!(
            "{place:?} starts at {}: {kept} bytes are kept of {bytes:?}, the youngest gone is \
             {youngest:?} at {wall_ms} (age {age_ms:?})",
            read.log_start
        );
        Err(Violation::new("I1", text))
    }

    fn sent_of(&self, id: RecordId) -> &Sent {
        &self.sent[id.producer as usize][id.sequence as usize]
    }

    fn record(&mut self, id: RecordId) -> Result<&mut Sent, Violation> {
        let sent = self
            .sent
            .get_mut(id.producer as usize)
            .and_then(|sent| sent.get_mut(id.sequence as usize));
        sent.ok_or_else(|| Violation::new("I10", format!("{id:?} was never sent")))
    }

    /// Number of records whose outcome is unknown to their producer.
    pub fn open(&self) -> u64 {
        let open = self.sent.iter().flatten().filter(|sent| sent.fate == Fate::Open);
        open.count() as u64
    }
}

/// Overhead of a single-record batch: entry header, batch header, record framing, key, padding.
const OVERHEAD_BYTES_MAX: u64 = 64 + 44 + 24 + 16 + 8;

impl ReadBack {
    /// The offset after everything that was read or refused.
    pub fn next(&self) -> u64 {
        let read = self.records.last_key_value().map_or(self.log_start, |(offset, _)| offset + 1);
        let refused = self.corrupt.iter().map(|(_, end)| *end).max().unwrap_or_default();
        read.max(refused)
    }

    /// Whether every offset up to the end was read, refused or compacted.
    pub fn is_complete(&self) -> bool {
        (self.next()..self.committed_end).all(|offset| self.compacted.contains(&offset))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_may_be_missing_only_where_its_offset_was_refused() {
        let mut history = History::default();
        let place = PartitionRef { topic: history.add_topic(Kept::default()), partition: 0 };
        let producer = history.add_producer();
        let ids: Vec<_> = (0..4).map(|_| history.on_send(producer, 0, 10, 0)).collect();
        for (offset, id) in ids.iter().enumerate() {
            history.on_delivered(*id, place, Some(offset as u64), true).unwrap();
        }
        let read = |offsets: &[u64], corrupt: &[(u64, u64)]| ReadBack {
            log_start: 0,
            committed_end: 4,
            records: offsets.iter().map(|offset| (*offset, ids[*offset as usize])).collect(),
            corrupt: corrupt.to_vec(),
            compacted: BTreeSet::new(),
        };
        let lost = read(&[0, 3], &[(1, 3)]);
        assert_eq!((lost.next(), read(&[0], &[(1, 3)]).next()), (4, 3));
        history.check_read_back(place, &lost, 0, true).unwrap();
        assert_eq!((history.read_back, history.lost_to_damage), (2, 2));
        for (offsets, corrupt) in [(&[0, 3], (1, 2)), (&[0, 2], (1, 2))] {
            let read = read(offsets, &[corrupt]);
            assert!(history.check_read_back(place, &read, 0, true).is_err(), "{corrupt:?}");
        }
    }

    #[test]
    fn slow_consumer_may_read_the_lost_copy_of_a_record_that_was_stored_again() {
        let mut history = History::default();
        let place = PartitionRef { topic: history.add_topic(Kept::default()), partition: 0 };
        let producer = history.add_producer();
        let id = history.on_send(producer, 0, 10, 0);
        history.void(47, &[(47, id)]);
        history.on_delivered(id, place, Some(48), true).unwrap();
        history.on_seen(id, 10, place, 48).unwrap();
        history.on_seen(id, 10, place, 47).unwrap();
        assert!(history.on_seen(id, 10, place, 49).is_err(), "the record was never there");
    }
}
