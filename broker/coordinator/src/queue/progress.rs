//! The durable state of a queue in one partition: a fold over its records.

use std::collections::BTreeMap;
use std::sync::Arc;

use corelog_api::Subject;
use corelog_base::offset_set::OffsetSet;
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::ids::Offset;
use corelog_protocol::message::{QueueSettings, REASON_BYTES_MAX};

use super::record::{ATTEMPTS_MAX, Attempt, Outcome, RANGES_MAX, Record, Stage, Totals};

/// Estimate of the heap bytes of an attempt, with its lease or its reason.
const ATTEMPT_BYTES: usize = 120 + REASON_BYTES_MAX;

/// An offset that is neither finished nor attempted waits for its first delivery, and costs nothing here.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Progress {
    pub(super) settings: QueueSettings,
    /// The subject that has chosen the settings.
    pub(super) owner: Subject,
    pub(super) finished: OffsetSet,
    pub(super) attempts: BTreeMap<Offset, Attempt>,
    pub(super) totals: Totals,
}

/// The queues of a partition during the replay of its state.
#[derive(Debug, Default)]
pub struct Replay {
    pub queues: BTreeMap<Arc<str>, Progress>,
}

impl Progress {
    pub(super) fn apply(&mut self, record: &Record) {
        match record {
            Record::Settings(settings) => {
                (self.settings, self.owner) = (settings.clone(), Subject::Unsecured)
            }
            Record::OwnedSettings { settings, owner } => {
                (self.settings, self.owner) = (settings.clone(), owner.clone())
            }
            Record::Deleted | Record::Barrier => {}
            Record::Leased { ranges } => {
                for offset in ranges.iter().flat_map(|range| range.start.0..range.end.0) {
                    let attempt = self.attempts.entry(Offset(offset)).or_default();
                    *attempt = Attempt {
                        deliveries: attempt.deliveries.saturating_add(1),
                        stage: Stage::Leased,
                    };
                }
            }
            Record::Attempts { attempts } => self.attempts.extend(attempts.iter().cloned()),
            Record::Finished { outcome, ranges } => {
                let before = self.finished.count();
                for range in ranges {
                    self.finished.insert(range);
                    self.attempts.extract_if(range.clone(), |_, _| true).for_each(drop);
                }
                let total = match outcome {
                    Outcome::Uncounted => return,
                    Outcome::Accepted => &mut self.totals.accepted,
                    Outcome::Rejected => &mut self.totals.rejected,
                    Outcome::Expired => &mut self.totals.expired,
                    Outcome::Unreadable => &mut self.totals.unreadable,
                };
                *total = total.saturating_add(self.finished.count() - before);
            }
            Record::FinishedWords { words } => {
                for &(index, bits) in words {
                    self.finished.insert_word(index, bits);
                    // Such attempts exist only if the record that finished them was lost.
                    let word = Offset(index * 64)..Offset(index * 64 + 64);
                    self.attempts
                        .extract_if(word, |offset, _| bits >> (offset.0 % 64) & 1 == 1)
                        .for_each(drop);
                }
            }
            Record::Totals(totals) => self.totals = *totals,
        }
    }

    /// Records that rebuild this state. Replaying them on top of it changes nothing, so a partly written snapshot is harmless.
    pub(super) fn snapshot(&self) -> Vec<Record> {
        let runs: Vec<_> = self.finished.runs().collect();
        let words: Vec<_> =
            self.finished.words().filter(|_| !is_planted(Bug::SnapshotOmitsFinished)).collect();
        let attempts: Vec<_> = self.attempts.clone().into_iter().collect();
        let mut records = vec![
            Record::settings(self.settings.clone(), self.owner.clone()),
            Record::Totals(self.totals),
        ];
        let outcome = Outcome::Uncounted;
        for chunk in runs.chunks(RANGES_MAX) {
            records.push(Record::Finished { outcome, ranges: chunk.into() });
        }
        for chunk in words.chunks(RANGES_MAX) {
            records.push(Record::FinishedWords { words: chunk.into() });
        }
        for chunk in attempts.chunks(ATTEMPTS_MAX) {
            records.push(Record::Attempts { attempts: chunk.into() });
        }
        records
    }

    pub(super) fn deliveries(&self, offset: Offset) -> u32 {
        self.attempts.get(&offset).map_or(0, |attempt| attempt.deliveries)
    }

    /// Estimate of heap bytes.
    pub fn bytes(&self) -> usize {
        self.finished.bytes() + self.attempts.len() * ATTEMPT_BYTES
    }
}

impl Replay {
    /// Applies a committed record of the queue with this name.
    pub fn apply(&mut self, name: &str, record: Record) {
        match record {
            Record::Finished { outcome: Outcome::Accepted, .. }
                if is_planted(Bug::AcceptanceNotReplayed) => {}
            Record::Leased { .. } if is_planted(Bug::DeliveriesNotReplayed) => {}
            Record::Deleted => _ = self.queues.remove(name),
            Record::Settings(_) | Record::OwnedSettings { .. } => {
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
