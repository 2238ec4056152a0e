//! The durable state of a queue in one partition: a fold over its records.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use corelog_api::Subject;
use corelog_base::offset_set::OffsetSet;
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::ids::Offset;
use corelog_protocol::message::{LeaseEnd, QueueSettings};

use super::attempts::Attempts;
use super::record::{ATTEMPTS_MAX, Attempt, Outcome, RANGES_MAX, Record, Stage, Totals};
use super::removal::Removal;
use super::revocations::Revocations;

/// An offset that is neither finished nor attempted is waiting for its first delivery, and uses no memory here.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Progress {
    pub(super) settings: QueueSettings,
    /// The subject that chose the settings.
    pub(super) owner: Subject,
    pub(super) finished: OffsetSet,
    /// The records that count as finished because the queue could not read them. They must stay in the log, because a
    /// broker with more memory can read some of them.
    pub(super) skipped: OffsetSet,
    pub(super) attempts: Attempts,
    pub(super) revocations: Revocations,
    pub(super) totals: Totals,
    pub(super) canceled_total: u64,
    /// Whether the queue was deleted, leaving only `finished` and `skipped`.
    is_deleted: bool,
}

/// The queues of a partition during the replay of its state.
#[derive(Debug, Default)]
pub struct Replay {
    pub queues: BTreeMap<Arc<str>, Progress>,
    pub removal: Removal,
}

impl Progress {
    pub(super) fn apply(&mut self, record: &Record) {
        match record {
            Record::Settings(settings) => self.configure(settings, &Subject::UNSECURED),
            Record::OwnedSettings { settings, owner } => self.configure(settings, owner),
            Record::Forgotten | Record::Barrier | Record::Removed(_) => {}
            Record::Deleted => {
                let Self { finished, skipped, .. } = std::mem::take(self);
                *self = Self { finished, skipped, is_deleted: true, ..Self::default() };
            }
            Record::Granted { lease, ranges } => self.deliver(ranges, Stage::Held(*lease)),
            Record::Attempts { attempts } => {
                attempts.iter().for_each(|(offset, attempt)| self.attempts.insert(*offset, attempt))
            }
            Record::Revoked { cause, attempts } => {
                for (offset, attempt) in attempts {
                    self.revoke(*offset..offset.next(), *cause);
                    self.attempts.insert(*offset, attempt);
                }
            }
            Record::AttemptWords { words } => {
                for word in words {
                    self.attempts.insert_word(word.index, word.bits, &word.attempt);
                }
            }
            Record::Finished { outcome, ranges } => self.finish(*outcome, ranges),
            Record::FinishedWords { words } => {
                for &(index, bits) in words {
                    self.finished.insert_word(index, bits);
                    // A finished offset normally has no attempt left. An attempt can remain if the journal record that
                    // finished the offset was lost.
                    self.attempts.remove_word(index, bits);
                }
            }
            Record::Revocations { horizon, list } => {
                self.revocations = Revocations::new(*horizon, list)
            }
            Record::Totals(totals) => self.totals = *totals,
            Record::CanceledTotal(count) => self.canceled_total = *count,
        }
    }

    fn configure(&mut self, settings: &QueueSettings, owner: &Subject) {
        (self.settings, self.owner, self.is_deleted) = (settings.clone(), owner.clone(), false);
    }

    fn deliver(&mut self, ranges: &[Range<Offset>], stage: Stage) {
        let mut attempt = Attempt { deliveries: 0, stage };
        for offset in ranges.iter().flat_map(|range| range.start.0..range.end.0).map(Offset) {
            attempt.deliveries = self.deliveries(offset).saturating_add(1);
            self.attempts.insert(offset, &attempt);
        }
    }

    /// Records that the leases on these offsets ended without an acknowledgment.
    fn revoke(&mut self, offsets: Range<Offset>, cause: LeaseEnd) {
        for word in self.attempts.words_in(offsets) {
            let Some(lease) = word.attempt.lease() else { continue };
            word.offsets().for_each(|offset| self.revocations.insert(lease.id, offset, cause));
        }
    }

    fn finish(&mut self, outcome: Outcome, ranges: &[Range<Offset>]) {
        let before = self.finished.count();
        for range in ranges {
            if outcome != Outcome::Accepted {
                self.revoke(range.clone(), LeaseEnd::Withdrawn);
            }
            if outcome == Outcome::Unreadable {
                self.skipped.insert(range);
            }
            self.finished.insert(range);
            self.attempts.remove(range);
        }
        let total = match outcome {
            Outcome::Uncounted => return,
            Outcome::Accepted => &mut self.totals.accepted,
            Outcome::Rejected => &mut self.totals.rejected,
            Outcome::Expired => &mut self.totals.expired,
            Outcome::Unreadable => &mut self.totals.unreadable,
            Outcome::Canceled => &mut self.canceled_total,
        };
        *total = total.saturating_add(self.finished.count() - before);
    }

    /// Returns the journal records that rebuild this state. Replaying them on top of the same state changes nothing, so
    /// a partly written snapshot is harmless.
    pub(super) fn snapshot(&self) -> Vec<Record> {
        let attempts: Vec<_> = self.attempts.words().collect();
        let mut records = match self.is_deleted {
            true => vec![Record::Deleted],
            false => vec![
                Record::settings(self.settings.clone(), self.owner.clone()),
                Record::Totals(self.totals),
                Record::CanceledTotal(self.canceled_total),
                self.revocations.snapshot(),
            ],
        };
        records.extend(finishing(&self.finished));
        // The records above have already marked these offsets as finished, so replaying the records below does not add
        // the offsets to the totals again.
        for chunk in self.skipped.ranges().chunks(RANGES_MAX) {
            records.push(Record::Finished { outcome: Outcome::Unreadable, ranges: chunk.into() });
        }
        for chunk in attempts.chunks(ATTEMPTS_MAX) {
            records.push(Record::AttemptWords { words: chunk.into() });
        }
        records
    }

    pub(super) fn deliveries(&self, offset: Offset) -> u32 {
        self.attempts.get(offset).map_or(0, |attempt| attempt.deliveries)
    }

    /// The first offset at or after `from` that is waiting for its first delivery.
    pub(super) fn next_waiting(&self, mut from: Offset) -> Offset {
        loop {
            let unfinished = self.finished.next_missing(from);
            from = self.attempts.skip_within_word(unfinished);
            if from == unfinished {
                return from;
            }
        }
    }

    pub fn is_deleted(&self) -> bool {
        self.is_deleted
    }

    /// Estimated heap usage in bytes.
    pub fn bytes(&self) -> usize {
        self.finished.bytes()
            + self.skipped.bytes()
            + self.attempts.bytes()
            + self.revocations.bytes()
    }
}

/// Returns journal records that mark these offsets as finished but leave the totals unchanged.
pub(super) fn finishing(offsets: &OffsetSet) -> Vec<Record> {
    let runs: Vec<_> = offsets.runs().collect();
    let words: Vec<_> = offsets.words().collect();
    let outcome = Outcome::Uncounted;
    let of_runs =
        runs.chunks(RANGES_MAX).map(|chunk| Record::Finished { outcome, ranges: chunk.into() });
    let of_words =
        words.chunks(RANGES_MAX).map(|chunk| Record::FinishedWords { words: chunk.into() });
    of_runs.chain(of_words).collect()
}

impl Replay {
    /// Applies a committed record to the queue with this name.
    pub fn apply(&mut self, name: &str, record: Record) {
        match record {
            Record::Finished { outcome: Outcome::Accepted, .. }
                if is_planted(Bug::AcceptanceNotReplayed) => {}
            Record::Removed(jobs) => self.removal.replay(&jobs),
            Record::Forgotten => _ = self.queues.remove(name),
            Record::Settings(_) | Record::OwnedSettings { .. } | Record::Deleted => {
                self.queues.entry(name.into()).or_default().apply(&record)
            }
            // The queue is missing only if its settings were lost.
            _ => {
                if let Some(progress) = self.queues.get_mut(name) {
                    progress.apply(&record);
                }
            }
        }
    }
}
