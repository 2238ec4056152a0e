//! Checks records with a deadline against the bytes that their client's sockets have taken.
//!
//! - The result comes by the deadline.
//! - A record that has not left by then never leaves.
//! - A record that has not left is not called unknown.
//!
//! `history` checks that a stored record is read once, and that one with a definite error is never read.

use std::collections::BTreeMap;

use corelog_protocol::batch::BatchView;
use corelog_protocol::produce::Produce;

use super::record::{RecordId, record_ids};
use crate::trace::{Checked, Violation};

#[derive(Debug, Default)]
pub struct DeadlineCheck {
    records: BTreeMap<RecordId, Watched>,
    /// Records that have failed without leaving, and those with an unknown outcome.
    pub withheld: u64,
    pub unknown: u64,
}

#[derive(Debug)]
struct Watched {
    deadline: u64,
    has_left: bool,
}

impl DeadlineCheck {
    pub fn on_accepted(&mut self, id: RecordId, deadline: u64) {
        self.records.insert(id, Watched { deadline, has_left: false });
    }

    /// A client's socket has taken the last byte of this request.
    pub fn on_request_left(&mut self, request: &[u8], now: u64) -> Checked {
        let bytes = request.get(Produce::HEAD_BYTES..).filter(|_| !self.records.is_empty());
        let Some(Ok(batch)) = bytes.map(BatchView::check_header) else { return Ok(()) };
        for (_, id) in record_ids(&batch) {
            let Some(record) = self.records.get_mut(&id) else { continue };
            if !record.has_left && now > record.deadline {
                return Err(violation(id, "has left its client after its deadline"));
            }
            record.has_left = true;
        }
        Ok(())
    }

    pub fn on_result(&mut self, id: RecordId, is_unknown: bool, now: u64) -> Checked {
        let Some(record) = self.records.get(&id) else { return Ok(()) };
        if now > record.deadline {
            return Err(violation(id, "has got its result after its deadline"));
        }
        if is_unknown && !record.has_left {
            return Err(violation(id, "has an unknown outcome, but has never left its client"));
        }
        self.withheld += u64::from(!record.has_left);
        self.unknown += u64::from(is_unknown);
        Ok(())
    }
}

fn violation(id: RecordId, text: &str) -> Violation {
    Violation::new("deadline", format!("{id:?} {text}"))
}
