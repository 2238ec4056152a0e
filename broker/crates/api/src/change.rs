//! The outcome of an administrative change, for the broker's log. The request's declaration describes the change itself.

use corelog_protocol::message::{AdminAnswer, OperateReply, QueueReply};

use crate::kafka_group::{ConsumerReply, KafkaGroupReply};
use crate::{Refusal, Reply};

/// The result of an administrative change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ChangeOutcome {
    Done,
    /// The operation runs in the background.
    Begun,
    /// Nothing was changed, for this reason.
    Refused(String),
    /// The change may have taken effect, or may still do so.
    Unknown(&'static str),
    /// Nothing was changed, and the request is routine: the client will repeat it, or a worker has found its queue.
    Routine,
}

impl ChangeOutcome {
    pub fn of(result: &Result<Reply, Refusal>) -> Self {
        match result {
            Ok(Reply::Admin(answer)) => match **answer {
                AdminAnswer::Operate(OperateReply { result }) => match result {
                    Ok(_) => Self::Begun,
                    Err(reason) if reason.is_temporary() => Self::Routine,
                    Err(reason) => Self::Refused(reason.to_string()),
                },
                _ => Self::Done,
            },
            Ok(Reply::Queue(reply)) => match &**reply {
                QueueReply::Describe(described) if !described.changed => Self::Routine,
                _ => Self::Done,
            },
            Ok(Reply::KafkaGroup(reply)) => match &**reply {
                KafkaGroupReply::Consumer(ConsumerReply::OffsetsChanged { refused })
                    if !refused.is_empty() =>
                {
                    Self::Unknown(
                        "members read some of the partitions; any other offsets are deleted",
                    )
                }
                _ => Self::Done,
            },
            Ok(_) => Self::Done,
            Err(refusal) if !refusal.code.is_definite() => Self::Unknown(refusal.message),
            Err(refusal) if refusal.code.may_retry() => Self::Routine,
            Err(refusal) => Self::Refused(refusal.to_string()),
        }
    }
}
