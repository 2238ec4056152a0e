//! Describes administrative changes and their outcomes, for the broker's log.
//!
//! No match over kinds of requests has a `_` arm here, so the compiler asks whether a new kind is such a change.

use corelog_controller::view::View;
use corelog_protocol::ids::{PartitionId, ProducerId};
use corelog_protocol::message::{
    DeleteRecords, EditAction, GroupRequest, GroupReset, QueueConfigure, QueueEdit, QueueReply,
    QueueRequest, Space,
};

use crate::kafka_group::{ConsumerReply, ConsumerRequest, KafkaGroupReply, KafkaGroupRequest};
use crate::transaction::{Action, Coordination, TransactionRequest};
use crate::{AdminRequest, Refusal, Reply, Request};

/// Offsets of a reset or deletion that its description lists.
const OFFSETS_MAX: usize = 16;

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

impl Request {
    /// Says what the request would change, if it is an administrative change. Names from the client are escaped.
    #[inline]
    pub fn describe_change(&self, view: &View) -> Option<String> {
        match self {
            Self::Produce(_) | Self::Fetch(..) | Self::Offsets(_) => None,
            Self::DeleteRecords(deletion) => Some(describe_trim(view, deletion)),
            Self::Group(request) => describe_group_change(view, request),
            Self::KafkaGroup(request) => describe_kafka_group_change(view, request),
            Self::Queue(request) => describe_queue_change(view, request),
            Self::Transaction(request) => describe_transaction_change(view, request),
            Self::Admin(request) => describe_admin_change(view, request),
        }
    }
}

impl ChangeOutcome {
    pub fn of(result: &Result<Reply, Refusal>) -> Self {
        match result {
            Ok(Reply::Operated(Ok(_))) => Self::Begun,
            Ok(Reply::Operated(Err(reason))) if reason.is_temporary() => Self::Routine,
            Ok(Reply::Operated(Err(reason))) => Self::Refused(reason.to_string()),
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
            Err(refusal) => Self::Refused(refusal.message.into()),
        }
    }
}

fn describe_transaction_change(view: &View, request: &TransactionRequest) -> Option<String> {
    match request {
        TransactionRequest::Coordinate(Coordination { id, action, .. }) => match action {
            Action::Abort => Some(format!("abort the transaction of {id:?}")),
            Action::Init { .. } | Action::Add { .. } | Action::End { .. } => None,
        },
        TransactionRequest::Producers(request) => (request.abort != ProducerId::NONE).then(|| {
            format!(
                "abort the transaction of producer {} in {}",
                request.abort.0,
                name_partition(view, request.partition)
            )
        }),
        TransactionRequest::List(_) | TransactionRequest::Write(_) => None,
    }
}

fn describe_trim(view: &View, deletion: &DeleteRecords) -> String {
    format!("trim {} before offset {}", name_partition(view, deletion.partition), deletion.before)
}

fn describe_group_change(view: &View, request: &GroupRequest) -> Option<String> {
    match request {
        GroupRequest::Heartbeat(_)
        | GroupRequest::Commit(_)
        | GroupRequest::Offsets(_)
        | GroupRequest::Describe(_)
        | GroupRequest::List(_) => None,
        GroupRequest::Reset(reset) => Some(describe_reset(view, reset)),
        GroupRequest::Delete(delete) => Some(format!("delete group {:?}", delete.group)),
        GroupRequest::RemoveMember(removal) => {
            Some(format!("remove member {:?} from group {:?}", removal.member, removal.group))
        }
    }
}

fn describe_kafka_group_change(view: &View, request: &KafkaGroupRequest) -> Option<String> {
    let (group, request) = match request {
        KafkaGroupRequest::Consumer { group, request } => (group, request),
        KafkaGroupRequest::Classic { .. } | KafkaGroupRequest::List { .. } => return None,
    };
    match request {
        // A tool's reset looks like the commit of any consumer outside a group.
        ConsumerRequest::Commit(_)
        | ConsumerRequest::FetchOffsets(_)
        | ConsumerRequest::Heartbeat(_)
        | ConsumerRequest::Describe => None,
        // The changes of the group's queues have their own lines.
        ConsumerRequest::Share(_) => None,
        ConsumerRequest::DeleteOffsets(partitions) if partitions.is_empty() => None,
        ConsumerRequest::DeleteOffsets(partitions) => {
            let listed = partitions.iter().take(OFFSETS_MAX);
            let mut parts: Vec<_> = listed.map(|id| name_partition(view, *id)).collect();
            if partitions.len() > OFFSETS_MAX {
                parts.push(format!("and {} more", partitions.len() - OFFSETS_MAX));
            }
            Some(format!("delete offsets of group {group:?}: {}", parts.join(", ")))
        }
    }
}

fn describe_reset(view: &View, reset: &GroupReset) -> String {
    let mut parts = Vec::new();
    for new in reset.offsets.iter().take(OFFSETS_MAX) {
        parts.push(format!("{} to offset {}", name_partition(view, new.partition), new.offset));
    }
    if reset.offsets.len() > OFFSETS_MAX {
        parts.push(format!("and {} more", reset.offsets.len() - OFFSETS_MAX));
    }
    format!("reset group {:?}: {}", reset.group, parts.join(", "))
}

fn describe_queue_change(view: &View, request: &QueueRequest) -> Option<String> {
    let partition = || name_partition(view, request.partition());
    match request {
        QueueRequest::Fetch(_) | QueueRequest::Watch(_) | QueueRequest::Describe(_) => None,
        QueueRequest::Configure(QueueConfigure { queue, start, restart: true, .. }) => {
            Some(format!("restart queue {queue:?} of {} at offset {start}", partition()))
        }
        QueueRequest::Configure(configure) => {
            let verb = if configure.replace { "alter" } else { "create" };
            let start = match (configure.start_at_end, configure.replay) {
                (true, _) => ", from the end",
                (false, true) => ", as a replay",
                (false, false) => "",
            };
            let settings = configure.settings.as_ref()?;
            Some(format!(
                "{verb} queue {:?} of {}{start}: {settings:?}",
                configure.queue,
                partition()
            ))
        }
        QueueRequest::Delete(delete) => {
            Some(format!("delete queue {:?} of {}", delete.queue, partition()))
        }
        QueueRequest::Edit(QueueEdit { queue, action, first, end, .. }) => {
            let verb = match action {
                EditAction::Release => "release",
                EditAction::Cancel => "cancel",
            };
            let end = if end.0 == u64::MAX { String::new() } else { end.to_string() };
            Some(format!("{verb} offsets {first}..{end} in queue {queue:?} of {}", partition()))
        }
    }
}

fn describe_admin_change(view: &View, request: &AdminRequest) -> Option<String> {
    match request {
        AdminRequest::TopicList(_)
        | AdminRequest::TopicDescribe(_)
        | AdminRequest::TopicCheck(_)
        | AdminRequest::AccessDescribe(_)
        | AdminRequest::ClusterStatus(_)
        | AdminRequest::LiveView
        | AdminRequest::Health
        | AdminRequest::Status(_)
        | AdminRequest::SlowRequests(_)
        | AdminRequest::ClientList(_)
        | AdminRequest::SpacePage(_)
        | AdminRequest::Directories(_) => None,
        AdminRequest::TopicCreate(create) => {
            let configs = describe_configs(&create.configs);
            Some(format!("create topic {:?}: {:?}{configs}", create.name, create.settings))
        }
        AdminRequest::TopicAlter(alter) => {
            let configs = describe_configs(&alter.configs);
            Some(format!("alter topic {:?}: {:?}{configs}", alter.name, alter.changes))
        }
        AdminRequest::TopicDelete(delete) => Some(format!("delete topic {:?}", delete.name)),
        AdminRequest::TopicDeleteById(id) => Some(match view.state().topic_with_id(*id) {
            Some(topic) => format!("delete topic {:?}", topic.name),
            None => format!("delete the topic with id {}", id.0),
        }),
        AdminRequest::AccessChange(change) => {
            let edits: Vec<_> = change.edits.iter().map(ToString::to_string).collect();
            (!edits.is_empty()).then(|| edits.join(", "))
        }
        AdminRequest::GroupAlter { group, edits, check_only } => {
            let edits: Vec<_> = edits.iter().map(ToString::to_string).collect();
            (!check_only).then(|| format!("alter group {group:?}: {}", edits.join(", ")))
        }
        AdminRequest::Relay(request) => request.to_request().describe_change(view),
        AdminRequest::Operate(operate) => {
            (!operate.check_only).then(|| format!("change the cluster: {:?}", operate.operation))
        }
        AdminRequest::Space(Space { pause_cleaner, .. }) => pause_cleaner
            .map(|pauses| format!("{} the cleaner", if pauses { "pause" } else { "resume" })),
    }
}

fn describe_configs(configs: &[impl std::fmt::Debug]) -> String {
    if configs.is_empty() { String::new() } else { format!(", {configs:?}") }
}

/// Returns `topic/number`, or the id if the view does not have the partition.
fn name_partition(view: &View, id: PartitionId) -> String {
    let topic = view.state().topic_of(id);
    let name = topic.and_then(|topic| Some(format!("{}/{}", topic.name, topic.index_of(id)?)));
    name.unwrap_or_else(|| format!("the partition with id {}", id.0))
}
