//! Executes the requests that exist only in the Kafka protocol.

use corelog_api::Caller;
use corelog_api::kafka_group::classic::{ClassicError, ClassicReply, ClassicRequest};
use corelog_api::kafka_group::{
    ConsumerReply, ConsumerRequest, KafkaGroupReply, KafkaGroupRequest, ListedGroup,
};
use corelog_protocol::ErrorCode;
use corelog_protocol::message::SHARE_PROTOCOL_TYPE;

use super::classic::Answer;
use super::room::Sender;
use super::state::Group;
use super::{Context, Coordinator, GroupError, Journal, PAGE};

impl Coordinator {
    /// Executes a request of the classic protocol. Returns `None` if it is parked: see [`Self::take_answers`].
    pub fn handle_classic(
        &mut self,
        cx: &Context<'_>,
        journal: &mut Journal,
        caller: Caller,
        name: &str,
        request: ClassicRequest,
    ) -> Option<ClassicReply> {
        let sender = match request {
            ClassicRequest::Describe | ClassicRequest::Leave(_) => Sender::Tool,
            _ => Sender::Consumer,
        };
        self.serve(cx, journal, name, sender, |handler| {
            if handler.group.is_share_group() {
                return Some(ClassicReply::Failed(match request {
                    ClassicRequest::Join(_) => ClassicError::InconsistentProtocol,
                    ClassicRequest::Describe => ClassicError::NotClassic,
                    _ => ClassicError::UnknownMember,
                }));
            }
            handler.classic().handle(caller, request)
        })
    }

    /// Takes the responses to parked requests. Any call that changes a group may produce some.
    pub fn take_answers(&mut self) -> Vec<Answer> {
        std::mem::take(&mut self.answers)
    }

    /// Shuts down the coordinator, and returns the callers that are still waiting for a response.
    pub fn into_parked(self) -> Vec<Caller> {
        let active = self.active.iter().filter_map(|name| self.groups.get(name));
        let parked = active.flat_map(|group| group.classic.parked());
        parked.chain(self.answers.iter().map(|answer| answer.caller)).collect()
    }

    /// Executes a request. The response must not be sent until the journal is committed, even if it is an error.
    pub fn handle_kafka(
        &mut self,
        cx: &Context<'_>,
        journal: &mut Journal,
        request: KafkaGroupRequest,
    ) -> Result<KafkaGroupReply, GroupError> {
        let is_unconfirmed = request.is_of_member();
        let is_commit = matches!(
            request,
            KafkaGroupRequest::Consumer { request: ConsumerRequest::Commit(_), .. }
        );
        let sender = if is_commit || request.heartbeat().is_some() {
            Sender::Consumer
        } else {
            Sender::Tool
        };

        match request {
            KafkaGroupRequest::Classic { .. } => {
                unreachable!("`handle_classic` takes it, with its caller")
            }
            KafkaGroupRequest::Consumer { group, request } => {
                self.serve(cx, journal, &group, sender, |handler| {
                    let result = handler.on_consumer_request(request);
                    if is_unconfirmed && is_fatal(&result) {
                        handler.write_barrier();
                    }
                    result.map(KafkaGroupReply::Consumer)
                })
            }
            KafkaGroupRequest::List { after, .. } => {
                let names = self.visible_names_after(cx, &after);
                let page = names.iter().take(PAGE).filter_map(|name| self.groups.get(name));
                let groups = page.map(Group::listed).collect();
                Ok(KafkaGroupReply::Listed { groups, more: names.len() > PAGE })
            }
        }
    }
}

/// Whether this result depends on the group's state and would be a fatal error for an application that uses a Kafka
/// client.
fn is_fatal(result: &Result<ConsumerReply, GroupError>) -> bool {
    match result {
        Ok(reply) => matches!(reply, ConsumerReply::CommitRefused(ClassicError::FencedInstance)),
        Err(error) => matches!(
            error.code,
            ErrorCode::FencedInstance
                | ErrorCode::UnknownGroup
                | ErrorCode::UnsupportedAssigner
                | ErrorCode::LimitReached
        ),
    }
}

impl Group {
    fn listed(&self) -> ListedGroup {
        let (group_type, protocol_type, state) = if self.is_share_group() {
            ("share", SHARE_PROTOCOL_TYPE, self.consumer_state())
        } else if self.is_consumer_group() {
            ("consumer", "consumer", self.consumer_state())
        } else {
            ("classic", self.classic.protocol_type(), self.classic.kafka_state())
        };
        ListedGroup {
            name: self.name.to_string(),
            protocol_type: protocol_type.into(),
            group_type,
            state,
        }
    }
}
