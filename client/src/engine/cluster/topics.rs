//! Topic metadata: the partitions of each topic, their leaders, and the requests that refresh them.
//! `metadata_update.rs` applies new metadata.
//!
//! A record may be addressed to a partition that was added only a moment ago. If the broker sent a topic description
//! just before that change, the description lacks the partition, even though it may arrive after the change. In a
//! cluster, the client therefore concludes that a partition does not exist only after several replies have lacked it.

use std::collections::BTreeMap;
use std::ops::{Index, IndexMut};
use std::sync::Arc;

use corelog_protocol::ids::{ClusterId, Epoch, LaneId, NameTag, PartitionId, TopicId};
use corelog_protocol::message::{PartitionPlace, ReplicaPlace, TopicInfo, check_topic_name};
use corelog_protocol::random::Random;

use super::context::{Context, Retry};
use crate::Error;
use crate::engine::connection::request_table::ControlRequest;
use crate::engine::step::time::Monotonic;

/// Number of replies that must lack a requested partition before the client concludes that the partition does not
/// exist. Applies only to clusters. The replies are at least 10 ms apart and come from different brokers.
const INCOMPLETE_ANSWERS_MAX: u32 = 3;

#[derive(Debug)]
pub(crate) struct Topic {
    pub name: Arc<str>,
    /// Id of the newest topic with this name. None until a broker has described the topic.
    id: Option<TopicId>,
    /// See [`TopicInfo::generation`].
    generation: u32,
    pub name_tag: NameTag,
    /// Whether the topic exists, according to the last conclusive reply.
    pub is_known: bool,
    /// Current number of partitions.
    pub partition_count: u32,
    /// Whether the topic is compacted, and so refuses records without a key.
    pub is_compacted: bool,
    /// Whether this client has sent a delayed record to the topic. If so, brokers have to check the delays in the
    /// topic's batches.
    pub has_delays: bool,
    /// Indexes of the partitions in [`Topics::partitions`]. The list is longer than `partition_count` if the topic was
    /// recreated with fewer partitions.
    pub partitions: Vec<usize>,
    /// Replicas of the topic's lanes.
    pub replicas: BTreeMap<LaneId, Vec<ReplicaPlace>>,
    /// Time of the last description.
    described_at: Monotonic,
    refresh: Refresh,
    missing: MissingPartitions,
    pub sticky: Sticky,
}

/// The describe request of a topic, with its retries.
#[derive(Debug, Default)]
struct Refresh {
    /// Whether a describe request is in flight or scheduled.
    is_active: bool,
    /// Number of consecutive replies that required another request.
    attempts: u32,
    /// Whether the replies also apply to the other topics in the same lanes. See `dispatch/scouts.rs`.
    is_scout: bool,
}

/// Whether partitions beyond the known count may still appear.
#[derive(Debug, Default)]
struct MissingPartitions {
    /// Whether a record, reader or request is waiting for a partition beyond the known count.
    is_awaited: bool,
    /// Number of consecutive replies that lacked the partition.
    incomplete_answers: u32,
    /// Whether the current reply is conclusive, meaning that there are no more partitions.
    is_final: bool,
}

/// The sticky partition, which gets the records that have neither a key nor a partition.
#[derive(Debug)]
pub(crate) struct Sticky {
    partition: u32,
    is_used: bool,
}

/// A partition and its leader.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Partition {
    pub topic: usize,
    /// Partition number within the topic.
    pub number: u32,
    pub id: PartitionId,
    pub lane: LaneId,
    /// Newest known epoch of the lane.
    pub epoch: Epoch,
    /// Whether the lane has a known leader in the newest known epoch.
    has_leader: bool,
    /// Connection to the leader. If the partition has no leader now, this is the connection to its last leader.
    pub connection: usize,
}

/// Effect of a description on a partition.
pub(crate) enum PartitionUpdate {
    Applied {
        /// Whether a leader was elected since the last description.
        is_elected: bool,
        /// Whether the leader is on a different connection now, or the partition has a leader again.
        is_moved: bool,
    },
    /// The description is neither newer nor older than the known one.
    Unchanged,
    /// The description is older than the known one.
    Older,
}

impl Partition {
    /// Connection to the leader. None while there is no leader.
    pub(crate) fn leader(&self) -> Option<usize> {
        self.has_leader.then_some(self.connection)
    }

    /// Updates the partition's location. `leader` is the connection to its leader.
    pub(crate) fn update(
        &mut self,
        place: &PartitionPlace,
        leader: Option<usize>,
        is_clustered: bool,
    ) -> PartitionUpdate {
        if is_clustered && place.lane == self.lane {
            if place.epoch < self.epoch {
                return PartitionUpdate::Older;
            }
            if place.epoch == self.epoch && leader.is_none() && self.has_leader {
                return PartitionUpdate::Unchanged;
            }
        }
        let is_elected = is_clustered && place.epoch > self.epoch || place.lane != self.lane;
        let is_moved = leader.is_some() && leader != self.leader();
        self.id = place.partition;
        self.lane = place.lane;
        self.epoch = place.epoch;
        self.has_leader = leader.is_some();
        self.connection = leader.unwrap_or(self.connection);
        PartitionUpdate::Applied { is_elected, is_moved }
    }
}

impl Sticky {
    /// Chooses one of `count` partitions. `may_stay` returns whether the current partition may get another record.
    pub(crate) fn choose(&mut self, count: u32, may_stay: impl FnOnce(u32) -> bool) -> u32 {
        self.partition %= count;
        if self.is_used && !may_stay(self.partition) {
            self.partition = (self.partition + 1) % count;
        }
        self.is_used = true;
        self.partition
    }
}

impl Topic {
    fn new(name: Arc<str>, sticky: u32) -> Self {
        Self {
            name,
            id: None,
            generation: 0,
            name_tag: NameTag::UNSTATED,
            is_known: false,
            partition_count: 0,
            is_compacted: false,
            has_delays: false,
            partitions: Vec::new(),
            replicas: BTreeMap::new(),
            described_at: Monotonic(0),
            refresh: Refresh::default(),
            missing: MissingPartitions::default(),
            sticky: Sticky { partition: sticky, is_used: false },
        }
    }

    /// Whether the metadata is older than `nanos_max` and no refresh is in flight.
    pub(crate) fn is_stale(&self, now: Monotonic, nanos_max: u64) -> bool {
        !self.refresh.is_active && now.since(self.described_at) >= nanos_max
    }

    /// Whether the known metadata is newer than this description. The two can be compared because generations and
    /// partition counts only ever grow.
    pub(crate) fn is_newer_than(&self, info: &TopicInfo) -> bool {
        (info.generation, info.places.len() as u32) < (self.generation, self.partition_count)
    }

    /// Starts applying a description, and returns whether the topic has been recreated. `is_alone` is true if there is
    /// no other broker that could know of more partitions.
    pub(crate) fn begin_update(
        &mut self,
        now: Monotonic,
        info: &TopicInfo,
        is_alone: bool,
    ) -> bool {
        let former = self.id.replace(info.id);
        self.generation = info.generation;
        self.name_tag = info.name_tag;
        self.partition_count = info.places.len() as u32;
        self.is_compacted = info.settings.cleanup.policy.compacts();
        self.described_at = now;
        self.missing.is_final =
            is_alone || self.missing.incomplete_answers >= INCOMPLETE_ANSWERS_MAX;
        self.missing.is_awaited = false;
        self.replicas.clear();
        for replica in &info.replica_places {
            self.replicas.entry(replica.lane).or_default().push(*replica);
        }
        former.is_some_and(|former| former != info.id)
    }

    /// Finishes applying a description. Returns false if something is still waiting for a missing partition.
    pub(crate) fn end_update(&mut self) -> bool {
        let missing = &mut self.missing;
        missing.is_final = false;
        missing.incomplete_answers =
            if missing.is_awaited { missing.incomplete_answers + 1 } else { 0 };
        !missing.is_awaited
    }

    /// Whether a record, reader or request must wait for this partition. It must wait if the topic is unknown, or if
    /// the partition may have been added recently.
    pub(crate) fn must_wait_for(&mut self, partition: Option<u32>) -> bool {
        if !self.is_known {
            return true;
        }
        let is_awaited =
            partition.is_some_and(|it| it >= self.partition_count && !self.missing.is_final);
        self.missing.is_awaited |= is_awaited;
        is_awaited
    }

    pub(crate) fn is_refreshing(&self) -> bool {
        self.refresh.is_active
    }

    pub(crate) fn is_scout(&self) -> bool {
        self.refresh.is_scout
    }

    /// Makes the topic a scout until its current refresh ends. The leaders in a scout's description are also applied to
    /// the other topics in the same lanes.
    pub(crate) fn become_scout(&mut self) {
        self.refresh.is_scout = true;
    }

    /// Finishes the refresh, because the last reply is conclusive.
    pub(crate) fn finish_refresh(&mut self) {
        self.refresh = Refresh::default();
    }

    /// Records that the topic does not exist, or cannot be described.
    pub(crate) fn on_denied(&mut self) {
        self.finish_refresh();
        self.is_known = false;
        self.missing.incomplete_answers = 0;
    }
}

/// All topics and partitions, addressed by stable indexes.
#[derive(Debug, Default)]
pub(crate) struct Topics {
    list: Vec<Topic>,
    by_name: BTreeMap<Arc<str>, usize>,
    pub partitions: Vec<Partition>,
    /// The cluster id from the last hello.
    cluster: Option<ClusterId>,
}

impl Index<usize> for Topics {
    type Output = Topic;

    fn index(&self, index: usize) -> &Topic {
        &self.list[index]
    }
}

impl IndexMut<usize> for Topics {
    fn index_mut(&mut self, index: usize) -> &mut Topic {
        &mut self.list[index]
    }
}

impl Topics {
    pub(crate) fn find(&self, name: &str) -> Option<usize> {
        self.by_name.get(name).copied()
    }

    pub(crate) fn find_or_add(&mut self, name: &str, random: &mut Random) -> Result<usize, Error> {
        if let Some(topic) = self.find(name) {
            return Ok(topic);
        }
        if check_topic_name(name).is_err() {
            return Err(Error::InvalidArgument(
                "invalid topic name: use 1 to 249 letters, digits, dots, hyphens and underscores",
            ));
        }
        let name: Arc<str> = name.into();
        let topic = self.list.len();
        // Pick the first sticky partition at random, so that clients that start together do not all begin with
        // partition 0.
        let sticky = random.below(1 << 31) as u32;
        self.list.push(Topic::new(Arc::clone(&name), sticky));
        self.by_name.insert(name, topic);
        Ok(topic)
    }

    /// The topics that exist, as far as the client knows.
    pub(crate) fn known(&self) -> Vec<usize> {
        (0..self.list.len()).filter(|topic| self[*topic].is_known).collect()
    }

    /// The lane of each partition of a topic.
    pub(crate) fn lanes_of(&self, topic: usize) -> impl Iterator<Item = LaneId> {
        let numbers = 0..self[topic].partition_count;
        numbers.filter_map(move |number| Some(self.partition(topic, number)?.lane))
    }

    /// A partition of a topic. None if it has never been described.
    pub(crate) fn partition(&self, topic: usize, number: u32) -> Option<&Partition> {
        let index = *self.list[topic].partitions.get(number as usize)?;
        Some(&self.partitions[index])
    }

    /// Adds the next partition of a topic, and returns its index. `connection` is the leader's connection, or an
    /// arbitrary one.
    pub(crate) fn add_partition(
        &mut self,
        topic: usize,
        place: &PartitionPlace,
        has_leader: bool,
        connection: usize,
    ) -> usize {
        let index = self.partitions.len();
        let PartitionPlace { partition: id, lane, epoch, .. } = *place;
        let number = self.list[topic].partitions.len() as u32;
        self.partitions.push(Partition { topic, number, id, lane, epoch, has_leader, connection });
        self.list[topic].partitions.push(index);
        index
    }
}

impl Context {
    /// Requests a topic's metadata, unless a request is in flight or scheduled.
    pub(crate) fn describe_topic(&mut self, topic: usize) {
        if !std::mem::replace(&mut self.topics[topic].refresh.is_active, true) {
            let connection = self.metadata_connection();
            self.connections[connection]
                .control_requests
                .push_back(ControlRequest::Describe(topic));
        }
    }

    /// Handles the cluster id from a broker's hello. If the id has changed, a standalone broker has come back with
    /// restored data. All topics are then refreshed, because the cached partition ids would refer to the wrong
    /// partitions.
    pub(crate) fn on_cluster_greeted(&mut self, cluster: ClusterId) {
        if self.topics.cluster.replace(cluster).is_some_and(|former| former != cluster) {
            for topic in self.topics.known() {
                self.describe_topic(topic);
            }
        }
    }

    /// Schedules another describe request after at least `least_nanos`. The request goes to another broker if there is
    /// one. No other describe request for the topic is sent until then.
    pub(crate) fn retry_describe(&mut self, topic: usize, least_nanos: u64) {
        let mut wait = least_nanos;
        if self.cluster.is_known() {
            wait = wait.max(self.redirect_nanos(self.topics[topic].refresh.attempts));
            self.switch_metadata_broker();
        }
        let refresh = &mut self.topics[topic].refresh;
        refresh.attempts = refresh.attempts.saturating_add(1);
        refresh.is_active = true;
        self.retry_after(wait, Retry::Topic(topic));
    }

    pub(crate) fn on_topic_retry(&mut self, topic: usize) {
        self.topics[topic].refresh.is_active = false;
        self.describe_topic(topic);
    }
}
