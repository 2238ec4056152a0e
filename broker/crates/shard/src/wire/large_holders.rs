//! Keeps a few Kafka connections from filling the shard's memory budget.
//!
//! Kafka's requests are large, and a few of their bytes can claim hundreds in a response. So each connection must be allowed
//! much more than its share. A connection's *excess* is the memory that it holds beyond the needs of an ordinary client. If
//! the excess of all connections takes half of what clients may fill, the shard closes those with the most.

use corelog_base::io::connection::Conn;
use corelog_base::limits::{FRAME_BYTES_DEFAULT, SEND_BYTES_MAX};

use super::Connections;
use super::session::Session;
use crate::Cx;
use crate::step::admission::admitted_bytes;
use crate::step::effect::Effect;

/// An ordinary client has open requests about some hundred partitions, and a buffer for a batch of the default size.
const ORDINARY_HEAP_BYTES: usize = 256 << 10;
const ORDINARY_BUFFER_BYTES: usize = 2 * FRAME_BYTES_DEFAULT;

impl Connections {
    /// Notes the excess of a Kafka connection that may have grown, and closes the largest holders if there is too much.
    pub fn limit_large_holders(&mut self, cx: &mut Cx<'_>, conn: Conn) {
        if self.sessions.answerable(conn).is_none_or(|session| excess_bytes(cx, session) == 0) {
            return;
        }
        self.large_holders.insert(conn);
        let mut holders = Vec::new();
        self.large_holders.retain(|&conn| {
            let bytes = self.sessions.get(conn).map_or(0, |session| excess_bytes(cx, session));
            holders.push((bytes, conn));
            bytes > 0
        });
        let mut total_bytes: usize = holders.iter().map(|(bytes, _)| bytes).sum();
        let bytes_max = admitted_bytes(cx.config.memory_bytes) / 2;
        if total_bytes <= bytes_max {
            return;
        }
        holders.sort_unstable();
        while total_bytes > bytes_max
            && let Some((bytes, largest)) = holders.pop()
        {
            total_bytes -= bytes;
            self.large_holders.remove(&largest);
            self.disconnect(
                cx,
                largest,
                "it holds the most of a memory budget that is running out",
            );
            // The memory must not wait until the client has read its responses.
            if self.sessions.get(largest).is_some_and(|session| session.outgoing.has_sends()) {
                cx.effects.push(Effect::Close { conn: largest, after_sends: false });
            }
        }
    }
}

fn excess_bytes(cx: &Cx<'_>, session: &Session) -> usize {
    let heap_bytes = session.kafka.as_ref().map_or(0, |kafka| kafka.held_bytes());
    let list_bytes = session.kafka.as_ref().map_or(0, |kafka| kafka.list_bytes());
    heap_bytes.saturating_sub(ORDINARY_HEAP_BYTES)
        + session.incoming.buffer_bytes(cx.memory).saturating_sub(ORDINARY_BUFFER_BYTES)
        + session.outgoing.pending_bytes().saturating_sub(SEND_BYTES_MAX + list_bytes)
}
