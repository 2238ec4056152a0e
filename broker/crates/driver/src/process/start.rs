//! Prepares for startup before the first executor runs: checks the host, locks the data directories, binds the port,
//! and determines the broker's identity and its cluster's addresses.

use std::ffi::CString;
use std::fs::{self, File};
use std::io;
use std::net::SocketAddr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use corelog_base::limits::SHARD_MEMORY_BYTES_DEFAULT;
use corelog_controller::State;
use corelog_data_directory::access::{lock, make_directory};
use corelog_data_directory::directories::{self, Directories, Expected};
use corelog_data_directory::fatal::FatalReason;
use corelog_data_directory::identity::{self, Identity};
use corelog_data_directory::{StartError, inspect, random_u128, recover};
use corelog_keys::Keyring;
use corelog_protocol::ids::ClusterId;
use corelog_runtime::IoBackend;
use corelog_tuning::{Cgroup, Finding, HostFacts, Sizing, Topic, TransientPlace, Wanted};
use socket2::Socket;

use super::{marker, security};
use crate::broker::should_pin;
use crate::config::{Config, ConfigError};
use crate::disk::file_watch;
use crate::executor::io_backend::ChosenIo;
use crate::net::further_ports::FurtherPorts;
use crate::net::kafka_ports::KafkaPorts;
use crate::net::name_resolution::{self, BrokerAddresses};
use crate::net::open_files::ConnectionLimits;
use crate::net::port;

const _: () = assert!(corelog_tuning::SHARD_BYTES_BASE == SHARD_MEMORY_BYTES_DEFAULT as u64);

/// Everything that startup needs.
#[derive(Debug)]
pub struct Prepared {
    pub(crate) resources: Resources,
    pub(crate) identity: Identity,
    pub(crate) directories: Directories,
    /// The metadata that `corelogd recover` left for the next startup, if any.
    pub(crate) recovered_metadata: Option<State>,
    /// Whether this broker never forms a new cluster.
    pub(crate) must_join: bool,
    pub(crate) addresses: BrokerAddresses,
    pub(crate) connection_limits: ConnectionLimits,
    pub(crate) keyring: Option<Arc<Keyring>>,
}

/// The host resources that belong exclusively to this broker.
#[derive(Debug)]
pub struct Resources {
    pub sizing: Sizing,
    pub io: ChosenIo,
    /// The absolute paths of the data directories.
    pub directories: Vec<PathBuf>,
    pub locks: Vec<File>,
    /// One listening socket for each ordinary shard. The sockets are bound but not listening yet.
    pub listeners: Vec<Socket>,
    pub address: SocketAddr,
    /// The ports for Kafka clients. `None` if the Kafka listener is disabled.
    pub kafka: Option<KafkaPorts>,
    pub further: FurtherPorts,
}

impl Prepared {
    /// The cores for all threads other than shards. By default, these threads may use any core except the pools' cores.
    /// If the list is empty, their CPU affinity is left unchanged.
    pub fn housekeeping_cores(&self, config: &Config) -> Vec<usize> {
        let sizing = &self.resources.sizing;
        let named = &config.runtime.housekeeping_cores;
        if !named.is_empty() || config.pools.is_empty() || !should_pin(config, sizing) {
            return named.clone();
        }

        let reserved = &sizing.cores[config.ordinary_shards(sizing.cores.len())..];
        corelog_tuning::allowed_cores()
            .into_iter()
            .filter(|core| !reserved.contains(core))
            .collect()
    }

    /// The address for clients. This is the configured address, with the port that the kernel chose.
    pub fn address(&self) -> SocketAddr {
        self.resources.address
    }

    /// Id of the cluster to which the data belongs.
    pub fn cluster(&self) -> ClusterId {
        self.identity.cluster
    }

    /// The version of the metadata that `corelogd recover` kept, if this is the first startup since then.
    pub fn recovered_version(&self) -> Option<u64> {
        self.recovered_metadata.as_ref().map(State::version)
    }

    /// The keys and certificates. `None` if the broker is not secured.
    pub fn keyring(&self) -> Option<Arc<Keyring>> {
        self.keyring.clone()
    }
}

/// Checks the host, locks the data directories and binds the port.
///
/// # Errors
/// If the host, the configuration or a data directory prevents startup.
pub fn prepare(config: &Config) -> Result<Prepared, StartError> {
    config.check()?;
    if config.cluster.broker == 0 && !config.cluster.brokers.is_empty() {
        let sentence =
            "`cluster.brokers` is set but `cluster.broker` is 0: say which of them this broker is.";
        return Err(ConfigError(sentence.into()).into());
    }
    let keyring = security::open_keyring(config)?;
    let (resources, warnings) = acquire(config)?;
    inspect::check_reserved_topic(&resources.directories)?;
    if config.accepts_lost_files && !config.ignores_bucket {
        inspect::check_no_restore_point(&resources.directories)?;
    }
    let must_join = marker::check(config, &resources.directories)?;
    let is_empty = !has_identity(&resources.directories);
    let expected = Expected {
        cluster: config.cluster.cluster_id()?.map(ClusterId),
        number: config.cluster.broker,
        address: config.cluster.own_address()?.map_or(0, |text| crc32c::crc32c(text.as_bytes())),
        is_moved: config.is_moved,
        lost_disks: config.lost_disks.iter().copied().collect(),
        accepts_lost_files: config.accepts_lost_files,
        may_copy_metadata: config.cluster.brokers.len() >= 3,
        has_key: keyring.is_some(),
        awaits_restore: config.bucket.restore,
    };
    let addresses = name_resolution::resolve(&config.cluster, resources.address)?;
    let (identity, directories) =
        directories::establish(&resources.directories, expected, random_u128)?;
    let recovered_metadata = recover::read_metadata(directories.path(identity.metadata_directory))?;

    // Warn only after the checks above, so that if one of them fails, its error is the only line in the log.
    for finding in warnings {
        tracing::warn!("{}", finding.sentence);
    }
    if is_empty && config.cluster.join {
        tracing::info!("no data, and `cluster.join` is set: waiting for a broker that has data");
    } else if is_empty && must_join {
        tracing::warn!(
            "This broker has no data, but {} shows that its cluster exists, so it waits to copy the data from the \
             other brokers. If they are all empty, mount their disks or run `corelogd restore`. To start an empty \
             cluster instead, delete that file on all brokers, and restart them.",
            config.cluster.marker.display()
        );
    }
    if keyring.is_some() {
        resources.directories.iter().for_each(|directory| make_private(directory));
    }
    let connections = config.network.connections_max;
    let connection_limits = ConnectionLimits::new(connections, resources.sizing.cores.len());
    Ok(Prepared {
        resources,
        identity,
        directories,
        recovered_metadata,
        must_join,
        addresses,
        connection_limits,
        keyring,
    })
}

/// Whether a broker has ever started with one of these data directories.
pub(super) fn has_identity(directories: &[PathBuf]) -> bool {
    directories.iter().any(|path| path.join(identity::FILE).exists())
}

/// Acquires the broker's resources on this host. Also returns any warnings about the host.
fn acquire(config: &Config) -> Result<(Resources, Vec<Finding>), StartError> {
    let directories =
        config.data.iter().map(|path| make_directory(path)).collect::<Result<Vec<_>, _>>()?;
    directories.iter().try_for_each(|path| check_mounted(path))?;
    let io = ChosenIo::new(config.runtime.io)?.for_directories(config.runtime.io, &directories)?;
    let uses_io_uring = io.backend() == IoBackend::IoUring;
    let mut report = corelog_tuning::inspect(&Wanted {
        directories: directories.clone(),
        uses_io_uring,
        ..wanted(config, 1)
    });
    if config.is_volatile && report.directories.iter().all(|it| it.file_system == "tmpfs") {
        if !config.cluster.brokers.is_empty() && !config.lists_all_brokers {
            let sentence = "A member of a cluster cannot keep its data on tmpfs: its memory would count as a disk. Use \
                --local-cluster.";
            return Err(ConfigError(sentence.into()).into());
        }
        report.findings.retain(|finding| finding.topic != Topic::DirectIo);
        tracing::warn!("volatile: the data is on tmpfs, so no acknowledgment is durable");
    }
    // A broker with existing data must start even if the disk is full. Otherwise its records could not be read, and
    // expired records would never be deleted.
    let has_started = has_identity(&directories);
    let may_be = |topic| has_started && topic == Topic::FreeSpace;
    let refusal = report.findings.iter().find(|finding| finding.refusal && !may_be(finding.topic));
    refuse_if(refusal)?;
    if !has_started && !config.is_volatile {
        directories.iter().try_for_each(|path| check_lasting(config, path))?;
    }
    let sizing = report.sizing;
    config.pools_within(sizing.cores.len())?;
    let locks = directories.iter().map(lock).collect::<Result<Vec<_>, _>>()?;
    let folders = directories.iter().flat_map(|path| identity::FOLDERS.map(|name| path.join(name)));
    for folder in folders.filter(|path| path.exists()) {
        check_access(&folder)?;
    }
    let (listeners, address) =
        port::bind_with_retry(config.listen, config.ordinary_shards(sizing.cores.len()))
            .map_err(|error| StartError::Listen { address: config.listen, error })?;
    let kafka = KafkaPorts::bind(config, sizing.cores.len(), &directories[0])?;
    let further = FurtherPorts::bind(config, sizing.cores.len())?;
    Ok((
        Resources { sizing, io, directories, locks, listeners, address, kafka, further },
        report.findings,
    ))
}

/// Returns the shards that each broker would get if this process ran `brokers` brokers, together with any sizing
/// warnings. Does not touch the data directories.
///
/// # Errors
/// If the settings need cores that this process does not have.
pub fn check_sizing(config: &Config, brokers: usize) -> Result<(Sizing, Vec<Finding>), StartError> {
    let cgroup = Cgroup::of_this_process().divided_by(brokers);
    let (sizing, findings) =
        Sizing::new(&wanted(config, brokers), &corelog_tuning::allowed_cores(), &cgroup);
    refuse_if(findings.iter().find(|finding| finding.refusal))?;
    config.pools_within(sizing.cores.len())?;
    Ok((sizing, findings))
}

/// The requirements of one broker when this process runs `brokers` of them.
fn wanted(config: &Config, brokers: usize) -> Wanted {
    Wanted {
        shards: config.shards,
        cores: config.cores.clone(),
        shard_bytes: config.memory.shard_bytes,
        io_bytes: config.memory.io_bytes,
        free_bytes_min: config.free_bytes_min,
        open_files_max: Some(HostFacts::gather().open_files_max / brokers.max(1) as u64),
        ..Wanted::default()
    }
}

fn refuse_if(refusal: Option<&Finding>) -> Result<(), StartError> {
    let Some(Finding { topic, sentence, .. }) = refusal else { return Ok(()) };
    Err(StartError::Host { reason: reason_of(*topic), sentence: sentence.clone() })
}

pub fn reason_of(topic: Topic) -> FatalReason {
    match topic {
        Topic::IoUring => FatalReason::IoUring,
        Topic::Memlock => FatalReason::Memlock,
        Topic::DirectIo => FatalReason::DirectIo,
        Topic::FreeSpace => FatalReason::DiskFull,
        Topic::Cores | Topic::Cgroup => FatalReason::Cores,
        Topic::Directory => FatalReason::Directory,
    }
}

/// Makes a data directory's folders inaccessible to other users. Earlier versions left them accessible, and a secured
/// cluster's metadata holds password verifiers.
fn make_private(directory: &Path) {
    for folder in identity::FOLDERS.map(|name| directory.join(name)) {
        let mode = fs::Permissions::from_mode(identity::FOLDER_MODE);
        if let Err(error) = fs::set_permissions(&folder, mode)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(
                folder = %folder.display(),
                %error,
                "cannot set the mode 0700: other users may read the data"
            );
        }
    }
}

/// Refuses a directory that looks new only because its disk is not mounted.
pub(super) fn check_mounted(path: &Path) -> Result<(), StartError> {
    let tables = (fs::read_to_string("/etc/fstab"), fs::read_to_string("/proc/self/mounts"));
    let (Ok(fstab), Ok(mounts)) = tables else { return Ok(()) };
    match file_watch::missing_mount(path, &fstab, &mounts) {
        Some(mount_point) if !path.join(identity::FILE).exists() => Err(StartError::NotMounted {
            path: path.to_owned(),
            mount_point: mount_point.to_owned(),
        }),
        _ => Ok(()),
    }
}

/// Refuses a new data directory that would be deleted together with its container.
fn check_lasting(config: &Config, path: &Path) -> Result<(), StartError> {
    // A broker on loopback serves only its own container, such as a developer's, and ends together with its clients.
    let is_private = config.addresses_beyond_loopback().next().is_none();
    match TransientPlace::of(path) {
        None => Ok(()),
        Some(TransientPlace::RootFileSystem) if is_private => Ok(()),
        Some(place) => Err(StartError::Host {
            reason: FatalReason::Directory,
            sentence: format!("{}, or accept that with --volatile.", place.describe(path)),
        }),
    }
}

/// Checks that this process may read and write a file. For a folder, also checks everything in it.
fn check_access(path: &Path) -> Result<(), StartError> {
    let fail =
        |error| StartError::Directory { path: path.to_owned(), action: "read and write", error };
    let name = CString::new(path.as_os_str().as_bytes()).map_err(|error| fail(error.into()))?;
    let mode = libc::R_OK | libc::W_OK;
    // SAFETY: a nul-terminated string that outlives the call.
    if unsafe { libc::faccessat(libc::AT_FDCWD, name.as_ptr(), mode, libc::AT_EACCESS) } != 0 {
        return Err(fail(io::Error::last_os_error()));
    }
    if path.is_dir() {
        for entry in fs::read_dir(path).map_err(fail)? {
            check_access(&entry.map_err(fail)?.path())?;
        }
    }
    Ok(())
}
