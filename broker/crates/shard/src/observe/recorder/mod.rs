//! Records how long produce requests take, and why. No decision in the shard depends on these records.
//!
//! - `histograms`: the stage times of all acknowledged requests.
//! - `slow_log`: the slowest requests, each with the disturbances that coincided with it.
//! - `spans`: when the logs did background work.
//! - `core_use`: the shard's share of its core, from the driver's samples.
//! - `peak`: the highest load of the last hour.
//! - `leaderless`: how long a lane had no leader.
//!
//! Recording allocates nothing. `corelog why-slow` turns the records into causes.

mod core_use;
mod histograms;
mod peak;
mod slow_log;
mod spans;

use core_use::CoreUse;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::limits::RETRY_AFTER_MS;
use corelog_lanes::Lanes;
use corelog_lanes::lane::Lane;
use corelog_lanes::leaderless::RETRY_WITHIN;
use corelog_lanes::pending::PendingAck;
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::{Disturbance, SlowOutcome, SlowRequests, SlowRequestsReply};
use corelog_protocol::produce::StageTimes;
use corelog_step::Cx;
use corelog_step::event::CoreSample;
use histograms::StageHistograms;
use peak::{Load, Peak};
use slow_log::{SlowEntry, SlowLog};
use spans::Spans;

/// After a CPU pause, the shard is assumed to read a waiting request within this time or within a tenth of the pause,
/// whichever is longer.
const READ_WITHIN: Nanos = Nanos::from_millis(10);

#[derive(Debug, Default)]
pub(crate) struct Recorder {
    histograms: StageHistograms,
    slowest: SlowLog,
    core: CoreUse,
    peak: Peak,
    rolls: Spans,
    cleanings: Spans,
    /// Periods during which a connection was waiting for memory.
    memory_waits: Spans,
    /// Time of the latest acknowledgment.
    answered_at: Option<Monotonic>,
    /// The times of the first and the last memory refusal since the latest acknowledgment.
    refusals: Option<(Monotonic, Monotonic)>,
    idle_pause: Option<IdlePause>,
}

/// A CPU pause during a period without acknowledgments. Requests may have been waiting in their sockets in the
/// meantime.
#[derive(Clone, Copy, Debug)]
struct IdlePause {
    sampled_at: Monotonic,
    length: Nanos,
}

impl IdlePause {
    /// Whether the pause may have delayed a batch that was appended at this time. The tolerance grows with the pause,
    /// because timers and messages pile up during a long pause, and the shard may handle them before it reads the
    /// batch.
    fn may_have_delayed(self, appended_at: Monotonic) -> bool {
        appended_at - self.sampled_at < READ_WITHIN.max(Nanos(self.length.0 / 10))
    }

    /// Whether to keep this pause instead of a later one. The reply to a delayed request may come several samples after
    /// the pause. A shorter pause therefore replaces this one only after a delay equal to this pause's length.
    fn outweighs(self, later: Self) -> bool {
        self.length > later.length && later.sampled_at - self.sampled_at < self.length
    }
}

impl Recorder {
    /// CPU usage since startup.
    pub fn core_total(&self) -> CoreSample {
        self.core.total
    }

    /// Acknowledged requests since startup, bucketed by the time that they spent in the broker.
    pub fn produce_buckets(&self) -> Vec<u64> {
        self.histograms.total_buckets()
    }

    /// Records which background work is still in flight at the end of a step.
    pub fn on_step_end(&mut self, cx: &Cx<'_>, lanes: &Lanes, is_memory_awaited: bool) {
        if !cx.config.records_requests {
            return;
        }
        let now = cx.now.monotonic;
        self.core.on_step(now);
        self.memory_waits.set(now, is_memory_awaited);
        self.rolls.set(now, lanes.active().any(|lane| lane.log().is_roll_waiting()));
        self.cleanings.set(now, lanes.active().any(|lane| lane.log().is_cleaning()));
    }

    /// Records an appended batch that is being acknowledged now.
    pub fn on_answered(
        &mut self,
        cx: &Cx<'_>,
        lane: &mut Lane,
        pending: &PendingAck,
        stages: StageTimes,
        outcome: SlowOutcome,
    ) {
        if !cx.config.records_requests {
            return;
        }
        let now = cx.now.monotonic;
        (self.answered_at, self.refusals) = (Some(now), None);
        let in_broker = now.since(pending.appended_at)
            + u64::from(pending.socket_ns)
            + u64::from(pending.queue_ns);
        if outcome == SlowOutcome::Acknowledged {
            self.histograms.record(stages, Nanos(in_broker));
        }
        if let Some(pause) = self.idle_pause.take()
            && pause.may_have_delayed(pending.appended_at)
        {
            self.record_pause(now, pause.length);
        }
        let leaderless = lane.take_election_time(pending.appended_at);
        let total = Nanos(in_broker + leaderless.0);
        if !self.slowest.admits(now, total) {
            return;
        }
        let mut entry = SlowEntry::new(now, total, outcome);
        (entry.partition, entry.bytes, entry.stages) =
            (Some(pending.partition), pending.bytes, stages);
        let arrived_at = Monotonic(now.0.saturating_sub(in_broker));
        entry.add(Disturbance::Election, leaderless);
        // While a batch waits for memory, it stays unread in its socket. The wait therefore cannot exceed the socket
        // stage.
        let paced = self.memory_waits.overlap(arrived_at, now).min(Nanos(pending.socket_ns.into()));
        entry.add(Disturbance::MemoryPressure, paced);
        entry.add(Disturbance::SegmentRoll, self.rolls.overlap(arrived_at, now));
        entry.add(Disturbance::Cleaning, self.cleanings.overlap(arrived_at, now));
        self.core.periods_since(arrived_at).for_each(|period| period.add_to(&mut entry));
        self.slowest.insert(entry);
    }

    /// Records that a batch was refused because of the memory budget. The refusal is quick, but the producer has to
    /// wait.
    pub fn on_memory_refusal(&mut self, cx: &Cx<'_>, partition: Option<PartitionId>, bytes: u32) {
        if !cx.config.records_requests {
            return;
        }
        let now = cx.now.monotonic;
        let earlier = self.refusals.filter(|(_, last)| now - *last < RETRY_WITHIN);
        let first = earlier.map_or(now, |(first, _)| first);
        self.refusals = Some((first, now));
        let total = now + Nanos::from_millis(RETRY_AFTER_MS.into()) - first;
        let mut entry = SlowEntry::new(now, total, SlowOutcome::Refused);
        (entry.partition, entry.bytes) = (partition, bytes);
        entry.add(Disturbance::MemoryPressure, total);
        self.slowest.insert(entry);
    }

    /// Adds the CPU usage to the requests that finished since the previous sample.
    pub fn on_core_sampled(&mut self, now: Monotonic, sample: CoreSample) {
        let period = self.core.on_sample(now, sample);
        self.slowest.ended_after(period.start).for_each(|entry| period.add_to(entry));
        // Stage times begin when the shard reads a request, so they miss a pause before the read.
        if self.answered_at > Some(period.start) {
            self.record_pause(now, period.pause);
        } else {
            let latest = IdlePause { sampled_at: now, length: period.pause };
            let earlier = self.idle_pause.filter(|earlier| earlier.outweighs(latest));
            self.idle_pause = earlier.or(Some(latest));
        }
    }

    /// Leaves the time since the last sample out of the peak load.
    pub fn skip_peak(&mut self) {
        self.peak.skip();
    }

    /// Called after a core sample, with the shard's counters.
    pub fn track_peak(&mut self, now: Monotonic, records_in: u64, bytes_in: u64) {
        let busy_us = self.core.total.busy.0 / 1_000;
        self.peak.on_sample(now, Load { busy_us, records_in, bytes_in });
    }

    fn record_pause(&mut self, now: Monotonic, pause: Nanos) {
        if pause > Nanos(0) {
            let mut entry = SlowEntry::new(now, pause, SlowOutcome::Unread);
            entry.add(Disturbance::StolenCore, pause);
            self.slowest.insert(entry);
        }
    }

    /// Returns this shard's part of the reply to a query for the slowest requests.
    pub fn slowest(&self, cx: &Cx<'_>, query: &SlowRequests) -> SlowRequestsReply {
        let requests = self.slowest.report(cx, Nanos::from_millis(query.within_ms.into()));
        SlowRequestsReply { is_recording: cx.config.records_requests, requests }
    }

    pub fn each_counter(&self, mut visit: impl FnMut(&str, u64)) {
        self.core.each_counter(&mut visit);
        self.peak.each_counter(&mut visit);
        self.histograms.each_counter(visit);
    }
}
