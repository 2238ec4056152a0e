//! The rules that a request must obey by itself, whatever the state of the broker. `dispatch` checks them for every
//! request, so no handler depends on what a decoder has checked.

use corelog_base::limits::KAFKA_FETCH_PARTITIONS_MAX;
use corelog_controller::topic::{AUDIT_TOPIC, is_valid_name};
use corelog_controller::{ConfigEdit, ConfigError, TopicConfigs, TopicSettings};
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::{
    ACCESS_EDITS_MAX, AccessChange, AccessEdit, BESIDE_CONFIG, ConfigAction, ConfigChange,
    FETCH_PARTITIONS_MAX, Fetch, GROUP_NAME_BYTES_MAX, GroupRequest, LANE_REPLICAS_MAX, Operation,
    QueueRequest, TOPIC_CONFIGS_MAX, TRANSACTION_TIMEOUT_MS_MAX, TopicAlter, TopicCreate,
    is_queue_name, is_state_topic, is_transactional_id,
};
use corelog_protocol::{ErrorCode, MalformedError};

use crate::kafka_group::SHARE_GROUP_NAME_RULE;
use crate::refusal::{AUDIT_TOPIC_RESERVED, INTERNAL_TOPIC};
use crate::transaction::{Action, Coordination, TransactionRequest};
use crate::{AdminRequest, FetchDialect, Refusal, Request, TopicCheck};

/// A rule that a request violates.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Invalid {
    /// No correct client sends this. A connection is closed after a few such requests.
    Malformed(&'static str),
    /// A mistake that a user can make.
    Refused(Refusal),
}

impl From<MalformedError> for Invalid {
    fn from(error: MalformedError) -> Self {
        Self::Malformed(error.reason)
    }
}

impl Request {
    /// # Errors
    /// The first rule that the request violates.
    #[inline(always)]
    pub fn validate(&self) -> Result<(), Invalid> {
        // The handler checks a batch, and only when it can take it: a batch that waits is dispatched many times.
        if matches!(self, Self::Produce(_)) { Ok(()) } else { self.validate_contents() }
    }

    fn validate_contents(&self) -> Result<(), Invalid> {
        match self {
            Self::Produce(_) | Self::DeleteRecords(_) => Ok(()),
            Self::Fetch(fetch, dialect) => validate_fetch(fetch, dialect),
            Self::Offsets(queries) => validate_partition_count(queries.len()),
            Self::Group(request) => Ok(validate_group(request)?),
            Self::KafkaGroup(request) => request.check().map_err(Invalid::Malformed),
            Self::Queue(request) if has_audit_as_dead_letter_topic(request) => {
                Err(Invalid::Refused(AUDIT_TOPIC_RESERVED))
            }
            Self::Queue(request) => Ok(validate_queue(request)?),
            Self::Transaction(request) => validate_transaction(request),
            Self::Admin(request) => validate_admin(request),
        }
    }
}

/// A queue from before the cluster's key writes its dead letters without a check, so no queue may name this topic.
fn has_audit_as_dead_letter_topic(request: &QueueRequest) -> bool {
    let QueueRequest::Configure(configure) = request else { return false };
    configure.settings.as_ref().is_some_and(|settings| settings.dead_letter_topic == AUDIT_TOPIC)
}

/// The configs of a new topic, as the metadata stores them.
///
/// # Errors
/// If a setting or a config is invalid.
pub fn new_topic_configs(create: &TopicCreate) -> Result<TopicConfigs, Refusal> {
    let check = |settings: TopicSettings| match settings.broken_rule() {
        Some(rule) => Err(Refusal::new(ErrorCode::InvalidConfig, rule)),
        None => Ok(settings),
    };
    let mut configs = TopicConfigs::of(check(TopicSettings {
        partitions: create.settings.partitions,
        retention_ms: create.settings.retention_ms,
        retention_bytes: create.settings.retention_bytes,
        cleanup: create.settings.cleanup,
    })?);
    for config in create.configs.iter().filter(|config| config.name != BESIDE_CONFIG) {
        let edit = ConfigEdit::new(&config.name, ConfigAction::Set, &config.value);
        edit.and_then(|edit| configs.edit(&edit)).map_err(invalid_config)?;
    }
    check(configs.settings(create.settings.partitions))?;
    Ok(configs)
}

/// The changes of a topic's configs, as the controller takes them.
///
/// # Errors
/// If a name is unknown, or a value invalid.
pub fn config_edits(alter: &TopicAlter) -> Result<Vec<ConfigEdit>, Refusal> {
    let edit = |change: &ConfigChange| ConfigEdit::new(&change.name, change.action, &change.value);
    alter.configs.iter().map(edit).collect::<Result<_, _>>().map_err(invalid_config)
}

fn invalid_config(error: ConfigError) -> Refusal {
    Refusal::new(ErrorCode::InvalidConfig, error.message())
}

fn validate_config_count(count: usize) -> Result<(), Invalid> {
    match count {
        0..=TOPIC_CONFIGS_MAX => Ok(()),
        _ => Err(Invalid::Malformed("a request names up to 64 configs")),
    }
}

fn validate_partition_count(count: usize) -> Result<(), Invalid> {
    match count {
        1..=FETCH_PARTITIONS_MAX => Ok(()),
        _ => Err(Invalid::Malformed("a request names 1 to 1,024 partitions")),
    }
}

fn validate_fetch(fetch: &Fetch, dialect: &FetchDialect) -> Result<(), Invalid> {
    match (dialect, fetch.partitions.len()) {
        (FetchDialect::Kafka { .. }, 1..=KAFKA_FETCH_PARTITIONS_MAX) => {}
        (_, count) => validate_partition_count(count)?,
    }
    let ids = || fetch.partitions.iter().map(|wanted| wanted.partition);
    // Most clients send the partitions in order, which needs no copy.
    if ids().is_sorted_by(|one, next| one < next) {
        return Ok(());
    }
    let mut sorted: Vec<PartitionId> = ids().collect();
    sorted.sort_unstable();
    match sorted.windows(2).any(|pair| pair[0] == pair[1]) {
        true => Err(Invalid::Malformed("duplicate partition")),
        false => Ok(()),
    }
}

fn validate_group(request: &GroupRequest) -> Result<(), MalformedError> {
    match request {
        GroupRequest::Heartbeat(heartbeat) => {
            heartbeat.check()?;
            heartbeat.subscription.iter().try_for_each(|subscription| subscription.check())
        }
        GroupRequest::Commit(commit) => {
            commit.check()?;
            commit.offsets.iter().try_for_each(|offset| offset.check())
        }
        GroupRequest::Reset(reset) => {
            reset.check()?;
            reset.offsets.iter().try_for_each(|offset| offset.check())
        }
        GroupRequest::Delete(delete) => delete.check(),
        GroupRequest::RemoveMember(removal) => removal.check(),
        GroupRequest::Offsets(offsets) => offsets.check(),
        GroupRequest::Describe(describe) => describe.check(),
        GroupRequest::List(list) => list.check(),
    }
}

fn validate_queue(request: &QueueRequest) -> Result<(), MalformedError> {
    match request {
        QueueRequest::Fetch(fetch) => {
            fetch.check()?;
            fetch.acks.iter().try_for_each(|ack| ack.check())
        }
        QueueRequest::Configure(configure) => {
            configure.check()?;
            configure.settings.iter().try_for_each(|settings| settings.check())
        }
        QueueRequest::Watch(watch) => watch.check(),
        QueueRequest::Delete(delete) => delete.check(),
        QueueRequest::Edit(edit) => edit.check(),
        QueueRequest::Describe(describe) => describe.check(),
    }
}

/// The native decoder has checked the bounds of lists, and Kafka's translations divide theirs.
fn validate_transaction(request: &TransactionRequest) -> Result<(), Invalid> {
    match request {
        TransactionRequest::Coordinate(Coordination { id, .. }) if !is_transactional_id(id) => {
            Err(Invalid::Malformed("a transactional id has 1 to 1,024 bytes"))
        }
        TransactionRequest::Coordinate(Coordination {
            action: Action::Init { timeout_ms, .. },
            ..
        }) if !(1..=TRANSACTION_TIMEOUT_MS_MAX).contains(timeout_ms) => {
            let rule = "the timeout of a transaction is 1 ms to one hour";
            Err(Invalid::Refused(Refusal::new(ErrorCode::InvalidConfig, rule)))
        }
        TransactionRequest::List(list) => Ok(list.check()?),
        TransactionRequest::Coordinate(_)
        | TransactionRequest::Write(_)
        | TransactionRequest::Producers(_) => Ok(()),
    }
}

fn validate_access_change(change: &AccessChange) -> Result<(), Invalid> {
    if change.edits.len() > ACCESS_EDITS_MAX {
        return Err(Invalid::Malformed("access change: too many edits"));
    }
    let checked = change.edits.iter().try_for_each(AccessEdit::check);
    checked.map_err(|error| Invalid::Refused(Refusal::new(ErrorCode::InvalidConfig, error.rule)))
}

fn validate_admin(request: &AdminRequest) -> Result<(), Invalid> {
    let refuse = |code, message| Err(Invalid::Refused(Refusal::new(code, message)));
    let changed_topic = match request {
        AdminRequest::TopicCreate(create)
        | AdminRequest::TopicCheck(TopicCheck::Create(create)) => {
            if !is_valid_name(&create.name) {
                return refuse(
                    ErrorCode::InvalidTopic,
                    "a topic name has 1 to 249 characters of [a-zA-Z0-9._-]",
                );
            }
            if create.name == AUDIT_TOPIC {
                return Err(Invalid::Refused(AUDIT_TOPIC_RESERVED));
            }
            validate_config_count(create.configs.len())?;
            new_topic_configs(create).map_err(Invalid::Refused)?;
            &create.name
        }
        AdminRequest::TopicAlter(alter) | AdminRequest::TopicCheck(TopicCheck::Alter(alter)) => {
            validate_config_count(alter.configs.len())?;
            config_edits(alter).map_err(Invalid::Refused)?;
            &alter.name
        }
        AdminRequest::TopicDelete(delete) => &delete.name,
        AdminRequest::Operate(operate) => {
            return match &operate.operation {
                Operation::Replace { replicas, .. } if replicas.len() > LANE_REPLICAS_MAX => {
                    Err(Invalid::Malformed("operate: too many replicas"))
                }
                _ => Ok(()),
            };
        }
        AdminRequest::GroupAlter { group, edits, .. } => {
            let is_name = (1..=GROUP_NAME_BYTES_MAX).contains(&group.len());
            return match is_queue_name(group) || is_name && edits.is_empty() {
                true => validate_config_count(edits.len()),
                false => refuse(ErrorCode::InvalidConfig, SHARE_GROUP_NAME_RULE),
            };
        }
        AdminRequest::Relay(request) => return request.to_request().validate_contents(),
        AdminRequest::AccessChange(change) => return validate_access_change(change),
        // Without partitions, the request asks for the directories alone.
        AdminRequest::Directories(partitions) => {
            return validate_partition_count(partitions.len().max(1));
        }
        AdminRequest::TopicList(_)
        | AdminRequest::TopicDescribe(_)
        | AdminRequest::TopicDeleteById(_)
        | AdminRequest::AccessDescribe(_)
        | AdminRequest::ClusterStatus(_)
        | AdminRequest::LiveView
        | AdminRequest::Health
        | AdminRequest::Status(_)
        | AdminRequest::SlowRequests(_)
        | AdminRequest::ClientList(_)
        | AdminRequest::Space(_)
        | AdminRequest::SpacePage(_) => return Ok(()),
    };
    if is_state_topic(changed_topic) {
        return Err(Invalid::Refused(INTERNAL_TOPIC));
    }
    match is_valid_name(changed_topic) {
        true => Ok(()),
        // The encoding of a change has no room for a long name.
        false => refuse(ErrorCode::UnknownTopic, "unknown topic"),
    }
}

#[cfg(test)]
mod tests {
    use corelog_protocol::message::{
        CommittedOffset, GROUPS_TOPIC, GroupCommit, QueueConfigure, QueueSettings, TopicDelete,
    };

    use super::*;

    fn is_malformed(request: Request) -> bool {
        matches!(request.validate(), Err(Invalid::Malformed(_)))
    }

    #[test]
    fn rules_of_nested_tables_hold_without_the_native_decoder() {
        let configure = |dead_letter_topic: &str| {
            let settings =
                QueueSettings { dead_letter_topic: dead_letter_topic.into(), ..Default::default() };
            let configure = QueueConfigure {
                queue: "jobs".into(),
                settings: Some(settings),
                ..Default::default()
            };
            Request::Queue(Box::new(QueueRequest::Configure(configure)))
        };
        assert_eq!(configure("failed").validate(), Ok(()));
        assert!(is_malformed(configure(GROUPS_TOPIC)));

        let commit = |text_bytes| {
            let offsets =
                vec![CommittedOffset { text: "x".repeat(text_bytes), ..Default::default() }];
            let commit = GroupCommit { group: "shop".into(), offsets, ..Default::default() };
            Request::Group(Box::new(GroupRequest::Commit(commit)))
        };
        assert_eq!(commit(10).validate(), Ok(()));
        assert!(is_malformed(commit(5_000)));
    }

    #[test]
    fn request_without_partitions_is_malformed() {
        assert!(is_malformed(Request::Offsets(Vec::new())));
    }

    #[test]
    fn internal_topic_and_impossible_names_are_refused_before_the_controller() {
        let code = |name: &str| {
            let delete = TopicDelete { name: name.into(), timeout_ms: 0 };
            match Request::from(AdminRequest::TopicDelete(delete)).validate() {
                Err(Invalid::Refused(refusal)) => Some(refusal.code),
                _ => None,
            }
        };
        assert_eq!(code("orders"), None);
        assert_eq!(code(GROUPS_TOPIC), Some(ErrorCode::InvalidTopic));
        assert_eq!(code(&"x".repeat(70_000)), Some(ErrorCode::UnknownTopic));
    }
}
