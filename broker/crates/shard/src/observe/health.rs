//! The shard's role in health checking: the shard carries reports between brokers, and serves the latest result to
//! clients. The evaluation itself runs elsewhere, see `corelog_health`.

use std::collections::BTreeMap;
use std::sync::Arc;

use corelog_api::Refusal;
use corelog_api::refusal::RECOVERING;
use corelog_base::io::time::{Monotonic, Nanos, Wall};
use corelog_controller::BROKERS_MAX;
use corelog_health::report::{OutOfSync, REPORT_BYTES_MAX};
use corelog_protocol::ids::BrokerId;
use corelog_protocol::message::HealthReply;
use corelog_step::Cx;

/// A health result is served until it reaches this age. The evaluation runs every second, unless a shard does not
/// respond.
const REPLY_AGE_MAX: Nanos = Nanos::from_secs(5);
const OUTDATED: Refusal = Refusal {
    message: "the health is unknown: a shard of this broker is not responding",
    ..RECOVERING
};

/// A broker that has sent no report for this long is considered paused or cut off. Brokers send a report every second.
const SILENCE_MAX: Nanos = Nanos::from_secs(3);

#[derive(Debug, Default)]
pub(crate) struct HealthExchange {
    /// The latest result and its arrival time. `None` until the first evaluation.
    reply: Option<(Monotonic, HealthReply)>,
    /// Each other broker's newest report, with its arrival time. A report stays here until the next observation takes
    /// it.
    inbox: BTreeMap<BrokerId, (Wall, Vec<u8>)>,
    /// For each other broker that has sent a report, the time at which its newest report arrived.
    reported_at: BTreeMap<BrokerId, Monotonic>,
    /// The time at which [`Self::silence_of`] was first called for a broker that has sent no report.
    first_missed_at: Option<Monotonic>,
    out_of_sync: Arc<OutOfSync>,
}

impl HealthExchange {
    pub fn on_peer_report(&mut self, cx: &mut Cx<'_>, from: BrokerId, report: &[u8]) {
        if report.len() > REPORT_BYTES_MAX || self.inbox.len() >= BROKERS_MAX {
            cx.counters.peer_frames_dropped += 1;
        } else {
            self.inbox.insert(from, (cx.now.wall, report.to_vec()));
            self.reported_at.retain(|broker, _| cx.view.broker(*broker).is_some());
            self.reported_at.insert(from, cx.now.monotonic);
        }
    }

    /// Whether the given broker used to send reports and has stopped.
    pub fn has_fallen_silent(&self, broker: BrokerId, now: Monotonic) -> bool {
        self.reported_at.get(&broker).is_some_and(|at| now > *at + SILENCE_MAX)
    }

    /// Returns the time since a broker's latest report. If a broker has never reported, the time is measured from the
    /// first time that this method was called for any such broker.
    pub fn silence_of(&mut self, broker: BrokerId, now: Monotonic) -> Nanos {
        let reported_at = self.reported_at.get(&broker).copied();
        now - reported_at.unwrap_or_else(|| *self.first_missed_at.get_or_insert(now))
    }

    pub fn on_sync_measured(&mut self, out_of_sync: Arc<OutOfSync>) {
        self.out_of_sync = out_of_sync;
    }

    pub fn out_of_sync(&self) -> &Arc<OutOfSync> {
        &self.out_of_sync
    }

    /// Takes the reports that have arrived since the last call.
    pub fn take_reports(&mut self) -> impl Iterator<Item = (BrokerId, (Wall, Vec<u8>))> + use<> {
        std::mem::take(&mut self.inbox).into_iter()
    }

    pub fn on_evaluated(&mut self, now: Monotonic, reply: HealthReply) {
        self.reply = Some((now, reply));
    }

    /// Returns the latest result, unless it is too old.
    pub fn latest(&self, now: Monotonic) -> Result<HealthReply, Refusal> {
        match &self.reply {
            None => Err(RECOVERING),
            Some((at, _)) if now > *at + REPLY_AGE_MAX => Err(OUTDATED),
            Some((_, reply)) => Ok(reply.clone()),
        }
    }
}
