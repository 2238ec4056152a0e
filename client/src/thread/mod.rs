//! The client for blocking code, callbacks and any async runtime: an engine, its sockets, and an IO thread. `core.rs`
//! explains which thread does what.

mod access_admin;
mod admin;
mod alarm;
mod async_admin;
mod async_client;
mod blocking;
mod cell;
mod closing;
mod completion;
mod consumer;
mod core;
mod deliveries;
mod delivery;
mod failures;
mod group;
mod group_admin;
mod group_ranking;
mod io;
mod lookup;
mod mark;
mod move_admin;
mod notifications;
mod poller;
mod producer;
mod queue_admin;
mod read_to_end;
mod received;
mod redrive;
mod runner;
mod shutdown;
mod signal;
mod standby;
mod stream;
pub(crate) mod transaction;
mod unpacker;
mod worker;

use core::Shared;
use std::fmt::Display;
use std::io::{Error as IoError, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

pub use admin::{Admin, PlanProgress};
pub use async_admin::AsyncAdmin;
pub use async_client::{AsyncClient, AsyncProducer};
pub use completion::Completion;
pub use consumer::{ConsumeError, Consumer, Records};
pub use deliveries::{Deliveries, SendAllError};
pub use delivery::{Delivery, Report};
use delivery::{Listener, Listeners};
pub use group::{GroupConsumer, Membership};
pub use group_admin::{PartitionLag, Reset, ResetTo};
pub use group_ranking::{Lag, RankedGroup};
pub use producer::{CallbackProducer, Producer};
pub use queue_admin::QueueStart;
pub use read_to_end::ReadToEnd;
pub use received::{GroupBatch, GroupRecord, Received};
pub use redrive::{DeadLetters, Redriven};
pub use runner::{JobResult, JobRunner};
use shutdown::Shutdown;
pub use stream::Batches;
pub use worker::{Job, QueueWorker};

use crate::engine::time::nanos;
use crate::engine::{
    Config, Connection, ConsumerConfig, Counters, Engine, Metrics, ObjectiveReport,
};
use crate::net::security::Security;
use crate::partition::CustomPartitioner;
use crate::{
    Compression, Durability, Error, Partitioner, PolledProducer, Profile, Record, Session,
};

/// A client for one cluster. Cheap to clone. Shut it down with [`close`](Self::close), which returns the failures that
/// the application has not received. Dropping the last clone or handle also closes the client, but then the failures
/// are only logged.
///
/// Create **one client per process**, and clone it for threads and tasks. Each client has its own IO thread,
/// connections and batches, so many clients are slower than a single shared one. A child of `fork` must create its own
/// client.
///
/// ```no_run
/// use corelog::{Client, Record};
///
/// let client = Client::builder().address("127.0.0.1:7420").connect()?;
/// let report = client.producer().send(&Record::to("orders").value("3 apples"))?.wait()?;
/// println!("stored in partition {} at offset {:?}", report.partition, report.offset);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Connections and failover
/// - **Bootstrap.** One address is enough, because the brokers tell the client about each other. Several are safer,
///   because a broker may be down, and one that is isolated or out of date does not advertise the others. If a broker
///   has never responded at the address that it advertises, the client uses a bootstrap address that leads to the same
///   broker.
/// - **Failover.** If a leader changes or does not respond for half a second, the client asks the other brokers for the
///   new leader, with a backoff of 20 ms to 1 s, and resends its unacknowledged batches. They are still stored only
///   once. A failover restarts no timeouts.
/// - **Dead connections.** After 0.6 s of silence with a request pending, the client sends a ping. After 1.2 s, it opens
///   a new connection, asks the broker which batches have arrived, and resends only the missing ones. Records in flight
///   at durability level `none` are lost.
/// - **Outages.** The client logs one warning for each unreachable broker. Records and admin requests fail with
///   [`Error::QuorumLost`] if no reachable broker has a quorum. A consumer returns [`Error::Unreachable`] once per
///   delivery timeout, and resumes automatically.
/// - **Replies are untrusted input.** The client never allocates memory based on a length that it received, and closes
///   the connection at the first invalid reply.
#[derive(Clone, Debug)]
pub struct Client {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    shared: Arc<Shared>,
    delivery_max: Duration,
    shutdown: Shutdown,
    /// Whether the client may be dropped on an async runtime, in which case another thread waits for the shutdown.
    is_async: AtomicBool,
    /// Reference time for transaction deadlines.
    started: Instant,
}

/// Settings of a [`Client`]. Only the address has no default.
///
/// ```no_run
/// use corelog::{Client, Compression, Durability};
/// use std::time::Duration;
///
/// let client = Client::builder()
///     .address("10.0.0.1:7420")
///     .address("10.0.0.2:7420")
///     .durability(Durability::QuorumMemory)
///     .compression(Compression::Lz4)
///     .linger(Duration::from_millis(5))
///     .connect()?;
/// # Ok::<(), std::io::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct Builder {
    config: Config,
    connect_timeout: Duration,
    close_timeout: Duration,
    listeners: Listeners,
    /// An error means that the profile named in the environment could not be loaded. `connect` reports it.
    profile: Result<Profile, String>,
}

impl Client {
    /// A builder with the default settings.
    #[must_use]
    pub fn builder() -> Builder {
        let config = Config::new(Vec::new());
        Builder {
            config,
            connect_timeout: Duration::from_millis(1_800),
            close_timeout: Duration::from_secs(7),
            listeners: Listeners::default(),
            profile: Ok(Profile::default()),
        }
    }

    /// Creates a producer. All producers of a client share its batches, windows and memory budget.
    #[must_use]
    pub fn producer(&self) -> Producer {
        Producer::new(Arc::clone(&self.inner))
    }

    /// Creates a consumer with the default settings.
    #[must_use]
    pub fn consumer(&self) -> Consumer {
        self.consumer_with(ConsumerConfig::default())
    }

    /// Creates a consumer.
    #[must_use]
    pub fn consumer_with(&self, config: ConsumerConfig) -> Consumer {
        Consumer::new(Arc::clone(&self.inner), config)
    }

    /// Creates an admin client, for topics and cluster operations.
    #[must_use]
    pub fn admin(&self) -> Admin {
        Admin::new(Arc::clone(&self.inner))
    }

    /// Waits until a broker has accepted the client, for at most 30 s. Other calls log in automatically, but this one
    /// lets a program check its profile at startup.
    ///
    /// # Errors
    /// As for [`AsyncAdmin::login`].
    pub fn login(&self) -> Result<Session, Error> {
        self.admin().login()
    }

    /// Measured latency, and whether it meets the [objective](Builder::objective). Returns `None` if no objective is
    /// set.
    #[must_use]
    pub fn objective(&self) -> Option<ObjectiveReport> {
        self.inner.shared.lock().engine.objective()
    }

    /// Returns the counters, the producer's queue depth and its latency histogram.
    #[must_use]
    pub fn metrics(&self) -> Metrics {
        self.inner.shared.lock().engine.metrics()
    }

    /// The state of each connection, for a health check. Empty before the first request.
    #[must_use]
    pub fn connections(&self) -> Vec<Connection> {
        self.inner.shared.lock().engine.connections()
    }

    /// Counters since the client was created.
    #[must_use]
    pub fn counters(&self) -> Counters {
        *self.inner.shared.lock().engine.counters()
    }
}

impl Builder {
    /// A builder with the [profile](Self::profile) that `CORELOG_PROFILE` names, and the [addresses](Self::address) in
    /// `CORELOG_BROKER`. If neither variable is set, the client connects to `127.0.0.1:7420`. If the profile cannot be
    /// loaded, [`connect`](Self::connect) fails.
    #[must_use]
    pub fn from_env() -> Self {
        let profile = Profile::from_env().map(Option::unwrap_or_default);
        let has_addresses = profile.as_ref().is_ok_and(|profile| !profile.addresses.is_empty());
        let profile = profile.map_err(|error| error.to_string());
        let builder = Self { profile, ..Client::builder() };
        match std::env::var_os("CORELOG_BROKER") {
            Some(list) => builder.address(list.display()),
            None if has_addresses => builder,
            None => builder.address("127.0.0.1:7420"),
        }
    }

    /// Adds bootstrap addresses: `"host:port"`, several separated by commas, or a [`SocketAddr`]. Host names are
    /// resolved again every 30 s, and whenever a broker does not respond.
    #[must_use]
    pub fn address(mut self, list: impl Display) -> Self {
        for text in list.to_string().split(',').map(str::trim).filter(|text| !text.is_empty()) {
            match text.parse() {
                Ok(address) => self.config.addresses.push(address),
                Err(_) => self.config.names.push(text.to_owned()),
            }
        }
        self
    }

    /// Uses the TLS settings and the credentials of a profile. Its addresses are used only if
    /// [`address`](Self::address) adds none.
    #[must_use]
    pub fn profile(mut self, profile: &Profile) -> Self {
        self.profile = Ok(profile.clone());
        self
    }

    /// Sets the address of the browser on whose behalf this client acts. This is used by the admin port, and brokers
    /// trust the address only from a client that has the admin port's certificate.
    #[must_use]
    #[doc(hidden)]
    pub fn on_behalf_of(mut self, address: IpAddr) -> Self {
        self.config.on_behalf_of = Some(address);
        self
    }

    /// Maximum time that [`connect`](Self::connect) takes, including name lookups. Default 1.8 s.
    #[must_use]
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.connect_timeout = timeout;
        self
    }

    /// Client name that brokers show in their logs.
    #[must_use]
    pub fn name(mut self, name: &str) -> Self {
        self.config.client_name = name.to_owned();
        self
    }

    /// Durability level for records that do not set one. Default `quorum_durable`.
    #[must_use]
    pub fn durability(mut self, level: Durability) -> Self {
        self.config.producer.durability = level;
        self
    }

    /// Maximum time that a batch waits for more records. The default of 0 adapts to the load: a lone record is sent
    /// immediately, and later ones [accumulate](Self::gather) until the first is acknowledged, for at most 1 ms.
    #[must_use]
    pub fn linger(mut self, linger: Duration) -> Self {
        self.config.producer.linger_nanos = nanos(linger);
        self
    }

    /// Sets a latency objective: 99% of records should be delivered within this time. The client only measures latency,
    /// and does not adjust any setting to meet the objective. [`Client::objective`] returns the figures, and
    /// [`on_objective`](Self::on_objective) reports a miss. Even rare stalls miss it if they delay more than 1% of the
    /// records.
    ///
    /// # Panics
    /// [`connect`](Self::connect) panics if the objective is zero.
    #[must_use]
    pub fn objective(mut self, p99: Duration) -> Self {
        self.config.producer.objective_nanos = Some(nanos(p99));
        self
    }

    /// Sets a callback that is called when the objective is missed, and when it is met again. It runs on the client's
    /// IO thread, so it must be quick.
    #[must_use]
    pub fn on_objective(
        mut self,
        callback: impl Fn(&ObjectiveReport) + Send + Sync + 'static,
    ) -> Self {
        self.listeners.objective = Some(Listener(Arc::new(callback)));
        self
    }

    /// Sets a callback that is called whenever a [connection](Client::connections) changes its state. It runs on the
    /// client's IO thread, so it must be quick.
    #[must_use]
    pub fn on_connection(mut self, callback: impl Fn(&Connection) + Send + Sync + 'static) -> Self {
        self.config.reports_connections = true;
        self.listeners.connection = Some(Listener(Arc::new(callback)));
        self
    }

    /// Compression of batches. Default none. Consumers decompress every supported format.
    #[must_use]
    pub fn compression(mut self, compression: Compression) -> Self {
        self.config.producer.compression = compression;
        self
    }

    /// Maximum time from `send` to delivery or failure. Default 30 s. Also the time after which a consumer reports that
    /// it cannot reach any broker.
    #[must_use]
    pub fn delivery_timeout(mut self, timeout: Duration) -> Self {
        self.config.producer.delivery_nanos_max = nanos(timeout);
        self
    }

    /// How records with neither a key nor a partition are assigned to partitions. Default sticky.
    #[must_use]
    pub fn partitioner(mut self, partitioner: Partitioner) -> Self {
        self.config.producer.partitioner = partitioner;
        self
    }

    /// Chooses the partition of each record that does not name one, also in transactions. The function gets the record's
    /// topic, key, value, headers and timestamp, and the topic's number of partitions. If it returns `None`, the client
    /// chooses as usual, by key or with its [partitioner](Self::partitioner).
    ///
    /// ```no_run
    /// // Partition 0 is reserved for one large customer.
    /// let client = corelog::Builder::from_env()
    ///     .partition_with(|record, partitions| match record.key? {
    ///         key if key != b"acme" && partitions > 1 => Some(1 + corelog::partition_of_key(key, partitions - 1)),
    ///         _ => Some(0),
    ///     })
    ///     .connect()?;
    /// # Ok::<(), std::io::Error>(())
    /// ```
    ///
    /// The function runs under the client's lock, so it must be quick and must not use the client. If it panics or returns
    /// a partition that does not exist, the record fails.
    #[must_use]
    pub fn partition_with(
        mut self,
        choose: impl Fn(&Record<'_>, u32) -> Option<u32> + Send + Sync + 'static,
    ) -> Self {
        self.config.producer.custom_partitioner = Some(CustomPartitioner(Arc::new(choose)));
        self
    }

    /// Rack or zone of the client. The client's consumers fetch from replicas in the same rack, which saves traffic
    /// between racks. [`ConsumerConfig::rack`] overrides this setting. Default none.
    #[must_use]
    pub fn rack(mut self, rack: &str) -> Self {
        self.config.rack = Some(rack.to_owned());
        self
    }

    /// Maximum total size in bytes of records that have been sent but are not yet delivered or failed. Default 64 MiB.
    #[must_use]
    pub fn memory_max(mut self, bytes: usize) -> Self {
        self.config.producer.memory_bytes_max = bytes;
        self
    }

    /// The time for a whole shutdown: from [`Client::begin_shutdown`], or else from the first of the `close` calls that
    /// follow each other. The default of 7 s outlasts a failover, and fits Docker's 10 s grace period.
    #[must_use]
    pub fn close_timeout(mut self, timeout: Duration) -> Self {
        self.close_timeout = timeout;
        self
    }

    /// Maximum time that a small batch accumulates records while an earlier batch for its partition is unacknowledged.
    /// Default 1 ms.
    #[must_use]
    pub fn gather(mut self, time: Duration) -> Self {
        self.config.producer.gather_nanos = nanos(time);
        self
    }

    /// Maximum size of a batch, from 4 KiB to 16 MiB. Default 256 KiB. A larger record is sent in a batch of its own.
    #[must_use]
    pub fn batch_bytes_max(mut self, bytes: usize) -> Self {
        self.config.producer.batch_bytes_max = bytes;
        self
    }

    /// Interval at which the client checks for new partitions, like Kafka's `metadata.max.age.ms`. Default 60 s.
    #[must_use]
    pub fn metadata_age_max(mut self, age: Duration) -> Self {
        self.config.topic_nanos_max = nanos(age);
        self
    }

    /// Changes any setting of the engine. Intended for Corelog's tests and tools: these settings may change in any
    /// release.
    #[doc(hidden)]
    #[must_use]
    pub fn configure(mut self, change: impl FnOnce(&mut Config)) -> Self {
        change(&mut self.config);
        self
    }

    /// Checks that one of the addresses accepts connections, and starts the client. The client logs in on its first
    /// request, or on [`Client::login`].
    ///
    /// # Errors
    /// Fails if no address accepts connections, with an error that lists each address and its cause. Otherwise as
    /// [`connect_lazy`](Self::connect_lazy).
    pub fn connect(self) -> Result<Client, IoError> {
        let (builder, security) = self.prepare()?;
        let listener = lookup::find_listener(&builder.config, builder.connect_timeout)?;
        builder.start(security, Some(listener))
    }

    /// Starts the client without waiting for a broker, for a program that may start before its brokers.
    ///
    /// # Errors
    /// `InvalidInput` if there is no address, or one is not `host:port`. `InvalidData` if the profile cannot be used.
    /// Other kinds if the operating system cannot provide a thread or file descriptors.
    pub fn connect_lazy(self) -> Result<Client, IoError> {
        let (builder, security) = self.prepare()?;
        builder.start(security, None)
    }

    /// Creates a producer that has no thread and that the application polls. The producer connects when the first
    /// record is sent. This call blocks only to resolve host names.
    ///
    /// # Errors
    /// As for [`connect_lazy`](Self::connect_lazy). `NotFound` if none of the host names can be resolved.
    /// `InvalidInput` with [`on_objective`](Self::on_objective) or [`on_connection`](Self::on_connection), whose callbacks
    /// need the IO thread.
    pub fn polled(self) -> Result<PolledProducer, IoError> {
        if self.listeners.objective.is_some() || self.listeners.connection.is_some() {
            return Err(IoError::new(
                ErrorKind::InvalidInput,
                "a polled producer has no `on_objective` or `on_connection`: read its metrics and connections",
            ));
        }
        let (builder, security) = self.prepare()?;
        PolledProducer::new(builder.config, security, builder.close_timeout)
    }

    /// Applies the profile, and checks the settings.
    fn prepare(mut self) -> Result<(Self, Security), IoError> {
        let profile = self
            .profile
            .clone()
            .map_err(|problem| IoError::new(ErrorKind::InvalidData, problem))?;
        if self.config.addresses.is_empty() && self.config.names.is_empty() {
            self = profile.addresses.iter().fold(self, Self::address);
        }
        self.check_addresses()?;
        let (security, credentials) = Security::new(profile)?;
        self.config.credentials = credentials.or(self.config.credentials);
        Ok((self, security))
    }

    fn check_addresses(&self) -> Result<(), IoError> {
        let Config { addresses, names, .. } = &self.config;
        let lacks_port = |name: &&String| {
            name.rsplit_once(':').is_none_or(|(_, port)| port.parse::<u16>().is_err())
        };
        let wrong = match names.iter().find(lacks_port) {
            Some(name) => format!("{name} is not a broker address: it has no valid port"),
            None if names.is_empty() && addresses.is_empty() => "no broker address given".into(),
            None => return Ok(()),
        };
        Err(IoError::new(ErrorKind::InvalidInput, wrong))
    }

    /// Starts the client. `first` is the bootstrap address to try first, in its configured and its resolved form.
    fn start(
        self,
        security: Security,
        first: Option<(String, SocketAddr)>,
    ) -> Result<Client, IoError> {
        let Self { config, listeners, close_timeout, .. } = self;
        let delivery_max = Duration::from_nanos(config.producer.delivery_nanos_max);
        let poller = poller::Poller::new()?;
        let engine = Engine::new(config, crate::seed::fresh());
        let shared = Arc::new(Shared::new(engine, poller, security));
        shared.lock().notifications.listeners = listeners;
        if let Some((name, address)) = first {
            lookup::report(&shared, &name, Ok(vec![address]));
            shared.lock().engine.prefer_address(address);
        }
        io::IoThread::start(&shared)?;
        let inner = Inner {
            shared,
            delivery_max,
            shutdown: Shutdown::new(close_timeout),
            is_async: false.into(),
            started: Instant::now(),
        };
        Ok(Client { inner: Arc::new(inner) })
    }
}
