//! A broker's settings. They come from a TOML file, or from an embedding program that fills in this struct. This module
//! parses and validates them. It reads no files and does not inspect the host. `corelogd.toml` explains every key;
//! `environment.rs` lets environment variables override the file.
//!
//! An unknown key causes an error, and the message suggests the closest known key. Otherwise a typo in a setting could
//! go unnoticed for a long time.

mod addresses;
mod admin;
mod bucket;
mod changes;
mod cluster;
pub mod environment;
mod kafka;
mod layout;
mod listen;
mod listeners;
mod pools;
mod security;
mod sizes;
mod suggest;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

pub use addresses::is_reachable_address;
pub use admin::AdminSettings;
pub use cluster::{ClusterSettings, NamedBroker};
use corelog_base::limits::{
    CONNECTIONS_DEFAULT, CONNECTIONS_PER_ADDRESS_DEFAULT, FRAME_BYTES_DEFAULT, FRAME_BYTES_HARD,
    LANES_PER_SHARD_MAX, PARTITIONS_PER_TOPIC_MAX, PORT_DEFAULT, SEGMENT_BYTES_MAX,
    SEGMENT_BYTES_MIN, SHARD_MEMORY_BYTES_MIN, SHARDS_MAX, WRITE_GROUPS_IN_FLIGHT_MAX,
};
pub use corelog_controller::nodes::NodeLayout;
pub use corelog_coordinator::group::GroupSettings;
pub use corelog_data_directory::ConfigError;
pub use corelog_log::{BucketConfig, FlushMethod, LogSettings};
pub(crate) use kafka::Advertised;
pub use kafka::KafkaSettings;
pub use listen::Listen;
pub use listeners::Listener;
pub use pools::PoolSettings;
pub use security::{OauthSettings, PrincipalSetting, SecuritySettings, TlsSettings};
use serde::{Deserialize, Serialize};

/// The commented configuration file that ships with the broker. It lists the default value of every key.
pub const DOCUMENTED: &str = include_str!("../../../../corelogd.toml");

/// All settings of a broker.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Address for clients and other brokers. With port 0 the kernel chooses a free port.
    pub listen: SocketAddr,
    /// Additional client listeners, each with its advertised address.
    pub listeners: Vec<Listener>,
    /// Data directories, one per disk. The first also holds the metadata.
    pub data: Vec<PathBuf>,
    /// Number of shards, each on its own core. 0 means one shard per core in `cores`. If `cores` is empty, 0 means as
    /// many shards as the process's CPU affinity and cgroup allow.
    pub shards: usize,
    /// Cores for the shards, in order. If empty, the cores available to the process are used.
    pub cores: Vec<usize>,
    /// Reserves the last shards for topics that are assigned to a pool.
    pub pools: Vec<PoolSettings>,
    /// Free disk space that each data directory must have on first startup. After that, only the cleaner may use this
    /// reserve.
    pub free_bytes_min: u64,
    /// Minimum severity of log lines: error, warn, info, debug or trace. `corelogd` reloads it on SIGHUP.
    pub log_level: String,
    /// Format of the `corelogd` log lines.
    pub log_format: LogFormat,
    pub cluster: ClusterSettings,
    pub security: SecuritySettings,
    pub tls: TlsSettings,
    pub oauth: OauthSettings,
    pub admin: AdminSettings,
    pub kafka: KafkaSettings,
    pub groups: GroupSettings,
    pub log: LogSettings,
    pub bucket: BucketConfig,
    pub memory: MemorySettings,
    pub network: NetworkSettings,
    pub runtime: RuntimeSettings,
    /// Declares that this cluster member has moved to other disks or another address. Its data directories would
    /// otherwise be rejected as a copy. This option applies to a single startup, and is not read from the file.
    #[serde(skip)]
    pub is_moved: bool,
    /// Accepts the loss of records that existed only in lost files. This option applies to a single startup, and is not
    /// read from the file.
    #[serde(skip)]
    pub accepts_lost_files: bool,
    /// Accepts lost files even though the bucket may have their records. Can only be set on the command line.
    #[serde(skip)]
    pub ignores_bucket: bool,
    /// Declares that `cluster.brokers` lists every broker that the cluster will ever have, so the first startup does
    /// not wait for any others. Set for an in-process cluster, and never read from a file.
    #[serde(skip)]
    pub lists_all_brokers: bool,
    /// The numbers of the data directories that are permanently lost. Not read from the file.
    #[serde(skip)]
    pub lost_disks: Vec<u8>,
    /// Accepts data directories on tmpfs, or that end with their container. Not read from the file.
    /// See [`Config::make_volatile`].
    #[serde(skip)]
    pub is_volatile: bool,
}

/// Format of log lines.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    Text,
    /// One JSON object per line.
    Json,
}

/// Memory limits.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct MemorySettings {
    /// Each shard's total memory budget for buffers, requests, groups and queues. If 0, the shards split a quarter of
    /// the host's or cgroup's memory, and their tail caches also use memory that is spare.
    pub shard_bytes: u64,
    /// The most memory that one shard's buffers may register with io_uring.
    pub io_bytes: u64,
}

/// Limits on connections and frames.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NetworkSettings {
    /// Maximum frame size, including both the control table and the payload.
    pub frame_bytes_max: u64,
    /// Maximum number of connections per shard.
    pub connections_max: u32,
    /// Maximum number of connections that one address may have to each shard.
    pub connections_per_address_max: u32,
    /// Maximum number of connections that are still waiting to send their preamble, per shard and client address. A
    /// broker with a cluster key ignores this setting. Instead, once 1,024 handshakes are pending, the broker drops one
    /// from the address with the most pending handshakes.
    pub preambles_per_address_max: u32,
    /// Time limit for receiving a connection's first 16 bytes. The limit includes the TLS handshake.
    pub preamble_ms_max: u64,
}

/// Settings of the executors.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RuntimeSettings {
    /// The I/O backend that the shards use for disks and sockets.
    pub io: IoChoice,
    /// Cores for all threads other than shards. If empty, the broker leaves the CPU affinity of those threads
    /// unchanged.
    pub housekeeping_cores: Vec<usize>,
    /// Allows `cores` to list a core more than once. Meant for experiments, because shards that share a core delay each
    /// other.
    pub share_cores: bool,
    /// How long an idle executor spins before it sleeps. Spinning must not be used with durable writes, because fsyncs
    /// run on the same core.
    pub spin_us: u64,
    /// The process aborts if a shard sends no heartbeat for this long.
    pub watchdog_ms: u64,
    /// Timeout for a graceful shutdown. Any shard that is still running after this time is aborted.
    pub stop_ms_max: u64,
    /// Record per-stage latency histograms and the slowest produce requests.
    pub record_requests: bool,
}

/// The values of `runtime.io`. Both backends give the same guarantees, and write the same files.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IoChoice {
    /// Uses io_uring if the host allows it, and threads otherwise.
    Auto,
    /// Requires io_uring. The broker does not start without it.
    IoUring,
    /// Uses epoll, with a thread pool for disk I/O.
    Threads,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            listen: SocketAddr::from((Ipv4Addr::LOCALHOST, PORT_DEFAULT)),
            listeners: Vec::new(),
            data: vec![PathBuf::from("data")],
            shards: 0,
            cores: Vec::new(),
            pools: Vec::new(),
            free_bytes_min: 1 << 30,
            log_level: "info".into(),
            log_format: LogFormat::Text,
            cluster: ClusterSettings::default(),
            security: SecuritySettings::default(),
            tls: TlsSettings::default(),
            oauth: OauthSettings::default(),
            admin: AdminSettings::default(),
            kafka: KafkaSettings::default(),
            groups: GroupSettings::default(),
            bucket: BucketConfig::default(),
            log: LogSettings::default(),
            memory: MemorySettings::default(),
            network: NetworkSettings::default(),
            runtime: RuntimeSettings::default(),
            is_moved: false,
            accepts_lost_files: false,
            ignores_bucket: false,
            lists_all_brokers: false,
            lost_disks: Vec::new(),
            is_volatile: false,
        }
    }
}

impl Default for MemorySettings {
    fn default() -> Self {
        // 10 MiB of registered memory holds ten maximum-size write groups, open or in flight.
        Self { shard_bytes: 0, io_bytes: 10 << 20 }
    }
}

impl Default for NetworkSettings {
    fn default() -> Self {
        Self {
            frame_bytes_max: FRAME_BYTES_DEFAULT as u64,
            connections_max: CONNECTIONS_DEFAULT,
            connections_per_address_max: CONNECTIONS_PER_ADDRESS_DEFAULT,
            preambles_per_address_max: 256,
            preamble_ms_max: 30_000,
        }
    }
}

impl Default for RuntimeSettings {
    fn default() -> Self {
        Self {
            io: IoChoice::Auto,
            housekeeping_cores: Vec::new(),
            share_cores: false,
            spin_us: 0,
            watchdog_ms: 10_000,
            stop_ms_max: 30_000,
            record_requests: true,
        }
    }
}

impl Config {
    /// Settings for tests and demos: a broker on loopback with one data directory and ports chosen by the kernel.
    /// It has no admin port.
    pub fn embedded(data: impl Into<PathBuf>) -> Self {
        let any_port = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        Self {
            listen: any_port,
            kafka: KafkaSettings { listen: Listen::At(any_port), ..KafkaSettings::default() },
            data: vec![data.into()],
            admin: AdminSettings { listen: Listen::Off, ..AdminSettings::default() },
            ..Self::default()
        }
    }

    /// Parses the text of a configuration file.
    pub fn parse(text: &str) -> Result<Self, ConfigError> {
        Self::load(text, [])
    }

    /// Parses the text of a configuration file, which may be empty, and overrides it with settings from environment
    /// variables. Unrelated variables are ignored.
    pub fn load(
        text: &str,
        variables: impl IntoIterator<Item = (String, String)>,
    ) -> Result<Self, ConfigError> {
        Self::load_with_layout(text, "", variables)
    }

    /// Like [`Self::load`], but also takes the text of a layout. The layout overrides the file, and variables override
    /// both.
    pub fn load_with_layout(
        text: &str,
        layout: &str,
        variables: impl IntoIterator<Item = (String, String)>,
    ) -> Result<Self, ConfigError> {
        let mut table: toml::Table = toml::from_str(text)
            .map_err(|error| ConfigError(format!("The file is not valid TOML: {error}")))?;
        let known = known_keys();
        if let Some(unknown) = suggest::unknown_key(&table, &known) {
            return fail(unknown);
        }
        layout::overlay(&mut table, &known, layout)?;
        environment::overlay(&mut table, &known, variables)?;
        sizes::replace_with_numbers(&mut table, "")?;
        normalize_choices(&mut table);
        let config: Self = table.clone().try_into().map_err(|error| wrong_value(table, &error))?;
        config.check()?;
        Ok(config)
    }

    /// Configures the broker for application tests. Data directories on tmpfs are accepted, although acknowledged data
    /// is not durable there. The shard count, segment size and disk reserve are reduced if they still have their
    /// defaults, so that the broker fits in a 256 MiB tmpfs.
    pub fn make_volatile(&mut self) {
        let defaults = Self::default();
        self.is_volatile = true;
        if self.shards == defaults.shards && self.cores.is_empty() {
            self.shards = 1 + self.pools.iter().map(|pool| usize::from(pool.shards)).sum::<usize>();
        }
        if self.log.segment_bytes == defaults.log.segment_bytes {
            self.log.segment_bytes = 8 << 20;
        }
        if self.free_bytes_min == defaults.free_bytes_min {
            self.free_bytes_min = self.log.segment_bytes.saturating_mul(2);
        }
    }

    /// Parses `log_level`.
    pub fn level(&self) -> Result<tracing::Level, ConfigError> {
        let text = &self.log_level;
        text.parse().map_err(|_| {
            ConfigError(format!(
                "`log_level` is {text:?}: choose error, warn, info, debug or trace."
            ))
        })
    }

    /// Checks that each setting is in range and that the settings are consistent with each other.
    pub fn check(&self) -> Result<(), ConfigError> {
        fn within(key: &str, value: u64, low: u64, high: u64) -> Result<(), ConfigError> {
            if (low..=high).contains(&value) {
                return Ok(());
            }
            fail(format!("`{key}` is {value}: choose a value from {low} to {high}."))
        }
        if self.data.is_empty() {
            return fail("`data` is empty: name at least one directory to keep the log in.");
        }
        for (index, path) in self.data.iter().enumerate() {
            if self.data[..index].contains(path) {
                return fail(format!(
                    "`data` names {} twice: give each disk one directory.",
                    path.display()
                ));
            }
        }
        self.level()?;
        self.cluster.check()?;
        self.kafka.check(&self.cluster)?;
        self.check_listeners()?;
        // The number of shards may depend on the host, so the pools are checked again at startup.
        self.pools_within(SHARDS_MAX.into())?;
        within("shards", self.shards as u64, 0, SHARDS_MAX as u64)?;
        if !self.cores.is_empty() && self.shards > self.cores.len() {
            return fail(format!(
                "`shards` is {} but `cores` lists only {}: list a core for each shard.",
                self.shards,
                self.cores.len()
            ));
        }
        for (index, core) in self.cores.iter().enumerate() {
            if self.cores[..index].contains(core) && !self.runtime.share_cores {
                return fail(format!(
                    "`cores` lists core {core} twice: give each shard a core of its own."
                ));
            }
        }
        if self.runtime.io == IoChoice::Threads && self.runtime.spin_us > 0 {
            return fail(
                "`runtime.spin_us` needs io_uring, and `runtime.io` is \"threads\": remove one of them.",
            );
        }
        // A setting's key is the same as the path to its field.
        macro_rules! within {
            ($section:ident.$key:ident, $low:expr, $high:expr) => {
                let key = concat!(stringify!($section), ".", stringify!($key));
                within(key, self.$section.$key.into(), $low, $high)?;
            };
        }
        within!(log.segment_bytes, SEGMENT_BYTES_MIN as u64, SEGMENT_BYTES_MAX as u64);
        within!(log.scrub_bytes_per_second, 0, 1 << 30);
        within!(log.scrub_interval_ms, 0, 365 * 24 * 60 * 60 * 1_000);
        within!(log.lanes_per_shard, 0, u64::from(LANES_PER_SHARD_MAX));
        within!(log.lanes_per_shard_max, 1, u64::from(LANES_PER_SHARD_MAX));
        within!(log.commits_in_flight, 1, WRITE_GROUPS_IN_FLIGHT_MAX as u64);
        // No shell expands a path from a file, so the broker would create a folder named ~.
        if let Some(path) = self
            .data
            .iter()
            .chain([&self.cluster.marker])
            .find(|path| path.iter().any(|part| part == "~"))
        {
            return fail(format!(
                "`data` or `cluster.marker` has {}: write the full path instead of ~.",
                path.display()
            ));
        }
        within!(memory.io_bytes, 64 << 10, 1 << 30);
        if self.memory.shard_bytes != 0 {
            within!(memory.shard_bytes, SHARD_MEMORY_BYTES_MIN as u64, 1 << 40);
        }
        within!(network.frame_bytes_max, 64 << 10, FRAME_BYTES_HARD as u64);
        within!(network.connections_max, 1, 1 << 20);
        within!(network.connections_per_address_max, 1, 1 << 20);
        within!(network.preambles_per_address_max, 1, 1 << 20);
        within!(network.preamble_ms_max, 10, 60_000);
        within!(runtime.spin_us, 0, 1_000_000);
        within!(runtime.watchdog_ms, 1_000, 3_600_000);
        within!(runtime.stop_ms_max, 100, 3_600_000);
        within!(log.retention_ms, 0, 1 << 50);
        within!(log.delete_grace_ms, 0, 1 << 50);
        within!(log.message_bytes_max, 0, i32::MAX as u64);
        within!(bucket.scrub_interval_ms, 0, 1 << 50);
        self.check_bucket()?;
        within!(admin.series_max, 1, 100_000);
        within!(kafka.default_partitions, 1, u64::from(PARTITIONS_PER_TOPIC_MAX));
        within!(groups.heartbeat_interval_ms, 10, 60_000);
        within!(groups.session_timeout_ms, 500, 3_600_000);
        within!(groups.reconnect_grace_ms, 100, 3_600_000);
        within!(groups.member_timeout_ms_min, 100, 3_600_000);
        within!(groups.member_timeout_ms_max, self.groups.member_timeout_ms_min.into(), 3_600_000);
        within!(groups.first_rebalance_delay_ms, 0, 3_600_000);
        if self.groups.offsets_retention_ms != 0 {
            within!(groups.offsets_retention_ms, 1_000, 1 << 50);
        }
        within!(groups.transactional_id_retention_ms, 1_000, 1 << 50);
        within!(groups.snapshot_bytes, 1 << 10, 1 << 30);
        Ok(())
    }
}

fn fail<T>(sentence: impl Into<String>) -> Result<T, ConfigError> {
    Err(ConfigError(sentence.into()))
}

/// Letter case and surrounding spaces cannot matter in a setting that is one of a few words.
fn normalize_choices(table: &mut toml::Table) {
    for (name, value) in table {
        match value {
            toml::Value::Table(section) => normalize_choices(section),
            toml::Value::String(word) if ["io", "log_format", "nodes"].contains(&name.as_str()) => {
                *word = word.trim().to_lowercase();
            }
            _ => {}
        }
    }
}

/// Returns an error that names the invalid setting. The parser's error for the whole file does not name the setting, so
/// each setting is parsed on its own.
fn wrong_value(table: toml::Table, error: &toml::de::Error) -> ConfigError {
    let alone = |key: String, value| toml::Table::from_iter([(key, value)]);
    for (key, value) in table {
        let parts = match value {
            toml::Value::Table(section) => section
                .into_iter()
                .map(|(inner, value)| {
                    let section = toml::Value::Table(alone(inner.clone(), value));
                    (format!("{key}.{inner}"), alone(key.clone(), section))
                })
                .collect(),
            value => vec![(key.clone(), alone(key, value))],
        };
        for (name, part) in parts {
            if let Err(error) = part.try_into::<Config>() {
                return ConfigError(format!("`{name}` has an invalid value: {}.", error.message()));
            }
        }
    }
    ConfigError(format!("A setting has an invalid value: {}", error.message()))
}

/// Returns the default configuration as TOML. A key is valid only if it appears in this table.
fn known_keys() -> toml::Table {
    toml::Table::try_from(Config::default()).expect("the defaults can be written as TOML")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documented_file_equals_the_defaults() {
        assert_eq!(Config::parse(DOCUMENTED).expect("valid"), Config::default());
    }

    #[test]
    fn letter_case_of_a_choice_does_not_matter() {
        let variables = [("CORELOG_KAFKA_CHECK_COMPRESSED".to_owned(), "FALSE".to_owned())];
        let config =
            Config::load("log_format = 'JSON'\nruntime.io = 'Threads '", variables).unwrap();
        assert_eq!((config.log_format, config.runtime.io), (LogFormat::Json, IoChoice::Threads));
        assert!(!config.kafka.check_compressed);
    }

    #[test]
    fn every_key_is_documented() {
        fn walk(known: &toml::Table, documented: &toml::Table, path: &str) {
            for (key, value) in known {
                let path = format!("{path}{key}");
                let here = documented.get(key).unwrap_or_else(|| panic!("{path} is undocumented"));
                if let (toml::Value::Table(known), toml::Value::Table(here)) = (value, here) {
                    walk(known, here, &format!("{path}."));
                }
            }
        }
        let documented: toml::Table = toml::from_str(DOCUMENTED).expect("valid");
        walk(&known_keys(), &documented, "");
    }

    #[test]
    fn every_key_has_a_comment_above_it() {
        let lines: Vec<&str> = DOCUMENTED.lines().collect();
        let mut keys = 0;
        for (above, line) in lines.iter().zip(&lines[1..]) {
            if line.contains(" = ") && !line.starts_with('#') {
                assert!(above.starts_with("# "), "{line} has no comment");
                keys += 1;
            }
        }
        fn count(table: &toml::Table) -> usize {
            let values = table.values();
            values.map(|value| value.as_table().map_or(1, |inner| inner.len())).sum()
        }
        assert_eq!(keys, count(&known_keys()));
    }

    #[test]
    fn unknown_key_is_rejected_with_a_suggestion() {
        let error = Config::parse("[log]\nsegment_byte = 1\n").expect_err("unknown key");
        assert_eq!(
            error.0,
            "Unknown setting `log.segment_byte`: did you mean `log.segment_bytes`?"
        );
        let error = Config::parse("lissten = \"127.0.0.1:1\"").expect_err("unknown key");
        assert_eq!(error.0, "Unknown setting `lissten`: did you mean `listen`?");
        let error = Config::parse("segment_bytes = 1").expect_err("in the wrong table");
        assert_eq!(error.0, "Unknown setting `segment_bytes`: did you mean `log.segment_bytes`?");
        let error = Config::parse("zzzzzzzzz = 1").expect_err("nothing near");
        assert_eq!(
            error.0,
            "Unknown setting `zzzzzzzzz`: `corelogd --print-config` lists the known ones."
        );
    }

    #[test]
    fn invalid_settings_are_rejected_with_the_fix() {
        for (text, part) in [
            ("data = []", "`data` is empty"),
            ("data = [\"a\", \"a\"]", "twice"),
            ("shards = 3\ncores = [0, 1]", "list a core for each shard"),
            ("cores = [1, 1]", "a core of its own"),
            ("[log]\nsegment_bytes = 1", "`log.segment_bytes` is 1: choose a value from 65536"),
            ("cluster = \"0\"", "`cluster` has an invalid value"),
            ("listen = \"nowhere\"", "`listen` has an invalid value"),
            (
                "[log]\nsegment_bytes = \"large\"",
                "`log.segment_bytes` is \"large\": write a number of bytes",
            ),
            ("[log]\nsegment_bytes = true", "`log.segment_bytes` has an invalid value"),
            ("runtime.io = 'epoll'", "`auto`, `io_uring`, `threads`"),
            ("runtime = { io = 'threads', spin_us = 5 }", "needs io_uring"),
            ("listen = ", "not valid TOML"),
        ] {
            let error = Config::parse(text).expect_err(text);
            assert!(error.0.contains(part), "{text}: {error}");
        }
    }
}
