//! The read-only copy of the metadata that every shard holds. Shard 0 makes a new view after each change and sends it
//! to all shards. Nothing else changes a view.

use std::collections::BTreeMap;
use std::sync::Arc;

use corelog_protocol::ids::{BrokerId, Epoch, LaneId, PartitionId, ShardId, TopicId};
use corelog_protocol::pool::ShardLayout;

use super::access::AccessTable;
use super::broker::BrokerRecord;
use super::lane::LaneRecord;
use super::state::State;
use super::topic::{LaneAssignment, Topic};

/// The metadata as of one version, seen from one broker. A later view never has a lower version.
#[derive(Debug, Default)]
pub struct View {
    me: BrokerId,
    state: State,
    /// Version of the previous view. `changed_topics` lists the topics created, changed, deleted or purged since then.
    previous_version: u64,
    changed_topics: Vec<TopicId>,
    /// True if part of the metadata could not be read, in which case topics may be missing from this view.
    is_incomplete: bool,
    /// Whether other brokers have reported that this broker was removed. This broker's own state may not include the
    /// removal yet.
    is_notified_of_removal: bool,
    /// The record of a standalone broker. Such a broker never registers, so the record comes from the configuration.
    single_broker: Option<BrokerRecord>,
    /// See [`Self::may_have_stale_placement`].
    placement_version_min: u64,
    /// See [`Self::last_epoch_led_elsewhere`].
    led_elsewhere: Arc<BTreeMap<LaneId, Epoch>>,
}

/// Lane, broker and shard that serve a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PartitionLocation {
    /// Leader of the lane. `None` while it has none.
    pub broker: Option<BrokerId>,
    /// The shard on the leader's broker, or on this broker while the lane has no leader.
    pub shard: ShardId,
    pub assignment: LaneAssignment,
}

impl View {
    /// Creates the view for broker `me`. `changed` lists the topics that have changed since version `since`, in any
    /// order.
    pub fn new(me: BrokerId, state: State, since: u64, changed: Vec<TopicId>) -> Self {
        Self { me, state, previous_version: since, changed_topics: changed, ..Self::default() }
    }

    /// The view of a broker that can read only part of its metadata, or none of it.
    pub fn incomplete(me: BrokerId, state: State) -> Self {
        Self { me, state, is_incomplete: true, ..Self::default() }
    }

    /// The final view for a broker that has learned of its own removal from another broker.
    pub fn removed(me: BrokerId, state: State) -> Self {
        Self { me, state, is_notified_of_removal: true, ..Self::default() }
    }

    /// Adds this broker's own record when it runs standalone.
    pub fn with_single_broker(self, own: BrokerRecord) -> Self {
        Self { single_broker: Some(own), ..self }
    }

    /// Sets the metadata version at which this broker's replicas last changed, counting every change that the broker
    /// may have applied before it restarted.
    pub fn with_placement_version_min(self, placement_version_min: u64) -> Self {
        Self { placement_version_min, ..self }
    }

    /// Whether this view may be older than a change that the broker carried out before it restarted, such as moving,
    /// converting or deleting a replica. This can happen because Raft's log survives a restart, but Raft forgets that
    /// the last commands in it were committed.
    pub fn may_have_stale_placement(&self) -> bool {
        self.version() < self.placement_version_min
    }

    pub(crate) fn with_led_elsewhere(self, led_elsewhere: Arc<BTreeMap<LaneId, Epoch>>) -> Self {
        Self { led_elsewhere, ..self }
    }

    /// The last epoch in which another broker may have led the lane, or 0 if this process knows of no such epoch.
    ///
    /// Compare this value between two views to learn whether another broker was leader in between. The lane's own epoch
    /// does not show that, because it also increases under the same leader, for example in a reassignment.
    pub fn last_epoch_led_elsewhere(&self, lane: LaneId) -> Epoch {
        self.led_elsewhere.get(&lane).copied().unwrap_or(Epoch(0))
    }

    pub(crate) fn single_broker(&self) -> Option<&BrokerRecord> {
        self.single_broker.as_ref()
    }

    /// True if this broker was removed from the cluster. It must not serve clients any more.
    pub fn is_self_removed(&self) -> bool {
        self.is_notified_of_removal || self.state.is_removed(self.me)
    }

    /// The broker that holds this view. The id is 0 in the empty view that a shard has before it receives its first
    /// real view.
    pub fn me(&self) -> BrokerId {
        self.me
    }

    /// Lanes that differ from an earlier view, sorted by id. Cheap if only topics have changed.
    pub fn lanes_changed_since(&self, earlier: &Self) -> Vec<LaneId> {
        if self.state.has_same_lanes(&earlier.state) {
            return Vec::new();
        }
        let is_new = |lane: &&LaneRecord| earlier.state.lane(lane.id) != Some(*lane);
        self.state.lanes().iter().filter(is_new).map(|lane| lane.id).collect()
    }

    /// Topics that may differ from an earlier view. If this view does not directly follow `earlier`, returns all topics
    /// of both views.
    pub fn topics_changed_since(&self, earlier: &Self) -> Vec<TopicId> {
        let is_next = self.previous_version == earlier.version()
            && !self.is_incomplete
            && !earlier.is_incomplete;
        if is_next && earlier.version() > 0 {
            return self.changed_topics.clone();
        }
        let gone = earlier
            .state
            .stored_topics()
            .filter(|topic| self.state.stored_topic(topic.id).is_none());
        gone.chain(self.state.stored_topics()).map(|topic| topic.id).collect()
    }

    pub fn is_incomplete(&self) -> bool {
        self.is_incomplete
    }

    pub fn state(&self) -> &State {
        &self.state
    }

    pub fn version(&self) -> u64 {
        self.state.version()
    }

    /// Users, roles and ACL rules.
    #[inline]
    pub fn access(&self) -> &AccessTable {
        self.state.access()
    }

    /// Increases with each change to users, roles or ACL rules. Authorization decisions stay valid while it is
    /// unchanged.
    #[inline]
    pub fn security_version(&self) -> u64 {
        self.state.security_version()
    }

    pub fn topic(&self, name: &str) -> Option<&Arc<Topic>> {
        self.state.topic(name)
    }

    pub fn lane(&self, id: LaneId) -> Option<&LaneRecord> {
        self.state.lane(id)
    }

    pub fn broker(&self, id: BrokerId) -> Option<&BrokerRecord> {
        self.state.broker(id)
    }

    /// Returns where a partition is served, or `None` if it does not exist. `own` is this broker's shard layout.
    pub fn locate(
        &self,
        partition: PartitionId,
        own: ShardLayout<'_>,
    ) -> Option<PartitionLocation> {
        let link = self.state.topic_of(partition)?.assignment(partition)?;
        let lane = self.lane(link.lane)?;
        let broker = lane.leader_id();
        let elsewhere = broker.filter(|&id| id != self.me).and_then(|id| self.broker(id));
        let layout = elsewhere.map_or(own, BrokerRecord::layout);
        Some(PartitionLocation { broker, shard: lane.shard_in(layout), assignment: link })
    }

    /// The local shard that holds a replica of the partition, as leader or follower.
    pub fn local_replica_shard(
        &self,
        partition: PartitionId,
        own: ShardLayout<'_>,
    ) -> Option<ShardId> {
        let link = self.state.topic_of(partition)?.assignment(partition)?;
        self.lane(link.lane)?.replica_in_any_set(self.me)?;
        Some(self.lane_shard(link.lane, own))
    }

    /// Lanes with a replica on this shard, sorted by id. During a reassignment, this includes replicas in the previous
    /// set, which still counts toward quorums, and replicas that the target set is adding.
    pub fn lanes_of(
        &self,
        shard: ShardId,
        own: ShardLayout<'_>,
    ) -> impl Iterator<Item = &LaneRecord> {
        let is_here = move |lane: &&LaneRecord| {
            lane.shard_in(own) == shard && lane.replica_in_any_set(self.me).is_some()
        };
        self.state.lanes().iter().filter(is_here)
    }

    /// The lane's shard on a broker with this layout. A lane that is missing from this view is treated as an ordinary
    /// lane.
    pub fn lane_shard(&self, lane: LaneId, layout: ShardLayout<'_>) -> ShardId {
        layout.shard_of(lane, self.lane(lane).map(|known| known.class).unwrap_or_default())
    }

    /// The lane's shard on any broker, including this one, according to that broker's record.
    pub fn shard_on(&self, lane: LaneId, broker: BrokerId) -> Option<ShardId> {
        Some(self.lane_shard(lane, self.broker_or_single(broker)?.layout()))
    }

    /// The registered brokers, or just this broker if it is standalone.
    pub fn brokers_or_single(&self) -> impl Iterator<Item = &BrokerRecord> {
        let registered = self.state.brokers().filter(|_| self.single_broker.is_none());
        registered.chain(self.single_broker())
    }
}

#[cfg(test)]
mod tests {
    use corelog_base::io::disk::DirectoryId;

    use super::*;
    use crate::boot::boot_command;
    use crate::command::Command;
    use crate::lane::LaneReplica;
    use crate::topic::TopicSettings;

    const ME: BrokerId = BrokerId(1);

    fn state_with(topics: &[&str]) -> State {
        let mut state = State::default();
        let replica = LaneReplica { broker: ME, directory: DirectoryId(0) };
        state.apply(&Command::Boot { lanes: vec![[replica].into()] });
        for name in topics {
            let settings = TopicSettings::unlimited(1);
            let command = state.topic_create(name, settings).expect("a new name");
            state.apply(&command);
        }
        state
    }

    #[test]
    fn direct_successor_lists_changed_topics_and_any_other_view_all() {
        let first = View::new(ME, state_with(&["a", "b"]), 0, vec![]);
        let mut state = first.state().clone();
        let b = state.topic("b").unwrap().id;
        state.apply(&Command::TopicDeleteAndPurge { name: "b".into() });
        let next = View::new(ME, state.clone(), first.version(), vec![b]);
        assert_eq!(next.topics_changed_since(&first), [b]);
        state.apply(&Command::TopicDeleteAndPurge { name: "a".into() });
        let a = first.topic("a").unwrap().id;
        let last = View::new(ME, state, next.version(), vec![a]);
        assert_eq!(last.topics_changed_since(&next), [a]);
        let mut all = last.topics_changed_since(&first);
        all.sort();
        assert_eq!(all, [a, b], "a view in between is missing");
        assert_eq!(first.topics_changed_since(&View::default()).len(), 2);
        let lost = View::incomplete(ME, next.state().clone());
        assert_eq!(lost.topics_changed_since(&next).len(), 1);
    }
    /// Three brokers with 1, 2 and 3 shards. Each shard is the preferred leader of one lane.
    fn state_of_three() -> State {
        let mut state = State::default();
        for id in 1..=3 {
            let record = BrokerRecord::for_test(BrokerId(id), id as u16);
            state.apply(&Command::BrokerRegister { record });
        }
        let boot = boot_command(&state.brokers().collect::<Vec<_>>(), 1, 3);
        state.apply(&boot);
        let settings = TopicSettings::unlimited(6);
        let command = state.topic_create("a", settings).expect("a new name");
        state.apply(&command);
        state
    }

    #[test]
    fn partition_is_located_at_the_leader_of_its_lane() {
        let mut state = state_of_three();
        let a = state.topic("a").unwrap();
        let (partition, link) = a.partitions().find(|(_, link)| link.lane == LaneId(6)).unwrap();
        let nobody = View::new(ME, state.clone(), 0, vec![])
            .locate(partition, ShardLayout::plain(1))
            .unwrap();
        assert_eq!(nobody, PartitionLocation { broker: None, shard: ShardId(0), assignment: link });
        let copy = |me, shards| {
            View::new(BrokerId(me), state.clone(), 0, vec![])
                .local_replica_shard(partition, ShardLayout::plain(shards))
        };
        assert_eq!((copy(1, 1), copy(2, 2)), (Some(ShardId(0)), Some(ShardId(1))));
        assert_eq!(copy(4, 1), None, "a stranger has none");
        let lane = link.lane;
        let position = corelog_protocol::ids::Position::default();
        for (epoch, broker, shard) in [(1, 3, 2), (2, 2, 1), (3, 1, 0)] {
            let (epoch, broker) = (Epoch(epoch), BrokerId(broker));
            state.apply(&Command::LaneFence { lane, epoch });
            state.apply(&Command::LaneLeader { lane, epoch, broker, position });
            let home = View::new(ME, state.clone(), 0, vec![])
                .locate(partition, ShardLayout::plain(1))
                .unwrap();
            assert_eq!(
                home,
                PartitionLocation { broker: Some(broker), shard: ShardId(shard), assignment: link }
            );
        }
    }

    #[test]
    fn image_reveals_a_leader_that_was_appointed_in_a_known_epoch() {
        let (lane, epoch) = (LaneId(6), Epoch(1));
        let position = corelog_protocol::ids::Position::default();
        for (broker, led_elsewhere) in [(BrokerId(1), Epoch(0)), (BrokerId(2), epoch)] {
            let mut state = state_of_three();
            state.apply(&Command::LaneFence { lane, epoch });
            let mut metadata = crate::metadata::Metadata::new(BrokerId(1));
            assert!(metadata.install(&state.image()));

            state.apply(&Command::LaneLeader { lane, epoch, broker, position });
            assert!(metadata.install(&state.image()));
            assert_eq!(metadata.next_view().last_epoch_led_elsewhere(lane), led_elsewhere);
        }
    }

    #[test]
    fn view_lists_local_and_changed_lanes() {
        let mut state = state_of_three();
        let first = View::new(BrokerId(2), state.clone(), 0, vec![]);
        let ids = |view: &View, shard| -> Vec<u32> {
            view.lanes_of(ShardId(shard), ShardLayout::plain(2)).map(|lane| lane.id.0).collect()
        };
        assert_eq!((ids(&first, 0), ids(&first, 1)), (vec![1, 3, 5], vec![2, 4, 6]));
        let stranger = View::new(BrokerId(4), state.clone(), 0, vec![]);
        assert!(ids(&stranger, 0).is_empty());

        state.apply(&Command::TopicDeleteAndPurge { name: "a".into() });
        let next = View::new(BrokerId(2), state.clone(), 0, vec![]);
        assert_eq!(next.lanes_changed_since(&first), []);
        state.apply(&Command::LaneFence { lane: LaneId(4), epoch: Epoch(2) });
        let last = View::new(BrokerId(2), state, 0, vec![]);
        assert_eq!(last.lanes_changed_since(&first), [LaneId(4)]);
        assert_eq!(last.lanes_changed_since(&View::default()).len(), 6);
    }
}
