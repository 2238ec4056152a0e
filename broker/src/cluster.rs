//! Several brokers in one process, for trying Corelog out, for tests and for benchmarks. They use real sockets and
//! files, and each broker has its own directory. They share the cores of one host, so their speed says nothing about a
//! real cluster.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use corelog::Profile;
use corelog_data_directory::access::LOCAL_CLUSTER_FILE;
use corelog_data_directory::identity::FILE as IDENTITY_FILE;
use corelog_data_directory::{StartError, random_u128};
use corelog_driver::config::{Config, ConfigError, KafkaSettings, Listen, Listener};
use corelog_driver::{ReservedPorts, Shutdown};
use corelog_protocol::ids::ClusterId;

use crate::Broker;
use crate::init::{self, KEY_FILE, PROFILE_FILE};

/// Maximum number of brokers in a local cluster.
pub const LOCAL_BROKERS_MAX: usize = 9;

/// A loopback address whose port the kernel chooses.
const ANY_PORT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// Brokers 1, 2, 3, … on loopback. Each can be stopped and restarted.
#[derive(Debug)]
pub struct LocalCluster {
    configs: Vec<Config>,
    brokers: Vec<Option<Broker>>,
    /// The shared Kafka listener settings, and the number of ports that they assign to each broker.
    kafka: KafkaSettings,
    kafka_ports: usize,
    /// True if the settings specify no memory budget. The brokers then share the default budget of a single broker.
    has_default_budget: bool,
    admin_profile: Option<Profile>,
    reserved_ports: ReservedPorts,
}

impl LocalCluster {
    /// Starts `count` brokers with their data in `folder/1`, `folder/2` and so on. Existing data is reused.
    ///
    /// `settings` holds the common settings; addresses, directories and `[cluster]` are filled in. If the port in
    /// `listen` is 0, the kernel chooses the ports. Otherwise the brokers use consecutive ports, starting with that
    /// one. The same holds for `kafka.listen`.
    ///
    /// # Errors
    /// Same as [`Broker::start`], or if `count` is not 1 to [`LOCAL_BROKERS_MAX`].
    pub fn start(folder: &Path, count: usize, settings: &Config) -> Result<Self, StartError> {
        Self::start_each(folder, count, settings, |_, _| {})
    }

    /// Like [`Self::start`], but with TLS, logins and ACL rules. The first startup writes `cluster.key` and
    /// `admin.profile` into `folder`.
    ///
    /// # Errors
    /// Same as [`Self::start`], or if `settings` specifies a key.
    pub fn start_secure(
        folder: &Path,
        count: usize,
        settings: &Config,
    ) -> Result<Self, StartError> {
        if settings.has_key() {
            let text =
                "`security.key` is set, and --secure would create another key: remove one of them.";
            return Err(ConfigError(text.into()).into());
        }
        let mut settings = settings.clone();
        settings.security.key = folder.join(KEY_FILE);
        settings.check_security()?;
        check_folder(folder, count)?;
        let profile_path = folder.join(PROFILE_FILE);
        if !settings.security.key.exists() {
            init::create_key(folder, &profile_path, &settings)?;
        }
        // The operator may have moved the profile to a safer place.
        let profile =
            profile_path.exists().then(|| init::load_profile(&profile_path)).transpose()?;
        let mut cluster = Self::start(folder, count, &settings)?;
        if let Some(mut profile) = profile {
            // The ports may have changed since the last startup.
            profile.addresses = dialable(cluster.addresses());
            profile.kafka_addresses = dialable(cluster.kafka_addresses());
            init::save_profile(&profile_path, &profile)?;
            cluster.admin_profile = Some(profile);
        }
        Ok(cluster)
    }

    /// Like [`Self::start`], but `adjust` changes the settings of each broker, for example its rack. `adjust` receives
    /// the broker's zero-based index.
    ///
    /// # Errors
    /// Same as [`Self::start`].
    pub fn start_each(
        folder: &Path,
        count: usize,
        settings: &Config,
        adjust: impl Fn(usize, &mut Config),
    ) -> Result<Self, StartError> {
        check_folder(folder, count)?;
        let mut settings = settings.clone();
        let mut reserved_ports = ReservedPorts::default();
        let addresses = if settings.listen.port() == 0 {
            // An automatic port is at a fixed offset from its broker's port, so it could collide with another broker's
            // port.
            for listen in [&mut settings.kafka.listen, &mut settings.admin.listen] {
                if *listen == Listen::Auto {
                    *listen = Listen::At(ANY_PORT);
                }
            }
            (0..count).map(|_| reserved_ports.reserve(ANY_PORT)).collect::<Result<_, _>>()?
        } else {
            consecutive_addresses(settings.listen, count)?
        };

        let named = |(number, address): (usize, &SocketAddr)| format!("{number}@{address}");
        let brokers: Vec<String> = (1..).zip(&addresses).map(named).collect();
        // Size the brokers together, because each broker would otherwise assume that it has the whole host or cgroup.
        let (sizing, _) = corelog_driver::check_sizing(&settings, count)?;
        let kafka_ports = usize::from(settings.kafka.nodes.node_count(sizing.cores.len() as u16));
        let kafka = settings.kafka.clone();
        let mut cluster = Self {
            configs: Vec::new(),
            brokers: Vec::new(),
            kafka,
            kafka_ports,
            admin_profile: None,
            reserved_ports,
            has_default_budget: settings.memory.shard_bytes == 0,
        };
        for (number, address) in (1..).zip(&addresses) {
            let mut config = settings.clone();
            config.memory.shard_bytes = sizing.shard_bytes;
            if config.cores.is_empty() {
                // List the cores explicitly, or the first shards of all brokers would share one core.
                config.cores = corelog_tuning::allowed_cores();
                let cores = config.cores.len().max(1);
                config.cores.rotate_left((number as usize - 1) % cores);
                if sizing.cores.len() < cores {
                    config.shards = sizing.cores.len();
                }
            }
            config.listen = *address;
            config.listeners = shifted(&settings.listeners, number as usize - 1);
            config.admin.listen = settings.admin.listen.shifted(number as usize - 1);
            config.kafka = settings.kafka.shifted((number as usize - 1) * kafka_ports);
            config.data = vec![folder.join(number.to_string())];
            // Always accept a changed address, because the ports may differ at each startup. This is safe because the
            // folder can only be moved with all of its brokers in it.
            config.is_moved = true;
            config.lists_all_brokers = true;
            config.cluster.broker = number;
            config.cluster.marker = PathBuf::new();
            config.cluster.brokers.clone_from(&brokers);
            if config.cluster.id.is_empty() {
                config.cluster.id = cluster_id(folder)?;
            }
            adjust(number as usize - 1, &mut config);
            cluster.configs.push(config);
            cluster.brokers.push(None);
        }
        for at in 0..count {
            cluster.restart(at)?;
        }
        Ok(cluster)
    }

    /// Adds a new broker to the running cluster and returns its index. The new broker's number is the index plus one,
    /// and has never been used before.
    ///
    /// # Errors
    /// Same as [`Broker::start`], or if the cluster already has [`LOCAL_BROKERS_MAX`] brokers.
    pub fn join(&mut self) -> Result<usize, StartError> {
        let at = self.configs.len();
        let Some(first) = self.configs.first().filter(|_| at < LOCAL_BROKERS_MAX) else {
            let text = format!("A local cluster has 1 to {LOCAL_BROKERS_MAX} brokers.");
            return Err(StartError::Config(ConfigError(text)));
        };
        let mut config = first.clone();
        if self.has_default_budget {
            // Size the new broker's budget for the enlarged cluster. The running brokers keep their budgets, because
            // they cannot give memory back.
            config.memory.shard_bytes = 0;
            let (sizing, _) = corelog_driver::check_sizing(&config, at + 1)?;
            config.memory.shard_bytes = sizing.shard_bytes;
        }

        let number = at as u32 + 1;
        // Rotate the core list by the broker's index, so that each broker's shards start at a different core.
        let cores = config.cores.len().max(1);
        config.cores.rotate_left(at % cores);
        let folder = first.data.first().and_then(|first| first.parent()).map(Path::to_owned);
        config.data = vec![folder.unwrap_or_default().join(number.to_string())];
        config.listen = self.reserved_ports.reserve(ANY_PORT)?;
        config.cluster.broker = number;
        config.listeners = shifted(&first.listeners, at);
        config.admin.listen = first.admin.listen.shifted(at);
        config.kafka = self.kafka.shifted(at * self.kafka_ports);
        config.cluster.join = true;
        config.cluster.brokers.push(format!("{number}@{}", config.listen));
        self.configs.push(config);
        self.brokers.push(None);
        self.restart(at)?;
        Ok(at)
    }

    /// Starts a stopped broker, given its zero-based index.
    ///
    /// # Errors
    /// Same as [`Broker::start`].
    pub fn restart(&mut self, at: usize) -> Result<(), StartError> {
        if self.brokers[at].is_some() {
            return Ok(());
        }
        let broker = self.brokers[at].insert(Broker::start(self.configs[at].clone())?);

        // Kafka clients must find the broker at the same addresses after a restart.
        if let Some(first) = broker.kafka_addresses().first() {
            self.configs[at].kafka.listen = Listen::At(*first);
        }
        for address in broker.kafka_addresses() {
            self.reserved_ports.reserve(*address)?;
        }
        Ok(())
    }

    /// Stops one broker immediately, as a crash would.
    pub fn kill(&mut self, at: usize) {
        if let Some(broker) = self.brokers[at].take() {
            broker.abort();
        }
    }

    /// Stops one broker gracefully.
    pub fn stop_one(&mut self, at: usize) {
        if let Some(broker) = self.brokers[at].take() {
            broker.stop();
        }
    }

    /// Stops all brokers gracefully. The result is [`Shutdown::TimedOut`] if that of any broker is.
    pub fn stop(mut self) -> Shutdown {
        let brokers = self.brokers.iter_mut().filter_map(Option::take);
        brokers.map(Broker::stop).max().unwrap_or(Shutdown::Graceful)
    }

    pub fn brokers(&self) -> &[Option<Broker>] {
        &self.brokers
    }

    /// Bootstrap addresses for clients.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.configs.iter().map(|config| config.listen).collect()
    }

    /// Bootstrap addresses for Kafka clients. The list has the first node of each broker that serves Kafka clients.
    pub fn kafka_addresses(&self) -> Vec<SocketAddr> {
        let address = |config: &Config| match config.kafka.listen {
            Listen::At(address) => Some(address),
            Listen::Off | Listen::Auto => None,
        };
        self.configs.iter().filter_map(address).collect()
    }

    /// The first admin's profile, with the addresses of the first brokers. `None` unless [`Self::start_secure`] was used.
    pub fn admin_profile(&self) -> Option<Profile> {
        self.admin_profile.clone()
    }

    pub fn config(&self, at: usize) -> &Config {
        &self.configs[at]
    }
}

fn shifted(listeners: &[Listener], ports: usize) -> Vec<Listener> {
    listeners.iter().map(|listener| listener.shifted(ports)).collect()
}

/// Checks that `folder` can hold a local cluster of `count` brokers.
fn check_folder(folder: &Path, count: usize) -> Result<(), StartError> {
    if !(1..=LOCAL_BROKERS_MAX).contains(&count) {
        let text = format!("A local cluster has 1 to {LOCAL_BROKERS_MAX} brokers, not {count}.");
        return Err(StartError::Config(ConfigError(text)));
    }
    if folder.join(IDENTITY_FILE).exists() && !folder.join(LOCAL_CLUSTER_FILE).exists() {
        return Err(StartError::DirectoryOfSingleBroker { path: folder.to_owned() });
    }
    Ok(())
}

/// The addresses to write into a profile. A wildcard address is replaced by loopback.
fn dialable(addresses: Vec<SocketAddr>) -> Vec<String> {
    let text = |address: SocketAddr| match address.ip().is_unspecified() {
        true => format!("localhost:{}", address.port()),
        false => address.to_string(),
    };
    addresses.into_iter().map(text).collect()
}

/// Returns `first` and the addresses with the next ports, `count` in all.
fn consecutive_addresses(first: SocketAddr, count: usize) -> Result<Vec<SocketAddr>, StartError> {
    let port = |at: usize| u16::try_from(usize::from(first.port()) + at).ok();
    let address = |at| port(at).map(|port| SocketAddr::new(first.ip(), port));
    (0..count).map(address).collect::<Option<_>>().ok_or_else(|| {
        StartError::Config(ConfigError(format!(
            "There is no room for {count} ports starting at {first}."
        )))
    })
}

/// Reads the cluster's id from `folder`, or creates it there, so that the cluster can be started again.
fn cluster_id(folder: &Path) -> Result<String, StartError> {
    let path: PathBuf = folder.join(LOCAL_CLUSTER_FILE);
    let failed = |action, error| StartError::Directory { path: path.clone(), action, error };
    if let Ok(id) = std::fs::read_to_string(&path) {
        return Ok(id.trim().to_owned());
    }
    let id = format!("{:032x}", ClusterId(random_u128()).0);
    std::fs::create_dir_all(folder).map_err(|error| failed("make", error))?;
    std::fs::write(&path, &id).map_err(|error| failed("write", error))?;
    Ok(id)
}
