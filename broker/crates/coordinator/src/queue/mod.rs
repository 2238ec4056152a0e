//! Work queues: the leases, retries, delays and rejections of one queue in one partition (I17).
//!
//! ```text
//! waiting ── due ──▶ leased ── accept ───────────────────────────────────▶ finished
//!                     ▲  │ └── reject, last delivery ──▶ rejecting ── copy ──▲
//!                 due │  ▼ release, expiry, death of the worker
//!                   retrying
//! ```
//!
//! A [`Queue`] knows nothing about logs or connections. The shard reads the batches that the queue asks for, appends
//! its [`Journal`], and sends each reply only after committing the journal records that the reply depends on.
//!
//! A window caches the records that are next in line for their first delivery, ordered by due time and then by offset.
//! A worker acknowledges a leased record with one of these actions: accept, release, reject, return, renew or detach.
//! Once a record is accepted, rejected, canceled, expired or unreadable, it is finished and is never delivered again.
//!
//! | To read about | see |
//! | --- | --- |
//! | the durable state | `progress`, `record`, `attempts`, `revocations`, `deleted` |
//! | records before their first delivery | `intake`, `window`, `head`, `due_index`, `place`, `loads`, `keys`, `due` |
//! | leases, acknowledgments and failures | `delivery`, `leases`, `failed`, `dead_letter`, `oversized` |
//! | workers that fail every record | `roster` |
//! | reclaiming the space of finished records | `removal` |
//! | the operator's view | `status`, `census` |

mod attempts;
mod census;
mod dead_letter;
mod deleted;
mod delivery;
mod due;
mod due_index;
mod failed;
mod head;
mod intake;
mod keys;
mod leases;
mod loads;
mod oversized;
mod place;
mod progress;
mod record;
mod removal;
mod revocations;
mod roster;
mod staging;
mod status;
#[cfg(test)]
mod tests;
mod window;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use census::Census;
use corelog_api::Subject;
use corelog_base::io::time::{Monotonic, Now};
use corelog_base::planted::{Bug, is_planted};
use corelog_controller::GroupConfigs;
use corelog_protocol::batch;
use corelog_protocol::ids::{Offset, PartitionId, ProducerId};
use corelog_protocol::jumps::Jumps;
use corelog_protocol::message::queue_headers::ONLY_QUEUE;
use corelog_protocol::message::{EditAction, QueueHeader, QueueRecord, QueueSettings};
pub use dead_letter::{Copied, DeadLetter};
pub use deleted::DeletedQueues;
pub use delivery::{Fetcher, Grant, Refused};
use due::{Clock, Rank};
use failed::Failed;
use leases::Leases;
pub use oversized::Oversized;
pub use place::Extent;
pub use progress::{Progress, Replay};
pub use record::Record;
use record::{Attempt, Outcome, RANGES_MAX, Rejection, Stage, push_range};
pub use removal::Removal;
pub use roster::{FailingWorker, Roster};
use window::Window;

/// Each queue is charged for at least this much state, and may use that amount even when the shard is out of memory.
const STATE_BYTES_MIN: usize = 8 << 10;
/// A queue that is out of memory may still have this many records in delivery, because only deliveries can shrink its
/// state.
const ATTEMPTS_MIN: u64 = 16;
/// The window size for a queue that has no workers and is read only to report its status.
const OBSERVED_WINDOW_BYTES: usize = 64 << 10;
/// If a canceled or expired range has more offsets than this, the count of delayed records restarts.
const UNCOUNTED_OFFSETS_MAX: u64 = 1_024;
/// The maximum size of one read of a queue's records.
pub const READ_BYTES_MAX: usize = 256 << 10;

/// Changes to a partition's queues that have not been appended yet.
pub type Journal = crate::journal::Journal<Record>;

/// A queue's environment for one call.
#[derive(Debug)]
pub struct Context<'a> {
    pub now: Now,
    pub partition: PartitionId,
    /// The offsets from the partition's log start offset to its high watermark.
    pub readable: Range<Offset>,
    pub jumps: Jumps,
    pub budget: Budget,
    pub journal: &'a mut Journal,
    /// Offset up to which the journal is committed.
    pub high_watermark: Offset,
}

impl Context<'_> {
    /// Derives a lease id from the position of the lease's first journal record. No worker learns the id until that
    /// record is committed, so no two leaders hand out the same id. The partition id distinguishes the leases of a
    /// recreated topic.
    pub fn next_lease_id(&self) -> u64 {
        (u64::from(self.partition.0) << 32) + self.journal.end().0
    }

    /// Makes the next reply wait for a commit, so that a deposed leader cannot send it.
    pub fn write_barrier(&mut self) {
        self.journal.push(&Arc::default(), Record::Barrier);
    }
}

/// The memory that a shard grants each of its queues.
#[derive(Clone, Copy, Debug)]
pub struct Budget {
    pub window_bytes: usize,
    /// If a queue's state exceeds this size, the queue reads no new records and leases only a few records.
    pub state_bytes: usize,
    /// Records larger than this are never delivered. They are dead-lettered without their contents.
    pub record_bytes: usize,
}

/// The recent users of a queue. A queue reads its partition only while a worker or an observer needs the records.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Interest {
    pub has_workers: bool,
    /// Whether a worker is waiting for a record.
    pub has_idle_workers: bool,
    /// Whether anyone has requested the queue's status, which includes due times.
    pub is_observed: bool,
}

/// Whether a fetch would get records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Availability {
    Ready,
    /// The result depends on a pending log read.
    Reading,
    Empty,
}

/// A queue's request to read from its partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WantedRead {
    pub from: Offset,
    /// Approximately how many bytes the queue could keep in memory from this read.
    pub bytes: usize,
    /// A byte range that can be read instead of whole batches. The range is in the segment that contains `from`.
    pub extent: Option<Range<u32>>,
}

impl WantedRead {
    fn batches(from: Offset, bytes: usize) -> Self {
        Self { from, bytes, extent: None }
    }
}

/// The state of one queue in one partition. It exists while this broker leads the partition.
#[derive(Debug)]
pub struct Queue {
    name: Arc<str>,
    progress: Progress,
    /// The effective settings, if a share group's configs override the stored ones.
    overridden: Option<Box<QueueSettings>>,
    window: Window,
    leases: Leases,
    /// An index of the records in [`Stage::Staged`]. It may also contain records that an operator has canceled after
    /// they were staged.
    staged: BTreeSet<(ProducerId, Offset)>,
    failed: Failed,
    roster: Roster,
    census: Census,
    clock: Clock,
    interest: Interest,
    /// The size of the state that the queue's account can pay for.
    state_bytes_max: usize,
    /// A full due-time index has stopped the read head, and the queue has not caught up since.
    has_overflowed: bool,
}

impl Queue {
    /// Creates a queue that delivers the records from `start` on. `progress` either is empty or holds the finished
    /// offsets of a deleted queue.
    pub fn create(
        cx: &mut Context<'_>,
        name: Arc<str>,
        progress: Progress,
        settings: QueueSettings,
        owner: Subject,
        start: Offset,
    ) -> Self {
        let mut queue = Self::resume(cx, name, progress);
        queue.configure(cx, settings, owner);
        // Leases with lower ids belong to an earlier, deleted queue, so this queue cannot tell how they ended.
        let horizon = cx.next_lease_id();
        queue.write(cx.journal, Record::Revocations { horizon, list: Vec::new() });
        queue.drop_records(cx, Outcome::Uncounted, Offset(0)..start);
        queue.drop_jumps(cx);
        queue
    }

    /// Prevents a newly created queue from waiting for records that are already removed from the partition or marked
    /// for removal.
    pub fn skip_removed(&mut self, journal: &mut Journal, removal: &Removal) {
        progress::finishing(&removal.gone())
            .into_iter()
            .for_each(|record| self.write(journal, record));
    }

    /// Resumes from replayed state, which includes the leases that earlier leaders granted.
    pub fn resume(cx: &mut Context<'_>, name: Arc<str>, progress: Progress) -> Self {
        let (window, leases, failed, census, interest) = Default::default();
        let staged = staging::index_of(&progress.attempts);
        let clock = Clock::new(cx.now.wall);
        let mut queue = Self {
            name,
            progress,
            overridden: None,
            window,
            leases,
            staged,
            failed,
            roster: Roster::default(),
            census,
            clock,
            interest,
            state_bytes_max: usize::MAX,
            has_overflowed: false,
        };
        queue.reschedule();
        queue.resume_leases(cx);
        queue
    }

    /// The subject that chose the queue's settings. Dead letters are written with that subject's permissions.
    pub fn owner(&self) -> &Subject {
        &self.progress.owner
    }

    pub fn configure(&mut self, cx: &mut Context<'_>, settings: QueueSettings, owner: Subject) {
        let before = self.settings();
        let keeps_order =
            before.delay_ms == settings.delay_ms && before.order_by_key == settings.order_by_key;
        self.write(cx.journal, Record::settings(settings, owner));
        self.overridden = None;

        // Reschedule only if the delivery order has changed, because rebuilding the index requires reading all delayed
        // records.
        if !keeps_order {
            self.reschedule();
        }
    }

    /// Overrides the settings with the configs of the share group that has the same name as the queue. The override
    /// lasts until the next [`Self::configure`].
    pub fn override_settings(&mut self, configs: Option<&GroupConfigs>, topic: &str) {
        self.overridden =
            configs.map(|configs| Box::new(configs.applied_to(&self.progress.settings, topic)));
    }

    pub fn first_unfinished(&self) -> Offset {
        self.progress.finished.next_missing(Offset(0))
    }

    /// Forgets all leases, failures and finished records, and delivers the records from `start` on.
    pub fn restart(&mut self, cx: &mut Context<'_>, start: Offset) {
        let Progress { settings, owner, .. } = std::mem::take(&mut self.progress);
        cx.journal.push(&self.name, Record::Forgotten);
        *self =
            Self::create(cx, Arc::clone(&self.name), Progress::default(), settings, owner, start);
    }

    /// Drops all due times and keys. Later reads rebuild them.
    fn reschedule(&mut self) {
        self.window = Window::new(self.settings().order_by_key);
        self.census = Census::default();
        self.reschedule_failed();
    }

    fn reschedule_failed(&mut self) {
        self.failed = Failed::new(self.window.reachable_start());
        for word in self.progress.attempts.words() {
            self.failed.schedule(&self.clock, word.index, word.bits, &word.attempt.stage);
        }
    }

    /// Expires leases, drops records that retention has deleted, and resizes the window. Call this method first in each
    /// step. If the queue has no recent users and no pending dead letters, this method also empties its cache.
    pub fn refresh(&mut self, cx: &mut Context<'_>, interest: Interest) {
        self.interest = interest;
        if self.clock.observe(cx.now.wall) {
            self.reschedule();
        }
        self.drop_jumps(cx);
        self.drop_records(cx, Outcome::Expired, Offset(0)..cx.readable.start);
        // Expire leases only after dropping the records that retention has deleted, so that no deleted record is
        // retried.
        self.expire_leases(cx);
        self.census.refresh(cx.now.wall, &self.progress);

        // Clear the overflow flag only once the queue has caught up. Each refill briefly frees space in the index, and
        // if a refill cleared the flag, the overflow would never be reported.
        let is_index_full = self.is_index_full(cx);
        let has_caught_up = self.window.unread_count(cx.readable.end) == 0
            || self.window.index_bytes() < self.state_limit(cx) / 4;
        self.has_overflowed = (self.has_overflowed || is_index_full) && !has_caught_up;

        // A queue with no space for more state reads no new records.
        let end = if self.has_room(cx) && !is_index_full { cx.readable.end } else { Offset(0) };
        let mut bytes = cx.budget.window_bytes.min(self.settings().window_bytes as usize);
        if !interest.has_workers && !self.is_rejecting() {
            bytes = bytes.min(if interest.is_observed { OBSERVED_WINDOW_BYTES } else { 0 });
            self.failed.unload(|_| true);
        }
        self.window.set_limits(end, bytes);
    }

    /// Lowers [`Budget::state_bytes`] for this queue, until the next call.
    pub fn limit_state(&mut self, bytes: usize) {
        self.state_bytes_max = bytes;
    }

    /// Whether the state may grow. Revocations and the delayed-record census are excluded, because they are small and
    /// waiting would not shrink them.
    fn has_room(&self, cx: &Context<'_>) -> bool {
        let bytes = self.state_bytes() - self.progress.revocations.bytes() - self.census.bytes();

        // The index can be over its limit, because the limit drops when the account's other queues grow. Ignore the
        // excess, because counting it would stop deliveries, and only deliveries can shrink the index.
        let surplus_bytes = self.window.index_bytes().saturating_sub(self.index_limit(cx));
        bytes - surplus_bytes <= self.state_limit(cx)
    }

    fn is_index_full(&self, cx: &Context<'_>) -> bool {
        self.window.index_bytes() > self.index_limit(cx)
    }

    /// The index's size limit leaves a quarter of the state budget for leases and retries, so that a full index can
    /// drain at full speed.
    fn index_limit(&self, cx: &Context<'_>) -> usize {
        self.state_limit(cx) / 4 * 3
    }

    fn state_limit(&self, cx: &Context<'_>) -> usize {
        cx.budget.state_bytes.min(self.state_bytes_max).max(STATE_BYTES_MIN)
    }

    /// Declares that offsets below `start` exist only in the bucket. Call it after each [`Self::refresh`].
    pub fn set_disk_start(&mut self, start: Offset) {
        self.window.set_disk_start(start);
    }

    /// Declares that offsets below `start` cannot be read right now. The queue does not request them, and delivers
    /// later records first. Call it after each [`Self::refresh`].
    pub fn set_reachable_start(&mut self, start: Offset) {
        if start != self.window.reachable_start() {
            self.window.set_reachable_start(start);
            self.reschedule_failed();
        }
    }

    /// Skips the records that need not be read, so that no fetch waits for them.
    pub fn advance_window(&mut self) {
        self.window.skip_settled(&self.progress);
    }

    /// Returns the read that the queue needs next. Retries and dead letters come first, then the window, and the
    /// delayed-record census last.
    ///
    /// `may_grow` is false if the shard has no memory for more records. In that case the window reads new records only
    /// when the window is already full. Each new record then replaces another, so no extra memory is needed.
    pub fn next_read(&mut self, cx: &Context<'_>, may_grow: bool) -> Option<WantedRead> {
        let Interest { has_workers, is_observed, .. } = self.interest;
        let bytes = self.window.bytes_max();
        let for_window = self.window.next_read(cx.now.wall, &self.progress, may_grow);
        if bytes == 0 {
            return None;
        }

        if (has_workers || self.is_rejecting())
            && let Some(from) = self.failed.next_read(cx.now.wall)
        {
            return Some(WantedRead::batches(from, bytes));
        }

        let from = self.census.head();
        let is_reachable = (self.window.reachable_start()..cx.readable.end).contains(&from);
        for_window
            .or((is_observed && may_grow && is_reachable)
                .then_some(WantedRead::batches(from, bytes)))
    }

    /// Caches the contents of a failed record. Together, such records may use a quarter of the window size.
    fn keep_failed(&mut self, offset: Offset, copy: impl FnOnce() -> QueueRecord) {
        self.failed.offer(offset, self.window.bytes_max() / 4, copy);
    }

    /// Abandons offsets that no replica can read.
    pub fn on_unreadable(&mut self, cx: &mut Context<'_>, offsets: Range<Offset>) {
        self.drop_records(cx, Outcome::Unreadable, offsets);
    }

    /// Applies an operator's change to the records in a range. Returns how many records changed.
    pub fn edit(
        &mut self,
        cx: &mut Context<'_>,
        action: EditAction,
        offsets: Range<Offset>,
    ) -> u64 {
        let offsets = offsets.start..offsets.end.min(cx.readable.end);
        match action {
            EditAction::Release => self.release_now(cx, offsets),
            EditAction::Cancel => {
                let before = self.progress.canceled_total;
                self.drop_records(cx, Outcome::Canceled, offsets);
                self.progress.canceled_total - before
            }
        }
    }

    /// Finishes rejected records for as long as `append` accepts their dead letters. In the lane, the dead letters are
    /// appended before the journal records, so a crash never leaves a finished record without its dead letter.
    pub fn finish_rejections(
        &mut self,
        cx: &mut Context<'_>,
        mut append: impl FnMut(DeadLetter<'_>) -> Option<Copied>,
    ) {
        let needs_copy =
            !self.settings().dead_letter_topic.is_empty() && !is_planted(Bug::DeadLetterDropped);
        let mut rejected = Vec::new();
        let mut oversized = Vec::new();
        while let Some(offset) = self.failed.next_rejecting()
            && let Some(&Attempt { deliveries, stage: Stage::Rejecting { ref reason } }) =
                self.progress.attempts.get(offset)
        {
            let rejection = Rejection::from_deliveries(deliveries);
            let letter = self.failed.get(offset).map(|record| DeadLetter {
                queue: &self.name,
                record,
                reason,
                rejection,
            });
            let copied =
                if needs_copy { letter.and_then(&mut append) } else { Some(Copied::Whole) };
            let ranges = match (copied, rejection) {
                (None, _) => break,
                (Some(Copied::Whole), Rejection::Delivered { .. }) => &mut rejected,
                (Some(Copied::Reference), _) | (_, Rejection::Oversized) => &mut oversized,
            };
            self.failed.pop(offset);
            push_range(ranges, offset..offset.next());
        }
        self.finish(cx, Outcome::Rejected, &rejected);
        self.finish(cx, Outcome::Unreadable, &oversized);
    }

    /// Finishes the offsets of the partition's offset jumps, so that they count neither as waiting nor as expired jobs.
    fn drop_jumps(&mut self, cx: &mut Context<'_>) {
        for jump in cx.jumps.iter() {
            self.drop_records(cx, Outcome::Uncounted, jump.start..jump.end.min(cx.readable.end));
        }
    }

    /// Finishes offsets regardless of their state. Does nothing if they are all finished already.
    fn drop_records(&mut self, cx: &mut Context<'_>, outcome: Outcome, offsets: Range<Offset>) {
        if self.progress.finished.next_missing(offsets.start) < offsets.end {
            self.finish(cx, outcome, &[offsets]);
        }
    }

    fn finish(&mut self, cx: &mut Context<'_>, outcome: Outcome, ranges: &[Range<Offset>]) {
        let attempts_before = self.progress.attempts.count();
        for chunk in ranges.chunks(RANGES_MAX) {
            self.write(cx.journal, Record::Finished { outcome, ranges: chunk.into() });
        }
        // The census excludes records that were delivered, that predate the queue, or that are meant for another queue.
        let may_be_counted =
            matches!(outcome, Outcome::Expired | Outcome::Unreadable | Outcome::Canceled);
        for range in ranges {
            if may_be_counted {
                self.uncount(range);
            }
            self.window.on_finished(range.clone(), cx.now.wall, &self.progress);
        }
        // An accepted or rejected record has already been removed from `leases` and `failed`.
        if matches!(outcome, Outcome::Accepted | Outcome::Rejected) {
            return;
        }
        if self.progress.attempts.count() < attempts_before {
            ranges.iter().for_each(|range| self.leases.end(range.clone()));
            self.failed.remove_finished(&self.progress.attempts);
        }
    }

    /// Removes records from the census. This must happen while the window still knows their due times.
    fn uncount(&mut self, offsets: &Range<Offset>) {
        let rank_of = |offset| Some(Rank { due: self.window.due_of(offset)?, offset });
        let ranks = (offsets.start.0..offsets.end.0).map(Offset).map(rank_of);

        if offsets.end <= offsets.start.advance(UNCOUNTED_OFFSETS_MAX)
            && let Some(ranks) = ranks.collect::<Option<Vec<_>>>()
        {
            ranks.into_iter().for_each(|rank| self.census.uncount(rank));
        } else {
            self.census.on_dropped(offsets);
        }
    }

    /// Applies a record, and queues it for the log. Nothing else changes `progress`, so a replay reproduces the same
    /// state.
    fn write(&mut self, journal: &mut Journal, record: Record) {
        self.progress.apply(&record);
        journal.push(&self.name, record);
    }

    pub fn write_snapshot(&self, journal: &mut Journal) {
        self.progress.snapshot().into_iter().for_each(|record| journal.push(&self.name, record));
    }

    /// Deletes the queue, and hands its finished offsets to `deleted`.
    pub fn delete(mut self, journal: &mut Journal, deleted: &mut DeletedQueues) {
        self.write(journal, Record::Deleted);
        deleted.insert(journal, self.name, self.progress);
    }

    /// The next time at which a lease expires or a record becomes due.
    pub fn next_deadline(&self, now: Now) -> Option<Monotonic> {
        let due_times = [self.failed.next_due(), self.window.next_due()].into_iter().flatten();
        let next_due = due_times.filter(|due| *due > now.wall).min().map(|due| {
            let wait_ms = due.0.abs_diff(now.wall.0);
            now.monotonic.after(wait_ms.saturating_mul(1_000_000))
        });
        let next_expiry = self.leases.next_expiry().map(|expiry| expiry.at);
        [next_due, next_expiry].into_iter().flatten().min()
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// The stored settings, without the overrides of a share group.
    pub fn own_settings(&self) -> &QueueSettings {
        &self.progress.settings
    }

    pub fn settings(&self) -> &QueueSettings {
        self.overridden.as_deref().unwrap_or(&self.progress.settings)
    }

    pub fn roster(&self) -> &Roster {
        &self.roster
    }

    pub fn roster_mut(&mut self) -> &mut Roster {
        &mut self.roster
    }

    pub fn is_finished(&self, offset: Offset) -> bool {
        self.progress.finished.contains(offset)
    }

    /// Estimated heap usage of the due-time index in bytes.
    pub fn index_bytes(&self) -> usize {
        self.window.index_bytes()
    }

    /// Number of leased records.
    pub fn leased_count(&self) -> usize {
        self.leases.count()
    }

    pub fn is_rejecting(&self) -> bool {
        self.failed.next_rejecting().is_some()
    }

    /// An upper estimate of the snapshot size in bytes.
    pub fn snapshot_bytes(&self) -> usize {
        self.progress.bytes()
    }

    /// Estimated heap usage in bytes, excluding record contents.
    fn state_bytes(&self) -> usize {
        let in_memory = self.window.state_bytes() + self.failed.state_bytes() + self.census.bytes();
        self.progress.bytes() + self.leases.bytes() + in_memory + 32 * self.staged.len()
    }

    /// The number of bytes that are charged to the shard for this queue's state.
    pub fn charged_bytes(&self) -> usize {
        self.state_bytes().max(STATE_BYTES_MIN)
    }

    /// Estimated heap bytes of cached records that could be reread.
    pub fn cached_bytes(&self) -> usize {
        self.window.bytes() + self.failed.cached_bytes()
    }
}

/// Whether the record is addressed exclusively to a different queue.
fn is_foreign(queue: &str, record: &batch::Record<'_>) -> bool {
    record
        .headers()
        .any(|header| header.name == ONLY_QUEUE && header.value != Some(queue.as_bytes()))
}

fn copy(offset: Offset, record: &batch::Record<'_>) -> QueueRecord {
    let mut headers = Vec::with_capacity(record.headers().count());
    headers.extend(record.headers().map(|header| QueueHeader {
        name: header.name.into(),
        value: header.value.map(Vec::from),
    }));
    let key = record.key.map(Vec::from);
    let value = record.value.map(Vec::from);
    QueueRecord { offset, deliveries: 0, timestamp_ms: record.timestamp, key, value, headers }
}
