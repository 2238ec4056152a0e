//! Runs one lane's log without a broker, using blocking file I/O. The log recovers and appends just as a single-replica
//! lane does at startup, so `corelogd recover` does not need its own code for writing the log format.

use std::collections::VecDeque;
use std::path::Path;

use corelog_base::io::disk::{DiskRequest, OpId};
use corelog_base::io::memory::{Memory, Piece};
use corelog_base::io::random::Random;
use corelog_base::io::time::{Monotonic, Nanos, Now, Wall};
use corelog_log::{
    AppendError, Body, Io, Log, LogConfig, LogEvent, LogFailure, NewEntry, OpIds, PartitionBounds,
    Read, ReplayConfig, ReplayError, Retention,
};
use corelog_protocol::entry::{Entries, EntryHeader, EntryKind};
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::secret::Secret;
use corelog_restore::{HeapMemory, LaneJumps, NewBatch};

use crate::offline::OfflineDisk;
use crate::random_u128;

const READ_BYTES: u32 = 1 << 20;
/// If the log waits this long with no request outstanding, it is considered stuck. The log's clock advances only during
/// such waits.
const WAIT_MAX: Nanos = Nanos::from_secs(60);

#[derive(Debug, thiserror::Error)]
pub enum OfflineError {
    #[error("it has lost a file, which `corelogd inspect` names")]
    LostFile,
    #[error("its files are unreadable")]
    Unreadable,
    #[error("its disk is full, or cannot be written")]
    Unwritable,
}

pub struct OfflineLog {
    log: Log,
    now: Now,
    memory: HeapMemory,
    requests: VecDeque<(OpId, DiskRequest)>,
    ops: OpIds,
    disk: OfflineDisk,
}

impl OfflineLog {
    /// Replays the directory's redo journals, and recovers the log. No records are removed while the log is open.
    pub fn open(directory: &Path, config: LogConfig, wall: Wall) -> Result<Self, OfflineError> {
        let mut disk = OfflineDisk::new(directory);
        let LogConfig { directory, incarnation, accepts_lost_files, .. } = config;
        disk.replay(ReplayConfig { directory, incarnation, accepts_lost_files }).map_err(
            |error| match error {
                ReplayError::Disk(_) => OfflineError::Unwritable,
                ReplayError::Unreadable { .. } => OfflineError::LostFile,
            },
        )?;

        let mut own = Self {
            log: Log::new(
                config,
                Random::new(random_u128() as u64),
                Secret::new(corelog_keys::random_bytes()),
            ),
            now: Now { monotonic: Monotonic(0), wall },
            memory: HeapMemory::default(),
            requests: VecDeque::new(),
            ops: OpIds::default(),
            disk,
        };
        own.log.pause_cleaning(true);
        own.log.hold_own_appends(true);
        own.call(Log::start);
        while !matches!(own.next_event()?, LogEvent::Recovered(_)) {}
        Ok(own)
    }

    /// Adds the partition if the log lacks it. Returns `None` if the log knows that the partition was deleted.
    pub fn open_partition(&mut self, partition: PartitionId) -> Option<PartitionBounds> {
        self.log.open_partition(partition, Retention::default());
        self.log.partition(partition)
    }

    /// Visits a partition's intact batches. The partition must have no batches in the bucket.
    pub fn replay(
        &mut self,
        partition: PartitionId,
        mut visit: impl FnMut(&EntryHeader, &[u8]),
    ) -> Result<(), OfflineError> {
        let bounds = self.log.partition(partition).unwrap_or_default();
        let mut next = bounds.log_start;
        while next < bounds.next_offset {
            let from = next;
            let (answer, pieces) = self.read(partition, from)?;
            if let Read::Corrupt { to, .. } | Read::MarkedLost { to, .. } = answer {
                next = to;
            }
            for piece in pieces {
                for (header, body) in Entries::new(self.memory.piece(piece)).map_while(Result::ok) {
                    visit(&header, body);
                    next = header.next_offset();
                }
                self.memory.release(piece.slot);
            }
            if next <= from {
                return Err(OfflineError::Unreadable);
            }
        }
        Ok(())
    }

    fn read(
        &mut self,
        partition: PartitionId,
        from: Offset,
    ) -> Result<(Read, Vec<Piece>), OfflineError> {
        let mut pieces = Vec::new();
        let answer =
            self.call(|log, io| log.read(io, (partition, 0), from, READ_BYTES, &mut pieces));
        if !matches!(answer, Read::Waiting(_)) {
            return Ok((answer, pieces));
        }
        loop {
            if let LogEvent::ReadDone { answer, pieces, .. } = self.next_event()? {
                return Ok((answer, pieces));
            }
        }
    }

    /// Appends the batches, makes them durable, and closes the files.
    pub fn finish(mut self, batches: &[NewBatch]) -> Result<(), OfflineError> {
        for batch in batches {
            self.append(batch)?;
        }
        self.call(Log::stop);
        while !matches!(self.next_event()?, LogEvent::Stopped) {}
        Ok(())
    }

    pub fn recovered_append_time(&self) -> Wall {
        self.log.recovered_append_time()
    }

    pub fn append_jumps(&mut self, jumps: &LaneJumps) -> Result<(), OfflineError> {
        jumps.batches().try_for_each(|batch| self.append(&batch))?;
        while !self.call(|log, io| log.list_jumps(io, &jumps.ranges)) {
            self.next_event()?;
        }
        Ok(())
    }

    fn append(&mut self, batch: &NewBatch) -> Result<(), OfflineError> {
        self.open_partition(batch.partition);
        let entry = NewEntry {
            kind: EntryKind::Batch.to_wire(),
            partition: batch.partition,
            partition_at: 0,
            record_count: batch.offsets,
            body: Body::Bytes(&batch.body),
            crc_checked: false,
            producer: None,
            awaited: true,
        };
        loop {
            match self.call(|log, io| log.append(io, entry)) {
                // The lane may know of a deletion that the surviving metadata lacks.
                Ok(_) | Err(AppendError::UnknownPartition) => return Ok(()),
                Err(AppendError::Busy) => _ = self.next_event()?,
                Err(_) => return Err(OfflineError::Unwritable),
            }
        }
    }

    fn call<T>(&mut self, call: impl FnOnce(&mut Log, &mut Io<'_>) -> T) -> T {
        let Self { log, now, memory, requests, ops, .. } = self;
        call(log, &mut Io { now: *now, memory, disk_queue: requests, ops })
    }

    /// Executes the log's I/O requests until it produces an event.
    fn next_event(&mut self) -> Result<LogEvent, OfflineError> {
        let deadline = self.now.monotonic + WAIT_MAX;
        loop {
            match self.log.poll_event() {
                Some(LogEvent::Failed(LogFailure::LostFile)) => return Err(OfflineError::LostFile),
                Some(LogEvent::Failed(LogFailure::Recovery | LogFailure::NewerFormat)) => {
                    return Err(OfflineError::Unreadable);
                }
                Some(LogEvent::Failed(_)) => return Err(OfflineError::Unwritable),
                Some(event) => return Ok(event),
                None => {}
            }

            if let Some((op, request)) = self.requests.pop_front() {
                let done = self.disk.execute(request, &mut self.memory);
                self.call(|log, io| log.on_disk(io, op, done));
            } else if self.log.wants_turn(false) {
                self.call(|log, io| log.on_turn(io, None));
            } else if self.now.monotonic < deadline {
                self.now.monotonic = self.now.monotonic + Nanos::from_millis(1);
                self.now.wall.0 += 1;
                self.call(Log::on_wake);
            } else {
                return Err(OfflineError::Unwritable);
            }
        }
    }
}
