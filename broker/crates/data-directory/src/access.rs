//! Creates and locks a data directory.

use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};

use crate::{StartError, identity};

/// The file that holds a local cluster's id. It is stored next to the brokers' folders.
pub const LOCAL_CLUSTER_FILE: &str = "cluster.id";

/// Creates a data directory if it does not exist, and returns its absolute path.
pub fn make_directory(path: &Path) -> Result<PathBuf, StartError> {
    identity::make_private_folder(path)
        .and_then(|()| path.canonicalize())
        .map_err(|error| StartError::directory(path, "make data directory", error))
}

/// Locks a data directory until the returned file is dropped. The kernel releases the lock when the process exits, even
/// if the process is killed. Rejects a local cluster's folder, which would look like an empty broker.
pub fn lock(path: &PathBuf) -> Result<File, StartError> {
    if path.join(LOCAL_CLUSTER_FILE).exists() && !path.join(identity::FILE).exists() {
        return Err(StartError::DirectoryOfLocalCluster { path: path.clone() });
    }
    let fail = |error| StartError::directory(path, "lock data directory", error);
    let directory = File::open(path).map_err(fail)?;
    match directory.try_lock() {
        Ok(()) => Ok(directory),
        Err(TryLockError::WouldBlock) => Err(StartError::DirectoryInUse { path: path.clone() }),
        Err(TryLockError::Error(error)) => Err(fail(error)),
    }
}
