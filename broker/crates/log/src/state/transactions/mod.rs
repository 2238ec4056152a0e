//! A lane's transaction state: the unfinished transactions, the aborted offsets, and each partition's last stable
//! offset.
//!
//! ```text
//! Join ─ batches ─ End, with the outcome ─ a marker in each partition ─ Done
//! ```
//! Like the producer table, this state is derived from the lane's entries, and every checkpoint carries it. So a
//! replica knows each outcome even if the cleaner removed the marker before the replica could see it.
//!
//! A span is the offset range from a transaction's first record in a partition to its latest one. After an abort, the
//! span is extended to its marker and kept as an aborted range. Readers skip the producer's batches in that range. If a
//! transaction changes consumer groups or queues, it also enlists the partitions that store them.
//!
//! This module only records state. The shard decides when a transaction joins and ends
//! (`shard/src/data/transactions/`).

mod atomic_outcomes;
mod atomic_retry;
mod shares;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use atomic_outcomes::AtomicOutcomes;
pub use atomic_retry::AtomicRetry;
use corelog_base::account::Account;
use corelog_base::io::time::Wall;
use corelog_base::planted::{Bug, is_planted};
use corelog_base::producer::ProducerEpoch;
use corelog_protocol::batch::{BatchFlags, BatchHeader, TransactionOutcome};
use corelog_protocol::entry::{EntryHeader, EntryKind};
use corelog_protocol::ids::{Lsn, Offset, PartitionId, ProducerId};
use corelog_protocol::message::{
    AbortedRange, PartitionProducer, TRANSACTION_PAGE_MAX, producer_home,
};
use shares::Items;

use super::partitions::{Partition, Partitions};
use super::producers::Producers;
use crate::format::owners::OWNERS_FIXED_BYTES;
use crate::format::transactions::{
    AtomicOutcome, ITEM_BYTES, LaneTransaction, StoredRange, TransactionEntry, TransactionNumber,
    TransactionsImage,
};
use crate::step::LogConfig;

#[derive(Debug, Default)]
pub struct Transactions {
    /// The unfinished transactions. There is at most one per producer, because a producer's next transaction waits
    /// until all lanes have confirmed the end of the previous transaction.
    unfinished: BTreeMap<ProducerId, LaneTransaction>,
    aborted: BTreeSet<StoredRange>,
    /// For each coordinator partition, the journal offset just after the coordinator's latest decision.
    decided_ends: BTreeMap<u32, Offset>,
    atomic_outcomes: AtomicOutcomes,
    items: Items,
    /// The first offset of every span that holds back a last stable offset. This includes the spans whose marker is
    /// appended but not committed (`uncommitted_markers`).
    unstable: BTreeSet<(PartitionId, Offset)>,
    /// The markers that are not committed yet, each with the first offset of its span. Checkpoints can omit them, since
    /// a restarted replica serves nothing until everything that it recovered is committed.
    uncommitted_markers: VecDeque<(Lsn, PartitionId, Offset)>,
    /// Total number of partitions that the unfinished transactions have enlisted.
    state_count: usize,
}

impl LaneTransaction {
    /// The offset of the transaction's first record in this partition. `None` if the transaction has no records there,
    /// or if its marker has already been appended there.
    pub fn first_offset(&self, partition: PartitionId) -> Option<Offset> {
        let at = self.span_at(partition).ok()?;
        Some(self.spans[at].1.start)
    }

    /// Whether an `End` with this number is meant for this transaction.
    pub fn has_number(&self, number: TransactionNumber) -> bool {
        // A transaction's number is unknown if its `Join` is corrupt or was cleaned. In that case any number matches.
        [number, TransactionNumber::Unknown].contains(&self.number)
    }

    fn span_at(&self, partition: PartitionId) -> Result<usize, usize> {
        self.spans.binary_search_by_key(&partition, |(of, _)| *of)
    }
}

impl Transactions {
    pub fn has_unfinished(&self) -> bool {
        !self.unfinished.is_empty()
    }

    pub fn unfinished(&self) -> impl ExactSizeIterator<Item = &LaneTransaction> {
        self.unfinished.values()
    }

    pub fn get(&self, producer: ProducerId) -> Option<&LaneTransaction> {
        self.unfinished.get(&producer)
    }

    /// The journal offset just after the latest decision that this lane has seen from the producer's coordinator.
    pub fn decided_end(&self, producer: ProducerId) -> Offset {
        self.decided_ends.get(&producer_home(producer)).copied().unwrap_or_default()
    }

    /// If the batch at this offset belongs to an aborted transaction, returns that transaction's offset range, up to
    /// its marker. `head` is the beginning of the batch.
    pub(crate) fn aborted_range(
        &self,
        partition: PartitionId,
        offset: Offset,
        head: &[u8],
    ) -> Option<AbortedRange> {
        if !BatchFlags::of(head).is_transactional() {
            return None;
        }
        // Ranges are sorted by partition, producer and last offset. So the only range that can contain the batch is the
        // first one at or after this search key.
        let producer = BatchHeader::decode(head).ok()?.producer_id;
        let from = StoredRange {
            partition,
            producer,
            last: offset,
            first: Offset(0),
            owner: Account::Unknown,
        };
        let next = self.aborted.range(from..).next().filter(|next| next.partition == partition)?;
        Some(next.range()).filter(|range| range.contains(producer, offset))
    }

    /// The producers whose latest atomic write is remembered, each with its owner.
    pub fn atomic_writers(&self) -> impl Iterator<Item = (ProducerId, &Account)> {
        self.atomic_outcomes.writers()
    }

    pub(crate) fn recent_atomic_outcomes(&self) -> Vec<(ProducerId, AtomicOutcome)> {
        self.atomic_outcomes.recent()
    }

    pub fn has_aborted(&self, partition: PartitionId) -> bool {
        self.aborted_in(partition).next().is_some()
    }

    pub fn aborted_count(&self) -> usize {
        self.aborted.len()
    }

    /// Total number of items: aborted ranges, unfinished transactions, and the partitions of those transactions.
    /// `LogConfig::transaction_items_max` limits this number.
    pub fn item_count(&self) -> usize {
        self.unfinished.len() + self.unstable.len() + self.state_count + self.aborted.len()
    }

    pub(crate) fn aborted_in(&self, partition: PartitionId) -> impl Iterator<Item = &StoredRange> {
        let from = StoredRange {
            partition,
            producer: ProducerId(0),
            last: Offset(0),
            first: Offset(0),
            owner: Account::Unknown,
        };
        self.aborted.range(from..).take_while(move |range| range.partition == partition)
    }

    /// The partitions with aborted ranges, ascending.
    pub(crate) fn partitions_with_aborted(&self) -> Vec<PartitionId> {
        let mut partitions: Vec<_> = self.aborted.iter().map(|range| range.partition).collect();
        partitions.dedup();
        partitions
    }

    /// Whether the last stable offset of every partition is its high watermark.
    #[inline]
    pub(crate) fn are_all_stable(&self) -> bool {
        self.unstable.is_empty()
    }

    /// Whether the table is half full. The leader then triggers a purge of aborted records, so that their ranges can be
    /// dropped.
    pub(crate) fn is_crowded(&self, config: &LogConfig) -> bool {
        2 * self.item_count() >= config.transaction_items_max
    }

    /// The last stable offset. This is the first offset of the earliest transaction that has no committed marker, or
    /// the high watermark if there is no such transaction.
    pub(crate) fn stable_end(&self, partition: &Partition) -> Offset {
        let of_partition = (partition.id, Offset(0))..(partition.id, partition.high_watermark);
        let Some((_, first)) = self.unstable.range(of_partition).next() else {
            return partition.high_watermark;
        };
        // `advance` adds 0 unless the bug is planted. Retention may have moved the log start offset past `first`.
        first.advance(is_planted(Bug::StableOffsetTooHigh).into()).max(partition.log_start)
    }

    /// Applies an entry that was appended, copied or recovered. `body` may be only the beginning of a batch.
    #[inline]
    pub(crate) fn on_entry(&mut self, header: &EntryHeader, body: &[u8]) {
        match header.kind {
            EntryKind::Batch if BatchFlags::of(body).is_transactional() => {
                self.on_batch(header, body)
            }
            EntryKind::Transaction => {
                TransactionEntry::decode(body).into_iter().for_each(|entry| self.apply(entry))
            }
            _ => {}
        }
    }

    fn on_batch(&mut self, header: &EntryHeader, head: &[u8]) {
        let Ok(batch) = BatchHeader::decode(head) else { return };
        let partition = header.partition;
        let offset = header.base_offset;
        let producer = ProducerEpoch { id: batch.producer_id, epoch: batch.producer_epoch };

        if batch.flags.is_control() {
            let Some(outcome) = TransactionOutcome::of_marker(head) else { return };
            let Some(transaction) = self.unfinished.get_mut(&producer.id) else { return };
            let Ok(at) = transaction.span_at(partition) else { return };
            let first = transaction.spans.remove(at).1.start;
            let owner = transaction.owner.clone();
            let span = StoredRange { partition, producer: producer.id, last: offset, first, owner };
            self.end_span(span, Some(outcome));
            // The last stable offset moves only when the marker is committed, because a new leader might not have an
            // uncommitted marker.
            return self.uncommitted_markers.push_back((header.lsn, partition, first));
        }

        // Normally a `Join` entry has already begun the transaction. If the `Join` was lost, this batch begins the
        // transaction, with a deadline that has already expired.
        if self.get(producer.id).is_some_and(|unfinished| unfinished.producer != producer) {
            self.finish_previous(producer.id);
        }
        let transaction = self.begin(
            producer,
            TransactionNumber::Unknown,
            Wall(header.append_time),
            Account::Unknown,
        );
        match transaction.span_at(partition) {
            Ok(at) => {
                transaction.spans[at].1.end = header.next_offset().max(transaction.spans[at].1.end)
            }
            Err(at) => {
                transaction.spans.insert(at, (partition, offset..header.next_offset()));
                let owner = transaction.owner.clone();
                self.items.add(&owner, Some(partition), 1);
                self.unstable.insert((partition, offset));
            }
        }
    }

    /// Called when a transaction ends in a partition. After an abort, the span becomes an aborted range, so it still
    /// counts toward the owner's share of the table.
    fn end_span(&mut self, span: StoredRange, outcome: Option<TransactionOutcome>) {
        if outcome == Some(TransactionOutcome::Abort) {
            self.aborted.insert(span);
        } else {
            self.items.remove_one(&span.owner, Some(span.partition));
        }
    }

    /// Returns the producer's unfinished transaction, creating one if there is none.
    fn begin(
        &mut self,
        producer: ProducerEpoch,
        number: TransactionNumber,
        deadline: Wall,
        owner: Account,
    ) -> &mut LaneTransaction {
        self.unfinished.entry(producer.id).or_insert_with(|| {
            self.items.add(&owner, None, 1);

            LaneTransaction {
                producer,
                number,
                deadline,
                outcome: None,
                spans: Vec::new(),
                states: Vec::new(),
                owner,
            }
        })
    }

    fn apply(&mut self, entry: TransactionEntry) {
        match entry {
            TransactionEntry::Join { producer, number, deadline, owner } => {
                self.finish_previous(producer.id);
                self.begin(producer, number, deadline, owner);
            }
            TransactionEntry::Enlist { producer, state } => {
                if let Some(transaction) = self.unfinished.get_mut(&producer)
                    && !transaction.states.contains(&state)
                {
                    transaction.states.push(state);
                    self.state_count += 1;
                    self.items.add(&transaction.owner, None, 1);
                }
            }
            TransactionEntry::End { producer, number, outcome, decided_end } => {
                if decided_end > self.decided_end(producer) {
                    self.decided_ends.insert(producer_home(producer), decided_end);
                }
                if let Some(transaction) = self
                    .unfinished
                    .get_mut(&producer)
                    .filter(|transaction| transaction.has_number(number))
                {
                    transaction.number = number;
                    transaction.outcome.get_or_insert(outcome);
                }
            }
            TransactionEntry::Done { producer } => self.finish(producer),
            TransactionEntry::Handover(handover) => {
                let image = handover.decode_image().unwrap_or_default();
                self.atomic_outcomes.merge(&image.transactions.atomic_outcomes);
            }
            TransactionEntry::Owner(_) | TransactionEntry::Fence { .. } => {}
        }
    }

    /// Called when the producer's next transaction begins. A leader allows that only after the previous transaction's
    /// `Done` entry, so if the previous transaction is still unfinished, some of its entries were lost.
    ///
    /// If the outcome was lost too, the previous transaction is aborted, because its records must not inherit the next
    /// transaction's outcome. An operator would have to abort it too. Readers learn of the loss when they reach the
    /// corrupt marker.
    fn finish_previous(&mut self, producer: ProducerId) {
        if let Some(previous) = self.unfinished.get_mut(&producer)
            && previous.outcome.is_none()
        {
            previous.number = TransactionNumber::Unknown;
            previous.outcome = Some(TransactionOutcome::Abort);
        }
        self.finish(producer);
    }

    /// Removes a transaction, unless it has records with an unknown outcome. Such records stay unreadable until an
    /// operator aborts the transaction.
    fn finish(&mut self, producer: ProducerId) {
        let is_decided = |transaction: &LaneTransaction| {
            transaction.outcome.is_some() || transaction.spans.is_empty()
        };
        if !self.get(producer).is_some_and(is_decided) {
            return;
        }
        let Some(LaneTransaction { number, outcome, spans, states, owner, .. }) =
            self.unfinished.remove(&producer)
        else {
            return;
        };

        self.state_count -= states.len();
        // One item for the transaction itself, and one for each enlisted partition.
        for _ in 0..=states.len() {
            self.items.remove_one(&owner, None);
        }

        // A marker removes its span, so a span remains only if its partition was deleted or its marker is corrupt. End
        // such a span at its last record.
        for (partition, Range { start: first, end }) in spans {
            self.unstable.remove(&(partition, first));
            let last = Offset(end.0 - 1);
            self.end_span(
                StoredRange { partition, producer, last, first, owner: owner.clone() },
                outcome,
            );
        }

        if let (TransactionNumber::Atomic(number), Some(outcome)) = (number, outcome) {
            self.atomic_outcomes.record(producer, number, outcome, &owner);
        }
    }

    /// Called when all entries below `end` are committed. The transaction markers among those entries advance the last
    /// stable offsets.
    #[inline]
    pub(crate) fn on_committed(&mut self, end: Lsn) {
        while let Some((_, partition, first)) =
            self.uncommitted_markers.pop_front_if(|(lsn, ..)| *lsn < end)
        {
            self.unstable.remove(&(partition, first));
        }
    }

    /// Drops the aborted ranges whose records have expired or were evicted from the disk. For evicted records, the
    /// catalogs in the bucket hold the aborted ranges.
    pub(crate) fn drop_expired(&mut self, partitions: &Partitions) {
        let expired_end = |id| partitions.get(id).map_or(u64::MAX, Partition::expired_end);
        self.aborted.retain(|range| {
            let is_readable = range.last.0 >= expired_end(range.partition);
            if !is_readable {
                self.items.remove_one(&range.owner, Some(range.partition));
            }
            is_readable
        });
    }

    /// Upper bound of the state's size in a checkpoint, in bytes.
    pub(crate) fn image_bytes(&self) -> usize {
        let names = self.items.owners().name_bytes() + self.atomic_outcomes.owners().name_bytes();
        match self.item_count() + self.decided_ends.len() + self.atomic_outcomes.len() {
            0 => 0,
            items => (items + 2) * ITEM_BYTES + OWNERS_FIXED_BYTES + names,
        }
    }

    pub(crate) fn image(&self) -> TransactionsImage {
        TransactionsImage {
            unfinished: self.unfinished.values().cloned().collect(),
            aborted: self.aborted.iter().cloned().collect(),
            decided_ends: self.decided_ends.iter().map(|(home, end)| (*home, *end)).collect(),
            atomic_outcomes: self.atomic_outcomes.image(),
        }
    }

    /// Replaces the state with the one from a checkpoint. Markers before the checkpoint may still be uncommitted.
    pub(crate) fn load(&mut self, image: &TransactionsImage) {
        self.unfinished = image
            .unfinished
            .iter()
            .map(|transaction| (transaction.producer.id, transaction.clone()))
            .collect();
        self.aborted = image.aborted.iter().cloned().collect();
        self.decided_ends = image.decided_ends.iter().copied().collect();
        self.atomic_outcomes = AtomicOutcomes::load(&image.atomic_outcomes);
        self.state_count =
            self.unfinished.values().map(|transaction| transaction.states.len()).sum();
        let spans = self.unfinished.values().flat_map(|transaction| &transaction.spans);
        let ended =
            self.uncommitted_markers.iter().map(|(_, partition, first)| (*partition, *first));
        self.unstable =
            spans.map(|(partition, span)| (*partition, span.start)).chain(ended).collect();

        // The item counts by owner are not stored in the checkpoint, because they can be derived from the rest of the
        // state.
        self.items = Items::default();
        for LaneTransaction { owner, spans, states, .. } in self.unfinished.values() {
            self.items.add(owner, None, 1 + states.len());
            for (partition, _) in spans {
                self.items.add(owner, Some(*partition), 1);
            }
        }
        let are_alike = |one: &StoredRange, next: &StoredRange| {
            one.partition == next.partition && one.owner == next.owner
        };
        for ranges in image.aborted.chunk_by(are_alike) {
            if let Some(range) = ranges.first() {
                self.items.add(&range.owner, Some(range.partition), ranges.len());
            }
        }
    }

    /// A partition's producers. Those with an unfinished transaction come first, oldest transaction first.
    pub fn describe_producers(
        &self,
        table: &Producers,
        partition: PartitionId,
    ) -> Vec<PartitionProducer> {
        let describe = |transaction: &LaneTransaction| {
            let ProducerEpoch { id: producer, epoch } = transaction.producer;
            let first_offset = transaction.first_offset(partition)?;
            let last = table.describe(partition, producer..=producer).next().unwrap_or_default();
            Some(PartitionProducer { producer, epoch, is_open: true, first_offset, ..last })
        };
        let mut producers: Vec<_> = self.unfinished().filter_map(describe).collect();
        producers.sort_by_key(|producer| producer.first_offset);

        let is_open = |id| {
            self.get(id).is_some_and(|transaction| transaction.first_offset(partition).is_some())
        };
        let all = table.describe(partition, ProducerId(0)..=ProducerId::MAX);
        producers.extend(all.filter(|known| !is_open(known.producer)).take(TRANSACTION_PAGE_MAX));
        producers.truncate(TRANSACTION_PAGE_MAX);
        producers
    }
}
