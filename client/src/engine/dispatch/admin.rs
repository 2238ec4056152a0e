//! Handles the replies and refusals that admin requests receive. A reply about a topic also updates the metadata for
//! producers and consumers.

use std::time::Duration;

use corelog_protocol::ErrorCode;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::message::{
    AdminAnswer, AdminCall, DeleteRecordsReply, FailedPrecondition, GroupReply, MoveReply,
    QueueReply, TopicAlterReply, TopicCreateReply, TopicInfo, TopicListReply, TopicSummary,
    TransactionReply,
};

use crate::engine::cluster::admin::PendingRequest;
use crate::engine::cluster::context::{RETRY_NANOS, Retry};
use crate::engine::cluster::redirects::means_stale_metadata;
use crate::engine::connection::wire::{self, ProtocolViolation};
use crate::engine::{
    AdminReply, AdminRequest, Effects, Engine, Isolation, PartitionOffsets, RequestId,
};
use crate::{Error, Position, Refusal};

/// Maximum number of topics in one list.
const TOPICS_LISTED_MAX: usize = 1_000_000;

impl<T> Engine<T> {
    pub(crate) fn on_request_reply(
        &mut self,
        connection: usize,
        id: RequestId,
        kind: FrameKind,
        control: &[u8],
        effects: &mut Effects<T>,
    ) -> Result<(), ProtocolViolation> {
        let Some(pending) = self.context.requests.get_mut(id) else { return Ok(()) };
        match read_answer(&pending.request, kind, control) {
            Ok(Answer::Reply(reply)) => {
                if let AdminReply::Call(answer) = &reply {
                    self.update_metadata_from(connection, answer, effects);
                }
                self.context.answer(id, Ok(reply), effects);
            }
            Ok(Answer::Page { topics, more }) => {
                let is_progress = match (pending.listed.last(), topics.first()) {
                    (Some(last), Some(first)) => first.name > last.name,
                    _ => true,
                };
                let more = more && !topics.is_empty();
                if !is_progress || pending.listed.len() + topics.len() > TOPICS_LISTED_MAX {
                    let wrong = "endless list of topics";
                    self.context.answer(id, Err(Error::Protocol(wrong)), effects);
                    return Err(wrong);
                }
                pending.listed.extend(topics);
                if more {
                    self.context.enqueue_request(id, effects);
                } else {
                    let topics = std::mem::take(&mut pending.listed);
                    self.context.answer(id, Ok(AdminReply::Topics(topics)), effects);
                }
            }
            Ok(Answer::Pong) if matches!(pending.request, AdminRequest::Prepare { .. }) => {
                self.context.enqueue_request(id, effects);
            }
            Ok(Answer::Pong) => {
                let link = self.context.connections[connection].link.as_ref();
                let session = link.map(|link| link.session.clone()).unwrap_or_default();
                self.context.answer(id, Ok(AdminReply::Session(session)), effects);
            }
            Ok(Answer::FailedPrecondition(reason)) => {
                self.context.answer(id, Err(Error::FailedPrecondition(reason)), effects);
            }
            Ok(Answer::Refused(code)) => {
                self.on_request_refused(id, Refusal::new(code), effects);
            }
            Err(wrong) => {
                self.context.answer(id, Err(Error::Protocol(wrong)), effects);
                return Err(wrong);
            }
        }
        Ok(())
    }

    fn update_metadata_from(
        &mut self,
        connection: usize,
        answer: &AdminAnswer,
        effects: &mut Effects<T>,
    ) {
        match answer {
            AdminAnswer::TopicCreate(TopicCreateReply { topic })
            | AdminAnswer::TopicAlter(TopicAlterReply { topic }) => {
                self.on_topic_changed(connection, topic, effects);
            }
            AdminAnswer::TopicDescribe(reply) => {
                self.on_topic_described(connection, &reply.topic, effects);
            }
            _ => {}
        }
    }

    /// Applies the description of a created or altered topic, so that waiting records and readers can continue
    /// immediately, and the producer starts using new partitions.
    fn on_topic_changed(&mut self, connection: usize, info: &TopicInfo, effects: &mut Effects<T>) {
        self.context.update_brokers(connection, info);
        if let Some(topic) = self.context.topics.find(&info.name)
            && (info.places.is_empty() || !self.on_topic_info(connection, topic, info, effects))
        {
            self.context.describe_topic(topic);
        }
    }

    /// Applies a topic description if the topic is in use, and the description lists more partitions than the client
    /// knows of, or other lanes.
    fn on_topic_described(
        &mut self,
        connection: usize,
        info: &TopicInfo,
        effects: &mut Effects<T>,
    ) {
        let topics = &self.context.topics;
        let known = topics.find(&info.name).filter(|topic| topics[*topic].is_known);
        let is_new = |topic: usize| {
            let mut lanes = (0..).zip(&info.places).map(|(number, place)| (number, place.lane));
            topics[topic].partition_count < info.places.len() as u32
                || lanes.any(|(number, lane)| {
                    topics.partition(topic, number).is_some_and(|it| it.lane != lane)
                })
        };
        if known.is_some_and(is_new) {
            self.on_topic_changed(connection, info, effects);
        } else {
            self.context.update_brokers(connection, info);
        }
    }

    pub(crate) fn on_request_refused(
        &mut self,
        id: RequestId,
        refusal: Refusal,
        effects: &mut Effects<T>,
    ) {
        let cx = &mut self.context;
        let Some(&mut PendingRequest { deadline, redirects, topic, .. }) = cx.requests.get_mut(id)
        else {
            return;
        };
        cx.note_refusal(&refusal);
        let is_clustered = cx.cluster.is_known();
        // The client may have learned this leader from a broker with stale metadata.
        let is_stale = topic.is_some() && means_stale_metadata(refusal.code, is_clustered);
        let hint = cx.hint_nanos(&refusal);
        let mut wait = hint.max(RETRY_NANOS).max(cx.crowd_nanos());
        if is_clustered {
            wait = wait.max(cx.redirect_nanos(redirects));
        }
        let is_for_another = topic.is_none() && cx.must_ask_another_broker(&refusal);
        let may_retry = refusal.code.may_retry() || is_stale || is_for_another;
        let Some(pending) = cx.requests.get_mut(id) else { return };
        let has_fixed_broker = matches!(pending.request, AdminRequest::Move { .. });
        if !may_retry || has_fixed_broker || cx.now.after(wait) >= deadline {
            let error = match topic {
                Some(topic) => cx.refused_request(refusal, &cx.topics[topic].name),
                None => pending.request.error(refusal),
            };
            return cx.answer(id, Err(error), effects);
        }
        pending.redirects = redirects.saturating_add(1);
        pending.request.on_refused();
        pending.refusal = Some(refusal.clone());
        cx.retry_after(wait, Retry::Request(id));
        self.try_next_address(&refusal, effects);
        match topic {
            Some(topic) if is_stale => self.context.describe_topic(topic),
            Some(_) => {}
            // Another broker may know the metadata leader.
            None => self.context.switch_metadata_broker(),
        }
    }
}

#[allow(clippy::large_enum_variant, reason = "a value lives only while its frame is handled")]
enum Answer {
    Reply(AdminReply),
    Page {
        topics: Vec<TopicSummary>,
        more: bool,
    },
    /// The link's session is alive.
    Pong,
    Refused(ErrorCode),
    FailedPrecondition(FailedPrecondition),
}

fn read_answer(
    request: &AdminRequest,
    kind: FrameKind,
    control: &[u8],
) -> Result<Answer, ProtocolViolation> {
    const MALFORMED: ProtocolViolation = "malformed answer";
    let reply = match (request, kind) {
        (AdminRequest::Call(call), kind) if call.as_any().kind().reply() == Some(kind) => {
            let answer = AdminAnswer::decode(kind, control).map_err(|_| MALFORMED)?;
            if let (AdminCall::Operate(operate), AdminAnswer::Operate(reply)) = (call, &answer) {
                match reply.result {
                    Ok(version) if (version == 0) == operate.check_only => {}
                    Ok(_) => return Err("operation begun instead of checked"),
                    Err(reason) => return Ok(Answer::FailedPrecondition(reason)),
                }
            }
            AdminReply::Call(answer)
        }
        (AdminRequest::Session | AdminRequest::Prepare { .. }, FrameKind::Pong) => {
            return Ok(Answer::Pong);
        }
        (AdminRequest::ListTopics, FrameKind::TopicListReply) => {
            let reply = TopicListReply::decode(control).map_err(|_| MALFORMED)?;
            return Ok(Answer::Page { topics: reply.topics, more: reply.more });
        }
        (AdminRequest::DeleteRecords { .. }, FrameKind::DeleteRecordsReply) => {
            AdminReply::RecordsDeleted(
                DeleteRecordsReply::decode(control).map_err(|_| MALFORMED)?.log_start,
            )
        }
        (AdminRequest::Group(_), kind) => {
            AdminReply::Group(GroupReply::decode(kind, control).map_err(|_| MALFORMED)?)
        }
        (AdminRequest::Move { .. }, kind) => {
            AdminReply::Move(MoveReply::decode(kind, control).map_err(|_| MALFORMED)?)
        }
        (AdminRequest::Queue { .. }, kind) => {
            AdminReply::Queue(QueueReply::decode(kind, control).map_err(|_| MALFORMED)?)
        }
        (AdminRequest::Transaction { .. }, kind) => {
            AdminReply::Transaction(TransactionReply::decode(kind, control).map_err(|_| MALFORMED)?)
        }
        (AdminRequest::Offsets { at, .. }, FrameKind::OffsetsReply) => {
            let answer = wire::offsets_reply(kind, control)?;
            if let Some(code) = answer.error {
                return Ok(Answer::Refused(code));
            }
            let (found, timestamp_ms) =
                (at.offset_in(&answer, Isolation::ReadUncommitted), answer.timestamp);
            let (log_start, committed_end) = (answer.log_start, answer.committed_end);
            let age = answer.age_ms.map(Duration::from_millis);
            let backlog = match at {
                Position::Offset(_) => {
                    answer.offset_at.map_or(0, |from| committed_end.0.saturating_sub(from.0))
                }
                _ => answer.jumps.count(found..committed_end),
            };
            AdminReply::Offsets(PartitionOffsets {
                backlog,
                jumps: answer.jumps,
                log_start,
                committed_end,
                stable_end: answer.stable_end,
                found,
                age,
                timestamp_ms,
            })
        }
        _ => return Err("answer of the wrong kind"),
    };
    Ok(Answer::Reply(reply))
}
