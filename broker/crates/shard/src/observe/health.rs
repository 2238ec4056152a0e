//! The shard's role in health checking: it carries reports between brokers, and serves the latest result to clients.
//! The evaluation itself runs elsewhere, see `corelog_health`.

use std::collections::BTreeMap;
use std::sync::Arc;

use corelog_api::Refusal;
use corelog_api::refusal::RECOVERING;
use corelog_base::io::time::{Monotonic, Nanos, Wall};
use corelog_controller::BROKERS_MAX;
use corelog_health::report::{OutOfSync, REPORT_BYTES_MAX};
use corelog_protocol::ids::BrokerId;
use corelog_protocol::message::HealthReply;

use crate::Cx;

/// Maximum age of a health result that is still served. The evaluation runs every second, unless a shard does not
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
    /// The newest report of each other broker and its arrival time, until the next observation takes it.
    inbox: BTreeMap<BrokerId, (Wall, Vec<u8>)>,
    /// When the newest report arrived from each other broker that has sent one.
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

    /// Returns the time since a broker's latest report. For brokers that have never reported, the time counts from the
    /// first call of this method for any of them.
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
