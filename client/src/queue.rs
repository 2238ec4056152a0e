//! Work queues: any number of workers share the records of a topic, and answer each one by itself.
//!
//! A worker *leases* a record, then accepts, releases or rejects it. Without an answer the lease expires, and the record is
//! delivered again. Start with [`Client::queue`](crate::Client::queue), which returns a [`QueueWorker`].
//! Any producer sends the records.

pub use crate::engine::{Ack, QueueConfig, QueueError, Receipt};
pub use crate::thread::{Completion, Job, QueueStart, QueueWorker};
pub use corelog_protocol::message::{
    PendingState, QueueHeader, QueuePending, QueueRecord, QueueSettings, QueueStatus,
    queue_headers as headers,
};

use crate::Header;
use std::time::Duration;

/// The time before which no queue delivers a record. Consumers of the topic see the record at once.
///
/// ```
/// # use corelog::{Record, queue::Due};
/// let due = Due::after(std::time::Duration::from_secs(60));
/// let headers = [due.header()];
/// let record = Record::to("reminders").value("call back").headers(&headers);
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Due {
    name: &'static str,
    value: String,
}

impl Due {
    /// Delays the record from its append. Replaces the queue's own delay.
    #[must_use]
    pub fn after(delay: Duration) -> Self {
        let ms = i64::try_from(delay.as_nanos().div_ceil(1_000_000)).unwrap_or(i64::MAX);
        Self { name: headers::DELAY_MS, value: ms.to_string() }
    }

    /// Delays the record until this time of the broker's clock, in ms since the Unix epoch.
    #[must_use]
    pub fn at_ms(time_ms: i64) -> Self {
        Self { name: headers::NOT_BEFORE_MS, value: time_ms.to_string() }
    }

    /// The header for the record.
    #[must_use]
    pub fn header(&self) -> Header<'_> {
        Header { name: self.name, value: Some(self.value.as_bytes()) }
    }
}
