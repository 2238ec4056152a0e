//! Operations on topics. This file contains the reports. `settings` creates and alters topics, `removal` trims and
//! protects them, and `deletion` deletes and undeletes them.

mod deletion;
mod moves;
mod removal;
mod settings;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use corelog::{
    Admin, BrokerId, BrokerPlace, DeletedTopicSummary, ErrorCode, NoEffect, PartitionOffsets,
    PartitionPlace, Position, TopicId, TopicInfo, TopicSettings, TopicSummary,
};
use corelog_protocol::message::PROTECTED_CONFIG;
pub use deletion::{DeleteTopic, DeletionTarget, TopicDeletion, UndeleteTopic};
pub use moves::{check_dead_letters, takes_dead_letters};
pub use removal::{ProtectTopic, TrimTopic, Trimmed, UnprotectTopic};
pub use settings::{AlterTopic, CreateTopic, Created};

use crate::{Error, ErrorKind, Operation, Result, Session, input, results};

/// Timeout for a leader to report its offsets. Longer than an election takes.
const LEADER_PATIENCE: Duration = Duration::from_secs(5);

/// A partition's offsets, or the reason why they are unknown.
pub type Bounds = Result<PartitionOffsets, String>;

results! {
    struct Topic(id: TopicId, name: &str, settings: TopicSettings, configs: BTreeMap<String, String>, has_bucket: bool) {
        name: String = name.into(),
        id: u32 = id.0,
        partitions: u32 = settings.partitions,
        replicas: u8 = settings.replicas,
        /// Retention time in ms. Null means unlimited.
        retention_ms: Option<u64> = settings.retention_ms,
        /// Retention size per partition. Null means unlimited.
        retention_bytes: Option<u64> = settings.retention_bytes,
        policy: &'static str = settings.cleanup.policy.name(),
        compaction_lag_ms_min: u64 = settings.cleanup.lag_ms_min,
        compaction_lag_ms_max: Option<u64> = settings.cleanup.lag_ms_max,
        tombstone_grace_ms: u64 = settings.cleanup.tombstone_ms,
        /// Whether the topic is protected against deletion by any client.
        protected: bool = configs.get(PROTECTED_CONFIG).is_some_and(|value| value == "true"),
        /// The configs that are set but have no effect, each with the reason.
        configs_without_effect: BTreeMap<String, &'static str> = configs
            .iter()
            .filter_map(|(name, value)| Some((name.clone(), NoEffect::of(name, value, has_bucket)?.reason())))
            .collect(),
        /// The configs that are set, under Kafka's names.
        configs: BTreeMap<String, String>,
    }

    struct ListedTopic(topic: TopicSummary, deletion: Option<Deletion>, sizes: &BTreeMap<TopicId, u64>, is_complete: bool) {
        name: String = topic.name,
        id: u32 = topic.id.0,
        partitions: u32 = topic.partitions,
        replicas: u8 = topic.replicas,
        /// Disk usage, summed over all replicas.
        disk_bytes: u64 = sizes.get(&topic.id).copied().unwrap_or(0),
        /// False if a broker did not respond, or if the user may not see sizes.
        disk_bytes_complete: bool = is_complete,
        /// Absent for a live topic.
        #[serde(flatten)]
        deletion: Option<Deletion>,
    }

    struct Deletion(topic: &DeletedTopicSummary) {
        /// Time of the deletion, in ms since 1970.
        deleted_at_ms: i64 = topic.deleted_at_ms,
        /// End of the grace period, in ms since 1970.
        expires_at_ms: i64 = topic.expires_at_ms,
    }

    struct TopicDescription(info: &TopicInfo, places: Vec<Partition>) {
        #[serde(flatten)]
        topic: Topic = info.into(),
        /// The brokers' addresses. Absent for a standalone broker.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        brokers: Vec<BrokerAddress> = info.brokers.places.iter().map(BrokerAddress::of).collect(),
        places: Vec<Partition>,
    }

    struct Partition(number: u32, place: &PartitionPlace, replicas: Vec<u32>, bounds: Bounds) {
        partition: u32 = number,
        id: u32 = place.partition.0,
        shard: u16 = place.shard.0,
        lane: u32 = place.lane.0,
        /// The replication status. Absent for a standalone broker.
        #[serde(flatten)]
        replication: Option<Replication> = (!replicas.is_empty()).then(|| Replication::of(place, replicas)),
        log_start: Option<u64> = bounds.as_ref().ok().map(|bounds| bounds.log_start.0),
        /// The high watermark.
        committed_end: Option<u64> = bounds.as_ref().ok().map(|bounds| bounds.committed_end.0),
        /// The number of offsets between the two, without those that a restore or a recovery has skipped.
        offset_count: Option<u64> = bounds.as_ref().ok().map(|bounds| bounds.count_before(bounds.committed_end)),
        /// The reason why the offsets are null.
        problem: Option<String> = bounds.err(),
    }

    struct Replication(place: &PartitionPlace, replicas: Vec<u32>) {
        leader: Option<u32> = Some(place.broker.0).filter(|broker| *broker != 0),
        epoch: u64 = place.epoch.0,
        replicas: Vec<u32>,
    }

    struct BrokerAddress(broker: &BrokerPlace) {
        id: u32 = broker.id.0,
        address: String = broker.address.to_string(),
        shards: u16 = broker.shards,
        rack: String = broker.rack.clone(),
    }
}

impl From<&TopicInfo> for Topic {
    fn from(info: &TopicInfo) -> Self {
        let configs = info.configs.iter().map(|config| (config.name.clone(), config.value.clone()));
        Self::of(info.id, &info.name, info.settings, configs.collect(), info.has_bucket)
    }
}

input! {
    /// List all topics, with their disk usage across all replicas.
    pub struct ListTopics {
        /// List the deleted topics that can still be undeleted, instead of the live ones.
        #[arg(long)]
        #[serde(default)]
        pub deleted: bool,
    }
}

impl Operation for ListTopics {
    type Output = Vec<ListedTopic>;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        let mut topics = Vec::new();
        if self.deleted {
            for deleted in session.admin.list_deleted_topics()? {
                let deletion = Deletion::of(&deleted);
                let DeletedTopicSummary { id, name, partitions, replicas, .. } = deleted;
                topics.push((TopicSummary { id, name, partitions, replicas }, Some(deletion)));
            }
            topics.sort_by(|(one, _), (other, _)| one.name.cmp(&other.name));
        } else {
            topics.extend(session.admin.list_topics()?.into_iter().map(|topic| (topic, None)));
        }

        let mut sizes = BTreeMap::<TopicId, u64>::new();
        let mut is_complete = false;
        match session.ask_each(Admin::topic_space) {
            Ok(answers) => {
                is_complete = answers.failure.is_none();
                for space in answers.replies.iter().flat_map(|(_, spaces)| spaces) {
                    let sum = sizes.entry(space.topic).or_default();
                    *sum = sum.saturating_add(space.live).saturating_add(space.dead);
                }
            }
            // An ordinary user can list their topics but is not allowed to describe the cluster, so this denial is not
            // an error.
            Err(Error::Cluster(error)) if error.code() == Some(ErrorCode::AccessDenied) => {}
            Err(error) => session.warn(format!("the sizes are unknown: {error}")),
        }
        let listed = |(topic, deletion)| ListedTopic::of(topic, deletion, &sizes, is_complete);
        Ok(topics.into_iter().map(listed).collect())
    }
}

input! {
    /// Show a topic's settings, and the leader and offsets of each partition.
    pub struct DescribeTopic {
        /// Name of the topic.
        pub topic: String,
    }
}

impl Operation for DescribeTopic {
    type Output = TopicDescription;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        let info = session.admin.describe_topic(&self.topic)?;
        let mut lookup = OffsetLookup::new(session, &self.topic, session.time_left());
        let places = (0..).zip(&info.places).map(|(number, place)| {
            let bounds = match place.broker {
                BrokerId(0) if !info.brokers.places.is_empty() => Err("it has no leader".into()),
                _ => lookup.ask(number, place, Position::End),
            };
            let replicas = info.replicas_of(place.lane).map(|broker| broker.0);
            Partition::of(number, place, replicas.collect(), bounds)
        });
        Ok(TopicDescription::of(&info, places.collect()))
    }

    fn check_complete(&self, TopicDescription { places, .. }: &Self::Output) -> Result<()> {
        let mut failed =
            places.iter().filter_map(|place| Some((place.partition, place.problem.as_ref()?)));
        let Some((first, cause)) = failed.next() else { return Ok(()) };
        let message = format!(
            "topic {}: the offsets of {} of {} partitions are unknown; partition {first}: {cause}",
            self.topic,
            1 + failed.count(),
            places.len()
        );
        Err(ErrorKind::Unreachable
            .error(message, "see what is wrong with `corelog cluster status`"))
    }
}

/// Queries a topic's leaders for offsets. A failed lane or broker costs one timeout, not one per partition.
pub struct OffsetLookup<'a> {
    admin: Admin,
    topic: &'a str,
    deadline: Option<Instant>,
    failures: Vec<(PartitionPlace, corelog::Error)>,
}

impl<'a> OffsetLookup<'a> {
    /// After `time_max`, all further lookups fail.
    pub fn new(session: &Session, topic: &'a str, time_max: Duration) -> Self {
        let admin = session.admin.clone().timeout(session.timeout.min(LEADER_PATIENCE));
        Self { admin, topic, deadline: Instant::now().checked_add(time_max), failures: Vec::new() }
    }

    pub fn ask(&mut self, number: u32, place: &PartitionPlace, at: Position) -> Bounds {
        if self.deadline.is_some_and(|deadline| deadline < Instant::now()) {
            return Err("the time has run out".into());
        }
        let known = self.failures.iter().find(|(failed, error)| match error {
            corelog::Error::QuorumLost { .. } => true,
            corelog::Error::Unreachable(_) => failed.broker == place.broker,
            _ => failed.lane == place.lane,
        });
        if let Some((_, error)) = known {
            return Err(error.to_string());
        }

        self.admin.offsets(self.topic, number, at).map_err(|error| {
            self.failures.push((*place, error.clone()));
            error.to_string()
        })
    }
}
