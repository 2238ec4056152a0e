//! A cluster heals itself: it replaces dead brokers and disks, and gives new brokers their share.

mod public_reports;

use std::cell::Cell;
use std::rc::Rc;

use corelog_base::io::disk::DirectoryId;
use corelog_base::io::time::Nanos;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::message::{ClusterStatusReply, HealingState, Operation};
use corelog_shard::ShardConfig;
use corelog_shard::event::{DirectoryMeasure, Event};
use corelog_sim::cluster::{Cluster, number};

use super::leadership_transfer::Story;

const REPLACE_AFTER_SECONDS: u64 = 4;

fn heals(config: &mut ShardConfig) {
    config.replace_after = Some(Nanos::from_secs(REPLACE_AFTER_SECONDS));
}

impl Story {
    /// Brokers with self-healing enabled, and a partition in each lane.
    fn healing(brokers: usize) -> Self {
        Self::with(Cluster::with(&vec![1; brokers], heals), 2 * brokers as u32)
    }

    fn controller_status(&mut self) -> ClusterStatusReply {
        self.status(self.metadata_leader())
    }

    fn healing_state(&mut self) -> HealingState {
        self.controller_status().healing.expect("the controller answers").state
    }

    fn copies_on(&mut self, broker: usize) -> usize {
        let lanes = self.controller_status().lanes;
        lanes.iter().filter(|lane| lane.replica(number(broker)).is_some()).count()
    }

    /// Advances time by `seconds`, with some load and with disk reports from the brokers.
    fn live(&mut self, seconds: u64) {
        for _ in 0..seconds {
            for member in self.cluster.brokers.iter_mut().filter(|member| member.is_alive) {
                let measure = DirectoryMeasure { free_bytes: 1 << 40, file_bytes: 0 };
                member.world.tell(0, Event::SpaceMeasured { directories: vec![measure; 2] });
            }
            self.cluster.pass(Nanos::from_secs(1));
            self.load();
            self.cluster.said.clear();
        }
    }

    /// Waits until healing is idle, and every lane has three replicas that are caught up.
    fn await_healed(&mut self) {
        for _ in 0..30 {
            self.live(1);
            let lanes = self.controller_status().lanes;
            let mut replicas = lanes.iter().flat_map(|lane| &lane.replicas);
            if self.healing_state() == HealingState::Idle && replicas.all(|it| it.is_caught_up) {
                assert!(lanes.iter().all(|lane| lane.replicas.len() == 3), "{lanes:?}");
                return self.check();
            }
        }
        panic!("not healed: {:?}", self.controller_status());
    }

    /// Kills a broker once its records have reached the others. The wait is needed because `load` asks only for
    /// acknowledgment from the leader's memory.
    fn lose(&mut self, broker: usize) {
        self.cluster.pass(Nanos::from_millis(200));
        self.cluster.kill(broker);
    }
}

#[test]
fn spare_broker_takes_the_vote_of_a_dead_one_so_that_a_second_death_stops_no_election() {
    let configure = |config: &mut ShardConfig| config.replace_after = Some(Nanos::from_secs(900));
    let mut story = Story::with(Cluster::with(&[1; 3], configure), 6);
    let spare = story.cluster.join(&[0]);
    story.live(3);
    let dead = story.metadata_leader();
    story.lose(dead);

    story.live(25);
    assert!(story.controller_status().voters.contains(&number(dead)), "it may only restart");
    story.live(10);
    let status = story.controller_status();
    assert_eq!(status.learners, [number(dead)]);
    assert!(status.voters.contains(&number(spare)));
    assert_eq!((story.healing_state(), story.copies_on(dead)), (HealingState::Waiting, 6));

    story.lose(story.metadata_leader());
    story.cluster.pass(Nanos::from_secs(3));
    assert!(story.cluster.metadata_leader().is_some());
}

#[test]
fn five_brokers_lose_two_one_after_the_other_and_a_new_one_gets_its_share() {
    let mut story = Story::healing(5);
    story.live(2);
    for _ in 0..2 {
        let dead = story.metadata_leader();
        story.lose(dead);
        story.await_healed();
        assert_eq!(story.copies_on(dead), 0);
        let voters = story.controller_status().voters;
        assert!(voters.len() == 3 && !voters.contains(&number(dead)), "{voters:?}");
    }

    let new = story.cluster.join(&[story.metadata_leader()]);
    story.live(2);
    story.await_healed();
    assert_eq!(story.copies_on(new), 7);
    assert!(story.controller_status().led_by(number(new)).count() >= 2);

    // Any of the four may fail now.
    story.lose(story.metadata_leader());
    story.check();
}

#[test]
fn paused_healing_outlasts_its_controller_and_acts_when_it_is_resumed() {
    let mut story = Story::healing(4);
    story.operate(Operation::PauseHealing { is_paused: true });
    let dead = story.metadata_leader();
    story.lose(dead);
    story.live(2 * REPLACE_AFTER_SECONDS);
    let status = story.controller_status();
    let healing = status.healing.unwrap();
    assert_eq!((healing.state, healing.replicas_lost), (HealingState::Paused, 6));
    assert!(status.voters.contains(&number(dead)));
    let follower = (0..4).find(|at| ![dead, story.metadata_leader()].contains(at)).unwrap();
    assert_eq!(story.status(follower).healing, Some(healing));

    story.operate(Operation::PauseHealing { is_paused: false });
    story.await_healed();
    assert_eq!(story.copies_on(dead), 0);
}

#[test]
fn healing_stops_when_a_third_of_the_brokers_vanish_together() {
    let mut story = Story::healing(6);
    [4, 5].into_iter().for_each(|dead| story.lose(dead));
    story.live(2 * REPLACE_AFTER_SECONDS);
    assert!(story.copies_on(4) + story.copies_on(5) >= 12, "a replica has moved");
    assert_eq!(story.healing_state(), HealingState::TooManyAbsent);
}

#[test]
fn new_controller_does_not_take_an_earlier_death_for_a_part_of_a_mass_failure() {
    let mut story = Story::healing(5);
    story.operate(Operation::PauseHealing { is_paused: true });
    let controller = story.metadata_leader();
    story.lose((controller + 1) % 5);
    story.live(2 * REPLACE_AFTER_SECONDS);

    // Resuming accepts the first broker's death, but only in the memory of the controller, which dies next.
    story.cluster.withhold(|said| said.kind == FrameKind::PeerLane);
    story.operate(Operation::PauseHealing { is_paused: false });
    story.cluster.kill(controller);
    story.cluster.stop_withholding();
    story.cluster.pass(Nanos::from_secs(3));
    assert_eq!(story.healing_state(), HealingState::Waiting);
}

#[test]
fn drained_learner_gets_no_vote_until_it_is_back_in_service() {
    let mut story = Story::with(Cluster::new(3), 3);
    let drained = story.cluster.join(&[0]);
    story.live(3);
    story.operate(Operation::Drain { broker: number(drained) });
    story.cluster.join(&[0]);
    story.live(3);
    assert_eq!(story.controller_status().voters.len(), 3);

    story.operate(Operation::Undrain { broker: number(drained) });
    story.live(3);
    assert_eq!(story.controller_status().voters.len(), 5);
}

#[test]
fn drained_broker_keeps_its_replicas_while_it_is_down() {
    let mut story = Story::healing(4);
    story.operate(Operation::Drain { broker: number(1) });
    story.live(2);
    story.lose(1);
    story.live(2 * REPLACE_AFTER_SECONDS);
    assert!(story.copies_on(1) >= 6, "a replica has moved");
}

#[test]
fn replicas_of_a_lost_disk_are_rebuilt_on_another_broker_or_else_on_another_disk() {
    for brokers in [3, 4] {
        let has_lost_disk = Rc::new(Cell::new(false));
        let is_lost = Rc::clone(&has_lost_disk);
        let configure = move |config: &mut ShardConfig| {
            heals(config);
            config.directories = 2;
            if is_lost.get() && config.broker == number(1) {
                config.missing_directories = vec![DirectoryId(1)];
            }
        };
        let mut story = Story::with(Cluster::with(&vec![1; brokers], configure), 8);
        let on_lost_disk = |story: &mut Story| {
            let lanes = story.controller_status().lanes;
            let replicas = lanes.iter().filter_map(|lane| lane.replica(number(1)));
            replicas.filter(|replica| replica.files.disk == 1).count()
        };
        story.live(2);
        assert!(on_lost_disk(&mut story) > 0);

        has_lost_disk.set(true);
        story.lose(1);
        story.cluster.restart(1);
        story.cluster.pass(Nanos::from_secs(2));
        story.await_healed();
        assert_eq!(on_lost_disk(&mut story), 0, "with {brokers} brokers");
    }
}

#[test]
fn cluster_that_has_healed_makes_no_further_move() {
    let mut story = Story::healing(3);
    story.cluster.join(&[0]);
    story.live(2);
    story.await_healed();
    assert_eq!(story.copies_on(3), 4);

    // The last lanes return to their preferred leaders.
    story.live(8);
    let version = story.controller_status().version;
    story.live(10 * REPLACE_AFTER_SECONDS);
    assert_eq!(story.controller_status().version, version);
}
