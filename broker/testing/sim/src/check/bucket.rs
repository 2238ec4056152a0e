//! Checks the batches in the bucket. A pack contains only committed batches, and every live batch that has been evicted
//! from disk is in a pack, from which a broker has read it back intact (I27, I28). The check reads packs as plain entries, without trusting any catalog.

use std::collections::BTreeMap;

use corelog_protocol::entry::EntryHeader;
use corelog_protocol::ids::{LaneId, Offset, PartitionId};

use super::entries::{entries, entry_positions};
use super::expired::Expired;
use crate::trace::{Checked, Violation};

type Place = (LaneId, PartitionId, Offset);

#[derive(Debug, Default)]
pub struct BucketCheck {
    batches: BTreeMap<Place, CommittedBatch>,
    /// The batches in each existing pack and their positions, by pack name.
    packs: BTreeMap<Box<str>, Vec<(Place, usize)>>,
    pub evictions_looked: u64,
}

#[derive(Debug)]
struct CommittedBatch {
    header: EntryHeader,
    pack_count: u32,
    is_read_back: bool,
}

impl BucketCheck {
    pub fn on_committed_batch(&mut self, header: &EntryHeader) {
        self.batches.insert(
            (header.lane, header.partition, header.base_offset),
            CommittedBatch { header: *header, pack_count: 0, is_read_back: false },
        );
    }

    /// The committed batches of a partition in one lane.
    pub fn batches_of(
        &self,
        lane: LaneId,
        partition: PartitionId,
    ) -> impl Iterator<Item = &EntryHeader> {
        let batches =
            self.batches.range((lane, partition, Offset(0))..(lane, partition, Offset(u64::MAX)));
        batches.map(|(_, batch)| &batch.header)
    }

    pub fn on_pack_stored(&mut self, name: &str, content: &[u8]) -> Checked {
        super::forgeries::check(content, "uploaded")?;
        let mut places = Vec::new();
        for ((header, _), position) in entries(content).zip(entry_positions(content, 0)) {
            let place = (header.lane, header.partition, header.base_offset);
            match self.batches.get_mut(&place) {
                Some(batch)
                    if (batch.header.epoch, batch.header.lsn) == (header.epoch, header.lsn) =>
                {
                    batch.pack_count += 1
                }
                _ => {
                    return Err(Violation::new(
                        "I27",
                        format!("{name} has {header:?}, which is not committed"),
                    ));
                }
            }
            places.push((place, position));
        }

        if places.is_empty() {
            return Err(Violation::new("format", format!("{name} begins with no entry")));
        }
        self.packs.insert(name.into(), places);
        Ok(())
    }

    /// Called when the store has returned these bytes of a pack, starting at `start`.
    pub fn on_pack_read(&mut self, name: &str, start: usize, bytes: &[u8]) {
        for (place, position) in self.packs.get(name).into_iter().flatten() {
            let entry = position.checked_sub(start).and_then(|at| entries(bytes.get(at..)?).next());
            if entry.is_some_and(|(header, body)| {
                header.check_body(body).is_ok() || header.is_lost(body)
            }) {
                self.batches.entry(*place).and_modify(|batch| batch.is_read_back = true);
            }
        }
    }

    pub fn on_deleted(&mut self, name: &str, expired: &Expired) -> Checked {
        for (place, _) in self.packs.remove(name).unwrap_or_default() {
            let Some(batch) = self.batches.get_mut(&place) else { continue };
            batch.pack_count -= 1;
            if batch.is_lost(expired) {
                return Err(Violation::new(
                    "I28",
                    format!("{name} had the last copy of {:?}", batch.header),
                ));
            }
        }
        Ok(())
    }

    /// Whether a pack contains a batch that has been evicted from disk.
    pub fn has_evicted(&self, name: &str, expired: &Expired) -> bool {
        let mut batches = self
            .packs
            .get(name)
            .into_iter()
            .flatten()
            .filter_map(|(place, _)| self.batches.get(place));
        batches.any(|batch| expired.is_evicted(&batch.header))
    }

    /// Called when the local start offset has advanced past these offsets.
    pub fn on_evicted(
        &mut self,
        lane: LaneId,
        partition: PartitionId,
        from: Offset,
        to: Offset,
        expired: &Expired,
    ) -> Checked {
        for (_, batch) in self.batches.range((lane, partition, from)..(lane, partition, to)) {
            self.evictions_looked += 1;
            if batch.is_lost(expired) {
                return Err(Violation::new(
                    "I27",
                    format!("{:?} is evicted, and in no pack", batch.header),
                ));
            }
            if !batch.is_read_back
                && expired.is_evicted(&batch.header)
                && !expired.is_dead(&batch.header)
            {
                let text = format!("{:?} is evicted, and was never read back intact", batch.header);
                return Err(Violation::new("I27", text));
            }
        }
        Ok(())
    }
}

impl CommittedBatch {
    fn is_lost(&self, expired: &Expired) -> bool {
        self.pack_count == 0 && expired.is_evicted(&self.header) && !expired.is_dead(&self.header)
    }
}
