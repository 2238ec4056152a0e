//! Requests that list, describe, create, alter, delete and undelete topics.

use corelog_controller::topic::{AUDIT_TOPIC, is_valid_name};
use corelog_controller::{ConfigEdit, ConfigError, TopicConfigs, TopicSettings};
use corelog_protocol::ErrorCode;
use corelog_protocol::access::Operation::{Alter, AlterConfigs, Delete, Describe};
use corelog_protocol::access::ResourceKind;
use corelog_protocol::ids::TopicId;
use corelog_protocol::message::{
    BESIDE_CONFIG, ConfigAction, ConfigChange, DeletedTopicList, TOPIC_CONFIGS_MAX, TopicAlter,
    TopicChanges, TopicCreate, TopicDelete, TopicDescribe, TopicList, TopicPurge, TopicUndelete,
    is_state_topic,
};
use corelog_protocol::pool::POOL_CONFIG;

use super::{AdminDeclaration, AdminRoute, Cost, Freshness, Invalid};
use crate::refusal::{AUDIT_TOPIC_RESERVED, Detail, INTERNAL_TOPIC};
use crate::{ChangeDescription, Refusal, TopicEdit, TopicInLanes};

const INVALID_NAME: Refusal =
    Refusal::new(ErrorCode::InvalidTopic, "a topic name has 1 to 249 characters of [a-zA-Z0-9._-]");

/// The log line and the audit event of a purge name at most this many topics.
const PURGE_NAMES_MAX: usize = 20;

declare!(TopicList {
    // No permission is needed, because the handler filters the list.
    rights: |_, _| Ok(()),
    cost: |_| Cost::Request,
    validate: |_| Ok(()),
    audit: |_, _| None,
    route: AdminRoute::View,
    freshness: |_, _| Freshness::Confirmed,
});

declare!(TopicDescribe {
    rights: |describe, check| check.topic(Describe, &describe.name),
    cost: |_| Cost::Request,
    validate: |_| Ok(()),
    audit: |_, _| None,
    route: AdminRoute::View,
    freshness: |describe, view| match view.topic(&describe.name) {
        // A standalone broker must keep serving reads for the topics that it still knows, even if its metadata is
        // damaged. No other broker has a replica of those topics.
        Some(_) => Freshness::ConfirmedUnlessAlone,
        None => Freshness::Confirmed,
    },
});

declare!(TopicCreate {
    rights: |create, check| {
        check.creation(&create.name)?;
        // If the subject may not describe a topic, treat the topic as missing, so that the response does not reveal
        // whether it exists.
        let is_in_pool = |name: &str| {
            let topic = check.metadata.topic(name).filter(|_| check.topic(Describe, name).is_ok());
            topic.is_some_and(|topic| check.metadata.reaches_pool(topic))
        };
        let value_of = |name| create.configs.iter().find(|config| config.name == name);
        let uses_pool = value_of(POOL_CONFIG).is_some()
            || value_of(BESIDE_CONFIG).is_some_and(|beside| is_in_pool(&beside.value));
        if uses_pool { check.cluster(AlterConfigs) } else { Ok(()) }
    },
    cost: |_| Cost::Request,
    validate: |create| {
        if !is_valid_name(&create.name) {
            return Err(INVALID_NAME.into());
        }
        if create.name == AUDIT_TOPIC {
            return Err(AUDIT_TOPIC_RESERVED.into());
        }
        validate_config_count(create.configs.len())?;
        new_topic_configs(create)?;
        validate_changed_topic(&create.name)
    },
    audit: |create, _| Some(describe_creation(create)),
    route: AdminRoute::Controller,
    freshness: |_, _| Freshness::ConfirmedUnlessAlone,
    heap_bytes: |create| {
        create.configs.iter().map(|config| config_bytes(&config.name, &config.value)).sum()
    },
});

declare!(TopicAlter {
    // Adding partitions requires Alter. Any other request requires AlterConfigs, even a request that changes nothing.
    rights: |alter, check| {
        let TopicChanges { partitions, force, .. } = alter.changes;
        if partitions.is_some() {
            check.topic(Alter, &alter.name)?;
            if check.metadata.topic(&alter.name).is_some_and(|topic| topic.configs.pool().is_some())
            {
                check.cluster(AlterConfigs)?;
            }
            let only_partitions = TopicChanges { partitions, force, ..TopicChanges::default() };
            if alter.changes == only_partitions && alter.configs.is_empty() {
                return Ok(());
            }
        }
        check.topic(AlterConfigs, &alter.name)
    },
    cost: |_| Cost::Request,
    validate: |alter| {
        validate_config_count(alter.configs.len())?;
        config_edits(alter)?;
        validate_changed_topic(&alter.name)
    },
    audit: |alter, _| Some(describe_alteration(alter)),
    route: AdminRoute::Controller,
    freshness: |_, _| Freshness::ConfirmedUnlessAlone,
    heap_bytes: |alter| {
        alter.configs.iter().map(|change| config_bytes(&change.name, &change.value)).sum()
    },
});

declare!(TopicEdit {
    rights: |dry_run, check| dry_run.change().rights(check),
    cost: |dry_run| dry_run.change().cost(),
    validate: |dry_run| dry_run.change().validate(),
    audit: |_, _| None,
    route: AdminRoute::Controller,
    freshness: |_, _| Freshness::Confirmed,
    heap_bytes: |dry_run| dry_run.change().heap_bytes(),
});

declare!(TopicInLanes {
    rights: |placed, check| placed.edit.change().rights(check),
    cost: |placed| placed.edit.change().cost(),
    validate: |placed| placed.edit.change().validate(),
    audit: |placed, view| placed.edit.change().audit(view),
    route: AdminRoute::Controller,
    freshness: |_, _| Freshness::ConfirmedUnlessAlone,
    heap_bytes: |placed| placed.edit.change().heap_bytes() + size_of_val(&placed.lanes[..]),
});

impl TopicEdit {
    fn change(&self) -> &dyn AdminDeclaration {
        match self {
            Self::Create(create) => create,
            Self::Alter(alter) => alter,
        }
    }
}

declare!(TopicDelete {
    rights: |delete, check| check.topic(Delete, &delete.name),
    cost: |_| Cost::Request,
    validate: |delete| validate_changed_topic(&delete.name),
    audit: |delete, _| {
        let change = ChangeDescription::of_topic("delete topic", &delete.name);
        Some(change.with_some("purge", delete.purge.then_some(true)))
    },
    route: AdminRoute::Controller,
    freshness: |_, _| Freshness::ConfirmedUnlessAlone,
});

type TopicDeleteById = TopicId;

declare!(TopicDeleteById {
    rights: |&id, check| check.topic_by_id(Delete, id),
    cost: |_| Cost::Request,
    validate: |_| Ok(()),
    audit: |&id, view| match view.state().topic_with_id(id) {
        Some(topic) => Some(ChangeDescription::of_topic("delete topic", &topic.name)),
        None => Some(ChangeDescription::of_topic("delete topic", "").with("topic_id", id)),
    },
    route: AdminRoute::Controller,
    freshness: |_, _| Freshness::ConfirmedUnlessAlone,
});

declare!(DeletedTopicList {
    // No permission is needed, because the handler filters the list.
    rights: |_, _| Ok(()),
    cost: |_| Cost::Request,
    validate: |_| Ok(()),
    audit: |_, _| None,
    route: AdminRoute::View,
    freshness: |_, _| Freshness::Confirmed,
});

declare!(TopicUndelete {
    // ACL rules apply to names, so choosing the name decides who can read the records. That takes the same permission
    // as changing the rules.
    rights: |_, check| check.cluster(Alter),
    cost: |_| Cost::Request,
    validate: |undelete| is_valid_name(&undelete.name).then_some(()).ok_or(INVALID_NAME.into()),
    audit: |undelete, view| {
        let deleted = view.state().deleted_topics().get(undelete.id);
        let change = ChangeDescription::of_topic("undelete topic", &undelete.name);
        Some(
            change
                .with("topic_id", undelete.id)
                .with_some("from", deleted.map(|deleted| &deleted.topic.name)),
        )
    },
    route: AdminRoute::Controller,
    freshness: |_, _| Freshness::ConfirmedUnlessAlone,
});

declare!(TopicPurge {
    // Delete on the name is not enough, because the name may have passed to another tenant since the deletion.
    rights: |purge, check| {
        check.cluster(AlterConfigs)?;
        purge.ids.iter().try_for_each(|&id| match check.metadata.deleted_topics().get(id) {
            Some(deleted) => check.topic(Delete, &deleted.topic.name),
            // This broker may not have seen the deletion yet.
            None => check.every(Delete, ResourceKind::Topic),
        })
    },
    cost: |_| Cost::Request,
    validate: |_| Ok(()),
    audit: |purge, view| {
        let mut change =
            ChangeDescription::of_cluster("purge deleted topics").with("count", purge.ids.len());
        for &id in purge.ids.iter().take(PURGE_NAMES_MAX) {
            let name = view.state().stored_topic(id).map_or("", |topic| &topic.name);
            change = change.with("topics", format_args!("{name} (id {id})"));
        }
        Some(change)
    },
    route: AdminRoute::Controller,
    freshness: |_, _| Freshness::ConfirmedUnlessAlone,
    heap_bytes: |purge| size_of_val(&purge.ids[..]),
});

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
        edit.and_then(|edit| configs.edit(&edit))
            .map_err(|error| invalid_config(&config.name, error))?;
    }
    check(configs.settings(create.settings.partitions))?;
    Ok(configs)
}

/// The edits to a topic's configs, in the form that the controller accepts.
///
/// # Errors
/// If a name is unknown, or a value is invalid.
pub fn config_edits(alter: &TopicAlter) -> Result<Vec<ConfigEdit>, Refusal> {
    let edit = |ConfigChange { name, action, value }: &ConfigChange| {
        ConfigEdit::new(name, *action, value).map_err(|error| invalid_config(name, error))
    };
    alter.configs.iter().map(edit).collect()
}

/// The refusal for an invalid config with this name.
pub fn invalid_config(name: &str, error: ConfigError) -> Refusal {
    let refusal = Refusal::new(ErrorCode::InvalidConfig, error.message());
    match error {
        ConfigError::UnknownName | ConfigError::NotAList => {
            refusal.about(Detail::Config(name.into()))
        }
        // These messages already include the name.
        ConfigError::Value(_) => refusal,
    }
}

pub(super) fn validate_config_count(count: usize) -> Result<(), Invalid> {
    match count {
        0..=TOPIC_CONFIGS_MAX => Ok(()),
        _ => Err(Invalid::Malformed("a request names up to 64 configs")),
    }
}

fn validate_changed_topic(name: &str) -> Result<(), Invalid> {
    if is_state_topic(name) {
        return Err(INTERNAL_TOPIC.into());
    }
    // Reject an invalid name here, because a long name would not fit in the encoded change.
    if !is_valid_name(name) {
        return Err(Refusal::new(ErrorCode::UnknownTopic, "unknown topic").into());
    }
    Ok(())
}

/// Estimates the memory used by one config.
fn config_bytes(name: &str, value: &str) -> usize {
    64 + name.len() + value.len()
}

fn describe_creation(create: &TopicCreate) -> ChangeDescription {
    let settings = &create.settings;
    let mut change = ChangeDescription::of_topic("create topic", &create.name)
        .with("partitions", settings.partitions)
        .with_some("retention_ms", settings.retention_ms)
        .with_some("retention_bytes", settings.retention_bytes)
        .with("policy", settings.cleanup.policy);
    if settings.cleanup.policy.compacts() {
        change = change
            .with("lag_ms_min", settings.cleanup.lag_ms_min)
            .with_some("lag_ms_max", settings.cleanup.lag_ms_max)
            .with("tombstone_ms", settings.cleanup.tombstone_ms);
    }

    for config in create.configs.iter().take(TOPIC_CONFIGS_MAX) {
        change = change.with(&format!("set.{}", config.name), &config.value);
    }
    change
}

fn describe_alteration(alter: &TopicAlter) -> ChangeDescription {
    let TopicChanges { partitions, retention_ms, retention_bytes, cleanup, force } = alter.changes;
    let mut change = ChangeDescription::of_topic("alter topic", &alter.name)
        .with_some("partitions", partitions)
        .with_some("retention_ms", retention_ms)
        .with_some("retention_bytes", retention_bytes)
        .with_some("policy", cleanup.policy)
        .with_some("lag_ms_min", cleanup.lag_ms_min)
        .with_some("lag_ms_max", cleanup.lag_ms_max)
        .with_some("tombstone_ms", cleanup.tombstone_ms)
        .with_some("force", force.then_some(true));

    for ConfigChange { name, action, value } in alter.configs.iter().take(TOPIC_CONFIGS_MAX) {
        let verb = match action {
            ConfigAction::Set => "set",
            ConfigAction::Delete => "delete",
            ConfigAction::Append => "append",
            ConfigAction::Subtract => "subtract",
        };
        change = change.with(&format!("{verb}.{name}"), value);
    }
    change
}
