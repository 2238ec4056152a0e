//! Tests the coordinator rules that depend on exact times or limits. The simulator checks the rest.

use corelog_api::Subject;
use corelog_api::kafka_group::{KafkaGroupReply, KafkaGroupRequest};
use corelog_base::account::Use;
use corelog_base::io::disk::DirectoryId;
use corelog_base::io::time::{Monotonic, Wall};
use corelog_controller::command::Command;
use corelog_controller::{LaneReplica, TopicSettings};
use corelog_protocol::ids::{BrokerId, Offset, PartitionId};
use corelog_protocol::message::{
    CommittedOffset, GroupCommit, GroupDelete, GroupHeartbeat, GroupHeartbeatReply, GroupOffsets,
    Subscription,
};

use super::*;

/// A coordinator with the default settings, and a topic with six partitions.
pub struct Scene {
    pub coordinator: Coordinator,
    pub metadata: State,
    pub ms: u64,
    pub stored: Ledger,
    pub may_grow: bool,
    pub subject: Subject,
    /// Contains all records written so far.
    pub journal: Journal,
    /// The work done by each call.
    pub work: Vec<Work>,
}

impl Scene {
    pub fn new() -> Self {
        Self::with_partitions(6)
    }

    pub fn with_partitions(partitions: u32) -> Self {
        let mut metadata = State::default();
        let lane = [LaneReplica { broker: BrokerId(1), directory: DirectoryId(0) }].into();
        metadata.apply(&Command::Boot { lanes: vec![lane] });
        let settings = TopicSettings {
            cleanup: Default::default(),
            partitions,
            retention_ms: None,
            retention_bytes: None,
        };
        metadata.apply(&metadata.topic_create("t", settings).unwrap());
        Self {
            coordinator: Coordinator::default(),
            metadata,
            ms: 0,
            stored: Ledger::new(96 << 20),
            may_grow: true,
            subject: Subject::UNSECURED,
            journal: Journal::default(),
            work: Vec::new(),
        }
    }

    pub fn run<R>(
        &mut self,
        work: impl FnOnce(&mut Coordinator, &Context<'_>, &mut Journal) -> R,
    ) -> R {
        let now = Now { monotonic: Monotonic(self.ms * 1_000_000), wall: Wall(1) };
        let settings = GroupSettings::default();
        let cx = Context {
            now,
            metadata: &self.metadata,
            settings,
            interval: settings.interval(0),
            stored: self.stored.clone(),
            may_grow: self.may_grow,
            classic_bytes_max: 4 << 20,
            budget: WorkBudget::default(),
            wall_trusted_ms: u64::MAX,
            clock_lead_ms: 0,
            connection: None,
            subject: &self.subject,
        };
        let result = work(&mut self.coordinator, &cx, &mut self.journal);
        self.work.push(cx.budget.take_work());
        result
    }

    pub fn ask(&mut self, request: GroupRequest) -> Result<GroupReply, ErrorCode> {
        self.run(|coordinator, cx, journal| coordinator.handle(cx, journal, request))
            .map_err(|error| error.code)
    }

    pub fn ask_kafka(&mut self, request: KafkaGroupRequest) -> Result<KafkaGroupReply, ErrorCode> {
        self.run(|coordinator, cx, journal| coordinator.handle_kafka(cx, journal, request))
            .map_err(|error| error.code)
    }

    /// Finishes a replay.
    pub fn start(&mut self) {
        self.run(|coordinator, cx, _| coordinator.start(cx, Nanos(0)));
    }

    /// Sends a heartbeat, and applies the reply to `member` for the next heartbeat.
    pub fn beat(&mut self, member: &mut GroupHeartbeat) -> Result<GroupHeartbeatReply, ErrorCode> {
        let GroupReply::Heartbeat(reply) = self.ask(GroupRequest::Heartbeat(member.clone()))?
        else {
            panic!("another reply")
        };
        member.epoch = reply.epoch;
        if let Some(assignment) = &reply.assignment {
            member.owned = Some(assignment.iter().map(|partition| partition.id).collect());
        }
        Ok(reply)
    }

    pub fn stable<const N: usize>(&mut self, ids: [&str; N]) -> [GroupHeartbeat; N] {
        let mut members = ids.map(member);
        (0..5 * N).for_each(|turn| drop(self.beat(&mut members[turn % N]).unwrap()));
        members
    }
}

pub fn member(id: &str) -> GroupHeartbeat {
    let subscription = Some(Subscription { topics: vec!["t".into()], pattern: String::new() });
    GroupHeartbeat {
        group: "g".into(),
        member: id.into(),
        subscription,
        rebalance_timeout_ms: 60_000,
        ..Default::default()
    }
}

pub fn owned(member: &GroupHeartbeat) -> &[PartitionId] {
    member.owned.as_deref().unwrap_or_default()
}

#[test]
fn orphans_go_to_a_living_member_when_the_session_ends() {
    let mut scene = Scene::new();
    let [mut living, _dead, mut dead_later] = scene.stable(["a", "b", "c"]);
    scene.ms = 23_000;
    scene.beat(&mut dead_later).unwrap();
    while let Ok(reply) = scene.beat(&mut living)
        && owned(&living).len() < 4
    {
        scene.ms += u64::from(reply.interval_ms);
    }
    assert_eq!(scene.ms, 45_000);
}

#[test]
fn member_that_never_releases_is_removed_at_its_rebalance_timeout() {
    let mut scene = Scene::new();
    let ([hoarder], mut other) = (scene.stable(["a"]), member("b"));
    while scene.beat(&mut other).and_then(|_| scene.beat(&mut hoarder.clone())).is_ok() {
        assert!(owned(&other).is_empty() && scene.ms < 60_000);
        scene.ms += 500;
    }
    assert_eq!((scene.ms, owned(&other).len()), (60_000, 6));
}

#[test]
fn changed_subscription_moves_partitions() {
    let mut scene = Scene::new();
    let [mut first, mut second] = scene.stable(["a", "b"]);
    first.subscription = Some(Subscription::default());
    (0..2).for_each(|_| drop(scene.beat(&mut first).and(scene.beat(&mut second))));
    assert_eq!((owned(&first).len(), owned(&second).len()), (0, 6));
}

#[test]
fn short_memory_refuses_new_groups_first_and_deletion_returns_all_of_it() {
    let mut scene = Scene::new();
    let [mut first] = scene.stable(["a"]);
    let mut filler = scene.stored.charge(&Account::Unknown, Use::Queues);
    filler.set(filler.room() - 10_000);
    assert_eq!(
        scene.beat(&mut GroupHeartbeat { group: "new".into(), ..member("a") }),
        Err(ErrorCode::LimitReached)
    );
    first.epoch = GroupHeartbeat::LEAVE;
    scene.beat(&mut first).unwrap();
    let [mut second] = scene.stable(["b"]);
    assert_eq!(owned(&second).len(), 6);
    filler.set(filler.amount() + filler.room());
    assert_eq!(scene.beat(&mut member("c")), Err(ErrorCode::LimitReached));
    second.epoch = GroupHeartbeat::LEAVE;
    scene.beat(&mut second).unwrap();
    scene.ask(GroupRequest::Delete(GroupDelete { group: "g".into() })).unwrap();
    assert_eq!(scene.coordinator.usage(), Usage::default());
    assert_eq!(scene.stored.held(), filler.amount());
}

#[test]
fn interval_grows_with_the_members_up_to_a_third_of_the_session() {
    let interval = |members| GroupSettings::default().interval(members).as_millis();
    assert_eq!([1, 10_000, 20_000, 90_000].map(interval), [1_000, 5_000, 10_000, 15_000]);
}

#[test]
fn jump_of_the_wall_clock_suspends_expiry_for_a_retention_period() {
    const HOUR: u64 = 3_600_000;
    let mut watch = WallWatch::default();
    let trusted = [(0, 0), (2, 2), (3, 999), (170, 1_166), (171, 1_167)].map(|(hours, wall)| {
        let now =
            Now { monotonic: Monotonic(hours * HOUR * 1_000_000), wall: Wall(wall * HOUR as i64) };
        watch.observe(now);
        watch.trusted_ms(now, true) >= GroupSettings::default().offsets_retention_ms_min()
    });
    assert_eq!(trusted, [false, true, false, false, true]);
}

#[test]
fn member_that_never_adopts_its_epoch_loses_its_partitions() {
    let (mut scene, mut other) = (Scene::new(), member("b"));
    while owned(&other).is_empty() {
        assert!(scene.ms < 120_000);
        _ = scene.beat(&mut member("a"));
        scene.beat(&mut other).unwrap();
        scene.ms += 500;
    }
}

#[test]
fn new_targets_are_no_progress() {
    let mut scene = Scene::new();
    scene.stable(["a"]);
    for (ms, id) in [(1, "b"), (2, "c")] {
        scene.ms = ms;
        scene.beat(&mut member(id)).unwrap();
    }
    assert_eq!(scene.coordinator.groups["g"].progress_at, Some(Monotonic(1_000_000)));
}

#[test]
fn existing_offset_advances_beside_one_that_lacks_memory() {
    let mut scene = Scene::new();
    let [owner] = scene.stable(["a"]);
    let commit = |count, offset| {
        let at = |&partition| CommittedOffset { partition, offset, ..Default::default() };
        let offsets = owned(&owner).iter().take(count).map(at).collect();
        GroupRequest::Commit(GroupCommit {
            group: "g".into(),
            member: "a".into(),
            epoch: owner.epoch,
            offsets,
        })
    };
    scene.ask(commit(1, Offset(1))).unwrap();
    scene.may_grow = false;
    assert_eq!(scene.ask(commit(2, Offset(2))), Err(ErrorCode::LimitReached));
    assert!(
        scene.coordinator.groups["g"]
            .offsets
            .values()
            .map(|committed| committed.offset)
            .eq([Offset(2)])
    );
}

#[test]
fn crashes_are_counted_in_every_partition_of_a_member() {
    let mut scene = Scene::with_partitions(24);
    for (round, id) in (1..).zip(["a", "b", "c"]) {
        let [owner] = scene.stable([id]);
        // All partitions advance, except one.
        let at = |(index, &partition)| {
            let offset = Offset(if index == 20 { 7 } else { round });
            CommittedOffset { partition, offset, ..Default::default() }
        };
        let offsets = owned(&owner).iter().enumerate().map(at).collect();
        let commit =
            GroupCommit { group: "g".into(), member: id.into(), epoch: owner.epoch, offsets };
        scene.ask(GroupRequest::Commit(commit)).unwrap();
        scene.ms += 45_000;
    }
    scene.stable(["d"]);
    let standstill = scene.coordinator.groups["g"].setbacks.standstill(&scene.metadata).unwrap();
    assert_eq!((standstill.index, standstill.offset, standstill.removals), (20, Offset(7), 3));
}

#[test]
fn offsets_are_refused_until_the_coordinator_knows_their_partitions() {
    let mut scene = Scene::new();
    scene.stable(["a"]);
    let partition = scene.metadata.next_partition();
    let offset = CommittedOffset { partition, ..Default::default() };
    scene.coordinator.apply_committed(&scene.stored, "g", &Record::Offset(Arc::new(offset)));
    let request = GroupRequest::Offsets(GroupOffsets { group: "g".into(), first: PartitionId(0) });
    assert_eq!(scene.ask(request.clone()), Err(ErrorCode::Recovering));
    scene.metadata = Scene::with_partitions(7).metadata;
    let Ok(GroupReply::Offsets(reply)) = scene.ask(request) else { panic!("no offsets") };
    assert_eq!(reply.partitions.len(), 7);
}

#[test]
fn offset_of_a_topic_expires_a_retention_period_after_the_live_group_has_left_it() {
    let mut scene = Scene::new();
    let changes = corelog_controller::topic::TopicChanges {
        retention_ms: Some(2 * 86_400_000),
        ..Default::default()
    };
    scene.metadata.apply(&scene.metadata.topic_alter("t", changes, &[]).unwrap());
    let [mut owner] = scene.stable(["a"]);
    let offsets = vec![CommittedOffset { partition: owned(&owner)[0], ..Default::default() }];
    let commit = GroupCommit { group: "g".into(), member: "a".into(), epoch: owner.epoch, offsets };
    scene.ask(GroupRequest::Commit(commit)).unwrap();

    let mut offsets_after = |days: u64, topic: &str| {
        owner.subscription =
            Some(Subscription { topics: vec![topic.into()], pattern: String::new() });
        for _ in 0..days * 24 * 120 {
            scene.ms += 30_000;
            scene.beat(&mut owner).unwrap();
            scene.run(|coordinator, cx, journal| coordinator.sweep(cx, journal));
        }
        scene.coordinator.groups["g"].offsets.len()
    };
    assert_eq!(
        [offsets_after(10, "t"), offsets_after(8, "other"), offsets_after(2, "other")],
        [1, 1, 0]
    );
}

#[test]
fn member_that_does_not_reconnect_after_a_restart_loses_its_partitions_within_seconds() {
    let mut scene = Scene::new();
    let [mut living, _gone] = scene.stable(["a", "b"]);
    scene.start();
    while scene.beat(&mut living).is_ok() && owned(&living).len() < 6 {
        scene.ms += 500;
    }
    assert_eq!((scene.ms, owned(&living).len()), (3_000, 6));
}

#[test]
fn unfinished_record_is_a_standstill_until_a_commit_passes_it() {
    let mut scene = Scene::new();
    let [mut owner] = scene.stable(["a"]);
    let partition = owned(&owner)[0];
    let at = |offset| CommittedOffset { partition, offset: Offset(offset), ..Default::default() };
    owner.stalled_at = Some(at(7));
    scene.beat(&mut owner).unwrap();

    for (committed, expected) in [(7, Some((Offset(7), 0))), (8, None)] {
        let offsets = vec![at(committed)];
        let commit =
            GroupCommit { group: "g".into(), member: "a".into(), epoch: owner.epoch, offsets };
        scene.ask(GroupRequest::Commit(commit)).unwrap();
        let standstill = scene.coordinator.groups["g"].setbacks.standstill(&scene.metadata);
        assert_eq!(standstill.map(|found| (found.offset, found.removals)), expected);
    }
}
