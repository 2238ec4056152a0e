//! Tests the healer's decisions over hours and days, in a cluster where copying a replica takes a minute.

use corelog_protocol::ids::Incarnation;
use corelog_protocol::message::{BrokerStatus, DiskStatus, ReplicaFiles, ReplicaStatus};

use super::*;
use crate::membership::member_id;
use crate::raft::Members;
use crate::{BrokerRecord, Command, State};

const MINUTE: u64 = 60;
const REPLACE_AFTER: u64 = 15 * MINUTE;
const GIB: u64 = 1 << 30;

struct Rig {
    healer: Healer,
    status: ClusterStatusReply,
    seconds: u64,
    /// The reassignments in progress, each with its completion time.
    running: Vec<(LaneId, Vec<BrokerId>, u64)>,
    steps: usize,
}

fn replica(broker: BrokerId) -> ReplicaStatus {
    let files = ReplicaFiles { bytes: Some(GIB), ..ReplicaFiles::default() };
    ReplicaStatus { broker, behind: Some(0), is_caught_up: true, files }
}

fn broker_ids(text: &str) -> impl Iterator<Item = BrokerId> {
    text.chars().filter_map(|digit| digit.to_digit(10)).map(BrokerId)
}

impl Rig {
    /// `lanes` lists the replicas of each lane, as in "123 231". `racks` gives each broker's rack, or `-`.
    fn new(lanes: &str, racks: &str) -> Self {
        let broker = |(id, rack): (u32, char)| BrokerStatus {
            id: BrokerId(id),
            address: ([127, 0, 0, 1], 7420).into(),
            rack: rack.to_string().replace('-', ""),
            shards: 1,
            incarnation: Incarnation(1),
            is_alive: Some(true),
            is_draining: false,
            kafka: String::new(),
            disks: vec![DiskStatus { disk: 0, free_bytes: Some(100 * GIB), has_failed: false }],
            cluster_version: 3,
            pools: Vec::new(),
        };
        let lane = |(id, text): (u32, &str)| LaneStatus {
            lane: LaneId(id),
            is_serving: true,
            replicas: broker_ids(text).map(replica).collect(),
            ..LaneStatus::default()
        };
        let status = ClusterStatusReply {
            brokers: (1..).zip(racks.chars()).map(broker).collect(),
            lanes: (1..).zip(lanes.split(' ')).map(lane).collect(),
            copy_bytes_per_second: 100 << 20,
            ..ClusterStatusReply::default()
        };
        let healer = Healer::new(Nanos::from_secs(REPLACE_AFTER), Monotonic(0));
        Self { healer, status, seconds: 0, running: Vec::new(), steps: 0 }
    }

    /// Five identical brokers, with the lanes spread evenly.
    fn of_five() -> Self {
        Self::new("123 234 345 451 512 135 241 352 413 524", "-----")
    }

    fn now(&self) -> Monotonic {
        Monotonic(0) + Nanos::from_secs(self.seconds)
    }

    fn broker(&mut self, id: usize) -> &mut BrokerStatus {
        &mut self.status.brokers[id - 1]
    }

    fn set_alive(&mut self, id: usize, is_alive: bool) {
        self.broker(id).is_alive = Some(is_alive);
    }

    fn lane(&mut self, id: LaneId) -> &mut LaneStatus {
        &mut self.status.lanes[id.0 as usize - 1]
    }

    fn copies(&self) -> Vec<usize> {
        let copies =
            |id| self.status.lanes.iter().filter(|lane| lane.replica(id).is_some()).count();
        self.status.brokers.iter().map(|broker| copies(broker.id)).collect()
    }

    fn begin(&mut self, operation: Operation) {
        match operation {
            Operation::Replace { lane, replicas } => {
                self.running.retain(|(running, ..)| *running != lane);
                let known = self.lane(lane);
                let new = replicas.iter().filter(|id| known.replica(**id).is_none());
                known.adding = new.copied().map(replica).collect();
                self.running.push((lane, replicas, self.seconds + MINUTE));
            }
            Operation::Transfer { lane, to } => {
                self.lane(lane).replicas.sort_by_key(|replica| replica.broker != to);
            }
            other => panic!("unexpected: {other:?}"),
        }
    }

    /// Completes the reassignments that are due, and elects leaders.
    fn advance_lanes(&mut self) {
        let seconds = self.seconds;
        let ended: Vec<_> = self.running.extract_if(.., |(.., end)| *end <= seconds).collect();
        for (lane, replicas, _) in ended {
            self.lane(lane).adding.clear();
            self.lane(lane).replicas = replicas.into_iter().map(replica).collect();
        }
        let ClusterStatusReply { lanes, brokers, .. } = &mut self.status;
        for lane in lanes {
            for replica in &mut lane.replicas {
                replica.is_caught_up =
                    brokers[replica.broker.0 as usize - 1].is_alive == Some(true);
            }
            lane.leader = lane.replicas.iter().find(|it| it.is_caught_up).map(|it| it.broker);
        }
    }

    /// Advances time, with a check every 5 s. Returns the healer's state.
    fn pass(&mut self, seconds: u64) -> HealingState {
        for _ in 0..seconds / 5 {
            self.seconds += 5;
            self.advance_lanes();
            for operation in self.healer.check(self.now(), &self.status, |_| true) {
                self.steps += 1;
                self.begin(operation);
            }
        }
        self.healer.status().state
    }
}

#[test]
fn steady_cluster_makes_no_move_in_a_day() {
    let mut rig = Rig::of_five();
    assert_eq!((rig.pass(24 * 60 * MINUTE), rig.steps), (HealingState::Idle, 0));
}

#[test]
fn operators_uneven_layout_is_kept() {
    let mut rig = Rig::new("123 123 124 134 123 124", "----");
    assert_eq!(rig.copies(), [6, 5, 4, 3]);
    assert_eq!((rig.pass(60 * MINUTE), rig.steps), (HealingState::Idle, 0));
}

#[test]
fn broker_that_is_always_back_in_time_causes_no_move_in_a_day() {
    let mut rig = Rig::of_five();
    for _ in 0..96 {
        rig.set_alive(2, false);
        assert_eq!(rig.pass(14 * MINUTE), HealingState::Waiting);
        rig.set_alive(2, true);
        rig.pass(MINUTE);
    }
    assert_eq!(rig.steps, 0);
}

#[test]
fn dead_broker_is_rebuilt_several_lanes_at_once_and_gets_its_share_only_when_it_lasts() {
    let mut rig = Rig::of_five();
    rig.set_alive(2, false);
    assert_eq!((rig.pass(REPLACE_AFTER), rig.steps), (HealingState::Waiting, 0));
    assert_eq!(rig.pass(5), HealingState::Rebuilding);
    assert!(rig.running.len() >= 4, "{:?}", rig.running);
    assert_eq!(rig.healer.status().replicas_lost, 6);
    assert_eq!((rig.pass(5 * MINUTE), rig.steps), (HealingState::Idle, 6));
    assert_eq!(rig.copies()[1], 0);

    // The broker fails again twice, each time before it has been back for long enough.
    for _ in 0..2 {
        rig.set_alive(2, true);
        assert_eq!(rig.pass(14 * MINUTE), HealingState::Settling);
        rig.set_alive(2, false);
        rig.pass(20 * MINUTE);
    }
    assert_eq!(rig.steps, 6);

    rig.set_alive(2, true);
    assert_eq!(rig.pass(30 * MINUTE), HealingState::Idle);
    assert_eq!(rig.copies(), [6; 5]);
    assert_eq!(rig.status.led_by(BrokerId(2)).count(), 2);
}

#[test]
fn no_broker_receives_more_than_two_copies_at_once() {
    let mut rig = Rig::new("123 231 312 123 231 312", "----");
    rig.set_alive(2, false);
    rig.pass(REPLACE_AFTER + 30);
    assert_eq!(rig.running.len(), 2);
    rig.pass(4 * MINUTE);
    assert_eq!(rig.copies(), [6, 0, 6, 6]);
}

#[test]
fn brokers_that_vanish_together_stop_healing_and_those_that_die_apart_do_not() {
    let lanes = "123 345 145 234";
    let mut rig = Rig::new(lanes, "-----");
    rig.set_alive(1, false);
    rig.pass(MINUTE);
    rig.set_alive(2, false);
    assert_eq!((rig.pass(60 * MINUTE), rig.steps), (HealingState::TooManyAbsent, 0));
    rig.set_alive(2, true);
    assert_eq!(rig.pass(5), HealingState::Rebuilding);

    // The second broker dies while the first one is being replaced.
    rig.set_alive(5, false);
    assert_eq!(rig.pass(5), HealingState::Rebuilding);
}

#[test]
fn drained_broker_neither_loses_replicas_nor_gets_any() {
    let mut rig = Rig::new("123 231 312", "----");
    rig.broker(4).is_draining = true;
    rig.set_alive(2, false);
    assert_eq!((rig.pass(60 * MINUTE), rig.steps), (HealingState::NoBroker, 0));

    let mut rig = Rig::of_five();
    rig.broker(2).is_draining = true;
    rig.set_alive(2, false);
    assert_eq!((rig.pass(60 * MINUTE), rig.steps), (HealingState::Idle, 0));
}

#[test]
fn healing_leaves_a_tenth_of_a_disk_free() {
    let mut rig = Rig::new("123 231 312", "----");
    rig.broker(4).disks[0].free_bytes = Some(GIB + GIB / 20);
    rig.set_alive(2, false);
    assert_eq!((rig.pass(60 * MINUTE), rig.steps), (HealingState::NoRoom, 0));
    rig.broker(4).disks[0].free_bytes = Some(GIB + GIB / 2);
    assert_eq!((rig.pass(30), rig.steps), (HealingState::Rebuilding, 1));
}

#[test]
fn lanes_avoid_shared_racks_and_return_to_a_rack_that_is_back() {
    let mut rig = Rig::new("135 245 315 425 514 532", "aabbc");
    rig.set_alive(1, false);
    rig.pass(30 * MINUTE);
    assert_eq!(rig.copies(), [0, 6, 3, 3, 6]);

    let mut rig = Rig::new("135 245 315 425 514 532", "aabbc");
    rig.set_alive(5, false);
    rig.pass(30 * MINUTE);
    assert_eq!(rig.copies()[4], 0);
    rig.set_alive(5, true);
    rig.pass(60 * MINUTE);
    assert_eq!(rig.copies(), [3, 3, 3, 3, 6]);
}

#[test]
fn operator_who_replaces_a_dead_broker_is_left_to_it_until_the_command_ends() {
    let mut rig = Rig::of_five();
    rig.set_alive(2, false);
    rig.pass(REPLACE_AFTER - 10);
    let operation = Operation::Replace { lane: LaneId(1), replicas: broker_ids("143").collect() };
    let present: Vec<BrokerId> = broker_ids("123").collect();
    rig.healer.on_operation(rig.now(), &operation, &present);
    rig.begin(operation);
    assert_eq!((rig.pass(MINUTE + 10), rig.steps), (HealingState::LeftToOperator, 0));
    assert_eq!(rig.pass(30), HealingState::Rebuilding);
}

#[test]
fn step_that_the_cluster_cancels_is_repeated_only_after_a_while() {
    let mut rig = Rig::new("123", "----");
    rig.set_alive(2, false);
    rig.pass(REPLACE_AFTER + 5);
    rig.running.clear();
    rig.lane(LaneId(1)).adding.clear();
    rig.pass(25);
    assert_eq!(rig.steps, 1);
    rig.pass(5);
    assert_eq!(rig.steps, 2);
}

#[test]
fn broker_in_a_crash_loop_is_replaced() {
    let mut rig = Rig::of_five();
    for _ in 0..5 {
        rig.set_alive(2, false);
        rig.pass(5 * MINUTE);
        rig.set_alive(2, true);
        rig.pass(10);
    }
    assert_eq!(rig.copies()[1], 0);
}

#[test]
fn copy_onto_a_disk_that_fills_up_is_canceled_and_goes_elsewhere() {
    let mut rig = Rig::new("123", "-----");
    rig.set_alive(2, false);
    rig.pass(REPLACE_AFTER + 5);
    assert_eq!(rig.lane(LaneId(1)).adding, [replica(BrokerId(4))]);
    rig.broker(4).disks[0].free_bytes = Some(0);
    rig.pass(10);
    assert_eq!(rig.lane(LaneId(1)).adding, [replica(BrokerId(5))]);
}

#[test]
fn resuming_lets_healing_replace_brokers_that_have_vanished_together() {
    let mut rig = Rig::new("134 234", "-----");
    rig.set_alive(1, false);
    rig.set_alive(2, false);
    assert_eq!(rig.pass(60 * MINUTE), HealingState::TooManyAbsent);
    rig.healer.on_operation(rig.now(), &Operation::PauseHealing { is_paused: false }, &[]);
    assert_eq!((rig.pass(5), rig.steps), (HealingState::Rebuilding, 2));
}

#[test]
fn pause_is_part_of_a_snapshot() {
    let mut state = State::with_brokers(3);
    for is_paused in [true, false] {
        state.apply(&Command::PauseHealing { is_paused });
        assert_eq!(State::from_image(&state.image()).unwrap().is_healing_paused(), is_paused);
    }
}

/// Returns the next voter change that broker 1 would make, as in "+4 -3".
fn vote_change(racks: &str, voters: &str, dead: &str) -> String {
    let mut state = State::default();
    for (id, rack) in (1..).zip(racks.chars()) {
        let rack = rack.to_string().replace('-', "").into();
        let record = BrokerRecord { rack, ..BrokerRecord::for_test(BrokerId(id), 1) };
        state.apply(&Command::BrokerRegister { record });
    }
    let voters: Vec<_> = broker_ids(voters).map(member_id).collect();
    let all = state.brokers().map(|broker| member_id(broker.id));
    let learners = all.filter(|id| !voters.contains(id)).collect();
    let members = Members { voters, learners, ..Members::default() };

    let is_dead = |id| broker_ids(dead).any(|dead| dead == id);
    let is_alive = &|id| !is_dead(id);
    let facts = Facts {
        leader: BrokerId(1),
        members: &members,
        state: &state,
        is_alive,
        is_caught_up: is_alive,
    };
    let text = |change: &MemberChange| match change {
        MemberChange::AddVoter(id) => format!("+{}", id.0),
        MemberChange::AddLearner(id) => format!("-{}", id.0),
        MemberChange::Remove(_) => panic!("healing removes no member"),
    };
    let changes = votes::next_change(&facts, &is_dead, &|_| true).unwrap_or_default();
    changes.iter().map(text).collect::<Vec<_>>().join(" ")
}

#[test]
fn vote_of_a_dead_broker_goes_to_a_learner_or_the_voters_become_three() {
    assert_eq!(vote_change("----", "123", ""), "");
    assert_eq!(vote_change("----", "123", "3"), "+4 -3");
    assert_eq!(vote_change("----", "123", "34"), "", "no learner could take it");
    assert_eq!(vote_change("---", "123", "3"), "");
    assert_eq!(vote_change("-----", "12345", "2"), "-2 -5");
    assert_eq!(vote_change("-----", "12345", "23"), "-2 -3");
    assert_eq!(vote_change("-----", "12345", "234"), "", "there is no quorum");
}

#[test]
fn votes_stay_in_as_many_racks_as_possible() {
    assert_eq!(vote_change("abcabc", "12345", "3"), "+6 -3");
    assert_eq!(vote_change("abbcc", "12345", "5"), "-5 -3");
    assert_eq!(vote_change("abca", "124", ""), "+3 -4");
    assert_eq!(vote_change("abca", "123", ""), "");
    assert_eq!(vote_change("abcabc", "12345", ""), "");
}
