//! The shard's part in the exchange of health: it carries reports between brokers, and answers clients with the latest
//! result. The evaluation itself runs elsewhere, see `corelog_health`.

use std::collections::BTreeMap;

use corelog_base::io::connection::Conn;
use corelog_base::io::time::{Monotonic, Nanos, Wall};
use corelog_controller::BROKERS_MAX;
use corelog_health::report::REPORT_BYTES_MAX;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{BrokerId, ShardId};
use corelog_protocol::message::HealthReply;

use crate::Cx;
use crate::step::message::Refusal;
use crate::wire::connections::Connections;
use crate::wire::replies::RECOVERING;

/// The evaluation runs every second, unless a shard does not answer.
const REPLY_AGE_MAX: Nanos = Nanos::from_secs(5);
const OUTDATED: Refusal = Refusal {
    message: "the health is unknown: a shard of this broker does not answer",
    ..RECOVERING
};

#[derive(Debug, Default)]
pub(crate) struct HealthExchange {
    /// The latest result and its arrival time. `None` until the first evaluation.
    pub reply: Option<(Monotonic, HealthReply)>,
    /// The newest report of each other broker and its arrival time, until the next observation takes it.
    pub inbox: BTreeMap<BrokerId, (Wall, Vec<u8>)>,
}

impl HealthExchange {
    pub fn on_peer_report(&mut self, cx: &mut Cx<'_>, from: BrokerId, report: &[u8]) {
        if report.len() > REPORT_BYTES_MAX || self.inbox.len() >= BROKERS_MAX {
            cx.counters.peer_frames_dropped += 1;
        } else {
            self.inbox.insert(from, (cx.now.wall, report.to_vec()));
        }
    }

    pub fn on_request(
        &self,
        cx: &mut Cx<'_>,
        connections: &mut Connections,
        conn: Conn,
        correlation: u64,
    ) {
        let reply = match &self.reply {
            None => Err(RECOVERING),
            Some((at, _)) if cx.now.monotonic > *at + REPLY_AGE_MAX => Err(OUTDATED),
            Some((_, reply)) => Ok(reply.clone()),
        };
        connections.reply(cx, conn, correlation, FrameKind::Health, reply);
    }
}

pub(crate) fn broadcast(cx: &mut Cx<'_>, connections: &mut Connections, report: &[u8]) {
    for broker in connections.links.brokers_up() {
        connections.send_peer(cx, broker, ShardId(0), FrameKind::PeerHealth, report, &[]);
    }
}
