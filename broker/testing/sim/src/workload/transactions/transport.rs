//! Carries the requests of the client's transactions to its engine, and checks the brokers' rejections.
//!
//! The world's faults rarely hit a commit, so this file adds its own: delayed requests, lost responses, and short
//! outages.

use std::collections::BTreeMap;

use corelog::engine::{AdminRequest, RequestId};
use corelog::{Error, ErrorCode};
use corelog_protocol::message::TransactionMessage;

use super::driver::{Answer, Attempt, PATIENCE};
use super::{MILLIS, judge};
use crate::trace::Violation;
use crate::world::Cx;

#[derive(Debug, Default)]
pub struct Transport {
    /// `None` for a delayed request, whose response no future is waiting for.
    in_flight: BTreeMap<RequestId, Option<Attempt>>,
    /// Requests that the client has abandoned, each with its delivery time.
    late: Vec<(u64, AdminRequest)>,
    /// Until this time, requests fail without being sent.
    outage_end: u64,
}

impl Transport {
    pub fn is_idle(&self) -> bool {
        self.in_flight.is_empty() && self.late.is_empty()
    }

    pub fn send(&mut self, cx: &mut Cx, client: usize, mut attempt: Attempt) {
        if let Some(message) = attempt.message() {
            cx.line(|| format!("client {client} asks {:.300}", format!("{message:?}")));
            if cx.is_ending() {
                // With a timeout shorter than a slow disk's latency, the outcome of a commit would stay unknown
                // forever.
                attempt.timeout = PATIENCE;
            } else if cx.now() < self.outage_end {
                return attempt.finish(Err(Error::DeadlineExceeded { sent: false }));
            } else if cx.chance(1, 12) {
                self.late.push((cx.now() + cx.below(150 * MILLIS), attempt.late_copy()));
                return self.lose(cx, client, attempt);
            }
        }

        let id = cx.with_client(client, |engine, now, effects| {
            let deadline = now.monotonic.after(attempt.timeout.as_nanos() as u64);
            engine.request(now, attempt.request.clone(), deadline, effects)
        });
        self.in_flight.insert(id, Some(attempt));
    }

    pub fn deliver_late_requests(&mut self, cx: &mut Cx, client: usize) {
        let now = cx.now();
        for (_, request) in self.late.extract_if(.., |(at, _)| *at <= now) {
            cx.count("requests of transactions repeated later");
            self.in_flight.insert(cx.ask(client, request), None);
        }
    }

    pub fn on_answered(&mut self, cx: &mut Cx, client: usize, id: RequestId, answer: Answer) {
        let Some(attempt) = self.in_flight.remove(&id).flatten().filter(Attempt::is_awaited) else {
            return;
        };
        if let Some(message) = attempt.message() {
            if let Some(code) = answer.as_ref().err().and_then(final_code) {
                judge_refusal(cx, message, code);
            }
            if !cx.is_ending() && cx.chance(1, 16) {
                return self.lose(cx, client, attempt);
            }
        }
        attempt.finish(answer);
    }

    fn lose(&mut self, cx: &mut Cx, client: usize, attempt: Attempt) {
        cx.line(|| format!("client {client} gets no answer"));
        if attempt.is_commit() && cx.chance(1, 3) {
            self.outage_end = cx.now() + cx.below(300 * MILLIS);
        }
        attempt.finish(Err(Error::ConnectionLost));
    }
}

/// Returns the error code of a rejection that a retry would get again.
pub fn final_code(error: &Error) -> Option<ErrorCode> {
    let Error::Refused(refusal) = error else { return None };
    let is_final = match refusal.code {
        ErrorCode::DuplicateForgotten => true,
        // The request was damaged in transit, or has reached a former leader.
        ErrorCode::Malformed | ErrorCode::BrokerRemoved => false,
        code => code.is_definite() && !code.may_retry(),
    };
    is_final.then_some(refusal.code)
}

fn judge_refusal(cx: &mut Cx, message: &TransactionMessage, code: ErrorCode) {
    match (code, message) {
        (ErrorCode::TransactionAborted, _) => cx.count("transactions aborted by the broker"),
        (ErrorCode::ProducerFenced | ErrorCode::UnknownTransactionalId, _) => {
            cx.count("transactional producers fenced")
        }
        (ErrorCode::DuplicateForgotten, TransactionMessage::Write(write)) => {
            cx.count("writes of transactions forgotten");
            if !cx.plan().may_forget_producers() {
                let text = format!("a lane has forgotten a write of {:?}", write.producer);
                judge(cx, Err(Violation::new("I6", text)));
            }
        }
        // A lease or a membership may have expired.
        (_, TransactionMessage::Write(_)) => {}
        _ => judge(cx, Err(Violation::new("T3", format!("{message:?} is refused with {code}")))),
    }
}
