//! Members of consumer groups that die, reconnect, restart or keep failing, with the default settings.

use corelog_base::io::time::Nanos;
use corelog_base::limits::{GROUP_SLICE_WORK, STEP_WORK_MAX};
use corelog_protocol::ErrorCode;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::Offset;
use corelog_protocol::message::{
    CommittedOffset, GROUPS_TOPIC, GroupCommit, GroupDescribe, GroupDescribeReply, GroupHeartbeat,
    GroupHeartbeatReply, GroupRemoveMember, GroupState, Subscription, TopicDescribe,
};
use corelog_sim::scene::{Client, World};

const STEP: Nanos = Nanos::from_millis(100);

/// A member of the group "g" that reads the topic "t".
struct Member {
    client: Client,
    heartbeat: GroupHeartbeat,
    /// Time until the next heartbeat.
    wait_ms: u32,
}

impl Member {
    fn new(world: &mut World, shard: usize, id: &str) -> Self {
        let subscription = Some(Subscription { topics: vec!["t".into()], pattern: String::new() });
        let heartbeat = GroupHeartbeat {
            group: "g".into(),
            member: id.into(),
            subscription,
            ..Default::default()
        };
        Self { client: world.client(shard), heartbeat, wait_ms: 0 }
    }

    fn joined(world: &mut World, shard: usize, id: &str) -> Self {
        let mut member = Self::new(world, shard, id);
        member.beat(world).unwrap();
        member
    }

    fn beat(&mut self, world: &mut World) -> Result<GroupHeartbeatReply, ErrorCode> {
        let frame = world.call(self.client, 1, &self.heartbeat);
        if frame.kind == FrameKind::Error {
            return Err(frame.error().code);
        }
        let reply = GroupHeartbeatReply::decode(&frame.control).unwrap();
        (self.heartbeat.epoch, self.wait_ms) = (reply.epoch, reply.interval_ms);
        if let Some(assignment) = &reply.assignment {
            self.heartbeat.owned = Some(assignment.iter().map(|partition| partition.id).collect());
        }
        Ok(reply)
    }

    fn owns(&self) -> bool {
        self.heartbeat.owned.as_ref().is_some_and(|owned| !owned.is_empty())
    }

    /// Sends heartbeats at the requested interval until the member owns the partition. Returns the elapsed virtual time
    /// in ms.
    fn take_over(&mut self, world: &mut World) -> u32 {
        let mut waited_ms = 0;
        while !self.owns() {
            assert!(waited_ms < 60_000, "the partition does not move");
            waited_ms += self.wait_ms;
            world.pass(Nanos::from_millis(self.wait_ms.into()));
            self.beat(world).unwrap();
        }
        waited_ms
    }
}

/// A broker with two shards, so that one of them forwards. The topic "t" has one partition.
fn prepare() -> World {
    let mut world = World::new(2);
    let admin = world.client(0);
    world.create_topic(admin, "t", 1);
    world.call(admin, 2, &TopicDescribe { name: GROUPS_TOPIC.into() });
    world.pass(Nanos::from_secs(1));
    world
}

fn describe(world: &mut World) -> GroupDescribeReply {
    let client = world.client(0);
    let frame = world.call(client, 1, &GroupDescribe { group: "g".into() });
    GroupDescribeReply::decode(&frame.control).unwrap()
}

#[test]
fn partition_of_a_killed_member_moves_after_its_lease_and_within_four_seconds() {
    for shard in [0, 1] {
        let mut world = prepare();
        let mut killed = Member::joined(&mut world, shard, "a");
        let mut successor = Member::joined(&mut world, 0, "b");
        let lease_ms = killed.beat(&mut world).unwrap().lease_ms;
        world.hang_up(killed.client);
        let waited_ms = successor.take_over(&mut world);
        assert!((lease_ms..4_000).contains(&waited_ms), "shard {shard}: {waited_ms} ms");
    }
}

#[test]
fn member_that_reconnects_keeps_its_partition() {
    for shard in [0, 1] {
        let mut world = prepare();
        let mut member = Member::joined(&mut world, shard, "a");
        let epoch = member.heartbeat.epoch;
        world.hang_up(member.client);
        world.pass(Nanos::from_secs(2));
        assert!(describe(&mut world).members[0].is_disconnected);
        member.client = world.client(1 - shard);
        member.beat(&mut world).unwrap();
        world.pass(Nanos::from_secs(10));
        assert_eq!((member.beat(&mut world).unwrap().epoch, member.owns()), (epoch, true));
    }
}

#[test]
fn close_of_a_replaced_connection_starts_no_grace() {
    let mut world = prepare();
    let mut member = Member::joined(&mut world, 0, "a");
    let replaced = std::mem::replace(&mut member.client, world.client(0));
    member.beat(&mut world).unwrap();
    world.hang_up(replaced);
    world.pass(Nanos::from_secs(10));
    assert!(member.beat(&mut world).is_ok());
}

#[test]
fn new_coordinator_gives_its_members_a_few_seconds_to_reconnect() {
    for (seconds, is_kept) in [(5, true), (8, false)] {
        let mut world = prepare();
        let mut member = Member::joined(&mut world, 0, "a");
        let epoch = member.heartbeat.epoch;
        world.hang_up(member.client);
        world.pass(Nanos::from_secs(1));
        world.crash_and_restart(2);
        world.pass(Nanos::from_secs(seconds));
        member.client = world.client(0);
        let expected = if is_kept { Ok(epoch) } else { Err(ErrorCode::UnknownMember) };
        assert_eq!(member.beat(&mut world).map(|reply| reply.epoch), expected);
    }
}

#[test]
fn member_with_a_short_session_gets_the_reconnect_grace_after_a_restart() {
    let mut world = prepare();
    let mut member = Member::new(&mut world, 0, "a");
    member.heartbeat.session_timeout_ms = 1_000;
    let epoch = member.beat(&mut world).unwrap().epoch;
    world.crash_and_restart(2);
    world.pass(Nanos::from_millis(2_500));
    member.client = world.client(0);
    assert_eq!((member.beat(&mut world).unwrap().epoch, member.owns()), (epoch, true));
}

#[test]
fn members_choose_their_timeouts_within_the_bounds_of_the_broker() {
    let mut world = prepare();
    let mut frozen = Member::new(&mut world, 0, "a");
    frozen.heartbeat.session_timeout_ms = 999;
    assert_eq!(frozen.beat(&mut world), Err(ErrorCode::InvalidConfig));
    frozen.heartbeat.session_timeout_ms = 2_000;
    frozen.beat(&mut world).unwrap();

    let mut patient = Member::new(&mut world, 0, "b");
    patient.heartbeat.reconnect_grace_ms = 8_000;
    assert!((2_000..3_000).contains(&patient.take_over(&mut world)));
    world.hang_up(patient.client);
    assert!((8_000..9_000).contains(&Member::new(&mut world, 0, "c").take_over(&mut world)));
}

#[test]
fn static_member_takes_over_at_once_and_its_predecessor_cannot_take_the_instance_back() {
    let mut world = prepare();
    let [mut old, mut new, mut rejoined] = ["a", "b", "c"].map(|id| {
        let mut member = Member::new(&mut world, 0, id);
        member.heartbeat.instance = "host-1".into();
        member
    });
    old.beat(&mut world).unwrap();
    assert_eq!(new.take_over(&mut world), 0);
    assert_eq!(old.beat(&mut world), Err(ErrorCode::UnknownMember));
    rejoined.heartbeat.previous_member = "a".into();
    assert_eq!(rejoined.beat(&mut world), Err(ErrorCode::FencedInstance));

    // The partition stays reserved until the killed static member restarts.
    world.hang_up(new.client);
    world.pass(Nanos::from_secs(10));
    assert!(!Member::joined(&mut world, 0, "d").owns());
}

#[test]
fn operator_removes_a_member_that_hangs() {
    let mut world = prepare();
    let [hanging, mut successor] = ["a", "b"].map(|id| Member::joined(&mut world, 0, id));
    let removal = GroupRemoveMember { group: "g".into(), member: hanging.heartbeat.member };
    assert_eq!(world.call(successor.client, 2, &removal).kind, FrameKind::GroupChanged);
    assert_eq!(world.call(successor.client, 3, &removal).error().code, ErrorCode::UnknownMember);
    successor.beat(&mut world).unwrap();
    assert!(successor.owns());
}

#[test]
fn members_that_stall_at_one_record_make_their_group_stuck_until_a_commit_passes_it() {
    let mut world = prepare();
    let at = |member: &Member, offset| CommittedOffset {
        partition: member.heartbeat.owned.as_ref().unwrap()[0],
        offset: Offset(offset),
        ..Default::default()
    };
    for (id, offset) in [("a", 3), ("b", 7), ("c", 7)] {
        let mut member = Member::joined(&mut world, 0, id);
        assert_eq!(describe(&mut world).standstill, None);
        member.heartbeat.stalled_at = Some(at(&member, offset));
        member.heartbeat.epoch = GroupHeartbeat::STALLED;
        member.beat(&mut world).unwrap();
    }
    let standstill = describe(&mut world).standstill.unwrap();
    assert_eq!((&*standstill.topic, standstill.offset, standstill.removals), ("t", Offset(7), 2));
    assert!(standstill.reason.contains("processing_max"));

    let member = Member::joined(&mut world, 0, "d");
    for (offset, state) in [(7, GroupState::Stuck), (8, GroupState::Stable)] {
        let (epoch, offsets) = (member.heartbeat.epoch, vec![at(&member, offset)]);
        world.call(
            member.client,
            2,
            &GroupCommit { group: "g".into(), member: "d".into(), epoch, offsets },
        );
        assert_eq!(describe(&mut world).state, state);
    }
}

#[test]
fn members_that_keep_crashing_make_their_group_stuck_until_one_lives_for_a_session() {
    let mut world = prepare();
    for id in ["a", "b", "c"] {
        let mut member = Member::new(&mut world, 0, id);
        member.take_over(&mut world);
        assert_eq!(describe(&mut world).standstill, None);
        world.hang_up(member.client);
        world.pass(STEP);
    }
    let mut survivor = Member::new(&mut world, 0, "d");
    survivor.heartbeat.session_timeout_ms = 6_000;
    survivor.take_over(&mut world);
    assert_eq!(describe(&mut world).standstill.unwrap().reason, "connection closed");
    world.pass(Nanos::from_secs(4));
    survivor.beat(&mut world).unwrap();
    assert_eq!(describe(&mut world).state, GroupState::Stable);
}

#[test]
fn costly_patterns_in_many_homes_are_matched_a_few_names_in_each_turn() {
    let mut world = prepare();
    let admin = world.client(0);
    for number in 0..40 {
        world.create_topic(admin, &format!("{number:040}"), 1);
    }

    world.step_work_max = 0;
    for number in 0..8 {
        let mut member = Member::new(&mut world, 0, "a");
        member.heartbeat.group = format!("g{number}");
        member.heartbeat.subscription =
            Some(Subscription { topics: Vec::new(), pattern: format!("(?:.*){{80}}{number}") });
        member.beat(&mut world).unwrap();
        assert!(member.take_over(&mut world) <= 250);
        assert_eq!(member.heartbeat.owned.unwrap().len(), 4);
    }
    let sum = |world: &World, name| world.counter(0, name) + world.counter(1, name);
    assert_eq!(sum(&world, "group_pattern_matches"), 8 * 41);
    assert!(sum(&world, "group_slices") >= 8 * 8);
    let step_work = world.step_work_max;
    assert!((GROUP_SLICE_WORK..=STEP_WORK_MAX).contains(&step_work), "{step_work}");

    // Each slice is a millisecond of work, and a report covers at most 10 s.
    let reports = world.nodes.iter().map(|node| node.shard.work().by_account(world.now.monotonic));
    let nanos_per_second: u64 = reports.flatten().map(|work| work.per_second.0).sum();
    assert!(nanos_per_second >= 8 * 8 * 1_000_000 / 10, "{nanos_per_second}");

    let assignments = sum(&world, "group_assignments");
    world.create_topic(admin, "other", 1);
    world.pass(Nanos::from_secs(1));
    assert_eq!(sum(&world, "group_pattern_matches"), 8 * 42);
    assert_eq!(sum(&world, "group_assignments"), assignments);
}
