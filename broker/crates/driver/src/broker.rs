//! [`Driver`] starts, stops and observes a broker's shards from an ordinary thread. Each shard runs on its own executor
//! thread.

use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use corelog_base::io::random::Random;
use corelog_base::io::time::Nanos;
use corelog_base::limits::JOURNAL_BYTES_MAX;
use corelog_controller::BrokerOptions;
use corelog_controller::admission::FOUNDING_DELAY;
use corelog_controller::balance::BalanceConfig;
use corelog_data_directory::directories::Directories;
use corelog_data_directory::identity::{self, Identity};
use corelog_data_directory::{StartError, random_u128, recover};
use corelog_keys::Keyring;
use corelog_protocol::backoff::Backoff;
use corelog_protocol::ids::{ClusterId, ShardId};
use corelog_protocol::secret::Secret;
use corelog_shard::{Shard, ShardConfig, Volume};
use corelog_tuning::Sizing;
use socket2::Socket;

use crate::config::{Config, ConfigError};
use crate::disk::devices::Devices;
use crate::disk::reclaim::Reclaimer;
use crate::disk::throttling::ThrottleWatch;
use crate::disk::{file_watch, space};
use crate::executor::bucket::{self, BucketHandle};
use crate::executor::command::{Command, ShardHandle, ShardReport};
use crate::executor::counters::{Counters, ShardCounters};
use crate::executor::helper::Helper;
use crate::executor::machine::Machine;
use crate::executor::mail::Mailbox;
use crate::executor::shard_thread::{End, ShardThread};
use crate::executor::tasks::Setup;
use crate::net::accept::{AcceptConfig, Protocol};
use crate::net::further_ports::FurtherPorts;
use crate::net::gate::{Gate, GateConfig};
use crate::net::kafka_ports::KafkaPorts;
use crate::net::name_resolution::{self, BrokerAddresses};
use crate::net::open_files::ConnectionLimits;
use crate::net::port;
use crate::process::audit::AuditHandle;
use crate::process::housekeeping::{self, HousekeepingPin};
use crate::process::monitor::Monitor;
use crate::process::periodic_thread::PeriodicThread;
use crate::process::start::{Prepared, Resources};
use crate::process::{log_queue, security, watchdog};

/// How often the data directories' age counter is incremented. If a disk is restored from a copy that is more recent
/// than this interval, the broker may not notice the restore.
const AGE_INTERVAL: Nanos = Nanos::from_secs(600);
/// Backoff between checks of whether the cluster has registered the current age.
const AGE_CHECKS: Backoff = Backoff { first: Nanos::from_secs(2), longest: AGE_INTERVAL };

/// How long [`Driver::counters`] waits for a shard.
const COUNTERS_TIME_MAX: Duration = Duration::from_secs(5);

/// The shards of a broker in this process, each on its own pinned executor thread. Dropping the driver aborts the
/// shards.
#[derive(Debug)]
pub struct Driver {
    address: SocketAddr,
    kafka_addresses: Vec<SocketAddr>,
    identity: Identity,
    shards: Vec<ShardThread>,
    reports: Mutex<Receiver<(usize, ShardReport)>>,
    stop_time_max: Duration,
    watchdog: Option<PeriodicThread>,
    names: Option<PeriodicThread>,
    age_thread: Option<PeriodicThread>,
    space_thread: Option<PeriodicThread>,
    file_thread: Option<PeriodicThread>,
    monitor_thread: Option<PeriodicThread>,
    keyring: Option<Arc<Keyring>>,
    keyring_threads: Vec<PeriodicThread>,
    gate: Option<Gate>,
    /// The locks on the data directories, held until the last shard has exited.
    locks: Vec<File>,
}

/// How [`Driver::stop`] ended.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Shutdown {
    /// Everything that the broker has acknowledged is durable.
    Graceful,
    /// A shard did not stop in time, so its files are as after a crash.
    TimedOut,
}

/// The result of [`Driver::first_start`].
pub(crate) struct FirstStart {
    pub is_empty: bool,
    pub are_all_empty: bool,
}

impl Driver {
    /// Starts the shards and the `monitor`. Returns when all shards have recovered and are accepting connections.
    ///
    /// # Errors
    /// If the host, the configuration or a data directory prevents startup. In that case nothing is left running.
    pub fn start(
        config: &Config,
        prepared: Prepared,
        monitor: Arc<Monitor>,
    ) -> Result<Self, StartError> {
        Self::start_with(config, prepared, monitor, |shard| {
            let random = Random::new(random_u128() as u64);
            Box::new(move || Box::new(Shard::new(shard, random)) as Box<dyn Machine>)
        })
    }

    /// Starts a broker with state machines made by `machine`.
    pub(crate) fn start_with(
        config: &Config,
        prepared: Prepared,
        monitor: Arc<Monitor>,
        machine: impl Fn(ShardConfig) -> Box<dyn FnOnce() -> Box<dyn Machine> + Send>,
    ) -> Result<Self, StartError> {
        // Threads inherit the housekeeping cores from here. Each shard's thread then moves to its own core.
        let housekeeping_cores = prepared.housekeeping_cores(config);
        let _pin = HousekeepingPin::enter(&housekeeping_cores)?;
        log_queue::pin_to(&housekeeping_cores);
        let shard_configs = shard_configs(config, &prepared)?;
        let Prepared {
            resources,
            identity,
            directories,
            addresses,
            connection_limits,
            keyring,
            ..
        } = prepared;
        let Resources { sizing, io, locks, listeners, address, kafka, further, .. } = resources;
        let shards = sizing.cores.len();
        let is_pinned = should_pin(config, &sizing);
        let cores: Vec<_> = sizing.cores.iter().map(|core| is_pinned.then_some(*core)).collect();
        let (io_backend, executors) = io.start_executors(config, &cores)?;
        monitor.on_io_backend(io_backend);

        let (report_sender, reports) = mpsc::channel();
        let heartbeats: Vec<_> = (0..shards).map(|_| Arc::new(AtomicU64::new(0))).collect();
        let keyring_threads = keyring.as_ref().map(security::start_threads).transpose();
        let mut broker = Self {
            address,
            kafka_addresses: kafka.iter().flat_map(KafkaPorts::addresses).copied().collect(),
            identity,
            shards: Vec::new(),
            reports: Mutex::new(reports),
            stop_time_max: Duration::from_millis(config.runtime.stop_ms_max),
            watchdog: None,
            names: None,
            age_thread: None,
            space_thread: None,
            file_thread: None,
            monitor_thread: None,
            keyring_threads: keyring_threads.map_err(StartError::thread)?.unwrap_or_default(),
            keyring,
            gate: None,
            locks,
        };
        let mailboxes = Mailbox::connect_all(shards).map_err(StartError::thread)?;
        let handles = (0..shards).map(|_| ShardHandle::new().map_err(StartError::thread));
        let (handles, receivers): (Vec<_>, Vec<_>) = handles.collect::<Result<_, _>>()?;
        broker.start_gate(config, connection_limits, &handles).map_err(StartError::thread)?;
        let devices = Devices::of(&directories, config.log.flush);
        let worker = bucket::new_worker(&directories, &cores);
        let parts =
            shard_configs.into_iter().zip(mailboxes).zip(receivers.into_iter().zip(executors));
        for (shard, ((shard_config, mailbox), (command_receiver, executor))) in parts.enumerate() {
            let setup = Setup {
                shard,
                machine: machine(shard_config),
                directories: directories.clone(),
                devices: devices.clone(),
                reclaimer: Reclaimer::start(),
                helper: Helper::start(shard, handles[shard].clone()).map_err(StartError::thread)?,
                bucket: BucketHandle::new(&worker, &handles[shard]),
                accept_config: AcceptConfig::new(shard, shards, config, connection_limits),
                listener_names: further.names(),
                gate: broker.gate.as_ref().map(|gate| gate.handle(shard)),
                audit: AuditHandle {
                    log: Arc::clone(monitor.audit()),
                    shard: handles[shard].clone(),
                },
                log_files_max: connection_limits.log_files,
                mailbox,
                command_receiver,
                heartbeats: Arc::clone(&heartbeats[shard]),
                reports: report_sender.clone(),
            };
            broker.shards.push(executor.run(setup, handles[shard].clone()));
        }
        drop(report_sender);
        let patience = Duration::from_millis(config.runtime.watchdog_ms);
        let watchdog = watchdog::start(heartbeats, patience).map_err(StartError::thread)?;
        broker.watchdog = Some(watchdog);
        broker.wait_until_ready()?;
        recover::forget_metadata(directories.path(identity.metadata_directory))?;
        broker.watch_files(&directories, &monitor, connection_limits)?;
        broker.serve(listeners, kafka, further)?;
        broker.names =
            broker.start_name_thread(config, &addresses, &monitor).map_err(StartError::thread)?;
        let number = (!addresses.brokers.is_empty()).then_some(config.cluster.broker);
        broker.age_thread =
            broker.start_age_thread(directories, number).map_err(StartError::thread)?;
        log_layout(config, &sizing, is_pinned);
        housekeeping::warn_of_shared_pool_cores(config, &cores);
        tracing::info!(%address, shards, cluster = %format_args!("{:032x}", identity.cluster.0),
            io = %io_backend, "broker ready");
        let watch = ThrottleWatch::new(&devices, &config.log);
        let started = monitor.start(config, &broker, watch);
        broker.monitor_thread = Some(started.map_err(StartError::thread)?);
        Ok(broker)
    }

    /// Starts the thread for handshakes and logins, if the broker has a cluster key.
    fn start_gate(
        &mut self,
        config: &Config,
        limits: ConnectionLimits,
        shards: &[ShardHandle],
    ) -> std::io::Result<()> {
        if let Some(keyring) = self.keyring() {
            let gate_config = GateConfig::new(config, limits.preambles * shards.len());
            self.gate = Some(Gate::start(gate_config, keyring, shards.to_vec())?);
        }
        Ok(())
    }

    /// Starts the threads that measure the data directories and check that open files are still at their paths.
    fn watch_files(
        &mut self,
        directories: &Directories,
        monitor: &Arc<Monitor>,
        limits: ConnectionLimits,
    ) -> Result<(), StartError> {
        let monitor = Arc::clone(monitor);
        let on_file_count = move |files| monitor.on_file_count(files, limits.open_files);
        self.space_thread = Some(
            space::start(directories.clone(), self.handles(), on_file_count)
                .map_err(StartError::thread)?,
        );
        self.file_thread = Some(file_watch::start(directories, self.handles())?);
        Ok(())
    }

    /// Lets each shard accept connections on its sockets.
    fn serve(
        &self,
        native: Vec<Socket>,
        kafka: Option<KafkaPorts>,
        further: FurtherPorts,
    ) -> Result<(), StartError> {
        let failed = |error| StartError::Listen { address: self.address, error };
        port::check(self.address).map_err(failed)?;
        let kafka = kafka.map(KafkaPorts::listen).transpose()?;
        for (shard, socket) in self.shards.iter().zip(native) {
            shard
                .handle
                .send(Command::Serve(port::listen(socket).map_err(failed)?, Protocol::Native));
        }
        for (shard, listener) in self.shards.iter().zip(kafka.unwrap_or_default()) {
            shard.handle.send(Command::Serve(listener, Protocol::Kafka));
        }
        further.listen(|shard, listener, protocol| {
            self.shards[shard].handle.send(Command::Serve(listener, protocol));
        })
    }

    pub(crate) fn handles(&self) -> Vec<ShardHandle> {
        self.shards.iter().map(|shard| shard.handle.clone()).collect()
    }

    /// Starts the thread that resolves brokers' host names and reports new addresses to all shards.
    fn start_name_thread(
        &self,
        config: &Config,
        addresses: &BrokerAddresses,
        monitor: &Arc<Monitor>,
    ) -> io::Result<Option<PeriodicThread>> {
        let monitor = Arc::clone(monitor);
        let registered = move || monitor.registered_names();
        let shards = self.handles();
        let tell = move |changed: Vec<_>| {
            shards.iter().for_each(|shard| shard.send(Command::Located(changed.clone())));
        };
        name_resolution::watch(&config.cluster, addresses, self.address, registered, tell)
    }

    /// Starts the thread that periodically increments the data directories' age counter, so that a stale copy of a
    /// directory can be recognized by its lower age.
    ///
    /// The age increases only once the cluster has registered the current value, so a broker running on a stale copy
    /// never catches up with the registered age. A standalone broker has no `number`, so it only compares its
    /// directories with each other.
    fn start_age_thread(
        &self,
        directories: Directories,
        number: Option<u32>,
    ) -> io::Result<Option<PeriodicThread>> {
        if number.is_none() && directories.count() == 1 {
            return Ok(None);
        }
        let (first, mut identity) = (self.shards[0].handle.clone(), self.identity);
        let mut pause = AGE_CHECKS.first;
        PeriodicThread::start("corelog-age", pause.as_duration(), move || {
            let (sender, counters) = mpsc::channel();
            first.send(Command::Counters(sender));
            let counters =
                counters.recv_timeout(AGE_CHECKS.first.as_duration()).unwrap_or_default();
            if number.is_some() && counters.get("age_registered") != u64::from(identity.age) {
                // The cluster may never register the current age, so back off.
                pause = AGE_CHECKS.next_pause(pause);
                return pause.as_duration();
            }
            pause = AGE_CHECKS.first;
            let number = number.unwrap_or(identity.number);
            match identity::increase_age(&directories, &mut identity, number) {
                Ok(()) => first.send(Command::Aged(identity.age)),
                Err(error) => tracing::warn!("{error}"),
            }
            AGE_INTERVAL.as_duration()
        })
        .map(Some)
    }

    /// The address for clients. This is the configured address, with the port that the kernel chose.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The addresses on which the broker listens for Kafka clients, one per Kafka node. Empty if the Kafka port is
    /// disabled.
    pub fn kafka_addresses(&self) -> &[SocketAddr] {
        &self.kafka_addresses
    }

    /// The keys and certificates. `None` if the broker is not secured.
    pub fn keyring(&self) -> Option<Arc<Keyring>> {
        self.keyring.clone()
    }

    /// Number of shards.
    pub fn shards(&self) -> usize {
        self.shards.len()
    }

    /// Id of the cluster to which the data belongs.
    pub fn cluster(&self) -> ClusterId {
        self.identity.cluster
    }

    /// Stops gracefully: the shards reject new work, make all acknowledged data durable, and close. If a shard has not
    /// stopped after `runtime.stop_ms_max`, the driver aborts it.
    pub fn stop(mut self) -> Shutdown {
        // Stop the monitor first. Shutting down closes the links to the other brokers, and the monitor would report
        // them all as unreachable.
        self.monitor_thread = None;
        for shard in &self.shards {
            shard.handle.send(Command::Stop);
        }
        let deadline = Instant::now() + self.stop_time_max;
        let mut running: Vec<usize> = (0..self.shards.len()).collect();
        while !running.is_empty() {
            match self.next_report(deadline) {
                Ok((shard, ShardReport::Stopped | ShardReport::Ended)) => {
                    running.retain(|other| *other != shard)
                }
                Ok(_) => {}
                Err(_) => {
                    tracing::error!(?running, "some shards did not stop in time: aborting them");
                    break;
                }
            }
        }
        let has_ended = self.end();
        if running.is_empty() && has_ended { Shutdown::Graceful } else { Shutdown::TimedOut }
    }

    /// Stops immediately, as a crash would: nothing is fsynced or acknowledged, and queued work is dropped. Returns
    /// when the kernel has completed all of this broker's writes, so that the directories can be opened again.
    pub fn abort(mut self) {
        self.end();
    }

    /// For tests: slows down the disks of this broker from now on.
    ///
    /// # Panics
    /// In a build without debug assertions.
    pub fn set_delays(&self, delays: super::Delays) {
        crate::disk::delays::assert_enabled();
        self.shards.iter().for_each(|shard| shard.handle.send(Command::Delays(delays)));
    }

    /// For tests: makes this broker's wall clock run ahead of the host's.
    ///
    /// # Panics
    /// In a build without debug assertions.
    pub fn set_clock_ahead(&self, time: Duration) {
        crate::disk::delays::assert_enabled();
        self.shards.iter().for_each(|shard| shard.handle.send(Command::ClockAhead(time)));
        // Wait for the change to take effect. A shard handles commands in order, so by the time it returns its
        // counters, it has handled the command above. The shard then rereads its wall clock within a millisecond.
        self.counters();
        std::thread::sleep(Duration::from_millis(2));
    }

    /// Returns the current counters of all shards that respond in time. May be called from any thread.
    pub fn counters(&self) -> Counters {
        let (sender, receiver) = mpsc::channel::<ShardCounters>();
        for shard in &self.shards {
            shard.handle.send(Command::Counters(sender.clone()));
        }
        drop(sender);
        let deadline = Instant::now() + COUNTERS_TIME_MAX;
        let mut shards = Vec::new();
        while shards.len() < self.shards.len() {
            let left = deadline.saturating_duration_since(Instant::now());
            let Ok(counters) = receiver.recv_timeout(left) else { break };
            shards.push(counters);
        }
        shards.sort_by_key(|counters| counters.shard);
        Counters { shards }
    }

    /// Whether this broker and the others still lack metadata. A shard that does not respond counts as empty.
    pub(crate) fn first_start(&self) -> FirstStart {
        let (sender, receiver) = mpsc::channel::<ShardCounters>();
        self.shards[0].handle.send(Command::Counters(sender));
        let counters = receiver.recv_timeout(COUNTERS_TIME_MAX).ok();
        FirstStart {
            is_empty: counters.as_ref().is_none_or(|counters| counters.get("is_empty") > 0),
            are_all_empty: counters.is_some_and(|counters| counters.get("are_all_empty") > 0),
        }
    }

    pub(crate) fn permit_founding(&self) {
        self.shards[0].handle.send(Command::PermitFounding);
    }

    fn next_report(&self, deadline: Instant) -> Result<(usize, ShardReport), RecvTimeoutError> {
        let left = deadline.saturating_duration_since(Instant::now());
        self.reports.lock().unwrap_or_else(PoisonError::into_inner).recv_timeout(left)
    }

    fn wait_until_ready(&self) -> Result<(), StartError> {
        let reports = self.reports.lock().unwrap_or_else(PoisonError::into_inner);
        let mut ready = 0;
        while ready < self.shards.len() {
            let sentence = match reports.recv() {
                Ok((_, ShardReport::Ready)) => {
                    ready += 1;
                    continue;
                }
                Ok((shard, ShardReport::Failed(text))) => {
                    format!("Shard {shard} {text}.")
                }
                Ok((_, ShardReport::Unreadable(path))) => {
                    let error = io::Error::other("I/O error");
                    return Err(StartError::Directory { path, action: "read", error });
                }
                Ok((shard, _)) => {
                    format!("Shard {shard} stopped while starting: its reason is in the log above.")
                }
                Err(_) => "All shards stopped while starting: their reasons are in the log above."
                    .to_owned(),
            };
            return Err(StartError::Runtime { sentence });
        }
        Ok(())
    }

    /// Stops all executors, and unlocks the directories once they have exited. Returns false if a thread hangs.
    fn end(&mut self) -> bool {
        // Stop the watchdog, which would mistake an executor that has exited for a hung one. An executor that really
        // hangs is handled below.
        self.watchdog = None;
        self.keyring_threads.clear();
        self.space_thread = None;
        self.file_thread = None;
        self.monitor_thread = None;
        // The age thread queries the first shard and writes to the directories, so stop that thread first.
        let deadline = Instant::now() + self.stop_time_max;
        let mut hung = self.age_thread.take().is_some_and(|ages| !ages.end(deadline));
        if let Some(gate) = self.gate.take() {
            gate.end(deadline);
        }
        for shard in &self.shards {
            shard.handle.send(Command::Exit);
        }
        let deadline = Instant::now() + self.stop_time_max;
        for (index, shard) in self.shards.iter_mut().enumerate() {
            match shard.join(deadline) {
                None | Some(End::Ended) => {}
                Some(End::Panicked) => {
                    tracing::error!(shard = index, "the executor panicked");
                }
                Some(End::Hangs) => {
                    tracing::error!(
                        shard = index,
                        "the executor did not stop: abandoning its thread"
                    );
                    hung = true;
                }
            }
        }
        if hung {
            // The remaining thread may still write, so keep the directories locked until the process exits.
            std::mem::forget(std::mem::take(&mut self.locks));
        }
        self.locks.clear();
        self.names = None;
        !hung
    }
}

/// Whether each shard is pinned to its core.
pub(crate) fn should_pin(config: &Config, sizing: &Sizing) -> bool {
    // Always pin the shards if any cores are configured. If housekeeping cores are configured, an unpinned shard would
    // inherit them from the thread that starts it.
    if !config.cores.is_empty() || !config.runtime.housekeeping_cores.is_empty() {
        return true;
    }
    // A sandbox may forbid pinning. Find out by setting the affinity to the cores that are already allowed, which
    // changes nothing.
    let tried = corelog_tuning::pin_thread(&corelog_tuning::allowed_cores());
    let warn = |error: &io::Error| tracing::warn!(%error, "the shards are not pinned: allow sched_setaffinity");
    sizing.should_pin && tried.inspect_err(warn).is_ok()
}

fn log_layout(config: &Config, sizing: &Sizing, is_pinned: bool) {
    tracing::info!(
        shard_cores = ?if is_pinned { &sizing.cores[..] } else { &[] },
        housekeeping_cores = ?config.runtime.housekeeping_cores,
        pools = ?config.pools.iter().map(|pool| (&pool.name, pool.shards)).collect::<Vec<_>>(),
        lanes_per_shard = config.log.lanes_per_shard,
        commits_in_flight = config.log.commits_in_flight,
        flush = ?config.log.flush,
        shard_bytes = sizing.shard_bytes,
        "layout"
    );
}

/// Builds and checks the configuration of each shard.
fn shard_configs(config: &Config, prepared: &Prepared) -> Result<Vec<ShardConfig>, StartError> {
    let Prepared {
        resources,
        identity,
        directories,
        addresses,
        connection_limits,
        keyring,
        recovered_metadata,
        must_join,
    } = prepared;
    let shards = resources.sizing.cores.len();
    let process = random_u128() as u64;
    let volume = |path: &Path| Volume {
        path: path.display().to_string(),
        total_bytes: rustix::fs::statvfs(path)
            .ok()
            .map(|stat| stat.f_blocks.saturating_mul(stat.f_frsize)),
    };
    let volumes: Vec<_> =
        directories.all_paths().map(|path| volume(path.unwrap_or(Path::new("")))).collect();

    // A directory keeps its number for life, regardless of its position in `data`.
    let mut pools = config.pools_within(shards)?;
    for pool in &mut pools {
        let reserved = pool.disk.and_then(|index| resources.directories.get(usize::from(index)));
        let numbered =
            directories.iter().find(|(_, path)| reserved.is_some_and(|reserved| reserved == path));
        pool.disk = numbered.map(|(id, _)| id.0);
    }

    let shard_config = |shard: usize| ShardConfig {
        files_cluster: identity.files_cluster,
        recovered_metadata: recovered_metadata.clone(),
        directories: directories.count(),
        missing_directories: directories.missing().collect(),
        metadata_directory: identity.metadata_directory,
        volumes: volumes.clone(),
        log: config.log.clone(),
        journal_bytes: Some(config.log.segment_bytes.min(JOURNAL_BYTES_MAX)),
        free_bytes_min: config.free_bytes_min,
        memory_bytes: usize::try_from(resources.sizing.shard_bytes).unwrap_or(usize::MAX),
        frame_bytes_max: config.network.frame_bytes_max as usize,
        connections_max: connection_limits.connections,
        connections_per_address_max: config.network.connections_per_address_max,
        broker: config.cluster.broker_id(),
        life: process,
        secret: Secret::new(corelog_keys::random_bytes()),
        age: identity.age,
        cluster_brokers: addresses.brokers.clone(),
        join: *must_join,
        founding_delay: if config.lists_all_brokers { Nanos(0) } else { FOUNDING_DELAY },
        accepts_lost_files: config.accepts_lost_files,
        advertise: addresses.advertise,
        kafka: corelog_shard::KafkaSettings {
            auto_create_topics: config.kafka.auto_create_topics,
            default_partitions: config.kafka.default_partitions,
            check_compressed: config.kafka.check_compressed,
        },
        kafka_endpoint: resources.kafka.as_ref().map(|kafka| kafka.endpoint().clone()),
        options: BrokerOptions {
            name: name_resolution::own_name(&config.cluster).map(Into::into),
            naming: config.tls.naming(),
            has_default_naming: config.tls.has_default_naming(),
            listeners: resources.further.advertised().clone(),
            pools: pools.clone(),
        },
        rack: config.cluster.rack.as_str().into(),
        replicas_default: config.cluster.replicas as u8,
        detect: Nanos::from_millis(config.cluster.detect_ms),
        balance: config.cluster.balance_leaders.then(BalanceConfig::default),
        replace_after: config.cluster.replace_after(),
        groups: config.groups,
        bucket: config.bucket.clone(),
        may_found: !config.checks_bucket_before_founding(),
        security: keyring.as_ref().map(|keyring| security::shard_settings(config, keyring)),
        records_requests: config.runtime.record_requests,
        ..ShardConfig::new(
            ShardId(shard as u16),
            shards as u16,
            identity.cluster,
            identity.incarnation,
        )
    };
    let configs: Vec<ShardConfig> = (0..shards).map(shard_config).collect();
    for shard in &configs {
        shard.check().map_err(|sentence| StartError::Config(ConfigError(sentence)))?;
    }
    Ok(configs)
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.end();
    }
}
