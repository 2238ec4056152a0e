//! Administrative changes and their outcomes, for the broker's log and the audit log.

use std::collections::BTreeMap;
use std::fmt::{self, Display};

use corelog_controller::View;
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::{AdminAnswer, OperateReply, QueueReply};

use crate::audit::cut;
use crate::kafka_group::{ConsumerReply, KafkaGroupReply};
use crate::{Refusal, Reply};

/// One change to one resource. Operators search their logs for these strings, so they are a public interface.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChangeDescription {
    /// A fixed name, such as `alter topic`.
    pub(crate) operation: &'static str,
    /// The changed resource, such as `Topic:orders` or `Cluster`.
    pub(crate) resource: String,
    pub(crate) details: BTreeMap<String, String>,
}

impl ChangeDescription {
    pub fn new(operation: &'static str, resource: impl Display) -> Self {
        Self { operation, resource: cut(&resource.to_string()).into(), details: BTreeMap::new() }
    }

    pub fn of_cluster(operation: &'static str) -> Self {
        Self::new(operation, "Cluster")
    }

    pub fn of_topic(operation: &'static str, name: &str) -> Self {
        Self::new(operation, format_args!("Topic:{name}"))
    }

    /// A change to a group or a queue.
    pub(crate) fn of_group(operation: &'static str, name: &str) -> Self {
        Self::new(operation, format_args!("Group:{name}"))
    }

    /// A change to a partition's topic.
    pub(crate) fn of_partition(operation: &'static str, view: &View, id: PartitionId) -> Self {
        match view.state().topic_of(id) {
            Some(topic) => {
                Self::of_topic(operation, &topic.name).with_some("partition", topic.index_of(id))
            }
            None => Self::of_topic(operation, "").with("partition_id", id.0),
        }
    }

    /// Adds a detail. If the name is repeated, the values are joined rather than overwritten.
    #[must_use]
    pub fn with(mut self, name: &str, value: impl Display) -> Self {
        let known = self.details.entry(cut(name).into()).or_default();
        if !known.is_empty() {
            known.push_str(", ");
        }
        known.push_str(cut(&value.to_string()));
        self
    }

    /// Adds a detail with any number of values. Does nothing if there are none.
    #[must_use]
    pub(crate) fn with_some(self, name: &str, values: impl IntoIterator<Item: Display>) -> Self {
        values.into_iter().fold(self, |change, value| change.with(name, value))
    }

    /// Estimates the memory use.
    pub fn bytes(&self) -> usize {
        size_of::<Self>() + self.resource.len() + details_bytes(&self.details)
    }
}

pub(crate) fn details_bytes(details: &BTreeMap<String, String>) -> usize {
    details.iter().map(|(name, value)| 2 * size_of::<String>() + name.len() + value.len()).sum()
}

/// Formats the change as, for example, `alter topic "orders" retention_ms="1000"`. Strings from the client are escaped.
impl Display for ChangeDescription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.operation)?;
        if let Some((_, name)) = self.resource.split_once(':') {
            write!(f, " {name:?}")?;
        }
        self.details
            .iter()
            .try_for_each(|(name, value)| write!(f, " {}={value:?}", name.escape_debug()))
    }
}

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
    /// Nothing was changed, for a routine reason: either the client will retry, or a worker found that its queue
    /// already exists.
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
