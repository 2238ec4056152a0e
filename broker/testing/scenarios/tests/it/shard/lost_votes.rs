//! A replica whose vote file is damaged or missing.

use corelog_base::io::time::Nanos;
use corelog_base::limits::BLOCK_BYTES;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{LaneId, Position};
use corelog_replica::LaneMessage;
use corelog_sim::cluster::{Cluster, number};

/// Returns the metadata leader, another broker, and a lane that the latter leads.
fn roles(cluster: &Cluster) -> (usize, usize, LaneId) {
    let shard = |at: usize| cluster.shard(at);
    let controller_leader =
        (0..3).find(|at| shard(*at).is_leading_metadata()).expect("somebody leads");
    let leader = (controller_leader + 1) % 3;
    let lanes = shard(controller_leader).view().state().lanes();
    let led = lanes.iter().find(|lane| lane.leader_id() == Some(number(leader)));
    (controller_leader, leader, led.expect("each leads one").id)
}

fn has(cluster: &Cluster, broker: usize, lane: LaneId) -> Option<Position> {
    cluster.shard(broker).lane_position(lane)
}

/// Number of messages about the lane that this broker sent.
fn said(cluster: &Cluster, broker: usize, lane: LaneId) -> usize {
    let of_lane = cluster.said.iter().filter(|said| {
        let is_here = said.from == broker && said.kind == FrameKind::PeerLane;
        is_here && LaneMessage::decode(&said.control).is_ok_and(|(of, ..)| of == lane)
    });
    of_lane.count()
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Damage {
    LaterVote,
    BothVotes,
    NoFile,
}

fn damage_votes(cluster: &mut Cluster, broker: usize, lane: LaneId, damage: Damage) {
    let path = format!("votes/{lane}.vote");
    if damage == Damage::NoFile {
        return cluster.world(broker).remove_file(&path);
    }
    let file = cluster.world(broker).file_mut(&path).expect("its vote");
    let number = |at: usize| u64::from_le_bytes(*file[at + 16..].first_chunk().unwrap());
    let later = if number(0) > number(BLOCK_BYTES) { 0 } else { BLOCK_BYTES };
    for at in [later, BLOCK_BYTES - later] {
        if at == later || damage == Damage::BothVotes {
            file[at..at + 64].fill(0x5a);
        }
    }
}

#[test]
fn replica_with_a_lost_vote_is_silent_before_learning_the_current_epoch() {
    for damage in [Damage::LaterVote, Damage::BothVotes, Damage::NoFile] {
        let mut cluster = Cluster::with(&[1, 1, 1], |config| config.log.lanes_per_shard = 1);
        cluster.pass(Nanos::from_secs(3));
        let (controller_leader, leader, lane) = roles(&cluster);
        let broker = 3 - controller_leader - leader;
        cluster.kill(broker);
        damage_votes(&mut cluster, broker, lane, damage);
        // The restarted broker hears the lane's leader, but not the metadata leader.
        cluster.cut(broker, controller_leader);
        cluster.restart(broker);
        cluster.said.clear();
        cluster.pass(Nanos::from_secs(2));
        assert_eq!(said(&cluster, broker, lane), 0, "{damage:?}: it may have promised more");
        assert!(said(&cluster, leader, lane) > 0);
        cluster.heal(broker, controller_leader);
        cluster.pass(Nanos::from_secs(3));
        assert_eq!(cluster.counter(broker, 0, "votes_lost"), 1);
        assert!(said(&cluster, broker, lane) > 0, "it follows");
        // The new vote is on disk at the next startup.
        cluster.kill(broker);
        cluster.restart(broker);
        cluster.pass(Nanos::from_secs(3));
        assert_eq!(cluster.counter(broker, 0, "votes_lost"), 0);
        assert_eq!(has(&cluster, broker, lane), has(&cluster, leader, lane));
    }
}

#[test]
fn vote_file_that_met_a_full_disk_is_created_when_space_returns() {
    let mut cluster = Cluster::with(&[1, 1, 1], |config| config.log.lanes_per_shard = 1);
    cluster.pass(Nanos::from_secs(3));
    let (controller, leader, lane) = roles(&cluster);
    let broker = 3 - controller - leader;
    cluster.kill(broker);
    damage_votes(&mut cluster, broker, lane, Damage::NoFile);
    // The logs open while there is space. The new vote has to wait for the controller.
    cluster.cut(broker, controller);
    cluster.restart(broker);
    cluster.pass(Nanos::from_secs(2));
    let disk_bytes_max = std::mem::replace(&mut cluster.world(broker).disk_bytes_max, 0);
    cluster.said.clear();
    cluster.heal(broker, controller);
    cluster.pass(Nanos::from_secs(3));
    assert_eq!(cluster.counter(broker, 0, "votes_lost"), 1);
    assert_eq!(said(&cluster, broker, lane), 0, "the replica has no durable vote");
    cluster.world(broker).disk_bytes_max = disk_bytes_max;
    cluster.pass(Nanos::from_secs(3));
    assert!(said(&cluster, broker, lane) > 0, "the replica follows");
    assert_eq!(has(&cluster, broker, lane), has(&cluster, leader, lane));
}
