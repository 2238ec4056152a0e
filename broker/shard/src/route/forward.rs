//! Forwards a request of any kind to another shard of this broker, and passes that shard's result on to the caller.
//!
//! The other shard dispatches the request with `Caller::Shard`, and replies exactly once.

use corelog_api::refusal::OVERLOADED;
use corelog_api::{
    Batch, Caller, Callers, Payload, ProduceRequest, Refusal, Reply, Request, Token,
};
use corelog_base::io::jobs::{JobId, Jobs};
use corelog_base::limits::FORWARDS_MAX;
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::ShardId;
use corelog_protocol::message::{GroupRequest, QueueRequest};

use super::CallerIndex;
use super::fan_out::{REPORT_BYTES, is_report};
use crate::Cx;
use crate::step::message::ShardMessage;
use crate::wire::Connections;

/// Estimate of a forwarded request without its lists, in bytes.
const REQUEST_BYTES: usize = 512;

/// The requests to other shards that are not answered yet.
#[derive(Debug, Default)]
pub(crate) struct Forwards {
    jobs: Jobs<Forward>,
    /// The requests that may wait on the other shard, and have not been told to finish.
    waiting: CallerIndex,
}

#[derive(Debug)]
struct Forward {
    caller: Caller,
    shard: ShardId,
    /// Heap bytes of the request and of its reply, as far as they count against this shard's budget.
    held_bytes: usize,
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
        request: Request,
    ) {
        assert!(shard != cx.config.shard, "a shard asks itself nothing");
        let held_bytes = held_bytes(&request);
        // The reply to a request that can be large is not waited for without room in the budget.
        let needs_room =
            matches!(request, Request::Produce(_) | Request::Group(_) | Request::Queue(_));
        if self.jobs.len() >= FORWARDS_MAX || needs_room && !cx.can_hold(held_bytes) {
            return connections.refuse(cx, caller, OVERLOADED);
        }
        cx.hold(held_bytes);
        cx.counters.requests_forwarded += u64::from(!matches!(request, Request::Admin(_)));
        let id = self.jobs.insert(Forward { caller, shard, held_bytes });
        if matches!(request, Request::Fetch(_) | Request::Group(_) | Request::Queue(_)) {
            self.waiting.insert(caller, id);
        }
        cx.send_to_shard(shard, ShardMessage::Request { token: Token(id.pack()), request });
    }

    /// Tells the other shards to stop waiting for these callers. They still reply.
    pub fn finish_early(&mut self, cx: &mut Cx<'_>, callers: Callers) {
        for id in self.waiting.jobs_of(callers) {
            let Some(forward) = self.jobs.get(id) else { continue };
            self.waiting.remove(forward.caller, id);
            cx.send_to_shard(forward.shard, ShardMessage::Finish { token: Token(id.pack()) });
        }
    }

    /// Another shard has answered.
    pub fn on_reply(
        &mut self,
        cx: &mut Cx<'_>,
        connections: &mut Connections,
        from: ShardId,
        token: Token,
        mut result: Result<Reply, Refusal>,
    ) {
        let id = JobId::unpack(token.0);
        let Some(forward) = self.jobs.remove(id) else { return };
        self.waiting.remove(forward.caller, id);
        cx.release(forward.held_bytes);
        if let Ok(Reply::Fetched { partitions, payload: Payload::Copied(bytes) }) = &mut result
            && !bytes.is_empty()
        {
            cx.send_to_shard(from, ShardMessage::PayloadTaken { bytes: bytes.len() });
            // One commit can complete many forwarded fetches at once and exhaust the memory budget.
            if !cx.can_hold(bytes.len()) {
                *bytes = Vec::new();
                for fetched in partitions.iter_mut().filter(|fetched| fetched.bytes > 0) {
                    fetched.bytes = 0;
                    fetched.error = Some(ErrorCode::Overloaded);
                }
            }
        }
        connections.reply(cx, forward.caller, result);
    }
}

/// Estimate of the heap bytes that a request needs while another shard has it.
fn held_bytes(request: &Request) -> usize {
    match request {
        Request::Produce(ProduceRequest { batch: Batch::Forwarded(bytes), .. }) => bytes.len(),
        Request::Produce(_) => unreachable!("a batch is copied before it is forwarded"),
        Request::Fetch(fetch) => REQUEST_BYTES + fetch.partitions.len() * 96,
        Request::Offsets(queries) => REQUEST_BYTES + queries.len() * 64,
        Request::Group(request) => REQUEST_BYTES + group_list_bytes(request),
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
        Request::Admin(request) if is_report(request) => REPORT_BYTES,
        Request::Admin(_) | Request::DeleteRecords(_) => REQUEST_BYTES,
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
                + subscription
                    .map(|topics| topics.bytes() + size_of_val(&topics.topics[..]))
                    .sum::<usize>();
        }
        _ => return 0,
    };
    offsets.iter().map(|offset| size_of_val(offset) + offset.text.len()).sum()
}
