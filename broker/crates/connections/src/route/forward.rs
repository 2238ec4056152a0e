//! Forwards a request of any kind to another shard of this broker, and passes that shard's result on to the caller.
//!
//! The other shard dispatches the request with `Caller::Shard`, and replies exactly once.

use std::collections::{BTreeMap, BTreeSet};

use corelog_api::refusal::OVERLOADED;
use corelog_api::{
    AdminRequest, Allowed, Batch, Caller, Callers, Payload, ProduceRequest, Refusal, Reply,
    Request, RequestClass, Token,
};
use corelog_base::account::{Charge, Use};
use corelog_base::io::connection::Conn;
use corelog_base::io::jobs::{JobId, Jobs};
use corelog_base::io::memory::slot_bytes;
use corelog_base::limits::FORWARDS_MAX;
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::ShardId;
use corelog_protocol::message::{GroupRequest, MoveRequest, QueueRequest};
use corelog_step::Cx;
use corelog_step::loan::{Loan, Permits};
use corelog_step::message::ShardMessage;

use super::CallerIndex;
use super::fan_out::REPORT_BYTES;
use crate::{Connections, loans};

/// Estimated size of a forwarded request without its lists, in bytes.
const REQUEST_BYTES: usize = 512;

const TOO_MANY_FORWARDS: Refusal = Refusal::retry_soon(
    ErrorCode::Overloaded,
    "too many requests of this account are waiting for other shards: connect to the shard that has the partition",
);
const REPLY_DROPPED: Refusal = Refusal::retry_soon(
    ErrorCode::OutcomeUnknown,
    "the client's share of the memory has no room for the reply: the request may have taken effect",
);

/// The requests to other shards that are not answered yet.
#[derive(Debug, Default)]
pub struct Forwards {
    jobs: Jobs<Forward>,
    permits: Permits<FORWARDS_MAX>,
    long_poll_permits: Permits<FORWARDS_MAX>,
    /// The requests that may be waiting on the other shard, excluding those that were already asked to finish.
    waiting: CallerIndex,
    /// For each open connection, the shards to which the connection has sent reads or group member heartbeats. These
    /// shards must be notified when the connection closes.
    interested_shards: BTreeMap<Conn, BTreeSet<ShardId>>,
}

#[derive(Debug)]
struct Forward {
    caller: Caller,
    shard: ShardId,
    /// The heap bytes of the request and its reply that count against this shard's budget.
    loan: Loan,
    _permit: Charge,
    /// Whether the request is read-only.
    is_read_only: bool,
}

impl Forwards {
    pub fn is_empty(&self) -> bool {
        self.jobs.is_empty()
    }

    /// Sends a request to another shard, or refuses it if too many are in flight.
    pub fn send(
        &mut self,
        cx: &mut Cx<'_>,
        connections: &mut Connections,
        caller: Caller,
        shard: ShardId,
        allowed: Allowed,
    ) {
        let request = &*allowed;
        assert!(shard != cx.config.shard, "a shard asks itself nothing");
        let held_bytes = held_bytes(request);
        // These kinds of request may be large. The other kinds are small, or had their memory checked when they were
        // admitted.
        let needs_room = matches!(
            request,
            Request::Produce(_)
                | Request::Offsets(_)
                | Request::Group(_)
                | Request::KafkaGroup(_)
                | Request::Queue(_)
                | Request::Transaction(_)
        );
        // Fetches, watches and joins can wait for seconds. They have a separate limit, so that they cannot crowd out
        // the requests that would end their wait.
        let may_wait_long = matches!(request, Request::Fetch(..))
            || request.class() == RequestClass::Watch
            || matches!(request, Request::KafkaGroup(request) if request.may_be_parked());
        if needs_room && !cx.can_hold(held_bytes) {
            return connections.refuse(cx, caller, OVERLOADED);
        }
        let loan = cx.loan(Use::Requests, held_bytes);
        let permits = if may_wait_long { &self.long_poll_permits } else { &self.permits };
        let Ok(permit) = permits.take(&loan) else {
            return connections.refuse(cx, caller, TOO_MANY_FORWARDS);
        };

        cx.hold(held_bytes);
        cx.counters.requests_forwarded += u64::from(!matches!(request, Request::Admin(_)));
        let is_read_only = match request {
            Request::Group(request) => request.is_read_only(),
            Request::KafkaGroup(request) => request.is_read_only(),
            Request::Queue(request) => request.is_read_only(),
            Request::Admin(request) => {
                matches!(&**request, AdminRequest::Call(call) if call.is_read_only())
            }
            _ => false,
        };
        let id = self.jobs.insert(Forward { caller, shard, loan, _permit: permit, is_read_only });
        if matches!(
            request,
            Request::Fetch(..)
                | Request::Group(_)
                | Request::KafkaGroup(_)
                | Request::Queue(_)
                | Request::Transaction(_)
        ) {
            self.waiting.insert(caller, id);
        }
        let token = token_of(caller, id);
        let is_read = request.may_read_storage();
        let watches_connection = match request {
            Request::Group(request) => matches!(**request, GroupRequest::Heartbeat(_)),
            _ => is_read,
        };
        if watches_connection {
            self.interested_shards.entry(token.conn).or_default().insert(shard);
        }
        let read_payer = if is_read { connections.metering().read_payer(token.conn) } else { None };
        let is_bulk = match request {
            Request::Produce(ProduceRequest { batch: Batch::Forwarded(bytes), .. }) => {
                Some(connections.sessions().is_bulk(cx, caller, bytes.len() as u32))
            }
            _ => None,
        };
        let message = ShardMessage::Request { token, request: allowed, read_payer };
        match is_bulk {
            Some(is_bulk) => cx.effects.send_produce(shard, message, is_bulk),
            None => cx.send_to_shard(shard, message),
        }
    }

    /// Tells the shards that are reading for a connection to stop. Those shards still reply to the requests.
    pub fn cancel_reads(&self, cx: &mut Cx<'_>, conn: Conn) {
        for &shard in self.interested_shards.get(&conn).into_iter().flatten() {
            cx.send_to_shard(shard, ShardMessage::CancelReads { conn });
        }
    }

    /// Tells the other shard to finish its part of a fetch and reply now.
    pub fn finish_fetch(&mut self, cx: &mut Cx<'_>, part: Caller) {
        for (job, shard) in self.take_waiting(Callers::One(part)) {
            cx.send_to_shard(shard, ShardMessage::FinishFetch { token: token_of(part, job) });
        }
    }

    /// Notifies each shard that holds waiting requests, reads, members or workers for this connection. Each shard is
    /// notified once, and still replies to the requests.
    pub fn on_connection_closed(&mut self, cx: &mut Cx<'_>, conn: Conn) {
        let waiting = self.take_waiting(Callers::OfConnection(conn));
        let mut shards = self.interested_shards.remove(&conn).unwrap_or_default();
        shards.extend(waiting.into_iter().map(|(_, shard)| shard));
        for shard in shards {
            cx.send_to_shard(shard, ShardMessage::ConnectionClosed { conn });
        }
    }

    /// Takes the waiting requests of these callers, each with its shard. Each request is returned only once.
    fn take_waiting(&mut self, callers: Callers) -> Vec<(JobId, ShardId)> {
        let mut taken = Vec::new();
        for id in self.waiting.jobs_of(callers) {
            let forward = self.jobs.get(id).expect("a reply removes it from the index");
            self.waiting.remove(forward.caller, id);
            taken.push((id, forward.shard));
        }
        taken
    }

    /// Handles a reply from another shard.
    pub fn on_reply(
        &mut self,
        cx: &mut Cx<'_>,
        connections: &mut Connections,
        from: ShardId,
        token: Token,
        mut result: Result<Reply, Refusal>,
    ) {
        let id = token.job;
        let Some(mut forward) = self.jobs.remove(id) else { return };
        self.waiting.remove(forward.caller, id);
        cx.release(forward.loan.bytes());
        forward.loan.set(0);
        let bytes = result.as_ref().map_or(0, Reply::transit_bytes);
        if bytes > 0 {
            cx.send_to_shard(from, ShardMessage::ReplyTaken { bytes });
            // Drop the payload if the client is not reading, so that replies cannot pile up.
            if bytes
                > loans::room_for_replies(cx, connections.sessions_mut(), token.conn, &forward.loan)
            {
                result = result.and_then(|reply| without_contents(reply, forward.is_read_only));
            }
        }
        connections.reply(cx, forward.caller, result);
    }
}

fn token_of(caller: Caller, job: JobId) -> Token {
    Token { conn: caller.conn().expect("only requests of clients are forwarded"), job }
}

/// Returns the substitute result that a client gets when its reply does not fit into the budget.
fn without_contents(reply: Reply, is_read_only: bool) -> Result<Reply, Refusal> {
    let Reply::Fetched { mut partitions, .. } = reply else {
        // If the dropped reply contained leased queue records, those records are delivered again when their lease ends.
        return Err(if is_read_only { OVERLOADED } else { REPLY_DROPPED });
    };
    for fetched in partitions.iter_mut().filter(|fetched| fetched.bytes > 0) {
        fetched.bytes = 0;
        fetched.error = Some(ErrorCode::Overloaded);
    }
    Ok(Reply::Fetched { partitions, payload: Payload::Copied(Vec::new()) })
}

/// Estimated heap bytes that a request needs while it waits, or while another shard is handling it.
pub fn held_bytes(request: &Request) -> usize {
    match request {
        // The other shard keeps the batch in a slot of its pool.
        Request::Produce(ProduceRequest { batch: Batch::Forwarded(bytes), .. }) => {
            slot_bytes(bytes.len())
        }
        Request::Produce(_) => unreachable!("a batch is copied before it is forwarded"),
        Request::Fetch(fetch, _) => REQUEST_BYTES + fetch.partitions.len() * 96,
        Request::Watch(watch) => REQUEST_BYTES + size_of_val(&watch.partitions[..]),
        Request::Offsets(queries) => REQUEST_BYTES + queries.len() * 64,
        Request::Group(request) => REQUEST_BYTES + group_list_bytes(request),
        Request::KafkaGroup(request) => REQUEST_BYTES + request.heap_bytes(),
        Request::Queue(request) => match &**request {
            QueueRequest::Fetch(fetch) => {
                REQUEST_BYTES
                    + fetch
                        .acks
                        .iter()
                        .map(|ack| size_of_val(ack) + ack.reason.len())
                        .sum::<usize>()
            }
            _ => REQUEST_BYTES,
        },
        Request::Admin(request) if request.is_report() => REPORT_BYTES,
        Request::Admin(request) => REQUEST_BYTES + request.heap_bytes(),
        Request::DeleteRecords(_) => REQUEST_BYTES,
        Request::Move(request) => match &**request {
            MoveRequest::Import(import) => {
                REQUEST_BYTES + import.chunk.as_ref().map_or(0, Vec::len)
            }
            MoveRequest::Export(export) => REQUEST_BYTES + size_of_val(&export.positions[..]),
        },
        Request::Transaction(request) => REQUEST_BYTES + request.heap_bytes(),
    }
}

fn group_list_bytes(request: &GroupRequest) -> usize {
    let offsets = match request {
        GroupRequest::Commit(commit) => &commit.offsets,
        GroupRequest::Reset(reset) => &reset.offsets,
        GroupRequest::Heartbeat(heartbeat) => {
            let owned = heartbeat.owned.as_deref().map_or(0, size_of_val);
            let subscription = heartbeat.subscription.iter();
            return owned
                + heartbeat.stalled_at.as_ref().map_or(0, |record| record.text.len())
                + subscription
                    .map(|topics| topics.bytes() + size_of_val(&topics.topics[..]))
                    .sum::<usize>();
        }
        _ => return 0,
    };
    offsets.iter().map(|offset| size_of_val(offset) + offset.text.len()).sum()
}
