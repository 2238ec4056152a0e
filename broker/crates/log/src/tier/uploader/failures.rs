//! Tracks failed uploads, for the health report and for the backoff before the next attempt.
//!
//! If the same defect (a missing or damaged object) occurs twice in a row, an alarm is raised. The leader reports the
//! alarm to the controller.

use corelog_base::io::bucket::BucketError;
use corelog_base::io::time::Nanos;
use corelog_protocol::backoff::Backoff;
use corelog_protocol::ids::{LaneId, Lsn};
use corelog_remote_log::cut::Alarm;

use crate::step::LogConfig;

/// Maximum backoff after failed uploads, in ticks.
const PAUSE_TICKS_MAX: u64 = 16;

#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum UploadFailure {
    #[error("{0}")]
    Bucket(BucketError),
    /// The log cannot read the entry with this LSN.
    #[error("entry {} is unreadable on the broker's own disk: check that disk", .0.0)]
    Unreadable(Lsn),
}

#[derive(Debug, Default)]
pub struct Failures {
    /// The latest upload failure, or `None` after an upload has succeeded.
    last: Option<UploadFailure>,
    /// Number of uploads abandoned since the last success.
    count: u32,
    /// The highest LSN that a scan could not read.
    unreadable: Option<Lsn>,
    /// Whether an object was found missing or damaged since the last success.
    has_met_defect: bool,
    /// The last object that was found missing or damaged. `alarm` is set when the same object is found defective twice.
    /// Only a repair clears these two fields, because a different task may succeed without touching the object.
    suspect: Option<Alarm>,
    alarm: Option<Alarm>,
}

impl Failures {
    pub fn last(&self) -> Option<&UploadFailure> {
        self.last.as_ref()
    }

    pub fn unreadable(&self) -> Option<Lsn> {
        self.unreadable
    }

    pub fn has_met_defect(&self) -> bool {
        self.has_met_defect
    }

    pub fn alarm(&self) -> Option<Alarm> {
        self.alarm
    }

    pub fn on_failure(&mut self, lane: LaneId, error: UploadFailure) {
        // An outage is logged once, however many attempts fail.
        if self.last.is_none() {
            tracing::warn!(
                lane = lane.0,
                "an upload to the bucket failed and will be retried: {error}"
            );
        }
        if let UploadFailure::Unreadable(lsn) = error {
            self.unreadable = self.unreadable.max(Some(lsn));
        }
        if let UploadFailure::Bucket(error) = &error
            && let Some(alarm) = Alarm::of(error)
        {
            self.has_met_defect = true;
            // `replace` returns the previous defect, so this checks whether the same one has recurred.
            if self.suspect.replace(alarm) == Some(alarm) {
                self.alarm = Some(alarm);
            }
        }
        self.last = Some(error);
    }

    /// Returns the backoff after an abandoned upload. The backoff doubles with each failure.
    pub fn next_pause(&mut self, config: &LogConfig) -> Nanos {
        let backoff = Backoff { first: config.ticks(1), longest: config.ticks(PAUSE_TICKS_MAX) };
        let pause = backoff.pause(self.count);
        self.count += 1;
        pause
    }

    pub fn on_success(&mut self, lane: LaneId) {
        if self.last.take().is_some() {
            tracing::info!(lane = lane.0, "uploads to the bucket are working again");
        }
        self.count = 0;
        self.has_met_defect = false;
        // An alarm about the claim needs no repair, so a successful upload clears it. All other alarms stay until a
        // repair.
        self.alarm.take_if(|alarm| *alarm == Alarm::Claim);
    }

    pub fn on_repaired(&mut self) {
        self.suspect = None;
        self.alarm = None;
    }
}
