//! The file that stores a replica's vote. The file is opened or created at startup. After that, each vote costs one
//! write and one fsync, alternating between the file's two blocks.
//!
//! A new file gets its final name only once it is durable, so a crash cannot leave a half-written file. If the file is
//! missing, no vote was ever stored. If the file is unreadable, it is damaged, and the replica does not know its last
//! vote. The file is then replaced once the replica can safely vote again (`lost_vote.rs`).

use corelog_base::io::disk::{DirectoryId, DiskDone, DiskError, DiskPath, FileId};
use corelog_base::limits::BLOCK_BYTES;
use corelog_log::{Disk, DiskJob};
use corelog_protocol::ids::{Incarnation, LaneId};
use corelog_replica::{VOTE_BYTES, Vote, VoteRecord};
use corelog_step::Cx;

const FOLDER: &str = "votes";

/// The folder that holds the vote files of all replicas in one data directory.
pub(crate) fn vote_folder(directory: DirectoryId) -> DiskPath {
    DiskPath { directory, relative: FOLDER.into() }
}

/// Result of a completed disk request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum VoteEvent {
    /// The file is not ready yet, or nothing has changed.
    None,
    /// The vote was read, or written into a new file.
    Loaded { vote: Vote },
    /// The vote given to `VoteFile::store` is durable.
    Stored { vote: Vote },
    /// There is no vote file.
    Missing,
    /// The file is partly or wholly unreadable, so the replica's last vote is unknown.
    Unreadable,
    /// The data directory has failed.
    Failed,
}

/// One replica's vote file.
#[derive(Debug)]
pub struct VoteFile {
    identity: Identity,
    owner: u16,
    state: State,
}

#[derive(Debug)]
enum State {
    Closed,
    /// The file for this vote could not be created, for lack of disk space or file descriptors.
    AwaitingSpace(Vote),
    /// The file is open, and this is its latest record.
    Open(FileId, VoteRecord),
    Busy(DiskJob<Outcome>),
    Closing(DiskJob<Outcome>),
}

/// The state after a job, and the event to pass to the replica. An error marks the data directory as failed.
type Outcome = Result<(State, VoteEvent), DiskError>;

/// The replica that a vote file belongs to.
#[derive(Clone, Copy, Debug)]
struct Identity {
    lane: LaneId,
    directory: DirectoryId,
    incarnation: Incarnation,
}

impl VoteFile {
    pub fn new(lane: LaneId, directory: DirectoryId, incarnation: Incarnation, owner: u16) -> Self {
        Self { identity: Identity { lane, directory, incarnation }, owner, state: State::Closed }
    }

    /// Opens the file. `on_done` then returns the vote, or reports that there is none.
    pub fn start(&mut self, cx: &mut Cx<'_>) {
        assert!(self.is_closed());
        let identity = self.identity;
        let work = async move |disk| identity.load(disk).await;
        self.state = State::Busy(DiskJob::start(&mut cx.io(), self.owner, work));
    }

    /// Creates the file with this vote. Replaces the existing file if that one is unreadable.
    pub fn create(&mut self, cx: &mut Cx<'_>, vote: Vote) {
        assert!(self.is_closed());
        let identity = self.identity;
        let work = async move |disk| identity.create(disk, vote).await;
        self.state = State::Busy(DiskJob::start(&mut cx.io(), self.owner, work));
    }

    /// Retries creating the file if the disk was full. The replica does not participate until that succeeds.
    pub fn retry_creation(&mut self, cx: &mut Cx<'_>) {
        if let State::AwaitingSpace(vote) = self.state {
            self.create(cx, vote);
        }
    }

    /// Writes a vote. The previous write must have completed.
    pub fn store(&mut self, cx: &mut Cx<'_>, vote: Vote) {
        let State::Open(file, stored) = self.state else {
            // The file has failed or is closing. Dropping the vote is safe, because a vote is only promised once it is
            // stored.
            return assert!(
                matches!(self.state, State::Closed | State::Closing(_)),
                "file is not ready"
            );
        };
        let identity = self.identity;
        let record = VoteRecord { number: stored.number + 1, vote };
        let work = async move |disk| identity.store(disk, file, record).await;
        self.state = State::Busy(DiskJob::start(&mut cx.io(), self.owner, work));
    }

    /// Called when the disk request in flight completes.
    pub fn on_done(&mut self, cx: &mut Cx<'_>, done: DiskDone) -> VoteEvent {
        let (State::Busy(job) | State::Closing(job)) = &mut self.state else {
            return VoteEvent::None;
        };
        let Some(outcome) = job.on_done(&mut cx.io(), done) else { return VoteEvent::None };
        let (state, event) = outcome.unwrap_or((State::Closed, VoteEvent::Failed));
        self.state = state;
        event
    }

    /// Closes a file whose vote is outdated. `on_done` then reports the file as unreadable.
    pub fn discard(&mut self, cx: &mut Cx<'_>) {
        self.close_with(cx, VoteEvent::Unreadable);
    }

    /// Closes the file unless a disk request is in flight. Returns true if the file is closed.
    pub fn close(&mut self, cx: &mut Cx<'_>) -> bool {
        self.close_with(cx, VoteEvent::None);
        self.is_closed()
    }

    fn close_with(&mut self, cx: &mut Cx<'_>, event: VoteEvent) {
        if let State::Open(file, _) = self.state {
            let work = async move |disk| close(disk, file, event).await;
            self.state = State::Closing(DiskJob::start(&mut cx.io(), self.owner, work));
        }
    }

    /// True if no disk request is in flight and none will follow.
    pub fn is_closed(&self) -> bool {
        matches!(self.state, State::Closed | State::AwaitingSpace(_))
    }
}

impl Identity {
    fn path(self, suffix: &str) -> DiskPath {
        vote_folder(self.directory).join(&format!("{}.{suffix}", self.lane))
    }

    async fn load(self, disk: Disk) -> Outcome {
        let (file, _) = match disk.open(self.path("vote")).await {
            Err(DiskError::Missing) => return Ok((State::Closed, VoteEvent::Missing)),
            opened => opened?,
        };

        let bytes = disk.read(file, 0, VOTE_BYTES as u64, 2).await;
        let found =
            bytes.ok().and_then(|bytes| VoteRecord::decode(self.lane, self.incarnation, &bytes));
        let Some(found) = found else { return close(disk, file, VoteEvent::Unreadable).await };

        // The previous process may have been killed before it had made this vote or the file's name durable.
        disk.fsync(file).await?;
        disk.sync_folder(vote_folder(self.directory)).await?;
        Ok((State::Open(file, found), VoteEvent::Loaded { vote: found.vote }))
    }

    /// Writes the first vote under a temporary name, and then gives the file its final name.
    async fn create(self, disk: Disk, vote: Vote) -> Outcome {
        // An interrupted attempt may have left a file behind.
        let folder = vote_folder(self.directory);
        let Some(file) = disk.replace(folder, self.path("new"), VOTE_BYTES as u64).await? else {
            return Ok((State::AwaitingSpace(vote), VoteEvent::None));
        };

        let record = VoteRecord { number: 0, vote };
        let mut bytes = vec![0; VOTE_BYTES];
        record.encode(self.lane, self.incarnation, &mut bytes[..BLOCK_BYTES]);

        disk.write(file, 0, bytes).await?;
        disk.fsync(file).await?;
        disk.rename(file, self.path("vote")).await?;
        disk.sync_folder(vote_folder(self.directory)).await?;
        Ok((State::Open(file, record), VoteEvent::Loaded { vote }))
    }

    async fn store(self, disk: Disk, file: FileId, record: VoteRecord) -> Outcome {
        let mut block = vec![0; BLOCK_BYTES];
        record.encode(self.lane, self.incarnation, &mut block);

        disk.write(file, (record.block() * BLOCK_BYTES) as u64, block).await?;
        disk.fsync(file).await?;
        Ok((State::Open(file, record), VoteEvent::Stored { vote: record.vote }))
    }
}

async fn close(disk: Disk, file: FileId, event: VoteEvent) -> Outcome {
    disk.close(file).await;
    Ok((State::Closed, event))
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use corelog_base::io::disk::DiskRequest;
    use corelog_base::io::time::{Monotonic, Now, Wall};
    use corelog_log::{Io, OpIds};
    use corelog_testkit::SimMemory;

    use super::*;

    const IDENTITY: Identity =
        Identity { lane: LaneId(5), directory: DirectoryId(0), incarnation: Incarnation(1) };

    /// Runs `work` against a disk that answers with `answer`. Returns the event and all requests.
    fn run(
        work: impl AsyncFnOnce(Disk) -> Outcome + 'static,
        answer: impl Fn(&mut SimMemory, &DiskRequest) -> DiskDone,
    ) -> (VoteEvent, Vec<DiskRequest>) {
        let (mut memory, mut ops, mut queue) =
            (SimMemory::new(1), OpIds::default(), VecDeque::new());
        let now = Now { monotonic: Monotonic(1), wall: Wall(1) };
        let mut io = Io { now, memory: &mut memory, disk_queue: &mut queue, ops: &mut ops };
        let mut job = DiskJob::start(&mut io, 0, work);
        loop {
            let done = answer(&mut memory, &queue.back().unwrap().1);
            let mut io = Io { now, memory: &mut memory, disk_queue: &mut queue, ops: &mut ops };
            if let Some(outcome) = job.on_done(&mut io, done) {
                let event = outcome.map_or(VoteEvent::Failed, |(_, event)| event);
                return (event, queue.into_iter().map(|(_, request)| request).collect());
            }
        }
    }

    #[test]
    fn vote_that_a_killed_process_has_left_is_made_durable_before_it_is_used() {
        let record = VoteRecord { number: 0, vote: Vote::default() };
        let mut bytes = vec![0; VOTE_BYTES];
        record.encode(IDENTITY.lane, IDENTITY.incarnation, &mut bytes[..BLOCK_BYTES]);

        let answer = |memory: &mut SimMemory, request: &DiskRequest| match request {
            DiskRequest::Open { .. } => DiskDone::Opened { bytes: VOTE_BYTES as u64 },
            DiskRequest::Read { slot, .. } => {
                memory.deliver_read(*slot, &bytes);
                DiskDone::Done
            }
            _ => DiskDone::Done,
        };
        let (event, requests) = run(async |disk| IDENTITY.load(disk).await, answer);
        assert_eq!(event, VoteEvent::Loaded { vote: record.vote });
        assert!(
            matches!(requests[..], [.., DiskRequest::Flush { .. }, DiskRequest::SyncFolder { .. }]),
            "{requests:?}"
        );
    }

    #[test]
    fn creation_without_a_free_file_descriptor_is_retried_instead_of_failing_the_directory() {
        let answer = |_: &mut SimMemory, request: &DiskRequest| match request {
            DiskRequest::Create { .. } => DiskDone::Failed(DiskError::Resources),
            _ => DiskDone::Done,
        };
        let (event, _) = run(async |disk| IDENTITY.create(disk, Vote::default()).await, answer);
        assert_eq!(event, VoteEvent::None);
    }
}
