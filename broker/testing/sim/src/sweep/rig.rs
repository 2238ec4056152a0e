//! A test rig with one log, one disk and its own clock, which a test can drive to any state.
//!
//! The rig executes the log's I/O requests, either in submission order or in an order chosen by a seed, and records the
//! events that the log reports. It makes no decisions on the log's behalf. Like a shard, it replays the redo journal
//! before it starts the log. A test can add a new journal, and a second log that shares it.

use corelog_base::io::disk::{DirectoryId, DiskDone, DiskError, DiskRequest, OpId};
use corelog_base::io::memory::{Memory, Piece};
use corelog_base::io::random::Random;
use corelog_base::io::time::{Monotonic, Nanos, Now, Wall};
use corelog_log::{
    AppendError, Appended, Body, Disk, DiskJob, Io, JournalConfig, Log, LogConfig, LogEvent,
    LogFailure, LogSettings, Logs, NewEntry, OpIds, Read, ReadId, RecoveryReport, RedoJournal,
    ReplayConfig, ReplayError, ReplayReport, Retention, replay,
};
use corelog_protocol::entry::{ENTRY_HEADER_BYTES, EntryHeader, EntryKind};
use corelog_protocol::ids::{ClusterId, Incarnation, LaneId, Lsn, Offset, PartitionId, ShardId};
use corelog_protocol::secret::Secret;
use corelog_shard::effect::{Effect, Effects};
use corelog_testkit::SimMemory;

use crate::disk::{Fault, SimDisk};
use crate::sweep::Checked;

/// A disk that a rig can drive. Requests are in flight between `start` and `finish`.
pub trait Device {
    fn start(&mut self, op: OpId, request: DiskRequest, memory: &mut SimMemory);
    fn finish(&mut self, op: OpId, refused: Option<DiskError>, memory: &mut SimMemory) -> DiskDone;
    /// How many steps were recorded so far.
    fn steps(&self) -> usize;
}

impl Device for SimDisk {
    fn start(&mut self, op: OpId, request: DiskRequest, memory: &mut SimMemory) {
        SimDisk::start(self, 0, op, request, memory);
    }

    fn finish(&mut self, op: OpId, refused: Option<DiskError>, memory: &mut SimMemory) -> DiskDone {
        SimDisk::finish(self, 0, op, refused.map(Fault::Refuse), memory)
    }

    fn steps(&self) -> usize {
        self.trace().len()
    }
}

/// The kind of an I/O request, which affects the choice of the next completion.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RequestKind {
    Write,
    Flush,
    Other,
}

/// An entry as it was read or replayed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Seen {
    pub lsn: Lsn,
    pub epoch: u64,
    pub kind: EntryKind,
    pub partition: PartitionId,
    pub base_offset: Offset,
    pub record_count: u32,
    pub body: Vec<u8>,
}

/// The events that the log has reported since it was created.
#[derive(Default, Debug)]
pub struct Reported {
    pub replay: Option<Result<ReplayReport, ReplayError>>,
    pub recovered: Option<RecoveryReport>,
    /// For each `Durable` event, the number of disk steps recorded by then and the durable LSN.
    pub durable: Vec<(usize, Lsn)>,
    pub failed: Option<LogFailure>,
    pub stopped: bool,
    pub rooms: u64,
    pub rolls: u64,
    pub replayed: Vec<Seen>,
    reads: Vec<(ReadId, Read, Vec<Piece>)>,
}

/// An item in the result of reading a whole partition, in order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Found {
    Entry(Seen),
    /// Start inclusive, end exclusive.
    Corrupt(Offset, Offset),
}

impl Found {
    pub fn entry(&self) -> Option<&Seen> {
        if let Self::Entry(seen) = self { Some(seen) } else { None }
    }
}

pub struct Rig<D> {
    pub log: Log,
    journal: Option<Journaling>,
    replay: Option<DiskJob<Result<ReplayReport, ReplayError>>>,
    pub disk: D,
    pub memory: SimMemory,
    pub reported: Reported,
    pub now: Now,
    in_flight: Vec<(OpId, RequestKind)>,
    effects: Effects,
    ops: OpIds,
    /// If `None`, requests complete in submission order.
    shuffle: Option<Random>,
    /// The next request of this kind fails with an I/O error.
    pub refuse: Option<RequestKind>,
}

/// A redo journal, and another lane's log that uses it too.
struct Journaling {
    journal: RedoJournal,
    neighbour: Log,
}

struct BothLogs<'a>([&'a mut Log; 2]);

impl Logs for BothLogs<'_> {
    fn all(&self) -> impl Iterator<Item = &Log> {
        self.0.iter().map(|log| &**log)
    }

    fn get_mut(&mut self, owner: u16) -> &mut Log {
        self.0[usize::from(owner == NEIGHBOUR_OWNER)]
    }
}

const NEIGHBOUR_OWNER: u16 = 4;
const JOURNAL_OWNER: u16 = 5;
const REPLAY_OWNER: u16 = 6;
const NEIGHBOUR_PARTITION: PartitionId = PartitionId(99);

/// Number of iterations after which a log that is still busy counts as hung.
const ROUNDS_MAX: u32 = 20_000;

/// Segments of 64 KiB, bodies of up to 16 KiB, and write groups that do not linger for more entries.
pub fn small_config() -> LogConfig {
    LogConfig {
        segment_bytes: 64 << 10,
        segment_bytes_first: 64 << 10,
        body_bytes_max: 16 << 10,
        records_per_entry_max: 1 << 10,
        gather_bytes: 1,
        tail_cache_bytes: 64 << 10,
        ..LogConfig::new(
            &LogSettings::for_tests(),
            LaneId(1),
            DirectoryId(0),
            ClusterId(77),
            Incarnation(5),
            3,
        )
    }
}

impl<D: Device> Rig<D> {
    /// Creates a log and starts its recovery. No request has completed yet.
    pub fn boot(
        config: LogConfig,
        disk: D,
        seed: u64,
        wall_ms: i64,
        partitions: &[(PartitionId, Retention)],
    ) -> Self {
        let mut random = Random::new(seed);
        let memory = SimMemory::new(random.next_u64());
        let mut rig = Self {
            log: Log::new(config, random, Secret::new([3; 32])),
            journal: None,
            replay: None,
            disk,
            memory,
            reported: Reported::default(),
            now: Now { monotonic: Monotonic(1_000_000_000), wall: Wall(wall_ms) },
            in_flight: Vec::new(),
            effects: Effects::default(),
            ops: OpIds::default(),
            shuffle: None,
            refuse: None,
        };
        for (partition, retention) in partitions {
            rig.log.open_partition(*partition, *retention);
        }
        let LogConfig { directory, incarnation, accepts_lost_files, .. } = *rig.log.config();
        let config = ReplayConfig { directory, incarnation, accepts_lost_files };
        let job = async move |disk: Disk| replay(&disk, config).await;
        rig.replay = Some(rig.call(|_, io| DiskJob::start(io, REPLAY_OWNER, job)));
        rig
    }

    /// Creates a journal of this size and a second log, and runs until both are ready.
    pub fn add_journal(&mut self, bytes: u64, seed: u64) -> Checked<()> {
        let secret = Secret::new([4; 32]);
        let config =
            LogConfig { lane: LaneId(2), owner: NEIGHBOUR_OWNER, ..self.log.config().clone() };
        let directory = config.directory;
        let mut neighbour = Log::new(config, Random::new(seed), secret.clone());
        neighbour.open_partition(NEIGHBOUR_PARTITION, Retention::default());
        self.call(|_, io| neighbour.start(io));

        let config = JournalConfig {
            directory,
            shard: ShardId(0),
            owner: JOURNAL_OWNER,
            bytes,
            reserve_bytes: 0,
        };
        self.journal =
            Some(Journaling { journal: RedoJournal::new(config, secret, seed), neighbour });
        self.settle()
    }

    /// Appends a batch to the second log, unless that log is busy.
    pub fn append_to_neighbour(&mut self, body: &[u8]) {
        let entry = new_entry(EntryKind::Batch, NEIGHBOUR_PARTITION, 1, body);
        self.call_all(|_, shared, io| _ = shared.expect("a journal").neighbour.append(io, entry));
    }

    /// Makes requests complete in random order from now on.
    pub fn shuffle(&mut self, seed: u64) {
        self.shuffle = Some(Random::new(seed));
    }

    /// Runs recovery to completion.
    pub fn recover(&mut self) -> Checked<RecoveryReport> {
        self.run("recovery", |rig| rig.reported.recovered.is_some())?;
        Ok(self.reported.recovered.clone().expect("reported just now"))
    }

    /// Makes one call into the log, and executes its effects.
    pub fn call<R>(&mut self, call: impl FnOnce(&mut Log, &mut Io<'_>) -> R) -> R {
        self.call_all(|log, _, io| call(log, io))
    }

    fn call_all<R>(
        &mut self,
        call: impl FnOnce(&mut Log, Option<&mut Journaling>, &mut Io<'_>) -> R,
    ) -> R {
        let mut io = Io {
            now: self.now,
            memory: &mut self.memory,
            disk_queue: &mut self.effects,
            ops: &mut self.ops,
        };
        let result = call(&mut self.log, self.journal.as_mut(), &mut io);
        // Handle events first, because an acknowledgment may be sent before any of the effects is executed.
        self.listen();
        for effect in std::mem::take(&mut self.effects.list) {
            match effect {
                Effect::Disk { op, request } => {
                    let kind = match &request {
                        DiskRequest::Write { .. } => RequestKind::Write,
                        DiskRequest::Flush { .. } => RequestKind::Flush,
                        _ => RequestKind::Other,
                    };
                    // A replay writes parts of write groups.
                    if let DiskRequest::Write { slot, len, .. } = &request
                        && OpIds::owner(op) != REPLAY_OWNER
                    {
                        check_padding(&self.memory.bytes(*slot)[..*len as usize]);
                    }
                    self.disk.start(op, request, &mut self.memory);
                    self.in_flight.push((op, kind));
                }
                Effect::Turn | Effect::Wake { .. } => {}
                other => panic!("a log ordered {other:?}"),
            }
        }
        result
    }

    fn listen(&mut self) {
        while self.journal.as_mut().is_some_and(|shared| shared.neighbour.poll_event().is_some()) {}
        while let Some(event) = self.log.poll_event() {
            match event {
                LogEvent::Recovered(report) => self.reported.recovered = Some(report),
                LogEvent::Durable { through, .. } => {
                    let earlier = self.reported.durable.last().map(|(_, lsn)| *lsn);
                    assert!(earlier < Some(through), "durable {through} after {earlier:?}");
                    self.reported.durable.push((self.disk.steps(), through));
                }
                LogEvent::Failed(failure) => self.reported.failed = Some(failure),
                LogEvent::Stopped => self.reported.stopped = true,
                LogEvent::Room => self.reported.rooms += 1,
                LogEvent::Rolled { .. } => self.reported.rolls += 1,
                LogEvent::Replayed(replayed) => {
                    self.reported.replayed.push(Seen {
                        lsn: replayed.lsn,
                        epoch: replayed.epoch.0,
                        kind: EntryKind::from_wire(replayed.kind).expect("a known kind"),
                        partition: replayed.partition,
                        base_offset: Offset(0),
                        record_count: 0,
                        body: self.memory.piece(replayed.body).to_vec(),
                    });
                    self.memory.release(replayed.body.slot);
                }
                LogEvent::LaneReadDone { .. }
                | LogEvent::EntryMissing { .. }
                | LogEvent::Repaired { .. }
                | LogEvent::Unrepairable { .. } => unreachable!("there is no other replica"),
                LogEvent::ReadDone { read, answer, pieces } => {
                    self.reported.reads.push((read, answer, pieces));
                }
                LogEvent::LookupDone { .. }
                | LogEvent::Loaded(_)
                | LogEvent::ReadRoom
                | LogEvent::LogStartMoved
                | LogEvent::JobsAged(_)
                | LogEvent::Damaged { .. }
                | LogEvent::FileLost(_)
                | LogEvent::Resumed => {}
            }
        }
    }

    /// Makes progress by running a turn if the log wants one, or else completing a request, or else advancing the clock
    /// to the log's next deadline. Returns false if the log is not waiting for anything.
    pub fn round(&mut self) -> bool {
        let eager = self.shuffle.as_mut().is_some_and(|random| random.chance(1, 3));
        if self.wants_turn() && (!eager || self.in_flight.is_empty()) {
            self.turn();
        } else if !self.in_flight.is_empty() {
            self.complete_one();
        } else if let Some(deadline) = self.next_deadline() {
            self.pass(deadline - self.now.monotonic);
        } else {
            return false;
        }
        true
    }

    fn next_deadline(&self) -> Option<Monotonic> {
        let shared = self
            .journal
            .iter()
            .flat_map(|it| [Some(it.journal.due_at()), it.neighbour.next_deadline()]);
        shared
            .chain([self.log.next_deadline()])
            .flatten()
            .filter(|at| *at != Monotonic::NEVER)
            .min()
    }

    pub fn wants_turn(&self) -> bool {
        let Some(Journaling { journal, neighbour }) = &self.journal else {
            return self.log.wants_turn(false);
        };
        [&self.log, neighbour].iter().any(|log| log.wants_turn(journal.is_writing()))
            || journal.due_at() <= self.now.monotonic
    }

    /// Runs one turn, in which the logs and the journal submit their pending writes.
    pub fn turn(&mut self) {
        self.call_all(|log, shared, io| {
            let Some(Journaling { journal, neighbour }) = shared else {
                return log.on_turn(io, None);
            };
            neighbour.on_turn(io, Some(journal));
            log.on_turn(io, Some(journal));
            journal.finish_turn(io, &mut BothLogs([log, neighbour]));
        });
    }

    /// Completes the journal's requests, but no others, until the log has nothing more to do.
    pub fn settle_journal(&mut self) {
        loop {
            let request =
                self.in_flight.iter().position(|(op, _)| OpIds::owner(*op) == JOURNAL_OWNER);
            match request {
                Some(index) => self.complete(index),
                None if self.wants_turn() => self.turn(),
                None => return,
            }
        }
    }

    /// Completes one in-flight request, if there is one.
    pub fn complete_one(&mut self) -> bool {
        if self.in_flight.is_empty() {
            return false;
        }
        let chosen = match &mut self.shuffle {
            Some(random) => random.below(self.in_flight.len() as u64) as usize,
            None => 0,
        };
        self.complete(chosen);
        true
    }

    fn complete(&mut self, index: usize) {
        let (op, kind) = self.in_flight.remove(index);
        let refused = self.refuse.take_if(|refuse| *refuse == kind).map(|_| DiskError::Io);
        self.now.monotonic = self.now.monotonic + Nanos::from_micros(50);
        let done = self.disk.finish(op, refused, &mut self.memory);
        if OpIds::owner(op) == REPLAY_OWNER {
            return self.on_replay_done(done);
        }
        self.call_all(|log, shared, io| match (OpIds::owner(op), shared) {
            (NEIGHBOUR_OWNER, Some(shared)) => shared.neighbour.on_disk(io, op, done),
            (JOURNAL_OWNER, Some(Journaling { journal, neighbour })) => {
                if !journal.on_disk(io, done, &mut BothLogs([log, neighbour])) {
                    journal.fail();
                    log.fail();
                    neighbour.fail();
                }
            }
            _ => log.on_disk(io, op, done),
        });
    }

    fn on_replay_done(&mut self, done: DiskDone) {
        let mut job = self.replay.take().expect("a replay is running");
        self.reported.replay = self.call(|_, io| job.on_done(io, done));
        match self.reported.replay {
            None => self.replay = Some(job),
            Some(Ok(_)) => self.call(Log::start),
            Some(Err(_)) => self.call(|log, _| log.fail()),
        }
    }

    /// Advances time and wakes the log.
    pub fn pass(&mut self, length: Nanos) {
        self.now.monotonic = self.now.monotonic + length;
        self.now.wall.0 += length.as_millis() as i64;
        self.call_all(|log, shared, io| {
            log.on_wake(io);
            shared.into_iter().for_each(|shared| shared.neighbour.on_wake(io));
        });
    }

    /// Runs until `done` returns true. It is a violation if the log fails, stalls or never finishes.
    pub fn run(&mut self, what: &str, done: impl Fn(&Self) -> bool) -> Checked<()> {
        let failed_before = self.reported.failed;
        for _ in 0..ROUNDS_MAX {
            if done(self) {
                return Ok(());
            }
            if self.reported.failed != failed_before {
                return Err(format!("{what}: the log failed: {:?}", self.reported.failed));
            }
            if !self.round() {
                return Err(format!("{what}: the log waits for nothing"));
            }
        }
        Err(format!("{what}: no end after {ROUNDS_MAX} rounds"))
    }

    /// Runs until no request is in flight and no turn is due. The clock does not advance to deadlines.
    pub fn settle(&mut self) -> Checked<()> {
        for _ in 0..ROUNDS_MAX {
            if self.wants_turn() {
                self.turn();
            } else if !self.complete_one() {
                return Ok(());
            }
        }
        Err(format!("settling: no end after {ROUNDS_MAX} rounds"))
    }

    pub fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    pub fn durable_through(&self) -> Option<Lsn> {
        self.reported.durable.last().map(|(_, through)| *through)
    }

    pub fn append(
        &mut self,
        kind: EntryKind,
        partition: PartitionId,
        record_count: u32,
        body: &[u8],
    ) -> Result<Appended, AppendError> {
        let entry = new_entry(kind, partition, record_count, body);
        self.call(|log, io| log.append(io, entry))
    }

    /// Checks I3: a reader never sees data that is not yet durable, at any offset.
    pub fn check_visible(&mut self, partition: PartitionId) -> Checked<()> {
        let Some(bounds) = self.log.partition(partition) else { return Ok(()) };
        let newest = Offset(bounds.next_offset.0.saturating_sub(1)).max(bounds.log_start);
        for offset in [bounds.log_start, bounds.high_watermark, newest] {
            let (answer, bytes) = self.read(partition, offset, 64 << 10)?;
            if matches!(answer, Read::Ready { .. }) {
                let durable_end = self.log.durable_end();
                let read = entries(&bytes)?;
                if let Some(seen) = read.iter().find(|seen| seen.lsn >= durable_end) {
                    let lsn = seen.lsn;
                    return Err(format!("I3: LSN {lsn} is served, durable below {durable_end}"));
                }
            }
        }
        Ok(())
    }

    /// Shuts down cleanly, after which the pool must be empty.
    pub fn stop(&mut self) -> Checked<()> {
        self.call_all(|log, shared, io| {
            log.stop(io);
            shared.into_iter().for_each(|shared| shared.neighbour.stop(io));
        });
        self.run("a clean stop", |rig| rig.reported.stopped)?;
        self.settle()?;
        self.call_all(|log, shared, io| {
            shared.map(|it| it.journal.close(io, &BothLogs([log, &mut it.neighbour])))
        });
        self.settle()?;
        match self.memory.leaks().first() {
            Some(leak) => Err(format!("I12: after a clean stop {leak:?}")),
            None => Ok(()),
        }
    }

    /// Reads a partition from its log start offset to its high watermark.
    pub fn read_all(&mut self, partition: PartitionId) -> Checked<Vec<Found>> {
        let mut found = Vec::new();
        let Some(bounds) = self.log.partition(partition) else { return Ok(found) };
        let mut offset = bounds.log_start;
        while offset < bounds.high_watermark {
            let (answer, bytes) = self.read(partition, offset, 32 << 10)?;
            let before = offset;
            match answer {
                Read::Ready { .. } => {
                    for seen in entries(&bytes)? {
                        if seen.partition != partition || seen.base_offset > offset {
                            return Err(format!("{partition:?} at {offset}: read {seen:?}"));
                        }
                        offset = seen.base_offset.advance(u64::from(seen.record_count));
                        found.push(Found::Entry(seen));
                    }
                }
                Read::Corrupt { from, to } => {
                    if from > offset {
                        return Err(format!("{partition:?} at {offset}: corrupt only from {from}"));
                    }
                    found.push(Found::Corrupt(from.max(offset), to));
                    offset = to;
                }
                other => return Err(format!("{partition:?} at {offset} of {bounds:?}: {other:?}")),
            }
            if offset <= before {
                return Err(format!("{partition:?}: the read at {before} does not go on"));
            }
        }
        Ok(found)
    }

    /// Runs one read to completion, and returns its result with the bytes of its pieces.
    pub fn read(
        &mut self,
        partition: PartitionId,
        offset: Offset,
        bytes_max: u32,
    ) -> Checked<(Read, Vec<u8>)> {
        let mut pieces = Vec::new();
        let mut answer =
            self.call(|log, io| log.read(io, (partition, 0), offset, bytes_max, &mut pieces));
        if let Read::Waiting(id) = answer {
            self.run("a read", |rig| rig.reported.reads.iter().any(|(read, ..)| *read == id))?;
            let index = self.reported.reads.iter().position(|(read, ..)| *read == id);
            (_, answer, pieces) = self.reported.reads.remove(index.expect("reported just now"));
        }
        let bytes = self.memory.take_pieces(pieces);
        Ok((answer, bytes))
    }
}

fn new_entry(
    kind: EntryKind,
    partition: PartitionId,
    record_count: u32,
    body: &[u8],
) -> NewEntry<'_> {
    NewEntry {
        kind: kind.to_wire(),
        partition,
        partition_at: 0,
        record_count,
        body: Body::Bytes(body),
        crc_checked: true,
        producer: None,
        awaited: true,
    }
}

/// Checks that a write group is padded with zeros, because stale buffer contents must not reach the disk.
fn check_padding(bytes: &[u8]) {
    let Some((header, _)) = bytes.split_first_chunk::<64>() else { return };
    if header.starts_with(b"CRLC") {
        let length = u32::from_le_bytes([header[32], header[33], header[34], header[35]]);
        let padding = bytes.get(length as usize..).expect("a commit within its write");
        assert!(padding.iter().all(|byte| *byte == 0), "the padding of a commit is not zero");
    }
}

/// Parses the result of a read into entries, validating everything.
fn entries(mut bytes: &[u8]) -> Checked<Vec<Seen>> {
    let mut seen = Vec::new();
    if bytes.is_empty() {
        return Err("a read is ready with no bytes".into());
    }
    // `Entries` is not used here, because the log serves an entry whose padding is damaged: no checksum covers the
    // padding.
    while !bytes.is_empty() {
        let header = EntryHeader::decode(bytes).map_err(|error| format!("served: {error}"))?;
        let end = ENTRY_HEADER_BYTES + header.body_len as usize;
        let body = bytes.get(ENTRY_HEADER_BYTES..end).ok_or("served: half an entry")?;
        header.check_body(body).map_err(|error| format!("served: {error}"))?;
        seen.push(Seen {
            lsn: header.lsn,
            epoch: header.epoch.0,
            kind: header.kind,
            partition: header.partition,
            base_offset: header.base_offset,
            record_count: header.offsets,
            body: body.to_vec(),
        });
        bytes = bytes.get(header.entry_bytes()..).ok_or("served: half an entry")?;
    }
    Ok(seen)
}
