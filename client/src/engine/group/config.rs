//! Group member settings.

use std::time::Duration;

use corelog_protocol::message::Subscription;

use crate::engine::{ConsumerConfig, OutOfRange, Position};

/// Settings of one member of a consumer group.
///
/// ```
/// use corelog::group::{Commits, GroupConfig};
///
/// let orders = GroupConfig::new("billing", ["orders"]);
/// let events = GroupConfig::matching("audit", "events-.*").commits(Commits::Manual);
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct GroupConfig {
    /// Name of the group: any UTF-8 string of 1 to 249 bytes.
    pub group: String,
    /// The topics to read. Topics and partitions that are created later are picked up.
    pub subscription: Subscription,
    /// Makes the member static. If the member closes or crashes, and rejoins under this name within the session
    /// timeout, it gets its partitions back immediately. If its predecessor is still running, the predecessor loses
    /// those partitions, and from then on receives only `FencedInstance`. At most 249 bytes. Default none.
    pub instance: Option<String>,
    /// Where to start in a partition without a committed offset. Default: the beginning.
    ///
    /// [`Position::End`] means the end at the time the group started, so no later record is skipped, even in partitions
    /// and topics that are added later. If the start is the end or a time, the resolved offset is committed
    /// immediately, even with [`Commits::Manual`].
    pub start: Position,
    /// When offsets are committed. Default: automatically, every 5 s.
    pub commits: Commits,
    /// See [`assume_done_on_next_recv`](Self::assume_done_on_next_recv). Default false.
    pub assumes_done_on_next_recv: bool,
    /// Maximum time that the application may take before it asks for the next record. If it takes longer, the member
    /// leaves its group, and rejoins on the next call. Kafka calls this `max.poll.interval.ms`. Default 5 minutes.
    pub processing_max: Duration,
    /// A member that is frozen or unreachable loses its partitions after this time. Must be within the broker's bounds.
    /// Default: the broker's `groups.session_timeout_ms`, 45 s.
    pub session_timeout: Option<Duration>,
    /// If a member's connection closes and the member does not reconnect within this time, it loses its partitions. The
    /// member also pauses after this long without a reply from its coordinator. Must be within the broker's bounds. The
    /// effective value is at least three heartbeat intervals, and at most the session timeout. Default: the broker's
    /// `groups.reconnect_grace_ms`, 3 s, or the session timeout for a static member.
    pub reconnect_grace: Option<Duration>,
    /// How records are fetched. The consumer's rack also influences partition assignment. By default, if retention has
    /// removed the current position, the member reports [`Error::RecordsLost`](crate::Error::RecordsLost) and then
    /// continues at the oldest record.
    pub consumer: ConsumerConfig,
}

/// When a member commits its offsets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Commits {
    /// Commits at this interval, before a partition is released, and when the member leaves. Each partition is
    /// committed up to its first record that is not [done](crate::group::Received::done).
    Every(Duration),
    /// Commits only when the application asks explicitly. This mode is required for transactions.
    Manual,
}

impl GroupConfig {
    /// Default settings for a member that reads these topics.
    pub fn new(group: &str, topics: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let topics = topics.into_iter().map(Into::into).collect();
        Self {
            group: group.to_owned(),
            subscription: Subscription { topics, pattern: String::new() },
            instance: None,
            start: Position::Beginning,
            commits: Commits::Every(Duration::from_secs(5)),
            assumes_done_on_next_recv: false,
            processing_max: Duration::from_secs(300),
            session_timeout: None,
            reconnect_grace: None,
            consumer: ConsumerConfig { out_of_range: OutOfRange::Earliest, ..Default::default() },
        }
    }

    /// Default settings for a member that reads every topic whose whole name matches a regular expression. The
    /// expression may be up to 256 bytes long.
    #[must_use]
    pub fn matching(group: &str, pattern: &str) -> Self {
        let mut config = Self::new(group, None::<String>);
        pattern.clone_into(&mut config.subscription.pattern);
        config
    }

    /// Sets [`instance`](field@Self::instance).
    #[must_use]
    pub fn instance(mut self, instance: impl Into<String>) -> Self {
        self.instance = Some(instance.into());
        self
    }

    /// Sets [`start`](field@Self::start).
    #[must_use]
    pub fn start(mut self, start: Position) -> Self {
        self.start = start;
        self
    }

    /// Sets [`commits`](field@Self::commits).
    #[must_use]
    pub fn commits(mut self, commits: Commits) -> Self {
        self.commits = commits;
        self
    }

    /// Sets [`processing_max`](field@Self::processing_max).
    #[must_use]
    pub fn processing_max(mut self, processing_max: Duration) -> Self {
        self.processing_max = processing_max;
        self
    }

    /// Sets [`session_timeout`](field@Self::session_timeout).
    #[must_use]
    pub fn session_timeout(mut self, session_timeout: Duration) -> Self {
        self.session_timeout = Some(session_timeout);
        self
    }

    /// Sets [`reconnect_grace`](field@Self::reconnect_grace).
    #[must_use]
    pub fn reconnect_grace(mut self, reconnect_grace: Duration) -> Self {
        self.reconnect_grace = Some(reconnect_grace);
        self
    }

    /// Sets [`consumer`](field@Self::consumer).
    #[must_use]
    pub fn consumer(mut self, consumer: ConsumerConfig) -> Self {
        self.consumer = consumer;
        self
    }

    /// Counts a record as done as soon as the application asks for the next one or closes the member, as Kafka clients
    /// do.
    ///
    /// A simple loop then does not have to call `done`. However, this option **skips records** if the application works
    /// on several at a time, passes them to other tasks, or continues after one has failed.
    #[must_use]
    pub fn assume_done_on_next_recv(mut self) -> Self {
        self.assumes_done_on_next_recv = true;
        self
    }
}
