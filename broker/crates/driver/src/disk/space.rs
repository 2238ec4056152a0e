//! Measures the data directories for the shards. Free space is measured every few seconds, and the total file size as
//! often as is possible at low cost.

use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, io};

use corelog_data_directory::directories::Directories;
use corelog_shard::event::DirectoryMeasure;

use crate::executor::command::{Command, ShardHandle};
use crate::process::periodic_thread::PeriodicThread;

const INTERVAL: Duration = Duration::from_secs(5);
/// Scanning all files may use at most 1/N of the elapsed time, where N is this value.
const WALK_SHARE: u32 = 200;

/// Reports the measurements to all shards now, and then periodically from a thread. `on_file_count` gets the number of
/// the process's descriptors.
pub fn start(
    directories: Directories,
    shards: Vec<ShardHandle>,
    on_file_count: impl Fn(u64) + Send + 'static,
) -> io::Result<PeriodicThread> {
    let mut measures = vec![DirectoryMeasure::default(); usize::from(directories.count())];
    let [mut walk_at, mut count_at] = [Instant::now(); 2];
    let mut measure = move || {
        let began = Instant::now();
        for (id, path) in directories.iter() {
            let measure = &mut measures[usize::from(id.0)];
            measure.free_bytes = corelog_tuning::free_bytes(path).unwrap_or(0);
            if began >= walk_at {
                measure.file_bytes = file_bytes(path).unwrap_or(measure.file_bytes);
            }
        }
        if began >= walk_at {
            walk_at = began + began.elapsed() * WALK_SHARE;
        }

        let began = Instant::now();
        if began >= count_at {
            match fs::read_dir("/proc/self/fd") {
                Ok(descriptors) => on_file_count(descriptors.count() as u64),
                Err(error) if error.raw_os_error() == Some(libc::EMFILE) => on_file_count(u64::MAX),
                Err(_) => {}
            }
            count_at = began + began.elapsed() * WALK_SHARE;
        }
        shards.iter().for_each(|shard| shard.send(Command::SpaceMeasured(measures.clone())));
        INTERVAL
    };
    PeriodicThread::start("corelog-space", measure(), measure)
}

/// The total size of all files under a folder. An entry that has just vanished, or that the broker may not read, such as
/// `lost+found`, counts as empty.
fn file_bytes(folder: &Path) -> io::Result<u64> {
    let size = |entry: fs::DirEntry| match entry.metadata()? {
        found if found.is_dir() => file_bytes(&entry.path()),
        found => Ok(found.len()),
    };
    let is_empty = |error: &io::Error| {
        matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied)
    };
    fs::read_dir(folder)?
        .flatten()
        .map(size)
        .filter(|size| !size.as_ref().is_err_and(is_empty))
        .sum()
}
