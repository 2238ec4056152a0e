//! The status of a queue, for operators and metrics.

use corelog_protocol::ids::Offset;
use corelog_protocol::message::{PendingState, QueuePending, QueueStatus};

use super::record::{Stage, Totals};
use super::{Availability, Context, Progress, Queue};

impl Queue {
    /// Returns the queue's status, which lists up to `oldest_max` unfinished records.
    pub fn status(&self, cx: &Context<'_>, oldest_max: u32) -> QueueStatus {
        self.status_from(cx, Offset(0), oldest_max)
    }

    /// Like [`Self::status`], but lists only records from this offset on.
    pub fn status_from(&self, cx: &Context<'_>, from: Offset, oldest_max: u32) -> QueueStatus {
        let Progress { finished, attempts, totals, .. } = &self.progress;
        let Totals { accepted, rejected, expired, unreadable } = *totals;
        let (now, end) = (cx.now.wall, cx.readable.end);
        let first = finished.next_missing(Offset(0));
        let listed_first = finished.next_missing(from.min(end));
        let unfinished = std::iter::successors(Some(listed_first), |offset| {
            Some(finished.next_missing(offset.next()))
        });
        let oldest = unfinished.take_while(|offset| *offset < end).take(oldest_max as usize);

        let waiting = end.0.saturating_sub(finished.count() + attempts.count());
        let delayed = self.census.delayed_count().min(waiting);
        let next_due = self.failed.next_due().into_iter().chain(self.window.earliest_due()).min();

        QueueStatus {
            queue: self.name.to_string(),
            settings: Some(self.settings().clone()),
            waiting,
            leased: (self.leases.count() + self.staged.len()) as u64,
            retrying: self.failed.retrying_count(),
            rejecting: self.failed.rejecting_count(),
            accepted,
            rejected,
            expired,
            unreadable,
            oldest: oldest.map(|offset| self.pending(cx, offset)).collect(),
            canceled: self.progress.canceled_total,
            delayed,
            uncounted: end.0.saturating_sub(self.census.head().0).min(waiting - delayed),
            overdue_ms: next_due.filter(|due| *due < now).map_or(0, |due| now.0.abs_diff(due.0)),
            is_out_of_memory: self.is_out_of_memory(cx),
            first_unfinished: first,
            own_settings: Some(self.own_settings()).filter(|own| *own != self.settings()).cloned(),
        }
    }

    fn pending(&self, cx: &Context<'_>, offset: Offset) -> QueuePending {
        let mut pending = QueuePending { offset, ..QueuePending::default() };
        let Some(attempt) = self.progress.attempts.get(offset) else { return pending };
        pending.deliveries = attempt.deliveries;
        pending.state = match attempt.stage {
            Stage::Held(lease) => {
                let left = self.leases.deadline(offset).map(|at| at.since(cx.now.monotonic));
                pending.wait_ms = left.map_or(lease.length_ms.into(), |nanos| nanos / 1_000_000);
                pending.worker = lease.worker.unwrap_or(0);
                PendingState::Leased
            }
            Stage::Released { at, delay_ms } => {
                let due = self.clock.after(at, delay_ms.into()).max(cx.now.wall);
                pending.wait_ms = due.0.abs_diff(cx.now.wall.0);
                PendingState::Retrying
            }
            Stage::Isolated => PendingState::Retrying,
            Stage::Staged(_) => PendingState::Leased,
            Stage::Rejecting { .. } => PendingState::Rejecting,
        };
        pending
    }

    /// Whether further reads would change the counts of due and delayed records.
    pub fn is_counting(&self, cx: &Context<'_>) -> bool {
        let seeks_next = self.window.next_due().is_none() && self.window.may_find_more(cx.now.wall);
        self.census.head() < cx.readable.end || seeks_next
    }

    /// Whether the queue is holding back potentially due records because its state has no space to grow.
    pub fn is_out_of_memory(&self, cx: &Context<'_>) -> bool {
        let has_due = || self.window.earliest_due().is_some_and(|due| due <= cx.now.wall);
        let is_stalled = !self.has_room(cx)
            && self.availability(cx) == Availability::Empty
            && (self.unread_count(cx) > 0 || has_due());
        is_stalled || self.has_overflowed
    }

    /// An upper bound on the number of records whose due times the queue has not read yet.
    pub fn unread_count(&self, cx: &Context<'_>) -> u64 {
        self.window.unread_count(cx.readable.end)
    }

    /// The number of records that were removed by retention, compaction or a trim before they were finished.
    pub fn expired_total(&self) -> u64 {
        self.progress.totals.expired
    }

    /// Number of records that the queue has skipped, because they were damaged or too large.
    pub fn unreadable_total(&self) -> u64 {
        self.progress.totals.unreadable
    }
}
