//! Measures the raw device: the latency of small synced writes, one at a time, and sequential
//! bandwidth.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use corelog_tuning::probe::{Buffer, Job, Operation, Pattern, repeat};
use rustix::fs::{FallocateFlags, fallocate};

use super::{Options, Pinned, after_warm_up};
use crate::latency::Latencies;

/// Number of writes in flight while the bandwidth is measured.
pub const DEPTH: u64 = 4;

const SIZES: [usize; 3] = [64 << 10, 256 << 10, 1 << 20];
pub(super) const BLOCK: usize = 4096;

#[derive(Clone, Default)]
pub struct Device {
    /// Latency of writing and fsyncing one block.
    pub commit: Latencies,
    /// Pairs of write size and bandwidth, in bytes per second, measured with [`DEPTH`] writes in flight.
    pub bandwidth: Vec<(usize, f64)>,
}

fn file_in(folder: &Path) -> PathBuf {
    folder.join("baseline.data")
}

/// Creates the data file unless it exists. The file is zero-filled and fsynced, and its directory entry is durable, so
/// every later write is an overwrite, as in a preallocated segment.
pub fn prepare(folder: &Path, bytes: u64) -> io::Result<()> {
    let path = file_in(folder);
    if fs::metadata(&path).is_ok_and(|facts| facts.len() == bytes) {
        return Ok(());
    }
    let mut file = fs::OpenOptions::new().write(true).create(true).truncate(true).open(&path)?;
    let zeros = vec![0; 1 << 20];
    let mut left = bytes;
    while left > 0 {
        let count = left.min(zeros.len() as u64);
        file.write_all(&zeros[..count as usize])?;
        left -= count;
    }
    file.sync_all()?;
    File::open(folder)?.sync_all()
}

/// Prepares the data file, and opens it.
pub(super) fn open(folder: &Path, bytes: u64) -> Result<File> {
    let path = file_in(folder);
    prepare(folder, bytes).with_context(|| format!("cannot fill {}", path.display()))?;
    let file = open_direct(&path)?;
    // Drop the file from the page cache, because a direct write is slower if it must first evict the pages that it
    // overwrites.
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
    Ok(file)
}

fn open_direct(path: &Path) -> Result<File> {
    let file = File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .custom_flags(libc::O_DIRECT)
        .open(path);
    file.with_context(|| format!("cannot open {} for direct I/O", path.display()))
}

pub fn run(folder: &Path, options: &Options) -> Result<Device> {
    let file = open(folder, options.file_bytes)?;
    let options = *options;
    let thread = Pinned::start(options.cores.broker, move || {
        let commit = commits(&file, &options)?;
        let mut bandwidth = Vec::new();
        for bytes in SIZES {
            bandwidth.push((bytes, sequential(&file, bytes, &options)?));
        }
        Ok(Device { commit, bandwidth })
    });
    thread.join()
}

/// Fills a new file of `file_bytes` using the largest write size, and fsyncs it. Returns the rate in bytes per second.
/// The measured time includes the fsync.
///
/// The file's space is allocated but not zero-filled, like that of a new segment under heavy load.
pub fn new_file_rate(folder: &Path, file_bytes: u64, options: &Options) -> Result<f64> {
    const BYTES: usize = SIZES[SIZES.len() - 1];
    let path = folder.join("new.data");
    let file = open_direct(&path)?;
    fallocate(&file, FallocateFlags::empty(), 0, file_bytes)?;

    let backend = options.backend;
    let thread = Pinned::start(options.cores.broker, move || {
        let start = Instant::now();
        let written =
            writes(Pattern::Once, BYTES).run(backend, &file, file_bytes, Duration::MAX)?.bytes;
        file.sync_data()?;
        Ok(written as f64 / start.elapsed().as_secs_f64())
    });
    let rate = thread.join();
    fs::remove_file(path)?;
    rate
}

fn commits(file: &File, options: &Options) -> Result<Latencies> {
    let buffer = Buffer::new(BLOCK);
    let mut position = 0;
    let mut commit = || {
        file.write_all_at(&buffer, position)?;
        position = (position + BLOCK as u64) % options.file_bytes;
        file.sync_data()
    };
    after_warm_up(options.span, |time| repeat(time, &mut commit))
}

fn sequential(file: &File, bytes: usize, options: &Options) -> Result<f64> {
    let job = writes(Pattern::Cyclic, bytes);
    let outcome = job.run(options.backend, file, options.file_bytes, options.span.measured)?;
    file.sync_data()?;
    Ok(outcome.bytes_per_second as f64)
}

fn writes(pattern: Pattern, bytes: usize) -> Job {
    Job { operation: Operation::Write, pattern, bytes: bytes as u64, depth: DEPTH }
}
