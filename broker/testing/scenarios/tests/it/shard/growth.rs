//! Tests replication factor changes, moves between disks, and a cluster of the maximum size.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use corelog::cluster::{
    NoPlan, Standing, plan_balance, plan_move_of_only_copy, plan_removal, plan_replicas, standing,
};
use corelog_base::io::disk::DirectoryId;
use corelog_base::io::time::Nanos;
use corelog_base::limits::BROKERS_MAX;
use corelog_controller::state::Resource;
use corelog_protocol::ids::LaneId;
use corelog_protocol::message::{
    ClusterStatus, ClusterStatusReply, FailedPrecondition, FetchReply, Operation,
};
use corelog_protocol::{Durability, ErrorCode};
use corelog_shard::ShardConfig;
use corelog_sim::cluster::{Cluster, number};

use super::data::{fetch_of, records};
use super::leadership_transfer::Story;
use super::world::{batch, produce};

impl Story {
    /// Three brokers with single-replica lanes.
    fn with_single_copies() -> Self {
        Self::with(Cluster::with(&[1; 3], |config| config.replicas_default = 1), 3)
    }

    /// Starts growing a lane to three replicas, and kills its only broker before that broker has reopened the log.
    fn kill_in_reassignment(&mut self, lane: LaneId, only: usize) {
        self.cluster.world(only).held_lane = Some(lane);
        self.cluster.world(only).is_disk_held = true;
        self.operate(Operation::Replace {
            lane,
            replicas: (0..3).map(|step| number((only + step) % 3)).collect(),
        });
        self.cluster.kill(only);
        self.cluster.world(only).is_disk_held = false;
    }

    /// All pages of the controller's status.
    fn whole_status(&mut self) -> ClusterStatusReply {
        let controller = self.metadata_leader();
        let mut status = self.status(controller);
        while let Some(last) = status.lanes.last().filter(|_| status.has_more_lanes) {
            let frame =
                self.cluster.call(controller, &ClusterStatus { lanes_after: last.lane }, Nanos(0));
            let page = ClusterStatusReply::decode(&frame.control).unwrap();
            status.has_more_lanes = page.has_more_lanes;
            status.lanes.extend(page.lanes);
        }
        status
    }

    /// Executes a plan as the client does. Returns the number of operations started.
    fn carry_out(
        &mut self,
        plan: impl Fn(&ClusterStatusReply) -> Result<Vec<Operation>, NoPlan>,
    ) -> usize {
        let mut begun = 0;
        for _ in 0..2_000 {
            let status = self.whole_status();
            match plan(&status).as_deref() {
                Ok([]) | Err(NoPlan::UnknownBroker { .. }) => return begun,
                Ok([step, ..])
                    if !matches!(standing(step, &status), Standing::InProgress { .. }) =>
                {
                    begun +=
                        usize::from(self.ask(self.metadata_leader(), step.clone(), false).is_ok());
                }
                Ok(_) => {}
                Err(reason) => assert!(reason.is_temporary(), "{reason}"),
            }
            self.cluster.said.clear();
            self.cluster.pass(Nanos::from_millis(100));
        }
        panic!("the plan does not end: {:?}", plan(&self.whole_status()));
    }
}

#[test]
fn lane_has_one_copy_again_if_its_broker_dies_while_the_others_catch_up() {
    let mut story = Story::with_single_copies();
    let lane = story.partitions[0].1;
    let only = story.leader(lane).unwrap();
    story.only(lane);
    story.run_under_load(10);
    let others = [1, 2].map(|step| (only + step) % 3);
    others.iter().for_each(|other| story.cluster.world(*other).held_lane = Some(lane));
    others.iter().for_each(|other| story.cluster.world(*other).is_disk_held = true);
    story.operate(Operation::Replace {
        lane,
        replicas: [only, others[0], others[1]].map(number).into(),
    });
    story.run_under_load(20);
    assert!(story.lane(lane).is_leaving_one_replica());
    story.cluster.kill(only);
    others.iter().for_each(|other| story.cluster.world(*other).release_disk());
    story.cluster.pass(Nanos::from_secs(5));
    assert_eq!(story.leader(lane), Some(only), "an incomplete copy must not lead");
    story.cluster.restart(only);
    story.check();
    story.carry_out(|status| plan_replicas(status, 3));
    story.cluster.kill(only);
    story.check();
}

#[test]
fn only_copy_with_a_corrupt_entry_is_not_truncated_by_a_reassignment() {
    let mut story = Story::with_single_copies();
    let (partition, lane) = story.partitions[0];
    let only = story.leader(lane).unwrap();
    story.only(lane);
    // The first records get a write group of their own.
    story.run_under_load(5);
    story.cluster.pass(Nanos::from_secs(2));
    story.run_under_load(5);
    story.kill_in_reassignment(lane, only);
    let segment =
        story.cluster.world(only).file_mut(&format!("lanes/{lane}/{:020}.seg", 0)).unwrap();
    let has_it = |block: &&mut [u8]| block.windows(7).any(|bytes| bytes == b"value 3");
    segment.chunks_mut(4096).find(has_it).unwrap().fill(0x55);
    story.cluster.restart(only);
    story.cluster.pass(Nanos::from_secs(10));
    let frame = story.cluster.call(only, &fetch_of(&[(partition, 9)], 0, 1), Nanos::from_secs(1));
    let (_, found) = records(&frame).remove(0);
    let is_kept = found.iter().any(|(offset, value)| *offset == 9 && value.starts_with("value 9"));
    assert!(is_kept, "the record behind the corrupt one is gone");
}

/// The broker restarts without contact to the cluster, and with metadata from before a reassignment.
#[test]
fn restarted_broker_opens_no_lane_by_metadata_that_it_had_left_behind() {
    let mut story = Story::with_single_copies();
    let controller = story.metadata_leader();
    let (partition, lane) =
        *story.partitions.iter().find(|(_, lane)| story.leader(*lane) != Some(controller)).unwrap();
    let only = story.leader(lane).unwrap();
    story.kill_in_reassignment(lane, only);
    story.cluster.isolate(only);
    story.cluster.restart(only);
    let world = story.cluster.world(only);
    let client = world.client(0);
    world.send(client, &produce(partition, Durability::QuorumDurable, 9, &batch("late", 1)));
    world.pass(Nanos::from_millis(100));
    let is_acknowledged = world.take(client).iter().any(|frame| frame.offset().is_ok());
    assert!(!is_acknowledged);
}

#[test]
fn former_broker_of_an_only_copy_sends_readers_to_the_new_one() {
    let mut story = Story::with_single_copies();
    let (partition, lane) = story.partitions[0];
    let former = story.leader(lane).unwrap();
    story.run_under_load(3);
    story.carry_out(|status| plan_move_of_only_copy(status, lane, number((former + 1) % 3)));
    story.check();
    let frame = story.cluster.call(former, &fetch_of(&[(partition, 0)], 0, 1), Nanos(0));
    assert_eq!(
        FetchReply::decode(&frame.control).unwrap().partitions[0].error,
        Some(ErrorCode::NotLeader)
    );
}

#[test]
fn broker_that_is_left_alone_by_removals_serves_after_a_restart() {
    let mut story = Story::with_single_copies();
    story.run_under_load(3);
    for leaving in [2, 1] {
        story.carry_out(|status| plan_removal(status, number(leaving), &[]));
        story.cluster.pass(Nanos::from_secs(3));
    }
    (0..3).for_each(|broker| story.cluster.kill(broker));
    story.cluster.restart(0);
    story.cluster.pass(Nanos::from_secs(5));
    assert_eq!(story.cluster.metadata_leader(), Some(0));
}

#[test]
fn replica_on_a_missing_disk_is_given_up_only_while_another_one_leads() {
    // The brokers that start without their second disk.
    let without_disk = Rc::new(RefCell::new(Vec::new()));
    let listed = Rc::clone(&without_disk);
    let configure = move |config: &mut ShardConfig| {
        config.directories = 2;
        if listed.borrow().contains(&config.broker) {
            config.missing_directories = vec![DirectoryId(1)];
        }
    };
    let mut story = Story::with(Cluster::with(&[1; 3], configure), 3);
    let (_, lane) = story.partitions[0];
    for broker in (0..3).map(number) {
        if story.lane(lane).replica(broker).unwrap().directory != DirectoryId(1) {
            story.operate(Operation::MoveReplica { lane, broker, disk: 1 });
            story.cluster.pass(Nanos::from_secs(10));
        }
    }
    let rebuild = Operation::MoveReplica { lane, broker: number(0), disk: 0 };
    for (broker, expected) in [(0, Ok(())), (1, Err(FailedPrecondition::NoLeader { lane }))] {
        without_disk.borrow_mut().push(number(broker));
        story.cluster.kill(broker);
        story.cluster.restart(broker);
        story.cluster.pass(Nanos::from_secs(15));
        assert_eq!(story.ask(story.metadata_leader(), rebuild.clone(), true).map(drop), expected);
    }
}

#[test]
fn follower_on_another_disk_follows_again_within_a_second() {
    let mut story = Story::with(Cluster::with(&[1; 3], |config| config.directories = 2), 3);
    let (lane, _, follower) = story.lane_away_from(story.metadata_leader());
    story.run_under_load(3);
    let broker = number(follower);
    let disk = 1 - story.lane(lane).replica(broker).unwrap().directory.0;
    story.operate(Operation::MoveReplica { lane, broker, disk });
    while story.lane(lane).disk_move.is_some() {
        story.run_under_load(1);
    }
    story.run_under_load(20);
    let replica = *story.whole_status().lane(lane).unwrap().replica(broker).unwrap();
    assert_eq!((replica.files.disk, replica.is_caught_up), (disk, true));
    story.check();
}

#[test]
#[ignore = "takes minutes and gigabytes: .ci/long growth"]
fn largest_cluster_goes_through_a_failure_and_a_balance() {
    let mut cluster = Cluster::with(&[4; BROKERS_MAX], |config| {
        config.rack = format!("rack-{}", config.broker.0 % 3).into();
        (config.log.segment_bytes, config.has_small_metadata) = (512 << 10, false);
    });
    cluster.timer_slack = Nanos::from_millis(10);
    let mut story = Story::with(cluster, 480);
    // The maximum number of partitions for one account.
    let mut left = Resource::Partitions.ceiling(480) as u32 - 480;
    for number in 0..left.div_ceil(1_000) {
        story.cluster.create_topic(
            &format!("topic-{number}"),
            left.min(1_000),
            None,
            Nanos::from_millis(10),
        );
        left -= left.min(1_000);
        story.cluster.said.clear();
    }
    story.run_under_load(1);
    story.cluster.pass(Nanos::from_secs(1));
    let before = story.whole_status();
    assert_eq!((before.brokers.len(), before.lanes.len()), (60, 480));

    let failed = (story.metadata_leader() + 7) % BROKERS_MAX;
    let led: Vec<LaneId> = before.led_by(number(failed)).map(|lane| lane.lane).collect();
    story.cluster.kill(failed);
    story.cluster.pass(Nanos::from_secs(2));
    let mut taken_over = BTreeMap::new();
    for lane in &led {
        *taken_over.entry(number(story.leader(*lane).expect("a new leader")).0).or_insert(0) += 1;
    }
    println!("the {} lanes of broker {} are led by {taken_over:?}", led.len(), number(failed));
    assert!(
        !taken_over.contains_key(&number(failed).0) && taken_over.values().all(|count| *count <= 2)
    );

    let removal = story.carry_out(|status| plan_removal(status, number(failed), &[]));
    let joined = story.cluster.join(&[story.metadata_leader()]);
    story.cluster.pass(Nanos::from_secs(3));
    let balance = story.carry_out(plan_balance);
    let after = story.whole_status();
    let replicas = after.lanes.iter().filter(|lane| lane.replica(number(joined)).is_some()).count();
    println!(
        "{removal} steps have removed it, and {balance} have given a new broker {replicas} replicas"
    );
    assert!(replicas >= 5);
    story.check();
}
