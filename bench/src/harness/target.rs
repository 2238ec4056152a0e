//! The brokers to measure, as given on the command line. They are either started for the run or already running.

use std::net::{SocketAddr, ToSocketAddrs, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result, bail, ensure};
use clap::{ArgGroup, Args};
use corelog::Profile;
use corelog_broker::IoBackend;
use corelog_broker::config::Config;
use corelog_protocol::batch::Compression;
use corelog_protocol::checksum::crc32c;
use corelog_protocol::text_file;
use corelog_rig::brokers::network::Network;
use corelog_rig::brokers::{Brokers, Program, Throttle, all_cores, io};
use corelog_rig::drivers::Driver;
use corelog_rig::drivers::corelog::Corelog;
use corelog_rig::interrupt::{Interrupt, Interrupted};
use corelog_rig::load::neighbour::{self, Site};
use corelog_rig::report::thousands;
use corelog_rig::run::{Attempt, Disks, Measured, Processes, Progress};
use corelog_rig::scenario::{FaultKind, Scenario};
use corelog_rig::{os, run};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use crate::place;

#[derive(Args, Clone, Debug, Default)]
#[command(group = ArgGroup::new("running").args(["broker", "profile"]).multiple(true))]
pub struct Target {
    /// Data folder, on the disk to test (default: under target/)
    #[arg(long)]
    pub dir: Option<PathBuf>,
    /// Addresses of running brokers (default: start brokers as the scenario specifies)
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    pub broker: Vec<String>,
    /// Process ids of these brokers, if they run on this machine. Used to measure CPU time and disk reads, and to limit their disks. A disk fault hits the first one
    #[arg(long, value_delimiter = ',', requires = "running")]
    pub pid: Vec<u32>,
    /// Profile for a running, secured cluster. CORELOG_PROFILE applies only with --broker, so that no load is sent to a
    /// cluster by accident
    #[arg(long, value_name = "FILE")]
    pub profile: Option<PathBuf>,
    /// Keep the run's topics on brokers that were already running (default: delete them)
    #[arg(long, requires = "running")]
    pub keep_topics: bool,
    /// Start this corelogd instead of the broker that is linked into the bench
    #[arg(long, value_name = "PATH", conflicts_with = "running")]
    pub binary: Option<PathBuf>,
    /// Start the broker with this layout from `corelog-tune plan`, and run the load on the layout's client cores
    #[arg(long, value_name = "FILE", conflicts_with = "running")]
    pub layout: Option<PathBuf>,
    /// Kind of broker
    #[arg(long, value_enum, default_value_t)]
    pub driver: Kind,
    /// Environment variables for the brokers that the bench starts.
    #[arg(skip)]
    pub variables: Vec<(String, String)>,
}

impl Target {
    /// Whether the brokers are already running. Otherwise the bench starts them.
    pub fn is_running(&self) -> bool {
        !self.broker.is_empty() || self.profile.is_some()
    }

    /// Checks that the bench can do to the brokers' processes what the scenario asks for.
    fn check_processes(&self, scenario: &Scenario) -> Result<()> {
        Processes::Given(&self.pid).check()?;
        ensure!(
            !self.is_running() || scenario.faults.iter().all(|fault| fault.what.is_disk_fault()),
            "these `faults` need brokers that this command starts: those of --broker or --profile cannot be stopped"
        );
        if !scenario.limits_disks() {
            return Ok(());
        }

        ensure!(
            !self.is_running() || !self.pid.is_empty(),
            "to limit the disks of running brokers, run the bench on their machine, and give it their process ids"
        );
        ensure!(
            !self.is_running()
                || scenario.broker.write_iops.is_none()
                || self.pid.len() >= scenario.broker.count,
            "`write_iops` limits all {} brokers, so give the process id of each",
            scenario.broker.count
        );
        // Try it now, before any time is spent on brokers and baselines.
        Throttle::check().context(
            "cannot limit the disks. Run the bench with sudo (in a container, with `--privileged --cgroupns=host`)",
        )
    }

    /// Addresses of the running brokers, as `host:port`.
    fn addresses(&self, profile: &Profile) -> Result<Vec<String>> {
        let addresses = match self.driver {
            _ if !self.broker.is_empty() => &self.broker,
            Kind::Kafka => &profile.kafka_addresses,
            _ => &profile.addresses,
        };
        ensure!(
            !addresses.is_empty(),
            "the profile has no address for the driver {}: add --broker HOST:PORT",
            self.driver
        );
        Ok(addresses.clone())
    }
}

// `Display` gives the name that a result stores, which differs from the value of `--driver`.
#[derive(clap::ValueEnum, Clone, Copy, Debug, Default, PartialEq, Eq, strum::Display)]
pub enum Kind {
    #[default]
    #[strum(to_string = "corelog")]
    Corelog,
    /// The Kafka protocol: any broker given with --broker, or otherwise Corelog's Kafka port
    #[strum(to_string = "kafka protocol")]
    Kafka,
    /// NATS JetStream
    #[strum(to_string = "nats jetstream")]
    Nats,
    /// Redis Streams
    #[strum(to_string = "redis streams")]
    Redis,
}

impl Kind {
    /// # Errors
    /// If this build does not include the driver.
    pub fn check(self) -> Result<()> {
        let feature = match self {
            Self::Kafka if !cfg!(feature = "kafka") => "kafka",
            Self::Nats if !cfg!(feature = "nats") => "nats",
            Self::Redis if !cfg!(feature = "redis") => "redis",
            _ => return Ok(()),
        };
        bail!(
            "--driver {feature}: this bench was built without it; build it with --features {feature}"
        )
    }
}

/// Where the brokers of a run came from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Origin {
    /// Started from the broker that is linked into this program.
    #[default]
    Linked,
    /// Started from a separate executable.
    Binary,
    /// Already running.
    Given,
}

/// The description of the brokers in a report. It contains no paths, because reports get published.
#[derive(Clone, Debug)]
pub struct Label {
    pub origin: Origin,
    pub text: String,
    /// The settings as TOML, without addresses and folders.
    pub settings: String,
}

/// The cores on which a standalone broker and its load run.
pub struct Cores {
    pub broker: Vec<usize>,
    pub load: Vec<usize>,
    /// Cores for the noisy neighbour's clients.
    pub neighbour: Vec<usize>,
}

impl Cores {
    /// The broker gets one core per shard, or half of all cores, and the load gets the remaining ones. The brokers of a
    /// cluster share all cores with the load.
    pub fn divide(brokers: usize, shards: usize) -> Self {
        let all = all_cores().to_vec();
        let half = (all.len() / 2).max(1);
        let shards = if shards == 0 { half } else { shards.min(all.len()) };
        if brokers > 1 || shards >= all.len() {
            return Self { broker: all.clone(), load: all.clone(), neighbour: all };
        }
        let (broker, load) = all.split_at(shards);
        Self { broker: broker.to_vec(), load: load.to_vec(), neighbour: load.to_vec() }
    }

    /// Divides the cores according to a layout. The load runs on the layout's client cores. If the layout has no client
    /// cores, the load runs on the cores that have no shard.
    ///
    /// If every core has a shard, the load has to share cores with the broker. The load then runs on the pools' cores
    /// if its topics are in a pool, and on all cores otherwise. In both cases, the noisy neighbour runs on the cores of
    /// the ordinary shards.
    fn of_layout(layout: &str, config: &Config, is_in_pool: bool) -> Result<Self> {
        let mut broker = config.cores.clone();
        if broker.is_empty() {
            broker = all_cores().to_vec();
        }
        if config.shards > 0 {
            broker.truncate(config.shards);
        }

        let table: toml::Table = toml::from_str(layout)?;
        let mut load = match table.get("host").and_then(|host| host.get("client_cores")) {
            Some(cores) => cores.clone().try_into::<Vec<usize>>().context("`host.client_cores`")?,
            None => Vec::new(),
        };
        if load.is_empty() {
            load = all_cores().iter().copied().filter(|core| !broker.contains(core)).collect();
        }
        if !load.is_empty() {
            return Ok(Self { broker, neighbour: load.clone(), load });
        }

        let pooled_count: usize = config.pools.iter().map(|pool| usize::from(pool.shards)).sum();
        let (ordinary, pooled) = broker.split_at(broker.len().saturating_sub(pooled_count));
        let load = if is_in_pool && !pooled.is_empty() { pooled } else { all_cores() };
        Ok(Self { load: load.to_vec(), neighbour: ordinary.to_vec(), broker })
    }
}

/// Running brokers that serve a series of measurements. Each measurement has its own topics.
pub struct Session {
    kind: Kind,
    /// Declared before the brokers, because a broker cannot exit while its disk is stalled.
    disks: Disks,
    /// `None` if the brokers were already running.
    brokers: Option<Brokers>,
    /// Process ids of brokers that were already running, if known.
    given_pids: Vec<u32>,
    /// The brokers' addresses as `host:port`. Kafka clients need the host names to verify certificates.
    addresses: Vec<String>,
    /// The client profile, which is empty if the brokers are not secured.
    profile: Profile,
    pub label: Label,
    /// The brokers' I/O backend, from [`io::backend_of`]. It is also `None` if the bench does not know the address of a
    /// native port.
    pub io_backend: Option<IoBackend>,
    /// Cores of the load. Another session may have repinned the calling thread since this one started.
    load_cores: Vec<usize>,
    neighbour_cores: Vec<usize>,
    /// Seed of the next run, also part of its topic names.
    seed: u64,
    keeps_topics: bool,
    interrupt: Interrupt,
    // Declared last, so that the brokers exit before their folder is removed.
    folder: TempDir,
}

impl Session {
    pub fn start(target: &Target, scenario: &Scenario) -> Result<Self> {
        target.driver.check()?;
        ensure!(
            scenario.neighbour.is_none() || target.driver == Kind::Corelog,
            "a `neighbour` speaks only Corelog's protocol: leave out --driver, or use `corelog-bench neighbours`"
        );
        target.check_processes(scenario)?;

        let interrupt = Interrupt::catch()?;
        let folder = place::temporary_folder(target.dir.as_deref())?;
        if matches!(target.driver, Kind::Nats | Kind::Redis) {
            let driver = target.driver;
            let records = &scenario.records;
            ensure!(
                !target.broker.is_empty(),
                "--driver needs a broker that is already running: --broker HOST:PORT"
            );
            ensure!(
                records.compression == Compression::None,
                "the driver {driver} has no `compression`"
            );
            ensure!(scenario.topics.pool.is_none(), "the driver {driver} has no pools");
            if let Some((name, _)) = records.client_settings().next() {
                bail!("client setting `{name}`: the driver {driver} takes no settings");
            }
        }

        let mut neighbour_cores = all_cores().to_vec();
        let (brokers, addresses, profile, mut label) = if target.is_running() {
            let profile = match &target.profile {
                Some(path) => Profile::load(path)?,
                None => Profile::from_env()?.unwrap_or_default(),
            };
            let addresses = target.addresses(&profile)?;
            let text = match addresses.len() {
                1 => "the address that was given".to_owned(),
                count => format!("the {count} addresses that were given"),
            };
            let label = Label { origin: Origin::Given, text, settings: String::new() };
            (None, addresses, profile, label)
        } else {
            let (brokers, label, cores) = start_brokers(target, scenario, folder.path())?;
            neighbour_cores = cores.neighbour;
            let addresses = match target.driver {
                Kind::Kafka => brokers.kafka_addresses(),
                _ => brokers.addresses(),
            };
            let profile = brokers.add_load_user()?;
            (Some(brokers), addresses.iter().map(ToString::to_string).collect(), profile, label)
        };

        let io_backend = match &brokers {
            Some(brokers) => io::backend_of(&brokers.addresses(), &profile),
            None if target.driver == Kind::Corelog => {
                io::backend_of(&resolve(&addresses)?, &profile)
            }
            None => None,
        };
        if let Some(backend) = io_backend {
            label.text += &format!(", I/O by {backend}");
        }

        if let Some(iops) = scenario.broker.write_iops {
            label.text += &format!(", limited to {} write IOPS each", thousands(iops.into()));
        }

        // Derive the seed from the clock, so that the topic names are new. Brokers that were already running may have
        // topics from other runs.
        let seed = corelog_rig::unix_nanos() & 0xffff_ffff_ffff;
        let load_cores = corelog_tuning::allowed_cores();

        // Our own brokers keep their limit between measurements, because Corelog takes a second to notice a change.
        let mut disks = Disks::new(scenario);
        disks.reset(&brokers.as_ref().map(Brokers::processes).unwrap_or_default())?;
        Ok(Self {
            kind: target.driver,
            disks,
            brokers,
            given_pids: target.pid.clone(),
            addresses,
            profile,
            label,
            io_backend,
            load_cores,
            neighbour_cores,
            seed,
            keeps_topics: target.keep_topics,
            interrupt,
            folder,
        })
    }

    /// Takes one measurement of a series. Shows no progress, and treats Ctrl-C as an error.
    pub fn measure(&mut self, scenario: &Scenario) -> Result<Measured> {
        let measured = self.measure_until_interrupted(scenario, Progress::Hidden, None);
        self.interrupt.check()?;
        measured
    }

    /// Measures on new topics. If the brokers were already running, the topics are deleted afterwards, no matter how
    /// the run ends.
    pub fn measure_until_interrupted(
        &mut self,
        scenario: &Scenario,
        progress: Progress,
        start: Option<SystemTime>,
    ) -> Result<Measured> {
        let driver = self.next_driver(scenario)?;
        let measured = self.run(scenario, &*driver, progress, start);

        let prefix = run::topic_prefix(self.seed);
        if self.keeps_topics {
            eprintln!("The topics {prefix}-* are kept.");
        } else if self.brokers.is_none()
            && let Err(error) = driver.delete_topics()
        {
            // Only warn, because the results are still valid.
            eprintln!("corelog-bench: delete the topics {prefix}-* yourself: {error:#}");
        }
        measured
    }

    /// Measures without showing progress, and deletes the topics afterwards, even on brokers that the bench started.
    pub fn measure_and_delete(&mut self, scenario: &Scenario) -> Result<Measured> {
        let driver = self.next_driver(scenario)?;
        let measured = self.run(scenario, &*driver, Progress::Hidden, None);
        let deleted = driver.delete_topics();
        self.interrupt.check()?;
        measured.and_then(|measured| deleted.map(|()| measured))
    }

    /// Prepares the next run. The driver's threads inherit the cores of the load.
    fn next_driver(&mut self, scenario: &Scenario) -> Result<Box<dyn Driver>> {
        self.interrupt.check()?;
        self.seed += 1;
        os::pin_to_any(&self.load_cores)?;
        self.driver(scenario)
    }

    fn run(
        &mut self,
        scenario: &Scenario,
        driver: &dyn Driver,
        progress: Progress,
        start: Option<SystemTime>,
    ) -> Result<Measured> {
        let processes = match &mut self.brokers {
            Some(brokers) => Processes::Started(brokers),
            None => Processes::Given(&self.given_pids),
        };
        let attempt = Attempt { seed: self.seed, progress, interrupt: &self.interrupt, start };
        let measure = || {
            let is_given = matches!(processes, Processes::Given(_));
            let measured = run::measure(scenario, driver, processes, &mut self.disks, attempt);

            // Given brokers are limited only during the measurement, because another session may use them next.
            if is_given {
                self.disks.reset(&[])?;
            }
            measured
        };
        let Some(load) = scenario.neighbour else { return measure() };

        let address = *resolve(&self.addresses)?.first().context("the broker has no address")?;
        let topic = format!("{}-neighbour", run::topic_prefix(self.seed));
        let site = Site { address, topic: &topic, cores: &self.neighbour_cores };
        neighbour::during(load, &site, measure)
    }

    /// Kills the brokers that the bench has started. Only the baseline can be measured afterwards.
    pub fn stop_brokers(&mut self) {
        _ = self.disks.reset(&[]);
        self.brokers = None;
    }

    /// Whether the brokers run on this machine.
    pub fn is_local(&self) -> bool {
        // A socket can be bound only to one of this machine's own addresses.
        let is_own = |address: &SocketAddr| UdpSocket::bind((address.ip(), 0)).is_ok();
        !self.given_pids.is_empty()
            || resolve(&self.addresses).is_ok_and(|all| all.iter().all(is_own))
    }

    /// Whether the bench started its brokers with this pool.
    pub fn has_pool(&self, name: &str) -> bool {
        let mut pools = self.brokers.iter().flat_map(|brokers| &brokers.config(0).pools);
        pools.any(|pool| pool.name == name)
    }

    /// Fails after Ctrl-C.
    pub fn check_interrupt(&self) -> Result<(), Interrupted> {
        self.interrupt.check()
    }

    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    pub fn driver(&self, scenario: &Scenario) -> Result<Box<dyn Driver>> {
        let resolved = resolve(&self.addresses)?;
        Ok(match self.kind {
            #[cfg(feature = "kafka")]
            Kind::Kafka => Box::new(super::drivers::kafka::Kafka::connect(
                &self.addresses,
                &self.profile,
                scenario,
            )?),
            #[cfg(feature = "nats")]
            Kind::Nats => Box::new(super::drivers::nats::Nats::connect(resolved[0], scenario)?),
            #[cfg(feature = "redis")]
            Kind::Redis => Box::new(super::drivers::redis::Redis::connect(resolved[0])?),
            // `Kind::check` has already rejected drivers that this build lacks.
            _ => Box::new(Corelog::connect(&resolved, &self.profile, &scenario.records)?),
        })
    }
}

/// Starts a scenario's brokers. Then pins this thread to the remaining cores, because this thread starts the load.
fn start_brokers(
    target: &Target,
    scenario: &Scenario,
    folder: &Path,
) -> Result<(Brokers, Label, Cores)> {
    let program = target.binary.clone().map_or(Program::Linked, Program::Binary);
    let wanted = &scenario.broker;
    let text = toml::to_string(&wanted.settings)?;
    let (mut config, cores) = match &target.layout {
        None => {
            let config = Config::parse(&text).context("`broker.settings`")?;
            (config, Cores::divide(wanted.count, wanted.shards))
        }
        Some(path) => {
            ensure!(
                wanted.count == 1,
                "a layout is for one broker per host: set `broker.count` to 1"
            );
            let name = || path.display().to_string();
            let layout = text_file::read(path).with_context(name)?;
            let config = Config::load_with_layout(&text, &layout, []).with_context(name)?;
            let cores = Cores::of_layout(&layout, &config, scenario.topics.pool.is_some())
                .with_context(name)?;
            (config, cores)
        }
    };

    if !wanted.settings.contains_key("free_bytes_min") {
        config.free_bytes_min = 0;
    }
    let settings = toml::to_string(&config)?;
    config.shards = match wanted.shards {
        _ if target.layout.is_some() => cores.broker.len(),
        0 if wanted.count > 1 => 1,
        0 => cores.broker.len(),
        shards => shards,
    };

    let joins = scenario.faults.iter().filter(|fault| fault.what == FaultKind::Join).count();
    let network = Network::loopback(wanted.count + joins)?;
    let mut brokers = Brokers::in_network(program.clone(), folder, wanted.count, &config, network)?;
    for at in brokers.members() {
        brokers.set_variables(at, &target.variables);
        if target.layout.is_some() {
            brokers.config_mut(at).cores.clone_from(&cores.broker);
        }
    }
    if target.driver == Kind::Kafka {
        brokers.open_kafka_ports()?;
    }
    if wanted.secure {
        brokers.secure()?;
    }

    brokers.start_all()?;
    os::pin_to_any(&cores.load)?;

    let (origin, name) = match &program {
        Program::Linked => (Origin::Linked, "the broker that is linked into the bench".to_owned()),
        Program::Binary(path) => {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let checksum = crc32c(&std::fs::read(path)?);
            (Origin::Binary, format!("{name}, checksum {checksum:08x}"))
        }
    };
    let shards =
        if config.shards == 1 { "1 shard".into() } else { format!("{} shards", config.shards) };
    let name = if wanted.secure { format!("{name}, secured") } else { name };
    let text = match wanted.count {
        1 => format!("{name} ({shards} in all)"),
        count => format!("{count} x {name} ({shards} each)"),
    };
    Ok((brokers, Label { origin, text, settings }, cores))
}

fn resolve(names: &[String]) -> Result<Vec<SocketAddr>> {
    let first_address = |name: &String| {
        let found = name.to_socket_addrs().with_context(|| format!("broker {name}"))?;
        // Prefer IPv4, because a broker that listens on a host name prefers its IPv4 address too.
        found
            .min_by_key(SocketAddr::is_ipv6)
            .with_context(|| format!("broker {name} has no address"))
    };
    names.iter().map(first_address).collect()
}
