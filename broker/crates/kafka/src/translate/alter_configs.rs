//! AlterConfigs and IncrementalAlterConfigs. Only topics and share groups have configs that can be changed.
//!
//! Nothing here reads a topic's configs. The controller applies the changes to the topic's configs as they are at
//! commit time, so two clients never undo each other's changes.

use std::collections::BTreeMap;

use corelog_api::{AdminRequest, GroupAlter, TopicEdit, invalid_config};
use corelog_controller::{ConfigEdit, ConfigError, ConfigKey, GroupConfigEdit, GroupConfigKey};
use corelog_protocol::access;
use corelog_protocol::message::{
    ConfigAction, ConfigChange, TopicAlter, TopicChanges, is_state_topic,
};

use super::changes::{Failure, error_of, make_changes, repeated};
use super::describe_configs::{
    BROKER, BROKER_LOGGER, CLIENT_METRICS, GROUP, TOPIC, fixed_group_configs, require_resource,
};
use super::shortened;
use super::topics::check_name;
use crate::message::{
    AlterConfigsRequest, AlterConfigsResponse, AlterConfigsResponseResource,
    IncrementalAlterConfigsRequest, IncrementalAlterConfigsRequestAlterConfigsResource as Resource,
    IncrementalAlterConfigsRequestAlterableConfig as Operation,
};
use crate::{Broker, KafkaError};

/// An error message quotes at most this many bytes of an unknown name.
const QUOTED_BYTES_MAX: usize = 100;

/// What happens to the configs that a request does not mention.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Unnamed {
    Keep,
    Delete,
}

pub(super) async fn incremental_alter_configs(
    broker: &Broker,
    request: IncrementalAlterConfigsRequest,
) -> AlterConfigsResponse {
    alter(broker, request, Unnamed::Keep).await
}

/// Handles the older AlterConfigs request, which replaces all configs of a resource.
pub(super) async fn alter_configs(
    broker: &Broker,
    request: AlterConfigsRequest,
) -> AlterConfigsResponse {
    let mut resources = Vec::new();
    for resource in request.resources {
        let configs = resource.configs.into_iter().map(|config| Operation {
            name: config.name,
            config_operation: ConfigAction::Set as i8,
            value: config.value,
        });
        resources.push(Resource {
            resource_type: resource.resource_type,
            resource_name: resource.resource_name,
            configs: configs.collect(),
        });
    }

    let request =
        IncrementalAlterConfigsRequest { resources, validate_only: request.validate_only };
    alter(broker, request, Unnamed::Delete).await
}

/// Responds with one result per resource, in order.
async fn alter(
    broker: &Broker,
    request: IncrementalAlterConfigsRequest,
    unnamed: Unnamed,
) -> AlterConfigsResponse {
    let resources = &request.resources;
    let duplicates = repeated(
        resources.iter().map(|resource| (resource.resource_type, &resource.resource_name)),
    );

    let changes_of = |resource: &Resource| {
        let operation = access::Operation::AlterConfigs;
        require_resource(broker, operation, resource.resource_type, &resource.resource_name)?;
        if duplicates.contains(&(resource.resource_type, &resource.resource_name)) {
            return Err(Failure::invalid_request("the request names this resource more than once"));
        }
        config_changes(&resource.configs)
    };

    // Topics and groups are changed separately. Both lists keep their order, so the results can be merged by type.
    let topics = resources.iter().filter(|resource| resource.resource_type == TOPIC);
    let alterations = topics.map(|topic| {
        let alter = topic_alteration(&topic.resource_name, changes_of(topic)?, unnamed)?;
        Ok(match request.validate_only {
            true => AdminRequest::TopicCheck(TopicEdit::Alter(alter)),
            false => AdminRequest::call(alter),
        })
    });
    let mut topic_results = make_changes(broker, alterations).await.into_iter();

    let groups = resources.iter().filter(|resource| resource.resource_type == GROUP);
    let alterations = groups.map(|group| {
        let edits = group_edits(broker, &changes_of(group)?, unnamed)?;
        let check_only = request.validate_only || edits.is_empty();
        Ok(AdminRequest::GroupAlter(GroupAlter {
            group: group.resource_name.clone(),
            edits,
            check_only,
        }))
    });
    let mut group_results = make_changes(broker, alterations).await.into_iter();

    let result_of = |resource: &Resource| match resource.resource_type {
        TOPIC => topic_results.next().expect("each topic has a result").map(drop),
        GROUP => group_results.next().expect("each group has a result").map(drop),
        other => check_unchanged(other, &changes_of(resource)?),
    };
    let results: Vec<_> = resources.iter().map(result_of).collect();

    let mut response = AlterConfigsResponse::default();
    for (resource, result) in request.resources.into_iter().zip(results) {
        let (error_code, error_message) = error_of(result);
        let Resource { resource_type, resource_name, .. } = resource;
        response.responses.push(AlterConfigsResponseResource {
            error_code,
            error_message,
            resource_type,
            resource_name,
        });
    }
    response
}

fn config_changes(operations: &[Operation]) -> Result<Vec<ConfigChange>, Failure> {
    if let Some(name) = repeated(operations.iter().map(|operation| &operation.name)).first() {
        let reason = "the request names it more than once";
        return Err(Failure::of_config(KafkaError::INVALID_REQUEST, name, reason));
    }
    operations.iter().map(config_change).collect()
}

fn config_change(operation: &Operation) -> Result<ConfigChange, Failure> {
    let Operation { name, config_operation, value } = operation;
    let Some(action) = ConfigAction::from_wire(config_operation.cast_unsigned()) else {
        return Err(Failure::of_config(KafkaError::INVALID_REQUEST, name, "unknown operation"));
    };
    if action == ConfigAction::Delete {
        return Ok(ConfigChange::delete(name));
    }
    let Some(value) = value else {
        return Err(Failure::of_config(KafkaError::INVALID_REQUEST, name, "its value is null"));
    };
    Ok(ConfigChange { name: name.clone(), action, value: value.clone() })
}

fn topic_alteration(
    name: &str,
    mut configs: Vec<ConfigChange>,
    unnamed: Unnamed,
) -> Result<TopicAlter, Failure> {
    if name.is_empty() {
        return Err(Failure::invalid_request("the topic's name is empty"));
    }
    check_name(name)?;

    // As in Kafka, deleting an unknown config succeeds.
    configs
        .retain(|change| change.action != ConfigAction::Delete || is_known_to_kafka(&change.name));
    for change in &configs {
        check_config(&change.name, change.action, &change.value)?;
    }
    if is_state_topic(name) {
        return Err(Failure::unknown_topic());
    }

    if unnamed == Unnamed::Delete {
        for key in ConfigKey::all_of_kafka() {
            if configs.iter().all(|change| change.name != key.name()) {
                configs.push(ConfigChange::delete(key.name()));
            }
        }
    }

    let changes = TopicChanges::default();
    Ok(TopicAlter { name: name.into(), changes, configs, timeout_ms: 0 })
}

/// Validates a topic config change. `dispatch` validates it too, but the check is needed here because Kafka reports an
/// invalid config before other errors.
pub(super) fn check_config(name: &str, action: ConfigAction, value: &str) -> Result<(), Failure> {
    ConfigEdit::new(name, action, value).map_err(|error| invalid_config(name, error))?;
    if !is_known_to_kafka(name) {
        let reason = "Kafka's protocol cannot change it: see `corelog topic --help`";
        return Err(Failure::of_config(KafkaError::INVALID_CONFIG, name, reason));
    }
    Ok(())
}

fn is_known_to_kafka(topic_config: &str) -> bool {
    ConfigKey::with_name(topic_config)
        .is_some_and(|key| key.is_of_kafka() || key == ConfigKey::POOL)
}

/// Converts config changes into edits for a group. Some configs have a fixed value for all groups, and setting such a
/// config is accepted only if the value stays the same.
fn group_edits(
    broker: &Broker,
    changes: &[ConfigChange],
    unnamed: Unnamed,
) -> Result<Vec<GroupConfigEdit>, Failure> {
    let invalid = |message: &str| Failure::new(KafkaError::INVALID_CONFIG, message);
    let mut values = BTreeMap::new();
    if unnamed == Unnamed::Delete {
        values.extend(GroupConfigKey::ALL.map(|key| (key, None)));
    }

    for ConfigChange { name, action, value } in changes {
        match (GroupConfigKey::with_name(name), action) {
            (_, ConfigAction::Append | ConfigAction::Subtract) => {
                return Err(invalid_config(name, ConfigError::NotAList).into());
            }
            (Some(key), ConfigAction::Set) => _ = values.insert(key, Some(value.trim())),
            (Some(key), ConfigAction::Delete) => _ = values.insert(key, None),
            (None, ConfigAction::Delete) => {}
            (None, ConfigAction::Set) => {
                let quoted = shortened(name, QUOTED_BYTES_MAX);
                let fixed =
                    fixed_group_configs(broker).into_iter().find(|config| config.name == name);
                let current = fixed.and_then(|config| config.value);
                let current = current
                    .ok_or_else(|| invalid(&format!("no group config has the name {quoted}")))?;
                if current != *value {
                    return Err(invalid(&format!(
                        "{quoted} is {current} for all groups: the times are in the section \
                         [groups] of the broker's configuration"
                    )));
                }
            }
        }
    }

    values
        .into_iter()
        .map(|(key, value)| GroupConfigEdit::new(key, value).map_err(invalid))
        .collect()
}

/// Accepts broker config changes only if they are no-ops, such as a reset to the default.
fn check_unchanged(resource_type: i8, changes: &[ConfigChange]) -> Result<(), Failure> {
    let mut new_values = changes.iter().filter(|change| change.action != ConfigAction::Delete);
    match resource_type {
        BROKER | BROKER_LOGGER | CLIENT_METRICS => match new_values.next() {
            None => Ok(()),
            Some(_) => Err(Failure::invalid_request(
                "a broker's settings cannot be changed while it runs: edit its configuration file, and restart it",
            )),
        },
        _ => Err(Failure::invalid_request("unknown type of resource")),
    }
}
