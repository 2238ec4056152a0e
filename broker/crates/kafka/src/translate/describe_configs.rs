//! DescribeConfigs and ListConfigResources: the configs of topics and groups, and a read-only excerpt of the broker's settings under
//! Kafka's names.

use corelog_api::Denial;
use corelog_controller::{ConfigKey, ConfigType, GroupConfigKey, TopicConfigs, View};
use corelog_protocol::access::Operation;
use corelog_protocol::ids::ShardId;
use corelog_protocol::message::{NoEffect, RETENTION_MS_DEFAULT};

use super::changes::{Failure, confirmed_view, error_of};
use super::topics::check_name;
use crate::message::{
    DescribeConfigsRequest, DescribeConfigsRequestResource, DescribeConfigsResponse,
    DescribeConfigsResponseResourceResult, DescribeConfigsResponseResult,
    DescribeConfigsResponseSynonym, ListConfigResourcesRequest, ListConfigResourcesResponse,
    ListConfigResourcesResponseResource,
};
use crate::{Broker, KafkaError};

/// Kafka's resource types that have configs.
pub(super) const TOPIC: i8 = 2;
pub(super) const BROKER: i8 = 4;
pub(super) const BROKER_LOGGER: i8 = 8;
pub(super) const CLIENT_METRICS: i8 = 16;
pub(super) const GROUP: i8 = 32;

/// Estimated memory that a response needs for one config or synonym with a short value. Counts both the decoded and the
/// encoded form.
pub(super) const CONFIG_BYTES: usize = 200;

/// Tools show this text next to broker and group configs, which they cannot change.
const READ_ONLY_HELP: &str = "Read-only: Corelog's settings are in the broker's corelogd.toml.";

/// The names of the Kafka broker configs that hold the defaults for topic configs.
const BROKER_NAMES: &[(ConfigKey, &str)] = &[
    (ConfigKey::CLEANUP_POLICY, "log.cleanup.policy"),
    (ConfigKey::RETENTION_MS, "log.retention.ms"),
    (ConfigKey::RETENTION_BYTES, "log.retention.bytes"),
    (ConfigKey::DELETE_RETENTION_MS, "log.cleaner.delete.retention.ms"),
    (ConfigKey::MIN_COMPACTION_LAG_MS, "log.cleaner.min.compaction.lag.ms"),
    (ConfigKey::MAX_COMPACTION_LAG_MS, "log.cleaner.max.compaction.lag.ms"),
    (ConfigKey::MAX_MESSAGE_BYTES, "message.max.bytes"),
    (ConfigKey::MESSAGE_TIMESTAMP_TYPE, "log.message.timestamp.type"),
    (ConfigKey::MIN_INSYNC_REPLICAS, "min.insync.replicas"),
    (ConfigKey::FLUSH_MESSAGES, "log.flush.interval.messages"),
    (ConfigKey::COMPRESSION_TYPE, "compression.type"),
    (ConfigKey::SEGMENT_BYTES, "log.segment.bytes"),
    (ConfigKey::UNCLEAN_LEADER_ELECTION_ENABLE, "unclean.leader.election.enable"),
];

/// The source of a value, numbered as in Kafka. Tools that copy topics take only the values that were set on the topic.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Source {
    Topic = 1,
    BrokerFile = 4,
    Default = 5,
    Group = 8,
}

/// A config with its current value.
pub(super) struct Config {
    pub name: &'static str,
    pub value: Option<String>,
    pub source: Source,
    value_type: ConfigType,
    pub is_read_only: bool,
    /// The key of a topic config. `None` for broker and group configs.
    key: Option<ConfigKey>,
}

pub(super) async fn describe_configs(
    broker: &Broker,
    request: DescribeConfigsRequest,
) -> DescribeConfigsResponse {
    let Ok(view) = confirmed_view(broker).await else {
        return broker.disconnect("this broker's metadata may be out of date").await;
    };

    let DescribeConfigsRequest { resources, include_synonyms, include_documentation } = request;
    let mut response = DescribeConfigsResponse::default();
    for resource in resources {
        let mut found = configs_of(broker, &view, &resource);
        let mut configs = found.as_mut().map(std::mem::take).unwrap_or_default();
        if let Some(wanted) = resource.configuration_keys.filter(|wanted| !wanted.is_empty()) {
            configs.retain(|config| wanted.iter().any(|name| name == config.name));
        }

        let copies = 1 + usize::from(include_synonyms) + usize::from(include_documentation);
        let bytes =
            |config: &Config| CONFIG_BYTES + 2 * config.value.as_ref().map_or(0, String::len);
        broker.reserve(CONFIG_BYTES + copies * configs.iter().map(bytes).sum::<usize>()).await;
        let (error_code, error_message) = error_of(found);
        response.results.push(DescribeConfigsResponseResult {
            error_code,
            error_message,
            resource_type: resource.resource_type,
            resource_name: resource.resource_name,
            configs: configs
                .into_iter()
                .map(|config| {
                    describe(broker, &view, config, include_synonyms, include_documentation)
                })
                .collect(),
        });
    }
    response
}

/// Lists the nodes, the topics, and the groups that have configs.
pub(super) async fn list_config_resources(
    broker: &Broker,
    request: ListConfigResourcesRequest,
) -> ListConfigResourcesResponse {
    const ALL: [i8; 5] = [TOPIC, BROKER, BROKER_LOGGER, CLIENT_METRICS, GROUP];
    let mut response = ListConfigResourcesResponse::default();
    if let Err(denial) = broker.require_cluster(Operation::DescribeConfigs) {
        response.error_code = denial.into();
        return response;
    }

    let types: &[i8] = match &request.resource_types[..] {
        // Version 0 asks only for client metrics subscriptions.
        _ if broker.version() == 0 => return response,
        [] => &ALL,
        types => types,
    };
    if !types.iter().all(|wanted| ALL.contains(wanted)) {
        response.error_code = KafkaError::UNSUPPORTED_VERSION;
        return response;
    }

    let Ok(view) = confirmed_view(broker).await else {
        return broker.disconnect("this broker's metadata may be out of date").await;
    };
    let resource = |resource_type, resource_name| ListConfigResourcesResponseResource {
        resource_name,
        resource_type,
    };
    if types.contains(&BROKER) {
        response
            .config_resources
            .extend(view.nodes().map(|node| resource(BROKER, node.id.to_string())));
    }
    if types.contains(&TOPIC) {
        let is_visible =
            |name: &str| broker.topic_by_name(&view, Operation::Describe, name).is_ok();
        let topics = || view.state().topics_after("").filter(|topic| is_visible(&topic.name));
        broker.reserve(topics().map(|topic| CONFIG_BYTES + 2 * topic.name.len()).sum()).await;
        response
            .config_resources
            .extend(topics().map(|topic| resource(TOPIC, topic.name.to_string())));
    }
    if types.contains(&GROUP) {
        let rights = broker.rights(&view);
        let groups = || {
            view.state()
                .configured_groups()
                .filter(|name| rights.on_group(Operation::Describe, name))
        };
        broker.reserve(groups().map(|name| CONFIG_BYTES + 2 * name.len()).sum()).await;
        response.config_resources.extend(groups().map(|name| resource(GROUP, name.into())));
    }
    response
}

/// Authorizes an operation on a config resource. Anything other than a topic or a group counts as the cluster.
pub(super) fn require_resource(
    broker: &Broker,
    operation: Operation,
    resource_type: i8,
    name: &str,
) -> Result<(), Denial> {
    match resource_type {
        TOPIC => broker.require_topic(operation, name),
        GROUP => broker.require_group(operation, name),
        _ => broker.require_cluster(operation),
    }
}

fn configs_of(
    broker: &Broker,
    view: &View,
    resource: &DescribeConfigsRequestResource,
) -> Result<Vec<Config>, Failure> {
    let name = resource.resource_name.as_str();
    require_resource(broker, Operation::DescribeConfigs, resource.resource_type, name)?;
    match resource.resource_type {
        TOPIC => {
            check_name(name)?;
            let topic = broker.topic_by_name(view, Operation::DescribeConfigs, name);
            let topic = topic.map_err(Failure::of_lookup)?;
            Ok(topic_configs(broker, view, &topic.configs).collect())
        }
        // The empty name stands for the dynamic cluster-wide broker defaults, of which there are none.
        BROKER if name.is_empty() => Ok(Vec::new()),
        BROKER => broker_configs(broker, view, name),
        GROUP if name.is_empty() => Err(Failure::invalid_request("the group's name is empty")),
        GROUP => Ok(share_configs(view, name).chain(fixed_group_configs(broker)).collect()),
        BROKER_LOGGER | CLIENT_METRICS => Ok(Vec::new()),
        _ => Err(Failure::invalid_request("unknown type of resource")),
    }
}

/// Returns all configs of a topic, set or not.
pub(super) fn topic_configs(
    broker: &Broker,
    view: &View,
    configs: &TopicConfigs,
) -> impl Iterator<Item = Config> {
    let pool = configs.pool().map(|_| ConfigKey::POOL);
    ConfigKey::all_of_kafka().chain(pool).filter_map(move |key| {
        let (value, source) = match configs.get(key) {
            Some(value) => (value.into(), Source::Topic),
            // Kafka hides this config unless it is set.
            None if key == ConfigKey::INTERNAL_SEGMENT_BYTES => return None,
            // Cap the value at the number of listed replicas, because tools raise an alarm if fewer in-sync replicas
            // are listed than this config requires.
            None if key == ConfigKey::MIN_INSYNC_REPLICAS => {
                let count = view.state().smallest_quorum().min(configs.listed_replicas_max());
                (count.to_string(), Source::Default)
            }
            None => default_of(broker, view, key),
        };
        Some(Config {
            name: key.name(),
            value: Some(value),
            source,
            value_type: key.value_type(),
            // MirrorMaker does not copy read-only configs. Mark the pool config as read-only, because the target
            // cluster may not know that config.
            is_read_only: key == ConfigKey::POOL,
            key: Some(key),
        })
    })
}

/// The value for a topic that does not set this config.
fn default_of(broker: &Broker, view: &View, key: ConfigKey) -> (String, Source) {
    let configured = broker.identity().default_message_bytes_max;
    if let (ConfigKey::MAX_MESSAGE_BYTES, Some(bytes)) = (key, configured) {
        return (bytes.to_string(), Source::BrokerFile);
    }
    let value = match key {
        ConfigKey::MIN_INSYNC_REPLICAS => view.state().smallest_quorum().to_string(),
        ConfigKey::REMOTE_STORAGE_ENABLE => view.state().owns_bucket().to_string(),
        _ => key.default_value().into(),
    };
    (value, Source::Default)
}

fn read_only(
    name: &'static str,
    value_type: ConfigType,
    source: Source,
    value: impl ToString,
) -> Config {
    Config {
        name,
        value: Some(value.to_string()),
        source,
        value_type,
        is_read_only: true,
        key: None,
    }
}

/// Returns the broker's configs. As in Kafka, a broker describes only itself. If the broker has one node per shard,
/// `node_id` may name any of those nodes.
fn broker_configs(broker: &Broker, view: &View, node_id: &str) -> Result<Vec<Config>, Failure> {
    let mut own_nodes =
        (0..broker.identity().shards).filter_map(|shard| view.own_node(ShardId(shard)));
    let wanted = node_id.parse::<i32>().ok();
    let Some(node) = own_nodes.find(|node| Some(node.id) == wanted) else {
        return Err(Failure::invalid_request("the name is not the id of the node that was asked"));
    };

    let node = view.node_through(node, broker.identity().listener);
    let settings = broker.settings();
    let groups = broker.identity().groups;
    let replicas = view.state().new_topic_replicas();
    let listener = match node.host.contains(':') {
        true => format!("PLAINTEXT://[{}]:{}", node.host, node.port),
        false => format!("PLAINTEXT://{}:{}", node.host, node.port),
    };
    let retention_ms = broker.identity().default_retention_ms;
    let retention_in = |unit_ms: u64| retention_ms.map_or(-1, |ms| (ms / unit_ms).cast_signed());
    let is_built_in = retention_ms == Some(RETENTION_MS_DEFAULT);
    let retention_source = if is_built_in { Source::Default } else { Source::BrokerFile };

    use ConfigType::{Boolean, Int, List};
    use Source::BrokerFile;
    let mut configs = vec![
        read_only("node.id", Int, BrokerFile, node.id),
        read_only("broker.id", Int, BrokerFile, node.id),
        Config {
            value: node.rack.map(String::from),
            ..read_only("broker.rack", ConfigType::String, BrokerFile, "")
        },
        read_only("advertised.listeners", List, BrokerFile, listener),
        read_only("auto.create.topics.enable", Boolean, BrokerFile, settings.auto_create_topics),
        read_only("num.partitions", Int, BrokerFile, settings.default_partitions),
        read_only("default.replication.factor", Int, BrokerFile, replicas),
        read_only("offsets.topic.replication.factor", Int, BrokerFile, replicas),
        read_only(
            "offsets.retention.minutes",
            Int,
            BrokerFile,
            groups.offsets_retention_ms / 60_000,
        ),
        read_only("group.consumer.session.timeout.ms", Int, BrokerFile, groups.session_timeout_ms),
        read_only(
            "group.consumer.heartbeat.interval.ms",
            Int,
            BrokerFile,
            groups.heartbeat_interval_ms,
        ),
        read_only("delete.topic.enable", Boolean, Source::Default, true),
        read_only("log.retention.hours", Int, retention_source, retention_in(3_600_000)),
    ];
    for &(key, name) in BROKER_NAMES {
        let (value, source) = match key {
            ConfigKey::RETENTION_MS => (retention_in(1).to_string(), retention_source),
            _ => default_of(broker, view, key),
        };
        configs.push(read_only(name, key.value_type(), source, value));
    }
    Ok(configs)
}

/// Returns all configs that a group can set, whether or not they are set.
fn share_configs(view: &View, group: &str) -> impl Iterator<Item = Config> {
    let configs = view.state().group_configs(group);
    GroupConfigKey::ALL.into_iter().map(move |key| {
        let (value, source) = match configs.and_then(|configs| configs.get(key)) {
            Some(value) => (value.into(), Source::Group),
            None => (key.default_value(), Source::Default),
        };
        Config { is_read_only: false, ..read_only(key.name(), key.value_type(), source, value) }
    })
}

/// The configs that are the same for all groups.
pub(super) fn fixed_group_configs(broker: &Broker) -> [Config; 6] {
    let groups = broker.identity().groups;
    let time = |name, ms: u32| read_only(name, ConfigType::Int, Source::Default, ms);
    let enabled = |name| read_only(name, ConfigType::Boolean, Source::Default, true);
    [
        time("consumer.session.timeout.ms", groups.session_timeout_ms),
        time("consumer.heartbeat.interval.ms", groups.heartbeat_interval_ms),
        time("share.session.timeout.ms", groups.session_timeout_ms),
        time("share.heartbeat.interval.ms", groups.heartbeat_interval_ms),
        enabled("share.renew.acknowledge.enable"),
        enabled("errors.deadletterqueue.copy.record.enable"),
    ]
}

fn describe(
    broker: &Broker,
    view: &View,
    config: Config,
    include_synonyms: bool,
    include_documentation: bool,
) -> DescribeConfigsResponseResourceResult {
    let read_only = config.is_read_only;
    let value = config.value.as_deref().unwrap_or("");
    let documentation = match NoEffect::of(config.name, value, view.state().owns_bucket()) {
        _ if !include_documentation => None,
        _ if read_only => Some(READ_ONLY_HELP.into()),
        no_effect => {
            no_effect.map(|cause| format!("Has no effect in Corelog: {}.", cause.reason()))
        }
    };
    DescribeConfigsResponseResourceResult {
        name: config.name.into(),
        synonyms: if include_synonyms { synonyms(broker, view, &config) } else { Vec::new() },
        value: config.value,
        read_only,
        config_source: config.source as i8,
        is_sensitive: false,
        config_type: match config.value_type {
            ConfigType::Boolean => 1,
            ConfigType::String => 2,
            ConfigType::Int => 3,
            ConfigType::Long => 5,
            ConfigType::Double => 6,
            ConfigType::List => 7,
        },
        documentation,
    }
}

/// Lists a config's value at each level, starting with the effective one.
fn synonyms(broker: &Broker, view: &View, config: &Config) -> Vec<DescribeConfigsResponseSynonym> {
    let synonym = |name: &str, value, source: Source| DescribeConfigsResponseSynonym {
        name: name.into(),
        value,
        source: source as i8,
    };
    let mut synonyms = Vec::new();
    if config.key.is_none() || config.source == Source::Topic {
        synonyms.push(synonym(config.name, config.value.clone(), config.source));
    }
    if let Some(&(key, name)) = BROKER_NAMES.iter().find(|(key, _)| Some(*key) == config.key) {
        let (value, source) = default_of(broker, view, key);
        synonyms.push(synonym(name, Some(value), source));
    }
    synonyms
}
