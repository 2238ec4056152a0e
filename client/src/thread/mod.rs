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
mod notifications;
mod poller;
mod producer;
mod queue_admin;
mod read_to_end;
mod received;
mod redrive;
mod runner;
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
use delivery::Listener;
pub use delivery::{Delivery, Report};
pub use group::{GroupConsumer, Membership};
pub use group_admin::{PartitionLag, Reset, ResetTo};
pub use group_ranking::{Lag, RankedGroup};
pub use producer::{CallbackProducer, Producer};
pub use queue_admin::QueueStart;
pub use read_to_end::ReadToEnd;
pub use received::{GroupBatch, GroupRecord, Received};
pub use redrive::{DeadLetters, Redriven};
pub use runner::{JobResult, JobRunner};
pub use stream::Batches;
pub use worker::{Job, QueueWorker};

use crate::engine::time::nanos;
use crate::engine::{
    Config, Connection, ConsumerConfig, Counters, Engine, Metrics, ObjectiveReport,
};
use crate::net::security::Security;
use crate::{Compression, Durability, Error, Partitioner, PolledProducer, Profile, Session};

/// A client of a cluster. Cheap to clone. End it with [`close`](Self::close), which returns the failures that the
/// application has not received. Dropping the last clone or handle closes it too, but can only log them.
///
/// Create **one client per process**, and clone it for threads and tasks. Each client has its own IO thread, connections
/// and batches, so many clients are slower than one that is shared. A child of `fork` must create its own client.
///
/// ```no_run
/// use corelog::{Client, Record};
///
/// let client = Client::builder().address("127.0.0.1:7420").connect()?;
/// let report = client.producer().send(&Record::to("orders").value("3 apples"))?.wait()?;
/// println!("stored in partition {} at offset {:?}", report.partition, report.offset);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct Client {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    shared: Arc<Shared>,
    delivery_max: Duration,
    close_timeout: Duration,
    /// The client may be dropped on an async runtime, so another thread waits for its end.
    is_async: AtomicBool,
    /// Zero point of the deadlines of transactions.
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
    listener: Option<Listener>,
    /// The error is that of a profile that the environment names. `connect` reports it.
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
            close_timeout: Duration::from_secs(3),
            listener: None,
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

    /// Waits until a broker has accepted the client, for 30 s at most. Other calls log in by themselves: this one lets a
    /// program check its profile when it starts.
    ///
    /// # Errors
    /// As for [`AsyncAdmin::login`].
    pub fn login(&self) -> Result<Session, Error> {
        self.admin().login()
    }

    /// Measured latency, and whether it meets the [objective](Builder::objective). None: no objective is set.
    #[must_use]
    pub fn objective(&self) -> Option<ObjectiveReport> {
        self.inner.shared.lock().engine.objective()
    }

    /// The counters, the depth of the producer's queue, and a histogram of its latency.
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
    /// `CORELOG_BROKER`. Without both variables it connects to `127.0.0.1:7420`. If the profile cannot be loaded,
    /// [`connect`](Self::connect) fails.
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

    /// Adds bootstrap addresses: `"host:port"`, several separated by commas, or a [`SocketAddr`]. Host names are resolved
    /// again every 30 s, and whenever a broker does not answer.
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

    /// Uses the TLS settings and the credentials of a profile. Its addresses count only if [`address`](Self::address)
    /// adds none.
    #[must_use]
    pub fn profile(mut self, profile: &Profile) -> Self {
        self.profile = Ok(profile.clone());
        self
    }

    /// For the admin port: the address of the browser for which this client acts. Brokers believe it only from a client
    /// with the admin port's certificate.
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

    /// Durability level of records that set none. Default `quorum_durable`.
    #[must_use]
    pub fn durability(mut self, level: Durability) -> Self {
        self.config.producer.durability = level;
        self
    }

    /// Maximum time that a batch waits for more records. Default 0, which adapts to the load: a lone record leaves at
    /// once, and later ones [gather](Self::gather) until it is acknowledged, for 1 ms at most.
    #[must_use]
    pub fn linger(mut self, linger: Duration) -> Self {
        self.config.producer.linger_nanos = nanos(linger);
        self
    }

    /// Latency objective: 99 of 100 records are to be delivered within this time. The client measures that, and changes
    /// no setting. [`Client::objective`] returns the figures, and [`on_objective`](Self::on_objective) reports a miss.
    ///
    /// # Panics
    /// [`connect`](Self::connect) does, if it is zero.
    #[must_use]
    pub fn objective(mut self, p99: Duration) -> Self {
        self.config.producer.objective_nanos = Some(nanos(p99));
        self
    }

    /// Sets a callback for the times when the objective is missed, and when it is met again.
    /// It runs on the client's IO thread, so it must be quick.
    #[must_use]
    pub fn on_objective(
        mut self,
        callback: impl Fn(&ObjectiveReport) + Send + Sync + 'static,
    ) -> Self {
        self.listener = Some(Listener(Arc::new(callback)));
        self
    }

    /// Compression of batches. Default none. Consumers decompress every supported format.
    #[must_use]
    pub fn compression(mut self, compression: Compression) -> Self {
        self.config.producer.compression = compression;
        self
    }

    /// Maximum time from `send` to delivery or failure. Default 30 s. Also the time after which a consumer reports
    /// that it reaches no broker.
    #[must_use]
    pub fn delivery_timeout(mut self, timeout: Duration) -> Self {
        self.config.producer.delivery_nanos_max = nanos(timeout);
        self
    }

    /// Partition choice for records without key and partition. Default sticky.
    #[must_use]
    pub fn partitioner(mut self, partitioner: Partitioner) -> Self {
        self.config.producer.partitioner = partitioner;
        self
    }

    /// Rack or zone of the client. Its consumers fetch from replicas in the same rack, which saves traffic between
    /// racks. [`ConsumerConfig::rack`] overrides it. Default none.
    #[must_use]
    pub fn rack(mut self, rack: &str) -> Self {
        self.config.rack = Some(rack.to_owned());
        self
    }

    /// Maximum bytes of records that are sent and not yet delivered or failed. Default 64 MiB.
    #[must_use]
    pub fn memory_max(mut self, bytes: usize) -> Self {
        self.config.producer.memory_bytes_max = bytes;
        self
    }

    /// Maximum time that each `close` waits, and so does the drop of the last handle. Default 3 s: that outlasts a failover,
    /// and three handles close one after the other within the 10 s that Docker grants.
    #[must_use]
    pub fn close_timeout(mut self, timeout: Duration) -> Self {
        self.close_timeout = timeout;
        self
    }

    /// Maximum time that a small batch gathers records while an earlier one of its partition is unanswered. Default 1 ms.
    #[must_use]
    pub fn gather(mut self, time: Duration) -> Self {
        self.config.producer.gather_nanos = nanos(time);
        self
    }

    /// Maximum size of a batch, from 4 KiB to 16 MiB. Default 256 KiB. A single larger record travels alone.
    #[must_use]
    pub fn batch_bytes_max(mut self, bytes: usize) -> Self {
        self.config.producer.batch_bytes_max = bytes;
        self
    }

    /// Time after which the client looks for added partitions, as Kafka's `metadata.max.age.ms`. Default 60 s.
    #[must_use]
    pub fn metadata_age_max(mut self, age: Duration) -> Self {
        self.config.topic_nanos_max = nanos(age);
        self
    }

    /// For Corelog's tests and tools: changes any setting of the engine. These may change in any release.
    #[doc(hidden)]
    #[must_use]
    pub fn configure(mut self, change: impl FnOnce(&mut Config)) -> Self {
        change(&mut self.config);
        self
    }

    /// Checks that one of the addresses accepts connections, and starts the client. The login follows with the first
    /// request, or with [`Client::login`].
    ///
    /// # Errors
    /// If none does: the error names each address and the cause. Otherwise as [`connect_lazy`](Self::connect_lazy).
    pub fn connect(self) -> Result<Client, IoError> {
        let (builder, security) = self.prepare()?;
        let listener = lookup::find_listener(&builder.config, builder.connect_timeout)?;
        builder.start(security, Some(listener))
    }

    /// Starts the client without waiting for a broker, for a program that may start before its brokers.
    ///
    /// # Errors
    /// `InvalidInput` if there is no address, or one is not `host:port`. `InvalidData` if the profile cannot be used.
    /// Other kinds if the operating system refuses a thread or descriptors.
    pub fn connect_lazy(self) -> Result<Client, IoError> {
        let (builder, security) = self.prepare()?;
        builder.start(security, None)
    }

    /// Creates a producer without a thread, which the application polls. It connects with its first record.
    /// This call blocks only to resolve host names.
    ///
    /// # Errors
    /// As for [`connect_lazy`](Self::connect_lazy). `NotFound` if none of the host names can be resolved. `InvalidInput` with
    /// [`on_objective`](Self::on_objective), whose callback needs the IO thread.
    pub fn polled(self) -> Result<PolledProducer, IoError> {
        if self.listener.is_some() {
            return Err(IoError::new(
                ErrorKind::InvalidInput,
                "a polled producer has no `on_objective`: read its metrics",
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

    /// `first`: the bootstrap address to begin with, as configured and resolved.
    fn start(
        self,
        security: Security,
        first: Option<(String, SocketAddr)>,
    ) -> Result<Client, IoError> {
        let Self { config, listener, close_timeout, .. } = self;
        let delivery_max = Duration::from_nanos(config.producer.delivery_nanos_max);
        let poller = poller::Poller::new()?;
        let engine = Engine::new(config, crate::seed::fresh());
        let shared = Arc::new(Shared::new(engine, poller, security));
        shared.lock().notifications.listener = listener;
        if let Some((name, address)) = first {
            lookup::report(&shared, &name, Ok(vec![address]));
            shared.lock().engine.prefer_address(address);
        }
        io::IoThread::start(&shared)?;
        let inner = Inner {
            shared,
            delivery_max,
            close_timeout,
            is_async: false.into(),
            started: Instant::now(),
        };
        Ok(Client { inner: Arc::new(inner) })
    }
}
