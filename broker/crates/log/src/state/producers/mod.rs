//! Deduplicates batches, as Kafka does for idempotent producers (KIP-98). For each producer and partition, a producer
//! entry remembers the last five batches, so that the log recognizes a retry.
//!
//! This state is derived from the lane's batches in LSN order. It is the same after a restart, after a truncation, and
//! after the segments with those batches have expired, since the first entry of each segment contains the state
//! (`format/checkpoint.rs`).
//!
//! Two limits bound the table. A producer is forgotten a day after its last batch to the partition. And if the table is
//! full, a new producer entry evicts an idle one (`room`). Each leader writes the table's size limit into its epoch
//! start, so both rules depend on the log alone, and every replica forgets the same producers regardless of its
//! settings. The exception is a lane without batches for a day, which each replica empties by its own monotonic clock.
//!
//! A producer entry belongs to the account that wrote its first batch. The leader names that owner either in a log
//! entry that precedes the batch, or in the transaction's `Join`. Principals that use the same id get separate producer
//! entries (`ownership`).
//!
//! A producer's idle time is measured in append times, which come from the leader's clock. A clock that is days ahead
//! must not make the lane forget a producer that has just written, so the interval between two consecutive batches
//! counts as half a day at most.
//!
//! A retry from an evicted producer must not be mistaken for a new batch. So a retried batch with sequence 0 is
//! `Unknown`, not `New`, if its producer may have been evicted (`forgotten`).
//!
//! A producer that no longer wants a batch to be stored asks for a fence (`fence`).
//!
//! For a Kafka client, the shard appends an `Unknown` batch anyway. The table accepts any batch as a producer's first
//! batch, so followers, recovery and checkpoints need no special rule for this.

mod by_age;
mod fence;
mod forgotten;
mod handover;
mod ownership;
mod room;
mod slots;

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use by_age::ByAge;
use corelog_base::account::Account;
use corelog_base::io::time::Monotonic;
use corelog_base::limits::PRODUCERS_MAX;
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::batch::{SEQUENCE_MAX, advance_sequence};
use corelog_protocol::entry::{EntryHeader, EntryKind};
use corelog_protocol::ids::{Epoch, Lsn, Offset, PartitionId, ProducerId};
use corelog_protocol::message::PartitionProducer;
use corelog_protocol::produce::PreviousSequence;
use forgotten::Forgotten;
pub use room::PRODUCER_RETRY_MS;
use slots::Slots;

use super::transactions::Transactions;
use crate::format::owners::{
    OWNER_INDEX_BYTES, OWNERS_FIXED_BYTES, OwnerList, PairOwner, ProducerOwners, name_bytes_bound,
};
pub use crate::format::producers::KnownBatch;
use crate::format::producers::{Pair, ProducersImage, with_overdraft};
use crate::format::transactions::TransactionEntry;
use crate::step::ProducerInfo;

impl KnownBatch {
    /// Builds the record of an appended batch, given the batch's producer information and its position in the log.
    pub fn new(
        batch: &ProducerInfo,
        lsn: Lsn,
        base_offset: Offset,
        epoch: Epoch,
        append_time: i64,
    ) -> Self {
        let ProducerInfo { sequence, record_count, crc, .. } = *batch;
        Self { sequence, record_count, crc, lsn, base_offset, epoch, append_time }
    }

    /// Whether `batch`, which has the same sequence, is a retry of this remembered batch.
    fn is_retried_by(&self, batch: &ProducerInfo) -> bool {
        self.record_count == batch.record_count && batch.matches_crc(self.crc)
    }

    /// The sequence expected in the producer's next batch.
    fn next(&self) -> u32 {
        advance_sequence(self.sequence, self.record_count)
    }
}

/// How a batch relates to its producer's earlier batches.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DedupResult {
    /// The next batch in sequence, which should be appended.
    New,
    /// The batch was already appended, at this position.
    Duplicate(KnownBatch),
    /// The batch was already appended, but so many batches have followed it that the table no longer has its position.
    DuplicateForgotten,
    /// The producer has already used this sequence for a different batch.
    Mismatch,
    /// An earlier batch of this producer is missing.
    Gap,
    /// The producer has already written with a later epoch.
    Fenced,
    /// The table has no entry for the producer, and the batch cannot be accepted as the producer's first. Either its
    /// sequence is not 0, or it is a retry and the producer may have been forgotten.
    Unknown,
}

/// The content of one slot in the producer table.
#[derive(Debug)]
struct Producer {
    pair: Pair,
    /// Time of the last batch on the [`Producers::now`] clock, in ms.
    time: i64,
}

/// Size of a lane's producer table, which has one entry per producer and partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ProducerCounts {
    pub remembered: usize,
    pub remembered_max: usize,
    /// Producer entries evicted from the full table since the log was opened.
    pub evicted: u64,
    /// When the table last evicted an entry or had no room for one, in ms since the Unix epoch.
    pub last_full: Option<i64>,
}

/// A lane's producer table.
#[derive(Debug)]
pub struct Producers {
    /// Index of the producer entries by partition and producer id. The last element of each tuple is the producer
    /// entry's slot index.
    by_key: BTreeSet<(PartitionId, ProducerId, u32)>,
    /// Number of extra producer entries that exist because several principals use the same producer id in a partition.
    shared_count: usize,
    slots: Slots<Producer>,
    by_age: ByAge,
    /// The content of the latest `Owner` entry. Cleared when the announced batch is recorded.
    announced: Option<PairOwner>,
    count_max: usize,
    idle_ms_max: i64,
    /// Latest append time, in ms since the Unix epoch.
    last_append: Option<i64>,
    /// The table's own clock, in ms. It advances with the append times, but by at most half of `idle_ms_max` per batch.
    now: i64,
    /// The value of `last_append` at the last tick, and since when this process has seen it.
    quiet_since: (Option<i64>, Monotonic),
    forgotten: Forgotten,
    evicted: u64,
    last_full: Option<i64>,
    crowded_owner: Account,
}

impl Producers {
    pub fn new(count_max: usize, idle_ms_max: i64) -> Self {
        Self {
            by_key: BTreeSet::new(),
            shared_count: 0,
            slots: Slots::new(),
            by_age: ByAge::default(),
            announced: None,
            count_max: count_max.max(1),
            idle_ms_max,
            last_append: None,
            now: 0,
            quiet_since: Default::default(),
            forgotten: Forgotten::default(),
            evicted: 0,
            last_full: None,
            crowded_owner: Account::Unknown,
        }
    }

    /// Applies the size limit from an epoch start or a checkpoint. A value of 0 leaves the limit unchanged.
    pub fn set_count_max(&mut self, count_max: u32) {
        let count_max = (count_max as usize).min(PRODUCERS_MAX);
        if count_max == 0 || count_max == self.count_max {
            return;
        }

        self.count_max = count_max;
        while self.len() > count_max
            && let Some(largest) = self.by_age.owners().largest()
            && let Some(oldest) = self.by_age.oldest_of(largest)
        {
            self.evict(oldest);
        }
    }

    pub fn counts(&self) -> ProducerCounts {
        ProducerCounts {
            remembered: self.len(),
            remembered_max: self.count_max,
            evicted: self.evicted,
            last_full: self.last_full,
        }
    }

    /// Called when batches were lost. `append_time` is an upper bound on their append times, in ms since the Unix
    /// epoch.
    pub fn on_lost(&mut self, append_time: i64) {
        self.forgotten.on_lost(append_time.saturating_sub(self.skipped_ms()));
    }

    /// Whether batches may have been lost to corruption within the last day. Those batches could belong to any
    /// producer.
    pub fn has_lost_batches(&self) -> bool {
        self.forgotten.has_lost_batches()
    }

    /// Whether this producer's batches may have been forgotten early, through eviction or data loss. False positives
    /// are possible, but false negatives are not.
    pub fn may_have_forgotten(&self, producer: ProducerId, sender: &Account) -> bool {
        self.forgotten.may_contain(producer, sender)
    }

    pub fn contains(&self, partition: PartitionId, producer: ProducerId, sender: &Account) -> bool {
        self.find(partition, producer, sender).is_some()
    }

    /// Whether the producer's last batch in the partition has this batch's sequence.
    pub fn is_latest(&self, batch: &ProducerInfo, sender: &Account) -> bool {
        let own = self.find(batch.partition, batch.producer, sender);
        own.is_some_and(|at| self.slots[at].pair.latest().sequence == batch.sequence)
    }

    /// How many ms the table's clock (`now`) lags behind the append times.
    fn skipped_ms(&self) -> i64 {
        self.last_append.map_or(0, |last| last.saturating_sub(self.now))
    }

    /// Advances the clock to the append time of a batch.
    fn advance_clock(&mut self, append_time: i64) {
        let Some(last) = self.last_append else {
            self.last_append = Some(append_time);
            self.now = append_time;
            return;
        };
        self.now = self.clock_at(append_time);
        self.last_append = Some(last.max(append_time));
    }

    /// What the table's clock would read after a batch with this append time.
    #[inline]
    fn clock_at(&self, append_time: i64) -> i64 {
        let passed = self.last_append.map_or(0, |last| append_time.saturating_sub(last).max(0));
        self.now.saturating_add(passed.min(self.idle_ms_max / 2))
    }

    pub(crate) fn len(&self) -> usize {
        self.by_key.len()
    }

    /// Compares a batch with the remembered ones. `sent_before` marks a retry, which the log may already contain.
    pub fn deduplicate(
        &self,
        batch: &ProducerInfo,
        sent_before: bool,
        sender: &Account,
    ) -> DedupResult {
        let is_first = batch.sequence == 0;
        let Some(at) = self.find(batch.partition, batch.producer, sender) else {
            // The table has no entry for this producer, so the batch is known to be new only if it is the producer's
            // first batch.
            let may_be_forgotten =
                sent_before && self.forgotten.may_contain(batch.producer, sender);
            return if is_first && !may_be_forgotten {
                DedupResult::New
            } else {
                DedupResult::Unknown
            };
        };

        let producer = &self.slots[at].pair;
        if batch.epoch != producer.epoch {
            // A new epoch begins with sequence 0, and fences all earlier epochs.
            return match (batch.epoch > producer.epoch, is_first) {
                (true, true) => DedupResult::New,
                (true, false) => DedupResult::Gap,
                // The producer may not have received the reply to its own fence. A gap makes it move to the next epoch.
                (false, _) if producer.latest().is_fence() => DedupResult::Gap,
                (false, _) => DedupResult::Fenced,
            };
        }

        let last = producer.latest();
        if batch.sequence == last.next() {
            return DedupResult::New;
        }

        // An equal sequence does not prove a retry: the producer may have used it for other records.
        let same = producer.batches().find(|known| known.sequence == batch.sequence);
        if let Some(known) = same {
            let is_same = known.is_retried_by(batch);
            if is_planted(Bug::DuplicateAppended) {
                return DedupResult::New;
            }
            return if is_same { DedupResult::Duplicate(known) } else { DedupResult::Mismatch };
        }

        // The batch is neither the next in sequence nor one of the remembered batches. Its sequence either skips ahead,
        // precedes all remembered batches, or falls in the middle of a remembered batch.
        if !is_behind(batch.sequence, last.next()) {
            return DedupResult::Gap;
        }
        if is_before_all(producer, batch.sequence) {
            DedupResult::DuplicateForgotten
        } else {
            DedupResult::Mismatch
        }
    }

    /// Checks a batch that the producer is resending under a later epoch. `former` holds the epoch and sequence with
    /// which the batch was first sent. The former and the new sequence are checked in a single step. Otherwise the
    /// original attempt could still be appended between the two checks, and the batch would be stored twice.
    pub fn deduplicate_resequenced(
        &self,
        batch: &ProducerInfo,
        former: PreviousSequence,
        sender: &Account,
    ) -> DedupResult {
        let own = self.find(batch.partition, batch.producer, sender);
        let known = own.map(|at| &self.slots[at].pair);
        let Some(producer) = known.filter(|producer| producer.epoch < batch.epoch) else {
            // There is no need to check `former` if the producer is unknown, or if it has already written in the later
            // epoch. In the latter case, the epoch's first batch has gone through the check below.
            return self.deduplicate(batch, true, sender);
        };
        match deduplicate_previous(producer, batch, former) {
            // This would be the first batch of the new epoch, so its sequence must be 0.
            DedupResult::New | DedupResult::Unknown if batch.sequence != 0 => DedupResult::Gap,
            result => result,
        }
    }

    /// The last batches of these producers in a partition.
    pub fn describe(
        &self,
        partition: PartitionId,
        producers: RangeInclusive<ProducerId>,
    ) -> impl Iterator<Item = PartitionProducer> {
        self.by_key
            .range((partition, *producers.start(), 0)..=(partition, *producers.end(), u32::MAX))
            .map(|(.., at)| &self.slots[*at].pair)
            .filter(|pair| !pair.latest().is_fence())
            .map(|pair| {
                let last = pair.latest();
                PartitionProducer {
                    producer: pair.producer,
                    epoch: pair.epoch,
                    last_sequence: advance_sequence(
                        last.sequence,
                        last.record_count.saturating_sub(1),
                    ),
                    last_append_ms: last.append_time,
                    ..PartitionProducer::default()
                }
            })
    }

    /// Applies an entry other than a batch.
    pub fn on_entry(&mut self, header: &EntryHeader, body: &[u8], transactions: &Transactions) {
        if header.kind != EntryKind::Transaction {
            return;
        }
        match TransactionEntry::decode(body) {
            Some(TransactionEntry::Owner(announced)) => self.on_owner(announced),
            Some(TransactionEntry::Fence { partition, producer }) => {
                self.on_fence(header, partition, producer, transactions)
            }
            Some(TransactionEntry::Handover(handover)) => {
                self.on_handover(header, &handover, transactions)
            }
            _ => {}
        }
    }

    /// Remembers a batch that was appended, or found by recovery.
    pub fn record(&mut self, batch: &ProducerInfo, known: KnownBatch, transactions: &Transactions) {
        self.advance_clock(known.append_time);
        self.forget_idle();

        let writer = self.announced_owner(batch).unwrap_or(&Account::Unknown);
        let Some(at) = self.find(batch.partition, batch.producer, writer) else {
            let owner = self.owner_of_new(batch, transactions).clone();
            self.announced = None;
            self.make_room(&owner, transactions);
            return self
                .insert(Pair::new(batch.partition, batch.producer, batch.epoch, known), &owner);
        };

        if self.announced_owner(batch).is_some() {
            self.announced = None;
        }
        self.slots[at].pair.push(batch.epoch, known);
        self.touch(at);
    }

    fn touch(&mut self, at: u32) {
        self.slots[at].time = self.now;
        self.by_age.touch(at);
    }

    fn insert(&mut self, pair: Pair, owner: &Account) {
        // A checkpoint lists the same producer entry twice for one owner only if the checkpoint is forged.
        while let Some(replaced) = self.find(pair.partition, pair.producer, owner) {
            self.forget(replaced);
        }
        self.shared_count += usize::from(self.is_used(pair.partition, pair.producer));

        let at = self.slots.insert(Producer { pair, time: self.now });
        self.by_age.insert(at, owner);
        self.by_key.insert((pair.partition, pair.producer, at));
    }

    fn evict_down_to(&mut self, count: usize) {
        while self.len() > count
            && let Some(oldest) = self.by_age.oldest()
        {
            self.evict(oldest);
        }
    }

    fn evict(&mut self, at: u32) {
        let Producer { pair, time } = &self.slots[at];
        let owner = self.by_age.owner(at);
        self.forgotten.on_evicted(pair.producer, owner, *time, self.idle_ms_max);
        self.evicted += 1;
        self.last_full = self.last_append;
        self.crowded_owner = owner.clone();
        self.forget(at);
    }

    fn forget_idle(&mut self) {
        let cutoff = self.now.saturating_sub(self.idle_ms_max);
        while let Some(oldest) = self.by_age.oldest()
            && self.slots[oldest].time < cutoff
        {
            self.forget(oldest);
        }
        self.forgotten.expire_before(cutoff);
    }

    fn forget(&mut self, at: u32) {
        self.by_age.remove(at);
        let Pair { partition, producer, .. } = self.slots[at].pair;
        self.by_key.remove(&(partition, producer, at));
        if self.shared_count > 0 && self.is_used(partition, producer) {
            self.shared_count -= 1;
        }
        self.slots.free(at);
    }

    /// Upper bound on the size of the owners in a checkpoint, in bytes.
    pub fn owner_bytes(&self) -> usize {
        let announced = self.announced.iter().map(|pair| &pair.owner);
        let other_names: usize =
            announced.chain(self.forgotten.owners()).map(name_bytes_bound).sum();
        let names = self.by_age.owners().name_bytes() + other_names;
        if names == 0 && self.announced.is_none() {
            return 0;
        }
        OWNERS_FIXED_BYTES + names + OWNER_INDEX_BYTES * self.len()
    }

    /// The state for a checkpoint.
    pub fn image(&self) -> ProducersImage {
        self.image_of(|_| true)
    }

    /// Like [`Self::image`], with only the producer entries of some partitions.
    pub(crate) fn image_of(&self, is_wanted: impl Fn(PartitionId) -> bool) -> ProducersImage {
        let slots =
            self.by_age.oldest_first().filter(|at| is_wanted(self.slots[*at].pair.partition));
        let mut image = ProducersImage::of(slots.clone().map(|at| &self.slots[at].pair));
        image.count_max = self.count_max as u32;
        (image.forgotten, image.lost_time) = self.forgotten.export(self.skipped_ms());
        image.owners = ProducerOwners {
            pairs: OwnerList::of(slots.map(|at| self.by_age.owner(at))),
            announced: self.announced.clone(),
            evicted: self.forgotten.owners().to_vec(),
        };
        image
    }

    /// Replaces the state with the one from a checkpoint.
    pub fn load(&mut self, image: &ProducersImage) {
        *self = Self {
            evicted: self.evicted,
            last_full: self.last_full,
            crowded_owner: self.crowded_owner.clone(),
            announced: image.owners.announced.clone(),
            quiet_since: self.quiet_since,
            ..Self::new(self.count_max, self.idle_ms_max)
        };
        self.set_count_max(image.count_max);
        for (item, pair) in image.pairs().flatten().enumerate() {
            self.advance_clock(pair.latest().append_time);
            self.evict_down_to(with_overdraft(self.count_max) - 1);
            self.insert(pair, image.owners.pairs.get(item));
        }
        self.forgotten = Forgotten::import(image, self.skipped_ms());
    }
}

/// Checks a batch against the epoch and sequence under which it was previously sent.
fn deduplicate_previous(
    producer: &Pair,
    batch: &ProducerInfo,
    former: PreviousSequence,
) -> DedupResult {
    if producer.latest().is_fence() {
        return DedupResult::New;
    }
    match producer.epoch.cmp(&former.epoch) {
        // The log has no batch from the former epoch, so that attempt was not stored. But if the batch was also sent in
        // an even older epoch (`has_older`), that earlier attempt may have been stored, and the producer has to supply
        // the sequence of that attempt before the batch can be checked.
        Ordering::Less if former.has_older => return DedupResult::Unknown,
        Ordering::Less => return DedupResult::New,
        // Batches before the producer's current epoch are not remembered.
        Ordering::Greater => return DedupResult::Unknown,
        Ordering::Equal => {}
    }
    let same = producer.batches().find(|known| known.sequence == former.sequence);
    if let Some(known) = same {
        // Compare only the record counts. The checksum covers the epoch and sequence, so it differs between the two
        // attempts.
        let is_same = known.record_count == batch.record_count;
        return if is_same { DedupResult::Duplicate(known) } else { DedupResult::Mismatch };
    }
    let last = producer.latest();
    if former.sequence == last.next() || !is_behind(former.sequence, last.next()) {
        return DedupResult::New;
    }
    if is_before_all(producer, former.sequence) {
        DedupResult::DuplicateForgotten
    } else {
        DedupResult::Mismatch
    }
}

/// Whether the sequence precedes the oldest remembered batch.
fn is_before_all(producer: &Pair, sequence: u32) -> bool {
    producer.batches().last().is_some_and(|oldest| is_behind(sequence, oldest.sequence))
}

/// Whether `sequence` is at or before `mark`. Sequences wrap around, so the half of the range that precedes `mark`
/// counts as behind, and the other half as ahead.
fn is_behind(sequence: u32, mark: u32) -> bool {
    mark.wrapping_sub(sequence) & SEQUENCE_MAX <= SEQUENCE_MAX / 2
}

#[cfg(test)]
mod tests;
