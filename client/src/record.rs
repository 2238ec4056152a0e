//! A record to be sent. It borrows the caller's data, which is copied once, into the batch.

use std::time::Duration;

use corelog_protocol::batch::Header;

use crate::queue::Due;
use crate::{Durability, Offset};

/// A record to be sent. Borrows everything: the data is copied once, into the batch.
///
/// ```
/// # use corelog::{Record, Durability};
/// let record = Record::to("orders").key(b"customer 7").value(b"3 apples").level(Durability::LeaderDurable);
/// ```
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Record<'a> {
    /// Name of an existing topic. Sending does not create topics.
    pub topic: &'a str,
    /// If None, the partition is chosen by hashing the key or, without a key, by the producer's
    /// [`Partitioner`](crate::Partitioner).
    pub partition: Option<u32>,
    /// Records with the same key go to the same partition. None differs from an empty key.
    pub key: Option<&'a [u8]>,
    /// None is a tombstone, which differs from an empty value.
    pub value: Option<&'a [u8]>,
    /// Name-value pairs for the application. Names may repeat.
    pub headers: &'a [Header<'a>],
    /// Milliseconds since the Unix epoch. None means the time of the call.
    pub timestamp_ms: Option<i64>,
    /// Durability level that the record must reach. None means the producer's default.
    pub level: Option<Durability>,
    /// Whether the broker reports the time spent in each stage.
    pub stages: bool,
    /// When work queues may deliver the record. None means after the queue's own delay.
    pub due: Option<Due>,
    /// Maximum time from sending the record until its result is known. None means the client's delivery timeout.
    pub deadline: Option<Duration>,
    /// The record is stored only if it gets this offset. None means any offset.
    pub expected_offset: Option<Offset>,
}

impl<'a> Record<'a> {
    /// Starts a record for a topic, without key and value.
    #[must_use]
    pub const fn to(topic: &'a str) -> Self {
        Self {
            topic,
            partition: None,
            key: None,
            value: None,
            headers: &[],
            timestamp_ms: None,
            level: None,
            stages: false,
            due: None,
            deadline: None,
            expected_offset: None,
        }
    }

    /// Chooses the partition, instead of the key's hash or the partitioner.
    #[must_use]
    pub const fn partition(mut self, partition: u32) -> Self {
        self.partition = Some(partition);
        self
    }

    /// Sets the key, which determines the partition unless a partition is [set](Self::partition) explicitly.
    #[must_use]
    pub fn key<B: AsRef<[u8]> + ?Sized>(mut self, key: &'a B) -> Self {
        self.key = Some(key.as_ref());
        self
    }

    /// Sets the value. A record without one is a tombstone.
    #[must_use]
    pub fn value<B: AsRef<[u8]> + ?Sized>(mut self, value: &'a B) -> Self {
        self.value = Some(value.as_ref());
        self
    }

    /// Replaces the headers.
    #[must_use]
    pub const fn headers(mut self, headers: &'a [Header<'a>]) -> Self {
        self.headers = headers;
        self
    }

    /// Sets the time of the event, ms since the Unix epoch. Default: the time of the call.
    #[must_use]
    pub const fn timestamp_ms(mut self, timestamp_ms: i64) -> Self {
        self.timestamp_ms = Some(timestamp_ms);
        self
    }

    /// Keeps work queues from delivering the record for this long after it is appended. Consumers see the record
    /// immediately.
    ///
    /// A broker refuses the record's batch if the topic's retention is not longer than the delay.
    #[must_use]
    pub const fn delay(mut self, delay: Duration) -> Self {
        self.due = Some(Due::After(delay));
        self
    }

    /// Like [`delay`](Self::delay), but until a given time on the broker's clock, in ms since the Unix epoch.
    #[must_use]
    pub const fn not_before_ms(mut self, time_ms: i64) -> Self {
        self.due = Some(Due::AtMs(time_ms));
        self
    }

    /// Sets a deadline for the record's result. The deadline is measured from the send, and replaces the client's
    /// delivery timeout.
    ///
    /// | result | meaning |
    /// | --- | --- |
    /// | `Ok` | The record is stored, once. |
    /// | a [definite](crate::Error::is_definite) error | The record is not stored, and never will be. |
    /// | [`Error::OutcomeUnknown`](crate::Error::OutcomeUnknown) | The record was sent, but no reply arrived. The error has a [handle](crate::PendingRecord) for the final outcome. |
    ///
    /// A record that has not been sent by its deadline is never sent. The other records keep their order, and their own
    /// deadlines. A record with a deadline does not wait for the memory budget: it fails with
    /// [`Error::Full`](crate::Error::Full). A transaction refuses a record with a deadline, since all records of a
    /// transaction have the same outcome.
    ///
    /// ```no_run
    /// # use corelog::{Builder, Record};
    /// # use std::time::Duration;
    /// # let producer = Builder::from_env().connect()?.producer();
    /// let order = Record::to("orders").value("3 apples").deadline(Duration::from_millis(20));
    /// match producer.send(&order).and_then(|delivery| delivery.wait()) {
    ///     Ok(_) => println!("stored"),
    ///     Err(error) if error.is_definite() => println!("never stored: {error}"),
    ///     Err(error) => println!("unknown: {error}"),
    /// }
    /// # Ok::<(), std::io::Error>(())
    /// ```
    #[must_use]
    pub const fn deadline(mut self, after: Duration) -> Self {
        self.deadline = Some(after);
        self
    }

    /// Stores the record only if it gets this offset, that is, if the partition ends there. Of several writers that expect
    /// the same offset, at most one succeeds. The others get [`Error::OffsetMismatch`](crate::Error::OffsetMismatch),
    /// which is definite and names the partition's end.
    ///
    /// ```no_run
    /// # use corelog::{Builder, Error, Offset, Record};
    /// # let producer = Builder::from_env().connect()?.producer();
    /// let event = Record::to("ledger").partition(0).value("withdraw 30").expect_offset(Offset(17));
    /// match producer.send(&event)?.wait() {
    ///     Ok(_) => println!("stored at offset 17"),
    ///     Err(Error::OffsetMismatch { end, .. }) => println!("read up to offset {end}, and decide again"),
    ///     Err(error) => return Err(error.into()),
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// - **Each record is checked on its own.** If another writer takes offset 17, a record that expects 18 still succeeds.
    ///   So wait for a record's result before you send one that builds on it.
    /// - **Offsets that have no record count too.** Transaction markers, aborted records and the offset jump of a restore
    ///   all move the end. Take the next offset from a mismatch or from the end of a read, not from the last record.
    /// - **The record needs** the level `quorum_durable`, and a partition or a key if the topic has several partitions.
    ///   Otherwise, and in a transaction, it fails with [`Error::InvalidRecord`](crate::Error::InvalidRecord).
    #[must_use]
    pub const fn expect_offset(mut self, offset: Offset) -> Self {
        self.expected_offset = Some(offset);
        self
    }

    /// Overrides the producer's durability level for this record.
    #[must_use]
    pub const fn level(mut self, level: Durability) -> Self {
        self.level = Some(level);
        self
    }

    /// Asks the broker to report the time spent in each stage. The times appear in the delivery report.
    #[must_use]
    pub const fn stages(mut self) -> Self {
        self.stages = true;
        self
    }
}
