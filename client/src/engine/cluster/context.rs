//! State that all parts of the engine share: settings, time, counters, and the control plane (connections, brokers,
//! topics, admin requests). The producer and the consumers borrow this state for each call, but they never borrow each
//! other.

use std::collections::BTreeSet;

use corelog_protocol::message::Encoder;
use corelog_protocol::random::Random;

use super::addresses::Addresses;
use super::admin::Requests;
use super::brokers::Cluster;
use super::connections::Connections;
use super::topics::Topics;
use crate::engine::connection::login::Authenticator;
use crate::engine::step::ids::AssignmentId;
use crate::engine::step::time::{MILLIS, Monotonic};
use crate::engine::{Config, ConsumerId, Counters, RequestId};
use crate::{Error, ErrorCode, Refusal};

/// Backoff after a retriable refusal that carries no hint, in ns.
pub(crate) const RETRY_NANOS: u64 = 20 * MILLIS;

/// The protocol's hard frame size limit, regardless of what a broker announces.
pub(crate) const FRAME_BYTES_HARD: usize = 16 << 20;

/// Maximum jitter added to the backoff after a quota refusal. A broker accumulates at most 250 ms of unused quota, so a
/// client that retried much later than asked would fall short of its allowed rate.
const QUOTA_JITTER_NANOS_MAX: u64 = 100 * MILLIS;

/// Initial and maximum backoff after a broker refuses a request because the broker is not the leader.
const REDIRECT_NANOS_MIN: u64 = 20 * MILLIS;
const REDIRECT_NANOS_MAX: u64 = 1_000 * MILLIS;
/// Number of refusals after which the backoff reaches its maximum.
const REDIRECTS_COUNTED: u32 = 10;

#[derive(Debug)]
pub(crate) struct Context {
    pub config: Config,
    /// Time of the current call.
    pub now: Monotonic,
    pub random: Random,
    pub counters: Counters,
    pub retries: BTreeSet<(Monotonic, Retry)>,
    pub connections: Connections,
    pub addresses: Addresses,
    pub authenticator: Authenticator,
    pub cluster: Cluster,
    pub topics: Topics,
    pub requests: Requests,
    /// Encoder for the frequent group and queue requests.
    pub encoder: Encoder,
    /// The smallest frame limit that a broker has announced, in bytes.
    pub peer_frame_bytes: usize,
}

/// A retry that is scheduled for a certain time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Retry {
    /// Sends batches of the partition with this index.
    Partition(usize),
    Topic(usize),
    Assignment(AssignmentId),
    Request(RequestId),
    /// The timer of a group member or a queue worker.
    Member(ConsumerId),
    /// Checks for new partitions of the topic with this index.
    Subscribers(usize),
    /// Index of a connection whose fetches were throttled. This retry needs no handler, because after every event,
    /// including a timer, the engine sends whatever is ready on all connections.
    Fetches(usize),
}

impl Context {
    pub(crate) fn new(mut config: Config, random: Random) -> Self {
        Self {
            addresses: Addresses::new(&config),
            authenticator: Authenticator::new(config.credentials.take()),
            config,
            now: Monotonic(0),
            random,
            counters: Counters::default(),
            retries: BTreeSet::new(),
            connections: Connections::new(),
            cluster: Cluster::default(),
            topics: Topics::default(),
            requests: Requests::default(),
            encoder: Encoder::new(),
            peer_frame_bytes: FRAME_BYTES_HARD,
        }
    }

    /// Schedules a retry `nanos` from now.
    pub(crate) fn retry_after(&mut self, nanos: u64, retry: Retry) {
        self.retries.insert((self.now.after(nanos), retry));
    }

    /// The backoff that the broker asked for, plus up to 50 % jitter, in ns. Without jitter, clients that were refused
    /// together would all retry together.
    pub(crate) fn hint_nanos(&mut self, refusal: &Refusal) -> u64 {
        let hint = refusal.hint_nanos();
        let jitter_max = match refusal.code {
            ErrorCode::QuotaExceeded => (hint / 2).min(QUOTA_JITTER_NANOS_MAX),
            _ => hint / 2,
        };
        hint + self.random.below(jitter_max + 1)
    }

    /// Backoff before a redirected request is retried, in ns. `times` is the number of consecutive earlier redirects.
    /// The backoff grows by only 50 % each time, so that the client notices a new leader soon after the election.
    pub(crate) fn redirect_nanos(&mut self, times: u32) -> u64 {
        let longer = |wait: u64, _| (wait + wait / 2).min(REDIRECT_NANOS_MAX);
        let wait = (0..times.min(REDIRECTS_COUNTED)).fold(REDIRECT_NANOS_MIN, longer);
        wait - self.random.below(wait / 2 + 1)
    }

    /// Returns the index of a topic. Adds the topic if it is new and the name is valid.
    pub(crate) fn topic(&mut self, name: &str) -> Result<usize, Error> {
        self.topics.find_or_add(name, &mut self.random)
    }
}
