//! Topic descriptions for clients: the topic's settings, each partition's leader and replicas, and the addresses of all
//! brokers. A standalone broker lists only itself.

use std::collections::BTreeSet;

use corelog_controller::view::View;
use corelog_controller::{LaneAssignment, Topic};
use corelog_lanes::Lanes;
use corelog_protocol::ids::{BrokerId, Epoch, LaneId, PartitionId, ShardId};
use corelog_protocol::message::{
    BROKERS_MAX, BrokerPlace, Brokers, PartitionPlace, RACK_BYTES_MAX, REPLICA_PLACES_MAX,
    ReplicaPlace, TopicConfig, TopicInfo, TopicSettings as WireSettings,
};
use corelog_protocol::pool::ShardLayout;
use corelog_step::Cx;

/// Maximum bytes that a topic occupies in a reply, excluding its partitions.
pub const TOPIC_BYTES: usize = 320;

/// Maximum bytes that a partition, a broker and a replica each occupy in a reply.
const PLACE_BYTES: usize = 64;
const BROKER_BYTES: usize = 160 + RACK_BYTES_MAX + 8;
const REPLICA_BYTES: usize = 12;
/// Maximum bytes that a config occupies in a reply, excluding its value.
const CONFIG_BYTES: usize = 96;

/// Whether the cluster has more than one broker. If so, clients get the addresses of all brokers.
pub(super) fn has_peers(view: &View) -> bool {
    view.state().brokers().nth(1).is_some()
}

/// Number of replicas of each partition of a topic.
pub fn replicas_of(view: &View, topic: &Topic) -> u8 {
    let lane = topic.partitions().next().and_then(|(_, link)| view.lane(link.lane));
    lane.map_or(1, |lane| u8::try_from(lane.replicas.len()).unwrap_or(u8::MAX)).max(1)
}

/// Upper bound on the size of `topic_info` in a reply, in bytes.
pub fn topic_info_bytes_max(view: &View, topic: &Topic) -> usize {
    let partitions = topic.settings.partitions as usize;
    let copies = partitions * usize::from(view.state().new_topic_replicas());
    let configs: usize = topic.configs.iter().map(|(_, value)| CONFIG_BYTES + value.len()).sum();
    TOPIC_BYTES
        + configs
        + partitions * PLACE_BYTES
        + if has_peers(view) { BROKERS_MAX * BROKER_BYTES + copies * REPLICA_BYTES } else { 0 }
}

/// Describes a topic. `own` is this broker's layout. On a standalone broker, `epoch_here` returns a lane's epoch.
fn topic_info(
    view: &View,
    topic: &Topic,
    own: ShardLayout<'_>,
    epoch_here: impl Fn(LaneId) -> Option<Epoch>,
) -> TopicInfo {
    let has_peers = has_peers(view);
    let alone = |(partition, link): (PartitionId, LaneAssignment)| PartitionPlace {
        partition,
        lane: link.lane,
        broker: BrokerId(0),
        shard: view.lane_shard(link.lane, own),
        epoch: epoch_here(link.lane).unwrap_or_default(),
    };
    let led = |(partition, link): (PartitionId, LaneAssignment)| {
        let lane = view.lane(link.lane);
        let leader = lane.and_then(|lane| view.broker(lane.leader_id()?));
        PartitionPlace {
            partition,
            lane: link.lane,
            broker: leader.map_or(BrokerId(0), |leader| leader.id),
            shard: leader.map_or(ShardId(0), |leader| view.lane_shard(link.lane, leader.layout())),
            epoch: lane.map_or(Epoch(0), |lane| lane.epoch),
        }
    };

    let places = match has_peers {
        true => topic.partitions().map(led).collect(),
        false => topic.partitions().map(alone).collect(),
    };
    TopicInfo {
        has_bucket: view.state().owns_bucket(),
        generation: topic.generation,
        name_tag: topic.name_tag(),
        delete_grace_ms: 0,
        founding: view.state().founding(),
        id: topic.id,
        name: topic.name.to_string(),
        settings: WireSettings {
            partitions: topic.settings.partitions,
            replicas: replicas_of(view, topic),
            retention_ms: topic.settings.retention_ms,
            retention_bytes: topic.settings.retention_bytes,
            cleanup: topic.settings.cleanup,
        },
        configs: topic
            .configs
            .iter()
            .map(|(key, value)| TopicConfig { name: key.name().into(), value: value.into() })
            .collect(),
        places,
        brokers: if has_peers { brokers(view) } else { Brokers::default() },
        replica_places: if has_peers { replica_places(view, topic) } else { Vec::new() },
    }
}

/// Describes a topic as this shard knows it.
pub fn describe_topic(cx: &Cx<'_>, lanes: &Lanes, topic: &Topic) -> TopicInfo {
    let epoch_here = |lane| lanes.index_of(lane).map(|index| lanes[index].log().epoch());
    let info = topic_info(cx.view, topic, cx.config.layout(), epoch_here);
    TopicInfo { delete_grace_ms: cx.config.log.delete_grace_ms, ..info }
}

fn brokers(view: &View) -> Brokers {
    let place = |broker: &corelog_controller::BrokerRecord| BrokerPlace {
        id: broker.id,
        address: broker.address,
        // Report only the ordinary shards. An older client computes a follower's shard from this count, and must not
        // end up on a pool's shard.
        shards: broker.layout().ordinary_shards(),
        incarnation: broker.incarnation,
        rack: broker.rack.to_string(),
    };
    Brokers { me: view.me(), places: view.state().brokers().take(BROKERS_MAX).map(place).collect() }
}

fn replica_places(view: &View, topic: &Topic) -> Vec<ReplicaPlace> {
    let lanes: BTreeSet<LaneId> = topic.partitions().map(|(_, link)| link.lane).collect();
    let lanes = lanes.into_iter().filter_map(|lane| view.lane(lane));
    let replicas = lanes.flat_map(|lane| {
        let place = |at: &corelog_controller::LaneReplica| ReplicaPlace {
            lane: lane.id,
            broker: at.broker,
            shard: view.shard_on(lane.id, at.broker),
        };
        lane.replicas.iter().map(place)
    });
    replicas.take(REPLICA_PLACES_MAX).collect()
}

#[cfg(test)]
mod tests {
    use corelog_base::io::disk::DirectoryId;
    use corelog_controller::boot::boot_command;
    use corelog_controller::{BrokerRecord, Command, LaneReplica, State, TopicSettings};
    use corelog_protocol::ids::{Incarnation, Position};

    use super::*;

    fn topic_of(state: &mut State, partitions: u32) {
        let settings = TopicSettings {
            partitions,
            retention_ms: Some(5),
            retention_bytes: None,
            cleanup: Default::default(),
        };
        let command = state.topic_create("a", settings).expect("a new name");
        state.apply(&command);
    }

    fn described(state: &State, me: u32) -> TopicInfo {
        let view = View::new(BrokerId(me), state.clone(), 0, vec![]);
        let topic = view.topic("a").unwrap();
        let told = topic_info(&view, topic, ShardLayout::plain(2), |lane| {
            (lane == LaneId(1)).then_some(Epoch(9))
        });
        assert!(topic_info_bytes_max(&view, topic) > 320);
        told
    }

    #[test]
    fn single_broker_describes_partitions_by_its_own_shards() {
        let mut state = State::default();
        let replica = LaneReplica { broker: BrokerId(1), directory: DirectoryId(0) };
        state.apply(&Command::Boot { lanes: vec![[replica].into(); 4] });
        topic_of(&mut state, 4);
        let told = described(&state, 1);
        assert_eq!((told.brokers.clone(), told.replica_places.len()), (Brokers::default(), 0));
        assert_eq!(told.settings.replicas, 1);
        let mut places: Vec<_> = told
            .places
            .iter()
            .map(|place| (place.lane.0, place.broker.0, place.shard.0, place.epoch.0))
            .collect();
        places.sort_unstable();
        assert_eq!(places, [(1, 0, 0, 9), (2, 0, 1, 0), (3, 0, 0, 0), (4, 0, 1, 0)]);
    }

    #[test]
    fn clustered_broker_describes_leaders_by_their_own_shard_count() {
        let mut state = State::default();
        for id in 1..=3 {
            let record = BrokerRecord {
                id: BrokerId(id),
                incarnation: Incarnation(10 + u64::from(id)),
                life: 1,
                address: ([127, 0, 0, id as u8], 7421).into(),
                rack: "".into(),
                kafka: None,
                shards: id as u16,
                age: 0,
                directories: [Default::default()].into(),
                cluster_version: 1,
                options: Default::default(),
            };
            state.apply(&Command::BrokerRegister { record });
        }
        let boot = boot_command(&state.brokers().collect::<Vec<_>>(), 1, 3);
        state.apply(&boot);
        topic_of(&mut state, 6);
        let before = described(&state, 2);
        assert_eq!(before.brokers.me, BrokerId(2));
        let addresses: Vec<String> =
            before.brokers.places.iter().map(|at| at.address.to_string()).collect();
        assert_eq!(addresses, ["127.0.0.1:7421", "127.0.0.2:7421", "127.0.0.3:7421"]);
        assert!(before.places.iter().all(|place| place.broker == BrokerId(0)), "nobody leads yet");
        assert!(before.places.iter().all(|place| place.epoch == Epoch(1)));
        assert_eq!((before.settings.replicas, before.replica_places.len()), (3, 18));
        let mut first = before.replicas_of(LaneId(6));
        assert_eq!(first.next(), Some(BrokerId(3)), "the preferred leader");

        let (lane, epoch, position) = (LaneId(6), Epoch(2), Position::default());
        state.apply(&Command::LaneFence { lane, epoch });
        state.apply(&Command::LaneLeader { lane, epoch, broker: BrokerId(2), position });
        let after = described(&state, 3);
        let place = after.places.iter().find(|place| place.lane == lane).unwrap();
        // The leader has two shards, and lane 6 is on the second one.
        assert_eq!((place.broker, place.shard, place.epoch), (BrokerId(2), ShardId(1), epoch));
    }
}
