//! Tracks corrupted entries, and the losses that they excuse.
//!
//! An entry that is corrupted on one disk is intact on the others, so it excuses no loss. An entry that is corrupted on
//! all replicas is lost: consumers either read it unchanged, or get a typed error for its offsets. These offsets are
//! never assigned to another record.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use corelog_protocol::entry::EntryHeader;

use super::disks::{Id, id_of};
use crate::check::history::PartitionRef;
use crate::trace::{Checked, Violation};

#[derive(Debug, Default)]
pub struct CorruptEntries {
    /// The only disk on which an entry is corrupted, by lane and LSN.
    apart: BTreeMap<(u32, u64), usize>,
    marked_lost: BTreeMap<(u32, u64), Id>,
    /// The offsets of lost entries.
    offsets: BTreeMap<PartitionRef, BTreeSet<u64>>,
    /// Number of ranges that were correctly refused.
    pub refused: u64,
}

impl CorruptEntries {
    /// Whether this entry would still have an intact copy elsewhere after being corrupted on this disk.
    pub fn may_corrupt(&self, broker: usize, header: &EntryHeader) -> bool {
        let key = key_of(header);
        let other = self.apart.get(&key).is_some_and(|disk| *disk != broker);
        !other && !self.marked_lost.contains_key(&key)
    }

    /// Whether the entry has never been corrupted. This matters because two changes to the same byte may cancel out.
    pub fn is_untouched(&self, header: &EntryHeader) -> bool {
        let key = key_of(header);
        !self.apart.contains_key(&key) && !self.marked_lost.contains_key(&key)
    }

    pub fn on_corrupted(&mut self, broker: usize, header: &EntryHeader) {
        assert!(self.may_corrupt(broker, header));
        self.apart.insert(key_of(header), broker);
    }

    /// Marks a batch as lost: every copy of it is corrupt.
    pub fn mark_lost(&mut self, header: &EntryHeader, place: PartitionRef) {
        assert!(self.is_untouched(header));
        self.marked_lost.insert(key_of(header), id_of(header));
        let first = header.base_offset.0;
        let offsets = first..first + u64::from(header.offsets);
        self.offsets.entry(place).or_default().extend(offsets);
    }

    pub fn is_marked_lost(&self, lane: u32, lsn: u64) -> bool {
        self.marked_lost.contains_key(&(lane, lsn))
    }

    /// Whether this is what replicas store for a lost entry: the original header, and a body that marks it as lost.
    pub fn is_lost(&self, header: &EntryHeader, body: &[u8]) -> bool {
        self.marked_lost.get(&key_of(header)) == Some(&id_of(header)) && header.is_lost(body)
    }

    /// Whether every copy of the record at this offset is corrupt.
    pub fn is_offset_lost(&self, place: PartitionRef, offset: u64) -> bool {
        self.offsets.get(&place).is_some_and(|lost| lost.contains(&offset))
    }

    /// I10: called when a reader at `next` learns that these offsets are no longer readable. All of them must be lost.
    pub fn on_refused(&mut self, place: PartitionRef, next: u64, refused: Range<u64>) -> Checked {
        let is_marked_lost = |offset| self.is_offset_lost(place, offset);
        // Check `next` first, because the range may be huge.
        if refused.contains(&next) && refused.clone().all(is_marked_lost) {
            self.refused += 1;
            return Ok(());
        }
        let sound = refused.clone().find(|offset| !is_marked_lost(*offset));
        let text = format!(
            "{place:?} refuses {refused:?} at {next} as corrupt; sound copies were left of {sound:?}"
        );
        Err(Violation::new("I10", text))
    }
}

fn key_of(header: &EntryHeader) -> (u32, u64) {
    (header.lane.0, header.lsn.0)
}

#[cfg(test)]
mod tests {
    use corelog_protocol::entry::EntryKind;
    use corelog_protocol::ids::{Epoch, LaneId, Lsn, Offset, PartitionId};

    use super::*;

    const PLACE: PartitionRef = PartitionRef { topic: 0, partition: 2 };

    fn batch(lsn: u64, base_offset: u64, record_count: u32) -> EntryHeader {
        EntryHeader {
            kind: EntryKind::Batch,
            body_len: 12,
            offsets: record_count,
            partition: PartitionId(9),
            body_crc: 0xfeed,
            lsn: Lsn(lsn),
            epoch: Epoch(1),
            base_offset: Offset(base_offset),
            append_time: 0,
            lane: LaneId(1),
        }
    }

    #[test]
    fn only_offsets_lost_on_all_disks_may_be_refused() {
        let mut corrupt = CorruptEntries::default();
        corrupt.mark_lost(&batch(5, 10, 3), PLACE);
        corrupt.mark_lost(&batch(6, 13, 2), PLACE);
        corrupt.on_corrupted(0, &batch(7, 15, 1));
        for (next, refused) in [(10, 10..13), (12, 10..13), (10, 10..15), (14, 14..15)] {
            corrupt.on_refused(PLACE, next, refused).unwrap();
        }
        assert_eq!(corrupt.refused, 4);
        for (next, refused) in [(10, 9..13), (10, 10..16), (15, 15..16), (9, 10..13), (13, 10..13)]
        {
            assert!(
                corrupt.on_refused(PLACE, next, refused.clone()).is_err(),
                "{next} {refused:?}"
            );
        }
        assert!(corrupt.on_refused(PLACE, 10, 10..10).is_err(), "nobody gets on");
        let other = PartitionRef { partition: 1, ..PLACE };
        assert!(corrupt.on_refused(other, 10, 10..13).is_err());
        assert_eq!(corrupt.refused, 4);
    }

    #[test]
    fn entry_is_corrupted_on_one_disk_or_on_all() {
        let mut corrupt = CorruptEntries::default();
        let (apart, lost) = (batch(5, 10, 1), batch(6, 11, 1));
        corrupt.on_corrupted(1, &apart);
        corrupt.mark_lost(&lost, PLACE);
        assert!(corrupt.may_corrupt(1, &apart) && !corrupt.may_corrupt(0, &apart));
        assert!(!corrupt.may_corrupt(0, &lost) && !corrupt.may_corrupt(1, &lost));
        assert!(!corrupt.is_untouched(&apart) && !corrupt.is_untouched(&lost));
        assert!(corrupt.is_untouched(&batch(7, 12, 1)));
    }

    #[test]
    fn a_lost_body_stands_behind_the_header_that_was_there() {
        let mut corrupt = CorruptEntries::default();
        let header = batch(5, 10, 1);
        let mut body = vec![0; header.body_len as usize];
        assert!(header.write_lost_body(&mut body));
        assert!(!corrupt.is_lost(&header, &body), "it has sound copies");
        corrupt.mark_lost(&header, PLACE);
        assert!(corrupt.is_lost(&header, &body));
        assert!(!corrupt.is_lost(&batch(5, 10, 2), &body), "another entry in its place");
        body[9] ^= 1;
        assert!(!corrupt.is_lost(&header, &body), "the entry is corrupted again");
    }
}
