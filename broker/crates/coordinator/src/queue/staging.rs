//! Accepting records within a transaction. The staged acceptances replace the leases, and the transaction's outcome
//! decides what happens to the records.
//!
//! A commit accepts the records. An abort counts like a lease expiry, so a job that always fails still becomes a dead
//! letter.

use std::collections::BTreeSet;

use corelog_protocol::batch::TransactionOutcome;
use corelog_protocol::ids::{Offset, ProducerId};

use super::attempts::Attempts;
use super::record::{Attempt, Outcome, Stage, push_range};
use super::{Context, Queue};

/// Lists the staged records of a queue that was replayed.
pub fn index_of(attempts: &Attempts) -> BTreeSet<(ProducerId, Offset)> {
    let mut staged = BTreeSet::new();
    for word in attempts.words() {
        if let Stage::Staged(producer) = word.attempt.stage {
            staged.extend(word.offsets().map(|offset| (producer, offset)));
        }
    }
    staged
}

impl Queue {
    /// Stages the acceptance of a record. Returns false if its lease has ended. This is idempotent.
    pub fn stage(
        &mut self,
        cx: &mut Context<'_>,
        producer: ProducerId,
        offset: Offset,
        lease: u64,
    ) -> bool {
        if self.is_staged(producer, offset) {
            return true;
        }
        let Some(lease) = self.leases.get(offset, lease) else { return false };
        self.roster.on_accepted(lease.worker);

        let attempt = Attempt {
            deliveries: self.progress.deliveries(offset),
            stage: Stage::Staged(producer),
        };
        self.write_attempts(cx.journal, &[(offset, attempt)], None);
        self.staged.insert((producer, offset));
        true
    }

    /// Accepts or releases the records that a producer has staged. This is idempotent.
    pub fn end_transaction(
        &mut self,
        cx: &mut Context<'_>,
        producer: ProducerId,
        outcome: TransactionOutcome,
    ) {
        let of_producer = (producer, Offset(0))..=(producer, Offset(u64::MAX));
        let mut offsets: Vec<_> =
            self.staged.extract_if(of_producer, |_| true).map(|(_, offset)| offset).collect();
        offsets.retain(|offset| self.is_staged(producer, *offset));
        if outcome == TransactionOutcome::Commit {
            let mut accepted = Vec::new();
            offsets.into_iter().for_each(|offset| push_range(&mut accepted, offset..offset.next()));
            return self.finish(cx, Outcome::Accepted, &accepted);
        }
        let release =
            |offset| (offset, self.abandoned(cx.now.wall, offset, "its transaction was aborted"));
        let released: Vec<_> = offsets.into_iter().map(release).collect();
        self.write_attempts(cx.journal, &released, None);
    }

    fn is_staged(&self, producer: ProducerId, offset: Offset) -> bool {
        self.progress
            .attempts
            .get(offset)
            .is_some_and(|attempt| attempt.stage == Stage::Staged(producer))
    }
}
