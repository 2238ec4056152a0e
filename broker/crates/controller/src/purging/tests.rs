use corelog_base::io::disk::DirectoryId;
use corelog_base::limits::PARTITIONS_PER_TOPIC_MAX;
use corelog_protocol::ids::{Epoch, Position};
use corelog_replica::ReplicaUsage;

use super::*;

const BROKER: BrokerId = BrokerId(1);
const LANES: [LaneId; 2] = [LaneId(1), LaneId(2)];
const GIB: u64 = 1 << 30;

#[derive(Default)]
struct Scene {
    state: State,
    usage: Usage,
    purger: Purger,
    now: Monotonic,
}

impl Scene {
    /// Each lane takes 450 GiB on the one disk, so the margin is about 100 GiB.
    fn new() -> Self {
        let mut scene = Self { state: State::with_two_lanes(), ..Self::default() };
        for lane in LANES {
            let usage = ReplicaUsage {
                lane,
                directory: DirectoryId(0),
                bytes: 450 * GIB,
                moved_bytes: 0,
                erasure: None,
                is_damaged: false,
                accepts_loss: false,
            };
            scene.usage.on_replica(&scene.state, BROKER, usage);
        }
        scene
    }

    fn report(&mut self, lane: LaneId, cleanable_bytes: u64, topics: &[(TopicId, u64)]) {
        let (version, topics) = (self.state.version(), topics.to_vec());
        self.purger.on_report(BROKER, DeletedUsage { lane, version, cleanable_bytes, topics });
    }

    fn purge(
        &mut self,
        free_bytes: u64,
        wall: Option<Wall>,
    ) -> Option<(PurgeReason, Vec<TopicId>)> {
        self.usage.on_disks(
            BROKER,
            vec![DiskUsage { directory: DirectoryId(0), free_bytes: Some(free_bytes) }],
        );
        match self.purger.next_command(&self.state, &self.usage, BROKER, self.now, wall)? {
            Command::TopicsPurge { topics, reason, .. } => Some((reason, topics)),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn topic_expires_only_by_a_trusted_clock() {
    let mut scene = Scene::new();
    let topic = scene.state.create_and_delete((1, "shop"), "orders", 1);

    assert_eq!(scene.purge(500 * GIB, Some(Wall(999))), None);
    assert_eq!(scene.purge(500 * GIB, None), None);
    assert_eq!(
        scene.purge(500 * GIB, Some(Wall(1_000))),
        Some((PurgeReason::Expired, vec![topic]))
    );
}

#[test]
fn low_disk_purges_the_oldest_topics_of_the_largest_account_until_its_margin_is_back() {
    let mut scene = Scene::new();
    let shop = scene.state.create_and_delete((1, "shop"), "orders", 1);
    let [first, second, third] =
        ["a", "b", "c"].map(|name| scene.state.create_and_delete((2, "tests"), name, 1));
    scene.report(LANES[0], 0, &[(shop, 15 * GIB)]);
    assert_eq!(scene.purge(80 * GIB, None), None, "a report is missing");

    let sizes = [first, second, third].map(|topic| (topic, 10 * GIB));
    scene.report(LANES[1], 30 * GIB, &sizes);
    assert_eq!(scene.purge(80 * GIB, None), None, "the cleaner will free enough");

    scene.report(LANES[1], 0, &sizes);
    assert_eq!(scene.purge(100 * GIB, None), None);
    assert_eq!(scene.purge(80 * GIB, None), Some((PurgeReason::DiskSpace, vec![first, second])));
    assert_eq!(scene.purge(80 * GIB, None), None, "the reports do not show that purge yet");
}

#[test]
fn topic_that_is_too_small_to_help_is_spared_until_the_disk_is_full() {
    let mut scene = Scene::new();
    let shop = scene.state.create_and_delete((1, "shop"), "orders", 1);
    scene.report(LANES[0], 0, &[(shop, 1 << 20)]);
    scene.report(LANES[1], 0, &[]);

    assert_eq!(scene.purge(50 * GIB, None), None);
    assert_eq!(scene.purge(0, None), Some((PurgeReason::DiskSpace, vec![shop])));
}

#[test]
fn empty_topics_are_purged_when_the_metadata_is_nearly_full_and_all_their_leaders_have_reported() {
    let mut scene = Scene::new();
    let record = crate::BrokerRecord::for_test(BROKER, 1);
    scene.state.apply(&Command::BrokerRegister { record });
    for lane in LANES {
        let (epoch, position) = (Epoch(1), Position::default());
        scene.state.apply(&Command::LaneFence { lane, epoch });
        scene.state.apply(&Command::LaneLeader { lane, epoch, broker: BROKER, position });
    }
    let evicted = scene.state.create_and_delete((1, "shop"), "evicted", 2);
    let empty = scene.state.create_and_delete((1, "shop"), "empty", 2);
    scene.report(LANES[0], 0, &[]);
    scene.report(LANES[1], 0, &[(evicted, 0)]);
    assert_eq!(scene.purge(500 * GIB, None), None);

    // These topics are newer than the reports.
    for _ in 0..18 {
        scene.state.create_and_delete((2, "tests"), "wide", PARTITIONS_PER_TOPIC_MAX);
    }
    assert_eq!(scene.purge(500 * GIB, None), Some((PurgeReason::Empty, vec![empty])));
}
