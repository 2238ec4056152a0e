//! The lifecycle of a log, from startup to shutdown.
//!
//! ```text
//! one replica  New ─ Starting ──────────────────────── Running ─ Stopping ─ Closing ─ Stopped
//! replicated   New ─ Starting ─ [Dormant] ─ Resuming ─ Running ─ …
//! ```
//! Shutdown may begin in any phase. Failure is not a phase, since a failed log still serves reads.

use super::common::Common;
use super::event::{LogEvent, RecoveryReport};

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Phase {
    #[default]
    New,
    /// The log recovers, and then prepares its first segment since startup.
    Starting,
    /// The log is recovered and readable, but writes nothing until [`crate::Log::resume`] is called. Only replicated
    /// lanes have this phase.
    Dormant,
    /// The log is preparing its first segment since startup. Only replicated lanes have this phase.
    Resuming,
    Running,
    /// The log accepts no more entries, and is making the appended entries durable.
    Stopping,
    /// The log is waiting for its files to be closed.
    Closing,
    Stopped,
}

/// A log's phase, and the events that report phase changes to the shard.
#[derive(Debug, Default)]
pub struct Lifecycle {
    phase: Phase,
    /// Whether recovery has finished. The phase does not imply this, because a log may stop before or after its
    /// recovery finishes.
    is_recovered: bool,
    /// The result of the recovery. It is kept here until [`LogEvent::Recovered`] is sent.
    report: Option<RecoveryReport>,
}

impl Lifecycle {
    pub fn phase(&self) -> Phase {
        self.phase
    }

    pub fn is_recovered(&self) -> bool {
        self.is_recovered
    }

    pub fn is_dormant(&self) -> bool {
        self.phase == Phase::Dormant
    }

    /// Whether the log is still recovering or preparing its first segment since startup.
    pub fn is_opening(&self) -> bool {
        matches!(self.phase, Phase::Starting | Phase::Resuming)
    }

    pub fn is_running(&self) -> bool {
        self.phase == Phase::Running
    }

    /// Whether shutdown has begun. This stays true after shutdown is complete.
    pub fn is_closing(&self) -> bool {
        matches!(self.phase, Phase::Stopping | Phase::Closing | Phase::Stopped)
    }

    pub fn become_starting(&mut self) {
        assert_eq!(self.phase, Phase::New);
        self.phase = Phase::Starting;
    }

    /// Called when recovery is done. The shard gets the report once the log is running or dormant.
    pub fn on_recovered(&mut self, report: RecoveryReport) {
        self.is_recovered = true;
        self.report = Some(report);
    }

    /// Sends [`LogEvent::Recovered`], once. `writable` is false if the disk is so full that the log cannot begin a
    /// segment soon.
    pub fn announce_recovered(&mut self, common: &mut Common, writable: bool) {
        if let Some(mut report) = self.report.take() {
            report.writable = writable;
            self.phase = Phase::Running;
            common.events.push_back(LogEvent::Recovered(report));
        }
    }

    pub fn become_dormant(&mut self, common: &mut Common) {
        // `announce_recovered` sets the phase to `Running`, so `Dormant` must be set afterwards.
        self.announce_recovered(common, true);
        self.phase = Phase::Dormant;
    }

    pub fn become_resuming(&mut self) {
        self.phase = Phase::Resuming;
    }

    /// Called when the first write group in a replica's new segment is durable.
    pub fn announce_resumed(&mut self, common: &mut Common) {
        match &mut self.report {
            // The log was never dormant, so a single event tells the shard that the log has both recovered and resumed.
            Some(report) => {
                report.resumed = true;
                self.announce_recovered(common, true);
            }
            None => common.events.push_back(LogEvent::Resumed),
        }
        self.phase = Phase::Running;
    }

    pub fn become_stopping(&mut self) {
        if !self.is_closing() {
            self.phase = Phase::Stopping;
        }
    }

    pub fn become_closing(&mut self) {
        self.phase = Phase::Closing;
    }

    pub fn become_stopped(&mut self, common: &mut Common) {
        self.phase = Phase::Stopped;
        common.events.push_back(LogEvent::Stopped);
    }
}
