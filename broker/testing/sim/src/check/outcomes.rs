//! I37 and I38: every unknown outcome is resolved, and conditional appends are linearizable.
//!
//! `history` treats a resolution like any other result, so it notices a "never stored" record that is read, and a
//! "stored" record that is missing or at another offset.

use std::collections::BTreeMap;

use corelog::engine::Unresolved;

use super::record::RecordId;
use crate::trace::{Checked, Violation};

#[derive(Debug, Default)]
pub struct OutcomeCheck {
    /// Records that await their resolution, by client and batch, each with its position in the batch.
    unresolved: BTreeMap<(usize, u64), Vec<(u32, RecordId)>>,
    conditional: BTreeMap<RecordId, Conditional>,
}

#[derive(Clone, Copy, Debug)]
struct Conditional {
    expected: u64,
    /// How far the partition was known to be committed when the record was sent.
    end_min: u64,
}

impl OutcomeCheck {
    pub fn on_unknown(&mut self, client: usize, unresolved: &Unresolved, records: &[RecordId]) {
        assert_eq!(unresolved.positions.len(), records.len());
        let records = unresolved.positions.iter().copied().zip(records.iter().copied());
        self.unresolved.entry((client, unresolved.batch)).or_default().extend(records);
    }

    /// Removes and returns the records of a resolved batch.
    pub fn on_resolved(&mut self, client: usize, batch: u64) -> Vec<(u32, RecordId)> {
        self.unresolved.remove(&(client, batch)).unwrap_or_default()
    }

    pub fn unresolved_count(&self) -> usize {
        self.unresolved.values().map(Vec::len).sum()
    }

    pub fn on_conditional(&mut self, id: RecordId, expected: u64, end_min: u64) {
        self.conditional.insert(id, Conditional { expected, end_min });
    }

    /// Returns whether the record was conditional.
    pub fn on_stored(&self, id: RecordId, offset: Option<u64>) -> Result<bool, Violation> {
        match self.conditional.get(&id) {
            Some(record) if offset != Some(record.expected) => {
                Err(Violation::new("I38", format!("{id:?} is stored at {offset:?}: {record:?}")))
            }
            found => Ok(found.is_some()),
        }
    }

    /// `may_shrink` means that the medium may have lost committed records.
    pub fn on_mismatch(&self, id: RecordId, end: u64, may_shrink: bool) -> Checked {
        match self.conditional.get(&id) {
            Some(record) if end != record.expected && (end >= record.end_min || may_shrink) => {
                Ok(())
            }
            record => Err(Violation::new(
                "I38",
                format!("{id:?} is refused with the end {end}: {record:?}"),
            )),
        }
    }
}
