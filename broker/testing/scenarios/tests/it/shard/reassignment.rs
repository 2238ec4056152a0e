//! Reassignment of a lane to a broker that has to copy it first. Until the copy is complete, the old replicas stay in
//! charge.

use corelog_protocol::ids::{BrokerId, LaneId};
use corelog_protocol::message::Operation;
use corelog_sim::cluster::number;

use super::leadership_transfer::Story;

/// Replaces one of the lane's followers with a broker that has no replica. All brokers are given by index.
struct Reassignment {
    lane: LaneId,
    leader: usize,
    stays: usize,
    leaves: usize,
    joins: usize,
}

impl Reassignment {
    /// Chooses a lane where neither the leader nor the new replica leads the metadata, so that the link between them
    /// can be cut.
    fn of(story: &mut Story) -> Self {
        let controller_leader = story.metadata_leader();
        let found = story.partitions.iter().find_map(|&(_, lane)| {
            let record = story.lane(lane);
            let leader = story.leader(lane)?;
            let has_it = |at: &usize| record.replica(number(*at)).is_some();
            let joins = (0..4).find(|at| !has_it(at))?;
            let mut followers = (0..4).filter(|at| has_it(at) && *at != leader);
            let (stays, leaves) = (followers.next()?, followers.next()?);
            let is_apart = leader != controller_leader && joins != controller_leader;
            is_apart.then_some(Self { lane, leader, stays, leaves, joins })
        });
        let change = found.expect("each leads some, and lacks another one");
        story.only(change.lane);
        change
    }

    fn give_up(&self) -> Operation {
        self.to([self.leader, self.stays, self.leaves])
    }

    fn begin(&self) -> Operation {
        self.to([self.leader, self.stays, self.joins])
    }

    fn to(&self, brokers: [usize; 3]) -> Operation {
        Operation::Replace { lane: self.lane, replicas: brokers.map(number).to_vec() }
    }

    /// Replicas of the lane, and whether a reassignment is in progress.
    fn replicas(&self, story: &Story) -> (Vec<BrokerId>, bool) {
        let record = story.lane(self.lane);
        let mut replicas: Vec<_> = record.replicas.iter().map(|it| it.broker).collect();
        replicas.sort_unstable();
        (replicas, record.target_replicas.is_some() || record.previous_replicas.is_some())
    }

    fn assert_on(&self, story: &Story, brokers: [usize; 3], is_changing: bool) {
        let mut brokers = brokers.map(number);
        brokers.sort_unstable();
        assert_eq!(self.replicas(story), (brokers.to_vec(), is_changing));
    }
}

fn begun() -> (Story, Reassignment) {
    let mut story = Story::of(4);
    story.run_under_load(25);
    let change = Reassignment::of(&mut story);
    (story, change)
}

#[test]
fn lane_survives_a_broker_failure_during_and_after_reassignment() {
    let (mut story, change) = begun();
    let Reassignment { lane, leader, stays, leaves, joins } = change;
    // The new replica is running, but the leader cannot reach it.
    story.cluster.cut(leader, joins);
    story.operate(change.begin());
    story.run_under_load(100);
    change.assert_on(&story, [leader, stays, leaves], true);
    assert_eq!(story.refused, 0, "the lane goes on");
    story.cluster.kill(stays);
    story.check();
    assert_eq!(story.leader(lane), Some(leader));
    story.cluster.restart(stays);
    story.cluster.heal(leader, joins);
    story.run_under_load(100);
    change.assert_on(&story, [leader, stays, joins], false);
    story.cluster.kill(stays);
    story.run_under_load(40);
    story.check();
    story.cluster.restart(stays);
    story.run_under_load(40);
    story.cluster.pass(corelog_base::io::time::Nanos::from_secs(1));
    story.cluster.kill(leader);
    story.run_under_load(60);
    story.check();
}

#[test]
fn record_held_only_by_a_leaving_replica_survives_the_loss_of_the_leader() {
    let (mut story, change) = begun();
    let Reassignment { lane, leader, stays, leaves, joins } = change;
    story.cluster.cut(leader, joins);
    story.cluster.world(stays).held_lane = Some(lane);
    story.cluster.world(stays).is_disk_held = true;
    // The leader and the leaving replica commit these entries. The leader does not know yet that the third replica
    // lacks them.
    story.load();
    story.operate(change.begin());
    story.run_under_load(3);
    story.cluster.kill(leader);
    story.cluster.kill(stays);
    story.cluster.world(stays).is_disk_held = false;
    story.cluster.restart(stays);
    story.run_under_load(80);
    assert_eq!(story.leader(lane), Some(leaves));
    change.assert_on(&story, [leader, stays, leaves], false);
    story.check();
}

#[test]
fn new_replica_becomes_leader_if_the_remaining_old_one_lacks_entries() {
    let (mut story, change) = begun();
    let Reassignment { lane, leader, stays, joins, .. } = change;
    story.operate(change.begin());
    story.cluster.world(stays).held_lane = Some(lane);
    story.cluster.world(stays).is_disk_held = true;
    story.run_under_load(60);
    // The old replica has left, and the remaining follower lacks the latest entries.
    let position =
        |story: &Story, at: usize| story.cluster.shard(at).lane_position(lane).expect("a replica");
    assert_eq!(position(&story, joins), position(&story, leader));
    assert!(position(&story, stays) < position(&story, leader));
    story.cluster.kill(leader);
    story.cluster.kill(stays);
    story.cluster.world(stays).is_disk_held = false;
    story.cluster.restart(stays);
    story.run_under_load(80);
    assert_eq!(story.leader(lane), Some(joins));
    change.assert_on(&story, [leader, stays, joins], false);
    story.check();
}

#[test]
fn stuck_reassignment_is_cancelled_by_an_operator_or_a_draining_leader() {
    let (mut story, change) = begun();
    let Reassignment { lane, leader, stays, leaves, joins } = change;
    story.cluster.cut(leader, joins);
    story.operate(change.begin());
    story.run_under_load(20);
    change.assert_on(&story, [leader, stays, leaves], true);
    story.operate(change.give_up());
    story.run_under_load(20);
    change.assert_on(&story, [leader, stays, leaves], false);
    story.operate(change.begin());
    story.run_under_load(20);
    change.assert_on(&story, [leader, stays, leaves], true);
    assert_eq!(story.refused, 0);
    story.operate(Operation::Drain { broker: number(leader) });
    story.run_under_load(40);
    assert!(story.leader(lane).is_some_and(|at| at != leader));
    change.assert_on(&story, [leader, stays, leaves], false);
    story.cluster.heal(leader, joins);
    story.check();
}
