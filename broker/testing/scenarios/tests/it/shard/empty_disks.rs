//! Brokers start with empty disks under ids that the cluster already knows. They either copy their data automatically,
//! or wait.

use std::cell::Cell;
use std::rc::Rc;

use corelog_base::io::time::Nanos;
use corelog_base::planted::{self, Bug};
use corelog_controller::admission::{AdmissionWait, FOUNDING_DELAY};
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::BrokerId;
use corelog_protocol::message::Operation;
use corelog_shard::ShardConfig;
use corelog_sim::cluster::{Backup, Cluster, address, number};

use super::leadership_transfer::Story;
use super::members::ids;

/// Longer than it takes to admit a broker and copy a few records.
const ADMISSION: Nanos = Nanos::from_secs(9);

impl Story {
    fn with_records(cluster: Cluster, partitions: u32) -> Self {
        let mut story = Self::with(cluster, partitions);
        story.run_under_load(5);
        story.cluster.pass(Nanos::from_secs(1));
        story
    }

    /// Kills the broker and restarts it with an empty disk. Returns the previous disk.
    fn empty_disk_of(&mut self, broker: usize) -> Backup {
        self.cluster.kill(broker);
        let former = self.cluster.back_up(broker);
        self.cluster.restart_wiped(broker);
        former
    }

    fn put_back(&mut self, broker: usize, disk: &Backup) {
        self.cluster.kill(broker);
        self.cluster.restart_with(broker, disk);
    }

    /// Whether the broker's metadata contains the registration of its current process.
    fn is_registered(&self, broker: usize) -> bool {
        let shard = self.cluster.shard(broker);
        shard.config().is_view_caught_up(shard.view())
    }

    /// The brokers that are waiting with empty disks, according to the health checks on broker `asked`.
    fn waiting(&self, asked: usize) -> Vec<(BrokerId, AdmissionWait)> {
        self.cluster.shard(asked).waiting_claims(self.cluster.now())
    }
}

#[test]
fn every_disk_is_replaced_in_turn_and_no_record_is_lost() {
    let mut story = Story::with_records(Cluster::with(&[1, 2, 1], |_| {}), 4);
    for broker in [0, 1, 2, 0] {
        story.empty_disk_of(broker);
        story.cluster.pass(ADMISSION);
        assert!(story.is_registered(broker), "broker {broker}");
    }

    // The disk that was replaced last is needed for every quorum.
    story.cluster.kill(1);
    story.cluster.pass(Nanos::from_secs(3));
    story.check();
}

#[test]
fn disk_of_a_drained_broker_is_replaced() {
    let mut story = Story::with_records(Cluster::new(3), 3);
    story.operate(Operation::Drain { broker: number(2) });
    story.cluster.pass(Nanos::from_secs(2));
    story.empty_disk_of(2);
    story.cluster.pass(ADMISSION);
    assert!(story.is_registered(2));
    assert!(story.cluster.shard(2).view().state().is_draining(number(2)));
    story.check();
}

#[test]
fn former_disk_returns_before_its_retirement() {
    let mut story = Story::with_records(Cluster::new(3), 3);
    let former = story.empty_disk_of(2);
    story.cluster.pass(Nanos::from_secs(3));
    assert_eq!(story.waiting(0), [(number(2), AdmissionWait::Pending)]);

    story.put_back(2, &former);
    story.cluster.pass(ADMISSION);
    assert!(story.is_registered(2));
    assert_eq!(story.waiting(0), []);
    story.check();
}

#[test]
fn retired_disk_is_rejected_although_its_successor_is_down() {
    let mut story = Story::with_records(Cluster::new(3), 3);
    let former = story.empty_disk_of(2);
    story.cluster.pass(ADMISSION);
    story.put_back(2, &former);
    story.cluster.pass(ADMISSION);
    assert_eq!(story.cluster.links_up(2, 0), 0);
}

/// Three brokers. The next process to join has the third broker's id, but a different address.
fn awaiting_a_twin() -> Story {
    let cluster = Cluster::with(&[1, 1, 1], |config| {
        if config.broker == number(3) {
            config.broker = number(2);
            config.cluster_brokers =
                [(0, 0), (1, 1), (2, 3)].map(|(id, at)| (number(id), Some(address(at)))).into();
        }
    });
    Story::with_records(cluster, 3)
}

/// Starts an empty disk under the id of the running broker 3, which is killed after `overlap`. Returns whether the
/// empty disk replaces it.
fn twin_takes_over(overlap: Nanos) -> bool {
    let mut story = awaiting_a_twin();
    let twin = story.cluster.join(&[0, 1]);
    story.cluster.pass(Nanos::from_secs(3));
    assert_eq!(story.waiting(0), [(number(2), AdmissionWait::FormerRuns)]);

    story.cluster.pass(overlap);
    assert!(story.is_registered(2) && !story.is_registered(twin));
    assert_eq!(story.cluster.links_up(2, 0), 2);

    story.cluster.kill(2);
    story.cluster.pass(ADMISSION);
    story.is_registered(twin)
}

#[test]
fn empty_disk_at_another_address_takes_over_once_the_former_broker_has_ended() {
    assert!(twin_takes_over(Nanos(0)));
}

#[test]
fn empty_disk_beside_a_running_broker_gives_up() {
    assert!(!twin_takes_over(Nanos::from_secs(17)));
}

/// Only the controller leader is cut off from broker 3 when its twin starts.
#[test]
fn empty_disk_waits_while_any_broker_reaches_the_former_one() {
    let mut story = awaiting_a_twin();
    story.cluster.kill(2);
    story.cluster.pass(Nanos::from_secs(2));
    story.cluster.restart(2);
    story.cluster.pass(Nanos::from_secs(2));

    let controller = story.metadata_leader();
    story.cluster.cut(controller, 2);
    story.cluster.reset(controller, 2);
    story.cluster.pass(Nanos::from_secs(7));
    let twin = story.cluster.join(&[0, 1]);
    story.cluster.pass(ADMISSION);
    assert!(!story.is_registered(twin));
}

/// Two of three brokers lose their disks.
#[test]
fn empty_majority_waits_and_does_not_start_afresh() {
    let mut story = Story::with_records(Cluster::new(3), 3);
    story.cluster.kill(0);
    let former = story.empty_disk_of(1);
    story.empty_disk_of(2);
    story.cluster.pass(ADMISSION);
    assert_eq!(story.cluster.metadata_leader(), None);

    story.cluster.restart(0);
    story.cluster.pass(ADMISSION);
    let waiting = [1, 2].map(|broker| (number(broker), AdmissionWait::NoMetadataQuorum));
    assert_eq!(story.waiting(0), waiting);
    assert_eq!(story.cluster.metadata_leader(), None);

    // One of the previous disks is enough for a quorum, and the other broker then copies its data. That disk must be
    // accepted, even though an empty one has been seen under the same id.
    story.cluster.cut(0, 2);
    story.put_back(1, &former);
    story.cluster.pass(Nanos::from_secs(12));
    assert_eq!(story.cluster.links_up(1, 0), 2);

    story.cluster.heal(0, 2);
    story.cluster.pass(Nanos::from_secs(5));
    assert!(story.is_registered(2));
    story.check();
}

#[test]
fn empty_founders_do_not_start_afresh_beside_a_broker_that_they_do_not_list() {
    // The unlisted broker may reach only one of the founders.
    for unreached in [0..0, 1..3] {
        let mut story = founded_with_delay(3);
        let unlisted = story.cluster.join(&[0]);
        story.cluster.pass(Nanos::from_secs(3));

        (0..3).for_each(|broker| story.cluster.kill(broker));
        unreached.for_each(|broker| story.cluster.cut(unlisted, broker));
        story.cluster.pass(Nanos::from_secs(3));
        (0..3).for_each(|broker| story.cluster.restart_wiped(broker));
        story.cluster.pass(ADMISSION);
        assert_eq!(story.cluster.metadata_leader(), None);
        assert!(story.waiting(unlisted).contains(&(number(0), AdmissionWait::NoMetadataQuorum)));
    }
}

/// A cluster whose brokers wait before founding it, as real brokers do.
fn founded_with_delay(brokers: usize) -> Story {
    let mut cluster =
        Cluster::with(&vec![1; brokers], |config| config.founding_delay = FOUNDING_DELAY);
    cluster.pass(FOUNDING_DELAY);
    Story::with_records(cluster, 3)
}

#[test]
fn empty_first_broker_that_lists_only_itself_joins_the_later_ones() {
    let mut story = founded_with_delay(1);
    story.cluster.join(&[0]);
    story.cluster.join(&[0]);
    story.cluster.pass(Nanos::from_secs(3));
    story.empty_disk_of(0);
    story.cluster.pass(ADMISSION);

    // Its lanes have a single replica, so it waits for the operator.
    assert!(!story.is_registered(0));
    assert_eq!(story.waiting(1), [(number(0), AdmissionWait::NoLaneQuorum)]);
}

#[test]
fn empty_disk_joins_although_all_brokers_that_it_lists_are_dead() {
    let mut story = Story::with_records(Cluster::new(3), 3);
    let added = story.cluster.join(&[0]);
    story.cluster.pass(Nanos::from_secs(3));
    story.cluster.kill(0);
    story.empty_disk_of(added);
    story.cluster.pass(Nanos::from_secs(12));
    assert!(story.is_registered(added));
}

/// Of five brokers, two replicas of one lane lose their disks.
#[test]
fn disk_is_not_retired_while_a_lane_needs_it() {
    let mut story = Story::with_records(Cluster::new(5), 5);
    let replicas = story.lane(story.partitions[0].1).replicas;
    let [kept, first, second] = [0, 1, 2].map(|at| replicas[at].broker.0 as usize - 1);
    let former = story.empty_disk_of(first);
    story.empty_disk_of(second);
    story.cluster.pass(Nanos::from_secs(15));
    assert!(!story.is_registered(first));
    assert!(!story.is_registered(second));
    assert!(story.waiting(kept).contains(&(number(first), AdmissionWait::NoLaneQuorum)));

    story.put_back(first, &former);
    story.cluster.pass(ADMISSION);
    assert!(story.is_registered(second));
    story.check();
}

/// The only complete replica of a lane dies while a new disk has copied nothing. Returns whether a leader is elected.
fn empty_replica_elects() -> bool {
    let mut story = Story::with_records(Cluster::new(3), 3);
    let (lane, leader, other) = story.lane_away_from(2);
    story.empty_disk_of(2);
    story.cluster.withhold(|said| said.kind == FrameKind::PeerLane && said.to == 2);
    story.cluster.pass(ADMISSION);
    assert!(story.is_registered(2));

    // A restart does not make the replica look complete, although it has a manifest by then.
    story.cluster.pass(Nanos::from_secs(6));
    story.cluster.kill(2);
    story.cluster.restart(2);
    story.cluster.pass(Nanos::from_secs(2));

    story.cluster.kill(leader);
    story.cluster.pass(Nanos::from_secs(5));
    assert!(story.cluster.metadata_leader().is_some(), "the new disk votes on the metadata");
    if story.leader(lane) == Some(other) {
        return true;
    }

    story.cluster.stop_withholding();
    story.cluster.restart(leader);
    story.cluster.pass(Nanos::from_secs(5));
    story.check();
    false
}

#[test]
fn new_disk_counts_in_no_election_until_it_has_copied_the_lane() {
    assert!(!empty_replica_elects());
    assert!(planted::with(Bug::EmptyDiskVotes, empty_replica_elects));
}

#[test]
fn lane_with_one_copy_waits_until_the_operator_gives_it_up() {
    let accepts = Rc::new(Cell::new(false));
    let of_start = Rc::clone(&accepts);
    let cluster = Cluster::with(&[1, 1, 1], move |config| {
        config.replicas_default = 1;
        config.accepts_lost_files = of_start.get();
    });
    let mut story = Story::with_records(cluster, 3);
    story.empty_disk_of(2);
    story.cluster.pass(ADMISSION);
    assert_eq!(story.waiting(0), [(number(2), AdmissionWait::NoLaneQuorum)]);

    accepts.set(true);
    story.cluster.kill(2);
    story.cluster.restart(2);
    story.cluster.pass(ADMISSION);
    assert!(story.is_registered(2));
    story.run_under_load(1);
    assert_eq!(story.refused, 0);
}

#[test]
fn operator_gives_up_no_lane_while_one_of_its_replicas_is_only_down() {
    let accepts = Rc::new(Cell::new(false));
    let of_start = Rc::clone(&accepts);
    let cluster = Cluster::with(&[1; 5], move |config| config.accepts_lost_files = of_start.get());
    let mut story = Story::with_records(cluster, 5);
    let replicas = story.lane(story.partitions[0].1).replicas;
    let [down, emptied] = [0, 1].map(|at| replicas[at].broker.0 as usize - 1);

    story.cluster.kill(down);
    accepts.set(true);
    story.empty_disk_of(emptied);
    accepts.set(false);
    story.cluster.pass(Nanos::from_secs(12));
    assert!(!story.is_registered(emptied));

    story.cluster.restart(down);
    story.cluster.pass(ADMISSION);
    assert!(story.is_registered(emptied));
    story.check();
}

#[test]
fn operator_gives_up_two_lost_replicas_of_a_lane_and_the_third_keeps_its_records() {
    let accepts = Rc::new(Cell::new(false));
    let of_start = Rc::clone(&accepts);
    let cluster = Cluster::with(&[1; 5], move |config| config.accepts_lost_files = of_start.get());
    let mut story = Story::with_records(cluster, 5);
    let replicas = story.lane(story.partitions[0].1).replicas;
    let emptied = [0, 1].map(|at| replicas[at].broker.0 as usize - 1);

    accepts.set(true);
    emptied.into_iter().for_each(|broker| _ = story.empty_disk_of(broker));
    story.cluster.pass(Nanos::from_secs(15));
    assert!(emptied.into_iter().all(|broker| story.is_registered(broker)));
    story.check();

    // The lost replicas may have had more records than the third.
    let newest = story.acked.iter().rfind(|(partition, ..)| *partition == story.partitions[0].0);
    assert!(newest.is_some_and(|(_, offset, _)| *offset > 1_000_000_000), "{newest:?}");
}

/// The returning broker can learn about the new disks only from the brokers that have them.
#[test]
fn broker_that_missed_an_admission_follows_the_new_disk() {
    let mut story =
        Story::with_records(Cluster::with(&[1; 5], |config| config.replicas_default = 5), 5);
    story.cluster.kill(0);
    story.empty_disk_of(4);
    story.cluster.pass(ADMISSION);
    assert!(story.is_registered(4));

    // Every quorum now includes brokers 1 and 5.
    story.cluster.kill(1);
    story.cluster.kill(2);
    story.cluster.cut(0, 3);
    story.cluster.restart(0);
    story.cluster.pass(ADMISSION);
    assert_eq!(story.cluster.metadata_leader(), Some(4));
    assert!(story.is_registered(0));
}

/// Like the pods of a StatefulSet: all brokers have the same list, and none is configured to join.
fn lists_five_from_the_fourth_on(config: &mut ShardConfig) {
    if config.broker > number(2) {
        config.cluster_brokers = (0..5).map(|at| (number(at), Some(address(at)))).collect();
        config.join = false;
    }
}

#[test]
fn cluster_grows_shrinks_and_grows_again_under_the_same_numbers() {
    let mut story =
        Story::with_records(Cluster::with(&[1, 1, 1], lists_five_from_the_fourth_on), 3);
    let added = [story.cluster.join(&[0]), story.cluster.join(&[0])];
    story.cluster.pass(Nanos::from_secs(5));
    assert_eq!(story.members(0), (ids(&[1, 2, 3, 4, 5]), vec![]));

    for broker in added {
        story.operate(Operation::Remove { broker: number(broker) });
        story.cluster.pass(Nanos::from_secs(3));
    }
    assert_eq!(story.members(0), (ids(&[1, 2, 3]), vec![]));

    let [removed, _] = added.map(|broker| story.empty_disk_of(broker));
    story.cluster.pass(ADMISSION);
    assert_eq!(story.members(0), (ids(&[1, 2, 3, 4, 5]), vec![]));

    story.put_back(added[0], &removed);
    story.cluster.pass(ADMISSION);
    assert_eq!(story.cluster.links_up(added[0], 0), 0, "the removed disk stays out");
    story.check();
}
