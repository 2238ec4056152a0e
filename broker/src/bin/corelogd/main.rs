//! `corelogd`: runs one broker as a process, until it receives SIGTERM or SIGINT. If the broker cannot start, it prints
//! the reason on stderr in one sentence. SIGHUP reloads the log level, the cluster key and the certificates.

mod rescue;
mod restore;
mod tools;

use std::io::{IsTerminal, Write};
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::process::exit;
use std::time::SystemTime;

use clap::{CommandFactory, Parser};
use corelog_broker::config::environment::PREFIX;
use corelog_broker::config::{Config, ConfigError, Listen, LogFormat, NodeLayout};
use corelog_broker::fatal::FatalReason;
use corelog_broker::init::{KEY_FILE, PROFILE_FILE};
use corelog_broker::{Broker, LocalCluster, Shutdown, StartError, StopRequest, StopSignal};
use corelog_driver::log_queue;
use corelog_protocol::text_file;
use sd_notify::NotifyState;
use tracing::field::Field;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::{Context, Layer};
use tracing_subscriber::prelude::*;

use crate::tools::Tool;

const AFTER_HELP: &str = "\
Signals:
  SIGTERM, SIGINT  transfer the leaderships to other brokers, and stop
  SIGHUP           reload the log level, the cluster key and the certificates

Files of the systemd unit:
  /etc/corelog/corelogd.toml  the settings, which `--print-config` explains
  /etc/corelog/cluster.key    the key of a secured cluster, from `corelogd init`
  /var/lib/corelog/data       the data directory
  /var/lib/corelog-marker     records that the broker's cluster exists

Exit codes:
  64  a setting is wrong
  65  `runtime.io` requires io_uring, which is not available
  66  `runtime.io` requires io_uring, but the locked memory limit is too low
  67  no direct I/O on the file system
  68  a port cannot be used
  69  the data directory is in use
  70  the data belongs to another cluster, or is a copy
  71  the data directory has another format
  72  the identity file is damaged
  73  the disk is full
  74  fewer cores than shards
  75  a data directory is not writable, not mounted, not persistent, or has lost its data
  76  the runtime failed
  77  the graceful stop took too long";

/// The Corelog broker.
///
/// Without a command, it runs one broker in the foreground, and logs to stderr. By default it serves Corelog clients on
/// 127.0.0.1:7420, Kafka clients on 127.0.0.1:9092, and the web console and metrics on 127.0.0.1:9420. To listen on
/// addresses other than loopback, it needs a cluster key, which `corelogd init` writes.
#[derive(Parser)]
#[command(name = "corelogd", version, args_conflicts_with_subcommands = true)]
#[command(after_long_help = AFTER_HELP)]
struct Arguments {
    #[command(subcommand)]
    tool: Option<Tool>,
    /// Configuration file (TOML). Without it every setting has its default.
    ///
    /// Environment variables override the file: CORELOG_LISTEN for `listen`,
    /// CORELOG_LOG_SEGMENT_BYTES for `log.segment_bytes`, and so on.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Layout from `corelog-tune plan`: cores, lanes, memory and fsync method. Overrides the file.
    #[arg(long, value_name = "FILE", env = "CORELOG_LAYOUT")]
    layout: Option<PathBuf>,
    /// Data directory. Repeat the option for several disks. Overrides the file.
    #[arg(long, value_name = "DIRECTORY")]
    data: Vec<PathBuf>,
    /// Address for clients and other brokers. Overrides the file.
    #[arg(long, value_name = "HOST:PORT", value_parser = resolve)]
    listen: Option<SocketAddr>,
    /// Address for Kafka clients, "off", or "auto" (port 9092 if --listen has its default). Overrides the file.
    #[arg(long, value_name = "HOST:PORT", value_parser = resolve_listen)]
    kafka_listen: Option<Listen>,
    /// Address advertised to Kafka clients, such as clients outside the broker's container. Overrides the file.
    #[arg(long, value_name = "HOST[:PORT]")]
    kafka_advertise: Option<String>,
    /// Whether Kafka clients see one node per broker ("brokers") or per shard ("shards"), each with its own port.
    /// Overrides the file.
    #[arg(long, value_name = "LAYOUT", value_parser = node_layout)]
    kafka_nodes: Option<NodeLayout>,
    /// Runs a cluster of this many brokers in one process, to try Corelog out. The brokers use the port in `listen` and
    /// the ports above it, and keep their data in subdirectories of the first data directory.
    #[arg(long, value_name = "BROKERS")]
    local_cluster: Option<usize>,
    /// Secures the local cluster. The first startup writes cluster.key and admin.profile into the data directory.
    #[arg(long, requires = "local_cluster", conflicts_with = "insecure")]
    secure: bool,
    /// Lets a broker without a cluster key listen on addresses other than loopback. Anyone who can reach the broker can
    /// read and delete everything.
    #[arg(long)]
    insecure: bool,
    /// Starts a cluster member that has moved to different disks or a different address. Pass this option for one
    /// startup only.
    ///
    /// To restore a backup, use `corelogd recover` instead. The cluster rejects the broker if it is still running at
    /// its old location, or if these files are outdated.
    #[arg(long)]
    moved: bool,
    /// Starts despite missing, empty, outdated or corrupt files. Records that no other broker has are lost, and new
    /// records skip their offsets. Pass this option for one startup only.
    #[arg(long, alias = "accept-lost-files")]
    accept_loss: bool,
    /// With --accept-loss: starts even though a restore point in the bucket may contain the lost records.
    #[arg(long, requires = "accept_loss")]
    ignore_bucket: bool,
    /// Starts without the disk with this number, even if that disk held the metadata or was replaced by an empty
    /// directory. The startup error shows the number. This option discards no records.
    #[arg(long, value_name = "NUMBER")]
    lost_disk: Vec<u8>,
    /// For application tests: accepts data directories that do not last, on tmpfs or in a container without a
    /// persistent volume. Defaults to one shard and small segments.
    #[arg(long)]
    volatile: bool,
    /// Validates the configuration, checks it against this process's cores and cgroup, and exits.
    #[arg(long)]
    check_config: bool,
    /// Prints the documented configuration with all defaults, and exits.
    #[arg(long)]
    print_config: bool,
    /// Minimum severity of log lines: error, warn, info, debug or trace. Overrides the file.
    #[arg(long, value_name = "LEVEL")]
    log_level: Option<tracing::Level>,
}

fn main() {
    corelog_manual::write_if_asked(Arguments::command);
    let arguments: Arguments =
        corelog_manual::parse_arguments().unwrap_or_else(|error| error.exit());
    if let Some(tool) = &arguments.tool {
        // A tool prints its own results, apart from the progress of its bucket requests.
        let lines =
            tracing_subscriber::fmt::layer().without_time().with_level(false).with_target(false);
        let progress =
            Targets::new().with_target("corelog_data_directory::bucket_runner", LevelFilter::INFO);
        tracing_subscriber::registry()
            .with(progress)
            .with(lines.with_writer(std::io::stderr))
            .init();
        exit(tool.run().unwrap_or_else(|error| refuse(&error)));
    }
    if arguments.print_config {
        say(corelog_broker::config::DOCUMENTED.trim_end());
        return;
    }

    // Must run before any thread is started, so that all threads inherit the blocked signals.
    let signal = StopSignal::block();
    let config = read_config(&arguments).unwrap_or_else(|error| refuse(&error));

    let queue = log_queue::start().unwrap_or_else(|error| refuse(&StartError::thread(error)));
    let (filter, level) = tracing_subscriber::reload::Layer::new(level_of(&config));
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(move || queue)
        .with_ansi(std::io::stderr().is_terminal())
        // The subscriber would print its own errors directly to stderr, which may block.
        .log_internal_errors(false);
    let lines = match config.log_format {
        LogFormat::Text => lines.boxed(),
        LogFormat::Json => lines.json().flatten_event(true).boxed(),
    };
    // Also shows messages of the `log` crate, which glommio uses.
    tracing_subscriber::registry().with(filter).with(HideLibraryNoise).with(lines).init();

    if arguments.check_config {
        check_config(&arguments, &config).unwrap_or_else(|error| refuse(&error));
        log_queue::flush();
        say("The configuration is valid.");
        return;
    }

    let reload = || match read_config(&arguments) {
        Ok(new) => {
            // The reload fails only if there is no subscriber.
            _ = level.reload(level_of(&new));
            tracing::info!(log_level = new.log_level, "configuration reloaded");
            let settings = config.changes_that_need_restart(&new).join(", ");
            if !settings.is_empty() {
                tracing::warn!(settings, "these changed settings need a restart");
            }
        }
        Err(error) => tracing::error!("configuration not reloaded: {error}"),
    };
    if let Some(count) = arguments.local_cluster {
        return run_local_cluster(&config, count, arguments.secure, signal, reload);
    }

    if config.is_moved {
        tracing::warn!("a copy of the data would start too: omit --moved at the next start");
    }
    let (broker, signal) = signal.during(|| Broker::start(config.clone()));
    let broker = broker.unwrap_or_else(|error| refuse_start(&config, &error));

    let shards = if broker.shards() == 1 { "shard" } else { "shards" };
    let status =
        format!("corelogd listens on {} with {} {shards}.", broker.address(), broker.shards());
    let mut status = vec![status];
    status.extend(kafka_line(broker.kafka_addresses()));
    status.extend(console_line(&broker));
    serve(&config, &status, &signal, || {
        reload_keys([&broker]);
        reload();
    });

    finish(broker.stop());
}

/// Logs how the shutdown went, and exits with an error if it was not graceful.
fn finish(shutdown: Shutdown) {
    if shutdown == Shutdown::TimedOut {
        let exit_code = FatalReason::TimedOut.exit_code();
        tracing::error!(
            exit_code,
            "stopped as in a crash, after `runtime.stop_ms_max`: check the disks"
        );
        log_queue::flush();
        exit(exit_code);
    }
    tracing::info!("stopped");
    log_queue::flush();
}

/// Runs all startup checks except those on the data directories and the ports.
fn check_config(arguments: &Arguments, config: &Config) -> Result<(), StartError> {
    let (_, warnings) = corelog_driver::check_sizing(config, arguments.local_cluster.unwrap_or(1))?;
    let io = corelog_driver::ChosenIo::new(config.runtime.io)?;
    let mut config = config.clone();
    if arguments.secure {
        // The key may not exist before the first startup.
        config.security.key = KEY_FILE.into();
        config.check_security()?;
    } else {
        if arguments.local_cluster.is_none() {
            corelog_driver::find_own_number(&mut config)?;
        }
        corelog_driver::open_keyring(&config)?;
    }

    for warning in warnings.into_iter().map(|finding| finding.sentence).chain(io.warning()) {
        tracing::warn!("{warning}");
    }
    Ok(())
}

fn reload_keys<'a>(brokers: impl IntoIterator<Item = &'a Broker>) {
    for keyring in brokers.into_iter().filter_map(|broker| broker.keyring()) {
        keyring.reload(SystemTime::now());
    }
}

/// Drops a harmless glommio message. Also drops all messages from the bucket client, because that client logs every
/// retry with its URL.
struct HideLibraryNoise;

/// glommio would log five such lines for each shard. The broker has its own warning about locked memory.
const GLOMMIO_NOISE: &str = "Error: registering buffers";

impl<S: tracing::Subscriber> Layer<S> for HideLibraryNoise {
    fn event_enabled(&self, event: &tracing::Event<'_>, _: Context<'_, S>) -> bool {
        let mut is_noise = event.metadata().target().starts_with("object_store");
        if !is_noise && *event.metadata().level() <= tracing::Level::WARN {
            event.record(&mut |field: &Field, value: &dyn std::fmt::Debug| {
                if field.name() == "message" {
                    is_noise = format!("{value:?}").starts_with(GLOMMIO_NOISE);
                }
            });
        }
        !is_noise
    }
}

/// Announces that startup is complete, and returns when the shutdown signal arrives.
fn serve(config: &Config, status: &[String], signal: &StopRequest, reload: impl Fn()) {
    // Container runtimes merge stdout into the log, where a plain line would break the JSON.
    if config.log_format == LogFormat::Text {
        // On a terminal, these lines should follow the startup log.
        log_queue::flush();
        let lines = status.join("\n");
        log_queue::with_timeout(move || say(&lines));
    }
    let status = status.join(" ");
    log_queue::with_timeout(move || notify(&[NotifyState::Ready, NotifyState::Status(&status)]));
    let name = signal.wait(reload);
    log_queue::with_timeout(|| notify(&[NotifyState::Stopping]));
    tracing::info!(signal = name, "stopping");
}

/// Notifies systemd, if systemd started this process. Blocks while the notification socket is full.
fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!(%error, "cannot notify systemd: check NOTIFY_SOCKET");
    }
}

fn level_of(config: &Config) -> LevelFilter {
    config.level().map_or(LevelFilter::INFO, LevelFilter::from_level)
}

/// Resolves `HOST:PORT`. Prefers IPv4, which more clients can reach.
fn resolve(text: &str) -> std::io::Result<SocketAddr> {
    let first = text.to_socket_addrs()?.min_by_key(SocketAddr::is_ipv6);
    first.ok_or_else(|| std::io::Error::other("the name has no address"))
}

fn resolve_listen(text: &str) -> std::io::Result<Listen> {
    Listen::try_from(text.to_owned()).or_else(|_| resolve(text).map(Listen::At))
}

fn node_layout(text: &str) -> Result<NodeLayout, &'static str> {
    match text {
        "brokers" => Ok(NodeLayout::Brokers),
        "shards" => Ok(NodeLayout::Shards),
        _ => Err("choose brokers or shards"),
    }
}

/// Lists the addresses for Kafka clients, in the format of `bootstrap.servers`. Returns `None` if the broker does not
/// serve Kafka clients.
fn kafka_line(addresses: &[SocketAddr]) -> Option<String> {
    let addresses: Vec<String> = addresses.iter().map(SocketAddr::to_string).collect();
    (!addresses.is_empty()).then(|| format!("Kafka clients are served on {}.", addresses.join(",")))
}

fn console_line(broker: &Broker) -> Option<String> {
    broker.console_url().map(|url| format!("The web console is at {url}"))
}

/// Prints a line to stdout, and ignores a closed pipe.
fn say(line: &str) {
    _ = writeln!(std::io::stdout(), "{line}");
}

fn run_local_cluster(
    config: &Config,
    count: usize,
    is_secure: bool,
    signal: StopSignal,
    reload: impl Fn(),
) {
    let folder = config.data.first().cloned().unwrap_or_default();
    let start = if is_secure { LocalCluster::start_secure } else { LocalCluster::start };
    let (cluster, signal) = signal.during(|| start(&folder, count, config));
    let cluster = cluster.unwrap_or_else(|error| refuse_start(config, &error));

    let line = |(number, address)| format!("broker {number} listens on {address}.");
    let mut status: Vec<String> = (1..).zip(cluster.addresses()).map(line).collect();
    let nodes = cluster.brokers().iter().flatten().flat_map(|broker| broker.kafka_addresses());
    status.extend(kafka_line(&nodes.copied().collect::<Vec<_>>()));
    if cluster.admin_profile().is_some() {
        status.push(format!("Log in with CORELOG_PROFILE={}", folder.join(PROFILE_FILE).display()));
    }
    status.extend(cluster.brokers().iter().flatten().find_map(console_line));
    serve(config, &status, &signal, || {
        reload_keys(cluster.brokers().iter().flatten());
        reload();
    });

    finish(cluster.stop());
}

fn read_config(arguments: &Arguments) -> Result<Config, StartError> {
    let read = |file: &Option<PathBuf>, kind: &str| match file {
        None => Ok(String::new()),
        Some(path) => text_file::read(path).map_err(|error| {
            let path = path.display();
            ConfigError(format!(
                "Cannot read the {kind} {path} ({error}): check the file and its permissions."
            ))
        }),
    };
    let text = read(&arguments.config, "configuration")?;
    let layout = read(&arguments.layout, "layout")?;

    let mut variables = Vec::new();
    for (name, value) in std::env::vars_os() {
        let Some(name) = name.to_str().filter(|name| name.starts_with(PREFIX)) else { continue };
        let value = value
            .into_string()
            .map_err(|_| ConfigError(format!("The variable `{name}` is not valid UTF-8.")))?;
        variables.push((name.to_owned(), value));
    }

    let mut config = Config::load_with_layout(&text, &layout, variables)?;
    if let Some(folder) = arguments.config.as_deref().and_then(Path::parent) {
        config.resolve_key_paths(folder);
    }

    config.security.insecure |= arguments.insecure;
    if let Some(listen) = arguments.listen {
        config.listen = listen;
    }
    if let Some(listen) = arguments.kafka_listen {
        config.kafka.listen = listen;
    }
    if let Some(advertise) = &arguments.kafka_advertise {
        config.kafka.advertise.clone_from(advertise);
    }
    if let Some(nodes) = arguments.kafka_nodes {
        config.kafka.nodes = nodes;
    }
    if !arguments.data.is_empty() {
        config.data.clone_from(&arguments.data);
    }
    if let Some(level) = arguments.log_level {
        config.log_level = level.as_str().to_lowercase();
    }
    config.is_moved = arguments.moved;
    config.accepts_lost_files = arguments.accept_loss;
    config.ignores_bucket = arguments.ignore_bucket;
    config.lost_disks.clone_from(&arguments.lost_disk);

    if arguments.volatile {
        config.make_volatile();
        config.cluster.marker = PathBuf::new();
    } else if let Some(file) = &arguments.config {
        config.place_marker(file);
    }

    config.check()?;
    Ok(config)
}

/// Like [`refuse`], but prints the error in the log format.
fn refuse_start(config: &Config, error: &StartError) -> ! {
    let status = error.to_string();
    log_queue::with_timeout(move || notify(&[NotifyState::Status(&status)]));
    if config.log_format == LogFormat::Text {
        refuse(error);
    }
    tracing::error!(exit_code = error.exit_code(), "{error}");
    log_queue::flush();
    exit(error.exit_code());
}

fn refuse(error: &StartError) -> ! {
    log_queue::write_last(error.to_string());
    exit(error.exit_code());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reference_of_commands_is_current() {
        corelog_manual::reference::assert_commands(Arguments::command());
    }

    #[test]
    fn reference_of_exit_codes_is_current() {
        corelog_manual::reference::assert_exit_codes("corelogd", AFTER_HELP);
    }

    #[test]
    fn only_the_noise_of_libraries_is_hidden() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let lines = tracing_subscriber::fmt::layer().with_writer(file.reopen().unwrap());
        let subscriber = tracing_subscriber::registry().with(HideLibraryNoise).with(lines);
        tracing::subscriber::with_default(subscriber, || {
            tracing::warn!("Error: registering buffers in the main ring");
            tracing::info!(target: "object_store::client::retry", "backing off");
            tracing::error!("the disk has failed");
        });
        let log = std::fs::read_to_string(file.path()).unwrap();
        assert!(log.contains("the disk has failed") && log.lines().count() == 1, "{log}");
    }
}
