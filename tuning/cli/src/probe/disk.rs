//! Measures a data directory's disk. The test files are unnamed, so they disappear no matter how the program exits.

use std::fs::File;
use std::io;
use std::path::Path;

use corelog_tuning::probe::{Job, Operation, Pattern};
use corelog_tuning::{IoBackend, pin_thread};
use rustix::fs::{FallocateFlags, OFlags};

use super::Schedule;
use crate::capacity::FileState::{Growing, Reserved, Written};
use crate::capacity::FlushMethod::{Dsync, Fdatasync};
use crate::capacity::{
    BLOCK_BYTES, COMMIT_BYTES_MAX, Commit, DEPTH_MAX, Disk, FileState, FlushMethod, IdleCommit,
    Latency,
};
use crate::text;

/// Steps in the schedule: the initial fill, five single jobs, the durable writes, and the durable writes after a pause.
pub const STEPS: u64 = 1 + 5 + 26 + 1;

/// Size of the file that is overwritten: one segment.
const WRITTEN_BYTES_MAX: u64 = 256 << 20;
const NEW_BYTES_MAX: u64 = 2 << 30;
/// Random reads or writes in flight.
const RANDOM_DEPTH: u64 = 32;

/// Runs the measurements on the first of `cores`. Durable writes after a pause are the exception: they are measured on
/// each core.
pub fn measure(
    backend: IoBackend,
    directory: &str,
    cores: &[usize],
    schedule: &Schedule,
) -> io::Result<Disk> {
    let path = Path::new(directory);
    // At most two test files exist at a time. Limiting each to a quarter of the free space leaves half of that space
    // unused.
    let room = (corelog_tuning::free_bytes(path)? / 4).min(NEW_BYTES_MAX);
    let file = create(path, Reserved, room.min(WRITTEN_BYTES_MAX))?;
    let large = Job {
        operation: Operation::Write,
        pattern: Pattern::Cyclic,
        bytes: COMMIT_BYTES_MAX,
        depth: DEPTH_MAX,
    };
    let random = Job { pattern: Pattern::Random, bytes: BLOCK_BYTES, depth: RANDOM_DEPTH, ..large };
    let small = Job { operation: Operation::WriteAndSync, bytes: BLOCK_BYTES, depth: 1, ..large };
    pin_thread(&cores[..1])?;
    let fill = Job { pattern: Pattern::Once, ..large };
    let time = schedule.step("filling a file", 2.0);
    let range = fill.run(backend, &file, room.min(WRITTEN_BYTES_MAX), time)?.bytes;
    file.sync_all()?;

    let time = schedule.step("durable writes after a pause", 4.0) / cores.len() as u32;
    let mut idle_commits = Vec::new();
    for &core in cores {
        // io_uring's fsync workers belong to a thread, so use a new thread for each core.
        let paced = || Job { pattern: Pattern::Paced, ..small }.run(backend, &file, range, time);
        idle_commits.push(IdleCommit {
            core,
            latency: Latency::of(super::on_core(core, paced)?.latencies),
        });
    }
    let run = |name, job: Job| {
        let outcome = job.run(backend, &file, range, schedule.step(name, 1.0))?;
        file.sync_all().map(|()| outcome)
    };
    let reading = |job| Job { operation: Operation::Read, ..job };
    let mut disk = Disk {
        directory: directory.to_owned(),
        flush: Latency::of(run("flushes", small)?.flushes),
        write_bytes_per_second: run("sequential writes", large)?.bytes_per_second,
        read_bytes_per_second: run("sequential reads", reading(large))?.bytes_per_second,
        random_reads_per_second: run("random reads", reading(random))?.bytes_per_second
            / BLOCK_BYTES,
        random_writes_per_second: run("random writes", random)?.bytes_per_second / BLOCK_BYTES,
        commits: Vec::new(),
        idle_commits,
    };
    for (state, bytes, depth, method) in commit_shapes() {
        // The disk estimate is based on this write pattern, so it gets more time.
        let seconds = if (state, bytes, depth) == (Reserved, COMMIT_BYTES_MAX, DEPTH_MAX) {
            3.0
        } else {
            0.5
        };
        let time = schedule.step(&format!("durable writes of {}", text::bytes(bytes)), seconds);
        let operation =
            if method == Dsync { Operation::WriteDsync } else { Operation::WriteAndSync };
        let job = Job { operation, bytes, depth, ..large };
        let outcome = match state {
            Written => job.run(backend, &file, range, time)?,
            _ => {
                let file = create(path, state, room)?;
                Job { pattern: Pattern::Once, ..job }.run(backend, &file, room, time)?
            }
        };
        let (latency, bytes_per_second) =
            (Latency::of(outcome.latencies), outcome.bytes_per_second);
        disk.commits.push(Commit { method, state, bytes, depth, bytes_per_second, latency });
    }
    Ok(disk)
}

/// Returns the write patterns to measure. Both fsync methods for a pattern are listed consecutively, so that both are
/// measured with the disk in the same condition.
fn commit_shapes() -> Vec<(FileState, u64, u64, FlushMethod)> {
    let mut shapes = Vec::new();
    for bytes in [BLOCK_BYTES, 64 << 10, COMMIT_BYTES_MAX] {
        for (state, depth) in
            [(Written, 1), (Written, DEPTH_MAX), (Reserved, 1), (Reserved, DEPTH_MAX), (Growing, 1)]
        {
            if state != Growing || bytes == BLOCK_BYTES {
                shapes.extend([Fdatasync, Dsync].map(|method| (state, bytes, depth, method)));
            }
        }
    }
    shapes
}

fn create(directory: &Path, state: FileState, bytes: u64) -> io::Result<File> {
    let file = tempfile::tempfile_in(directory)?;
    rustix::fs::fcntl_setfl(&file, OFlags::DIRECT)?;
    if state == Reserved {
        rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, bytes)?;
    }
    file.sync_all()?;
    Ok(file)
}
