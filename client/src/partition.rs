//! Partitioners. Keys hash as in Kafka's default partitioner, so records with the same key reach the same partition
//! from producers of either system.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use corelog_protocol::batch::NewRecord;

use crate::{Error, Record};

/// How to choose a partition for records that have neither a key nor a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Partitioner {
    /// Fills a batch for one partition, then moves on to the next. This gives fewer, fuller batches.
    Sticky,
    /// Moves to the next partition for every record.
    RoundRobin,
}

/// The function from [`Builder::partition_with`](crate::Builder::partition_with).
#[derive(Clone)]
pub(crate) struct CustomPartitioner(pub Arc<Choose>);

type Choose = dyn Fn(&Record<'_>, u32) -> Option<u32> + Send + Sync;

impl CustomPartitioner {
    /// Chooses one of a topic's `count` partitions, or returns `None` to leave the choice to the client.
    pub fn choose(
        &self,
        topic: &str,
        record: &NewRecord<'_>,
        count: u32,
    ) -> Result<Option<u32>, Error> {
        let NewRecord { timestamp, key, value, headers } = *record;
        let record = Record { key, value, headers, ..Record::to(topic).timestamp_ms(timestamp) };

        // This may run on the IO thread, which must survive.
        match catch_unwind(AssertUnwindSafe(|| self.0(&record, count))) {
            Ok(Some(partition)) if partition >= count => {
                Err(Error::UnknownPartition { topic: topic.into(), partition })
            }
            Ok(choice) => Ok(choice),
            Err(_) => Err(Error::InvalidRecord("the custom partitioner has panicked")),
        }
    }
}

impl std::fmt::Debug for CustomPartitioner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("CustomPartitioner")
    }
}

/// Murmur2 of `bytes`, 32 bits, as Kafka's Java client computes it.
#[must_use]
pub fn murmur2(bytes: &[u8]) -> i32 {
    const M: u32 = 0x5bd1_e995;
    // Kafka's seed. Kafka uses an i32 for the length; keys beyond 2 GiB do not exist in either system.
    let mut h: u32 = 0x9747_b28c ^ (bytes.len() as u32);
    let (words, rest) = bytes.as_chunks();
    for word in words {
        let mut k = u32::from_le_bytes(*word);
        k = k.wrapping_mul(M);
        k ^= k >> 24;
        h = h.wrapping_mul(M) ^ k.wrapping_mul(M);
    }
    if !rest.is_empty() {
        h ^= rest.iter().rev().fold(0u32, |k, &byte| k << 8 | u32::from(byte));
        h = h.wrapping_mul(M);
    }
    h ^= h >> 13;
    h = h.wrapping_mul(M);
    h ^= h >> 15;
    h as i32
}

/// Partition of `key` among `partitions` partitions.
///
/// # Panics
/// If `partitions` is 0.
#[must_use]
pub fn partition_of_key(key: &[u8], partitions: u32) -> u32 {
    assert!(partitions > 0);
    // Like Kafka's `toPositive`: clears the sign bit, instead of taking the absolute value.
    (murmur2(key) as u32 & 0x7fff_ffff) % partitions
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn murmur2_gives_the_values_of_kafkas_own_tests() {
        for (key, hash) in [
            ("21", -973_932_308),
            ("foobar", -790_332_482),
            ("a-little-bit-long-string", -985_981_536),
            ("a-little-bit-longer-string", -1_486_304_829),
            ("lkjh234lh9fiuh90y23oiuhsafujhadof229phr9h19h89h8", -58_897_971),
            ("abc", 479_470_107),
        ] {
            assert_eq!(murmur2(key.as_bytes()), hash, "{key}");
        }
    }

    #[test]
    fn negative_hash_gives_a_valid_partition() {
        // -973,932,308 without its sign bit is 1,173,551,340.
        assert_eq!(partition_of_key(b"21", 7), 1_173_551_340 % 7);
        assert_eq!(partition_of_key(b"21", 1), 0);
    }
}
