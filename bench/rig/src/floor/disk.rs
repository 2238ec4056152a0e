//! The device alone, through the same runtime: small commits one at a time, and sequential bandwidth.

use std::collections::VecDeque;
use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Instant;

use corelog_runtime::{Buffer, DirectFile, OpenMode, spawn};

use super::Options;
use super::server::ExecutorThread;
use crate::latency::Latencies;

/// Writes in flight when the bandwidth is measured.
pub const DEPTH: usize = 4;

const SIZES: [usize; 3] = [64 << 10, 256 << 10, 1 << 20];
const BLOCK: usize = 4096;

#[derive(Clone, Default)]
pub struct Device {
    /// Write and flush of one block.
    pub commit: Latencies,
    /// Size of a write, and bytes per second with [`DEPTH`] writes in flight.
    pub bandwidth: Vec<(usize, f64)>,
}

fn file_in(folder: &Path) -> PathBuf {
    folder.join("floor.data")
}

/// Creates the data file unless it exists: zero-filled and flushed, with a durable directory entry. So every later
/// write overwrites, as in a segment that was prepared ahead.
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
    fs::File::open(folder)?.sync_all()?;
    // Opening it for direct I/O removes it from the page cache, which would slow down direct writes.
    fs::OpenOptions::new().read(true).custom_flags(libc::O_DIRECT).open(&path)?;
    Ok(())
}

/// Opens the file of [`prepare`].
pub async fn open(folder: &Path) -> io::Result<Rc<DirectFile>> {
    probe(folder).await?;
    Ok(Rc::new(DirectFile::open(&file_in(folder), OpenMode::default()).await?))
}

/// Writes and opens a file of one block, before any other file: see [`DirectFile::open`].
async fn probe(folder: &Path) -> io::Result<()> {
    let path = folder.join("probe");
    fs::write(&path, [0; BLOCK])?;
    fs::File::open(&path)?.sync_all()?;
    DirectFile::open(&path, OpenMode::default()).await?.close().await
}

pub fn run(folder: &Path, options: &Options) -> io::Result<Device> {
    prepare(folder, options.file_bytes)?;
    let folder = folder.to_owned();
    let options = *options;
    ExecutorThread::start(&options, async move || {
        let file = open(&folder).await?;
        let commit = commits(&file, &options).await?;
        let mut bandwidth = Vec::new();
        for bytes in SIZES {
            bandwidth.push((bytes, sequential(&file, bytes, &options).await?));
        }
        let file = Rc::try_unwrap(file).map_err(|_| io::Error::other("a write is lost"))?;
        file.close().await?;
        Ok(Device { commit, bandwidth })
    })?
    .join()
}

/// Fills a new file of `file_bytes` in the largest pieces, and flushes it. Returns bytes per second, with the flush.
///
/// The file's space is reserved and not zero-filled, like that of a new segment under a large load.
pub fn new_file_rate(folder: &Path, file_bytes: u64, options: &Options) -> io::Result<f64> {
    const BYTES: usize = SIZES[SIZES.len() - 1];
    let folder = folder.to_owned();
    ExecutorThread::start(options, async move || {
        probe(&folder).await?;
        let path = folder.join("new.data");
        let mode = OpenMode { create: Some(0o600), ..OpenMode::default() };
        let file = Rc::new(DirectFile::open(&path, mode).await?);
        file.allocate(file_bytes).await?;
        let start = Instant::now();
        let written = write_while(&file, BYTES, file_bytes, |bytes| bytes < file_bytes).await?;
        file.flush().await?;
        let rate = written as f64 / start.elapsed().as_secs_f64();
        let file = Rc::try_unwrap(file).map_err(|_| io::Error::other("a write is lost"))?;
        file.close().await?;
        fs::remove_file(path)?;
        Ok(rate)
    })?
    .join()
}

async fn commits(file: &DirectFile, options: &Options) -> io::Result<Latencies> {
    let mut latencies = Latencies::default();
    let mut buffer = Buffer::new(BLOCK);
    buffer.fill(7);
    let measure_from = Instant::now() + options.span.warm_up;
    let mut position = 0;
    loop {
        let start = Instant::now();
        if start >= measure_from + options.span.measured {
            return Ok(latencies);
        }
        file.write_at(buffer.prefix(BLOCK), position).await?;
        file.flush().await?;
        if start >= measure_from {
            latencies.record(start.elapsed());
        }
        position = (position + BLOCK as u64) % options.file_bytes;
    }
}

async fn sequential(file: &Rc<DirectFile>, bytes: usize, options: &Options) -> io::Result<f64> {
    let start = Instant::now();
    let is_wanted = |_| start.elapsed() < options.span.measured;
    let written = write_while(file, bytes, options.file_bytes, is_wanted).await?;
    let elapsed = start.elapsed();
    file.flush().await?;
    Ok(written as f64 / elapsed.as_secs_f64())
}

/// Writes pieces of `bytes` round the file, with [`DEPTH`] in flight. `is_wanted` gets the bytes that were ordered so
/// far. Returns the bytes that were written, when all writes are complete.
async fn write_while(
    file: &Rc<DirectFile>,
    bytes: usize,
    file_bytes: u64,
    is_wanted: impl Fn(u64) -> bool,
) -> io::Result<usize> {
    let mut buffer = Buffer::new(bytes);
    buffer.fill(7);
    let mut in_flight = VecDeque::new();
    let (mut ordered, mut written) = (0, 0);
    loop {
        while in_flight.len() < DEPTH && is_wanted(ordered) {
            let (file, buffer, position) =
                (file.clone(), buffer.prefix(bytes), ordered % file_bytes);
            let write = async move { file.write_at(buffer, position).await };
            in_flight.push_back(spawn(write));
            ordered += bytes as u64;
        }
        let Some(oldest) = in_flight.pop_front() else { return Ok(written) };
        written += oldest.await?;
    }
}
