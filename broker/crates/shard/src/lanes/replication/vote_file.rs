//! The file that stores a replica's vote. It is opened or created at startup. After that, each vote costs one write and
//! one fsync, alternating between the file's two blocks.
//!
//! A new file gets its final name only once it is durable, so a crash cannot leave a half-written file. If the file is
//! missing, no vote was ever stored. If it is unreadable, it is damaged and the replica does not know how it last
//! voted. The file is then replaced once the replica can safely vote again (`lost_vote.rs`).

use corelog_base::io::disk::{DirectoryId, DiskDone, DiskError, DiskPath, DiskRequest, FileId};
use corelog_base::io::memory::Slot;
use corelog_base::limits::BLOCK_BYTES;
use corelog_protocol::ids::{Incarnation, LaneId};
use corelog_replica::{VOTE_BYTES, Vote, VoteRecord};

use crate::Cx;
use crate::step::effect::Effect;

const FOLDER: &str = "votes";

/// The folder with the votes of all replicas in a data directory.
pub fn vote_folder(directory: DirectoryId) -> DiskPath {
    DiskPath { directory, relative: FOLDER.into() }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    New,
    Opening,
    Reading,
    /// Closing a file that cannot be read.
    ClosingUnreadable,
    /// There is no usable file. Waiting for a call to [`VoteFile::create`].
    None,
    /// The disk had no space for a new file. Waiting for a call to [`VoteFile::retry_creation`].
    AwaitingSpace,
    MakingFolder,
    /// Removing the remains of an earlier creation that was interrupted.
    RemovingLeftover,
    Creating,
    FillingNew,
    FlushingNew,
    Renaming,
    SyncingFolder,
    Idle,
    Writing,
    Flushing,
    Closing,
    Closed,
    Failed,
}

/// Result of a completed disk request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum VoteEvent {
    /// The file is not ready yet, or nothing has changed.
    None,
    /// The vote was read, or written into a new file.
    Loaded { vote: Vote },
    /// The vote given to [`VoteFile::store`] is durable.
    Stored { vote: Vote },
    /// There is no vote file.
    Missing,
    /// The file is partly or wholly unreadable, so the replica's last vote is unknown.
    Unreadable,
    /// The data directory has failed.
    Failed,
}

/// One replica's vote file, as a state machine. It submits disk requests and is notified when they complete.
#[derive(Debug)]
pub struct VoteFile {
    lane: LaneId,
    directory: DirectoryId,
    incarnation: Incarnation,
    owner: u16,
    file: Option<FileId>,
    slot: Option<Slot>,
    step: Step,
    is_retried: bool,
    stored: VoteRecord,
    in_flight: Option<VoteRecord>,
}

impl VoteFile {
    pub fn new(lane: LaneId, directory: DirectoryId, incarnation: Incarnation, owner: u16) -> Self {
        let stored = VoteRecord { number: 0, vote: Vote::default() };
        Self {
            lane,
            directory,
            incarnation,
            owner,
            file: None,
            slot: None,
            step: Step::New,
            is_retried: false,
            stored,
            in_flight: None,
        }
    }

    fn path(&self, suffix: &str) -> DiskPath {
        let path = format!("{FOLDER}/{}.{suffix}", self.lane).into();
        DiskPath { directory: self.directory, relative: path }
    }

    fn submit(&mut self, cx: &mut Cx<'_>, step: Step, request: DiskRequest) {
        self.step = step;
        let op = cx.ops.next(self.owner);
        cx.effects.push(Effect::Disk { op, request });
    }

    /// Opens the file. `on_done` then returns the vote, or reports that there is none.
    pub fn start(&mut self, cx: &mut Cx<'_>) {
        assert_eq!(self.step, Step::New);
        let file = cx.ops.next_file(self.owner);
        self.file = Some(file);
        let path = self.path("vote");
        self.submit(cx, Step::Opening, DiskRequest::Open { file, path });
    }

    /// Creates the file with this vote, or replaces an unreadable one.
    pub fn create(&mut self, cx: &mut Cx<'_>, vote: Vote) {
        assert_eq!(self.step, Step::None);
        self.file = Some(cx.ops.next_file(self.owner));
        self.stored = VoteRecord { number: 0, vote };
        let path = vote_folder(self.directory);
        self.submit(cx, Step::MakingFolder, DiskRequest::MakeFolder { path });
    }

    /// Closes a file whose vote is outdated. `on_done` then reports it as unreadable.
    pub fn discard(&mut self, cx: &mut Cx<'_>) {
        if let (Step::Idle, Some(file)) = (self.step, self.file) {
            self.submit(cx, Step::ClosingUnreadable, DiskRequest::Close { file });
        }
    }

    /// Retries creating the file if the disk was full. The replica does not participate until that succeeds.
    pub fn retry_creation(&mut self, cx: &mut Cx<'_>) {
        if self.step == Step::AwaitingSpace {
            self.step = Step::None;
            self.create(cx, self.stored.vote);
        }
    }

    fn read(&mut self, cx: &mut Cx<'_>, file: FileId) {
        let slot = *self.slot.get_or_insert_with(|| cx.memory.allocate(VOTE_BYTES));
        let request = DiskRequest::Read { file, position: 0, slot, len: VOTE_BYTES as u32 };
        self.submit(cx, Step::Reading, request);
    }

    /// Writes a vote. The previous write must have completed.
    pub fn store(&mut self, cx: &mut Cx<'_>, vote: Vote) {
        if matches!(self.step, Step::Failed | Step::Closing | Step::Closed) {
            // The file has failed or is closing. Dropping the vote is safe, because a vote is only promised once it is
            // stored.
            return;
        }
        assert_eq!(self.step, Step::Idle, "one vote at a time");
        let next = VoteRecord { number: self.stored.number + 1, vote };
        self.in_flight = Some(next);
        let slot = cx.memory.allocate(BLOCK_BYTES);
        next.encode(self.lane, self.incarnation, &mut cx.memory.bytes_mut(slot)[..BLOCK_BYTES]);
        let position = (next.block() * BLOCK_BYTES) as u64;
        self.write(cx, Step::Writing, slot, position, BLOCK_BYTES);
    }

    fn write(&mut self, cx: &mut Cx<'_>, step: Step, slot: Slot, position: u64, len: usize) {
        // The disk request owns the slot.
        let Some(file) = self.file else { return };
        self.submit(cx, step, DiskRequest::Write { file, position, slot, len: len as u32 });
    }

    /// Handles the completion of the in-flight disk request, and submits the next one.
    pub fn on_done(&mut self, cx: &mut Cx<'_>, done: DiskDone) -> VoteEvent {
        let Some(file) = self.file else { return VoteEvent::None };
        let error = match done {
            DiskDone::Failed(error) => Some(error),
            _ => None,
        };

        match (self.step, error) {
            // At startup, read the file.
            (Step::Opening, None) => self.read(cx, file),
            (Step::Opening, Some(DiskError::Missing)) => {
                self.step = Step::None;
                return VoteEvent::Missing;
            }
            (Step::Reading, Some(_)) if !self.is_retried => {
                self.is_retried = true;
                self.read(cx, file);
            }
            (Step::Reading, _) => {
                let Some(slot) = self.slot.take() else { return self.fail() };
                let bytes = &cx.memory.bytes(slot)[..VOTE_BYTES];
                let stored = VoteRecord::decode(self.lane, self.incarnation, bytes);
                cx.memory.release(slot);
                let Some(stored) = stored.filter(|_| error.is_none()) else {
                    self.submit(cx, Step::ClosingUnreadable, DiskRequest::Close { file });
                    return VoteEvent::None;
                };
                self.stored = stored;
                self.step = Step::Idle;
                return VoteEvent::Loaded { vote: stored.vote };
            }
            (Step::ClosingUnreadable, _) => {
                self.step = Step::None;
                return VoteEvent::Unreadable;
            }

            // A new file is written and fsynced under a temporary name, so that a crash leaves no half-written vote.
            (Step::MakingFolder, None) => {
                let path = self.path("new");
                self.submit(cx, Step::RemovingLeftover, DiskRequest::Remove { path });
            }
            (Step::RemovingLeftover, None) => {
                let path = self.path("new");
                let request = DiskRequest::Create { file, path, bytes: VOTE_BYTES as u64 };
                self.submit(cx, Step::Creating, request);
            }
            (Step::MakingFolder | Step::Creating, Some(DiskError::Full)) => {
                self.step = Step::AwaitingSpace;
            }
            (Step::Creating, None) => {
                let slot = cx.memory.allocate(VOTE_BYTES);
                let bytes = &mut cx.memory.bytes_mut(slot)[..VOTE_BYTES];
                let (first, second) = bytes.split_at_mut(BLOCK_BYTES);
                self.stored.encode(self.lane, self.incarnation, first);
                second.fill(0);
                self.write(cx, Step::FillingNew, slot, 0, VOTE_BYTES);
            }
            (Step::FillingNew, None) => {
                self.submit(cx, Step::FlushingNew, DiskRequest::Flush { file });
            }
            (Step::FlushingNew, None) => {
                let to = self.path("vote");
                self.submit(cx, Step::Renaming, DiskRequest::Rename { file, to });
            }
            (Step::Renaming, None) => {
                let path = vote_folder(self.directory);
                self.submit(cx, Step::SyncingFolder, DiskRequest::SyncFolder { path });
            }
            (Step::SyncingFolder, None) => {
                self.step = Step::Idle;
                return VoteEvent::Loaded { vote: self.stored.vote };
            }

            // A later vote counts as stored only after its fsync.
            (Step::Writing, None) => {
                self.submit(cx, Step::Flushing, DiskRequest::Flush { file });
            }
            (Step::Flushing, None) => {
                self.step = Step::Idle;
                if let Some(stored) = self.in_flight.take() {
                    self.stored = stored;
                }
                return VoteEvent::Stored { vote: self.stored.vote };
            }

            (Step::Closing, _) => self.step = Step::Closed,
            (
                Step::New
                | Step::None
                | Step::AwaitingSpace
                | Step::Idle
                | Step::Closed
                | Step::Failed,
                _,
            ) => {}
            (_, Some(_)) => return self.fail(),
        }
        VoteEvent::None
    }

    fn fail(&mut self) -> VoteEvent {
        self.step = Step::Failed;
        VoteEvent::Failed
    }

    /// Whether no disk request is in flight and none will follow.
    pub fn is_closed(&self) -> bool {
        matches!(
            self.step,
            Step::New | Step::None | Step::AwaitingSpace | Step::Closed | Step::Failed
        )
    }

    /// Closes the file unless a disk request is in flight. Returns true if the file is closed.
    pub fn close(&mut self, cx: &mut Cx<'_>) -> bool {
        if self.step == Step::Idle {
            let Some(file) = self.file else { return true };
            self.submit(cx, Step::Closing, DiskRequest::Close { file });
        }
        self.is_closed()
    }
}
