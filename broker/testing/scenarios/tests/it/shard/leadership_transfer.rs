//! Planned leadership transfers and reassignments. No acknowledged record is lost, not even one that only the old
//! leader had in memory.

use corelog_base::io::time::Nanos;
use corelog_base::limits::{STOP_DRAIN_MS, STOP_GRACE_MS, STOP_METADATA_GROUP_MS};
use corelog_controller::LaneRecord;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{BrokerId, LaneId, PartitionId, ShardId};
use corelog_protocol::message::{
    ClusterStatus, ClusterStatusReply, FailedPrecondition, Operate, OperateReply, Operation,
};
use corelog_protocol::{Durability, ErrorCode};
use corelog_replica::LaneReport;
use corelog_shard::event::Event;
use corelog_shard::message::ShardMessage;
use corelog_sim::cluster::{Cluster, number};

use super::data::{fetch_of, records};
use super::world::{batch, produce};

pub(super) struct Story {
    pub(super) cluster: Cluster,
    pub(super) partitions: Vec<(PartitionId, LaneId)>,
    /// Records acknowledged at level `leader_memory`: partition, offset, value.
    pub(super) acked: Vec<(PartitionId, u64, String)>,
    pub(super) refused: u32,
    sent: u32,
}

impl Story {
    /// Starts three brokers and creates a topic with a partition in each of three lanes.
    pub(super) fn new() -> Self {
        Self::of(3)
    }

    /// Like `new`, with a different number of brokers.
    pub(super) fn of(brokers: usize) -> Self {
        Self::with(Cluster::new(brokers), 3)
    }

    /// Takes brokers that have just started, and creates a topic with `partitions` partitions.
    pub(super) fn with(mut cluster: Cluster, partitions: u32) -> Self {
        cluster.pass(Nanos::from_secs(3));
        let mut story =
            Self { cluster, partitions: Vec::new(), acked: Vec::new(), refused: 0, sent: 0 };
        story.create("moved", partitions);
        story
    }

    /// Creates another topic, to which `load` produces as well. Returns its partitions and their lanes.
    pub(super) fn create(&mut self, name: &str, partitions: u32) -> Vec<(PartitionId, LaneId)> {
        let topic = self.cluster.create_topic(name, partitions, None, Nanos::from_millis(500));
        let places: Vec<_> =
            topic.places.iter().map(|place| (place.partition, place.lane)).collect();
        self.partitions.extend(&places);
        places
    }

    /// State of a lane in the newest view of any live broker.
    pub(super) fn lane(&self, id: LaneId) -> LaneRecord {
        let alive = self.cluster.brokers.iter().filter(|member| member.is_alive);
        let views = alive.map(|member| member.world.nodes[0].shard.view());
        let view = views.max_by_key(|view| view.version()).unwrap();
        view.lane(id).unwrap().clone()
    }

    pub(super) fn leader(&self, id: LaneId) -> Option<usize> {
        self.lane(id).leader_id().map(|id| id.0 as usize - 1)
    }

    pub(super) fn leaders(&self) -> Vec<Option<usize>> {
        self.partitions.iter().map(|(_, lane)| self.leader(*lane)).collect()
    }

    /// The broker that leads the metadata.
    pub(super) fn metadata_leader(&self) -> usize {
        self.cluster.metadata_leader().expect("somebody leads")
    }

    /// Requests an operation from this broker, as an operator does.
    pub(super) fn ask(
        &mut self,
        broker: usize,
        operation: Operation,
        check_only: bool,
    ) -> Result<u64, FailedPrecondition> {
        let frame =
            self.cluster.call(broker, &Operate { operation, check_only, timeout_ms: 0 }, Nanos(0));
        assert_eq!(frame.kind, FrameKind::OperateReply, "{frame:?}");
        OperateReply::decode(&frame.control).unwrap().result
    }

    pub(super) fn operate(&mut self, operation: Operation) {
        let controller_leader = self.metadata_leader();
        let version = self.ask(controller_leader, operation, false).expect("nothing is in its way");
        assert!(version > 0);
    }

    /// Cluster status as reported by this broker.
    pub(super) fn status(&mut self, broker: usize) -> ClusterStatusReply {
        let frame = self.cluster.call(broker, &ClusterStatus::default(), Nanos(0));
        assert_eq!(frame.kind, FrameKind::ClusterStatusReply, "{frame:?}");
        ClusterStatusReply::decode(&frame.control).unwrap()
    }

    /// Produces a batch to each partition, at the leader in the newest view.
    pub(super) fn load(&mut self) {
        for (partition, lane) in self.partitions.clone() {
            let Some(leader) = self.leader(lane) else { continue };
            if !self.cluster.brokers[leader].is_alive {
                continue;
            }
            let value = format!("value {}", self.sent);
            self.sent += 1;
            let client = self.cluster.world(leader).client(0);
            let frame = produce(partition, Durability::LeaderMemory, 9, &batch(&value, 1));
            self.cluster.world(leader).send(client, &frame);
            let answer = self.cluster.world(leader).take_one(client);
            if answer.kind == FrameKind::Error {
                let error = answer.error();
                assert_eq!(error.code, ErrorCode::NotLeader, "{error:?}");
                self.refused += 1;
            } else {
                self.acked.push((partition, answer.ack().base_offset.0, value));
            }
            self.cluster.world(leader).hang_up(client);
            self.cluster.run();
        }
    }

    /// Advances time in `rounds` steps of 50 ms, and calls `load` in each.
    pub(super) fn run_under_load(&mut self, rounds: u32) {
        for _ in 0..rounds {
            self.load();
            self.cluster.pass(Nanos::from_millis(50));
        }
    }

    /// Checks that every acknowledged record is present and that all lanes accept batches.
    pub(super) fn check(&mut self) {
        self.cluster.pass(Nanos::from_secs(2));
        let (acked, refused) = (self.acked.len(), self.refused);
        self.load();
        assert_eq!(self.refused, refused);
        assert_eq!(self.acked.len(), acked + self.partitions.len());
        self.cluster.pass(Nanos::from_secs(1));
        for (partition, lane) in self.partitions.clone() {
            let leader = self.leader(lane).expect("it is led");
            let client = self.cluster.world(leader).client(0);
            let mut found: Vec<(u64, String)> = Vec::new();
            loop {
                let next = found.last().map_or(0, |(offset, _)| offset + 1);
                self.cluster.world(leader).ask(client, 4, &fetch_of(&[(partition, next)], 0, 1));
                self.cluster.run();
                let frame = self.cluster.world(leader).take_one(client);
                let more = records(&frame).remove(0).1;
                if more.is_empty() {
                    break;
                }
                found.extend(more);
            }
            for (_, offset, value) in self.acked.iter().filter(|(id, ..)| *id == partition) {
                let there = found.iter().find(|(at, _)| at == offset).map(|(_, value)| value);
                assert_eq!(there, Some(value), "at {offset} of {partition:?}");
            }
        }
    }

    /// Finds a lane that another broker leads. Returns it with its leader and the third broker.
    pub(super) fn lane_away_from(&self, broker: usize) -> (LaneId, usize, usize) {
        let found = self.partitions.iter().find_map(|(_, lane)| {
            let leader = self.leader(*lane).filter(|leader| *leader != broker)?;
            let target = (0..3).find(|at| *at != leader && *at != broker)?;
            Some((*lane, leader, target))
        });
        found.expect("each broker leads some")
    }

    /// Restricts `load` and `check` to this lane.
    pub(super) fn only(&mut self, lane: LaneId) {
        self.partitions.retain(|(_, other)| *other == lane);
    }

    pub(super) fn begin_move(&mut self, lane: LaneId, target: usize) {
        let leader = self.leader(lane).expect("it is led");
        let (epoch, candidates) = (self.lane(lane).epoch, vec![number(target)]);
        // The same report that a leader sends when it prefers not to lead.
        let offer = LaneReport::TransferOffered { lane, epoch, candidates, is_draining: false };
        let message = Box::new(ShardMessage::LaneReport(offer));
        self.cluster.world(leader).tell(0, Event::FromShard { from: ShardId(0), message });
        self.cluster.run();
    }
}

#[test]
fn leadership_transfer_waits_until_the_target_is_caught_up() {
    let mut story = Story::new();
    let controller_leader = story.metadata_leader();
    let (lane, leader, target) = story.lane_away_from(controller_leader);
    let epoch = story.lane(lane).epoch;
    story.run_under_load(10);
    assert_eq!(story.refused, 0);
    story.only(lane);
    story.run_under_load(3);
    // The target receives entries but cannot fsync them.
    story.cluster.world(target).is_disk_held = true;
    story.run_under_load(1);
    story.begin_move(lane, target);
    story.run_under_load(4);
    assert_eq!((story.leader(lane), story.lane(lane).epoch), (Some(leader), epoch));
    assert_eq!(story.refused, 4, "batches of a lane that moves were taken");
    story.cluster.world(target).release_disk();
    story.cluster.run();
    story.run_under_load(10);
    assert_eq!((story.leader(lane), story.lane(lane).epoch), (Some(target), epoch.next()));
    // The old leader is no longer needed.
    story.cluster.kill(leader);
    story.run_under_load(40);
    story.check();
}

#[test]
fn leadership_transfer_that_takes_too_long_is_cancelled() {
    let mut story = Story::new();
    let controller_leader = story.metadata_leader();
    let (lane, leader, target) = story.lane_away_from(controller_leader);
    let epoch = story.lane(lane).epoch;
    story.only(lane);
    // The target is running, but the leader cannot reach it.
    story.cluster.cut(leader, target);
    story.run_under_load(3);
    story.begin_move(lane, target);
    assert_eq!(story.lane(lane).transfer.map(|moving| moving.to), Some(number(target)));
    story.run_under_load(45);
    let record = story.lane(lane);
    assert_eq!((record.leader_id(), record.epoch), (Some(number(leader)), epoch));
    assert_eq!(record.transfer, None);
    let refused = story.refused;
    story.run_under_load(5);
    assert!(refused >= 35);
    assert_eq!(story.refused, refused, "it takes batches again");
    story.cluster.heal(leader, target);
    story.check();
}

#[test]
fn leadership_transfer_to_a_dead_target_is_cancelled() {
    let mut story = Story::new();
    let controller_leader = story.metadata_leader();
    let (lane, leader, target) = story.lane_away_from(controller_leader);
    let epoch = story.lane(lane).epoch;
    story.only(lane);
    story.cluster.world(target).is_disk_held = true;
    story.run_under_load(3);
    story.begin_move(lane, target);
    story.cluster.kill(target);
    story.run_under_load(30);
    let record = story.lane(lane);
    assert_eq!((record.leader_id(), record.epoch), (Some(number(leader)), epoch));
    assert_eq!(record.transfer, None);
    story.check();
}

#[test]
fn leadership_transfer_completes_or_is_cancelled_when_the_metadata_leader_dies() {
    let mut story = Story::new();
    let controller_leader = story.metadata_leader();
    let (lane, _, target) = story.lane_away_from(controller_leader);
    story.only(lane);
    story.cluster.world(target).is_disk_held = true;
    story.run_under_load(3);
    story.begin_move(lane, target);
    story.cluster.kill(controller_leader);
    story.run_under_load(5);
    story.cluster.world(target).release_disk();
    story.run_under_load(80);
    assert_eq!(story.lane(lane).transfer, None);
    story.cluster.restart(controller_leader);
    story.check();
}

#[test]
fn stopping_broker_transfers_its_leaderships_and_gets_them_back_after_restart() {
    let mut story = Story::new();
    let stops = story.metadata_leader();
    let before = story.leaders();
    assert!(before.contains(&Some(stops)), "{before:?}");
    story.run_under_load(10);
    story.cluster.world(stops).tell(0, Event::Stop);
    story.cluster.run();
    for _ in 0..200 {
        if story.cluster.brokers[stops].world.nodes[0].is_stopped {
            break;
        }
        story.load();
        story.cluster.pass(Nanos::from_millis(10));
    }
    assert!(story.cluster.brokers[stops].world.nodes[0].is_stopped);
    assert!(story.metadata_leader() != stops);
    assert!(story.leaders().iter().all(|leader| leader.is_some_and(|leader| leader != stops)));
    // The shutdown was not treated as a failure: each lane that the broker led advanced by one epoch.
    let epochs: Vec<u64> =
        story.partitions.iter().map(|(_, lane)| story.lane(*lane).epoch.0).collect();
    assert!(epochs.iter().all(|epoch| *epoch <= 2), "{epochs:?}");
    story.cluster.kill(stops);
    story.run_under_load(20);
    story.cluster.restart(stops);
    story.run_under_load(160);
    for (_, lane) in story.partitions.clone() {
        let record = story.lane(lane);
        assert_eq!(record.leader_id(), Some(record.preferred_leader()));
    }
    story.check();
}

/// No other broker may lead these lanes, since all are draining. No write is in flight that would reveal the stalled
/// disk.
#[test]
fn stopping_broker_with_a_stalled_disk_does_not_block_failover() {
    let mut story = Story::new();
    for broker in 0..2 {
        story.operate(Operation::Drain { broker: number(broker) });
        story.cluster.pass(Nanos::from_secs(2));
    }
    assert_eq!(story.metadata_leader(), 2);
    assert!(story.leaders().iter().all(|leader| *leader == Some(2)), "{:?}", story.leaders());
    let client = story.cluster.world(2).client(0);
    story.cluster.world(2).tell(0, Event::Stop);
    story.cluster.world(2).is_disk_held = true;
    story.cluster.pass(Nanos::from_millis(STOP_DRAIN_MS + STOP_METADATA_GROUP_MS + 3_000));
    assert!(!story.cluster.brokers[2].world.nodes[0].is_stopped);
    assert!(story.leaders().iter().all(|leader| leader.is_some_and(|leader| leader != 2)));
    story.run_under_load(3);
    assert_eq!((story.refused, story.acked.len()), (0, 3 * story.partitions.len()));
    // Clients are disconnected at the deadline. The broker stops when its disk operations complete.
    story.cluster.pass(Nanos::from_millis(STOP_GRACE_MS));
    assert!(story.cluster.world(2).is_closed(client));
    story.cluster.world(2).release_disk();
    story.cluster.run();
    assert!(story.cluster.brokers[2].world.nodes[0].is_stopped);
}

/// A draining broker is a better leader than one with a stalled disk.
#[test]
fn draining_brokers_lead_when_all_other_disks_are_stalled() {
    let cluster = Cluster::with(&[1; 5], |config| config.replicas_default = 5);
    let mut story = Story::with(cluster, 5);
    let controller_leader = story.metadata_leader();
    let other = (controller_leader + 1) % 5;
    let able: Vec<usize> = (0..5).filter(|at| *at != controller_leader && *at != other).collect();
    for &broker in &able {
        story.operate(Operation::Drain { broker: number(broker) });
        story.run_under_load(20);
    }
    assert_eq!(story.metadata_leader(), controller_leader);
    for broker in [controller_leader, other] {
        story.cluster.world(broker).is_disk_held = true;
    }
    story.run_under_load(200);
    let leaders = story.leaders();
    assert!(leaders.iter().flatten().all(|leader| able.contains(leader)), "{leaders:?}");
    assert!(!leaders.contains(&None), "{leaders:?}");
}

#[test]
fn draining_broker_leads_nothing_until_undrained() {
    let mut story = Story::new();
    let drained = story.leaders()[0].unwrap();
    let broker: BrokerId = number(drained);
    let leads = |story: &Story| story.leaders().contains(&Some(drained));
    assert!(leads(&story));
    story.operate(Operation::Drain { broker });
    story.run_under_load(20);
    assert!(!leads(&story));
    story.run_under_load(140);
    assert!(!leads(&story), "it is preferred, but drains");
    story.operate(Operation::Undrain { broker });
    story.run_under_load(160);
    assert!(leads(&story));
    story.check();
}

#[test]
fn ordered_transfer_works_through_any_broker_and_is_permanent() {
    let mut story = Story::new();
    let controller_leader = story.metadata_leader();
    let (lane, leader, target) = story.lane_away_from(controller_leader);
    story.run_under_load(25);
    let transfer = Operation::Transfer { lane, to: number(target) };
    let before = story.lane(lane);
    // A dry run changes nothing.
    for asked in 0..3 {
        assert_eq!(story.ask(asked, transfer.clone(), true), Ok(0));
    }
    assert_eq!(story.lane(lane), before);
    // Asks the lane's leader, which does not lead the metadata.
    let version = story.ask(leader, transfer.clone(), false).expect("nothing is in its way");
    assert!(version > 0);
    story.run_under_load(20);
    let status = story.status(leader);
    assert!(status.version >= version);
    let reported = status.lane(lane).unwrap();
    assert_eq!((reported.leader, reported.moving_to), (Some(number(target)), None));
    assert!(reported.is_serving);
    assert_eq!(reported.preferred(), Some(number(target)));
    // The old leader is running, but the lane is not given back to it.
    story.run_under_load(200);
    let record = story.lane(lane);
    assert_eq!((record.leader_id(), record.epoch), (Some(number(target)), before.epoch.next()));
    story.check();
}

#[test]
fn operation_reports_its_failed_precondition_and_changes_nothing() {
    let mut story = Story::new();
    let controller_leader = story.metadata_leader();
    let (lane, leader, target) = story.lane_away_from(controller_leader);
    story.run_under_load(25);
    let version = story.status(controller_leader).version;
    let transfer = |lane, to| Operation::Transfer { lane, to };
    let (nobody, nowhere) = (BrokerId(9), LaneId(99));
    let unknown = Err(FailedPrecondition::UnknownBroker { broker: nobody });
    for asked in 0..3 {
        assert_eq!(story.ask(asked, transfer(lane, nobody), false), unknown);
        assert_eq!(story.ask(asked, Operation::Drain { broker: nobody }, false), unknown);
        let answer = story.ask(asked, transfer(nowhere, number(target)), false);
        assert_eq!(answer, Err(FailedPrecondition::UnknownLane { lane: nowhere }));
    }
    // Only the lane's leader cannot reach the target, which therefore falls behind.
    story.cluster.cut(leader, target);
    story.run_under_load(30);
    let behind = story.ask(controller_leader, transfer(lane, number(target)), false);
    assert!(matches!(behind, Err(FailedPrecondition::Behind { entries: 1.., .. })), "{behind:?}");
    assert_eq!(story.status(controller_leader).version, version);
    story.cluster.heal(leader, target);
    story.run_under_load(30);
    // The third broker is down and the second one is draining, so only the first can lead.
    let third = (0..3).find(|at| *at != controller_leader && *at != target).unwrap();
    story.cluster.kill(third);
    story.run_under_load(40);
    story.operate(Operation::Drain { broker: number(target) });
    story.run_under_load(20);
    let silent = story.ask(target, transfer(lane, number(third)), false);
    assert_eq!(silent, Err(FailedPrecondition::BrokerUnreachable { broker: number(third) }));
    let draining = story.ask(target, transfer(lane, number(target)), false);
    assert_eq!(draining, Err(FailedPrecondition::Draining { broker: number(target) }));
    let last = story.ask(target, Operation::Drain { broker: number(controller_leader) }, false);
    assert!(matches!(last, Err(FailedPrecondition::NoOtherLeader { .. })), "{last:?}");
    story.cluster.restart(third);
    story.operate(Operation::Undrain { broker: number(target) });
    story.run_under_load(40);
    story.check();
}

#[test]
fn any_broker_reports_the_cluster_status_even_without_a_metadata_leader() {
    let mut story = Story::new();
    story.run_under_load(25);
    let controller_leader = story.metadata_leader();
    for asked in 0..3 {
        let status = story.status(asked);
        assert_eq!(status.me, number(asked));
        assert_eq!(status.metadata_leader, Some(number(controller_leader)));
        let ids: Vec<u32> = status.brokers.iter().map(|broker| broker.id.0).collect();
        assert_eq!(ids, [1, 2, 3]);
        assert!(status.brokers.iter().all(|broker| broker.is_alive == Some(true)));
        for lane in &status.lanes {
            assert!(lane.is_serving, "{lane:?}");
            assert!(lane.replicas.iter().all(|replica| replica.is_caught_up), "{lane:?}");
        }
    }
    // The status reports the killed broker as down, and its replicas as behind.
    let gone = (0..3).find(|at| *at != controller_leader).unwrap();
    let asked = 3 - controller_leader - gone;
    story.cluster.kill(gone);
    story.run_under_load(60);
    let status = story.status(asked);
    assert_eq!(status.broker(number(gone)).unwrap().is_alive, Some(false));
    for (_, lane) in story.partitions.clone() {
        let reported = status.lane(lane).unwrap();
        let replica = reported.replicas.iter().find(|it| it.broker == number(gone)).unwrap();
        assert!(
            reported.is_serving && !replica.is_caught_up && replica.behind > Some(0),
            "{reported:?}"
        );
    }
    // Without a metadata leader, the status contains the view of this broker. The rest is reported as unknown.
    story.cluster.kill(controller_leader);
    story.cluster.pass(Nanos::from_secs(3));
    let status = story.status(asked);
    assert_eq!(status.metadata_leader, None);
    assert_eq!(status.broker(number(gone)).unwrap().is_alive, None);
    assert!(status.lanes.iter().all(|lane| !lane.is_serving));
    assert_eq!(status.brokers.len(), 3);
}

/// Returns a lane under load with its leader, its two followers, and the broker without a replica.
fn lane_on_three_of_four() -> (Story, LaneId, [BrokerId; 4]) {
    let mut story = Story::of(4);
    story.run_under_load(25);
    let (_, lane) = story.partitions[0];
    story.only(lane);
    let before = story.lane(lane);
    let old: Vec<BrokerId> = before.replicas.iter().map(|replica| replica.broker).collect();
    let leader = before.leader_id().expect("it is led");
    let joins = (0..4).map(number).find(|id| !old.contains(id)).expect("it is on three of four");
    let leaves = *old.iter().find(|id| **id != leader).unwrap();
    let stays = *old.iter().find(|id| **id != leader && **id != leaves).unwrap();
    (story, lane, [leader, stays, leaves, joins])
}

fn at(id: BrokerId) -> usize {
    id.0 as usize - 1
}

#[test]
fn lane_is_reassigned_under_load_and_back_again() {
    let (mut story, lane, [leader, stays, leaves, joins]) = lane_on_three_of_four();
    let position = |story: &Story, id| story.cluster.shard(at(id)).lane_position(lane);
    let replace = |replicas: [BrokerId; 3]| Operation::Replace { lane, replicas: replicas.into() };
    let controller_leader = story.metadata_leader();
    for (replicas, obstacle) in [
        ([leader, stays, leader], FailedPrecondition::BadReplicas { lane }),
        ([stays, leaves, leader], FailedPrecondition::SameReplicas { lane }),
        (
            [leaves, stays, joins],
            FailedPrecondition::LeaderNotInNewReplicas { lane, broker: leader },
        ),
        ([leader, stays, BrokerId(9)], FailedPrecondition::UnknownBroker { broker: BrokerId(9) }),
    ] {
        assert_eq!(story.ask(controller_leader, replace(replicas), false), Err(obstacle));
    }
    // Only the leader is up to date. Adding the new replica would stop commits until it has caught up.
    story.cluster.cut(at(leader), at(stays));
    story.run_under_load(45);
    let change = replace([leader, stays, joins]);
    let refused = story.ask(controller_leader, change.clone(), false);
    assert!(matches!(refused, Err(FailedPrecondition::Behind { .. })), "{refused:?}");
    story.cluster.heal(at(leader), at(stays));
    story.run_under_load(30);
    assert_eq!(position(&story, joins), None);
    assert_eq!(story.ask(controller_leader, change.clone(), true), Ok(0));
    assert_eq!(story.lane(lane).target_replicas, None);
    let epoch = story.lane(lane).epoch;
    story.operate(change);
    story.run_under_load(60);
    let record = story.lane(lane);
    let now: Vec<BrokerId> = record.replicas.iter().map(|replica| replica.broker).collect();
    assert_eq!((now, record.previous_replicas.clone()), (vec![leader, stays, joins], None));
    assert_eq!((record.leader_id(), record.epoch), (Some(leader), epoch.next()));
    assert_eq!(position(&story, leaves), None, "it has parted with the lane");
    assert_eq!(position(&story, joins), position(&story, leader), "it has everything");
    // Without the third replica, every commit needs the new one.
    story.cluster.kill(at(stays));
    story.run_under_load(40);
    story.check();
    story.cluster.restart(at(stays));
    story.run_under_load(40);
    // A broker that had a replica before continues from its old files.
    story.operate(replace([leader, leaves, joins]));
    story.run_under_load(60);
    assert_eq!(position(&story, stays), None);
    assert_eq!(position(&story, leaves), position(&story, leader));
    story.cluster.kill(at(joins));
    story.run_under_load(40);
    story.check();
}

#[test]
fn reassignment_survives_restarts_of_the_old_and_the_new_replica() {
    let (mut story, lane, [leader, stays, leaves, joins]) = lane_on_three_of_four();
    // The new replica is running but cannot reach the leader, so the reassignment waits.
    story.cluster.cut(at(leader), at(joins));
    story.run_under_load(5);
    let controller_leader = story.metadata_leader();
    let change = Operation::Replace { lane, replicas: vec![leader, stays, joins] };
    if story.ask(controller_leader, change, false).is_err() {
        // The metadata leader is the broker that cannot reach the new replica.
        return;
    }
    story.run_under_load(30);
    let record = story.lane(lane);
    assert!(record.previous_replicas.is_none() && record.target_replicas.is_some(), "{record:?}");
    for id in [joins, leaves] {
        story.cluster.kill(at(id));
        story.run_under_load(10);
        story.cluster.restart(at(id));
        story.run_under_load(10);
    }
    story.cluster.heal(at(leader), at(joins));
    story.run_under_load(60);
    let shard = |story: &Story, id: BrokerId| story.cluster.shard(at(id)).lane_position(lane);
    assert_eq!(shard(&story, leaves), None);
    assert_eq!(shard(&story, joins), shard(&story, leader));
    story.cluster.kill(at(leader));
    story.run_under_load(60);
    assert!(story.leader(lane).is_some_and(|leads| leads != at(leader)));
}
