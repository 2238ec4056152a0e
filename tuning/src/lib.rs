//! Checks whether a host meets the requirements of the Corelog broker.
//!
//! Start reading at [`inspect`]. It returns facts and problems, and removes every file that it creates. The broker
//! calls it at startup, and refuses to start if any problem is fatal. `corelog-tune inspect` runs the same checks, and
//! more.

#![warn(missing_docs)]

mod cgroup;
mod container;
mod device;
mod facts;
mod io_backend;
pub mod probe;
mod sizing;

use std::path::PathBuf;

pub use cgroup::Cgroup;
pub use container::TransientPlace;
pub use device::BlockDevice;
pub use facts::{
    DirectoryFacts, HostFacts, allowed_cores, core_list, free_bytes, parse_cores, pin_thread,
};
pub use io_backend::{
    IoBackend, MEMLOCK_BYTES_MIN, check_io_uring, cure_of_shortage, try_io_uring,
};
pub use sizing::{SHARD_BYTES_BASE, SHARD_BYTES_MIN, Sizing, default_shard_bytes};

/// Requirements of a broker.
#[derive(Clone, Debug, Default)]
pub struct Wanted {
    /// Data directories. They must exist.
    pub directories: Vec<PathBuf>,
    /// Number of shards. 0 selects the default: see [`Sizing`].
    pub shards: usize,
    /// Cores for the shards. If empty, all cores that the process may use.
    pub cores: Vec<usize>,
    /// Memory budget of one shard, in bytes. 0 selects the default: see [`Sizing`].
    pub shard_bytes: u64,
    /// Registered I/O memory of one shard, in bytes.
    pub io_bytes: u64,
    /// Whether the shards run on io_uring, which counts their I/O memory as locked.
    pub uses_io_uring: bool,
    /// Maximum number of file descriptors that the broker may have open, if limited.
    pub open_files_max: Option<u64>,
    /// Free space that each data directory must have, in bytes.
    pub free_bytes_min: u64,
}

/// The subject of a problem.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Topic {
    /// The kernel's support for io_uring.
    IoUring,
    /// The locked memory limit.
    Memlock,
    /// Direct I/O in a data directory.
    DirectIo,
    /// Free space in a data directory.
    FreeSpace,
    /// The cores that the process may use.
    Cores,
    /// The cgroup's limits on CPU time and memory.
    Cgroup,
    /// Existence, permissions and lifetime of a data directory.
    Directory,
}

/// A problem with the host, described in one sentence that includes the fix.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Finding {
    /// The requirement that is not met.
    pub topic: Topic,
    /// True if the broker cannot run on this host. Otherwise the broker runs with a warning.
    pub refusal: bool,
    /// The problem and its fix, for the operator.
    pub sentence: String,
}

impl Topic {
    fn refusal(self, sentence: String) -> Finding {
        Finding { topic: self, refusal: true, sentence }
    }

    fn advice(self, sentence: String) -> Finding {
        Finding { topic: self, refusal: false, sentence }
    }
}

/// Facts about the host, and the problems that follow from them.
#[derive(Clone, Debug)]
pub struct Report {
    /// Facts about the kernel and this process.
    pub host: HostFacts,
    /// Facts about each directory, in the order of [`Wanted::directories`].
    pub directories: Vec<DirectoryFacts>,
    /// The shards that the broker gets.
    pub sizing: Sizing,
    /// Unmet requirements. Empty if the broker can run at full speed.
    pub findings: Vec<Finding>,
}

/// Inspects the host. Tests direct I/O in each directory with a temporary file.
///
/// ```
/// use corelog_tuning::{Wanted, inspect};
///
/// let report = inspect(&Wanted { directories: vec![".".into()], ..Wanted::default() });
/// for finding in &report.findings {
///     eprintln!("{}", finding.sentence);
/// }
/// ```
pub fn inspect(wanted: &Wanted) -> Report {
    let host = HostFacts::gather();
    let directories: Vec<_> =
        wanted.directories.iter().map(|path| DirectoryFacts::gather(path)).collect();
    let (sizing, mut findings) = Sizing::new(wanted, &host.cores, &Cgroup::of_this_process());

    let registered = wanted.io_bytes.saturating_mul(sizing.cores.len() as u64);
    if wanted.uses_io_uring && host.memlock_bytes < registered && !host.may_lock_any {
        findings.push(Topic::Memlock.advice(format!(
            "{} MiB of memory may be locked and registering the I/O memory of all shards takes \
                 {} MiB: without it each I/O maps its pages anew; set `LimitMEMLOCK=infinity`.",
            host.memlock_bytes >> 20,
            registered >> 20
        )));
    }

    for directory in &directories {
        let path = directory.path.display();
        if let Some(error) = &directory.error {
            findings.push(Topic::Directory.refusal(format!(
                "Cannot use directory {path} ({error}): check the path, its owner and its \
                     permissions."
            )));
            continue;
        }
        findings.extend(container::check_directory(&directory.path));
        if let Some(error) = &directory.direct_io_error {
            findings.push(Topic::DirectIo.refusal(format!(
                "Directory {path} is on {}, which has no direct I/O ({error}): put the data on \
                     ext4 or XFS, or for tests on tmpfs with `corelogd --volatile`.",
                directory.file_system
            )));
        }
        if directory.free_bytes < wanted.free_bytes_min {
            findings.push(Topic::FreeSpace.refusal(format!(
                "Directory {path} has {} MiB free and `free_bytes_min` asks for {} MiB: free \
                     space there, or lower the setting.",
                directory.free_bytes >> 20,
                wanted.free_bytes_min >> 20
            )));
        }
        if directory.logical_block_bytes > 4096 {
            findings.push(Topic::DirectIo.refusal(format!(
                "Directory {path} is on a device with {}-byte logical blocks and write groups are \
                     aligned to 4096: use a device with blocks of at most 4096 bytes.",
                directory.logical_block_bytes
            )));
        }
    }
    Report { host, directories, sizing, findings }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finding(topic: Topic, wanted: Wanted) -> Finding {
        inspect(&wanted).findings.into_iter().find(|it| it.topic == topic).expect("a finding")
    }

    #[test]
    fn too_many_shards_are_rejected_with_the_possible_number() {
        let finding = finding(Topic::Cores, Wanted { shards: 5000, ..Wanted::default() });
        assert!(finding.refusal);
        assert!(finding.sentence.starts_with("5000 shards need 5000 cores"), "{finding:?}");
    }

    #[test]
    fn core_that_does_not_exist_is_rejected() {
        let wanted = Wanted { cores: vec![100_000], ..Wanted::default() };
        assert!(finding(Topic::Cores, wanted).refusal);
    }

    #[test]
    fn missing_directory_is_reported_as_finding() {
        let wanted =
            Wanted { directories: vec!["/nonexistent/corelog".into()], ..Wanted::default() };
        assert!(finding(Topic::Directory, wanted).refusal);
    }

    #[test]
    fn tmpfs_is_rejected_for_lack_of_direct_io() {
        let shm = std::path::Path::new("/dev/shm");
        if !shm.is_dir() || DirectoryFacts::gather(shm).file_system != "tmpfs" {
            return corelog_testhost::skip("/dev/shm is no tmpfs here");
        }
        let wanted = Wanted { directories: vec![shm.into()], ..Wanted::default() };
        assert!(finding(Topic::DirectIo, wanted).refusal);
    }
}
