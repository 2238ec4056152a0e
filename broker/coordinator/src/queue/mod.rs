//! Work queues: the leases, retries, delays and rejections of one queue in one partition (I17).
//!
//! ```text
//! waiting ── due ──▶ leased ── accept ───────────────────────────────────▶ finished
//!                     ▲  │ └── reject, last delivery ──▶ rejecting ── copy ──▲
//!                 due │  ▼ release, timeout, failover
//!                   retrying
//! ```
//!
//! A [`Queue`] knows neither log nor connection. The shard reads the batches that it asks for, appends its
//! [`Journal`], and holds each answer back until the records behind it are committed.
//!
//! | Word | Meaning |
//! | --- | --- |
//! | finished | A record that the queue never delivers again: accepted, rejected, expired or unreadable. |
//! | attempt | Delivery count and stage of a record that was leased at least once, and is not finished. |
//! | failed | A record whose last delivery ended without acceptance. It waits for a retry or for its dead letter. |
//! | window | The cache of the records that are next for their first delivery. |
//! | rank | The position of a record in the order of delivery: its due time, then its offset. |
//!
//! | To read about | see |
//! | --- | --- |
//! | the durable state | `progress`, `record` |
//! | records before their first delivery | `window`, `spilled`, `keys`, `due` |
//! | records after attempt | `leases`, `failed`, `dead_letter` |

mod dead_letter;
mod due;
mod failed;
mod keys;
mod leases;
mod progress;
mod record;
mod spilled;
#[cfg(test)]
mod tests;
mod window;

use std::ops::Range;
use std::sync::Arc;

use corelog_api::Subject;
use corelog_base::io::time::{Monotonic, Nanos, Now, Wall};
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::batch::{self, BatchView};
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::queue_headers::ONLY_QUEUE;
use corelog_protocol::message::{
    AckAction, LEASE_MS_MAX, PendingState, QueueAck, QueueHeader, QueuePending, QueueRecord,
    QueueSettings, QueueStatus,
};
pub use dead_letter::DeadLetter;
use due::{Clock, Rank};
use failed::Failed;
use leases::{Expiry, Leases};
pub use progress::{Progress, Replay};
pub use record::Record;
use record::{ATTEMPTS_MAX, Attempt, Outcome, RANGES_MAX, Stage, Totals, push_range};
use window::Window;

/// Each queue is charged at least this much state, and may use it even when the shard has no room for more.
const STATE_BYTES_MIN: usize = 8 << 10;
/// A queue without room may still have so many records in delivery, since only deliveries shrink its state.
const ATTEMPTS_MIN: usize = 16;

/// The changes of a partition's queues that are not appended yet.
pub type Journal = crate::journal::Journal<Record>;

/// The surroundings of a queue during one call.
#[derive(Debug)]
pub struct Context<'a> {
    pub now: Now,
    pub partition: PartitionId,
    /// The offsets from the partition's log start to its high watermark.
    pub readable: Range<Offset>,
    pub budget: Budget,
    pub journal: &'a mut Journal,
    /// Offset up to which the journal is committed.
    pub committed_end: Offset,
}

impl Context<'_> {
    /// Names a lease after its first record in the journal. No worker learns the id before that record is committed, so
    /// no two leaders give out the same one. The partition's id keeps the leases of a recreated topic apart.
    pub fn next_lease_id(&self) -> u64 {
        (u64::from(self.partition.0) << 32) + self.journal.end().0
    }

    /// Makes the next answer wait for a commit, so that a deposed leader cannot give it.
    pub fn write_barrier(&mut self) {
        self.journal.push(&Arc::default(), Record::Barrier);
    }
}

/// The memory that a shard grants each of its queues.
#[derive(Clone, Copy, Debug)]
pub struct Budget {
    pub window_bytes: usize,
    /// A queue with more state reads no new records, and leases few.
    pub state_bytes: usize,
    /// Larger records count as unreadable.
    pub record_bytes: usize,
}

/// Whether a fetch would get records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Availability {
    Ready,
    /// The answer depends on a read of the log.
    Reading,
    Empty,
}

/// A read of its partition that a queue asks for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WantedRead {
    pub from: Offset,
    /// About how many bytes the queue could keep.
    pub bytes: usize,
}

/// One queue in one partition, while this broker leads it.
#[derive(Debug)]
pub struct Queue {
    name: Arc<str>,
    progress: Progress,
    window: Window,
    leases: Leases,
    failed: Failed,
    clock: Clock,
}

impl Queue {
    /// Creates a queue that delivers the records from `start` on.
    pub fn create(
        cx: &mut Context<'_>,
        name: Arc<str>,
        settings: QueueSettings,
        owner: Subject,
        start: Offset,
    ) -> Self {
        let mut queue = Self::resume(cx, name, Progress::default());
        queue.configure(cx, settings, owner);
        queue.drop_records(cx, Outcome::Uncounted, Offset(0)..start);
        queue
    }

    /// Continues from replayed state. The leases of earlier leaders end.
    pub fn resume(cx: &mut Context<'_>, name: Arc<str>, progress: Progress) -> Self {
        let (window, leases, failed) = Default::default();
        let mut queue =
            Self { name, progress, window, leases, failed, clock: Clock::new(cx.now.wall) };
        queue.reschedule();
        let leased =
            queue.progress.attempts.iter().filter(|(_, attempt)| attempt.stage == Stage::Leased);
        let ended: Vec<_> =
            leased.map(|(offset, _)| queue.failure(cx, *offset, 0, "the leader changed")).collect();
        queue.record_failures(cx.journal, &ended);
        queue
    }

    /// The subject that has chosen the settings. Dead letters are written with its rights.
    pub fn owner(&self) -> &Subject {
        &self.progress.owner
    }

    pub fn configure(&mut self, cx: &mut Context<'_>, settings: QueueSettings, owner: Subject) {
        self.write(cx.journal, Record::settings(settings, owner));
        self.reschedule();
    }

    /// Drops all due times and keys. Reads bring them back.
    fn reschedule(&mut self) {
        (self.window, self.failed) = (Window::new(self.settings().order_by_key), Failed::default());
        for (offset, attempt) in &self.progress.attempts {
            schedule(&mut self.failed, &self.clock, *offset, &attempt.stage);
        }
    }

    /// Expires leases, drops records that retention has deleted, and resizes the window. Call it first in each step.
    /// A queue without workers or pending dead letters empties its cache.
    pub fn refresh(&mut self, cx: &mut Context<'_>, has_workers: bool) {
        if self.clock.observe(cx.now.wall) {
            self.reschedule();
        }
        self.drop_records(cx, Outcome::Expired, Offset(0)..cx.readable.start);
        // Leases expire after retention has ended its share of them, so that no deleted record gets a retry.
        let mut expired = Vec::new();
        while let Some(Expiry { at, offset }) = self.leases.next_expiry()
            && at <= cx.now.monotonic
        {
            self.leases.end(offset..offset.next());
            expired.push(self.failure(cx, offset, 0, "the lease expired"));
        }
        self.record_failures(cx.journal, &expired);
        // A queue without room for more state reads no new records.
        let end = if self.has_room(cx) { cx.readable.end } else { Offset(0) };
        let bytes = cx.budget.window_bytes.min(self.settings().window_bytes as usize);
        let is_needed = has_workers || self.is_rejecting();
        self.window.set_limits(end, if is_needed { bytes } else { 0 });
        if !is_needed {
            self.failed.unload(|_| true);
        }
    }

    fn has_room(&self, cx: &Context<'_>) -> bool {
        self.state_bytes() <= cx.budget.state_bytes.max(STATE_BYTES_MIN)
    }

    /// Ends a sweep that has read all its zones. The swept records are available only from then on.
    pub fn advance_window(&mut self, now: Wall) {
        self.window.next_read(now, &self.progress.finished);
    }

    /// Returns the read that the queue needs next. A retry or a dead letter goes before the window.
    ///
    /// `may_grow` is false if the shard has no memory for more records. The window then reads only if it is full already.
    pub fn next_read(&mut self, now: Wall, may_grow: bool) -> Option<WantedRead> {
        let bytes = self.window.bytes_max();
        let for_window = self.window.next_read(now, &self.progress.finished);
        let for_window = for_window.filter(|_| may_grow || self.window.bytes() >= bytes);
        let next_failed = [self.failed.rejecting.first().copied(), self.failed.due(now).next()];
        let not_loaded = |offset: &Offset| self.failed.get(*offset).is_none();
        let for_failed = next_failed.into_iter().flatten().filter(not_loaded).min();
        let from = for_failed.or(for_window)?;
        (bytes > 0).then_some(WantedRead { from, bytes })
    }

    /// Takes an uncompressed, valid batch whose offsets begin at `base`. The log has no other records in `covered`.
    pub fn on_batch(
        &mut self,
        cx: &mut Context<'_>,
        covered: Range<Offset>,
        base: Offset,
        appended: Wall,
        batch: &BatchView<'_>,
    ) {
        // Offsets that end without a delivery: removed by compaction, meant for another queue, too large for memory.
        let (mut compacted, mut foreign, mut oversized) = (Vec::new(), Vec::new(), Vec::new());
        let earliest = self.clock.after(appended, 0);
        // The window has passed all offsets below `next`. `unfinished` is the first unfinished offset from there on.
        let mut next = covered.start;
        let mut unfinished = self.progress.finished.next_missing(next);
        for record in batch.records().map_while(Result::ok) {
            let offset = base.advance(record.offset_delta.into());
            if unfinished < offset {
                push_range(&mut compacted, unfinished..offset);
                unfinished = self.progress.finished.next_missing(offset);
            }
            if offset < unfinished {
                continue;
            }
            self.window.pass(next..offset.next(), earliest);
            next = offset.next();
            unfinished = self.progress.finished.next_missing(next);
            if record.headers().any(|header| {
                header.name == ONLY_QUEUE && header.value != Some(self.name.as_bytes())
            }) {
                push_range(&mut foreign, offset..next);
            } else if QueueRecord::heap_bytes_of(&record) > cx.budget.record_bytes {
                push_range(&mut oversized, offset..next);
            } else {
                self.on_record(cx.now.wall, offset, appended, &record);
            }
        }
        self.window.pass(next..covered.end, earliest);
        if unfinished < covered.end {
            push_range(&mut compacted, unfinished..covered.end);
        }
        self.finish(cx, Outcome::Expired, &compacted);
        self.finish(cx, Outcome::Uncounted, &foreign);
        if !oversized.is_empty() {
            tracing::error!(queue = &*self.name, offsets = ?oversized, "a queue skips oversized records");
        }
        self.finish(cx, Outcome::Unreadable, &oversized);
    }

    fn on_record(&mut self, now: Wall, offset: Offset, appended: Wall, record: &batch::Record<'_>) {
        self.window.hold_key(offset, record.key);
        match self.progress.attempts.get(&offset) {
            Some(Attempt { stage: Stage::Leased, .. }) => {}
            Some(_) => self.keep_failed(offset, || copy(offset, record)),
            None => {
                let due = self.clock.first_due(record, appended, self.settings().delay_ms);
                self.window.offer(Rank { due, offset }, now, || copy(offset, record));
            }
        }
    }

    /// Keeps the contents of a failed record. Together they may take a quarter of the window's size.
    fn keep_failed(&mut self, offset: Offset, copy: impl FnOnce() -> QueueRecord) {
        self.failed.offer(offset, self.window.bytes_max() / 4, copy);
    }

    /// Gives up offsets that no replica can read.
    pub fn on_unreadable(&mut self, cx: &mut Context<'_>, offsets: Range<Offset>) {
        self.drop_records(cx, Outcome::Unreadable, offsets);
    }

    pub fn availability(&self, cx: &Context<'_>) -> Availability {
        let now = cx.now.wall;
        match self.failed.due(now).next() {
            _ if self.leases.count() >= self.settings().leases_max as usize => Availability::Empty,
            Some(retry) if self.failed.get(retry).is_some() => Availability::Ready,
            Some(_) => Availability::Reading,
            None if !self.has_room(cx) && self.progress.attempts.len() >= ATTEMPTS_MIN => {
                Availability::Empty
            }
            None if self.window.available(now).next().is_some() => Availability::Ready,
            None if self.window.may_find_more(now) => Availability::Reading,
            None => Availability::Empty,
        }
    }

    /// The due records that the queue knows and may lease, in the order of delivery.
    pub fn available(&self, now: Wall) -> impl Iterator<Item = Offset> {
        let room = (self.settings().leases_max as usize).saturating_sub(self.leases.count());
        self.failed.due(now).chain(self.window.available(now)).take(room)
    }

    /// The record that a lease would get now.
    fn peek(&self, cx: &Context<'_>) -> Option<&QueueRecord> {
        let offset = self
            .available(cx.now.wall)
            .next()
            .filter(|_| self.availability(cx) == Availability::Ready)?;
        self.failed.get(offset).or(self.window.get(offset))
    }

    /// `number` counts from 1. A limit of 0 allows any number.
    fn is_last_delivery(&self, number: u32) -> bool {
        (1..=number).contains(&self.settings().deliveries_max)
    }

    /// Leases records under a new id. The lease does not expire before [`Self::on_delivered`].
    pub fn lease(
        &mut self,
        cx: &mut Context<'_>,
        id: u64,
        records_max: u32,
        bytes_max: usize,
    ) -> Vec<QueueRecord> {
        let (mut records, mut ranges, mut bytes) = (Vec::new(), Vec::new(), 0);
        while records.len() < records_max as usize
            && let Some(next) = self.peek(cx)
        {
            let offset = next.offset;
            // `availability` has the same limit, but does not see the records of this lease yet.
            if !self.has_room(cx) && records.len() >= ATTEMPTS_MIN {
                break;
            }
            bytes += next.heap_bytes();
            if bytes > bytes_max && !records.is_empty() {
                break;
            }
            let retry = self.failed.take(offset);
            if retry.is_some() {
                self.failed.retries.pop_first();
            }
            let Some(record) = retry.or_else(|| self.window.take(offset)) else { break };
            self.leases.insert(offset, id);
            push_range(&mut ranges, offset..offset.next());
            records.push(QueueRecord {
                deliveries: self.progress.deliveries(offset).saturating_add(1),
                ..record
            });
        }
        for chunk in ranges.chunks(RANGES_MAX) {
            self.write(cx.journal, Record::Leased { ranges: chunk.into() });
        }
        records
    }

    /// The reply with these records is sent. Starts the time of their lease, and returns its length in ms.
    pub fn on_delivered(&mut self, now: Monotonic, id: u64, records: &[QueueRecord]) -> u32 {
        let lease_ms = self.settings().lease_ms;
        let length_ms = if is_planted(Bug::LeaseEndsEarly) { lease_ms / 2 } else { lease_ms };
        let length = Nanos::from_millis(length_ms.into());
        records.iter().for_each(|record| self.leases.extend(record.offset, id, now + length));
        lease_ms
    }

    /// Ends a lease whose records no worker has seen. This delivery does not count.
    pub fn give_back(
        &mut self,
        now: Wall,
        journal: &mut Journal,
        id: u64,
        records: Vec<QueueRecord>,
    ) {
        let mut returned = Vec::new();
        for record in records {
            let offset = record.offset;
            if self.leases.is_held(offset, id) {
                self.leases.end(offset..offset.next());
                returned.push((offset, self.uncounted_attempt(now, offset)));
                self.keep_failed(offset, || record);
            }
        }
        self.record_failures(journal, &returned);
    }

    /// The state of a record that comes back untouched: due at once, and with one delivery less.
    fn uncounted_attempt(&self, now: Wall, offset: Offset) -> Attempt {
        let deliveries = self.progress.deliveries(offset).saturating_sub(1);
        Attempt { deliveries, stage: Stage::Released { at: now, delay_ms: 0 } }
    }

    /// Applies a worker's answers. Returns the positions of the offsets whose lease had ended.
    pub fn acknowledge(&mut self, cx: &mut Context<'_>, acks: &[QueueAck]) -> Vec<u32> {
        let (mut refused, mut accepted, mut failures) = (Vec::new(), Vec::new(), Vec::new());
        let offsets = acks.iter().flat_map(|ack| ack.offsets().map(move |offset| (ack, offset)));
        for (position, (ack, offset)) in (0..).zip(offsets) {
            if !self.leases.is_held(offset, ack.lease) {
                refused.push(position);
                continue;
            }
            if ack.action != AckAction::Renew {
                self.leases.end(offset..offset.next());
            }
            let (deliveries, time_ms) =
                (self.progress.deliveries(offset), Some(ack.time_ms).filter(|ms| *ms > 0));
            match ack.action {
                AckAction::Accept => push_range(&mut accepted, offset..offset.next()),
                AckAction::Release => {
                    let delay_ms = time_ms.unwrap_or_else(|| self.backoff_ms(deliveries));
                    failures.push(self.failure(
                        cx,
                        offset,
                        delay_ms,
                        "the worker released the record",
                    ));
                }
                AckAction::Reject => {
                    let stage = Stage::Rejecting { reason: ack.reason.clone() };
                    failures.push((offset, Attempt { deliveries, stage }));
                }
                AckAction::Renew if is_planted(Bug::RenewalIgnored) => {}
                AckAction::Renew => {
                    let ms = time_ms.unwrap_or(self.settings().lease_ms).min(LEASE_MS_MAX);
                    self.leases.extend(
                        offset,
                        ack.lease,
                        cx.now.monotonic + Nanos::from_millis(ms.into()),
                    );
                }
                AckAction::Return => {
                    failures.push((offset, self.uncounted_attempt(cx.now.wall, offset)))
                }
            }
        }
        // A refusal or a renewal writes no record of its own, but a deposed leader must not report it.
        if !refused.is_empty() || acks.iter().any(|ack| ack.action == AckAction::Renew) {
            cx.write_barrier();
        }
        self.finish(cx, Outcome::Accepted, &accepted);
        self.record_failures(cx.journal, &failures);
        refused
    }

    fn backoff_ms(&self, deliveries: u32) -> u32 {
        let factor = if is_planted(Bug::BackoffIgnored) {
            0
        } else {
            2u32.saturating_pow(deliveries.saturating_sub(1))
        };
        self.settings().backoff_ms.saturating_mul(factor).min(self.settings().backoff_ms_max)
    }

    /// The state of a record after a delivery without success.
    fn failure(
        &self,
        cx: &Context<'_>,
        offset: Offset,
        delay_ms: u32,
        cause: &str,
    ) -> (Offset, Attempt) {
        let deliveries = self.progress.deliveries(offset);
        let stage =
            match self.is_last_delivery(deliveries) && !is_planted(Bug::DeliveryLimitIgnored) {
                true => Stage::Rejecting { reason: format!("delivery limit reached: {cause}") },
                false => Stage::Released { at: cx.now.wall, delay_ms },
            };
        (offset, Attempt { deliveries, stage })
    }

    fn record_failures(&mut self, journal: &mut Journal, failures: &[(Offset, Attempt)]) {
        for (offset, attempt) in failures {
            schedule(&mut self.failed, &self.clock, *offset, &attempt.stage);
        }
        for chunk in failures.chunks(ATTEMPTS_MAX) {
            self.write(journal, Record::Attempts { attempts: chunk.into() });
        }
    }

    /// Finishes rejected records, as long as `append` takes their dead letters. The journal follows these in the lane, so no
    /// crash leaves a finished record without its copy.
    pub fn finish_rejections(
        &mut self,
        cx: &mut Context<'_>,
        mut append: impl FnMut(DeadLetter<'_>) -> bool,
    ) {
        let needs_copy =
            !self.settings().dead_letter_topic.is_empty() && !is_planted(Bug::DeadLetterDropped);
        let mut rejected = Vec::new();
        while let Some(&offset) = self.failed.rejecting.first()
            && let Some(&Attempt { deliveries, stage: Stage::Rejecting { ref reason } }) =
                self.progress.attempts.get(&offset)
        {
            let letter = self.failed.get(offset).map(|record| DeadLetter {
                queue: &self.name,
                record,
                reason,
                deliveries,
            });
            if needs_copy && !letter.is_some_and(&mut append) {
                break;
            }
            self.failed.rejecting.pop_first();
            self.failed.take(offset);
            push_range(&mut rejected, offset..offset.next());
        }
        self.finish(cx, Outcome::Rejected, &rejected);
    }

    /// Finishes offsets in any state, unless all are finished.
    fn drop_records(&mut self, cx: &mut Context<'_>, outcome: Outcome, offsets: Range<Offset>) {
        if self.progress.finished.next_missing(offsets.start) < offsets.end {
            self.finish(cx, outcome, &[offsets]);
        }
    }

    fn finish(&mut self, cx: &mut Context<'_>, outcome: Outcome, ranges: &[Range<Offset>]) {
        let attempts_before = self.progress.attempts.len();
        for chunk in ranges.chunks(RANGES_MAX) {
            self.write(cx.journal, Record::Finished { outcome, ranges: chunk.into() });
        }
        ranges.iter().for_each(|range| self.window.remove(range.clone()));
        // An accepted or rejected record has left `leases` and `failed` already. Other outcomes hit records in any stage.
        if !matches!(outcome, Outcome::Accepted | Outcome::Rejected)
            && self.progress.attempts.len() < attempts_before
        {
            ranges.iter().for_each(|range| self.leases.end(range.clone()));
            self.failed.remove(|offset| !self.progress.attempts.contains_key(&offset));
        }
    }

    /// Applies a record, and queues it for the log. Nothing else changes `progress`, so a replay gives the same state.
    fn write(&mut self, journal: &mut Journal, record: Record) {
        self.progress.apply(&record);
        journal.push(&self.name, record);
    }

    pub fn write_snapshot(&self, journal: &mut Journal) {
        self.progress.snapshot().into_iter().for_each(|record| journal.push(&self.name, record));
    }

    pub fn delete(self, journal: &mut Journal) {
        journal.push(&self.name, Record::Deleted);
    }

    /// `end`: the partition's high watermark.
    pub fn status(&self, end: Offset, oldest_max: u32) -> QueueStatus {
        let Progress { settings, finished, attempts, totals, .. } = &self.progress;
        let Totals { accepted, rejected, expired, unreadable } = *totals;
        let first = finished.next_missing(Offset(0));
        let unfinished =
            std::iter::successors(Some(first), |offset| Some(finished.next_missing(offset.next())));
        let pending = |offset| {
            let state = match attempts.get(&offset).map(|attempt| &attempt.stage) {
                None => PendingState::Waiting,
                Some(Stage::Leased) => PendingState::Leased,
                Some(Stage::Released { .. }) => PendingState::Retrying,
                Some(Stage::Rejecting { .. }) => PendingState::Rejecting,
            };
            QueuePending { offset, deliveries: self.progress.deliveries(offset), state }
        };
        QueueStatus {
            queue: self.name.to_string(),
            settings: Some(settings.clone()),
            waiting: end.0.saturating_sub(finished.count() + attempts.len() as u64),
            leased: self.leases.count() as u64,
            retrying: self.failed.retries.len() as u64,
            rejecting: self.failed.rejecting.len() as u64,
            accepted,
            rejected,
            expired,
            unreadable,
            oldest: unfinished
                .take_while(|offset| *offset < end)
                .take(oldest_max as usize)
                .map(pending)
                .collect(),
        }
    }

    /// The next time at which a lease expires or a record becomes due.
    pub fn next_deadline(&self, now: Now) -> Option<Monotonic> {
        let next_retry = self.failed.retries.first().map(|retry| retry.due);
        let due_times = [next_retry, self.window.next_due()].into_iter().flatten();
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

    pub fn settings(&self) -> &QueueSettings {
        &self.progress.settings
    }

    pub fn has_leases(&self) -> bool {
        self.leases.count() > 0
    }

    pub fn is_rejecting(&self) -> bool {
        !self.failed.rejecting.is_empty()
    }

    /// Upper estimate of the bytes of a snapshot.
    pub fn snapshot_bytes(&self) -> usize {
        self.progress.bytes()
    }

    /// Estimate of the heap bytes besides the contents of records.
    pub fn state_bytes(&self) -> usize {
        (self.progress.bytes() + self.window.spilled.bytes()).max(STATE_BYTES_MIN)
    }

    /// Estimate of the heap bytes of records that could be read again.
    pub fn cached_bytes(&self) -> usize {
        self.window.bytes() + self.failed.bytes()
    }
}

fn schedule(failed: &mut Failed, clock: &Clock, offset: Offset, stage: &Stage) {
    match *stage {
        Stage::Leased => {}
        Stage::Released { at, delay_ms } => {
            _ = failed.retries.insert(Rank { due: clock.after(at, delay_ms.into()), offset })
        }
        Stage::Rejecting { .. } => _ = failed.rejecting.insert(offset),
    }
}

fn copy(offset: Offset, record: &batch::Record<'_>) -> QueueRecord {
    let mut headers = Vec::with_capacity(record.headers().count());
    headers.extend(record.headers().map(|header| QueueHeader {
        name: header.name.into(),
        value: header.value.map(Vec::from),
    }));
    let (key, value) = (record.key.map(Vec::from), record.value.map(Vec::from));
    QueueRecord { offset, deliveries: 0, timestamp_ms: record.timestamp, key, value, headers }
}
