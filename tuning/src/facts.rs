//! Collects facts about the host from system calls, `/proc` and `/sys`.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::process::{Resource, getrlimit};
use rustix::thread::{CapabilitySet, CpuSet, capabilities, sched_getaffinity, sched_setaffinity};

use crate::BlockDevice;

/// Maximum number of cores that Linux supports.
const CORES_MAX: usize = 8192;

/// Block size with which direct I/O is tested.
const BLOCK_BYTES: usize = 4096;

/// Facts about the kernel, and the limits of this process.
#[derive(Clone, Debug)]
pub struct HostFacts {
    /// Soft limit on locked memory. `u64::MAX` means unlimited.
    pub memlock_bytes: u64,
    /// Whether the process has CAP_IPC_LOCK, in which case the locked memory limit does not apply.
    pub may_lock_any: bool,
    /// Cores that this process may use, in ascending order.
    pub cores: Vec<usize>,
    /// Hard limit on open files, to which a broker raises its soft limit.
    pub open_files_max: u64,
}

impl HostFacts {
    /// Collects the facts for the calling thread.
    pub fn gather() -> Self {
        Self {
            memlock_bytes: getrlimit(Resource::Memlock).current.unwrap_or(u64::MAX),
            may_lock_any: capabilities(None)
                .is_ok_and(|sets| sets.effective.contains(CapabilitySet::IPC_LOCK)),
            cores: allowed_cores(),
            open_files_max: getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX),
        }
    }
}

/// Facts about a data directory.
#[derive(Clone, Debug, Default)]
pub struct DirectoryFacts {
    /// The directory, as it was given.
    pub path: PathBuf,
    /// Why the directory cannot be read or written. `None` if it can.
    pub error: Option<String>,
    /// Name of the file system, such as `ext4`.
    pub file_system: String,
    /// Free space for unprivileged users.
    pub free_bytes: u64,
    /// Logical block size of the device. 0 if unknown.
    pub logical_block_bytes: u64,
    /// Physical block size of the device. 0 if unknown.
    pub physical_block_bytes: u64,
    /// Why direct I/O does not work here. `None` if it works.
    pub direct_io_error: Option<String>,
}

impl DirectoryFacts {
    /// Collects the facts, and tests direct I/O with a temporary file. A failure is reported in [`Self::error`].
    pub fn gather(path: &Path) -> Self {
        let mut facts = Self { path: path.to_owned(), ..Self::default() };
        let outcome = (|| -> io::Result<()> {
            let metadata = fs::metadata(path)?;
            if !metadata.is_dir() {
                return Err(io::Error::from_raw_os_error(libc::ENOTDIR));
            }
            facts.file_system = file_system(path)?;
            facts.free_bytes = free_bytes(path)?;
            let device = BlockDevice::of(metadata.dev());
            facts.logical_block_bytes = device.logical_block_bytes;
            facts.physical_block_bytes = device.physical_block_bytes;
            // These file systems accept O_DIRECT and ignore it.
            if matches!(facts.file_system.as_str(), "tmpfs" | "ramfs") {
                facts.direct_io_error = Some("it keeps files in memory".into());
                return Ok(());
            }
            match try_direct_write(path) {
                Ok(()) => {}
                Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {
                    facts.direct_io_error = Some("O_DIRECT is refused".into());
                }
                Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => {
                    facts.direct_io_error = Some("fallocate is refused".into());
                }
                // Ignore this error, because the free space figure already shows that the disk is full.
                Err(error) if error.raw_os_error() == Some(libc::ENOSPC) => {}
                Err(error) => return Err(error),
            }
            Ok(())
        })();
        facts.error = outcome.err().map(|error| error.to_string());
        facts
    }
}

/// Returns the free space for unprivileged users on the file system of `path`.
pub fn free_bytes(path: &Path) -> io::Result<u64> {
    let stat = rustix::fs::statvfs(path)?;
    Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
}

/// Returns the cores that this thread may use, in ascending order.
pub fn allowed_cores() -> Vec<usize> {
    let set = sched_getaffinity(None).unwrap_or_default();
    (0..CpuSet::MAX_CPU).filter(|core| set.is_set(*core)).collect()
}

/// Restricts the calling thread to these cores. Threads and processes that it starts later inherit the restriction.
///
/// # Errors
/// If a core is above 1023, or if none of the cores is both online and in the process's cpuset.
pub fn pin_thread(cores: &[usize]) -> io::Result<()> {
    if cores.iter().any(|core| *core >= CpuSet::MAX_CPU) {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    let mut set = CpuSet::new();
    cores.iter().for_each(|core| set.set(*core));
    Ok(sched_setaffinity(None, &set)?)
}

/// Formats a list of cores in human-readable form, such as `0-3,8`.
pub fn core_list(cores: &[usize]) -> String {
    let runs = cores.chunk_by(|core, next| core + 1 == *next).map(|run| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => run[0].to_string(),
    });
    runs.collect::<Vec<_>>().join(",")
}

fn file_system(path: &Path) -> io::Result<String> {
    Ok(match rustix::fs::statfs(path)?.f_type {
        libc::TMPFS_MAGIC => "tmpfs".into(),
        0x858458f6 => "ramfs".into(),
        libc::EXT4_SUPER_MAGIC => "ext4".into(),
        libc::XFS_SUPER_MAGIC => "xfs".into(),
        libc::BTRFS_SUPER_MAGIC => "btrfs".into(),
        libc::OVERLAYFS_SUPER_MAGIC => "overlayfs".into(),
        libc::NFS_SUPER_MAGIC => "nfs".into(),
        0x2fc12fc1 => "zfs".into(),
        other => format!("a file system of type {other:#x}"),
    })
}

/// Allocates and writes one block with O_DIRECT into an unnamed temporary file, which is deleted when it is closed.
fn try_direct_write(folder: &Path) -> io::Result<()> {
    let open = |flags| fs::OpenOptions::new().write(true).custom_flags(flags).open(folder);
    let (mut file, named) = match open(libc::O_TMPFILE | libc::O_DIRECT) {
        Ok(file) => (file, None),
        // Some file systems do not support unnamed files.
        Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => {
            let path = folder.join(format!(".corelog-probe-{}", std::process::id()));
            let file = fs::OpenOptions::new()
                .write(true)
                .create_new(true)
                .custom_flags(libc::O_DIRECT)
                .open(&path)?;
            (file, Some(path))
        }
        Err(error) => return Err(error),
    };
    // Allocate two blocks, so that the buffer always contains an aligned one.
    let buffer = vec![0u8; 2 * BLOCK_BYTES];
    let start = buffer.as_ptr().align_offset(BLOCK_BYTES);
    let reserved =
        rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, BLOCK_BYTES as u64);
    let written = reserved
        .map_err(io::Error::from)
        .and_then(|()| file.write_all(&buffer[start..start + BLOCK_BYTES]));
    drop(file);
    if let Some(path) = named {
        fs::remove_file(path)?;
    }
    written
}

/// Parses the kernel's list format, `0-3,8`, into ascending numbers below 8192.
pub fn parse_cores(text: &str) -> Option<Vec<usize>> {
    let mut cores = Vec::new();
    for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let (first, last): (usize, usize) = (first.parse().ok()?, last.parse().ok()?);
        if first > last || last >= CORES_MAX || cores.len() > CORES_MAX {
            return None;
        }
        cores.extend(first..=last);
    }
    cores.sort_unstable();
    cores.dedup();
    Some(cores)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn core_list_joins_consecutive_cores() {
        assert_eq!(core_list(&[]), "");
        assert_eq!(core_list(&[3]), "3");
        assert_eq!(core_list(&[0, 1, 2, 8, 10, 11]), "0-2,8,10-11");
    }

    #[test]
    fn allowed_cores_are_not_empty() {
        assert!(!allowed_cores().is_empty());
    }
}
