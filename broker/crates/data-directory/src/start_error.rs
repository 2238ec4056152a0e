//! Reasons why a broker does not start. Each message is one sentence, and also says how to fix the problem.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use corelog_keys::KeyError;

use super::fatal::FatalReason;

/// Why a configuration is invalid. The text is one sentence, and also says how to fix the problem.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct ConfigError(pub String);

/// Why a broker did not start. When this is returned, no socket is listening and no executor is running.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The cluster key, a certificate or one of their files is invalid.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// The directory's metadata contains users and ACL rules. If the broker started without the key, it would not
    /// enforce them.
    #[error(
        "Data directory {path} belongs to a secured cluster, and `security.key` is empty: name \
         the cluster key, or give --secure to a local cluster."
    )]
    KeyMissing { path: PathBuf },
    /// The host is not suitable. The sentence includes the fix.
    #[error("{sentence}")]
    Host { reason: FatalReason, sentence: String },
    /// The port is in use, or the process may not bind it.
    #[error("{}", listen_sentence(address, error))]
    Listen { address: SocketAddr, error: io::Error },
    #[error(
        "Data directory {path} is in use by another broker process: stop it, or set `data` to \
         another directory."
    )]
    DirectoryInUse { path: PathBuf },
    #[error(
        "Data directory {path} belongs to {found}, not to {expected}: set `data` to the \
         directories of one broker, or after `corelogd restore` remove the table [cluster]."
    )]
    ForeignDirectory { path: PathBuf, found: String, expected: String },
    #[error(
        "Data directory {path} belongs to a local cluster: start it with --local-cluster, or name the folder of one \
         broker, such as {path}/1."
    )]
    DirectoryOfLocalCluster { path: PathBuf },
    #[error(
        "Data directory {path} belongs to a single broker: start it without --local-cluster, or set `data` to another \
         directory."
    )]
    DirectoryOfSingleBroker { path: PathBuf },
    /// The data belongs to another broker of the cluster.
    #[error(
        "Data directory {path} belongs to broker {found} of a cluster, and `cluster.broker` is \
         {configured}: start it with the settings of broker {found}, or set `data` to another \
         directory."
    )]
    BrokerNumberMismatch { path: PathBuf, found: u32, configured: u32 },
    /// The directory may be a backup of a broker that still runs.
    #[error(
        "Data directory {path} looks like a copy of broker {broker}: {sign}. To restore or test a \
         backup, create a new cluster from it with `corelogd recover`. If broker {broker} itself has \
         moved, and will never run at its old location again, start it once with --moved."
    )]
    CopyOfMember { path: PathBuf, broker: u32, sign: &'static str },
    /// The directory is older than the broker's other directories.
    #[error(
        "Data directory {path} is outdated: this broker's other directories are newer. Remove it \
         from `data`, so that its replicas are rebuilt. If it has the last replica of a lane, \
         start once with --accept-loss; if it has the metadata, see `corelogd recover`."
    )]
    OutdatedCopy { path: PathBuf },
    /// An empty directory may be the mount point of the missing disk.
    #[error(
        "Disk {disk} of this broker is missing, and data directory {path} is empty: mount the \
         disk. If the directory replaces it, start once with --lost-disk {disk}."
    )]
    DiskReplaced { path: PathBuf, disk: u16 },
    /// The configuration still names the cluster that the broker belonged to before a recovery.
    #[error("Data directory {path} was recovered from this cluster, and is {advice}.")]
    RecoveredFromCluster { path: PathBuf, advice: String },
    /// The operator did not pass all of the broker's directories to a recovery.
    #[error(
        "Disk {disk} of broker {broker} is not among the directories: name all of them. If that disk \
         is lost, give its lanes up with --accept-loss."
    )]
    DiskNotNamed { broker: u32, disk: u16 },
    #[error(
        "Disk {disk} has this broker's metadata, and is missing in `data`. To remove it, start \
         once with it at the end of `data`. If it is lost, start a broker whose `cluster.brokers` \
         lists three or more once with --lost-disk {disk}."
    )]
    MetadataDiskMissing { disk: u16 },
    #[error("`corelogd recover` was interrupted in {path}: run it again.")]
    RecoveryUnfinished { path: PathBuf },
    #[error("`corelogd restore` has not finished in {path}: run it again, or empty the directory.")]
    RestoreUnfinished { path: PathBuf },
    #[error(
        "Data directory {path} has an identity, but its folders `lanes` and `manifests` are gone: put them back. \
         To discard all data, empty the directory; a broker of a cluster then copies its data again."
    )]
    DataGone { path: PathBuf },
    #[error(
        "Data directory {path} has lanes, but `lanes/0` and `manifests/0.manifest` with the \
         metadata are gone: put them back. To discard all data, empty the directory; a broker of \
         a cluster then copies its data again."
    )]
    MetadataGone { path: PathBuf },
    #[error(
        "Data directory {path} is empty, but {marker} shows that this broker has had data: mount its disk, correct \
         `data`, or run `corelogd restore`. To start an empty cluster instead, delete that file."
    )]
    ClusterGone { path: PathBuf, marker: PathBuf },
    #[error(
        "Cannot write {marker} ({error}), which keeps brokers that lose their data from forming a second cluster: \
         set `cluster.marker` to a writable path outside the data disks."
    )]
    MarkerUnwritable { marker: PathBuf, error: io::Error },
    #[error(
        "Data directory {path} is empty, and the disk that /etc/fstab lists for {mount_point} is \
         not mounted: mount it, or remove it from /etc/fstab."
    )]
    NotMounted { path: PathBuf, mount_point: PathBuf },
    #[error(
        "Data directory {path} has format {found} and this corelogd knows format {known} \
         only: start the version that wrote it, or set `data` to an empty directory."
    )]
    UnsupportedFormat { path: PathBuf, found: u32, known: u32 },
    #[error(
        "Data directory {path} has format {found}, from before release 0.2.0, and was left unchanged: migrate its \
         contents with the script broker/deploy/migrate-early-data from Corelog's repository."
    )]
    EarlyFormat { path: PathBuf, found: u32 },
    #[error(
        "Both copies of the identity in {path}/corelog.meta are damaged: restore that file from \
         a backup, or set `data` to an empty directory."
    )]
    IdentityDamaged { path: PathBuf },
    #[error("Cannot {action} {path} ({error}): check the path, its owner and its permissions.")]
    Directory { path: PathBuf, action: &'static str, error: io::Error },
    #[error("{sentence}")]
    Runtime { sentence: String },
}

impl StartError {
    /// The host refused to create a thread or a socket.
    pub fn thread(error: io::Error) -> Self {
        let sentence = format!(
            "Cannot create a thread or a socket ({error}): check the limits on threads (`ulimit \
             -u`, `--pids-limit`, `TasksMax`) and open files."
        );
        Self::Runtime { sentence }
    }

    pub fn directory(path: &Path, action: &'static str, error: io::Error) -> Self {
        Self::Directory { path: path.to_owned(), action, error }
    }

    pub fn reason(&self) -> FatalReason {
        match self {
            Self::Config(_) | Self::Key(_) | Self::KeyMissing { .. } => FatalReason::Config,
            Self::Host { reason, .. } => *reason,
            Self::Listen { .. } => FatalReason::Listen,
            Self::DirectoryInUse { .. } => FatalReason::DirectoryInUse,
            Self::ForeignDirectory { .. }
            | Self::DirectoryOfLocalCluster { .. }
            | Self::DirectoryOfSingleBroker { .. }
            | Self::BrokerNumberMismatch { .. }
            | Self::DiskReplaced { .. }
            | Self::DiskNotNamed { .. }
            | Self::RecoveredFromCluster { .. }
            | Self::MetadataDiskMissing { .. }
            | Self::CopyOfMember { .. }
            | Self::OutdatedCopy { .. } => FatalReason::ForeignDirectory,
            Self::UnsupportedFormat { .. } | Self::EarlyFormat { .. } => {
                FatalReason::UnsupportedFormat
            }
            Self::IdentityDamaged { .. } => FatalReason::IdentityDamaged,
            Self::Directory { .. }
            | Self::ClusterGone { .. }
            | Self::MarkerUnwritable { .. }
            | Self::DataGone { .. }
            | Self::MetadataGone { .. }
            | Self::RecoveryUnfinished { .. }
            | Self::RestoreUnfinished { .. }
            | Self::NotMounted { .. } => FatalReason::Directory,
            Self::Runtime { .. } => FatalReason::Runtime,
        }
    }

    /// Exit code of the process for this error.
    pub fn exit_code(&self) -> i32 {
        self.reason().exit_code()
    }
}

fn listen_sentence(address: &SocketAddr, error: &io::Error) -> String {
    let (ip, port) = (address.ip(), address.port());
    match error.kind() {
        io::ErrorKind::AddrInUse => format!(
            "Port {port} on {ip} is in use by another process: stop it, or set `listen` to a free port."
        ),
        _ => format!(
            "Cannot listen on {address} ({error}): set `listen` to an address of this host and \
             a port that this user may bind."
        ),
    }
}
