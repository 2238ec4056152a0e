//! Checks how soon producers get the results for their records.
//!
//! - A connection that dies silently never delays a record by 3 s.
//! - No outcome is reported as unknown while there is still time to determine it.

use std::collections::BTreeMap;

use super::record::RecordId;
use crate::trace::{Checked, Violation};

const PAUSE_NANOS_MAX: u64 = 3_000_000_000;

/// Maximum backoff before a retry. A client abandons a batch if the retry would come too late.
const RETRY_NANOS_MAX: u64 = 1_500_000_000;

#[derive(Debug, Default)]
pub struct DeliveryCheck {
    /// Records without a result, each with the time it was accepted and its delivery timeout.
    open: BTreeMap<RecordId, (u64, u64)>,
    /// Whether silent connections are the only cause of delays in this run.
    pub limits_pauses: bool,
    first_death: Option<u64>,
    /// Records that have waited more than a second, but less than the limit.
    pub paused: u64,
}

impl DeliveryCheck {
    pub fn on_accepted(&mut self, id: RecordId, now: u64, timeout: u64) {
        self.open.insert(id, (now, timeout));
    }

    pub fn on_silent_death(&mut self, now: u64) {
        self.first_death.get_or_insert(now);
    }

    pub fn on_finished(&mut self, id: RecordId, now: u64) -> Checked {
        let Some((accepted, _)) = self.open.remove(&id) else { return Ok(()) };
        self.check_pause(id, accepted, now)
    }

    pub fn on_outcome_unknown(&mut self, id: RecordId, now: u64) -> Checked {
        // A record inherits its batch's deadline, and the batch may be older by an eighth of the timeout.
        if let Some(&(accepted, timeout)) = self.open.get(&id)
            && now + RETRY_NANOS_MAX + timeout / 8 < accepted + timeout
        {
            let text = format!(
                "{id:?} was given up with an unknown outcome after {} of {timeout} ns",
                now - accepted
            );
            return Err(Violation::new("client", text));
        }
        self.on_finished(id, now)
    }

    /// Checks the record that has waited longest. Later delays have other causes.
    pub fn end_pauses(&mut self, now: u64) -> Checked {
        let oldest = self.open.iter().map(|(id, (accepted, _))| (*accepted, *id)).min();
        let checked = oldest.map_or(Ok(()), |(accepted, id)| self.check_pause(id, accepted, now));
        self.limits_pauses = false;
        checked
    }

    fn check_pause(&mut self, id: RecordId, accepted: u64, now: u64) -> Checked {
        let Some(death) = self.first_death.filter(|_| self.limits_pauses) else { return Ok(()) };
        let pause = now - accepted.max(death);
        if pause >= PAUSE_NANOS_MAX {
            return Err(Violation::new(
                "client",
                format!("{id:?} has waited {pause} ns after a connection went silent"),
            ));
        }
        self.paused += u64::from(pause > 1_000_000_000);
        Ok(())
    }
}
