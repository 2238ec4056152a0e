//! Tests which leadership transfers result from given lane loads.

use corelog_base::io::disk::DirectoryId;
use corelog_base::io::random::Random;
use corelog_protocol::ids::{Epoch, Lsn, Position};
use corelog_protocol::pool::Pool;
use corelog_replica::{FollowerProgress, LaneLoad, LaneProgress, LaneReport, Rates};

use super::*;
use crate::state::Outcome;
use crate::{BrokerRecord, LaneReplica};

const EVERY: Nanos = Nanos::from_secs(60);
const NOISE: u64 = 1_000;

/// Reachable brokers, and lanes whose leaders report their loads.
struct TestCluster {
    state: State,
    failover: Failover,
    balancer: Balancer,
    now: Monotonic,
    /// Reported load by lane. Only served bytes are reported, so this is the load itself.
    loads: Vec<u64>,
    /// A broker whose replicas lag in every lane.
    lags: Option<BrokerId>,
    silent: Option<BrokerId>,
}

impl TestCluster {
    /// Each lane is given as its replicas and its load: "123" with 60 is led by broker 1.
    fn new(brokers: usize, lanes: &[(&str, u64)]) -> Self {
        Self::with_cores(&vec![1; brokers], lanes)
    }

    /// `cores` gives each broker's core count.
    fn with_cores(cores: &[u16], lanes: &[(&str, u64)]) -> Self {
        let mut state = State::default();
        for (id, cores) in (1..).zip(cores) {
            let record = BrokerRecord::for_test(BrokerId(id), *cores);
            state.apply(&Command::BrokerRegister { record });
        }
        let set = |(replicas, _): &(&str, u64)| {
            let ids = replicas.chars().filter_map(|digit| digit.to_digit(10)).map(BrokerId);
            ids.map(|broker| LaneReplica { broker, directory: DirectoryId(0) }).collect()
        };
        state.apply(&Command::Boot { lanes: lanes.iter().map(set).collect() });
        let now = Monotonic(0) + Nanos::from_secs(100);
        let mut failover = Failover::new(BrokerId(1), Nanos::from_millis(500));
        failover.reset(now, None);
        let mut balancer = Balancer::new(BalanceConfig { every: EVERY, noise: NOISE });
        balancer.reset(now);
        let loads = lanes.iter().map(|(_, load)| *load).collect();
        let mut town = Self { state, failover, balancer, now, loads, lags: None, silent: None };
        let ids: Vec<LaneId> = town.state.lanes().iter().map(|lane| lane.id).collect();
        ids.into_iter().for_each(|id| town.name_leader(id));
        _ = town.failover.tick(now, &town.state);
        town
    }

    /// Appoints the desired leader of a lane.
    fn name_leader(&mut self, id: LaneId) {
        let lane = self.state.lane(id).expect("it is there");
        let (lane, epoch, broker) = (lane.id, lane.epoch, lane.desired_leader());
        let position = Position::default();
        let command = Command::LaneLeader { lane, epoch, broker, position };
        assert_eq!(self.state.apply(&command), Outcome::Applied);
    }

    /// Delivers reports from all brokers and lane leaders.
    fn tell(&mut self) {
        let brokers: Vec<BrokerId> = self.state.brokers().map(|broker| broker.id).collect();
        for id in brokers.into_iter().filter(|id| Some(*id) != self.silent) {
            self.failover.brokers.on_contact(id, self.now);
        }
        for (lane, load) in self.state.lanes().iter().zip(&self.loads) {
            let Some(leader) = lane.leader_id() else { continue };
            let others = lane.replicas.iter().map(|it| it.broker).filter(|id| *id != leader);
            let follower = |broker| FollowerProgress {
                broker,
                durable: Lsn(9),
                is_caught_up: self.lags != Some(broker) && self.silent != Some(broker),
            };
            let (id, epoch, end) = (lane.id, lane.epoch, Lsn(9));
            let followers = others.map(follower).collect();
            let progress = LaneProgress { lane: id, epoch, end, followers };
            self.failover.on_report(leader, LaneReport::Progress(progress), self.now);
            let rates = Rates { bytes_out: *load, ..Rates::default() };
            self.failover.on_report(
                leader,
                LaneReport::Load(LaneLoad { lane: id, epoch, rates }),
                self.now,
            );
        }
    }

    /// Runs the next check.
    fn look(&mut self) -> Option<(u32, u32)> {
        self.now = self.balancer.next_check();
        self.tell();
        match self.balancer.check(self.now, &self.state, &self.failover)? {
            Command::LanePreferLeader { lane, epoch, to } => {
                assert_eq!(self.state.lane(lane).map(|lane| lane.epoch), Some(epoch));
                Some((lane.0, to.0))
            }
            command => panic!("{command:?}"),
        }
    }

    /// Asserts that none of the next `checks` checks transfers a lane.
    fn assert_quiet(&mut self, checks: u32) {
        (0..checks).for_each(|_| assert_eq!(self.look(), None));
    }

    /// Transfers a lane to another broker, which becomes its preferred leader.
    fn transfer(&mut self, (lane, to): (u32, u32)) {
        let (lane, to) = (LaneId(lane), BrokerId(to));
        let epoch = self.state.lane(lane).expect("it is there").epoch;
        self.state.apply(&Command::LanePreferLeader { lane, epoch, to });
        let number = self.state.lane(lane).and_then(|lane| lane.transfer).expect("it moves").number;
        self.state.apply(&Command::LaneFinishTransfer { lane, epoch, number });
        self.name_leader(lane);
    }

    fn totals(&self) -> Vec<u64> {
        let led_by = |id| {
            let lanes = self.state.lanes().iter().zip(&self.loads);
            lanes.filter(|(lane, _)| lane.leader_id() == Some(id)).map(|(_, load)| load).sum()
        };
        self.state.brokers().map(|broker| led_by(broker.id)).collect()
    }
}

fn skewed() -> TestCluster {
    TestCluster::new(3, &[("123", 60_000), ("132", 40_000), ("231", 10_000), ("312", 10_000)])
}

#[test]
fn one_lane_is_transferred_after_two_equal_checks_and_then_none() {
    let mut town = skewed();
    assert_eq!(town.look(), None, "seen once");
    assert_eq!(town.look(), Some((2, 2)));
    town.transfer((2, 2));
    assert_eq!(town.totals(), [60_000, 50_000, 10_000]);
    town.assert_quiet(100);
}

#[test]
fn transfer_that_was_not_proposed_is_returned_again() {
    let mut town = skewed();
    assert_eq!((town.look(), town.look()), (None, Some((2, 2))));
    assert_eq!((town.look(), town.look()), (None, Some((2, 2))));
}

#[test]
fn small_load_differences_cause_no_transfer() {
    let lanes = [("123", 50_000), ("231", 50_000), ("312", 50_000), ("132", 2_000)];
    let mut town = TestCluster::new(3, &lanes);
    let mut random = Random::new(5);
    for _ in 0..1_000 {
        town.loads = lanes.iter().map(|(_, load)| load * (95 + random.below(11)) / 100).collect();
        assert_eq!(town.look(), None, "{:?}", town.loads);
    }
    // A nearly idle cluster is left alone, however uneven its load.
    let mut idle = TestCluster::new(3, &[("123", 600), ("123", 400), ("231", 0)]);
    idle.assert_quiet(10);
}

#[test]
fn short_or_moving_load_peak_causes_no_transfer() {
    let mut town = skewed();
    let peak = town.loads.clone();
    for _ in 0..20 {
        town.loads.clone_from(&peak);
        assert_eq!(town.look(), None);
        town.loads = vec![30_000, 0, 30_000, 30_000];
        assert_eq!(town.look(), None);
        town.loads = vec![10_000, 10_000, 90_000, 10_000];
        assert_eq!(town.look(), None);
    }
}

#[test]
fn no_transfer_unless_the_highest_load_decreases() {
    // The busiest lane would put the same load on any other broker.
    let mut town = TestCluster::new(3, &[("123", 90_000), ("231", 20_000), ("312", 0)]);
    town.assert_quiet(10);
    // A reduction from 100 to 95 is too small.
    let mut town = TestCluster::new(2, &[("12", 95_000), ("12", 5_000), ("21", 60_000)]);
    town.assert_quiet(10);
}

#[test]
fn broker_with_more_cores_gets_more_load() {
    let lanes = [("123", 60_000), ("132", 40_000), ("231", 10_000), ("312", 10_000)];
    let mut town = TestCluster::with_cores(&[4, 1, 1], &lanes);
    town.assert_quiet(10);
    let lanes = [("123", 30_000), ("123", 30_000), ("231", 60_000), ("312", 60_000)];
    let mut town = TestCluster::with_cores(&[1, 4, 1], &lanes);
    assert_eq!((town.look(), town.look()), (None, Some((1, 2))));
    let mut town = TestCluster::new(3, &lanes);
    assert_eq!((town.look(), town.look()), (None, None));
}

#[test]
fn busy_lanes_on_one_core_are_parted_although_the_brokers_are_level() {
    // Lanes 1 and 3 share shard 0 of broker 1, and lanes 2 and 4 share shard 1 of broker 2.
    let lanes = [("12", 50_000), ("21", 50_000), ("12", 50_000), ("21", 50_000)];
    let mut town = TestCluster::with_cores(&[2, 2], &lanes);
    for expected in [(1, 2), (2, 1)] {
        assert_eq!((town.look(), town.look()), (None, Some(expected)));
        town.transfer(expected);
    }
    town.assert_quiet(10);
}

type Disturb = fn(&mut TestCluster);

#[test]
fn no_transfer_while_the_cluster_is_changing_or_loads_are_unknown() {
    let disturbances: [(&str, Disturb); 6] = [
        ("it moves", |town| {
            let (lane, epoch, to) = (LaneId(4), Epoch(1), BrokerId(1));
            town.state.apply(&Command::LanePreferLeader { lane, epoch, to });
        }),
        ("it has no leader", |town| {
            town.state.apply(&Command::LaneFence { lane: LaneId(4), epoch: Epoch(2) });
        }),
        ("a broker drains", |town| {
            town.state.apply(&Command::BrokerDrain { id: BrokerId(3), is_draining: true });
        }),
        ("another one than the preferred leads", |town| {
            let (lane, epoch, broker) = (LaneId(4), Epoch(2), BrokerId(2));
            town.state.apply(&Command::LaneFence { lane, epoch });
            let position = Position::default();
            town.state.apply(&Command::LaneLeader { lane, epoch, broker, position });
        }),
        ("its replicas do not keep up", |town| town.lags = Some(BrokerId(3))),
        ("a broker is silent", |town| town.silent = Some(BrokerId(2))),
    ];
    for (why, disturb) in disturbances {
        let mut town = skewed();
        assert_eq!(town.look(), None);
        disturb(&mut town);
        for _ in 0..5 {
            assert_eq!(town.look(), None, "{why}");
        }
    }
    // The known load belongs to the previous epoch.
    let mut town = skewed();
    assert_eq!(town.look(), None);
    town.state.apply(&Command::LaneFence { lane: LaneId(4), epoch: Epoch(2) });
    town.name_leader(LaneId(4));
    let (lane, epoch, end) = (LaneId(4), Epoch(2), Lsn(9));
    let progress = LaneProgress { lane, epoch, end, followers: Vec::new() };
    town.failover.on_report(BrokerId(3), LaneReport::Progress(progress), town.now);
    assert_eq!(town.balancer.check(town.now, &town.state, &town.failover), None);
    assert_eq!((town.look(), town.look()), (None, Some((2, 2))), "the transfer is requested again");
}

#[test]
fn new_controller_leader_needs_two_checks_of_its_own() {
    let mut town = skewed();
    assert_eq!(town.look(), None);
    town.balancer.reset(town.now);
    assert_eq!(town.look(), None);
    assert_eq!(town.look(), Some((2, 2)));
}

#[test]
fn balancing_random_clusters_terminates_and_never_raises_the_highest_load() {
    let sets = ["123", "124", "134", "234", "231", "412", "321", "432", "14", "41"];
    let mut moves = 0;
    for seed in 0..1_000 {
        let mut random = Random::new(seed);
        let count = 1 + random.below(12) as usize;
        let lanes: Vec<(&str, u64)> = (0..count)
            .map(|_| {
                let set = sets[random.below(sets.len() as u64) as usize];
                let bits = random.below(20);
                (set, random.below(1 << bits))
            })
            .collect();
        let mut town = TestCluster::new(4, &lanes);
        let mut quiet = 0;
        let mut rounds = 0;
        while quiet < 4 {
            rounds += 1;
            assert!(rounds < 200, "seed {seed} does not come to rest: {lanes:?}");
            let before = town.totals();
            let Some(next) = town.look() else {
                quiet += 1;
                continue;
            };
            (quiet, moves) = (0, moves + 1);
            town.transfer(next);
            let after = town.totals();
            let sorted = |mut totals: Vec<u64>| {
                totals.sort_unstable_by(|one, other| other.cmp(one));
                totals
            };
            let (before, after) = (sorted(before), sorted(after));
            assert!(after < before, "seed {seed}: {before:?} became {after:?}");
        }
    }
    assert!(moves > 100, "{moves}");
}

#[test]
fn busy_pool_keeps_its_lanes_and_hides_no_other_imbalance() {
    let lanes = [("123", 60_000), ("123", 40_000), ("123", 900_000), ("123", 900_000)];
    let mut cluster = TestCluster::new(3, &lanes);
    let mut record = BrokerRecord::for_test(BrokerId(1), 2);
    record
        .options
        .pools
        .push(Pool { lanes: vec![LaneId(3), LaneId(4)], ..Pool::new("fast".parse().unwrap(), 1) });
    cluster.state.apply(&Command::BrokerRegister { record });

    assert_eq!(cluster.look(), None);
    assert_eq!(cluster.look(), Some((1, 2)));
}
