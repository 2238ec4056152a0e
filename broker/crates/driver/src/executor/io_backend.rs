//! Chooses between io_uring and threads, and starts the executors of all shards on the same backend.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Once;

use corelog_data_directory::{StartError, identity};
use corelog_runtime::IoBackend;
use corelog_tuning::{Finding, Topic, check_io_uring};

use super::shard_thread::IdleExecutor;
use crate::config::{Config, IoChoice};

/// The backend that `runtime.io` resolves to on this host.
#[derive(Clone, Debug)]
pub enum ChosenIo {
    AsConfigured(IoBackend),
    /// The broker has fallen back to threads, because the host does not allow io_uring.
    Fallback(Finding),
}

impl ChosenIo {
    /// # Errors
    /// If the setting requires io_uring but the host does not allow it.
    pub fn new(choice: IoChoice) -> Result<Self, StartError> {
        // Do not even probe, because a seccomp filter may kill the process for any io_uring call.
        if choice == IoChoice::Threads {
            return Ok(Self::AsConfigured(IoBackend::Threads));
        }
        match check_io_uring() {
            Ok(()) => Ok(Self::AsConfigured(IoBackend::IoUring)),
            Err(finding) => Self::fall_back(choice, finding),
        }
    }

    /// Falls back to threads if glommio cannot use one of these data directories.
    pub(crate) fn for_directories(
        self,
        choice: IoChoice,
        directories: &[PathBuf],
    ) -> Result<Self, StartError> {
        match directories.iter().find_map(|directory| obstacle_to_io_uring(directory)) {
            Some(sentence) if self.backend() == IoBackend::IoUring => {
                Self::fall_back(choice, Finding { topic: Topic::IoUring, refusal: true, sentence })
            }
            _ => Ok(self),
        }
    }

    fn fall_back(choice: IoChoice, finding: Finding) -> Result<Self, StartError> {
        if choice == IoChoice::Auto {
            return Ok(Self::Fallback(finding));
        }
        let Finding { topic, sentence, .. } = finding;
        let sentence = format!("{sentence} To run without io_uring, set `runtime.io` to \"auto\".");
        Err(StartError::Host { reason: crate::process::start::reason_of(topic), sentence })
    }

    pub fn backend(&self) -> IoBackend {
        match self {
            Self::AsConfigured(backend) => *backend,
            Self::Fallback(_) => IoBackend::Threads,
        }
    }

    /// After a fallback, returns a message that states the reason and explains how to enable io_uring.
    pub fn warning(&self) -> Option<String> {
        let Self::Fallback(Finding { sentence, .. }) = self else { return None };
        Some(format!("I/O runs on threads, which is just as durable but slower. {sentence}"))
    }

    /// Starts one executor for each entry of `cores`. Also returns the backend that they use, because the driver may
    /// still fall back to threads while starting them.
    pub(crate) fn start_executors(
        &self,
        config: &Config,
        cores: &[Option<usize>],
    ) -> Result<(IoBackend, Vec<IdleExecutor>), StartError> {
        // Warn only once per process, because a local cluster runs several brokers in one process.
        static WARNED: Once = Once::new();
        if let Some(warning) = self.warning() {
            WARNED.call_once(|| tracing::warn!("{warning}"));
            if config.runtime.spin_us > 0 {
                tracing::warn!("`runtime.spin_us` has no effect without io_uring");
            }
        }

        let backend = self.backend();
        match IdleExecutor::start_all(cores, backend, config) {
            Ok(executors) => Ok((backend, executors)),
            // The rings of all of a user's processes count against one locked-memory limit, so only an actual attempt
            // shows whether this broker's rings fit.
            Err(error) if backend == IoBackend::IoUring => {
                let finding = Finding::of_io_uring_error(&error);
                Self::fall_back(config.runtime.io, finding)?.start_executors(config, cores)
            }
            Err(error) => Err(StartError::Runtime {
                sentence: format!(
                    "An executor cannot start ({error}): see `corelog-tune inspect`."
                ),
            }),
        }
    }
}

/// Why glommio 0.9 cannot use this data directory, and what to do about it.
fn obstacle_to_io_uring(directory: &Path) -> Option<String> {
    let device_of = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
    let device = device_of(directory)?;

    // glommio takes the device with the same major number and the minor number 0 for the disk, and panics if that device
    // is a partition. NVMe disks share their major number with the partitions of other devices.
    if Path::new(&format!("/sys/dev/block/{}:0/partition", libc::major(device))).exists() {
        return Some(format!(
            "The io_uring backend cannot open files in {}, because the first block device with that disk's major number \
             is a partition: put the file system on an LVM volume.",
            directory.display()
        ));
    }

    // glommio misjudges a device unless the first file that it opens there has contents. The shards take care of that only
    // for the device of the data directory itself.
    let mut folders = identity::FOLDERS.iter().map(|name| directory.join(name));
    let elsewhere =
        folders.find(|folder| device_of(folder).is_some_and(|other| other != device))?;
    Some(format!(
        "The io_uring backend needs {} on the same file system as its data directory: move it there.",
        elsewhere.display()
    ))
}
