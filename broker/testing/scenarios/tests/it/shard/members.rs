//! Brokers join and leave a live cluster. Acknowledged records survive each change.

use corelog_base::io::time::Nanos;
use corelog_protocol::ErrorCode;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{BrokerId, LaneId};
use corelog_protocol::message::{FailedPrecondition, Hello, Operation};
use corelog_shard::event::Event;
use corelog_sim::cluster::{address, number};

use super::leadership_transfer::Story;
use super::world::topic_create;

pub(super) fn ids(numbers: &[u32]) -> Vec<BrokerId> {
    numbers.iter().copied().map(BrokerId).collect()
}

impl Story {
    /// Starts three brokers. A fourth one then joins, and knows the addresses of the given brokers.
    fn with_a_fourth(knows: &[usize]) -> Self {
        let mut story = Self::new();
        story.run_under_load(10);
        assert_eq!(story.cluster.join(knows), 3);
        story.run_under_load(60);
        story
    }

    pub(super) fn members(&mut self, asked: usize) -> (Vec<BrokerId>, Vec<BrokerId>) {
        let status = self.status(asked);
        (status.voters, status.learners)
    }

    /// Version of the metadata on this broker.
    fn version(&self, broker: usize) -> u64 {
        self.cluster.shard(broker).view().version()
    }

    /// Moves all lanes from this broker to the broker that does not have them, after transferring their leadership.
    fn empty(&mut self, broker: usize) {
        let id = number(broker);
        let controller_leader = self.metadata_leader();
        for lane in self.status(controller_leader).lanes {
            if self.leader(lane.lane) == Some(broker) {
                let to = lane.replicas.iter().map(|it| it.broker).find(|it| *it != id);
                let to = to.expect("three replicas");
                self.operate(Operation::Transfer { lane: lane.lane, to });
                self.run_under_load(30);
                assert_ne!(self.leader(lane.lane), Some(broker));
            }
            let mut replicas: Vec<BrokerId> = lane.replicas.iter().map(|it| it.broker).collect();
            let Some(at) = replicas.iter().position(|it| *it == id) else { continue };
            let brokers = (0..self.cluster.brokers.len()).map(number);
            let comes = brokers.rev().find(|it| !replicas.contains(it)).expect("one of four");
            replicas[at] = comes;
            self.operate(Operation::Replace { lane: lane.lane, replicas });
            self.run_under_load(60);
            let record = self.lane(lane.lane);
            assert!(
                record.previous_replicas.is_none() && record.replica(id).is_none(),
                "{record:?}"
            );
        }
    }

    /// The error that this broker returns to a client's hello, or `None` if it accepts the client.
    fn refusal_of(&mut self, broker: usize) -> Option<ErrorCode> {
        let client = self.cluster.world(broker).connect(0);
        self.cluster.world(broker).ask(client, 1, &Hello::new("test"));
        let frame = self.cluster.world(broker).take(client).pop()?;
        match frame.kind {
            FrameKind::HelloReply => None,
            _ => Some(frame.error().code),
        }
    }

    fn is_out(&self, broker: usize) -> bool {
        self.cluster.shard(broker).view().is_self_removed()
    }
}

#[test]
fn joined_broker_gets_the_metadata_and_can_lead_lanes() {
    for knows in [&[0][..], &[1, 2], &[0, 1, 2]] {
        let mut story = Story::with_a_fourth(knows);
        for asked in 0..4 {
            let status = story.status(asked);
            assert_eq!(status.brokers.len(), 4, "reported by {asked}");
            let are_reachable = status.brokers.iter().all(|broker| broker.is_alive == Some(true));
            assert!(are_reachable, "reported by {asked}, who knew {knows:?}: {status:?}");
            assert_eq!(story.members(asked), (ids(&[1, 2, 3]), ids(&[4])));
        }
        // A broker joins only at its first startup. After that it starts from its own metadata.
        story.cluster.kill(3);
        story.run_under_load(20);
        story.cluster.restart(3);
        story.run_under_load(60);
        assert_eq!(story.version(3), story.version(0));
        // Reassigns a lane to the new broker and makes it the leader.
        let (_, lane) = story.partitions[0];
        let mut replicas: Vec<BrokerId> =
            story.lane(lane).replicas.iter().map(|it| it.broker).collect();
        let leader = story.lane(lane).leader_id();
        let leaves = replicas.iter().rposition(|id| Some(*id) != leader).expect("a follower");
        replicas[leaves] = number(3);
        story.operate(Operation::Replace { lane, replicas });
        story.run_under_load(60);
        story.operate(Operation::Transfer { lane, to: number(3) });
        story.run_under_load(40);
        assert_eq!(story.leader(lane), Some(3));
        story.check();
    }
}

#[test]
fn added_broker_rejoins_at_an_address_that_changed_while_all_were_down() {
    let mut story = Story::with_a_fourth(&[0, 1, 2]);
    (0..4).for_each(|broker| story.cluster.kill(broker));
    story.cluster.move_to(3, address(9));
    (0..4).for_each(|broker| story.cluster.restart(broker));
    story.cluster.pass(Nanos::from_secs(5));

    let status = story.status(0);
    let moved = status.broker(number(3)).expect("it is registered");
    assert_eq!(moved.is_alive, Some(true));
    assert_eq!(story.cluster.shard(0).view().broker(number(3)).unwrap().address, address(9));
}

/// Neither broker has the other in its configuration, and no metadata leader can register their new addresses.
#[test]
fn added_brokers_that_have_both_moved_find_each_other_by_their_registered_names() {
    let mut story = Story::with_a_fourth(&[0]);
    story.cluster.join(&[0]);
    story.run_under_load(80);
    (0..5).for_each(|broker| story.cluster.kill(broker));
    for broker in [3, 4] {
        story.cluster.move_to(broker, address(10 + broker));
        story.cluster.restart(broker);
    }
    story.cluster.pass(Nanos::from_secs(3));
    assert_eq!((story.cluster.links_up(3, 0), story.cluster.links_up(4, 0)), (0, 0));

    let brokers = vec![(number(4), address(14))];
    story.cluster.world(3).tell(0, Event::AddressesResolved { brokers });
    story.cluster.pass(Nanos::from_secs(3));
    assert_eq!((story.cluster.links_up(3, 0), story.cluster.links_up(4, 0)), (1, 1));
}

#[test]
fn cluster_grown_from_one_to_three_brokers_survives_the_loss_of_any_one() {
    let mut story = Story::of(1);
    // The single broker leads, and its startup work is complete.
    story.run_under_load(100);
    // The second broker does not become a voter on its own, because stopping it would then also stop the first.
    for (joins, voters, learners) in [(1, &[1][..], &[2][..]), (2, &[1, 2, 3], &[])] {
        assert_eq!(story.cluster.join(&[0]), joins);
        story.run_under_load(60);
        assert_eq!(story.members(0), (ids(voters), ids(learners)));
    }
    for lost in 0..3 {
        story.cluster.kill(lost);
        story.run_under_load(40);
        // Two of three brokers can change the metadata. The later brokers lead no lanes, so they can be drained.
        let broker = number(if lost == 1 { 2 } else { 1 });
        story.operate(Operation::Drain { broker });
        story.operate(Operation::Undrain { broker });
        story.cluster.restart(lost);
        story.run_under_load(60);
    }
    story.check();
}

#[test]
fn added_lanes_take_new_partitions_and_fail_over() {
    let mut story = Story::with_a_fourth(&[0]);
    let controller_leader = story.metadata_leader();
    let had = story.status(controller_leader).lanes.len() as u32;
    let (broker, up_to) = (number(3), LaneId(had + 2));
    let add = Operation::AddLanes { broker, up_to };
    assert_eq!(story.ask(controller_leader, add.clone(), true), Ok(0));
    // Any broker accepts the operation.
    let other = (0..3).find(|at| *at != controller_leader).expect("three others");
    let version = story.ask(other, add.clone(), false).expect("nothing is in its way");
    assert!(version > 0);
    story.run_under_load(40);
    for asked in 0..4 {
        let again = story.ask(asked, add.clone(), false);
        assert_eq!(again, Err(FailedPrecondition::LaneExists { lane: up_to }));
        let status = story.status(asked);
        assert_eq!(status.lanes.len() as u32, had + 2, "reported by {asked}");
        for lane in status.lanes.iter().filter(|lane| lane.lane.0 > had) {
            assert_eq!(
                (lane.leader, lane.is_serving, lane.replicas.len()),
                (Some(broker), true, 3)
            );
        }
    }
    let places = story.create("grown", had + 2);
    for lane in had + 1..=had + 2 {
        assert_eq!(places.iter().filter(|(_, it)| it.0 == lane).count(), 1, "{places:?}");
    }
    story.run_under_load(20);
    assert_eq!(story.create("small", 1)[0].1, LaneId(had + 1), "the emptiest");
    // Records acknowledged in memory would be lost with their leader. Draining transfers the leadership first.
    story.operate(Operation::Drain { broker });
    story.run_under_load(40);
    story.cluster.kill(3);
    story.run_under_load(40);
    assert!(story.leader(up_to).is_some_and(|leader| leader != 3));
    story.cluster.restart(3);
    story.run_under_load(60);
    story.check();
}

#[test]
fn draining_voter_can_lead_the_metadata_although_a_learner_is_not_draining() {
    let mut story = Story::with_a_fourth(&[0]);
    let first = story.metadata_leader();
    for at in (0..3).filter(|at| *at != first) {
        story.operate(Operation::Drain { broker: number(at) });
        story.run_under_load(40);
    }
    assert_eq!(story.metadata_leader(), first);
    story.cluster.world(first).is_disk_held = true;
    story.cluster.ask(first, &topic_create("meanwhile", 1));
    story.cluster.pass(Nanos::from_secs(5));
    let leads = |at: &usize| story.cluster.shard(*at).is_leading_metadata() && *at != first;
    assert!((0..3).any(|at| leads(&at)), "somebody whose disk goes");
    story.cluster.world(first).release_disk();
    story.cluster.pass(Nanos::from_secs(3));
    story.check();
}

#[test]
fn founders_create_lanes_without_a_broker_that_joins_at_the_same_time() {
    let mut cluster = corelog_sim::cluster::Cluster::new(3);
    cluster.join(&[0, 1, 2]);
    cluster.pass(Nanos::from_secs(5));
    for broker in 0..4 {
        let view = std::sync::Arc::clone(cluster.shard(broker).view());
        assert_eq!(view.state().brokers().count(), 4);
        assert!(!view.state().lanes().is_empty());
        let all = view.state().lanes().iter().flat_map(|lane| lane.replicas.iter());
        assert!(all.clone().all(|replica| replica.broker != number(3)));
    }
}

#[test]
fn fifth_broker_turns_both_learners_into_voters() {
    let mut story = Story::with_a_fourth(&[0]);
    assert_eq!(story.cluster.join(&[1, 3]), 4);
    story.run_under_load(80);
    for asked in 0..5 {
        assert_eq!(story.members(asked), (ids(&[1, 2, 3, 4, 5]), vec![]));
    }
    // Five voters survive the loss of two.
    let controller_leader = story.metadata_leader();
    let gone: Vec<usize> = (0..5).filter(|at| *at != controller_leader).take(2).collect();
    gone.iter().for_each(|at| story.cluster.kill(*at));
    story.run_under_load(60);
    let created = story.metadata_leader();
    story.operate(Operation::Drain { broker: number(gone[0]) });
    story.run_under_load(10);
    assert!(story.status(created).broker(number(gone[0])).unwrap().is_draining);
    gone.iter().for_each(|at| story.cluster.restart(*at));
    story.check();
}

#[test]
fn learners_restore_the_link_between_them_after_a_reset() {
    let mut story = Story::of(5);
    story.cluster.join(&[0]);
    story.cluster.join(&[0]);
    story.run_under_load(80);
    assert_eq!(story.members(0), (ids(&[1, 2, 3, 4, 5]), ids(&[6, 7])));
    story.cluster.reset(5, 6);
    story.run_under_load(20);
    assert_eq!((story.cluster.links_up(5, 0), story.cluster.links_up(6, 0)), (6, 6));
    story.check();
}

#[test]
fn removed_broker_refuses_clients_and_cannot_return() {
    // Removes the metadata leader once, and another broker once.
    for leads in [true, false] {
        let mut story = Story::with_a_fourth(&[0, 1]);
        let controller_leader = story.metadata_leader();
        let goes = if leads {
            controller_leader
        } else {
            (0..3).find(|at| *at != controller_leader).unwrap()
        };
        let broker = number(goes);
        let remove = Operation::Remove { broker };
        let refused = story.ask(controller_leader, remove.clone(), true);
        assert!(matches!(refused, Err(FailedPrecondition::HasReplicas { .. })), "{refused:?}");
        story.empty(goes);
        assert_eq!(
            story.metadata_leader(),
            controller_leader,
            "a leader of the metadata is removed as such"
        );
        assert_eq!(story.refusal_of(goes), None);
        let client = story.cluster.world(goes).client(0);
        for asked in 0..4 {
            assert_eq!(story.ask(asked, remove.clone(), true), Ok(0));
        }
        story.operate(remove.clone());
        story.run_under_load(60);
        let stay: Vec<usize> = (0..4).filter(|at| *at != goes).collect();
        for &asked in &stay {
            let status = story.status(asked);
            assert!(status.broker(broker).is_none() && !status.is_member(broker), "{status:?}");
            assert_eq!((status.voters.len(), status.learners.len()), (3, 0));
            assert!(status.metadata_leader.is_some_and(|leader| leader != broker));
        }
        assert!(story.is_out(goes) && story.cluster.world(goes).is_closed(client));
        assert_eq!(story.refusal_of(goes), Some(ErrorCode::BrokerRemoved));
        assert_eq!(story.cluster.links_up(goes, 0), 0);
        for &asked in &stay {
            assert_eq!(story.cluster.links_up(asked, 0), 2);
            let again = story.ask(asked, remove.clone(), false);
            assert_eq!(again, Err(FailedPrecondition::UnknownBroker { broker }));
        }
        // The removed broker returns with its disk, and learns again that it was removed.
        story.cluster.kill(goes);
        story.run_under_load(10);
        story.cluster.restart(goes);
        story.run_under_load(40);
        assert!(story.is_out(goes));
        assert_eq!(story.refusal_of(goes), Some(ErrorCode::BrokerRemoved));
        assert_eq!(story.cluster.links_up(goes, 0), 0);
        for &asked in &stay {
            assert_eq!(story.status(asked).brokers.len(), 3);
        }
        story.check();
    }
}

#[test]
fn dead_broker_is_replaced_by_a_broker_with_another_id() {
    let mut story = Story::new();
    story.run_under_load(20);
    let controller_leader = story.metadata_leader();
    let gone = (0..3).find(|at| *at != controller_leader).unwrap();
    story.cluster.kill(gone);
    story.run_under_load(30);
    assert_eq!(story.cluster.join(&[gone, controller_leader]), 3);
    story.run_under_load(60);
    assert_eq!(story.members(controller_leader), (ids(&[1, 2, 3]), ids(&[4])), "dead, but a voter");
    story.empty(gone);
    story.operate(Operation::Remove { broker: number(gone) });
    story.run_under_load(60);
    let mut voters = ids(&[1, 2, 3, 4]);
    voters.retain(|id| *id != number(gone));
    assert_eq!(story.members(controller_leader), (voters, vec![]));
    // The group survives the loss of one more broker.
    let next = (0..3).find(|at| *at != controller_leader && *at != gone).unwrap();
    story.cluster.kill(next);
    story.run_under_load(60);
    story.check();
}

#[test]
fn removed_voter_returning_unaware_of_its_removal_cannot_lead() {
    let mut story = Story::with_a_fourth(&[0, 1]);
    let old = story.metadata_leader();
    story.cluster.isolate(old);
    story.cluster.pass(Nanos::from_secs(3));
    // The isolated broker is running, but learns nothing of the following changes.
    story.empty(old);
    story.operate(Operation::Remove { broker: number(old) });
    story.run_under_load(60);
    let controller_leader = story.metadata_leader();
    assert_ne!(controller_leader, old);
    assert!(!story.status(controller_leader).is_member(number(old)));
    let version = story.version(old);
    assert!(version < story.version(controller_leader) && !story.is_out(old));
    story.cluster.reconnect(old);
    for _ in 0..60 {
        story.run_under_load(1);
        assert!(!story.cluster.shard(old).is_leading_metadata());
    }
    assert_eq!(story.metadata_leader(), controller_leader, "it disturbed nobody");
    assert!(story.is_out(old));
    assert_eq!(story.refusal_of(old), Some(ErrorCode::BrokerRemoved));
    story.check();
}

#[test]
fn two_brokers_removed_together_both_leave_the_metadata_group() {
    let mut story = Story::with_a_fourth(&[0]);
    story.cluster.join(&[0]);
    story.cluster.join(&[0]);
    story.run_under_load(100);
    assert_eq!(story.members(0), (ids(&[1, 2, 3, 4, 5]), ids(&[6])));
    // The joined brokers have no lanes yet. Both are voters.
    let gone = [number(3), number(4)];
    for broker in gone {
        story.operate(Operation::Remove { broker });
    }
    story.run_under_load(80);
    let (voters, learners) = story.members(0);
    assert_eq!((voters, learners), (ids(&[1, 2, 3]), vec![BrokerId(6)]));
    assert!(story.is_out(3) && story.is_out(4));
    story.check();
}

/// Removes broker 4 while it is still needed as a voter: its replacement, broker 5, has just died. Only broker 4's own
/// configuration contains its address. Also returns the metadata leader and the third voter.
fn removed_and_needed() -> (Story, usize, usize) {
    let mut story = Story::with_a_fourth(&[0, 1, 2]);
    let controller_leader = story.metadata_leader();
    let first = (0..3).find(|at| *at != controller_leader).unwrap();
    story.empty(first);
    story.operate(Operation::Remove { broker: number(first) });
    story.run_under_load(60);
    assert_eq!(story.cluster.join(&[controller_leader]), 4);
    story.run_under_load(60);
    story.empty(3);
    let (voters, learners) = story.members(controller_leader);
    assert!(voters.contains(&number(3)) && learners == [number(4)], "{voters:?} {learners:?}");
    let controller_leader = story.metadata_leader();
    story.cluster.kill(4);
    story.operate(Operation::Remove { broker: number(3) });
    story.run_under_load(60);
    assert!(story.is_out(3));
    assert_eq!(story.members(controller_leader).0, voters, "two alone would survive nothing");
    let other = (0..3).find(|at| *at != controller_leader && *at != first).unwrap();
    (story, controller_leader, other)
}

#[test]
fn removed_voter_keeps_voting_until_its_replacement_is_available() {
    let (mut story, controller_leader, other) = removed_and_needed();
    // All three voters have links to each other, even after a restart.
    story.cluster.kill(other);
    story.run_under_load(20);
    assert_eq!(story.metadata_leader(), controller_leader, "it has the vote of 4");
    story.cluster.restart(other);
    story.run_under_load(40);
    for asked in [controller_leader, other, 3] {
        assert_eq!(story.cluster.links_up(asked, 0), 2, "{asked}");
    }
    story.cluster.restart(4);
    story.run_under_load(80);
    let (voters, _) = story.members(controller_leader);
    assert!(voters.contains(&number(4)) && !voters.contains(&number(3)), "{voters:?}");
    assert_eq!(story.refusal_of(3), Some(ErrorCode::BrokerRemoved));
    story.check();
}

/// A broker that has lost its metadata does not know the voters.
#[test]
fn broker_with_failed_metadata_does_not_reject_a_removed_voter() {
    let (mut story, controller_leader, other) = removed_and_needed();
    story.cluster.world(other).fail_writes = true;
    story.run_under_load(20);
    let status =
        story.cluster.call(other, &corelog_protocol::message::ClusterStatus::default(), Nanos(0));
    assert_eq!(status.error().code, ErrorCode::StorageUnavailable, "it takes no part");
    story.cluster.kill(3);
    story.cluster.restart(3);
    story.run_under_load(40);
    assert_eq!(story.cluster.links_up(3, 0), 2);
    assert_eq!(story.metadata_leader(), controller_leader, "it has the vote of 4");
}

/// The isolated broker learns of the new one only from its handshake. The new broker may soon lead the metadata and
/// need its vote.
#[test]
fn broker_cut_off_from_the_metadata_still_links_to_a_joining_broker() {
    let mut cluster = corelog_sim::cluster::Cluster::new(3);
    cluster.pass(Nanos::from_secs(5));
    let first = cluster.metadata_leader().expect("a leader");
    let behind = (first + 1) % 3;
    cluster.isolate(behind);
    let new = cluster.join(&[first]);
    cluster.pass(Nanos::from_secs(5));
    let shard = cluster.shard(behind);
    assert!(shard.view().broker(number(new)).is_none(), "it has not heard of it");
    assert!(shard.is_linked_to(number(new)));
}
