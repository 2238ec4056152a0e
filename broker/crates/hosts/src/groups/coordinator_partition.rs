//! Runs one coordinator partition's group coordinator as a hosted state machine, and decides which requests to admit.

use std::collections::BTreeSet;

use corelog_api::kafka_group::classic::{ClassicError, ClassicReply, ClassicRequest};
use corelog_api::kafka_group::{
    ConsumerReply, ConsumerRequest, KafkaGroupReply, KafkaGroupRequest,
};
use corelog_api::refusal::{NOT_LEADER, OVERLOADED, RECOVERING};
use corelog_api::{Caller, Refusal, Reply};
use corelog_base::account::Account;
use corelog_base::io::time::Nanos;
use corelog_base::limits::QUORUM_LOST_AFTER_NS;
use corelog_connections::Connections;
use corelog_coordinator::group::{Answer, Context, Coordinator, GroupError, Journal, Record};
use corelog_lanes::lane::Lane;
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::Offset;
use corelog_protocol::message::{GroupHeartbeat, GroupReply, GroupRequest};
use corelog_step::Cx;
use corelog_step::counters::ShardCounters;
use corelog_step::work::cost;

use crate::appender::Appender;
use crate::held_replies::{HeldReplies, Recipient};
use crate::host::{Host, Serving, StateMachine};

const LOADING: Refusal = Refusal { message: "the coordinator is loading its groups", ..RECOVERING };
const NOT_COMMITTED: Refusal = Refusal::new(
    ErrorCode::OutcomeUnknown,
    "the coordinator could not commit the group's state: the request may or may not take effect",
);

pub type CoordinatorPartition = Host<Coordinator>;

/// The callers whose requests are parked and still need a result. If the coordinator replies to any other caller, the
/// reply is dropped.
pub type Parked = BTreeSet<Caller>;

impl StateMachine for Coordinator {
    type Record = Record;
    type Reply = Reply;

    const NAME: &'static str = "consumer groups";

    fn replay(&mut self, cx: &Cx<'_>, name: &str, record: Record) {
        self.apply_committed(&cx.ledgers.stored, name, &record);
    }

    fn snapshot_bytes(&self) -> usize {
        self.usage().bytes
    }

    fn write_snapshot(&mut self, journal: &mut Journal) -> bool {
        self.continue_snapshot(journal)
    }

    fn snapshot_counter(counters: &mut ShardCounters) -> &mut u64 {
        &mut counters.group_snapshots
    }

    fn on_reply_sent(&mut self, _: &mut Cx<'_>, reply: Reply, _: Offset) -> Reply {
        reply
    }
}

/// Continues replaying a coordinator partition. When the replay completes, starts the sessions of all members.
pub fn continue_load(
    host: &mut CoordinatorPartition,
    cx: &mut Cx<'_>,
    lane: &mut Lane,
    context: &Context<'_>,
) {
    let Some(replayed) = host.continue_replay(cx, lane) else { return };
    let Serving { machine: coordinator, journal, .. } =
        host.serving().expect("the replay is complete");
    cx.counters.group_loads += 1;
    // Extend the sessions, because the previous leader may have kept renewing them until it noticed the loss of its
    // quorum.
    let deposed = Nanos(lane.leader().map_or(0, |_| QUORUM_LOST_AFTER_NS));
    let reconnect = Nanos::from_millis(context.settings.reconnect_grace_ms.into());
    coordinator.start(context, deposed.max(reconnect));
    if replayed.has_missing_range {
        cx.counters.group_losses += 1;
        coordinator.recover_from_loss(context, journal);
    }
}

/// The reason why this account must not add to the journal right now, if any.
pub fn journal_refusal(
    coordinator: &Coordinator,
    journal: &Journal,
    appender: &Appender,
    account: &Account,
) -> Option<Refusal> {
    appender.failure().or((!coordinator.admits(journal, account)).then_some(OVERLOADED))
}

/// Executes a request. Returns the reply if it needs no commit, or `None` if the host holds the reply.
pub fn execute(
    host: &mut CoordinatorPartition,
    cx: &mut Cx<'_>,
    context: &Context<'_>,
    caller: Caller,
    request: GroupRequest,
) -> Result<Option<GroupReply>, Refusal> {
    let Serving { machine: coordinator, journal, appender, replies } =
        host.serving().ok_or(LOADING)?;
    let account = context.subject.account();
    let renewed_epoch = epoch_of_plain_heartbeat(&request);
    let mut context = context.clone();
    if let Some(refusal) = journal_refusal(coordinator, journal, appender, &account)
        .or((!cx.can_hold(0)).then_some(OVERLOADED))
    {
        // The journal cannot grow, because the log refuses appends or memory is short. Only heartbeats that renew a
        // session are still accepted, so that members keep their sessions.
        if renewed_epoch.is_none() {
            return Err(refusal);
        }
        // While the journal cannot grow, a renewing member gets no new partitions. A new assignment would need a new
        // epoch, and the member's session would end if the epoch could not be committed. These heartbeats therefore add
        // only a bounded number of records.
        context.may_grow = false;
    }

    if let GroupRequest::Commit(commit) = &request {
        cx.work.add(commit.offsets.len() as u64 * cost::COMMITTED_OFFSET);
    }
    let result = coordinator.handle(&context, journal, request);
    // A reply with the same epoch and no assignment needs no commit, because it only repeats a reply that was committed
    // earlier.
    if let Ok(GroupReply::Heartbeat(reply)) = &result
        && reply.epoch > 0
        && Some(reply.epoch) == renewed_epoch
        && reply.assignment.is_none()
    {
        return Ok(result.ok());
    }
    hold(cx, replies, journal, caller, result.map(Reply::from)).map(|()| None)
}

/// Executes a Kafka protocol request. Returns the reply if it needs no commit, or `None` if the host holds the reply.
pub fn execute_kafka(
    host: &mut CoordinatorPartition,
    parked: &mut Parked,
    cx: &mut Cx<'_>,
    context: &Context<'_>,
    caller: Caller,
    request: KafkaGroupRequest,
) -> Result<Option<Reply>, Refusal> {
    if let KafkaGroupRequest::Classic { group, request } = request {
        return execute_classic(host, parked, cx, context, caller, &group, request);
    }
    let Serving { machine: coordinator, journal, appender, replies } =
        host.serving().ok_or(LOADING)?;
    let account = context.subject.account();

    // Track the member's epoch if the member is staying in the group. Also track whether its heartbeat carries values
    // that must be persisted.
    let mut renewed_epoch = None;
    let mut has_settings = false;
    if let Some(heartbeat) = request.heartbeat() {
        cx.counters.group_heartbeats += 1;
        renewed_epoch = Some(heartbeat.epoch).filter(|epoch| *epoch > 0);
        has_settings = heartbeat.has_settings();
    } else if let KafkaGroupRequest::Consumer { request: ConsumerRequest::Commit(commit), .. } =
        &request
    {
        cx.work.add(commit.changes.len() as u64 * cost::COMMITTED_OFFSET);
        cx.counters.group_commits += 1;
    }

    let shortage = journal_refusal(coordinator, journal, appender, &account)
        .or((!cx.can_hold(0)).then_some(OVERLOADED));
    let mut context = context.clone();
    match shortage {
        Some(refusal) if renewed_epoch.is_none() => return Err(refusal),
        // While the journal cannot grow, KIP-848 members keep their sessions but get no new partitions, like native
        // members.
        Some(_) => context.may_grow = false,
        None => {}
    }

    let result = coordinator.handle_kafka(&context, journal, request);
    match (&result, shortage) {
        // A reply with the same epoch and no assignment needs no commit, because it only repeats a reply that was
        // committed earlier.
        (Ok(KafkaGroupReply::Consumer(ConsumerReply::Heartbeat(reply))), _)
            if Some(reply.epoch) == renewed_epoch
                && reply.assignment.is_none()
                && !has_settings =>
        {
            return Ok(result.ok().map(Reply::from));
        }
        // A Kafka client gives up on a limit error. This shortage is temporary, so report the cause of the shortage
        // instead.
        (Err(error), Some(refusal)) if error.code == ErrorCode::LimitReached => {
            return Err(refusal);
        }
        _ => {}
    }
    hold(cx, replies, journal, caller, result.map(Reply::from)).map(|()| None)
}

/// Executes a request of the classic protocol. Returns the reply if it needs no commit, or `None` if the host holds the
/// reply or the coordinator has parked the request.
fn execute_classic(
    host: &mut CoordinatorPartition,
    parked: &mut Parked,
    cx: &mut Cx<'_>,
    context: &Context<'_>,
    caller: Caller,
    group: &str,
    request: ClassicRequest,
) -> Result<Option<Reply>, Refusal> {
    let Serving { machine: coordinator, journal, appender, replies } =
        host.serving().ok_or(LOADING)?;
    let account = context.subject.account();
    // Heartbeats are accepted even while the log refuses appends or memory is short, so that members keep their
    // sessions.
    let is_heartbeat = matches!(request, ClassicRequest::Heartbeat(_));
    cx.counters.group_heartbeats += u64::from(is_heartbeat);
    if !is_heartbeat
        && let Some(refusal) = journal_refusal(coordinator, journal, appender, &account)
            .or((!cx.can_hold(0)).then_some(OVERLOADED))
    {
        return Err(refusal);
    }

    let Some(reply) = coordinator.handle_classic(context, journal, caller, group, request) else {
        parked.insert(caller);
        return Ok(None);
    };

    // These two replies need no commit, because they only confirm a generation that the member already knows from a
    // committed reply.
    let needs_no_commit = matches!(
        reply,
        ClassicReply::Alive | ClassicReply::Failed(ClassicError::RebalanceInProgress)
    );
    if needs_no_commit {
        return Ok(Some(KafkaGroupReply::Classic(reply).into()));
    }
    hold(cx, replies, journal, caller, Ok(KafkaGroupReply::Classic(reply).into())).map(|()| None)
}

/// Holds the replies to parked requests until the commit. Must be called after every operation that may change a group.
pub fn hold_answers(
    host: &mut CoordinatorPartition,
    parked: &mut Parked,
    cx: &mut Cx<'_>,
    connections: &mut Connections,
) {
    let Some(Serving { machine: coordinator, journal, replies, .. }) = host.serving() else {
        return;
    };
    for Answer { caller, reply } in coordinator.take_answers() {
        if !parked.remove(&caller) {
            continue;
        }
        let result = KafkaGroupReply::Classic(reply).into();
        if let Err(refusal) = hold(cx, replies, journal, caller, Ok(result)) {
            connections.refuse(cx, caller, refusal);
        }
    }
}

/// Closes a coordinator partition. Its held replies fail, and members with a parked request have to find the next
/// coordinator.
pub fn close(
    host: CoordinatorPartition,
    parked: &mut Parked,
    cx: &mut Cx<'_>,
    connections: &mut Connections,
) {
    for caller in host.close(cx, connections).into_parked() {
        if parked.remove(&caller) {
            connections.refuse(cx, caller, NOT_LEADER);
        }
    }
}

/// Holds a result until the journal is committed up to its current end.
fn hold(
    cx: &mut Cx<'_>,
    replies: &mut HeldReplies<Reply>,
    journal: &Journal,
    caller: Caller,
    result: Result<Reply, GroupError>,
) -> Result<(), Refusal> {
    let bytes = result.as_ref().map_or(0, Reply::transit_bytes);
    if !cx.can_hold(bytes) {
        return Err(NOT_COMMITTED);
    }
    let result = result.map_err(|error| Refusal::new(error.code, error.message));
    let recipient = Recipient { caller, if_uncommitted: &NOT_COMMITTED };
    replies.hold(cx, journal.end(), recipient, result, bytes);
    Ok(())
}

/// Returns the member's epoch if the request is a heartbeat that does not join the group and does not change the
/// subscription.
fn epoch_of_plain_heartbeat(request: &GroupRequest) -> Option<i32> {
    let GroupRequest::Heartbeat(heartbeat) = request else { return None };
    let is_plain = heartbeat.subscription.is_none() && heartbeat.epoch != GroupHeartbeat::JOIN;
    is_plain.then_some(heartbeat.epoch)
}
