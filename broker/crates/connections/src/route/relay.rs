//! Passes a request to the broker that leads the request's partition, and passes the result on to the caller.
//!
//! ```text
//! client ─▶ any shard ─ forward ─▶ shard 0 ═ link ═▶ shard 0 ─ forward ─▶ the partition's shard
//! ```
//! Only shard 0 has a link to every broker. The other broker treats that link like a client's connection, and replies
//! on it.

use std::collections::BTreeMap;

use corelog_api::refusal::NOT_LEADER;
use corelog_api::{Caller, LeaderRequest, Refusal, Relay, Reply, Subject};
use corelog_base::account::{Charge, Use};
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::BrokerId;
use corelog_step::Cx;
use corelog_step::loan::Permits;

use crate::{Connections, LinkSender};

const OPEN_MAX: usize = 4_096;
const TIMEOUT: Nanos = Nanos::from_secs(5);

const UNREACHABLE: Refusal =
    Refusal { message: "this broker cannot reach the leader of the partition", ..NOT_LEADER };
const UNANSWERED: Refusal = Refusal::new(
    ErrorCode::OutcomeUnknown,
    "the leader of the partition has not answered: the request may or may not take effect",
);

/// The requests to other brokers that are not answered yet.
#[derive(Debug, Default)]
pub struct Relays {
    /// The open requests by token. Tokens increase, so the first request has the earliest deadline.
    open: BTreeMap<u64, OpenRelay>,
    /// The token of the latest request. Tokens may repeat after a restart, because a reply arrives on the same
    /// connection as its request and so cannot reach a later process.
    last_token: u64,
    permits: Permits<OPEN_MAX>,
}

#[derive(Debug)]
struct OpenRelay {
    caller: Caller,
    leader: BrokerId,
    deadline: Monotonic,
    _permit: Charge,
}

impl Relays {
    /// Sends a request, or returns the refusal for its caller.
    pub fn send(
        &mut self,
        cx: &mut Cx<'_>,
        links: &mut LinkSender<'_>,
        caller: Caller,
        subject: Subject,
        request: LeaderRequest,
    ) -> Result<(), Refusal> {
        let permit = self.permits.take(&cx.loan(Use::Requests, 0))?;
        let location = cx.view.locate(request.partition(), cx.config.layout());
        let leader = location.and_then(|location| location.broker).ok_or(UNREACHABLE)?;
        self.last_token += 1;
        if !links.send_relay(cx, leader, &Relay { token: self.last_token, subject, request }) {
            return Err(UNREACHABLE);
        }
        let deadline = cx.now.monotonic + TIMEOUT;
        self.open.insert(self.last_token, OpenRelay { caller, leader, deadline, _permit: permit });
        Ok(())
    }

    pub fn on_result(
        &mut self,
        cx: &mut Cx<'_>,
        connections: &mut Connections,
        token: u64,
        result: Result<Reply, Refusal>,
    ) {
        if let Some(relay) = self.open.remove(&token) {
            connections.reply(cx, relay.caller, result);
        }
    }

    /// Fails the overdue requests, and the requests that were sent to a broker whose link is `lost`.
    pub fn fail_unanswered(
        &mut self,
        cx: &mut Cx<'_>,
        connections: &mut Connections,
        lost: Option<BrokerId>,
    ) {
        let now = cx.now.monotonic;
        let is_over =
            |_: &u64, relay: &mut OpenRelay| relay.deadline <= now || Some(relay.leader) == lost;
        for (_, relay) in self.open.extract_if(.., is_over) {
            connections.refuse(cx, relay.caller, UNANSWERED);
        }
    }

    #[inline]
    pub fn next_deadline(&self) -> Option<Monotonic> {
        self.open.first_key_value().map(|(_, relay)| relay.deadline)
    }
}
