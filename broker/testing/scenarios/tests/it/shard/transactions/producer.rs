//! A transactional producer that uses the native protocol.

use std::collections::BTreeMap;

use corelog_protocol::ErrorCode;
use corelog_protocol::batch::{BatchBuilder, NewRecord};
use corelog_protocol::ids::{PartitionId, ProducerId};
use corelog_protocol::message::{
    TRANSACTION_TIMEOUT_MS_MAX, TRANSACTIONS_TOPIC, TransactionBatch, TransactionChanged,
    TransactionEnd, TransactionInit, TransactionList, TransactionListReply, TransactionState,
    TransactionWrite, transaction_home,
};
use corelog_sim::scene::Frame;

use super::scene::Scene;

#[derive(Clone, Default, Debug)]
pub struct Producer {
    /// The transactional id.
    pub name: String,
    pub id: ProducerId,
    pub epoch: u16,
    /// The next sequence of each partition in this epoch.
    sequences: BTreeMap<PartitionId, u32>,
}

/// Records with these values. The key of each is its value up to the first `=`.
pub fn builder_of(texts: &[&str]) -> BatchBuilder {
    let mut builder = BatchBuilder::new(1 << 20, 100);
    for text in texts {
        let (key, value) = (text.split('=').next().map(str::as_bytes), Some(text.as_bytes()));
        let record = NewRecord { timestamp: 1_700_000_000_000, key, value, headers: &[] };
        builder.push(&record).unwrap();
    }
    builder
}

impl Producer {
    /// A producer of atomic writes, which needs no transactional id.
    pub fn atomic(id: u64) -> Self {
        Self { id: ProducerId(id), ..Self::default() }
    }

    /// The producer's next transactional batch for a partition.
    pub fn batch(&mut self, partition: PartitionId, texts: &[&str]) -> Vec<u8> {
        let (mut builder, sequence) =
            (builder_of(texts), self.sequences.entry(partition).or_default());
        builder.set_producer(self.id, self.epoch, *sequence);
        builder.set_transactional();
        *sequence += texts.len() as u32;
        builder.finish().to_vec()
    }

    /// A write with one batch for each record.
    pub fn write(&mut self, records: &[(PartitionId, &str)]) -> TransactionWrite {
        let batches = records.iter().map(|&(partition, text)| TransactionBatch {
            partition,
            name_tag: Default::default(),
            bytes: Some(self.batch(partition, &[text])),
        });
        let batches = batches.collect();
        TransactionWrite { producer: self.id, epoch: self.epoch, batches, ..Default::default() }
    }

    pub fn end(&self, commit: bool) -> TransactionEnd {
        TransactionEnd { id: self.name.clone(), producer: self.id, epoch: self.epoch, commit }
    }

    /// Continues with the producer id and epoch from a coordinator's reply.
    pub fn adopt(&mut self, reply: &Frame) {
        let changed = TransactionChanged::decode(&reply.control).unwrap();
        (self.id, self.epoch) = (changed.producer, changed.epoch);
        self.sequences.clear();
    }
}

impl Scene {
    /// A producer with the longest timeout, whose coordinator is broker 0.
    pub fn producer(&mut self) -> Producer {
        self.producer_with_timeout(TRANSACTION_TIMEOUT_MS_MAX)
    }

    pub fn producer_with_timeout(&mut self, timeout_ms: u32) -> Producer {
        self.init(&self.name_at(0, TRANSACTIONS_TOPIC, transaction_home), timeout_ms)
    }

    pub fn init(&mut self, name: &str, timeout_ms: u32) -> Producer {
        let mut producer = Producer { name: name.into(), ..Producer::default() };
        let init = TransactionInit { id: name.into(), timeout_ms, ..Default::default() };
        producer.adopt(&self.call(self.home_of(&producer), &init).unwrap());
        producer
    }

    pub fn home_of(&self, producer: &Producer) -> PartitionId {
        self.home(TRANSACTIONS_TOPIC, transaction_home(&producer.name))
    }

    pub fn try_write(
        &mut self,
        producer: &mut Producer,
        partition: PartitionId,
        text: &str,
    ) -> Result<(), ErrorCode> {
        self.call(partition, &producer.write(&[(partition, text)])).map(drop)
    }

    #[track_caller]
    pub fn write(&mut self, producer: &mut Producer, partition: PartitionId, text: &str) {
        self.try_write(producer, partition, text).unwrap();
    }

    pub fn try_end(&mut self, producer: &mut Producer, commit: bool) -> Result<(), ErrorCode> {
        self.call(self.home_of(producer), &producer.end(commit)).map(|reply| producer.adopt(&reply))
    }

    #[track_caller]
    pub fn commit(&mut self, producer: &mut Producer) {
        self.try_end(producer, true).unwrap();
    }

    #[track_caller]
    pub fn abort(&mut self, producer: &mut Producer) {
        self.try_end(producer, false).unwrap();
    }

    /// The state of the id's latest transaction, as an operator sees it.
    pub fn state(&mut self, producer: &Producer) -> TransactionState {
        let (home, id) = (transaction_home(&producer.name), producer.name.clone());
        let list = TransactionList { home, id, ..Default::default() };
        let reply = self.call(self.home_of(producer), &list).unwrap();
        TransactionListReply::decode(&reply.control).unwrap().transactions[0].state
    }
}
