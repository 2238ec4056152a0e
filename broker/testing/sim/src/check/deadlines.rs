//! Checks records that have a deadline against the bytes written to their client's sockets.
//!
//! - The result arrives by the deadline.
//! - A record that has not been sent by then is never sent.
//! - An unsent record is never reported as having an unknown outcome.
//!
//! `history` checks that a stored record is read once, and that one with a definite error is never read.

use std::collections::BTreeMap;

use corelog_protocol::batch::BatchView;
use corelog_protocol::frame::FrameHeader;

use super::record::{RecordId, record_ids};
use crate::trace::{Checked, Violation};

#[derive(Debug, Default)]
pub struct DeadlineCheck {
    records: BTreeMap<RecordId, Watched>,
    /// Records that failed without being sent, and records with an unknown outcome.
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

    /// Called when the last byte of this request has been written to the client's socket.
    pub fn on_request_left(&mut self, request: &[u8], now: u64) -> Checked {
        let header =
            FrameHeader::decode(request, u32::MAX).ok().filter(|_| !self.records.is_empty());
        let bytes = header.and_then(|header| header.payload(request).ok());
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
