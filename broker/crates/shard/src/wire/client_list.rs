//! The list of a shard's client connections, for the operator.

use std::cmp::Reverse;
use std::fmt::Write;

use corelog_protocol::access::Principal;
use corelog_protocol::message::{CLIENT_CONNECTIONS_MAX, ClientConnection, ClientListReply};

use super::Connections;
use super::session::{Phase, Role, Session};
use crate::Cx;

impl Connections {
    /// This shard's part of the answer. Leaves out other brokers, and strangers that have not logged in.
    pub fn list_clients(&self, cx: &Cx<'_>, filter: &str) -> ClientListReply {
        let mut address = String::new();
        let mut matches = |session: &Session| {
            let labels = [principal(session), &session.usage.name, &session.usage.software];
            labels.iter().any(|label| label.contains(filter)) || {
                address.clear();
                _ = write!(address, "{}", session.peer.socket_address());
                address.contains(filter)
            }
        };
        let is_client =
            |session: &Session| session.role == Role::Client && session.phase == Phase::Open;
        let mut found: Vec<&Session> =
            self.sessions.iter().filter(|session| is_client(session) && matches(session)).collect();
        found.sort_by_key(|session| Reverse(session.usage.bytes_in + session.usage.bytes_out));
        let listed = found.iter().take(CLIENT_CONNECTIONS_MAX).map(|session| ClientConnection {
            shard: cx.config.shard,
            address: session.peer.socket_address().to_string(),
            principal: principal(session).into(),
            is_kafka: session.kafka.is_some(),
            name: session.usage.name.to_string(),
            software: session.usage.software.to_string(),
            age_ms: (cx.now.monotonic - session.usage.opened_at).as_millis(),
            bytes_in: session.usage.bytes_in,
            bytes_out: session.usage.bytes_out,
        });
        ClientListReply { total: found.len() as u32, connections: listed.collect() }
    }
}

fn principal(session: &Session) -> &str {
    session.grants.subject().and_then(|subject| subject.principal()).map_or("", Principal::as_str)
}
