//! The list of a shard's client connections and accounts, for the operator.

use std::cmp::Reverse;
use std::fmt::Write;

use corelog_api::Subject;
use corelog_base::account::Account;
use corelog_protocol::access::Principal;
use corelog_protocol::message::{
    CLIENT_ACCOUNTS_MAX, CLIENT_CONNECTIONS_MAX, ClientConnection, ClientListReply,
};
use corelog_step::Cx;

use super::session::table::Sessions;
use super::session::{Phase, Role, Session};

/// Returns this shard's part of the client list. Omits other brokers and unauthenticated clients.
pub fn list_clients(cx: &Cx<'_>, sessions: &Sessions, filter: &str) -> ClientListReply {
    let mut text = String::new();
    let mut matches = |session: &Session| {
        let labels = [principal(session), &session.usage.name, &session.usage.software];
        labels.iter().any(|label| label.contains(filter)) || {
            text.clear();
            _ = write!(text, "{} {}", session.peer.socket_address(), account(session));
            text.contains(filter)
        }
    };
    let is_client =
        |session: &Session| session.role == Role::Client && session.phase == Phase::Open;
    let mut found: Vec<&Session> =
        sessions.iter().filter(|session| is_client(session) && matches(session)).collect();
    found.sort_by_key(|session| Reverse(session.usage.bytes_in + session.usage.bytes_out));

    let busiest = found.iter().take(CLIENT_ACCOUNTS_MAX).map(|session| account(session));
    let accounts = Some(cx.account_uses(filter, busiest.collect()));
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
    ClientListReply { total: found.len() as u32, connections: listed.collect(), accounts }
}

fn principal(session: &Session) -> &str {
    session.grants.subject().and_then(|subject| subject.principal()).map_or("", Principal::as_str)
}

fn account(session: &Session) -> Account {
    session.grants.subject().map(Subject::account).unwrap_or_default()
}
