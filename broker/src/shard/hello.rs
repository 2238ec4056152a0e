//! Hello: the first request of a client connection. Checks protocol version and cluster, and enforces connection
//! limits.

use std::net::Ipv6Addr;

use corelog_protocol::ErrorCode;
use corelog_protocol::frame::FrameHeader;
use corelog_protocol::message::{ErrorReply, Hello, HelloReply};
use corelog_protocol::produce::Produce;

use super::Cx;
use super::connections::Connections;
use super::controller::REMOVED;
use super::log_config::entry_body_bytes_max;
use super::message::Refusal;
use super::receive::Flow;
use crate::io::connection::{Conn, RemoteAddr};
use crate::io::memory::Memory;
use crate::io::time::Nanos;
use crate::limits::RETRY_AFTER_MS;
use crate::session::{Phase, Wait};

const SOFTWARE: &str = concat!("corelogd ", env!("CARGO_PKG_VERSION"));

const ONLY_SLOW: Refusal =
    Refusal::new(ErrorCode::Overloaded, "the connection to be replaced is slow, not dead: keep it");

/// A frame counts as arriving for this long after its latest bytes.
const ARRIVING: Nanos = Nanos::from_millis(500);

/// Name of a connection for its client. Inverted, so that 0 names none.
fn name_of(conn: Conn) -> u64 {
    !(u64::from(conn.generation) << 32 | u64::from(conn.index))
}

fn named(name: u64) -> Conn {
    Conn { index: !name as u32, generation: (!name >> 32) as u32 }
}

impl Connections {
    pub(super) fn on_hello<M: Memory>(
        &mut self,
        cx: &mut Cx<'_, M>,
        conn: Conn,
        header: &FrameHeader,
        hello: &Hello,
    ) -> Flow {
        let kind = header.kind.to_wire();
        let Some(version) = hello.common_version() else {
            cx.counters.frames_unsupported += 1;
            self.refuse_unsupported(cx, conn, header.correlation, kind);
            self.close(cx, conn, true);
            return Flow::Done;
        };
        if cx.view.is_self_removed() {
            self.refuse_conn(cx, conn, header.correlation, kind, REMOVED);
            self.close(cx, conn, true);
            return Flow::Done;
        }
        // A client that knew another incarnation of this broker may hold offsets that never existed here. It must look
        // up its topics again.
        let is_stranger = hello.cluster.is_some_and(|cluster| cluster != cx.config.cluster)
            || hello.incarnation.is_some_and(|incarnation| incarnation != cx.config.incarnation);
        if is_stranger {
            let refusal = Refusal::new(
                ErrorCode::WrongCluster,
                "the cluster id or the incarnation differs: look up the topics again",
            );
            self.refuse_conn(cx, conn, header.correlation, kind, refusal);
            self.close(cx, conn, true);
            return Flow::Done;
        }
        let Some(peer) = self.sessions.answerable(conn).map(|session| session.peer) else {
            return Flow::Done;
        };
        if self.is_only_slow(cx, hello.replaces) {
            self.refuse_conn(cx, conn, header.correlation, kind, ONLY_SLOW);
            self.close(cx, conn, true);
            return Flow::Done;
        }
        // The count includes this connection.
        if self.is_at_connection_limit(cx, peer, 1) {
            cx.counters.connections_refused += 1;
            let reason = self.report_connection_limit(cx, peer);
            let mut error = ErrorReply::new(ErrorCode::Overloaded, kind, &reason);
            error.retry_after_ms = RETRY_AFTER_MS;
            self.send_error(cx, conn, header.correlation, &error);
            self.close(cx, conn, true);
            return Flow::Done;
        }
        if let Some(session) = self.sessions.answerable(conn) {
            session.phase = Phase::Open;
        }
        // Clients size their batches by this limit, so it must cover that of a small segment.
        let fits = entry_body_bytes_max(cx.config.segment_bytes) + Produce::CONTROL_BYTES;
        let reply = HelloReply {
            version,
            cluster: cx.config.cluster,
            incarnation: cx.config.incarnation,
            shard: cx.config.shard,
            shards: cx.config.shards,
            frame_bytes_max: cx.config.frame_bytes_max.min(fits) as u32,
            software: SOFTWARE.to_owned(),
            connection: name_of(conn),
        };
        self.send_message(cx, conn, header.correlation, &reply);
        Flow::Done
    }

    /// Whether a connection has a reason to leave a ping unanswered: the batch before the ping waits for the disk, or is
    /// still arriving. A new connection would only carry the same bytes again.
    fn is_only_slow(&self, cx: &Cx<'_, impl Memory>, name: u64) -> bool {
        self.sessions.get(named(name)).is_some_and(|session| {
            let incoming = &session.incoming;
            let is_arriving =
                incoming.held_bytes() > 0 && cx.now.monotonic < incoming.last_byte_at + ARRIVING;
            is_arriving || matches!(session.wait, Wait::Lane(_) | Wait::Turn)
        })
    }

    /// Returns the limit that keeps this client out, as a sentence, and logs it once a minute.
    pub(super) fn report_connection_limit(
        &mut self,
        cx: &Cx<'_, impl Memory>,
        peer: RemoteAddr,
    ) -> String {
        let address = Ipv6Addr::from(peer.address).to_canonical();
        let (all, each) = (cx.config.connections_max, cx.config.connections_per_address_max);
        let reason = match self.sessions.count_from(peer) > each {
            true => format!(
                "too many connections from {address} ({each}: `network.connections_per_address_max`)"
            ),
            false => format!(
                "too many connections ({all}: `network.connections_max`, or the limit of open files)"
            ),
        };
        if self.warnings.connection_limit.is_due(cx.now.monotonic) {
            tracing::warn!("connection rejected: {reason}");
        }
        reason
    }
}
