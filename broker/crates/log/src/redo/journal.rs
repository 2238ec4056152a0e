//! Writes one shard's redo journal in one data directory. The journal knows logs only by their owner numbers.
//!
//! ```text
//! Absent ─ Creating ─ Open: first wipe, then fragments ─ Closing ─ Closed
//! ```
//! During a turn the logs add their fragments, and [`RedoJournal::submit`] then writes them together. Only one write is in
//! flight, so the fragments that arrive in the meantime share the next one.

use corelog_base::io::disk::{DirectoryId, DiskDone, DiskError, DiskRequest, FileId};
use corelog_base::io::memory::{Memory, Piece};
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::ids::ShardId;
use corelog_protocol::secret::Secret;

use super::ring::Ring;
use super::wipe::Wiper;
use crate::format::journal::{Row, TableHeader, fragments_start, write_bytes};
use crate::format::name;
use crate::step::{Disk, DiskJob, Io, SegmentNonces, WriteTimes};

/// Time until the next attempt to create a journal for which the disk had no space.
const CREATE_RETRY: Nanos = Nanos::from_secs(5);
/// If no write follows one with fragments within this time, an empty write records that it is durable. A replay then
/// treats damage in it as corruption rather than a torn write.
const ATTEST_AFTER: Nanos = Nanos::from_millis(50);

#[derive(Clone, Copy, Debug)]
pub struct JournalConfig {
    pub directory: DirectoryId,
    pub shard: ShardId,
    /// The owner that is encoded in the journal's disk request ids ([`crate::OpIds`]).
    pub owner: u16,
    /// Size of the file: a multiple of the block size, from 64 KiB to `JOURNAL_BYTES_MAX`.
    pub bytes: u64,
    /// The journal is created only if it leaves at least this much free space.
    pub reserve_bytes: u64,
}

#[derive(Clone, Copy, Default, Debug)]
pub struct JournalCounters {
    pub writes: u64,
    /// Bytes written, including tables and padding.
    pub bytes: u64,
    /// Wipes after the first one.
    pub wipes: u64,
}

#[derive(Debug)]
enum State {
    Absent {
        retry_at: Monotonic,
    },
    Creating(DiskJob<Result<Option<FileId>, DiskError>>),
    Open(FileId, Option<WriteInFlight>),
    /// The file is being closed, and removed unless a log still needs it.
    Closing(DiskJob<()>),
    Closed,
}

/// Why a journal takes no more fragments.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    /// The file has lost its name or its contents, so that a replay would not find later fragments.
    Lost,
    /// The data directory has failed.
    Failed,
}

/// The write in flight.
#[derive(Clone, Copy, Debug)]
struct WriteInFlight {
    submitted_at: Monotonic,
    /// Set once the write has completed and its fsync is in flight.
    written_at: Option<Monotonic>,
}

/// The effect of a completed disk request.
#[derive(Clone, Copy, Debug)]
pub enum Completion {
    Nothing,
    /// The fragments of [`RedoJournal::owners`] are durable.
    Durable(WriteTimes),
    /// The journal cannot be written, so the data directory has failed.
    Failed,
}

/// The redo journal of one shard in one data directory. See the module documentation of `redo` for an overview.
#[derive(Debug)]
pub struct RedoJournal {
    config: JournalConfig,
    /// The secret that marks the journal's tables, and that the manifests refer to.
    id: u64,
    state: State,
    fault: Option<Fault>,
    ring: Ring,
    wiper: Wiper,
    /// The fragments for the next write. Each piece holds a reference to its slot.
    rows: Vec<Row>,
    pieces: Vec<Piece>,
    /// The logs with a fragment in the next write or, once that is submitted, in the write in flight.
    owners: Vec<u16>,
    attest_at: Monotonic,
    /// The next time at which a write group may be due for write-back.
    write_back_at: Monotonic,
    /// The journal starts no background write (a wipe or an empty write) before this time.
    held_until: Monotonic,
    counters: JournalCounters,
}

impl RedoJournal {
    /// Creates a journal without a file. `secret` and `salt` are the source of its id, as for a log's segment nonces.
    pub fn new(config: JournalConfig, secret: Secret, salt: u64) -> Self {
        let ring = Ring::new(config.bytes);
        Self {
            config,
            id: SegmentNonces::new(secret, salt).draw(),
            state: State::Absent { retry_at: Monotonic(0) },
            fault: None,
            wiper: Wiper::new(&ring),
            ring,
            rows: Vec::new(),
            pieces: Vec::new(),
            owners: Vec::new(),
            attest_at: Monotonic::NEVER,
            write_back_at: Monotonic::NEVER,
            held_until: Monotonic(0),
            counters: JournalCounters::default(),
        }
    }

    #[inline]
    pub fn directory(&self) -> DirectoryId {
        self.config.directory
    }

    pub fn counters(&self) -> JournalCounters {
        self.counters
    }

    /// Whether logs may use the journal. It is ready once its first wipe is durable.
    #[inline]
    pub fn is_ready(&self) -> bool {
        let is_first_wipe = self.wiper.is_wiping() && self.counters.wipes == 0;
        matches!(self.state, State::Open(..)) && !is_first_wipe && self.fault.is_none()
    }

    /// Whether a write is in flight, so that fragments have to wait.
    #[inline]
    pub fn is_writing(&self) -> bool {
        matches!(self.state, State::Open(_, Some(_)))
    }

    /// Whether the write in flight has completed, and is waiting for its fsync.
    #[inline]
    pub fn is_flushing(&self) -> bool {
        matches!(self.state, State::Open(_, Some(WriteInFlight { written_at: Some(_), .. })))
    }

    /// The time from which the journal needs a turn even if no log has a fragment.
    #[inline]
    pub fn due_at(&self) -> Monotonic {
        match self.state {
            _ if self.has_failed() => Monotonic::NEVER,
            State::Absent { retry_at } => retry_at,
            State::Open(_, None) => {
                self.background_write_at().min(self.write_back_at).max(self.held_until)
            }
            _ => Monotonic::NEVER,
        }
    }

    /// Delays the journal's background writes, to stay below the disk's IOPS limit.
    pub fn hold(&mut self, until: Monotonic) {
        self.held_until = until;
    }

    /// Overwrites all fragments from this time or before, as soon as possible.
    pub fn wipe(&mut self, through: Monotonic) {
        self.wiper.request(through);
    }

    /// Whether a wipe has yet to overwrite fragments from this time or before. Returns false for a journal that has
    /// failed, which the next startup removes.
    pub fn has_fragments_through(&self, time: Monotonic) -> bool {
        !self.has_failed()
            && self.wiper.has_fragments_through(time)
            && !is_planted(Bug::ErasureSkipsJournal)
    }

    /// Called when the data directory has failed. The journal writes nothing more.
    pub fn fail(&mut self) {
        self.fault = Some(Fault::Failed);
    }

    #[inline]
    fn has_failed(&self) -> bool {
        self.fault == Some(Fault::Failed)
    }

    pub(crate) fn mark_lost(&mut self) {
        self.fault.get_or_insert(Fault::Lost);
    }

    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    pub(crate) fn ring(&mut self) -> &mut Ring {
        &mut self.ring
    }

    pub(crate) fn owners(&self) -> &[u16] {
        &self.owners
    }

    pub(crate) fn has_fragments(&self) -> bool {
        !self.rows.is_empty()
    }

    pub(crate) fn set_write_back_at(&mut self, time: Monotonic) {
        self.write_back_at = time;
    }

    fn background_write_at(&self) -> Monotonic {
        // A full ring has to wait for a write-back.
        if self.ring.has_room() {
            self.attest_at.min(self.wiper.due_at())
        } else {
            Monotonic::NEVER
        }
    }

    /// Adds a fragment to the next write, and returns the position of that write. Returns `None` if there is no space.
    pub(crate) fn add(
        &mut self,
        memory: &mut dyn Memory,
        owner: u16,
        row: Row,
        bytes: Piece,
    ) -> Option<u64> {
        assert!(!self.is_writing(), "the write in flight still owns the list of logs");
        assert_eq!(
            row.fragment_bytes(),
            bytes.len as usize,
            "a replay finds a fragment by its row"
        );

        let content_bytes =
            write_bytes(self.rows.len() + 1, self.fragment_bytes() + bytes.len as usize);
        if !self.is_ready()
            || !self.ring.has_room()
            || content_bytes > self.ring.content_bytes_max()
        {
            return None;
        }
        if self.rows.is_empty() {
            self.owners.clear();
        }
        memory.retain(bytes.slot);
        self.rows.push(row);
        self.pieces.push(bytes);
        self.owners.push(owner);
        Some(self.ring.head())
    }

    fn fragment_bytes(&self) -> usize {
        self.pieces.iter().map(|piece| piece.len as usize).sum()
    }

    /// Submits the next write, if one is due. Creates the file first.
    pub(crate) fn submit(&mut self, io: &mut Io<'_>) {
        let now = io.now.monotonic;
        let config = self.config;
        match self.state {
            State::Absent { .. } => {
                let job =
                    DiskJob::start(io, config.owner, async move |disk| create(disk, config).await);
                self.state = State::Creating(job);
            }
            State::Open(file, None)
                if self.has_fragments() || self.background_write_at() <= now =>
            {
                self.write(io, file);
                self.state =
                    State::Open(file, Some(WriteInFlight { submitted_at: now, written_at: None }));
            }
            _ => {}
        }
    }

    fn write(&mut self, io: &mut Io<'_>, file: FileId) {
        if self.rows.is_empty() {
            self.owners.clear();
        }
        assert_eq!(self.pieces.len(), self.rows.len());
        assert_eq!(
            self.owners.len(),
            self.rows.len(),
            "exactly the logs in this write learn that it is durable"
        );
        assert!(
            self.rows.is_empty() || self.ring.head() >= self.ring.bytes(),
            "fragments follow the first wipe"
        );

        let begins_wipe = self.wiper.on_write(&self.ring, io.now.monotonic, self.has_fragments());
        self.counters.wipes += u64::from(begins_wipe);

        let content_bytes = match self.wiper.is_wiping() {
            true => self.ring.content_bytes_max(),
            false => write_bytes(self.rows.len(), self.fragment_bytes()),
        };
        let (position, oldest) = (self.ring.head(), self.ring.oldest());
        let bytes = self.ring.advance(content_bytes);
        let ring_bytes = self.ring.bytes();
        let header =
            TableHeader { journal_id: self.id, ring_bytes, position, oldest, bytes: bytes as u32 };
        assert!(header.offset() + bytes <= ring_bytes as usize, "a write never wraps around");
        assert!(
            header.end() <= oldest + ring_bytes,
            "a write spares the fragments that a replay needs"
        );

        let slot = io.memory.allocate(bytes);
        header.encode(&self.rows, &mut io.memory.bytes_mut(slot)[..bytes]);
        let mut offset = fragments_start(self.rows.len());
        for piece in self.pieces.drain(..) {
            io.memory.copy(piece, slot, offset);
            io.memory.release(piece.slot);
            offset += piece.len as usize;
        }
        assert!(
            offset + fragments_start(self.rows.len()) <= bytes,
            "the fragments end before the second table"
        );
        self.rows.clear();

        self.attest_at = Monotonic::NEVER;
        self.counters.writes += 1;
        self.counters.bytes += bytes as u64;
        let position = header.offset() as u64;
        io.disk(self.config.owner, DiskRequest::Write { file, position, slot, len: header.bytes });
    }

    /// Called when one of the journal's disk requests completes.
    pub(crate) fn on_done(&mut self, io: &mut Io<'_>, done: DiskDone) -> Completion {
        let now = io.now.monotonic;
        match &mut self.state {
            State::Creating(job) => match job.on_done(io, done) {
                None => {}
                Some(Ok(Some(file))) => self.state = State::Open(file, None),
                Some(Ok(None)) => self.state = State::Absent { retry_at: now + CREATE_RETRY },
                Some(Err(_)) => {
                    self.state = State::Closed;
                    return Completion::Failed;
                }
            },
            &mut State::Open(file, Some(flight)) => {
                return self.on_write_progress(io, file, flight, &done);
            }
            State::Closing(job) => {
                if job.on_done(io, done).is_some() {
                    self.state = State::Closed;
                }
            }
            State::Absent { .. } | State::Open(_, None) | State::Closed => {
                unreachable!("no request is in flight")
            }
        }
        Completion::Nothing
    }

    /// Called when the write in flight, or its fsync, completes.
    fn on_write_progress(
        &mut self,
        io: &mut Io<'_>,
        file: FileId,
        flight: WriteInFlight,
        done: &DiskDone,
    ) -> Completion {
        assert!(!self.has_fragments(), "no fragment is added during a write");

        let now = io.now.monotonic;
        self.state = State::Open(file, None);
        match (done, flight.written_at) {
            _ if self.has_failed() => Completion::Failed,
            // A copy-on-write file system may run out of space although the file was allocated. As long as no log uses
            // the journal, it can simply be given up.
            (DiskDone::Failed(DiskError::Full), _) if !self.is_ready() && self.fault.is_none() => {
                self.begin_closing(io, file, true);
                Completion::Nothing
            }
            (DiskDone::Failed(_), _) => Completion::Failed,
            // Nothing depends on the first wipe until it is complete, so one fsync at its end is enough.
            (_, None) if self.ring.head() < self.ring.bytes() => {
                assert!(self.owners.is_empty(), "a write with fragments always gets its fsync");
                Completion::Nothing
            }
            (_, None) => {
                // The driver skips this fsync if it has opened the file with `O_DSYNC`.
                io.disk(self.config.owner, DiskRequest::Flush { file });
                self.state =
                    State::Open(file, Some(WriteInFlight { written_at: Some(now), ..flight }));
                Completion::Nothing
            }
            (_, Some(written_at)) => {
                self.wiper.on_durable(&self.ring);
                if !self.owners.is_empty() {
                    self.attest_at = now + ATTEST_AFTER;
                }
                let submitted_at = flight.submitted_at;
                Completion::Durable(WriteTimes { submitted_at, written_at, durable_at: now })
            }
        }
    }

    /// Closes the file after all logs have stopped, and removes it unless `is_needed`. Returns true once that is done.
    pub(crate) fn close_file(&mut self, io: &mut Io<'_>, is_needed: bool) -> bool {
        match self.state {
            State::Absent { .. } => self.state = State::Closed,
            State::Open(file, None) => {
                self.begin_closing(io, file, !is_needed && !self.has_failed())
            }
            _ => {}
        }
        matches!(self.state, State::Closed)
    }

    fn begin_closing(&mut self, io: &mut Io<'_>, file: FileId, removes: bool) {
        let JournalConfig { directory, shard, owner, .. } = self.config;
        self.state = State::Closing(DiskJob::start(io, owner, async move |disk: Disk| {
            disk.close(file).await;
            // If the removal fails or is not durable, the next startup removes the file.
            if removes {
                _ = disk.remove(name::journal(directory, shard)).await;
            }
        }));
    }
}

/// Creates the file with a durable name. Returns `None` if the disk has no space for it.
async fn create(disk: Disk, config: JournalConfig) -> Result<Option<FileId>, DiskError> {
    let JournalConfig { directory, shard, bytes, reserve_bytes, .. } = config;
    // On a nearly full disk, segments need the space more.
    if disk.free_bytes(directory).await.unwrap_or(0) < reserve_bytes.saturating_add(4 * bytes) {
        return Ok(None);
    }
    let (folder, path) = (name::journals(directory), name::journal(directory, shard));
    let Some(file) = disk.replace(folder.clone(), path, bytes).await? else { return Ok(None) };
    if let Err(error) = disk.sync_folder(folder).await {
        disk.close(file).await;
        return Err(error);
    }
    Ok(Some(file))
}
