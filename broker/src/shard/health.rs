//! The shard's part in the exchange of health: it carries reports between brokers, and answers clients with the latest
//! result. The evaluation itself runs elsewhere, see `crate::health`.

use std::collections::BTreeMap;

use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{BrokerId, ShardId};
use corelog_protocol::message::HealthReply;

use super::Cx;
use super::connections::Connections;
use super::replies::RECOVERING;
use crate::controller::BROKERS_MAX;
use crate::health::report::REPORT_BYTES_MAX;
use crate::io::connection::Conn;
use crate::io::memory::Memory;
use crate::io::time::Wall;

#[derive(Debug, Default)]
pub(super) struct HealthExchange {
    /// `None` until the first evaluation.
    pub reply: Option<HealthReply>,
    /// The newest report of each other broker and its arrival time, until the next observation takes it.
    pub inbox: BTreeMap<BrokerId, (Wall, Vec<u8>)>,
}

impl HealthExchange {
    pub fn on_peer_report(&mut self, cx: &mut Cx<'_, impl Memory>, from: BrokerId, report: &[u8]) {
        if report.len() > REPORT_BYTES_MAX || self.inbox.len() >= BROKERS_MAX {
            cx.counters.peer_frames_dropped += 1;
        } else {
            self.inbox.insert(from, (cx.now.wall, report.to_vec()));
        }
    }

    pub fn on_request(
        &self,
        cx: &mut Cx<'_, impl Memory>,
        connections: &mut Connections,
        conn: Conn,
        correlation: u64,
    ) {
        connections.reply(
            cx,
            conn,
            correlation,
            FrameKind::Health,
            self.reply.clone().ok_or(RECOVERING),
        );
    }
}

pub(super) fn broadcast(
    cx: &mut Cx<'_, impl Memory>,
    connections: &mut Connections,
    report: &[u8],
) {
    for broker in connections.links.brokers_up() {
        connections.send_peer(cx, broker, ShardId(0), FrameKind::PeerHealth, report, &[]);
    }
}
