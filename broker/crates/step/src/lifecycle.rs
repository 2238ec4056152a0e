//! [`Lifecycle`]: a shard's progress from startup to shutdown. `state/lifecycle.rs` drives the transitions.

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::limits::{STOP_DRAIN_MS, STOP_GRACE_MS, STOP_METADATA_GROUP_MS};

use crate::Cx;

#[derive(Debug, Default)]
pub struct Lifecycle {
    /// Time of `Event::Start`.
    started_at: Option<Monotonic>,
    /// Whether a view has been applied. The view may be empty if the metadata could not be read.
    has_view: bool,
    are_lanes_created: bool,
    /// Whether `Effect::Ready` was emitted.
    is_ready: bool,
    shutdown: Shutdown,
}

#[derive(Debug, Default)]
enum Shutdown {
    #[default]
    No,
    /// Controlled shutdown: other brokers are taking over the leaderships. This phase ends at the given time at the
    /// latest.
    Transferring {
        until: Monotonic,
    },
    Stopping(Stopping),
}

#[derive(Clone, Copy, Debug)]
pub struct Stopping {
    /// The time at which the shard stops waiting for requests and clients.
    pub deadline: Monotonic,
    /// The deadline by which this broker leaves the metadata Raft group, even if its disk hangs. The deadline is needed
    /// because a leader that stays in the group keeps the other members from electing a new one.
    pub group_exit_at: Monotonic,
    pub stage: StopStage,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StopStage {
    /// In-flight requests are being answered, and the logs are stopping.
    Answering,
    /// The connections are being closed.
    Disconnecting,
    /// `Effect::Stopped` was emitted.
    Stopped,
}

impl Lifecycle {
    pub fn on_start(&mut self, now: Monotonic) {
        self.started_at = Some(now);
    }

    pub fn is_started(&self) -> bool {
        self.started_at.is_some()
    }

    pub fn uptime(&self, now: Monotonic) -> Nanos {
        now - self.started_at.unwrap_or_default()
    }

    pub fn has_view(&self) -> bool {
        self.has_view
    }

    pub fn set_has_view(&mut self, has_view: bool) {
        self.has_view = has_view;
    }

    pub fn are_lanes_created(&self) -> bool {
        self.are_lanes_created
    }

    pub fn on_lanes_created(&mut self) {
        self.are_lanes_created = true;
    }

    pub fn is_ready(&self) -> bool {
        self.is_ready
    }

    pub fn on_ready(&mut self) {
        self.is_ready = true;
    }

    /// Starts the controlled shutdown. Returns false if the shutdown has already started.
    pub fn begin_transfers(&mut self, now: Monotonic) -> bool {
        let is_first = matches!(self.shutdown, Shutdown::No);
        if is_first {
            self.shutdown =
                Shutdown::Transferring { until: now + Nanos::from_millis(STOP_DRAIN_MS) };
        }
        is_first
    }

    /// Deadline of the controlled shutdown, while this broker is transferring its leaderships.
    pub fn transfers_until(&self) -> Option<Monotonic> {
        match self.shutdown {
            Shutdown::Transferring { until } => Some(until),
            _ => None,
        }
    }

    /// Whether this broker is transferring its leaderships before it stops.
    pub fn is_transferring(&self) -> bool {
        self.transfers_until().is_some()
    }

    pub fn begin_stop(&mut self, cx: &Cx<'_>) {
        let deadline = cx.now.monotonic + Nanos::from_millis(STOP_GRACE_MS);
        let group_exit_at = match cx.config.is_clustered() {
            true => cx.now.monotonic + Nanos::from_millis(STOP_METADATA_GROUP_MS),
            false => deadline,
        };
        self.shutdown =
            Shutdown::Stopping(Stopping { deadline, group_exit_at, stage: StopStage::Answering });
    }

    #[inline]
    pub fn is_stopping(&self) -> bool {
        matches!(self.shutdown, Shutdown::Stopping(_))
    }

    #[inline]
    pub fn stopping(&self) -> Option<Stopping> {
        match self.shutdown {
            Shutdown::Stopping(stopping) => Some(stopping),
            _ => None,
        }
    }

    pub fn set_stop_stage(&mut self, stage: StopStage) {
        if let Shutdown::Stopping(stopping) = &mut self.shutdown {
            stopping.stage = stage;
        }
    }

    /// The next time at which the shutdown advances even if no other event occurs.
    #[inline]
    pub fn next_deadline(&self, now: Monotonic) -> Option<Monotonic> {
        match &self.shutdown {
            Shutdown::No => None,
            Shutdown::Transferring { until } => Some(*until),
            Shutdown::Stopping(stopping) => {
                [stopping.group_exit_at, stopping.deadline].into_iter().find(|due| now < *due)
            }
        }
    }

    /// Whether this broker must not lead anything, because it is shutting down, draining or removed.
    pub fn must_not_lead(&self, cx: &Cx<'_>) -> bool {
        let (state, me) = (cx.view.state(), cx.config.broker);
        self.is_transferring() || state.is_draining(me) || state.is_removed(me)
    }
}

/// Whether the view shows this broker as the leader of any lane that has followers.
pub fn leads_lanes(cx: &Cx<'_>) -> bool {
    let me = Some(cx.config.broker);
    let lanes = cx.view.state().lanes();
    lanes.iter().any(|lane| lane.is_replicated() && lane.leader_id() == me)
}
