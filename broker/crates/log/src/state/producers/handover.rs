//! Takes over the producer entries of partitions that have moved here from another lane.

use corelog_base::account::Account;
use corelog_protocol::entry::EntryHeader;
use corelog_protocol::ids::ProducerId;

use super::{KnownBatch, Producers};
use crate::format::producers::Pair;
use crate::format::transactions::Handover;
use crate::state::transactions::Transactions;

impl Producers {
    pub(super) fn on_handover(
        &mut self,
        header: &EntryHeader,
        handover: &Handover,
        transactions: &Transactions,
    ) {
        let Some(image) = handover.decode_image().map(|image| image.producers) else { return };

        // An earlier attempt of the move may have left older entries.
        for &partition in &handover.partitions {
            let keys = (partition, ProducerId(0), 0)..=(partition, ProducerId::MAX, u32::MAX);
            let slots: Vec<u32> = self.by_key.range(keys).map(|(.., at)| *at).collect();
            slots.into_iter().for_each(|at| self.forget(at));
        }

        // The source's positions mean nothing in this lane. The batches are committed here once this entry is.
        let relocated = |batch: &KnownBatch| KnownBatch {
            lsn: header.lsn,
            epoch: header.epoch,
            append_time: batch.append_time.min(header.append_time),
            ..*batch
        };
        for (item, source) in image.pairs().flatten().enumerate() {
            let batches = Vec::from_iter(source.batches());
            let mut oldest_first = batches.iter().rev().map(relocated);
            let Some(oldest) = oldest_first.next() else { continue };
            let mut pair = Pair::new(source.partition, source.producer, source.epoch, oldest);
            oldest_first.for_each(|batch| pair.push(source.epoch, batch));

            let owner = image.owners.pairs.get(item);
            let owner =
                if self.by_age.owners().can_name(owner) { owner } else { &Account::Unknown };
            self.advance_clock(pair.latest().append_time);
            self.make_room(owner, transactions);
            self.insert(pair, owner);
        }

        let skipped_ms = self.skipped_ms();
        let own_time = |time: i64| time.min(header.append_time).saturating_sub(skipped_ms);
        self.forgotten.merge(&image, own_time, self.idle_ms_max);
    }
}
