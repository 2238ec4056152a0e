//! Measures the data directories for the shards. Free space is measured every few seconds, and the total file size as
//! often as is possible at low cost.

use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, io};

use corelog_shard::event::DirectoryMeasure;

use super::directories::Directories;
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
    let mut walk_at = Instant::now();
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
            match fs::read_dir("/proc/self/fd") {
                Ok(descriptors) => on_file_count(descriptors.count() as u64),
                Err(error) if error.raw_os_error() == Some(libc::EMFILE) => on_file_count(u64::MAX),
                Err(_) => {}
            }
            walk_at = began + began.elapsed() * WALK_SHARE;
        }
        shards.iter().for_each(|shard| shard.send(Command::SpaceMeasured(measures.clone())));
        INTERVAL
    };
    PeriodicThread::start("corelog-space", measure(), measure)
}

/// The total size of all files under a folder. Files and folders that cannot be read, for example because they have just
/// vanished, count as empty.
fn file_bytes(folder: &Path) -> io::Result<u64> {
    let size = |entry: fs::DirEntry| match entry.metadata()? {
        found if found.is_dir() => file_bytes(&entry.path()),
        found => Ok(found.len()),
    };
    Ok(fs::read_dir(folder)?.flatten().flat_map(size).sum())
}
