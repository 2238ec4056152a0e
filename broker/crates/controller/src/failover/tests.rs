use corelog_base::io::random::Random;
use corelog_protocol::ids::{Epoch, Lsn, Position};
use corelog_replica::{FenceAnswer, LaneReport, Rates};

use super::*;
use crate::BrokerRecord;
use crate::boot::boot_command;
use crate::fence::PREFERRED_WAIT;
use crate::lag::LAG_PATIENCE;
use crate::state::Outcome;
use crate::supervision::SERVE_TIMEOUT;

const DETECT: Nanos = Nanos::from_millis(500);
const ME: BrokerId = BrokerId(1);

fn ms(millis: u64) -> Monotonic {
    Monotonic(0) + Nanos::from_millis(millis)
}

/// The fence response from a replica that is not repairing and has lost no files.
fn fence_answered(
    lane: LaneId,
    epoch: Epoch,
    readable_end: Position,
    acked_bound: Position,
) -> LaneReport {
    LaneReport::FenceAnswered(FenceAnswer {
        lane,
        epoch,
        readable_end,
        acked_bound,
        is_repairing: false,
        loss: corelog_replica::Loss::None,
    })
}

fn stepped_down(lane: LaneId, epoch: u64) -> LaneReport {
    LaneReport::SteppedDown { lane, epoch: Epoch(epoch) }
}

fn offered(lane: LaneId, candidates: Vec<BrokerId>, is_draining: bool) -> LaneReport {
    LaneReport::TransferOffered { lane, epoch: Epoch(1), candidates, is_draining }
}

/// Reports that transfer `number` of lane 2 is ready.
fn ready(number: u64) -> LaneReport {
    LaneReport::TransferReady { lane: LaneId(2), epoch: Epoch(1), number }
}

/// Three brokers, each the preferred leader of one lane. Broker 1 is the controller leader.
struct Cluster {
    state: State,
    failover: Failover,
}

impl Cluster {
    fn new() -> Self {
        let mut state = State::with_brokers(3);
        let command = boot_command(&state.brokers().collect::<Vec<_>>(), 1, 3);
        state.apply(&command);
        let mut failover = Failover::new(ME, DETECT);
        failover.reset(ms(0), None);
        Self { state, failover }
    }

    /// All lanes are led by their preferred leaders, which have reported that they are serving.
    fn led() -> Self {
        let mut cluster = Self::new();
        for lane in 1..=3 {
            for broker in 1..=3 {
                cluster.answer(broker, lane, 1, 0, 0);
            }
        }
        assert_eq!(cluster.run(0), 3);
        assert_eq!(cluster.leaders(), [(1, 1), (1, 2), (1, 3)]);
        (1..=3).for_each(|lane| cluster.serve(lane, 0));
        assert_eq!(cluster.run(0), 0);
        cluster
    }

    fn report(&mut self, from: u32, report: LaneReport, at: u64) {
        self.failover.on_report(BrokerId(from), report, ms(at));
    }

    fn answer(&mut self, from: u32, lane: u32, epoch: u64, end: u64, at: u64) {
        let position = Position { epoch: Epoch(u64::from(end > 0)), end: Lsn(end) };
        let (readable_end, acked_bound) = (position, position);
        let (lane, epoch) = (LaneId(lane), Epoch(epoch));
        self.report(from, fence_answered(lane, epoch, readable_end, acked_bound), at);
    }

    /// Makes a lane's leader report that it is serving.
    fn serve(&mut self, lane: u32, at: u64) {
        let record = self.state.lane(LaneId(lane)).expect("it is there");
        let (Some(leader), epoch) = (record.leader_id(), record.epoch) else { return };
        let (lane, end) = (LaneId(lane), Lsn(0));
        let progress = LaneProgress { lane, epoch, end, followers: Vec::new() };
        self.report(leader.0, LaneReport::Progress(progress), at);
    }

    fn hear(&mut self, brokers: &[u32], at: u64) {
        brokers.iter().for_each(|id| self.failover.brokers.on_contact(BrokerId(*id), ms(at)));
    }

    fn tick(&mut self, at: u64) -> Vec<Command> {
        self.failover.tick(ms(at), &self.state)
    }

    /// Applies proposed commands until none are left, and returns how many there were.
    fn run(&mut self, at: u64) -> u32 {
        let mut count = 0;
        loop {
            let commands = self.tick(at);
            if commands.is_empty() {
                return count;
            }
            for command in commands {
                assert_eq!(self.state.apply(&command), Outcome::Applied, "{command:?}");
                count += 1;
            }
        }
    }

    /// Epoch and leader (0: none) of each lane.
    fn leaders(&self) -> Vec<(u64, u32)> {
        let leader = |lane: &LaneRecord| lane.leader_id().map_or(0, |id| id.0);
        self.state.lanes().iter().map(|lane| (lane.epoch.0, leader(lane))).collect()
    }

    fn next(&self) -> Option<u64> {
        self.failover.next_deadline().map(|at| (at - ms(0)).as_millis())
    }
}

#[test]
fn unreachable_leader_is_replaced_by_a_replica_that_answers() {
    let mut cluster = Cluster::led();
    cluster.hear(&[2, 3], 300);
    assert_eq!((cluster.run(300), cluster.next()), (0, Some(800)));
    cluster.hear(&[3], 700);
    assert_eq!(cluster.run(799), 0);
    assert_eq!(cluster.run(800), 1);
    assert_eq!(cluster.leaders(), [(1, 1), (2, 0), (1, 3)]);
    // The preferred leader is unreachable, so the election does not wait for it.
    cluster.answer(1, 2, 2, 5, 801);
    assert_eq!(cluster.run(801), 0);
    cluster.answer(3, 2, 2, 7, 802);
    assert_eq!(cluster.run(802), 1);
    assert_eq!(cluster.leaders(), [(1, 1), (2, 3), (1, 3)]);
}

#[test]
fn reachable_leader_that_does_not_serve_is_replaced_with_backoff() {
    let mut cluster = Cluster::led();
    let wait = SERVE_TIMEOUT.as_millis();
    for at in [1_000, 2_000, wait - 1] {
        cluster.hear(&[2, 3], at);
        cluster.serve(1, at);
        cluster.serve(3, at);
        assert_eq!(cluster.run(at), 0);
    }
    // Broker 2 cannot begin its epoch, because its disk or its shard hangs.
    cluster.hear(&[2, 3], wait);
    assert_eq!(cluster.run(wait), 1);
    assert_eq!(cluster.leaders(), [(1, 1), (2, 0), (1, 3)]);
    for broker in 1..=2 {
        cluster.answer(broker, 2, 2, 0, wait);
    }
    assert_eq!(cluster.run(wait), 1);
    assert_eq!(cluster.leaders()[1], (2, 2), "it is the preferred one, and answers");
    // The limit has doubled, since the broker may just be slow.
    let again = wait + 2 * wait;
    for at in (wait..again).step_by(100) {
        cluster.hear(&[2, 3], at);
        cluster.serve(1, at);
        cluster.serve(3, at);
        assert_eq!(cluster.run(at), 0, "at {at}");
    }
    cluster.hear(&[2, 3], again);
    cluster.serve(1, again);
    cluster.serve(3, again);
    assert_eq!(cluster.run(again), 1);
    assert_eq!(cluster.leaders()[1], (3, 0));
    // A serving leader is not replaced, and it resets the limit.
    for broker in 1..=3 {
        cluster.answer(broker, 2, 3, 0, again);
    }
    cluster.run(again);
    for at in (again..again + 3 * wait).step_by(500) {
        cluster.hear(&[2, 3], at);
        (1..=3).for_each(|lane| cluster.serve(lane, at));
        assert_eq!(cluster.run(at), 0, "at {at}");
    }
}

/// Broker 2 was paused, processes old messages, and still believes that it leads.
#[test]
fn late_report_of_a_former_leader_is_ignored() {
    let mut cluster = Cluster::led();
    cluster.hear(&[3], 400);
    assert_eq!(cluster.run(500), 1);
    cluster.answer(1, 2, 2, 5, 500);
    cluster.answer(3, 2, 2, 7, 500);
    assert_eq!(cluster.run(500), 1);
    for at in (500..=5_000).step_by(100) {
        cluster.hear(&[3], at);
        (1..=3).for_each(|lane| cluster.serve(lane, at));
        assert_eq!(cluster.run(at), 0, "at {at}");
    }
    let (lane, epoch, end) = (LaneId(2), Epoch(1), Lsn(0));
    let late = LaneProgress { lane, epoch, end, followers: Vec::new() };
    cluster.report(2, LaneReport::Progress(late), 5_000);
    assert_eq!(cluster.run(5_000), 0);
    assert_eq!(cluster.leaders(), [(1, 1), (2, 3), (1, 3)]);
}

#[test]
fn leader_lagging_behind_the_metadata_is_replaced() {
    let mut cluster = Cluster::led();
    for at in (0..4_000).step_by(100) {
        cluster.hear(&[2, 3], at);
        (1..=3).for_each(|lane| cluster.serve(lane, at));
        // Broker 2 hangs at index 7, while 10 has been committed since 500 ms.
        let agreed = if at < 500 { 7 } else { 10 };
        let others = [(BrokerId(2), 7), (BrokerId(3), agreed)];
        cluster.failover.on_replicated(agreed, others.into_iter(), ms(at));
        let expected = u32::from(at == 500 + LAG_PATIENCE.as_millis());
        assert_eq!(cluster.run(at), expected, "{at}");
    }
    assert_eq!(cluster.leaders(), [(1, 1), (2, 0), (1, 3)]);
    cluster.answer(2, 2, 2, 7, 3_950);
    cluster.answer(1, 2, 2, 7, 3_950);
    assert_eq!(cluster.run(3_950), 1);
    assert_eq!(cluster.leaders()[1], (2, 1), "2 answered, and is the preferred one");
}

#[test]
fn unreachable_replica_counts_in_the_quorum_but_cannot_lead() {
    let mut cluster = Cluster::led();
    cluster.hear(&[3], 400);
    assert_eq!(cluster.run(500), 1);
    cluster.answer(2, 2, 2, 9, 510);
    cluster.answer(3, 2, 2, 5, 900);
    assert_eq!(cluster.run(1_010), 0, "only 2 may lead, and it is gone again");
    cluster.hear(&[2], 1_011);
    assert_eq!(cluster.run(1_011), 1);
    assert_eq!(cluster.leaders()[1], (2, 2));
}

#[test]
fn controller_leader_is_always_reachable_for_itself() {
    let mut cluster = Cluster::led();
    cluster.serve(1, 9_999);
    assert_eq!(cluster.run(10_000), 2);
    assert_eq!(cluster.leaders(), [(1, 1), (2, 0), (2, 0)]);
    let expected = ms(9_999) + SERVE_TIMEOUT;
    assert_eq!(cluster.next(), Some((expected - ms(0)).as_millis()), "only if it does not serve");
}

#[test]
fn new_controller_leader_counts_all_brokers_as_reachable() {
    let mut cluster = Cluster::led();
    cluster.failover.reset(ms(9_000), None);
    assert_eq!(cluster.run(9_499), 0);
    assert_eq!(cluster.run(9_500), 2);
}

#[test]
fn new_controller_leader_keeps_the_last_contact_of_its_predecessor() {
    let mut cluster = Cluster::led();
    cluster.hear(&[2, 3], 8_600);
    cluster.failover.reset(ms(9_000), Some(BrokerId(2)));
    assert_eq!(cluster.run(9_099), 0);
    assert_eq!(cluster.run(9_100), 1);
    assert_eq!(cluster.leaders(), [(1, 1), (2, 0), (1, 3)]);
    assert_eq!(cluster.run(9_500), 1);
}

#[test]
fn exited_predecessor_loses_its_lanes_at_once() {
    let mut cluster = Cluster::led();
    cluster.failover.on_exited(BrokerId(2), ms(100));
    cluster.failover.reset(ms(150), Some(BrokerId(2)));
    assert_eq!(cluster.run(150), 1);
    assert_eq!(cluster.leaders(), [(1, 1), (2, 0), (1, 3)]);
}

#[test]
fn step_down_counts_only_from_the_current_leader_and_epoch() {
    let mut cluster = Cluster::led();
    let resign = |cluster: &mut Cluster, from, epoch| {
        cluster.report(from, stepped_down(LaneId(2), epoch), 10);
        cluster.run(10)
    };
    assert_eq!(resign(&mut cluster, 3, 1), 0, "it does not lead");
    assert_eq!(resign(&mut cluster, 2, 0), 0);
    assert_eq!(resign(&mut cluster, 2, 1), 1);
    assert_eq!(cluster.leaders()[1], (2, 0));
    for broker in 1..=3 {
        cluster.answer(broker, 2, 2, 4, 20);
    }
    assert_eq!(cluster.run(20), 1);
    assert_eq!(cluster.leaders()[1], (2, 2), "it is preferred, and answers");
    assert_eq!(resign(&mut cluster, 2, 1), 0);
}

/// Broker 2 can reach only the controller leader, so only its own log grows with each epoch that it begins.
#[test]
fn failed_leader_is_elected_again_only_after_all_others() {
    let mut cluster = Cluster::led();
    let mut fail = |epoch: u64, at: u64| {
        cluster.hear(&[2, 3], at);
        let leader = BrokerId(cluster.leaders()[1].1);
        cluster.report(leader.0, stepped_down(LaneId(2), epoch - 1), at);
        assert_eq!(cluster.run(at), 1);
        for (broker, end) in [(2, 4 + epoch), (1, 4), (3, 4)] {
            cluster.answer(broker, 2, epoch, end, at);
        }
        assert_eq!(cluster.run(at), 1);
        cluster.leaders()[1]
    };
    assert_eq!(fail(2, 100), (2, 2), "it has served until now");
    assert_eq!(fail(3, 200), (3, 3));
    assert_eq!(fail(4, 300), (4, 1));
    assert_eq!(fail(5, 400), (5, 2), "nobody could, and it was tried before the others");
    assert_eq!(fail(6, 500), (6, 3));
    cluster.serve(2, 600);
    assert_eq!(cluster.run(600), 0);
    assert_eq!(cluster.failover.lanes[&LaneId(2)].failed_leaders(), []);
}

#[test]
fn each_lane_has_one_command_in_flight() {
    let mut cluster = Cluster::led();
    let first = cluster.tick(500);
    assert_eq!(first.len(), 2, "{first:?}");
    assert!(cluster.tick(600).is_empty());
    let patience = SERVE_TIMEOUT.as_millis();
    assert_eq!(cluster.next(), Some(patience), "of the lane that 1 leads");
    // The command was not proposed, so it is due again.
    cluster.failover.on_dropped(&first[0], ms(601));
    assert_eq!(cluster.next(), Some(601));
    assert_eq!(cluster.tick(601), first[..1]);
    // Another leader's command was applied first. The lane is evaluated again.
    let lane = LaneId(2);
    cluster.state.apply(&Command::LaneFence { lane, epoch: Epoch(7) });
    assert!(cluster.tick(602).is_empty());
    cluster.answer(1, 2, 7, 4, 610);
    cluster.answer(3, 2, 7, 4, 610);
    assert_eq!(cluster.tick(610).len(), 1);
    cluster.answer(1, 2, 7, 3, 611);
    assert!(cluster.tick(611).is_empty(), "a leader of epoch 7 is on its way");
}

#[test]
fn election_waits_for_the_preferred_leader() {
    let mut cluster = Cluster::led();
    cluster.state.apply(&Command::LaneFence { lane: LaneId(2), epoch: Epoch(2) });
    cluster.hear(&[2], 450);
    cluster.answer(1, 2, 2, 5, 460);
    cluster.answer(3, 2, 2, 5, 460);
    assert_eq!((cluster.run(460), cluster.next()), (0, Some(560)));
    let mut answered = Cluster { state: cluster.state.clone(), failover: cluster.failover.clone() };
    answered.answer(2, 2, 2, 5, 500);
    assert_eq!((answered.run(500), answered.leaders()[1]), (1, (2, 2)));
    assert_eq!(cluster.run(560), 1);
    assert_eq!(cluster.leaders()[1], (2, 3), "next in line");
    assert_eq!(PREFERRED_WAIT.as_millis(), 100);
}

#[test]
fn fence_without_a_candidate_is_repeated_with_backoff() {
    let mut cluster = Cluster::led();
    let lane = LaneId(2);
    cluster.state.apply(&Command::LaneFence { lane, epoch: Epoch(2) });
    let mut now = 0;
    for (epoch, wait) in (2..).zip([1_000, 2_000, 4_000, 8_000, 16_000, 16_000]) {
        for from in [2, 3] {
            let readable_end = Position { epoch: Epoch(1), end: Lsn(4) };
            let acked_bound = Position { epoch: Epoch(1), end: Lsn(9) };
            let epoch = Epoch(epoch);
            cluster.report(from, fence_answered(lane, epoch, readable_end, acked_bound), now);
        }
        cluster.run(now);
        assert_eq!(cluster.leaders()[1], (epoch, 0));
        cluster.hear(&[2, 3], now + wait);
        cluster.run(now + wait - 1);
        assert_eq!(cluster.leaders()[1], (epoch, 0));
        now += wait;
        cluster.run(now);
        assert_eq!(cluster.leaders()[1], (epoch + 1, 0), "after {wait} ms");
    }
}

#[test]
fn reports_about_unknown_lanes_do_not_accumulate() {
    let mut cluster = Cluster::led();
    for lane in 4..1_000 {
        cluster.answer(2, lane, 1, 0, 1);
        cluster.report(2, stepped_down(LaneId(lane), 1), 1);
    }
    cluster.run(1);
    assert_eq!(cluster.failover.lanes.len(), 3);
}

#[test]
fn transfer_to_an_offered_candidate_ends_with_a_new_epoch() {
    let mut cluster = Cluster::led();
    let lane = LaneId(2);
    let moving = |cluster: &Cluster| cluster.state.lane(lane).unwrap().transfer;
    cluster.report(3, offered(lane, vec![ME], false), 10);
    assert_eq!(cluster.run(10), 0, "it does not lead");
    cluster.report(2, offered(lane, vec![BrokerId(3), ME], true), 11);
    assert_eq!(cluster.run(11), 1);
    let first = moving(&cluster).expect("it moves");
    assert_eq!(first.to, BrokerId(3));
    cluster.report(2, ready(first.number + 1), 12);
    cluster.report(3, ready(first.number), 12);
    assert_eq!(cluster.run(12), 0);
    cluster.report(2, ready(first.number), 13);
    assert_eq!(cluster.run(13), 1);
    assert_eq!(cluster.leaders()[1], (2, 0));
    // The preferred leader responds too.
    for broker in [2, 3] {
        cluster.answer(broker, 2, 2, 4, 20);
    }
    assert_eq!(cluster.run(20), 1);
    assert_eq!((cluster.leaders()[1], moving(&cluster)), ((2, 3), None));
}

#[test]
fn reassignment_is_cancelled_if_the_new_replica_is_unreachable_or_the_leader_drains() {
    let lane = LaneId(2);
    let begun = || {
        let mut cluster = Cluster::led();
        let record = BrokerRecord::for_test(BrokerId(4), 1);
        cluster.state.apply(&Command::BrokerRegister { record });
        let replicas = crate::usage::Usage::default()
            .replicas_on(&cluster.state, lane, &[2, 3, 4].map(BrokerId))
            .expect("known");
        let change = Command::LaneReassign { lane, epoch: Epoch(1), replicas };
        assert_eq!(cluster.state.apply(&change), Outcome::Applied);
        cluster
    };
    let moving = |cluster: &Cluster| cluster.state.lane(lane).unwrap().transfer;
    let pass = |cluster: &mut Cluster, reachable: &[u32], times: std::ops::Range<u64>| {
        for at in times.step_by(400) {
            cluster.hear(reachable, at);
            (1..=3).for_each(|lane| cluster.serve(lane, at));
            cluster.run(at);
        }
    };
    let mut cluster = begun();
    pass(&mut cluster, &[2, 3, 4], 400..100_000);
    pass(&mut cluster, &[2, 3], 100_000..130_000);
    assert!(moving(&cluster).is_some());
    pass(&mut cluster, &[2, 3], 130_000..131_000);
    assert_eq!((moving(&cluster), cluster.leaders()[1]), (None, (1, 2)));

    let mut cluster = begun();
    let offer = |cluster: &mut Cluster, at| {
        cluster.report(2, offered(lane, vec![BrokerId(3)], true), at);
        cluster.run(at);
        moving(cluster).map(|moving| moving.to)
    };
    assert_eq!((offer(&mut cluster, 10), offer(&mut cluster, 20)), (None, Some(BrokerId(3))));
}

#[test]
fn transfer_is_cancelled_after_a_timeout_or_if_its_target_fails() {
    for (is_gone, at) in [(false, 2_010), (true, 510)] {
        let mut cluster = Cluster::led();
        cluster.report(2, offered(LaneId(2), vec![BrokerId(3)], true), 10);
        assert_eq!(cluster.run(10), 1);
        let first = cluster.state.lane(LaneId(2)).unwrap().transfer.expect("it moves");
        cluster.hear(&[3], 10);
        for now in (20..at).step_by(10) {
            cluster.hear(if is_gone { &[2] } else { &[2, 3] }, now);
            cluster.run(now);
        }
        assert!(cluster.state.lane(LaneId(2)).unwrap().transfer.is_some());
        cluster.hear(if is_gone { &[2] } else { &[2, 3] }, at);
        cluster.run(at);
        assert_eq!(cluster.state.lane(LaneId(2)).unwrap().transfer, None, "{is_gone}");
        assert_eq!(cluster.leaders()[1], (1, 2), "it leads on");
        cluster.report(2, ready(first.number), at + 1);
        assert_eq!(cluster.run(at + 1), 0);
        assert_eq!(cluster.leaders()[1], (1, 2));
    }
}

#[test]
fn only_draining_brokers_transfer_several_lanes_at_once() {
    let mut cluster = Cluster::led();
    cluster.hear(&[2, 3], 10);
    let offer = |cluster: &mut Cluster, from: u32, lane: u32, to: u32, is_draining| {
        let (from, candidates) = (BrokerId(from), vec![BrokerId(to)]);
        cluster.report(from.0, offered(LaneId(lane), candidates, is_draining), 10);
        cluster.run(10)
    };
    assert_eq!(offer(&mut cluster, 2, 2, 3, false), 1);
    assert_eq!(offer(&mut cluster, 3, 3, 1, false), 0, "it is given one already");
    assert_eq!(offer(&mut cluster, 1, 1, 2, false), 0, "it gives one already");
    assert_eq!(offer(&mut cluster, 1, 1, 2, true), 1, "it leaves");
    assert_eq!(offer(&mut cluster, 3, 3, 1, true), 0, "nobody gets a lane of it who leaves");
    let drain = Command::BrokerDrain { id: BrokerId(2), is_draining: true };
    cluster.state.apply(&drain);
    assert_eq!(offer(&mut cluster, 3, 3, 2, true), 0, "nor who drains");
}

#[test]
fn lane_does_not_return_to_a_preferred_leader_that_only_the_controller_knows_to_be_unfit() {
    let mut cluster = Cluster::led();
    cluster.hear(&[2, 3], 10);
    cluster.report(2, stepped_down(LaneId(2), 1), 10);
    cluster.run(10);
    cluster.failover.brokers.set_unfit(&[BrokerId(2)], ms(10));
    cluster.answer(3, 2, 2, 1, 10);
    cluster.answer(2, 2, 2, 1, 10);
    cluster.run(10);
    assert_eq!(cluster.leaders()[1], (2, 3));

    let offer_return = |cluster: &mut Cluster| {
        let (lane, epoch, candidates) = (LaneId(2), Epoch(2), vec![BrokerId(2)]);
        let offer = LaneReport::TransferOffered { lane, epoch, candidates, is_draining: false };
        cluster.report(3, offer, 20);
        cluster.run(20)
    };
    assert_eq!(offer_return(&mut cluster), 0);
    cluster.failover.brokers.set_unfit(&[], ms(20));
    assert_eq!(offer_return(&mut cluster), 1);
}

#[test]
fn unfit_controller_transfers_its_lanes_only_if_no_successor_takes_over() {
    let mut cluster = Cluster::led();
    cluster.failover.brokers.set_unfit(&[ME], ms(0));
    let transfers = [1_900, 2_000].map(|at| {
        cluster.hear(&[2, 3], at);
        cluster.report(1, offered(LaneId(1), vec![BrokerId(2)], false), at);
        cluster.run(at)
    });
    assert_eq!(transfers, [0, 1]);
}

#[test]
fn draining_broker_does_not_keep_retrying_an_unfit_target() {
    let mut cluster = Cluster::led();
    cluster.failover.brokers.set_unfit(&[BrokerId(3)], ms(0));
    let mut attempts_at = Vec::new();
    for at in (100..40_000).step_by(100) {
        cluster.hear(&[2, 3], at);
        (1..=3).for_each(|lane| cluster.serve(lane, at));
        cluster.report(2, offered(LaneId(2), vec![BrokerId(3)], true), at);
        if cluster.run(at) > 0 && cluster.state.lane(LaneId(2)).unwrap().transfer.is_some() {
            attempts_at.push(at);
        }
    }
    assert_eq!(attempts_at, [100, 32_100]);
}

/// Brokers fail and return, responses are late, and commands are lost. Each epoch still has at most one leader, and
/// once two brokers stay up, they lead all lanes.
#[test]
fn all_lanes_get_leaders_after_random_failures() {
    for seed in 1..30 {
        println!("seed {seed}");
        let mut random = Random::new(seed);
        let mut cluster = Cluster::led();
        let mut leaders: BTreeMap<(LaneId, Epoch), BrokerId> = BTreeMap::new();
        let mut is_up = [true; 3];
        let mut waiting: Vec<Command> = Vec::new();
        let mut entered = 0;
        for step in 0..400 {
            let now = step * 50;
            let is_calm = step >= 340;
            if is_calm {
                is_up = [true, seed % 2 == 0, seed % 2 == 1];
            } else if random.chance(1, 6) {
                // Broker 1 is the controller leader and stays up.
                let at = 1 + random.below(2) as usize;
                is_up[at] = !is_up[at];
            }
            for (id, is_up) in (1..).zip(is_up) {
                if !is_up {
                    continue;
                }
                cluster.hear(&[id], now);
                for lane in 1..=3 {
                    let record = cluster.state.lane(LaneId(lane)).unwrap();
                    let (epoch, leads) = (record.epoch.0, record.leader_id());
                    if leads.is_none() && (is_calm || random.chance(1, 2)) {
                        cluster.answer(id, lane, epoch, random.below(5), now);
                    } else if leads == Some(BrokerId(id)) && !is_calm && random.chance(1, 40) {
                        let (from, lane) = (BrokerId(id), LaneId(lane));
                        cluster.report(from.0, stepped_down(lane, epoch), now);
                    } else if leads == Some(BrokerId(id)) && (is_calm || random.chance(1, 30)) {
                        cluster.serve(lane, now);
                    }
                }
            }
            waiting.extend(cluster.tick(now));
            for command in std::mem::take(&mut waiting) {
                match random.below(4) {
                    0 if !is_calm => waiting.push(command),
                    1 if !is_calm => cluster.failover.on_dropped(&command, ms(now)),
                    _ => {
                        cluster.state.apply(&command);
                        entered += u32::from(matches!(command, Command::LaneFence { .. }));
                    }
                }
            }
            for lane in cluster.state.lanes() {
                if let Some(leader) = lane.leader_id() {
                    let known = *leaders.entry((lane.id, lane.epoch)).or_insert(leader);
                    assert_eq!(known, leader, "two leaders of {:?} in {:?}", lane.id, lane.epoch);
                }
            }
        }
        let up = |leader: u32| leader > 0 && is_up[leader as usize - 1];
        assert!(cluster.leaders().iter().all(|(_, leader)| up(*leader)), "{:?}", cluster.leaders());
        assert!(entered > 5, "little has happened");
    }
}

#[test]
fn load_of_a_lane_is_kept_until_its_next_leader_has_measured() {
    let mut cluster = Cluster::led();
    let lane = LaneId(2);
    let load = |epoch, bytes_in| {
        let rates = Rates { bytes_in, ..Rates::default() };
        LaneLoad { lane, epoch: Epoch(epoch), rates }
    };
    assert_eq!(cluster.failover.load(lane), None);
    cluster.report(2, LaneReport::Load(load(1, 500)), 10);
    cluster.serve(2, 10);
    assert_eq!(cluster.failover.replication_status(&cluster.state, ms(10)).loads, [load(1, 500)]);
    cluster.report(2, stepped_down(lane, 1), 20);
    assert_eq!(cluster.run(20), 1);
    cluster.answer(1, 2, 2, 5, 30);
    cluster.answer(2, 2, 2, 5, 30);
    cluster.answer(3, 2, 2, 5, 30);
    assert_eq!(cluster.run(30), 1);
    // No leader has reported that it is serving.
    assert_eq!(cluster.failover.replication_status(&cluster.state, ms(30)).loads, []);
    cluster.serve(2, 40);
    let status = cluster.failover.replication_status(&cluster.state, ms(40));
    assert_eq!(status.rates(lane), Some(load(1, 500).rates));
    cluster.report(2, LaneReport::Load(load(2, 700)), 50);
    // A late report from the previous epoch is ignored.
    cluster.report(2, LaneReport::Load(load(1, 900)), 60);
    assert_eq!(cluster.failover.load(lane), Some(load(2, 700)));
    // Reports for unknown lanes are ignored. A new controller leader starts without reports.
    let nowhere = LaneLoad { lane: LaneId(99), ..load(9, 1) };
    cluster.report(2, LaneReport::Load(nowhere), 60);
    assert_eq!(cluster.failover.load(LaneId(99)), None);
    cluster.failover.reset(ms(70), None);
    assert_eq!(cluster.failover.load(lane), None);
}
