//! Work queues: any number of workers share the records of a topic, and acknowledge each one individually.
//!
//! A worker leases a record, then accepts, releases or rejects it. The client renews the lease in the meantime. If the
//! worker dies, the record is delivered again. Any producer can send the records.
//!
//! Start with [`Client::worker`](crate::Client::worker), which runs a handler for each job. To write your own loop,
//! [`Client::queue`](crate::Client::queue) returns a [`QueueWorker`].

use std::time::Duration;

pub use corelog_protocol::message::{
    LeaseEnd, PendingState, QueueHeader, QueuePending, QueueRecord, QueueSettings, QueueStatus,
    default_dead_letter_topic, queue_headers as headers,
};

pub use crate::engine::{Ack, QueueConfig, QueueError, Receipt};
pub use crate::thread::{
    Completion, DeadLetters, Job, JobResult, JobRunner, QueueStart, QueueWorker, Redriven,
};

/// The earliest time at which a queue may deliver a record. It is sent as a record header.
///
/// ```
/// # use corelog::Record;
/// let record = Record::to("reminders").value("call back").delay(std::time::Duration::from_secs(60));
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Due {
    /// This long after the append. Overrides the queue's own delay.
    After(Duration),
    /// At this time on the broker's clock, in ms since the Unix epoch.
    AtMs(i64),
}

impl Due {
    /// Name and value of the header.
    #[must_use]
    pub fn header(self) -> (&'static str, String) {
        match self {
            Self::After(delay) => {
                let ms = i64::try_from(delay.as_nanos().div_ceil(1_000_000)).unwrap_or(i64::MAX);
                (headers::DELAY_MS, ms.to_string())
            }
            Self::AtMs(time_ms) => (headers::NOT_BEFORE_MS, time_ms.to_string()),
        }
    }
}
