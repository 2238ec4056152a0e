//! AlterConfigs and IncrementalAlterConfigs. Only topics have configs that can be changed.
//!
//! Nothing here reads a topic's configs. The controller applies the changes to the configs that the topic has at the
//! commit, so two clients never undo each other's changes.

use corelog_api::{AdminRequest, TopicCheck};
use corelog_controller::{ConfigEdit, ConfigError, ConfigKey};
use corelog_protocol::access;
use corelog_protocol::message::{
    ConfigAction, ConfigChange, GROUPS_TOPIC, TopicAlter, TopicChanges,
};

use super::changes::{Failure, error_of, make_changes, repeated};
use super::describe_configs::{
    BROKER, BROKER_LOGGER, CLIENT_METRICS, GROUP, TOPIC, group_configs, require_resource,
};
use super::shortened;
use super::topics::check_name;
use crate::message::{
    AlterConfigsRequest, AlterConfigsResponse, AlterConfigsResponseResource,
    IncrementalAlterConfigsRequest, IncrementalAlterConfigsRequestAlterConfigsResource as Resource,
    IncrementalAlterConfigsRequestAlterableConfig as Operation, IncrementalAlterConfigsResponse,
    IncrementalAlterConfigsResponseAlterConfigsResource,
};
use crate::{Broker, KafkaError};

/// An error message repeats at most this many bytes of an unknown name.
const QUOTED_BYTES_MAX: usize = 100;

/// The fate of the configs that a request does not name.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Unnamed {
    Keep,
    Delete,
}

pub(super) async fn incremental_alter_configs(
    broker: &Broker,
    request: IncrementalAlterConfigsRequest,
) -> IncrementalAlterConfigsResponse {
    let results = alter(broker, &request, Unnamed::Keep).await;
    let mut response = IncrementalAlterConfigsResponse::default();
    for (resource, result) in request.resources.into_iter().zip(results) {
        let (error_code, error_message) = error_of(result);
        let Resource { resource_type, resource_name, .. } = resource;
        response.responses.push(IncrementalAlterConfigsResponseAlterConfigsResource {
            error_code,
            error_message,
            resource_type,
            resource_name,
        });
    }
    response
}

/// The older request replaces all configs of a resource.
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
    let results = alter(broker, &request, Unnamed::Delete).await;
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

/// Returns one result for each resource, in their order.
async fn alter(
    broker: &Broker,
    request: &IncrementalAlterConfigsRequest,
    unnamed: Unnamed,
) -> Vec<Result<(), Failure>> {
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
    let topics = resources.iter().filter(|resource| resource.resource_type == TOPIC);
    let alterations = topics.map(|topic| {
        let alter = topic_alteration(&topic.resource_name, changes_of(topic)?, unnamed)?;
        Ok(match request.validate_only {
            true => AdminRequest::TopicCheck(TopicCheck::Alter(alter)),
            false => AdminRequest::TopicAlter(alter),
        })
    });
    let mut topic_results = make_changes(broker, alterations).await.into_iter();
    let result_of = |resource: &Resource| match resource.resource_type {
        TOPIC => topic_results.next().expect("each topic has a result").map(drop),
        other => check_unchanged(broker, other, &changes_of(resource)?),
    };
    resources.iter().map(result_of).collect()
}

fn config_changes(operations: &[Operation]) -> Result<Vec<ConfigChange>, Failure> {
    if !repeated(operations.iter().map(|operation| &operation.name)).is_empty() {
        return Err(Failure::invalid_request("the request names a config more than once"));
    }
    operations.iter().map(config_change).collect()
}

fn config_change(operation: &Operation) -> Result<ConfigChange, Failure> {
    let Operation { name, config_operation, value } = operation;
    let Some(action) = ConfigAction::from_wire(config_operation.cast_unsigned()) else {
        return Err(Failure::invalid_request("unknown operation on a config"));
    };
    if action == ConfigAction::Delete {
        return Ok(ConfigChange::delete(name));
    }
    let Some(value) = value else {
        return Err(Failure::invalid_request("a config's value is null"));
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
    // As in Kafka, the deletion of an unknown config succeeds.
    configs.retain(|change| {
        change.action != ConfigAction::Delete || ConfigKey::with_name(&change.name).is_some()
    });
    for change in &configs {
        check_config(&change.name, change.action, &change.value)?;
    }
    if name == GROUPS_TOPIC {
        return Err(Failure::unknown_topic());
    }
    if unnamed == Unnamed::Delete {
        for key in ConfigKey::all() {
            if configs.iter().all(|change| change.name != key.name()) {
                configs.push(ConfigChange::delete(key.name()));
            }
        }
    }
    // Kafka starts compaction also after partitions were added, and its clients cannot force a change.
    let changes = TopicChanges { force: true, ..TopicChanges::default() };
    Ok(TopicAlter { name: name.into(), changes, configs, timeout_ms: 0 })
}

/// Checks a change of a topic's config. `dispatch` does that too, but its refusal cannot repeat an unknown name.
pub(super) fn check_config(name: &str, action: ConfigAction, value: &str) -> Result<(), Failure> {
    let message = match ConfigEdit::new(name, action, value) {
        Ok(_) => return Ok(()),
        Err(ConfigError::UnknownName) => {
            format!("no topic config has the name {}", shortened(name, QUOTED_BYTES_MAX))
        }
        Err(error) => error.message().into(),
    };
    Err(Failure::new(KafkaError::INVALID_CONFIG, message))
}

/// Accepts changes of another resource than a topic only if they are true already, such as a return to the default.
fn check_unchanged(
    broker: &Broker,
    resource_type: i8,
    changes: &[ConfigChange],
) -> Result<(), Failure> {
    let mut new_values = changes.iter().filter(|change| change.action != ConfigAction::Delete);
    match resource_type {
        GROUP => {
            let current = group_configs(broker);
            let is_current = |change: &ConfigChange| {
                current.iter().any(|config| {
                    config.name == change.name && config.value.as_ref() == Some(&change.value)
                })
            };
            if new_values.all(is_current) {
                return Ok(());
            }
            let message = "a group has no configs of its own: see the section [groups] of the broker's configuration";
            Err(Failure::new(KafkaError::INVALID_CONFIG, message))
        }
        BROKER | BROKER_LOGGER | CLIENT_METRICS => match new_values.next() {
            None => Ok(()),
            Some(_) => Err(Failure::invalid_request(
                "a broker's settings cannot be changed while it runs: edit its configuration file, and restart it",
            )),
        },
        _ => Err(Failure::invalid_request("unknown type of resource")),
    }
}
