//! Queue workers.
//!
//! A worker watches every partition, and fetches from a partition that has records. A watch leases nothing. The worker
//! watches and fetches only while the application is waiting, so no record waits at a busy worker while another worker
//! is idle.
//!
//! `state` has the application-facing side, `requests` the broker-facing side, `acks` the acks that have not been sent
//! yet, and `held` the jobs whose leases the worker renews.

mod acks;
mod fetch_numbers;
mod held;
mod requests;
mod state;

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use corelog_protocol::message::{
    HIDDEN_TOPIC, QueueConfigure, QueueRecord, QueueSettings, default_dead_letter_topic,
};
pub use state::Worker;
pub(super) use state::WorkerState;

use super::ConsumerId;
use crate::{Error, Offset};

/// Identifies a queue, and holds the settings with which the queue is created.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct QueueConfig {
    /// The topic that holds the queue's records.
    pub topic: String,
    /// Name of the queue within its topic. Each queue gets every record.
    pub queue: String,
    /// The settings for a new queue. An existing queue keeps its own settings, which `Admin::alter_queue` can change.
    /// If a non-default setting here differs from the queue's, the worker's first wait fails with
    /// [`Error::QueueSettingsDiffer`].
    pub settings: QueueSettings,
    /// How long the worker keeps renewing a job's lease. The lease then expires, so that a hung handler cannot hold the
    /// job forever. Default: one hour.
    pub processing_max: Duration,
}

/// A worker's acknowledgment of a record.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Ack {
    /// The record is processed.
    Accept,
    /// Redelivers the record after this delay, which is at most 49 days. None means the queue's backoff.
    Release(Option<Duration>),
    /// Like a release with the queue's backoff. If this was the record's last delivery, the first 200 bytes of this
    /// reason are stored in the record's dead letter.
    Fail(String),
    /// Makes the record a dead letter, and stores the first 200 bytes of this reason with it.
    Reject(String),
    /// Keeps the lease for this long from now, at most 12 hours. None means the queue's lease time.
    Renew(Option<Duration>),
    /// Gives the record back untouched. This delivery does not count.
    Return,
    /// Lets the lease outlive this worker. The lease then ends only with an ack, or at its deadline.
    Detach,
}

/// Identifies one delivery. Any worker of the queue can use it to ack. Its text form is `partition:offset:lease`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Receipt {
    /// Partition number within the topic.
    pub partition: u32,
    /// Position of the record.
    pub offset: Offset,
    /// Id of the lease.
    pub lease: u64,
}

/// A record, and the receipt for acking it.
pub type Leased = (Receipt, QueueRecord);

/// A worker error. The worker stays usable, and keeps retrying.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub struct QueueError {
    /// Name of the topic.
    pub topic: String,
    /// Name of the queue.
    pub queue: String,
    /// The partition whose request has failed.
    pub partition: Option<u32>,
    /// The cause.
    #[source]
    pub error: Error,
}

pub(super) type Workers = BTreeMap<ConsumerId, WorkerState>;

impl QueueConfig {
    /// The `default` queue of a topic, with dead letters in `<topic>.dead`.
    #[must_use]
    pub fn new(topic: &str) -> Self {
        Self::named(topic, "default")
    }

    /// Like [`new`](Self::new), for one of several queues on a topic.
    #[must_use]
    pub fn named(topic: &str, queue: &str) -> Self {
        let settings = QueueSettings {
            dead_letter_topic: default_dead_letter_topic(topic),
            ..QueueSettings::default()
        };
        let processing_max = Duration::from_secs(3_600);
        Self { topic: topic.into(), queue: queue.into(), settings, processing_max }
    }

    /// Sets [`settings`](field@Self::settings).
    #[must_use]
    pub fn settings(mut self, settings: QueueSettings) -> Self {
        self.settings = settings;
        self
    }

    /// Sets [`processing_max`](field@Self::processing_max).
    #[must_use]
    pub fn processing_max(mut self, processing_max: Duration) -> Self {
        self.processing_max = processing_max;
        self
    }

    /// Sets how long a worker may be silent before it loses its jobs, from 100 ms to 12 hours. Default: 30 s.
    #[must_use]
    pub fn lease(mut self, length: Duration) -> Self {
        self.settings.lease_ms = millis(length);
        self
    }

    /// Sets the number of failed deliveries after which a job becomes a dead letter. Default: 5. 0 means no limit.
    #[must_use]
    pub fn deliveries_max(mut self, count: u32) -> Self {
        self.settings.deliveries_max = count;
        self
    }

    /// Sets the delay after a job's first release, and the maximum delay. The delay doubles with each further release.
    /// Default: 1 s to 1 minute. Both values are at most 49 days.
    #[must_use]
    pub fn backoff(mut self, first: Duration, max: Duration) -> Self {
        (self.settings.backoff_ms, self.settings.backoff_ms_max) = (millis(first), millis(max));
        self
    }

    /// Delivers jobs with the same key one at a time.
    #[must_use]
    pub fn order_by_key(mut self) -> Self {
        self.settings.order_by_key = true;
        self
    }

    /// Whether a setting differs from its default.
    fn has_chosen_settings(&self) -> bool {
        self.settings != Self::new(&self.topic).settings
    }

    /// Checks that an existing queue has the non-default settings requested here.
    fn check_chosen_settings(&self, actual: &QueueSettings) -> Result<(), Error> {
        let default = Self::new(&self.topic).settings;
        let [chosen, default, actual] = [&self.settings, &default, actual].map(settings_by_name);
        let mut differences = Vec::new();
        for ((name, chosen), ((_, default), (_, actual))) in
            chosen.into_iter().zip(default.into_iter().zip(actual))
        {
            if chosen != default && chosen != actual && actual != HIDDEN_TOPIC {
                differences.push(format!("{name} is {actual}, not {chosen}"));
            }
        }
        match differences.is_empty() {
            true => Ok(()),
            false => Err(Error::QueueSettingsDiffer(differences.join("; ").into())),
        }
    }

    /// The request that creates the queue in a partition.
    pub(crate) fn creation(&self) -> QueueConfigure {
        QueueConfigure {
            queue: self.queue.clone(),
            settings: Some(self.settings.clone()),
            ..QueueConfigure::default()
        }
    }

    /// Checks the queue's name and settings, as far as possible without a broker.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`].
    pub fn check(&self) -> Result<(), Error> {
        if !self.topic.is_empty() && self.settings.dead_letter_topic == self.topic {
            return Err(Error::InvalidArgument(
                "a queue's own topic cannot be its dead-letter topic",
            ));
        }
        self.creation()
            .check()
            .and(self.settings.check())
            .map_err(|error| Error::InvalidArgument(error.reason))
    }

    pub(crate) fn error(&self, partition: Option<u32>, error: Error) -> QueueError {
        QueueError { topic: self.topic.clone(), queue: self.queue.clone(), partition, error }
    }
}

/// The `default` queue of the topic with this name.
impl From<&str> for QueueConfig {
    fn from(topic: &str) -> Self {
        Self::new(topic)
    }
}

/// Rounds up to whole ms, and saturates.
fn millis(time: Duration) -> u32 {
    time.as_nanos().div_ceil(1_000_000).try_into().unwrap_or(u32::MAX)
}

fn settings_by_name(settings: &QueueSettings) -> [(&'static str, String); 9] {
    macro_rules! by_name {
        ($($name:ident),*) => {{
            let QueueSettings { $($name),* } = settings;
            [$((stringify!($name), $name.to_string())),*]
        }};
    }
    by_name!(
        lease_ms,
        deliveries_max,
        leases_max,
        backoff_ms,
        backoff_ms_max,
        delay_ms,
        order_by_key,
        dead_letter_topic,
        window_bytes
    )
}

impl fmt::Display for Receipt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{:x}", self.partition, self.offset, self.lease)
    }
}

impl FromStr for Receipt {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let mut parts = text.splitn(3, ':');
        let mut parse = || {
            let partition = parts.next()?.parse().ok()?;
            let offset = Offset(parts.next()?.parse().ok()?);
            Some(Self { partition, offset, lease: u64::from_str_radix(parts.next()?, 16).ok()? })
        };
        parse().ok_or(Error::InvalidArgument("a receipt has the form partition:offset:lease"))
    }
}

impl fmt::Display for QueueError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "queue {} of topic {}", self.queue, self.topic)?;
        if let Some(partition) = self.partition {
            write!(f, ", partition {partition}")?;
        }
        write!(f, ": {}", self.error)
    }
}
