//! Plans for scripted cluster states. `carry_out` changes the state as the cluster would.

use super::*;
use crate::ids::{Epoch, Incarnation};
use crate::message::{BrokerStatus, DiskStatus, LaneLoad, ReplicaStatus};
use crate::pool::{LanePurpose, Pool};
use crate::random::Random;

/// Builds a cluster status. `lanes` lists the replicas of each lane, as in "123 231", with the leader first. `racks`
/// lists the rack of each broker, as in "abc", with "-" for none.
fn status(lanes: &str, racks: &str) -> ClusterStatusReply {
    let broker = |(id, rack): (u32, char)| BrokerStatus {
        id: BrokerId(id),
        address: ([127, 0, 0, 1], 7420).into(),
        rack: if rack == '-' { String::new() } else { rack.to_string() },
        shards: 1,
        incarnation: Incarnation(1),
        is_alive: Some(true),
        is_draining: false,
        kafka: String::new(),
        disks: Vec::new(),
        cluster_version: 1,
        pools: Vec::new(),
    };
    let lane = |(id, text): (u32, &str)| {
        let brokers = text.chars().filter_map(|digit| digit.to_digit(10)).map(BrokerId);
        let replicas: Vec<_> = brokers.map(replica).collect();
        LaneStatus {
            lane: LaneId(id),
            epoch: Epoch(1),
            leader: replicas.first().map(|it| it.broker),
            is_serving: true,
            replicas,
            ..LaneStatus::default()
        }
    };
    let brokers: Vec<_> = (1..).zip(racks.chars()).map(broker).collect();
    ClusterStatusReply {
        version: 1,
        me: BrokerId(1),
        metadata_leader: Some(BrokerId(1)),
        voters: brokers.iter().take(3).map(|it| it.id).collect(),
        learners: brokers.iter().skip(3).map(|it| it.id).collect(),
        brokers,
        lanes: (1..).zip(lanes.split_whitespace()).map(lane).collect(),
        ..ClusterStatusReply::default()
    }
}

fn replica(broker: BrokerId) -> ReplicaStatus {
    ReplicaStatus { broker, behind: Some(0), is_caught_up: true, ..ReplicaStatus::default() }
}

fn text(steps: &[Operation]) -> String {
    let step = |step: &Operation| match step {
        Operation::Transfer { lane, to } => format!("{lane}→{to}"),
        Operation::Replace { lane, replicas } => {
            let replicas: String = replicas.iter().map(ToString::to_string).collect();
            format!("{lane}:{replicas}")
        }
        Operation::Drain { broker } => format!("drain {broker}"),
        Operation::Undrain { broker } => format!("undrain {broker}"),
        Operation::Remove { broker } => format!("remove {broker}"),
        Operation::AddLanes { broker, up_to } => format!("{broker} up to {up_to}"),
        Operation::SetReplicas { count } => format!("replicas {count}"),
        Operation::MoveReplica { lane, broker, disk } => format!("{lane}→{broker}/{disk}"),
        other => unreachable!("{other:?} is never planned"),
    };
    steps.iter().map(step).collect::<Vec<_>>().join(", ")
}

/// Changes the status as the cluster would in this step.
fn carry_out(status: &mut ClusterStatusReply, step: &Operation) {
    match step {
        Operation::Transfer { lane, to } => {
            let lane = status.lanes.iter_mut().find(|it| it.lane == *lane).expect("a lane");
            assert!(lane.replicas.iter().any(|it| it.broker == *to));
            lane.leader = Some(*to);
            lane.replicas.sort_by_key(|it| it.broker != *to);
        }
        Operation::Replace { lane, replicas } => {
            let lane = status.lanes.iter_mut().find(|it| it.lane == *lane).expect("a lane");
            assert!(lane.leader.is_some_and(|leader| replicas.contains(&leader)), "{lane:?}");
            let stay = lane.replicas.iter().filter(|it| replicas.contains(&it.broker)).count();
            assert!(
                replicas.len() != lane.replicas.len() || stay + 1 == replicas.len(),
                "one at a time"
            );
            lane.replicas = replicas.iter().copied().map(replica).collect();
            // The preferred leader takes over when it is caught up.
            lane.leader = lane.preferred();
        }
        Operation::Drain { broker } => {
            for lane in &mut status.lanes {
                if lane.leader == Some(*broker) {
                    lane.leader = lane.replicas.iter().map(|it| it.broker).find(|it| it != broker);
                }
            }
            let it = status.brokers.iter_mut().find(|it| it.id == *broker).expect("a broker");
            it.is_draining = true;
            if status.metadata_leader == Some(*broker) {
                status.metadata_leader = Some(BrokerId(broker.0 % 3 + 1));
            }
        }
        Operation::SetReplicas { count } => status.replicas_wanted = *count,
        Operation::Remove { broker } => {
            let is_there = |lane: &LaneStatus| lane.replicas.iter().any(|it| it.broker == *broker);
            assert!(!status.lanes.iter().any(is_there));
            status.brokers.retain(|it| it.id != *broker);
            status.voters.retain(|it| it != broker);
            status.learners.retain(|it| it != broker);
        }
        Operation::AddLanes { broker, up_to } => {
            let others = |lane: u32| {
                let mut others: Vec<_> = status.brokers.iter().map(|it| it.id).collect();
                others.retain(|it| it != broker);
                others.rotate_left(lane as usize % 2);
                others
            };
            let mut new = Vec::new();
            for id in status.lanes.len() as u32 + 1..=up_to.0 {
                let set = [*broker].into_iter().chain(others(id)).take(3);
                new.push(LaneStatus {
                    lane: LaneId(id),
                    leader: Some(*broker),
                    replicas: set.map(replica).collect(),
                    ..status.lanes[0].clone()
                });
            }
            assert!(!new.is_empty(), "all lanes exist already");
            status.lanes.extend(new);
        }
        other => unreachable!("{other:?} is not expected"),
    }
    status.version += 1;
}

fn counts(status: &ClusterStatusReply, of: impl Fn(&LaneStatus, BrokerId) -> bool) -> Vec<usize> {
    let count = |id| status.lanes.iter().filter(|lane| of(lane, id)).count();
    status.brokers.iter().map(|it| count(it.id)).collect()
}

/// Number of lanes that prefer each broker.
fn leads(status: &ClusterStatusReply) -> Vec<usize> {
    counts(status, |lane, id| lane.preferred() == Some(id))
}

fn has(lane: &LaneStatus, id: BrokerId) -> bool {
    lane.replicas.iter().any(|it| it.broker == id)
}

#[test]
fn removal_drains_a_live_broker_and_moves_its_replicas() {
    let mut status = status("123 231 312 124 134", "----");
    let steps = plan_removal(&status, BrokerId(2), &[]).expect("a plan");
    assert_eq!(text(&steps), "drain 2, 1:143, 2:431, 3:314, 4:134, remove 2");
    for (done, step) in steps.iter().enumerate() {
        let left = plan_removal(&status, BrokerId(2), &[]).expect("a plan");
        assert_eq!(left, steps[done..]);
        carry_out(&mut status, step);
    }
    assert_eq!(counts(&status, has), [5, 5, 5]);
    // Broker 1 is draining and still leads lanes.
    status.brokers[0].is_draining = true;
    let steps = plan_removal(&status, BrokerId(1), &[]);
    assert_eq!(steps, Err(NoPlan::NoPlace { lane: LaneId(1), broker: BrokerId(1) }));
}

#[test]
fn broker_with_more_cores_gets_more_replicas_and_lanes() {
    let mut status = status("123 231 312 123 231 312 123 231", "----");
    status.brokers[3].shards = 2;
    assert!(balance(&mut status).len() <= 40);
    // 24 replicas for 5 cores, and no broker has two replicas of one lane.
    let copies = counts(&status, has);
    assert!(
        copies[3] == 8 && copies[..3].iter().all(|count| (5..=6).contains(count)),
        "{copies:?}"
    );
    assert!(leads(&status)[3] >= 3, "{:?}", leads(&status));
    // Broker 4 has two cores, so the load per core is half.
    for lane in &mut status.lanes {
        let load = if lane.preferred() == Some(BrokerId(4)) { 2 } else { 3 };
        lane.load = Some(LaneLoad { load: load << 20, ..LaneLoad::default() });
    }
    let steps = plan_balance(&status).expect("a plan");
    assert!(
        !steps.iter().any(|it| matches!(it, Operation::Transfer { to, .. } if to.0 < 4)),
        "{}",
        text(&steps)
    );
}

#[test]
fn lanes_that_share_a_core_are_parted_although_the_brokers_are_level() {
    // Each broker leads two lanes, both on the same one of its two shards.
    let lanes = "123 231 123 231 312 213 312 132";
    let led_by_cores = |status: &ClusterStatusReply| {
        let cores = status.lanes.iter().map(|lane| (lane.preferred(), lane.lane.shard(2)));
        cores.collect::<std::collections::BTreeSet<_>>().len()
    };
    let mut idle = status(lanes, "---");
    idle.brokers.iter_mut().for_each(|broker| broker.shards = 2);
    assert_eq!(led_by_cores(&idle), 4);
    balance(&mut idle);
    assert_eq!(led_by_cores(&idle), 6);

    let mut busy = loaded(lanes, &[9, 9, 9, 9, 0, 0, 0, 0]);
    busy.brokers.iter_mut().for_each(|broker| broker.shards = 2);
    balance(&mut busy);
    busy.lanes.truncate(4);
    assert_eq!(led_by_cores(&busy), 4);
}

#[test]
fn sixteen_lanes_of_two_cores_are_spread_over_eight() {
    for copies in ["1", "123"] {
        let mut status = status(&[copies; 16].join(" "), "----");
        status.brokers.iter_mut().for_each(|broker| broker.shards = 2);
        balance(&mut status);
        let mut led = BTreeMap::new();
        for lane in &status.lanes {
            *led.entry((lane.preferred(), lane.lane.shard(2))).or_insert(0) += 1;
        }
        assert!(led.len() == 8 && led.values().all(|count| *count <= 3), "{led:?}");
    }
}

#[test]
fn idle_cores_get_new_lanes_when_lanes_are_fewer_than_cores() {
    let mut status = status("123 231 312", "----");
    status.brokers[3].shards = 2;
    let mut steps = 0;
    loop {
        let left = plan_balance(&status).expect("a plan");
        let Some(step) = left.first() else { break };
        if let Operation::AddLanes { broker, up_to } = step {
            assert_eq!((*broker, *up_to), (BrokerId(4), LaneId(5)), "one for each of its cores");
            let could_lead = leads(&status);
            assert_eq!(could_lead, [1, 1, 1, 0], "the existing brokers are balanced first");
        }
        carry_out(&mut status, step);
        steps += 1;
        assert!(steps < 20, "{}", text(&left));
    }
    assert_eq!(status.lanes.len(), 5);
    let leads = leads(&status);
    assert!(leads[3] >= 1 && leads.iter().all(|&count| count >= 1), "{leads:?}");
    let single_copies = self::status("1 2", "---");
    assert_eq!(text(&plan_balance(&single_copies).expect("a plan")), "3 up to 3");
}

#[test]
fn dead_broker_is_replaced_by_the_named_broker() {
    let mut status = status("123 231 312", "----");
    status.brokers[1].is_alive = Some(false);
    status.lanes[1].leader = Some(BrokerId(3));
    let steps = plan_removal(&status, BrokerId(2), &[BrokerId(4)]).expect("a plan");
    assert_eq!(text(&steps), "1:143, 2:431, 3:314, remove 2");
    // After an interruption at any step, a new plan contains the remaining steps.
    for (done, step) in steps.iter().enumerate() {
        let left = plan_removal(&status, BrokerId(2), &[BrokerId(4)]).expect("a plan");
        assert_eq!(left, steps[done..]);
        carry_out(&mut status, step);
    }
    let gone = Err(NoPlan::UnknownBroker { broker: BrokerId(2) });
    assert_eq!(plan_removal(&status, BrokerId(2), &[]), gone);
}

#[test]
fn plan_waits_for_reassignments_in_progress() {
    let mut status = status("123 231", "----");
    status.brokers[1].is_alive = Some(false);
    // A reassignment from broker 2 to broker 4 is in progress; broker 2 still counts.
    status.lanes[0].replicas[1].broker = BrokerId(4);
    status.lanes[0].before = [1, 2, 3].map(BrokerId).to_vec();
    status.lanes[1].leader = Some(BrokerId(3));
    let plan = |status: &ClusterStatusReply| {
        text(&plan_removal(status, BrokerId(2), &[]).expect("a plan"))
    };
    assert_eq!(plan(&status), "1:143, 2:431, remove 2");
    status.lanes[1].moving_to = Some(BrokerId(3));
    assert_eq!(plan(&status), "1:143, 2:231, 2:431, remove 2");
    // Broker 2 has been removed and is still a voter.
    status.brokers.remove(1);
    status.lanes.clear();
    assert_eq!(plan(&status), "remove 2");
    status.voters.remove(1);
    assert!(plan_removal(&status, BrokerId(2), &[]).is_err());
}

#[test]
fn impossible_removal_names_its_reason() {
    let three = status("123", "---");
    let (lane, broker) = (LaneId(1), BrokerId(3));
    assert_eq!(plan_removal(&three, broker, &[]), Err(NoPlan::NoPlace { lane, broker }));
    let four = status("123", "----");
    let nobody = Err(NoPlan::UnknownBroker { broker: BrokerId(9) });
    assert_eq!(plan_removal(&four, broker, &[BrokerId(9)]), nobody);
    assert_eq!(plan_removal(&four, BrokerId(9), &[]), nobody);
    let refused = plan_removal(&four, broker, &[BrokerId(1)]);
    assert_eq!(refused, Err(NoPlan::NoPlace { lane, broker }), "the broker has a replica already");
    let mut drains = status("123", "----");
    drains.brokers[3].is_draining = true;
    assert_eq!(plan_removal(&drains, broker, &[]), Err(NoPlan::NoPlace { lane, broker }));
    let mut single = status("3", "----");
    single.brokers[2].is_alive = Some(false);
    assert_eq!(plan_removal(&single, broker, &[]), Err(NoPlan::OnlyCopy { lane, broker }));
    let mut unknown = status("123", "----");
    unknown.brokers.iter_mut().for_each(|it| it.is_alive = None);
    assert_eq!(plan_removal(&unknown, broker, &[]), Err(NoPlan::ControllerUnreachable));
    assert_eq!(plan_balance(&unknown), Err(NoPlan::ControllerUnreachable));
}

#[test]
fn replicas_prefer_free_racks_then_the_emptiest_broker() {
    // Broker 5 has the most replicas, but broker 4 shares a rack with broker 2.
    let racks = status("123 143 125 145 152", "abcbc");
    let steps = plan_removal(&racks, BrokerId(3), &[]).expect("a plan");
    assert_eq!(text(&steps), "drain 3, 1:125, 2:145, remove 3");
    // Without racks, the broker with the fewest replicas gets the first one, after which both have the same number.
    let anywhere = status("123 123 145 125 125", "-----");
    let steps = plan_removal(&anywhere, BrokerId(3), &[]).expect("a plan");
    assert_eq!(text(&steps), "drain 3, 1:124, 2:124, remove 3");
}

#[test]
fn new_broker_gets_its_share_of_replicas_and_leadership() {
    let mut status = status("123 123 132 132 231 231 213 213 312 312 321 321", "----");
    let steps = plan_balance(&status).expect("a plan");
    assert!(steps.iter().all(|step| !matches!(step, Operation::Drain { .. })));
    balance(&mut status);
    assert_eq!(plan_balance(&status), Ok(vec![]));
    assert_eq!(counts(&status, has), [9, 9, 9, 9]);
    assert_eq!(leads(&status), [3, 3, 3, 3]);
    assert!(steps.len() <= 9 + 9, "{}", text(&steps));
}

#[test]
fn balanced_cluster_needs_no_steps_for_draining_or_dead_brokers() {
    let balanced = status("123 231 312", "---");
    assert_eq!(plan_balance(&balanced), Ok(vec![]));
    let mut fourth = status("123 231 312", "----");
    fourth.brokers[3].is_draining = true;
    assert_eq!(plan_balance(&fourth), Ok(vec![]));
    fourth.brokers[3].is_draining = false;
    fourth.brokers[3].is_alive = Some(false);
    assert_eq!(plan_balance(&fourth), Ok(vec![]));
}

#[test]
fn last_broker_of_three_is_not_called_balanced() {
    let mut status = status("123 123 123", "---");
    status.brokers[1..].iter_mut().for_each(|broker| broker.is_alive = Some(false));
    assert_eq!(plan_balance(&status), Err(NoPlan::ControllerUnreachable));
}

#[test]
fn balancing_never_puts_all_replicas_into_one_rack() {
    // No step moves a replica into a rack that has one already.
    let mut status = status("123 124 153 154 123 124", "abcca");
    for _ in 0..100 {
        let steps = plan_balance(&status).expect("a plan");
        let Some(step) = steps.first() else { break };
        carry_out(&mut status, step);
        for lane in &status.lanes {
            let rack = |id: BrokerId| status.broker(id).expect("a broker").rack.clone();
            let mut racks: Vec<_> = lane.replicas.iter().map(|it| rack(it.broker)).collect();
            racks.sort();
            racks.dedup();
            assert!(racks.len() >= 2, "{lane:?}");
        }
    }
    assert_eq!(plan_balance(&status), Ok(vec![]));
}

/// Checks a plan's text, and that it resumes with the remaining steps after an interruption at any step.
fn expect_plan(
    status: &mut ClusterStatusReply,
    plan: impl Fn(&ClusterStatusReply) -> Result<Vec<Operation>, NoPlan>,
    expected: &str,
) {
    let steps = plan(status).expect("a plan");
    assert_eq!(text(&steps), expected);
    for (done, step) in steps.iter().enumerate() {
        assert_eq!(plan(status).expect("a plan"), steps[done..]);
        carry_out(status, step);
    }
}

#[test]
fn more_replicas_go_to_other_racks_and_fewer_keep_the_racks_apart() {
    let mut status = status("1 1", "aabcc");
    expect_plan(&mut status, |status| plan_replicas(status, 3), "replicas 3, 1:134, 2:153");
    expect_plan(&mut status, |status| plan_replicas(status, 5), "replicas 5, 1:13425, 2:15324");
    assert_eq!(plan_replicas(&status, 5), Err(NoPlan::VotersNotReady));
    expect_plan(&mut status, |status| plan_replicas(status, 3), "replicas 3, 1:134, 2:153");
    let too_few = NoPlan::TooFewBrokers { wanted: 7, available: 5 };
    assert_eq!(plan_replicas(&status, 7), Err(too_few));
}

#[test]
fn only_copy_moves_through_a_second_replica() {
    let to_3 = |status: &ClusterStatusReply| plan_move_of_only_copy(status, LaneId(1), BrokerId(3));
    expect_plan(&mut status("1", "---"), to_3, "1:13, 1→3, 1:3");
    let removal = |status: &ClusterStatusReply| plan_removal(status, BrokerId(1), &[]);
    expect_plan(&mut status("1 2", "--"), removal, "1:12, drain 1, 1:2, remove 1");
}

#[test]
fn copies_that_a_plan_makes_pointless_are_canceled_and_not_awaited() {
    let is_ordered = |step: &Operation, status: &ClusterStatusReply| {
        standing(step, status) == Standing::Canceled
    };
    let mut moving = status("123", "----");
    moving.lanes[0].adding = vec![replica(BrokerId(4))];
    moving.lanes[0].moving_to = Some(BrokerId(1));
    assert!(!is_ordered(&plan_balance(&moving).expect("a plan")[0], &moving));
    moving.brokers[3].is_alive = Some(false);
    let removal = plan_removal(&moving, BrokerId(4), &[]).expect("a plan");
    assert_eq!(text(&removal), "1:123, remove 4");
    assert!(is_ordered(&removal[0], &moving));

    let mut growing = status("1", "---");
    growing.lanes[0].adding = [2, 3].map(BrokerId).map(replica).into();
    growing.lanes[0].moving_to = Some(BrokerId(1));
    assert_eq!(text(&plan_replicas(&growing, 3).expect("a plan")), "replicas 3, 1:123");
    assert_eq!(text(&plan_replicas(&growing, 1).expect("a plan")), "replicas 1, 1:1");
}

#[test]
fn disk_is_drained_onto_the_disks_with_room() {
    let mut status = status("1 1 1", "-");
    let disk =
        |(disk, free_bytes)| DiskStatus { disk, free_bytes: Some(free_bytes), has_failed: false };
    status.brokers[0].disks = [(0, 0), (1, 60 << 30), (2, 40 << 30)].map(disk).into();
    for (lane, gigabytes) in status.lanes.iter_mut().zip([20, 45, 5]) {
        lane.replicas[0].files.bytes = Some(gigabytes << 30);
    }
    let (lane, broker) = (LaneId(1), BrokerId(1));
    assert_eq!(text(&plan_disk_drain(&status, broker, 0).expect("a plan")), "2→1/1, 1→1/2, 3→1/2");
    status.brokers[0].disks[2].has_failed = true;
    assert_eq!(plan_disk_drain(&status, broker, 0), Err(NoPlan::NoRoom { lane, broker }));
}

const UNIT: u64 = 100 << 10;

/// A status like above, with the load of each lane in units of 100 KiB per second.
fn loaded(lanes: &str, loads: &[u64]) -> ClusterStatusReply {
    let mut status = status(lanes, "----");
    for (lane, load) in status.lanes.iter_mut().zip(loads) {
        lane.load = Some(LaneLoad { load: load * UNIT, ..LaneLoad::default() });
    }
    status
}

fn load_of(status: &ClusterStatusReply, id: BrokerId) -> u64 {
    let of_it = status.lanes.iter().filter(|lane| lane.preferred() == Some(id));
    of_it.filter_map(|lane| lane.load).map(|load| load.load / UNIT).sum()
}

fn loads(status: &ClusterStatusReply) -> Vec<u64> {
    status.brokers.iter().map(|broker| load_of(status, broker.id)).collect()
}

/// Executes a plan to completion, recomputing it after each step.
fn balance(status: &mut ClusterStatusReply) -> Vec<Operation> {
    let mut done = Vec::new();
    while let Some(step) = plan_balance(status).expect("a plan").into_iter().next() {
        carry_out(status, &step);
        done.push(step);
        assert!(done.len() < 100, "{}", text(&done));
    }
    done
}

#[test]
fn busy_lanes_are_spread_even_if_lane_counts_become_uneven() {
    // Two lanes per broker, but both lanes of broker 1 are busy.
    let mut status = loaded("1234 1324 2341 2413 3412 3124 4123 4231", &[50, 40, 0, 5, 0, 5, 0, 5]);
    assert_eq!(loads(&status), [90, 5, 5, 5]);
    assert_eq!(text(&plan_balance(&status).expect("a plan")), "2→2");
    balance(&mut status);
    assert_eq!(loads(&status), [50, 45, 5, 5]);
    // A single busy lane stays, and the quiet lanes on the same broker move away.
    let mut status = loaded("1234 1324 1432 2341", &[90, 10, 10, 0]);
    balance(&mut status);
    assert_eq!(loads(&status), [20, 90, 0, 0]);
}

#[test]
fn two_brokers_with_equal_maximum_load_give_away_one_lane_each() {
    let mut status = loaded("1234 1234 2143 2143 3412", &[30, 30, 30, 30, 0]);
    assert_eq!(balance(&mut status).len(), 2);
    assert_eq!(loads(&status), [30, 30, 30, 30]);
}

#[test]
fn small_improvements_cause_no_transfer() {
    // A transfer would only lower the load from 100 to 95.
    let small = loaded("1234 1234 2341 3412 4123", &[95, 5, 60, 60, 60]);
    assert_eq!(plan_balance(&small), Ok(vec![]));
    // A transfer would only move the same load to another broker.
    let single = loaded("1234 2341 3412 4123", &[90, 0, 0, 0]);
    assert_eq!(plan_balance(&single), Ok(vec![]));
}

#[test]
fn idle_lanes_are_spread_by_count_and_unknown_load_blocks_transfers() {
    let mut idle = loaded("1234 1234 1234 1234", &[0, 0, 0, 0]);
    balance(&mut idle);
    assert_eq!(leads(&idle), [1, 1, 1, 1]);
    let mut unknown = loaded("1234 1234 1234 1234", &[90, 50, 0, 0]);
    unknown.lanes[3].load = None;
    assert_eq!(plan_balance(&unknown), Err(NoPlan::LoadNotKnown { lane: LaneId(4) }));
    // A lane without a leader has no load.
    unknown.lanes[3].leader = None;
    assert_eq!(text(&plan_balance(&unknown).expect("a plan")), "1→2");
}

#[test]
fn dead_and_draining_brokers_get_no_load_and_keep_their_lanes() {
    let mut status = loaded("1234 1234 2341 3412", &[50, 50, 60, 0]);
    status.brokers[2].is_draining = true;
    status.brokers[3].is_alive = Some(false);
    // Broker 2 leads the lane of broker 3 in the meantime.
    status.lanes[3].leader = Some(BrokerId(2));
    status.lanes[3].load = Some(LaneLoad { load: 45 * UNIT, ..LaneLoad::default() });
    assert_eq!(plan_balance(&status), Ok(vec![]));
    status.lanes[3].load = Some(LaneLoad::default());
    status.lanes[2].load = Some(LaneLoad::default());
    assert_eq!(text(&plan_balance(&status).expect("a plan")), "1→2");
}

/// Random lanes, each with three replicas on four brokers.
fn any_lanes(random: &mut Random, count: u64) -> String {
    let mut lane = || {
        let first = random.below(4);
        let others = [1, 2, 3].map(|step| (first + step) % 4 + 1);
        let left_out = random.below(3) as usize;
        let others: String =
            (0..3).filter(|at| *at != left_out).map(|at| others[at].to_string()).collect();
        format!("{}{others}", first + 1)
    };
    (0..count).map(|_| lane()).collect::<Vec<_>>().join(" ")
}

#[test]
fn no_step_is_undone_by_the_next() {
    // Broker 1 can only give a lane to broker 4 through broker 2.
    let mut idle = loaded("123 123 123 241 241 243 341 342 413", &[0; 9]);
    balance(&mut idle);
    assert_eq!(leads(&idle), [3, 2, 2, 2]);
    // Loads that are negligible for a broker with many cores, and high for one with a single core.
    for seed in 0..2_000 {
        let mut random = Random::new(seed);
        let count = 3 + random.below(20);
        let mut status = loaded(&any_lanes(&mut random, count), &[]);
        let most = 1 << random.below(20);
        for lane in &mut status.lanes {
            let load = random.below(most);
            lane.load = Some(LaneLoad { load, ..LaneLoad::default() });
        }
        for broker in &mut status.brokers {
            broker.shards = 1 + random.below(5) as u16;
        }
        balance(&mut status);
    }
}

#[test]
fn random_clusters_reach_balance_without_raising_the_maximum_load() {
    let mut transfers = 0;
    for seed in 0..500 {
        let mut random = Random::new(seed);
        let count = 3 + random.below(10);
        let lanes = any_lanes(&mut random, count);
        let loads: Vec<u64> = (0..count)
            .map(|_| {
                let bits = random.below(10);
                random.below(1 << bits)
            })
            .collect();
        let mut status = loaded(&lanes, &loads);
        if random.below(4) == 0 {
            status.brokers[random.below(4) as usize].is_draining = true;
        }
        let places: Vec<BrokerId> =
            status.brokers.iter().filter(|it| !it.is_draining).map(|it| it.id).collect();
        // Balance replicas first, since that moves leadership too.
        let steps = balance(&mut status);
        assert_eq!(plan_balance(&status), Ok(vec![]), "seed {seed}");
        for step in &steps {
            if let Operation::Transfer { lane, to } = step {
                transfers += 1;
                assert!(places.contains(to), "seed {seed}: {lane} to {to}");
            }
        }
        // Only leadership moves from here on, under any load.
        for lane in &mut status.lanes {
            let load = random.below(1_000) * UNIT;
            lane.load = Some(LaneLoad { load, ..LaneLoad::default() });
        }
        let most = |status: &ClusterStatusReply| {
            places.iter().map(|id| load_of(status, *id)).max().expect("some")
        };
        let mut before = most(&status);
        for step in plan_balance(&status).expect("a plan") {
            assert!(matches!(step, Operation::Transfer { .. }), "seed {seed}: {step:?}");
            carry_out(&mut status, &step);
            let after = most(&status);
            assert!(after <= before, "seed {seed}: {before} became {after}");
            before = after;
        }
        assert_eq!(plan_balance(&status), Ok(vec![]), "seed {seed}");
    }
    assert!(transfers > 100, "{transfers}");
}

/// Gives these brokers a second shard as a pool, to which the last lane belongs.
fn with_pool(mut status: ClusterStatusReply, brokers: &[usize]) -> ClusterStatusReply {
    let name = "fast".parse().unwrap();
    for number in brokers {
        status.brokers[number - 1].shards = 2;
        status.brokers[number - 1].pools.push(Pool::new(name, 1));
    }
    status.lanes.last_mut().unwrap().class.purpose = LanePurpose::MadeFor(name);
    status
}

#[test]
fn lane_of_a_pool_moves_to_the_brokers_with_the_pool_unless_that_crowds_a_rack() {
    let mut open = with_pool(status("123 234 341 412 123", "----"), &[2, 3, 4]);
    assert!(is_share_due(&open));
    balance(&mut open);
    assert_eq!(counts(&open, has), [3, 4, 4, 4]);
    assert!(!has(&open.lanes[4], BrokerId(1)) && !is_share_due(&open));

    let mut racks = with_pool(status("123 214 312 412 123", "abcc"), &[2, 3, 4]);
    balance(&mut racks);
    assert!(has(&racks.lanes[4], BrokerId(1)));
    assert_ne!(racks.lanes[4].preferred(), Some(BrokerId(1)));
}

#[test]
fn lost_replica_of_a_pool_is_rebuilt_in_the_pool_if_possible() {
    let lost = [(LaneId(2), BrokerId(3))].into();
    for (brokers, expected) in [(&[1, 2, 3, 5][..], "2:125"), (&[1, 2, 3], "2:124")] {
        let status = with_pool(status("125 123", "-----"), brokers);
        assert_eq!(text(&plan_repair(&status, &lost).unwrap().steps), expected);
    }
}
