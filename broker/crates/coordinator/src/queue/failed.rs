//! The records whose most recent delivery failed. Each record is waiting to be retried or dead-lettered, and is reread
//! from the log when that time comes.

use std::collections::{BTreeMap, BTreeSet};

use corelog_base::io::time::Wall;
use corelog_base::offset_set::{offsets_in, word_of};
use corelog_protocol::ids::Offset;
use corelog_protocol::message::QueueRecord;

use super::attempts::{Attempts, mask};
use super::due::{Clock, Rank};
use super::record::Stage;

#[derive(Debug, Default)]
pub struct Failed {
    /// Offset bitmasks, keyed by due time and word index. No value is 0.
    retries: BTreeMap<(Wall, u64), u64>,
    retry_count: u64,
    isolated: BTreeSet<Offset>,
    rejecting: BTreeSet<Offset>,
    /// The cached contents of some of the failed records.
    loaded: BTreeMap<Offset, QueueRecord>,
    loaded_bytes: usize,
    /// The offsets below this one cannot be read now.
    reachable_start: Offset,
    /// Bitmasks of the retrying and isolated records that are below `reachable_start`, keyed by word index. These
    /// records are in no other list, so they do not hold up other records.
    unreachable: BTreeMap<u64, u64>,
}

impl Failed {
    pub fn new(reachable_start: Offset) -> Self {
        Self { reachable_start, ..Self::default() }
    }

    /// Adds the records in one 64-offset word to the list for their stage. Does nothing unless the stage indicates a
    /// failed delivery.
    pub fn schedule(&mut self, clock: &Clock, index: u64, mut bits: u64, stage: &Stage) {
        let unreachable = bits & mask(index, &(Offset(0)..self.reachable_start));
        if unreachable != 0 && matches!(stage, Stage::Released { .. } | Stage::Isolated) {
            *self.unreachable.entry(index).or_default() |= unreachable;
            bits &= !unreachable;
        }
        if bits == 0 {
            return;
        }

        match *stage {
            Stage::Held(_) | Stage::Staged(_) => {}
            Stage::Released { at, delay_ms } => {
                *self.retries.entry((clock.after(at, delay_ms.into()), index)).or_default() |= bits;
                self.retry_count += u64::from(bits.count_ones());
            }
            Stage::Isolated => self.isolated.extend(offsets_in(index, bits)),
            Stage::Rejecting { .. } => self.rejecting.extend(offsets_in(index, bits)),
        }
    }

    /// The retries in delivery order.
    fn retries(&self) -> impl Iterator<Item = Rank> {
        self.retries.iter().flat_map(|(&(due, index), &bits)| {
            offsets_in(index, bits).map(move |offset| Rank { due, offset })
        })
    }

    /// The records that may be redelivered now, in order, with isolated records first.
    pub fn due(&self, now: Wall) -> impl Iterator<Item = Offset> {
        let isolated = self.isolated.iter().copied();
        let retries = self.retries().take_while(move |retry| retry.due <= now);
        isolated.chain(retries.map(|retry| retry.offset))
    }

    pub fn first_isolated(&self) -> Option<Offset> {
        self.isolated.first().copied()
    }

    pub fn first_retry(&self) -> Option<Rank> {
        self.retries().next()
    }

    pub fn is_isolated(&self, offset: Offset) -> bool {
        self.isolated.contains(&offset)
    }

    /// The due time of the next retry.
    pub fn next_due(&self) -> Option<Wall> {
        self.retries.first_key_value().map(|((due, _), _)| *due)
    }

    /// The next record to be dead-lettered. Records that cannot be read right now come last.
    pub fn next_rejecting(&self) -> Option<Offset> {
        let reachable = self.rejecting.range(self.reachable_start..).next();
        reachable.or(self.rejecting.first()).copied()
    }

    /// The first record of each list. Only these records are read from the log.
    fn heads(&self) -> [Option<Offset>; 3] {
        let retry = self.first_retry().map(|retry| retry.offset);
        [retry, self.first_isolated(), self.next_rejecting()]
    }

    /// The lowest offset whose contents are needed now but are not loaded yet.
    pub fn next_read(&self, now: Wall) -> Option<Offset> {
        let [retry, isolated, rejecting] = self.heads();
        let retry = retry.filter(|_| self.next_due() <= Some(now));
        let needed = [retry, isolated, rejecting].into_iter().flatten();
        needed
            .filter(|offset| *offset >= self.reachable_start && !self.loaded.contains_key(offset))
            .min()
    }

    /// Caches a record that a read has come across. If the record is the first of a list, other records may be evicted
    /// to make space for it.
    pub fn offer(&mut self, offset: Offset, bytes_max: usize, copy: impl FnOnce() -> QueueRecord) {
        if self.loaded.contains_key(&offset) {
            return;
        }
        if self.loaded_bytes >= bytes_max {
            let heads = self.heads();
            if !heads.contains(&Some(offset)) {
                return;
            }
            self.unload(|other| !heads.contains(&Some(other)));
        }
        self.loaded_bytes += self.loaded.entry(offset).or_insert_with(copy).heap_bytes();
    }

    pub fn get(&self, offset: Offset) -> Option<&QueueRecord> {
        self.loaded.get(&offset)
    }

    /// Removes a record, if it is the first one of a list. Returns its contents, if they are loaded.
    pub fn pop(&mut self, offset: Offset) -> Option<QueueRecord> {
        let (index, bit) = word_of(offset);
        if let Some(mut first) = self.retries.first_entry()
            && first.key().1 == index
            && first.get() & bit != 0
        {
            self.retry_count -= 1;
            *first.get_mut() &= !bit;
            if *first.get() == 0 {
                first.remove();
            }
        }
        self.isolated.remove(&offset);
        self.rejecting.remove(&offset);
        self.loaded.remove(&offset).inspect(|record| self.loaded_bytes -= record.heap_bytes())
    }

    pub fn unload(&mut self, is_unwanted: impl Fn(Offset) -> bool) {
        for (_, record) in self.loaded.extract_if(.., |offset, _| is_unwanted(*offset)) {
            self.loaded_bytes -= record.heap_bytes();
        }
    }

    /// Removes the records that no longer have an attempt.
    pub fn remove_finished(&mut self, attempts: &Attempts) {
        self.retries.retain(|(_, index), bits| {
            let finished = *bits & !attempts.bits(*index);
            self.retry_count -= u64::from(finished.count_ones());
            *bits &= !finished;
            *bits != 0
        });
        self.unreachable.iter_mut().for_each(|(index, bits)| *bits &= attempts.bits(*index));
        self.isolated.retain(|offset| attempts.get(*offset).is_some());
        self.rejecting.retain(|offset| attempts.get(*offset).is_some());
        self.unload(|offset| attempts.get(offset).is_none());
    }

    /// Number of records that wait for another delivery.
    pub fn retrying_count(&self) -> u64 {
        let unreachable = self.unreachable.values().map(|bits| u64::from(bits.count_ones()));
        self.retry_count + self.isolated.len() as u64 + unreachable.sum::<u64>()
    }

    pub fn rejecting_count(&self) -> u64 {
        self.rejecting.len() as u64
    }

    /// Estimated heap usage of the lists in bytes. Retry entries are counted with their attempts instead.
    pub fn state_bytes(&self) -> usize {
        16 * (self.isolated.len() + self.rejecting.len())
    }

    pub fn cached_bytes(&self) -> usize {
        self.loaded_bytes
    }
}
