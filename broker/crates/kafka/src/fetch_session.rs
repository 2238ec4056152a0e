//! Fetch sessions (KIP-227), which remember a consumer's partitions and positions so that it does not have to resend
//! them.
//!
//! A session belongs to its connection and contains only partitions that exist. Each partition is either due or
//! watched. The next request checks every due partition, whereas a watched partition costs nothing until the shard
//! reports a change. See `translate/incremental_fetch.rs` for how a request is handled.

use std::cell::{RefCell, RefMut};
use std::collections::VecDeque;
use std::rc::Rc;

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::limits::KAFKA_FETCH_PARTITIONS_MAX;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::WatchedPartition;

use crate::KafkaError;
use crate::codec::Records;
use crate::message::{FetchRequestPartition, FetchResponsePartition};

/// Heap bytes per partition in a session, including the partition's slot in the due queue.
const ENTRY_BYTES: usize = size_of::<Entry>() + size_of::<PartitionId>();

/// After a watch is rejected, the session falls back to long polling for this long.
const WATCH_PAUSE: Nanos = Nanos::from_secs(2);

/// Even quiet partitions are read this often, so that their topics keep counting as being read.
const READ_ALL_EVERY: Nanos = Nanos::from_secs(600);

/// The slot for a connection's session, shared with the connection's exchange.
#[derive(Clone, Debug, Default)]
pub struct FetchSession(Rc<RefCell<Session>>);

#[derive(Debug, Default)]
pub(crate) struct Session {
    /// The fields that the next request must carry. `None` if the connection has no session.
    expected: Option<NextRequest>,
    /// The session's entries, sorted by partition.
    entries: Vec<Entry>,
    /// The partitions in the `Due` state, in the order in which they get space in a response.
    due: VecDeque<PartitionId>,
    watches_paused_until: Option<Monotonic>,
    read_all_at: Option<Monotonic>,
    held_bytes: usize,
}

/// The fields that a request must carry to continue a session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct NextRequest {
    pub id: i32,
    pub epoch: i32,
    pub any_replica: bool,
    pub read_committed: bool,
}

/// The per-partition fields of a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Position {
    pub index: i32,
    pub offset: i64,
    pub bytes_max: i32,
}

#[derive(Debug)]
struct Entry {
    partition: PartitionId,
    position: Position,
    state: State,
    watch: WatchState,
    /// The offset bounds last sent to the client.
    bounds: Bounds,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    Due,
    Watched,
    /// The client has removed the partition from the session. The entry is kept because the Java consumer removes a
    /// partition while it holds unread records from that partition, and soon adds the partition again.
    Forgotten,
}

/// The state of the shard's watch on a partition. It is tracked separately from `State`, because a long poll makes all
/// partitions due while their watches stay in place.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum WatchState {
    None,
    /// The shard will report the next change after the current position.
    Added,
    /// A change was reported or may have been missed, so the partition stays due until it is read.
    Lost,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Bounds {
    log_start: i64,
    stable_end: i64,
    high_watermark: i64,
}

impl Bounds {
    /// The bounds that are stored before the first response and after an error.
    const UNKNOWN: Self = Self { log_start: -1, stable_end: -1, high_watermark: -1 };
}

impl From<&FetchRequestPartition> for Position {
    fn from(asked: &FetchRequestPartition) -> Self {
        Self {
            index: asked.partition,
            offset: asked.fetch_offset,
            bytes_max: asked.partition_max_bytes,
        }
    }
}

impl FetchSession {
    /// Heap bytes, for the shard's budget.
    pub fn held_bytes(&self) -> usize {
        self.borrow().held_bytes
    }

    /// Borrows the session. The result must not be held across an `await`.
    pub(crate) fn borrow(&self) -> RefMut<'_, Session> {
        self.0.borrow_mut()
    }
}

impl Session {
    /// Starts an empty session, replacing the previous one.
    pub fn open(&mut self, expected: NextRequest) {
        self.close();
        self.expected = Some(expected);
    }

    pub fn id(&self) -> Option<i32> {
        self.expected.map(|expected| expected.id)
    }

    /// Checks that a request is the next one of this session, and advances the epoch.
    pub fn begin_request(&mut self, request: NextRequest) -> Result<(), KafkaError> {
        let is_meant =
            |expected: &NextRequest| NextRequest { epoch: request.epoch, ..*expected } == request;
        let expected =
            self.expected.filter(is_meant).ok_or(KafkaError::FETCH_SESSION_ID_NOT_FOUND)?;
        if request.epoch != expected.epoch {
            return Err(KafkaError::INVALID_FETCH_SESSION_EPOCH);
        }
        self.expected =
            Some(NextRequest { epoch: expected.epoch.checked_add(1).unwrap_or(1), ..expected });
        Ok(())
    }

    /// Stores the positions and marks their partitions as due. Returns the partitions that had been forgotten, or
    /// `None` if there is no memory for new partitions, in which case the caller must close the session.
    pub fn update(
        &mut self,
        positions: &[(PartitionId, Position)],
        room_bytes: usize,
    ) -> Option<Vec<PartitionId>> {
        let mut new = Vec::new();
        let mut returned = Vec::new();
        for &(partition, position) in positions {
            let Some(entry) = find(&mut self.entries, partition) else {
                new.push(Entry {
                    partition,
                    position,
                    state: State::Watched,
                    watch: WatchState::None,
                    bounds: Bounds::UNKNOWN,
                });
                continue;
            };
            if entry.state == State::Forgotten {
                entry.state = State::Watched;
                returned.push(partition);
            }
            entry.position = position;
            if entry.watch == WatchState::Added {
                entry.watch = WatchState::None;
            }
        }

        if !new.is_empty() {
            self.insert(new, room_bytes)?;
        }
        for &(partition, _) in positions {
            self.make_due(partition);
        }
        Some(returned)
    }

    fn insert(&mut self, mut new: Vec<Entry>, room_bytes: usize) -> Option<()> {
        self.entries.retain(|entry| entry.state != State::Forgotten);
        let count = self.entries.len() + new.len();
        let added_bytes = (count * ENTRY_BYTES).saturating_sub(self.held_bytes);
        if count > KAFKA_FETCH_PARTITIONS_MAX || added_bytes > room_bytes {
            return None;
        }

        self.entries.append(&mut new);
        self.entries.sort_by_key(|entry| entry.partition);
        self.entries.dedup_by_key(|entry| entry.partition);
        self.entries.shrink_to_fit();
        self.due.shrink_to_fit();
        self.due.reserve_exact(self.entries.len() - self.due.len());
        self.recount();
        Some(())
    }

    pub fn forget(&mut self, partitions: &[PartitionId]) {
        for &partition in partitions {
            if let Some(entry) = find(&mut self.entries, partition) {
                entry.state = State::Forgotten;
            }
        }
        self.due.retain(|&partition| {
            find(&mut self.entries, partition).is_some_and(|entry| entry.state == State::Due)
        });
    }

    /// Finds the partitions that the client has read to their last known end, and moves them from the due queue to the
    /// `Watched` state. Returns the partitions that need a new watch.
    pub fn take_finished(&mut self) -> Vec<WatchedPartition> {
        let read_committed = self.expected.is_some_and(|expected| expected.read_committed);
        let mut finished = Vec::new();
        self.due.retain(|&partition| {
            let Some(entry) = find(&mut self.entries, partition) else { return false };
            if entry.is_finished(read_committed) && entry.watch != WatchState::Lost {
                entry.state = State::Watched;
                let offset = Offset(entry.position.offset.cast_unsigned());
                if std::mem::replace(&mut entry.watch, WatchState::Added) == WatchState::None {
                    finished.push(WatchedPartition { partition, offset });
                }
            }
            entry.state == State::Due
        });
        finished
    }

    /// Called when the shard reports that it no longer watches these partitions.
    pub fn on_changed(&mut self, partitions: &[PartitionId]) {
        for &partition in partitions {
            if let Some(entry) = find(&mut self.entries, partition) {
                entry.watch = WatchState::Lost;
            }
            self.make_due(partition);
        }
    }

    /// Called when the shard has canceled all watches.
    pub fn on_watches_lost(&mut self, now: Monotonic) {
        self.watches_paused_until = Some(now + WATCH_PAUSE);
        for entry in &mut self.entries {
            entry.watch = WatchState::Lost;
        }
    }

    pub fn may_watch(&self, now: Monotonic) -> bool {
        self.watches_paused_until.is_none_or(|until| until <= now)
    }

    /// Makes the next response include this partition, even if nothing has changed.
    pub fn report_again(&mut self, partition: PartitionId) {
        if let Some(entry) = find(&mut self.entries, partition) {
            entry.bounds = Bounds::UNKNOWN;
        }
        self.make_due(partition);
    }

    fn make_due(&mut self, partition: PartitionId) {
        if let Some(entry) = find(&mut self.entries, partition)
            && entry.state == State::Watched
        {
            entry.state = State::Due;
            self.due.push_back(partition);
        }
    }

    pub fn make_all_due(&mut self) {
        for entry in self.entries.iter_mut().filter(|entry| entry.state == State::Watched) {
            entry.state = State::Due;
            self.due.push_back(entry.partition);
        }
    }

    pub fn make_all_due_periodically(&mut self, now: Monotonic) {
        if self.read_all_at.take_if(|at| *at <= now).is_some() {
            self.make_all_due();
        }
        self.read_all_at.get_or_insert(now + READ_ALL_EVERY);
    }

    pub fn due_count(&self) -> usize {
        self.due.len()
    }

    /// Returns the partitions at the front of the due queue. Read them, and pass the results to [`Self::on_read`].
    pub fn first_due(&mut self, count_max: usize) -> Vec<(PartitionId, Position)> {
        let position_of =
            |&partition| Some((partition, find(&mut self.entries, partition)?.position));
        self.due.iter().take(count_max).filter_map(position_of).collect()
    }

    /// Processes the results for the partitions at the front of the due queue, in order. Returns, for each result,
    /// whether the client needs it.
    ///
    /// A partition that returned records moves to the back of the queue, so that full responses do not starve the other
    /// partitions.
    pub fn on_read<'a>(
        &mut self,
        answers: impl Iterator<Item = &'a FetchResponsePartition>,
    ) -> Vec<bool> {
        let mut are_needed = Vec::new();
        let mut served = Vec::new();
        for answer in answers {
            let partition = self.due.pop_front().expect("only due partitions are read");
            let entry = find(&mut self.entries, partition).expect("a due partition has an entry");
            let has_records = matches!(&answer.records, Records::Stored(batches) | Records::StoredWithEpoch { batches, .. } if !batches.is_empty());
            are_needed.push(entry.on_answer(answer) || has_records);
            match has_records {
                true => served.push(partition),
                false => self.due.push_back(partition),
            }
        }
        self.due.extend(served);
        are_needed
    }

    /// Whether the next request would read again immediately.
    pub fn has_unfinished(&mut self) -> bool {
        let read_committed = self.expected.is_some_and(|expected| expected.read_committed);
        self.due.iter().any(|&partition| {
            find(&mut self.entries, partition)
                .is_some_and(|entry| !entry.is_finished(read_committed))
        })
    }

    pub fn close(&mut self) {
        self.expected = None;
        self.entries = Vec::new();
        self.due = VecDeque::new();
        self.recount();
    }

    fn recount(&mut self) {
        self.held_bytes = self.entries.len() * ENTRY_BYTES;
    }
}

impl Entry {
    fn is_finished(&self, read_committed: bool) -> bool {
        let end = if read_committed { self.bounds.stable_end } else { self.bounds.high_watermark };
        self.bounds != Bounds::UNKNOWN && self.position.offset >= end
    }

    /// Stores the offset bounds. Returns whether the result contains anything new for the client, apart from records.
    fn on_answer(&mut self, answer: &FetchResponsePartition) -> bool {
        if self.watch == WatchState::Lost {
            self.watch = WatchState::None;
        }
        if answer.error_code != KafkaError::NONE || answer.preferred_read_replica >= 0 {
            self.bounds = Bounds::UNKNOWN;
            return true;
        }
        let bounds = Bounds {
            log_start: answer.log_start_offset,
            stable_end: answer.last_stable_offset,
            high_watermark: answer.high_watermark,
        };
        std::mem::replace(&mut self.bounds, bounds) != bounds
    }
}

fn find(entries: &mut [Entry], partition: PartitionId) -> Option<&mut Entry> {
    let at = entries.binary_search_by_key(&partition, |entry| entry.partition).ok()?;
    entries.get_mut(at)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_reads_reach_every_partition_although_each_watch_is_refused() {
        let session = FetchSession::default();
        let mut session = session.borrow();
        let position = Position { index: 0, offset: 0, bytes_max: 1 };
        session.update(&[1, 2, 3].map(|id| (PartitionId(id), position)), usize::MAX).unwrap();
        let empty = FetchResponsePartition::default();
        session.on_read([&empty; 3].into_iter());

        for expected in [1, 2, 3, 1] {
            session.take_finished();
            session.on_watches_lost(Monotonic(0));
            session.make_all_due();
            assert_eq!(session.first_due(1)[0].0, PartitionId(expected));
            session.on_read(std::iter::once(&empty));
        }
    }
}
