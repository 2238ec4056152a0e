//! Detects files that are removed, replaced or truncated while the broker is running.
//!
//! Linux lets a process keep writing to an unlinked file. Every fsync succeeds, but the data is gone at the next
//! startup. A thread therefore checks that each path still refers to the open file. If a check fails, the file's data
//! directory is treated as failed, unless the file is a redo journal, which the logs can do without.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use corelog_base::io::disk::{DirectoryId, FileId};
use corelog_data_directory::directories::Directories;
use corelog_data_directory::{StartError, identity};

use crate::executor::command::{Command, ShardHandle};
use crate::process::periodic_thread::PeriodicThread;

const INTERVAL: Duration = Duration::from_secs(3);

/// A file and the path at which the next startup will look for it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NamedFile {
    pub path: PathBuf,
    pub directory: DirectoryId,
    pub inode: u64,
    pub bytes: u64,
    /// The loss of a redo journal does not fail its data directory.
    pub is_journal: bool,
}

impl NamedFile {
    /// Returns false if the path is gone, or refers to a different or shorter file. Other errors are inconclusive.
    fn is_in_place(&self) -> bool {
        match fs::metadata(&self.path) {
            Ok(found) => found.ino() == self.inode && found.len() >= self.bytes,
            Err(error) => {
                !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
            }
        }
    }

    pub fn log_loss(&self) {
        let consequence = match self.is_journal {
            true => {
                "this redo journal is no longer used, so small writes are slower until you restart the broker"
            }
            false => {
                "nothing more is written to its data directory; put the files back if you can, and restart the broker"
            }
        };
        tracing::error!(
            file = %self.path.display(),
            "a file was removed, replaced or truncated while the broker was running: {consequence}"
        );
    }
}

/// Starts the thread. It checks the identity of each directory, and the files that the shards have open.
pub fn start(
    directories: &Directories,
    shards: Vec<ShardHandle>,
) -> Result<PeriodicThread, StartError> {
    let identity_of = |(directory, path): (DirectoryId, &Path)| {
        let path = path.join(identity::FILE);
        let found: Metadata = fs::metadata(&path).map_err(|error| StartError::Directory {
            path: path.clone(),
            action: "read",
            error,
        })?;
        Ok(NamedFile { path, directory, inode: found.ino(), bytes: found.len(), is_journal: false })
    };
    let mut identities =
        directories.iter().map(identity_of).collect::<Result<Vec<_>, StartError>>()?;
    PeriodicThread::start("corelog-files", INTERVAL, move || {
        for lost in identities.extract_if(.., |file| !file.is_in_place()) {
            lost.log_loss();
            shards.iter().for_each(|shard| shard.send(Command::DirectoryLost(lost.directory)));
        }
        let (sender, answers) = mpsc::channel();
        for (index, shard) in shards.iter().enumerate() {
            shard.send(Command::ListFiles(index, sender.clone()));
        }
        drop(sender);
        while let Ok((index, files)) = answers.recv_timeout(INTERVAL) {
            let files: Vec<(FileId, NamedFile)> = files;
            for (id, file) in files.into_iter().filter(|(_, file)| !file.is_in_place()) {
                shards[index].send(Command::FileMissed(id, file));
            }
        }
        INTERVAL
    })
    .map_err(StartError::thread)
}

/// Returns the mount point that `fstab` lists for a new data directory, if nothing is mounted there. Without the mount,
/// the directory would be created on the wrong disk and would look as if it belonged to a new broker. `mounts` has the
/// same format as `fstab`.
pub fn missing_mount<'a>(directory: &Path, fstab: &'a str, mounts: &str) -> Option<&'a Path> {
    fn mount_points(table: &str) -> impl Iterator<Item = &Path> {
        let lines = table.lines().filter(|line| !line.trim_start().starts_with('#'));
        lines.filter_map(|line| line.split_whitespace().nth(1)).map(Path::new)
    }
    let mut promised = mount_points(fstab).filter(|point| directory.starts_with(point));
    promised.find(|point| point.parent().is_some() && mount_points(mounts).all(|it| it != *point))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_below_an_unmounted_disk_is_recognized() {
        let fstab =
            "UUID=1 / ext4 defaults 0 1\n# /dev/sdc /srv xfs\n/dev/sdb /mnt/fast/ xfs nofail 0 2\n";
        let missing = |directory, mounts| missing_mount(Path::new(directory), fstab, mounts);
        assert_eq!(missing("/mnt/fast/corelog", ""), Some(Path::new("/mnt/fast")));
        assert_eq!(missing("/mnt/fast/corelog", "/dev/sdb /mnt/fast xfs rw 0 0"), None);
        assert_eq!(missing("/mnt/faster", ""), None);
        assert_eq!(missing("/srv/corelog", ""), None);
    }

    #[test]
    fn unreadable_directory_is_named_and_no_thread_limit_is_blamed() {
        let directories = Directories(vec![Some("/dev/null/data".into())]);
        let started = start(&directories, Vec::new());
        let error = started.map(drop).expect_err("no directory").to_string();
        assert!(error.contains("/dev/null/data") && !error.contains("ulimit"), "{error}");
    }
}
