//! Starts and stops the brokers for a measurement, either standalone or as a cluster on this machine. Each broker is a
//! process with its own data directory, and is killed when the thread that started it exits for any reason.
//!
//! [`network`] can cut the connections between brokers. `volume` gives a broker its own file system, and
//! [`Throttle`] limits its disk writes.

pub mod io;
pub mod network;
mod security;
mod throttle;
mod volume;

use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use corelog_broker::config::{AdminSettings, Config, KafkaSettings, Listen, NodeLayout};
use corelog_protocol::ids::BrokerId;
use network::Network;
use rustix::process::{Pid, Signal, kill_process};
pub use throttle::{Throttle, WriteLimit};
pub use volume::Volume;

use crate::os;

/// Name of the hidden command that runs the broker linked into this program.
pub const COMMAND: &str = "broker";

/// How long a starting broker may take to respond.
const START_MAX: Duration = Duration::from_secs(60);

/// How long a broker may take to shut down gracefully.
const STOP_MAX: Duration = Duration::from_secs(40);

/// The executable that the brokers run.
#[derive(Clone, Debug)]
pub enum Program {
    /// The broker that is linked into this program.
    Linked,
    Binary(PathBuf),
}

impl Program {
    fn path(&self) -> Result<PathBuf> {
        match self {
            Self::Linked => Ok(std::env::current_exe()?),
            Self::Binary(path) if path.is_file() => Ok(path.clone()),
            Self::Binary(path) => bail!(
                "there is no broker at {}: build it (cargo build --release -p corelog-broker), or name it",
                path.display()
            ),
        }
    }
}

/// Error context for a host that does not permit mounts, cgroups or network namespaces.
#[derive(Debug, thiserror::Error)]
#[error("{0} need root")]
pub struct NeedsRoot(&'static str);

pub struct Brokers {
    // Fields are dropped in declaration order, so the processes exit before their network and file systems are removed.
    nodes: Vec<Node>,
    pub network: Network,
    /// Reserves a Kafka listener port for each broker, if Kafka ports were requested.
    kafka_ports: Option<Network>,
    program: Program,
    /// Path of the brokers' executable. It is resolved before [`Self::separate_disks`] is called. After that call, a
    /// process in a chroot would get the path as it appears from outside the chroot.
    program_path: PathBuf,
    /// Contains one folder per broker.
    pub folder: PathBuf,
    /// Highest broker id assigned so far. Ids are never reused.
    last_id: u32,
    /// Size of the file system that each broker gets when it first starts, or `None` if the brokers share a disk.
    volume_bytes: Option<u64>,
    /// The profile with which the rig connects as an admin, or `None` if the brokers have no cluster key.
    admin_profile: Option<corelog::Profile>,
}

/// A network address and the broker that uses it.
struct Node {
    config: Config,
    /// Whether the broker belongs to the cluster. If not, its address may be given to another broker.
    is_member: bool,
    child: Option<Child>,
    /// Environment variables for the broker's next start.
    variables: Vec<(String, String)>,
    /// If set, the broker is started with this command line instead of from `config`.
    command_line: Option<String>,
    volume: Option<Volume>,
}

/// The cores that this process may use. The returned list stays the same after the load is pinned to some of them.
pub fn all_cores() -> &'static [usize] {
    static ALL: OnceLock<Vec<usize>> = OnceLock::new();
    ALL.get_or_init(corelog_tuning::allowed_cores)
}

/// Default settings with the given number of shards, adjusted so that a broker also starts on a nearly full disk.
pub fn base_config(shards: usize) -> Config {
    // If the admin port were chosen automatically, it could collide with the port of a broker that starts later.
    let admin = AdminSettings { listen: Listen::Off, ..AdminSettings::default() };
    let kafka = KafkaSettings { listen: Listen::Off, ..KafkaSettings::default() };
    Config { shards, admin, kafka, free_bytes_min: 0, ..Config::default() }
}

impl Brokers {
    /// Starts a standalone broker or a cluster on loopback, and waits until all brokers respond.
    pub fn running(program: Program, folder: &Path, count: usize, config: &Config) -> Result<Self> {
        let mut brokers = Self::new(program, folder, count, config)?;
        brokers.start_all()?;
        Ok(brokers)
    }

    /// Prepares a standalone broker or a cluster on loopback, without starting it.
    pub fn new(program: Program, folder: &Path, count: usize, config: &Config) -> Result<Self> {
        Self::in_network(program, folder, count, config, Network::loopback(count)?)
    }

    /// Prepares brokers 1 to `count` without starting them. `config` applies to all of them. The network's remaining
    /// addresses are for brokers that join later.
    pub fn in_network(
        program: Program,
        folder: &Path,
        count: usize,
        config: &Config,
        network: Network,
    ) -> Result<Self> {
        let program_path = program.path()?;
        let named = |at: usize| format!("{}@{}", at + 1, network.address(at));
        let node = |at: usize| {
            let mut config = config.clone();
            config.listen = network.address(at);
            // The benchmark's namespaces are reachable only from this host.
            config.security.insecure = !config.has_key() && !config.listen.ip().is_loopback();
            config.data = vec![folder.join((at + 1).to_string()).join("data")];
            // Each broker's cores start after the last core of the previous broker.
            config.cores = all_cores().to_vec();
            let first = at * config.shards % config.cores.len();
            config.cores.rotate_left(first);
            if config.cores.len() < config.shards {
                config.cores.clear();
            }
            if count > 1 {
                config.cluster.id =
                    format!("{:032x}", 1_u128 << 100 | u128::from(std::process::id()));
                config.cluster.broker = at as u32 + 1;
                config.cluster.brokers = (0..count).map(named).collect();
            }
            let (is_member, variables) = (at < count, Vec::new());
            Node { config, is_member, child: None, variables, command_line: None, volume: None }
        };
        Ok(Self {
            nodes: (0..network.len()).map(node).collect(),
            network,
            kafka_ports: None,
            program,
            program_path,
            folder: folder.to_owned(),
            last_id: count as u32,
            volume_bytes: None,
            admin_profile: None,
        })
    }

    /// Gives each broker its own file system, for [`fill_disk`](Self::fill_disk). Call it before the first start, on
    /// the thread that starts the brokers and reads their data.
    pub fn separate_disks(&mut self, bytes: u64) -> Result<()> {
        os::keep_mounts().context(NeedsRoot("disks that can be filled up"))?;
        self.volume_bytes = Some(bytes);
        Ok(())
    }

    /// Makes each broker listen for Kafka clients on a reserved loopback port. Call it before the first start.
    pub fn open_kafka_ports(&mut self) -> Result<()> {
        let ports = Network::loopback(self.nodes.len())?;
        for (at, node) in self.nodes.iter_mut().enumerate() {
            ensure!(
                node.config.kafka.nodes == NodeLayout::Brokers,
                "`kafka.nodes`: the bench reserves one port per broker; start the brokers \
                 yourself, and pass them with --broker"
            );
            node.config.kafka.listen = Listen::At(ports.address(at));
        }
        self.kafka_ports = Some(ports);
        Ok(())
    }

    /// The addresses from [`Self::open_kafka_ports`].
    pub fn kafka_addresses(&self) -> Vec<SocketAddr> {
        let Some(ports) = &self.kafka_ports else { return Vec::new() };
        self.members().into_iter().map(|at| ports.address(at)).collect()
    }

    /// Fills a broker's disk until only this many bytes are free. `None` frees the space again.
    pub fn fill_disk(&self, at: usize, free_bytes: Option<u64>) -> Result<()> {
        let volume = self.nodes[at].volume.as_ref();
        let volume = volume.context("the brokers share a disk")?;
        free_bytes.map_or_else(|| volume.free(), |bytes| volume.fill(bytes))
    }

    /// Indices of the brokers that belong to the cluster.
    pub fn members(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|at| self.nodes[*at].is_member).collect()
    }

    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.members().into_iter().map(|at| self.network.address(at)).collect()
    }

    pub fn id(&self, at: usize) -> BrokerId {
        // A standalone broker has no id in its configuration.
        BrokerId(self.nodes[at].config.cluster.broker.max(1))
    }

    /// Index of the member with this id.
    pub fn index_of(&self, id: BrokerId) -> Option<usize> {
        // A standalone broker's configured id is 0, and the broker uses that id in its topic descriptions.
        let has_id = |at: &usize| self.id(*at) == id || self.config(*at).cluster.broker == id.0;
        self.members().into_iter().find(has_id)
    }

    pub fn config(&self, at: usize) -> &Config {
        &self.nodes[at].config
    }

    /// The settings for the next start.
    pub fn config_mut(&mut self, at: usize) -> &mut Config {
        &mut self.nodes[at].config
    }

    /// Sets the environment variables for all later starts of the broker.
    pub fn set_variables(&mut self, at: usize, variables: &[(String, String)]) {
        self.nodes[at].variables = variables.to_vec();
    }

    /// Selects the executable for all later starts, as in an upgrade.
    pub fn set_program(&mut self, program: Program) -> Result<()> {
        self.program_path = program.path()?;
        self.program = program;
        Ok(())
    }

    /// Makes all later starts of the broker use a command line, as an operator would. The line, such as
    /// `corelogd --data data`, runs in the broker's folder. The rig then writes no configuration file, so the line
    /// itself must make the broker listen at the address that the network assigned to it.
    pub fn set_command_line(&mut self, at: usize, line: &str) {
        self.nodes[at].command_line = Some(line.to_owned());
    }

    /// The folder that contains a broker's configuration and log file.
    pub fn folder(&self, at: usize) -> PathBuf {
        self.folder.join(self.id(at).to_string())
    }

    /// Starts a new broker with a new id at a free address. It joins the cluster.
    pub fn add(&mut self) -> Result<usize> {
        let at = self.nodes.iter().position(|node| !node.is_member);
        let at = at.context("there is no address for another broker")?;
        self.last_id += 1;
        let data = self.folder.join(self.last_id.to_string()).join("data");
        let node = &mut self.nodes[at];
        (node.config.cluster.broker, node.config.cluster.join) = (self.last_id, true);
        (node.config.data, node.volume, node.is_member) = (vec![data], None, true);
        let named = |at: usize| format!("{}@{}", self.id(at), self.network.address(at));
        self.nodes[at].config.cluster.brokers = self.members().into_iter().map(named).collect();
        self.start(at)?;
        Ok(at)
    }

    /// Stops a broker that was removed from the cluster, and frees its address. Its files are kept.
    pub fn retire(&mut self, at: usize) -> Result<()> {
        self.stop(at)?;
        self.nodes[at].is_member = false;
        Ok(())
    }

    pub fn start_all(&mut self) -> Result<()> {
        self.members().into_iter().try_for_each(|at| self.launch(at))?;
        self.members().into_iter().try_for_each(|at| self.wait_for_answer(at))
    }

    /// Starts a broker, and returns how long it took to respond.
    pub fn start(&mut self, at: usize) -> Result<Duration> {
        let begin = Instant::now();
        self.launch(at)?;
        self.wait_for_answer(at)?;
        Ok(begin.elapsed())
    }

    /// Starts a broker without waiting for it to respond. Call this on a thread that lives as long as the run, because
    /// the broker is killed when that thread exits.
    pub fn launch(&mut self, at: usize) -> Result<()> {
        let folder = self.folder(at);
        fs::create_dir_all(&folder)?;
        let node = &mut self.nodes[at];
        assert!(node.child.is_none(), "the broker runs already");
        if let Some(bytes) = self.volume_bytes
            && node.volume.is_none()
        {
            let volume = Volume::mount(&folder.join("disk"), bytes)?;
            node.config.data = vec![volume.data()];
            node.volume = Some(volume);
        }

        let log = File::options().append(true).create(true).open(folder.join("corelogd.log"))?;
        let mut command = self.command(at)?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        withhold_variables(&mut command);
        command.envs(self.nodes[at].variables.iter().cloned());
        os::end_with_parent(&mut command);
        // A process inherits the CPU affinity of the thread that starts it.
        let own = corelog_tuning::allowed_cores();
        os::pin_to_any(all_cores())?;
        let child = command.process_group(0).spawn();
        os::pin_to_any(&own)?;
        let cannot_start = || format!("cannot start {}", command.get_program().display());
        self.nodes[at].child = Some(child.with_context(cannot_start)?);
        Ok(())
    }

    /// Returns the command that starts a broker, after writing its configuration.
    fn command(&self, at: usize) -> Result<Command> {
        let folder = self.folder(at);
        if let Some(line) = &self.nodes[at].command_line {
            // The shell gets the program's path as `$0`. With `exec`, signals reach the broker itself.
            let mut shell = self.network.command(at, Path::new("sh"));
            shell.arg("-c").arg(format!("PATH=${{0%/*}}:$PATH; exec {line}"));
            shell.arg(&self.program_path).current_dir(folder);
            return Ok(shell);
        }

        let file = folder.join("corelogd.toml");
        fs::write(&file, settings(&self.nodes[at].config)?)?;
        let mut command = self.network.command(at, &self.program_path);
        if matches!(self.program, Program::Linked) {
            command.arg(COMMAND);
        }
        command.arg("--config").arg(file);
        Ok(command)
    }

    /// Waits until a broker that was started with [`Self::launch`] responds.
    pub fn wait_for_answer(&mut self, at: usize) -> Result<()> {
        let begin = Instant::now();
        while !self.answers(at) {
            self.check()?;
            ensure!(begin.elapsed() <= START_MAX, self.failure(at, "does not answer"));
            std::thread::sleep(Duration::from_millis(2));
        }
        Ok(())
    }

    /// The process id, while the broker runs.
    pub fn process(&self, at: usize) -> Option<u32> {
        self.nodes[at].child.as_ref().map(Child::id)
    }

    /// The process ids of the members that are running.
    pub fn processes(&self) -> Vec<u32> {
        self.members().into_iter().filter_map(|at| self.process(at)).collect()
    }

    /// Resident memory of the broker's process, or 0 if it is not running.
    pub fn resident_bytes(&self, at: usize) -> u64 {
        // Checks call this while measuring latency, so it must be cheap. `status` reads a counter, whereas
        // `smaps_rollup` scans all pages.
        let path = self.process(at).map(|process| format!("/proc/{process}/status"));
        path.map_or(0, |path| os::field_bytes(&path, "VmRSS"))
    }

    /// Sends SIGKILL, and waits until the process is gone.
    pub fn kill(&mut self, at: usize) -> Result<()> {
        if let Some(mut child) = self.nodes[at].child.take() {
            child.kill()?;
            let status = child.wait()?;
            ensure!(status.signal() == Some(libc::SIGKILL), self.exited(at, status));
        }
        Ok(())
    }

    /// Sends SIGSTOP or SIGCONT.
    pub fn freeze(&self, at: usize, is_frozen: bool) -> Result<()> {
        self.signal(at, if is_frozen { Signal::STOP } else { Signal::CONT })
    }

    fn signal(&self, at: usize, signal: Signal) -> Result<()> {
        let Some(child) = &self.nodes[at].child else { return Ok(()) };
        Ok(kill_process(Pid::from_child(child), signal)?)
    }

    /// # Errors
    /// If a broker has exited without being killed.
    pub fn check(&mut self) -> Result<()> {
        for at in 0..self.nodes.len() {
            let status = self.nodes[at].child.as_mut().map(Child::try_wait).transpose()?.flatten();
            if let Some(status) = status {
                self.nodes[at].child = None;
                return Err(self.exited(at, status));
            }
        }
        Ok(())
    }

    /// Sends SIGTERM, and waits until the broker has stopped.
    ///
    /// # Errors
    /// If it did not shut down gracefully.
    pub fn stop(&mut self, at: usize) -> Result<()> {
        self.signal(at, Signal::TERM)?;
        self.wait_for_stop(at)
    }

    /// Stops all brokers. Returns an error message for each one that did not shut down gracefully.
    pub fn stop_all(&mut self) -> Result<Vec<String>> {
        (0..self.nodes.len()).try_for_each(|at| self.signal(at, Signal::TERM))?;
        let stopped = (0..self.nodes.len()).map(|at| self.wait_for_stop(at));
        Ok(stopped.filter_map(Result::err).map(|error| format!("{error:#}")).collect())
    }

    fn wait_for_stop(&mut self, at: usize) -> Result<()> {
        let limit = Instant::now() + STOP_MAX;
        let Some(mut child) = self.nodes[at].child.take() else { return Ok(()) };
        let status = loop {
            if let Some(status) = child.try_wait()? {
                break status;
            }
            if Instant::now() > limit {
                child.kill()?;
                break child.wait()?;
            }
            std::thread::sleep(Duration::from_millis(5));
        };
        if status.success() { Ok(()) } else { Err(self.exited(at, status)) }
    }

    fn exited(&self, at: usize, status: ExitStatus) -> anyhow::Error {
        self.failure(at, &format!("exited by itself ({status})"))
    }

    /// Builds an error whose cause is the end of the broker's log. The error itself is one line without a path.
    fn failure(&self, at: usize, what: &str) -> anyhow::Error {
        let text = fs::read_to_string(self.folder(at).join("corelogd.log")).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        let last = lines[lines.len().saturating_sub(10)..].join("\n");
        anyhow!("the end of its log:\n{last}").context(format!("broker {} {what}", self.id(at)))
    }
}

impl Drop for Brokers {
    fn drop(&mut self) {
        for child in self.nodes.iter_mut().filter_map(|node| node.child.as_mut()) {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Removes two kinds of environment variables from a command. The variables of the bench and the tests are removed
/// because a broker would mistake them for misspelled settings. The variables that point to the user's own cluster or
/// hold the user's S3 keys are removed because no test may use them.
pub fn withhold_variables(command: &mut Command) {
    for name in ["CORELOG_LOG", "CORELOG_PROGRAMS", "CORELOG_BROKER", "CORELOG_PROFILE"] {
        command.env_remove(name);
    }
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CORELOG_TEST_") || text.starts_with("AWS_") {
            command.env_remove(name);
        }
    }
}

/// Returns the configuration as TOML. Defaults are omitted, so that a build with a different set of settings can read
/// it too.
fn settings(config: &Config) -> Result<String> {
    fn remove_defaults(given: &mut toml::Table, defaults: &toml::Table) {
        given.retain(|key, value| match (value, defaults.get(key)) {
            (toml::Value::Table(inner), Some(toml::Value::Table(default))) => {
                remove_defaults(inner, default);
                !inner.is_empty()
            }
            (value, default) => default != Some(value),
        });
    }
    let mut given = toml::Table::try_from(config)?;
    remove_defaults(&mut given, &toml::Table::try_from(Config::default())?);
    Ok(toml::to_string(&given)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_has_only_changed_settings_and_is_read_as_the_same_configuration() {
        let mut config = Config::embedded("somewhere");
        config.log.segment_bytes /= 2;
        config.free_bytes_min = 0;
        let text = settings(&config).unwrap();
        assert_eq!(Config::parse(&text).unwrap(), config);
        assert!(text.contains("segment_bytes") && !text.contains("lanes_per_shard"), "{text}");
        assert!(!text.contains("network"), "{text}");
    }
}
