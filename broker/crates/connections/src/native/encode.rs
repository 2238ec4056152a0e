//! Encodes results and errors into the send queue of a connection.

use corelog_api::{Refusal, Reply, Ticket};
use corelog_base::io::connection::Conn;
use corelog_base::limits::FRAMES_MALFORMED_MAX;
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::ErrorCode;
use corelog_protocol::message::{
    DeleteRecordsReply, ErrorReply, FetchReply, Message, OffsetsReply, PROTOCOL_VERSION_MAX,
    PROTOCOL_VERSION_MIN, WatchReply,
};
use corelog_protocol::produce::ProduceAck;
use corelog_step::Cx;

use crate::quotas::Quotas;
use crate::session::table::Sessions;

/// Encodes a request's result into the connection's send queue.
#[inline(always)]
pub(crate) fn send_result(
    cx: &mut Cx<'_>,
    sessions: &mut Sessions,
    quotas: &mut Quotas,
    conn: Conn,
    ticket: Ticket,
    result: Result<Reply, Refusal>,
) {
    match result {
        // Fast path for the most frequent reply.
        Ok(Reply::Produced(ack)) => send_ack(cx, sessions, conn, ticket.number, &ack),
        Ok(reply) => send_reply(cx, sessions, quotas, conn, ticket.number, reply),
        Err(refusal) => send_refusal(cx, sessions, conn, ticket, refusal),
    }
}

#[inline]
fn send_ack(
    cx: &mut Cx<'_>,
    sessions: &mut Sessions,
    conn: Conn,
    correlation: u64,
    ack: &ProduceAck,
) {
    if let Some(outgoing) = sessions.outgoing(cx, conn) {
        outgoing
            .frame(cx.memory, ProduceAck::FRAME_BYTES)
            .copy_from_slice(&ack.encode_frame(correlation));
        cx.counters.acks_out += 1;
    }
}

#[inline(never)]
fn send_reply(
    cx: &mut Cx<'_>,
    sessions: &mut Sessions,
    quotas: &mut Quotas,
    conn: Conn,
    correlation: u64,
    reply: Reply,
) {
    quotas.charge_reply(cx, sessions, conn, &reply);
    macro_rules! send {
        ($message:expr) => {
            sessions.send_with_payload(cx, conn, correlation, $message.as_any(), Vec::new())
        };
    }
    match reply {
        Reply::Produced(ack) => send_ack(cx, sessions, conn, correlation, &ack),
        Reply::ProducedWithoutAck => {}
        Reply::Fetched { partitions, payload } => {
            let pieces = payload.into_pieces(cx.memory);
            let reply = FetchReply { partitions };
            sessions.send_with_payload(cx, conn, correlation, reply.as_any(), pieces);
        }
        Reply::Changed(changed) => send!(WatchReply { changed }),
        Reply::Offsets(partitions) => send!(OffsetsReply { partitions }),
        Reply::Move(reply) => send!(reply),
        Reply::RecordsDeleted(log_start) => send!(DeleteRecordsReply { log_start }),
        Reply::Group(reply) => send!(reply),
        Reply::Queue(reply) => send!(reply),
        Reply::Transaction(reply) => send!(reply),
        Reply::Admin(reply) => send!(reply),
        Reply::KeysMissing(_)
        | Reply::KafkaGroup(_)
        | Reply::TopicChecked
        | Reply::GroupAltered
        | Reply::LiveView(_)
        | Reply::Directories(_) => unreachable!("only a Kafka client gets this reply"),
    }
}

pub(crate) fn send_refusal(
    cx: &mut Cx<'_>,
    sessions: &mut Sessions,
    conn: Conn,
    ticket: Ticket,
    refusal: Refusal,
) {
    cx.counters.requests_overloaded += u64::from(refusal.code == ErrorCode::Overloaded);
    if refusal.code == ErrorCode::Overloaded && is_planted(Bug::RefusalDropped) {
        return;
    }
    let error = ErrorReply {
        message: refusal.to_string(),
        retry_after_ms: refusal.retry_after_ms,
        ..ErrorReply::new(refusal.code, ticket.tag, "")
    };
    send_error(cx, sessions, conn, ticket.number, &error);
}

pub(crate) fn refuse_and_close(
    cx: &mut Cx<'_>,
    sessions: &mut Sessions,
    conn: Conn,
    ticket: Ticket,
    refusal: Refusal,
) {
    send_refusal(cx, sessions, conn, ticket, refusal);
    sessions.close(cx, conn, true);
}

pub(crate) fn refuse_unsupported(
    cx: &mut Cx<'_>,
    sessions: &mut Sessions,
    conn: Conn,
    ticket: Ticket,
) {
    cx.counters.frames_unsupported += 1;
    let message = "this broker does not support this request";
    let mut error = ErrorReply::new(ErrorCode::Unsupported, ticket.tag, message);
    error.versions = (PROTOCOL_VERSION_MIN, PROTOCOL_VERSION_MAX);
    send_error(cx, sessions, conn, ticket.number, &error);
}

/// Refuses a frame whose control part violates a rule for that frame kind.
pub(crate) fn refuse_malformed_frame(
    cx: &mut Cx<'_>,
    sessions: &mut Sessions,
    conn: Conn,
    ticket: Ticket,
    reason: &'static str,
) {
    cx.counters.frames_malformed += 1;
    send_refusal(cx, sessions, conn, ticket, Refusal::new(ErrorCode::Malformed, reason));
    let Some(session) = sessions.answerable(conn) else { return };
    session.bad_frames.malformed += 1;
    if session.phase.is_before_login() || session.bad_frames.malformed >= FRAMES_MALFORMED_MAX {
        sessions.close(cx, conn, true);
    }
}

pub(crate) fn send_error(
    cx: &mut Cx<'_>,
    sessions: &mut Sessions,
    conn: Conn,
    correlation: u64,
    error: &ErrorReply,
) {
    cx.counters.errors_out += 1;
    sessions.send_message(cx, conn, correlation, error);
}
