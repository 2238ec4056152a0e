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

/// Reports the measurements to all shards now, and then periodically from a thread.
pub fn start(
    directories: Directories,
    shards: Vec<ShardHandle>,
    on_file_count: impl Fn(u64) + Send + 'static,
) -> io::Result<PeriodicThread> {
    let mut measures = vec![DirectoryMeasure::default(); usize::from(directories.count())];
    let mut walk_at = Instant::now();
    let mut measure = move || {
        let (began, mut files) = (Instant::now(), 0);
        for (id, path) in directories.iter() {
            let measure = &mut measures[usize::from(id.0)];
            measure.free_bytes = corelog_tuning::free_bytes(path).unwrap_or(0);
            if began >= walk_at {
                measure.file_bytes = file_bytes(path, &mut files);
            }
        }
        if began >= walk_at {
            walk_at = began + began.elapsed() * WALK_SHARE;
            on_file_count(files);
        }
        shards.iter().for_each(|shard| shard.send(Command::SpaceMeasured(measures.clone())));
        INTERVAL
    };
    PeriodicThread::start("corelog-space", measure(), measure)
}

/// The total size of all files under a folder. Also adds the file count to `files`. Files that vanish during the scan
/// count as empty.
fn file_bytes(folder: &Path, files: &mut u64) -> u64 {
    let size = |entry: fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => file_bytes(&entry.path(), files),
        Ok(found) => {
            *files += 1;
            found.len()
        }
        Err(_) => 0,
    };
    fs::read_dir(folder).into_iter().flatten().flatten().map(size).sum()
}
