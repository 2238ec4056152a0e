//! Idempotent producers and transactions: exposes their tables to the shard, and appends their entries.

use corelog_base::account::Account;
use corelog_base::io::time::Now;
use corelog_base::producer::ProducerEpoch;
use corelog_protocol::batch::TransactionOutcome;
use corelog_protocol::entry::EntryKind;
use corelog_protocol::ids::{Offset, PartitionId};

use crate::Log;
use crate::format::owners::PairOwner;
use crate::format::transactions::TransactionEntry;
use crate::state::producers::Producers;
use crate::state::transactions::Transactions;
use crate::step::{AppendError, Appended, Body, Io, NO_PARTITION, NewEntry, ProducerInfo};
use crate::store::reserve::ReserveAccess;
use crate::write::append::EntrySpec;

impl Log {
    /// Whether the producer table has room for `count` more entries of this sender, if it must keep those that were used
    /// in the last `retry_ms`.
    pub fn admit_producers(
        &mut self,
        now: Now,
        sender: &Account,
        count: usize,
        retry_ms: i64,
    ) -> bool {
        let time = self.tail.read_clock(now);
        self.producers.admit(sender, count, time, retry_ms, &self.tail.transactions)
    }

    pub fn producers(&self) -> &Producers {
        &self.producers
    }

    pub fn transactions(&self) -> &Transactions {
        &self.tail.transactions
    }

    /// The last stable offset of a partition whose high watermark is `high_watermark`.
    #[inline]
    pub fn stable_end(&self, partition: PartitionId, high_watermark: Offset) -> Offset {
        let transactions = &self.tail.transactions;
        if transactions.are_all_stable() {
            return high_watermark;
        }
        let known = self.partitions.get(partition);
        known.map_or(high_watermark, |partition| {
            transactions.stable_end(partition).min(high_watermark)
        })
    }

    /// Ensures that this batch will create or continue a producer entry owned by `sender`.
    ///
    /// # Errors
    /// The reason why nothing was appended. The batch must not be appended either.
    pub fn announce_owner(
        &mut self,
        io: &mut Io<'_>,
        batch: &ProducerInfo,
        sender: &Account,
    ) -> Result<(), AppendError> {
        // A stored batch has no field for its sender. So the leader announces the sender in a separate entry before the
        // batch. It omits the announcement if replicas can find the right producer entry without it.
        let Some(owner) = self.producers.owner_to_announce(batch, sender, &self.tail.transactions)
        else {
            return Ok(());
        };

        let pair = PairOwner {
            partition: batch.partition,
            producer: batch.producer,
            owner: owner.clone(),
        };
        let body = TransactionEntry::Owner(pair).encode();
        let entry = NewEntry {
            kind: EntryKind::Transaction.to_wire(),
            partition: NO_PARTITION,
            partition_at: 0,
            record_count: 0,
            body: Body::Bytes(&body),
            crc_checked: true,
            producer: None,
            awaited: false,
        };
        self.append(io, entry).map(drop)
    }

    /// Appends a step of a transaction. The shard must call `on_turn` afterwards.
    ///
    /// # Errors
    /// The reason why nothing was appended.
    pub fn append_transaction_entry(
        &mut self,
        io: &mut Io<'_>,
        entry: &TransactionEntry,
    ) -> Result<Appended, AppendError> {
        self.append_for_transaction(
            io,
            EntrySpec::own(EntryKind::Transaction, NO_PARTITION, &entry.encode()),
        )
    }

    /// Appends the marker that ends a producer's transaction in a partition. The shard must call `on_turn` afterwards.
    ///
    /// # Errors
    /// The reason why nothing was appended.
    pub fn append_marker(
        &mut self,
        io: &mut Io<'_>,
        partition: PartitionId,
        producer: ProducerEpoch,
        outcome: TransactionOutcome,
    ) -> Result<Appended, AppendError> {
        let marker = outcome.marker(producer.id, producer.epoch, io.now.wall.0);
        let entry =
            EntrySpec { record_count: 1, ..EntrySpec::own(EntryKind::Batch, partition, &marker) };
        self.append_for_transaction(io, entry)
    }

    /// Appends a transaction entry or marker. Like group state, these entries may use the disk reserve. Otherwise, on a
    /// full disk, an open transaction would block the compaction that frees space.
    fn append_for_transaction(
        &mut self,
        io: &mut Io<'_>,
        entry: EntrySpec<'_>,
    ) -> Result<Appended, AppendError> {
        self.check_open()?;
        self.checkpoints().follow_clock(io);
        let mut appender = self.appender();
        // If another entry could eat into the cleaner's part of the reserve, the reserve counts as spent. The entry
        // then needs regular disk space, like a new record.
        let access =
            if appender.is_reserve_spent() { ReserveAccess::None } else { ReserveAccess::State };
        let appended = appender.append_entry(io, EntrySpec { access, ..entry })?;
        self.writer.flush_now();
        Ok(appended)
    }
}
