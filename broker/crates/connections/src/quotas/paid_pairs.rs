//! [`PaidPairs`]: the (producer, partition) pairs that a connection has paid for.

use std::collections::{BTreeSet, VecDeque};

use corelog_protocol::ids::{PartitionId, ProducerId};

/// Maximum number of pairs that a connection remembers. The limit bounds the connection's memory. Once a producer has
/// paid for this many partitions, it pays for additional partitions only when it sends a plain batch with
/// sequence 0. Otherwise a well-behaved producer would be charged for every batch to a partition that the connection
/// does not remember.
const PAIRS_MAX: usize = 1024;
/// Maximum number of producers that a connection remembers. A Kafka client has one producer id at a time, and a native
/// client has one for each transaction in flight.
const PRODUCERS_MAX: usize = 256;

/// A producer on one partition: the unit of the `producer-ids` quota.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct ProducerPair {
    pub producer: ProducerId,
    pub partition: PartitionId,
}

/// A connection's most recent producers, with the partitions that they have written to.
#[derive(Debug, Default)]
pub(super) struct PaidPairs {
    pairs: BTreeSet<ProducerPair>,
    /// The remembered producers, oldest first.
    producers: VecDeque<ProducerId>,
}

impl PaidPairs {
    pub fn has_paid_for(&self, pair: ProducerPair) -> bool {
        self.pairs.contains(&pair)
            || self.pairs.len() >= PAIRS_MAX && self.producers == [pair.producer]
    }

    pub fn insert(&mut self, pair: ProducerPair) {
        if self.has_paid_for(pair) {
            return;
        }
        self.producers.retain(|producer| *producer != pair.producer);
        self.producers.push_back(pair.producer);
        self.pairs.insert(pair);

        if (self.pairs.len() > PAIRS_MAX || self.producers.len() > PRODUCERS_MAX)
            && let Some(oldest) = self.producers.pop_front()
        {
            self.pairs.retain(|paid| paid.producer != oldest);
        }
    }
}
