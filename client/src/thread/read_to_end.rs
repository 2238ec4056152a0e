//! Reads a topic up to its current end, for programs that rebuild a table from it.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Client, ConsumeError, Consumer};
use crate::engine::{BatchRecords, ConsumedRecord, Position};
use crate::{Error, Offset};

/// The iterator of [`Client::read_to_end`].
#[derive(Debug)]
pub struct ReadToEnd {
    consumer: Consumer,
    /// The partitions that have not been fully read yet, with their end offsets.
    ends: BTreeMap<u32, Offset>,
    current: Option<BatchRecords>,
}

impl Client {
    /// Returns the records currently in a topic, in offset order within each partition. The iterator blocks, and ends
    /// after the last of those records. It also finds the end of a compacted topic, whose last offsets may have no
    /// records. It uses read-committed isolation, so a partition ends before its oldest open transaction.
    ///
    /// ```no_run
    /// # let client = corelog::Builder::from_env().connect()?;
    /// let mut prices = std::collections::HashMap::new();
    /// for record in client.read_to_end("prices")? {
    ///     let record = record?;
    ///     prices.insert(record.key().map(Vec::from), record.value().map(Vec::from));
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// Fails if the end offsets cannot be looked up. A read error is yielded as an item and ends its partition, except
    /// for [`Error::Unreachable`], after which the partition continues, and [`Error::Closed`], which ends the iterator.
    pub fn read_to_end(&self, topic: &str) -> Result<ReadToEnd, Error> {
        let (admin, mut consumer, mut ends) = (self.admin(), self.consumer(), BTreeMap::new());
        let partitions: Vec<u32> = (0..admin.describe_topic(topic)?.settings.partitions).collect();
        let bounds = admin.offsets_of(topic, &partitions, Position::End)?;

        for (partition, offsets) in partitions.into_iter().zip(bounds) {
            if offsets.log_start < offsets.stable_end {
                consumer.assign(topic, partition, Position::Offset(offsets.log_start));
                ends.insert(partition, offsets.stable_end);
            }
        }
        Ok(ReadToEnd { consumer, ends, current: None })
    }
}

impl Iterator for ReadToEnd {
    type Item = Result<ConsumedRecord, ConsumeError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some(record) = self.current.as_mut().and_then(Iterator::next) {
                return Some(Ok(record));
            }
            if self.ends.is_empty() {
                return None;
            }
            // A last stable offset always falls on a batch boundary, so no record in the last batch is beyond the end.
            match self.consumer.poll(Duration::MAX).transpose()? {
                Ok(batch) => {
                    if self.ends.get(&batch.partition).is_some_and(|end| batch.end_offset >= *end) {
                        self.ends.remove(&batch.partition);
                        self.consumer.unassign(&batch.topic, batch.partition);
                    }
                    self.current = Some(batch.into_iter());
                }
                Err(failure) => {
                    match failure.error {
                        Error::Unreachable(_) => {}
                        Error::Closed | Error::WouldDeadlock => self.ends.clear(),
                        _ => _ = self.ends.remove(&failure.partition),
                    }
                    return Some(Err(failure));
                }
            }
        }
    }
}
