//! Tests the rules of classic groups, with a journal that the tests can truncate and replay.

use corelog_api::kafka_group::classic::{
    Join, JoinKind, Joined, MemberData, Membership, Protocol, SyncAssignments,
};
use corelog_api::kafka_group::{
    ConsumerHeartbeat, ConsumerReply, ConsumerRequest, KafkaGroupReply, KafkaGroupRequest,
    MemberClaim, OffsetCommit,
};
use corelog_api::{Request, Subject, Ticket};
use corelog_base::account::Ledger;
use corelog_base::io::connection::Conn;
use corelog_base::io::time::{Now, Wall};
use corelog_controller::State;
use corelog_protocol::ErrorCode;
use corelog_protocol::batch::BatchView;
use corelog_protocol::ids::Offset;
use corelog_protocol::message::{
    GroupDelete, GroupDescribe, GroupHeartbeat, GroupRemoveMember, GroupReply, GroupRequest,
    Subscription,
};

use super::ClassicError::*;
use super::*;
use crate::group::{Coordinator, GroupSettings, Record};
use crate::journal::decode_batch;

const SESSION_MS: u64 = 10_000;
const REBALANCE_MS: u64 = 60_000;
const DELAY_MS: u64 = 3_000;

/// A coordinator with one group. Each member id has its own caller.
#[derive(Default)]
struct Scene {
    coordinator: Coordinator,
    journal: Journal,
    metadata: State,
    /// Each record has been encoded and decoded.
    log: Vec<Record>,
    ms: u64,
    is_full: bool,
    answers: BTreeMap<Caller, ClassicReply>,
}

impl Scene {
    /// A stable group in generation 1, whose leader is the first member. Each is assigned its own id.
    fn stable(joins: &[Join]) -> Self {
        let mut scene = Self::default();
        joins.iter().for_each(|join| assert_eq!(scene.join(join), None));
        scene.pass(DELAY_MS);
        let ids: Vec<&str> = joins.iter().map(|join| &*join.member).collect();
        ids.iter().for_each(|id| assert_eq!(scene.joined(id).generation, 1));
        for id in &ids {
            assert_eq!(assignment(scene.sync(id, 1, &ids)), id.as_bytes());
        }
        scene
    }

    fn call<R>(
        &mut self,
        call: impl FnOnce(&mut Coordinator, &Context<'_>, &mut Journal) -> R,
    ) -> R {
        let settings = GroupSettings { offsets_retention_ms: 100_000, ..GroupSettings::default() };
        let cx = Context {
            now: Now { monotonic: Monotonic(self.ms * 1_000_000), wall: Wall(self.ms as i64) },
            metadata: &self.metadata,
            settings,
            interval: settings.interval(0),
            stored: ample_ledger(),
            may_grow: !self.is_full,
            classic_bytes_max: 4 << 20,
            budget: Default::default(),
            wall_trusted_ms: u64::MAX,
            clock_lead_ms: 0,
            connection: None,
            subject: &Subject::UNSECURED,
        };
        let result = call(&mut self.coordinator, &cx, &mut self.journal);
        for Answer { caller, reply } in self.coordinator.take_answers() {
            assert_eq!(self.answers.insert(caller, reply), None, "two answers to one request");
        }
        while self.journal.backlog() > 0 {
            let mut batch = self.journal.next_batch(Wall(1), 14 << 10);
            let view = BatchView::parse(batch.finish()).unwrap();
            let offset = Offset(self.log.len() as u64);
            self.log.extend(decode_batch(&view).map(|decoded| decoded.unwrap().1));
            self.journal.on_appended(&batch, offset);
        }
        assert_eq!(self.journal.own_bytes(), 0);
        result
    }

    /// Returns the reply, or `None` if the request is still parked.
    fn ask(&mut self, id: &str, request: ClassicRequest) -> Option<ClassicReply> {
        self.call(|coordinator, cx, journal| {
            coordinator.handle_classic(cx, journal, caller(id), "g", request)
        })
        .or_else(|| self.answer(id))
    }

    fn native(&mut self, request: GroupRequest) -> Result<GroupReply, ErrorCode> {
        self.call(|coordinator, cx, journal| coordinator.handle(cx, journal, request))
            .map_err(|error| error.code)
    }

    fn answer(&mut self, id: &str) -> Option<ClassicReply> {
        self.answers.remove(&caller(id))
    }

    fn joined(&mut self, id: &str) -> Joined {
        joined(self.answer(id))
    }

    fn join(&mut self, join: &Join) -> Option<ClassicReply> {
        self.ask(&join.member, ClassicRequest::Join(join.clone()))
    }

    fn sync(&mut self, id: &str, generation: i32, assigned: &[&str]) -> Option<ClassicReply> {
        let to = |id: &&str| MemberData { member: name(id), data: id.as_bytes().into() };
        self.sync_with(id, generation, assigned.iter().map(to).collect())
    }

    fn sync_with(
        &mut self,
        id: &str,
        generation: i32,
        assignments: Vec<MemberData>,
    ) -> Option<ClassicReply> {
        let membership = Membership { member: name(id), generation };
        let sync = SyncAssignments { membership, protocol_type: None, protocol: None, assignments };
        self.ask(id, ClassicRequest::Sync(sync))
    }

    fn beat(&mut self, id: &str, generation: i32) -> Result<(), ClassicError> {
        self.beat_as(name(id), generation)
    }

    fn beat_as(&mut self, member: MemberName, generation: i32) -> Result<(), ClassicError> {
        match self.ask("-", ClassicRequest::Heartbeat(Membership { member, generation })) {
            Some(ClassicReply::Alive) => Ok(()),
            Some(ClassicReply::Failed(error)) => Err(error),
            other => panic!("{other:?}"),
        }
    }

    fn commit(&mut self, id: &str, generation: i32) -> Result<(), ClassicError> {
        let member = MemberClaim { id: id.into(), instance: None, epoch: generation };
        match self.as_consumer(ConsumerRequest::Commit(OffsetCommit {
            member,
            changes: Vec::new(),
            bounds: Default::default(),
        })) {
            Ok(ConsumerReply::OffsetsChanged { .. }) => Ok(()),
            Ok(ConsumerReply::CommitRefused(error)) => Err(error),
            other => panic!("{other:?}"),
        }
    }

    fn as_consumer(&mut self, request: ConsumerRequest) -> Result<ConsumerReply, ErrorCode> {
        let request = KafkaGroupRequest::Consumer { group: "g".into(), request };
        match self.call(|coordinator, cx, journal| coordinator.handle_kafka(cx, journal, request)) {
            Ok(KafkaGroupReply::Consumer(reply)) => Ok(reply),
            other => Err(other.unwrap_err().code),
        }
    }

    fn leave(&mut self, id: &str) {
        let left = self.ask("-", ClassicRequest::Leave(vec![name(id)]));
        assert_eq!(left, Some(ClassicReply::Left(vec![Ok(())])));
    }

    fn pass(&mut self, ms: u64) {
        self.ms += ms;
        self.call(|coordinator, cx, journal| coordinator.sweep(cx, journal));
    }

    /// Advances time while one member sends a heartbeat every second.
    fn pass_beating(&mut self, ms: u64, member: &MemberName, generation: i32) {
        for _ in 0..ms / 1_000 {
            _ = self.beat_as(member.clone(), generation);
            self.pass(1_000);
        }
    }

    /// The coordinator that takes over with these records.
    fn successor(&self, records: &[Record]) -> Self {
        let mut next = Self { ms: self.ms, log: records.to_vec(), ..Self::default() };
        records
            .iter()
            .for_each(|record| next.coordinator.apply_committed(&ample_ledger(), "g", record));
        next.journal.start_at(Offset(records.len() as u64));
        next.call(|coordinator, cx, _| coordinator.start(cx, Nanos(0)));
        next
    }
}

fn ample_ledger() -> Ledger {
    Ledger::new(1 << 30)
}

fn caller(id: &str) -> Caller {
    let number = id.bytes().fold(0, |number, byte| number << 8 | u64::from(byte));
    let conn = Conn { index: 0, generation: 0 };
    Caller::client(conn, Ticket { number, tag: 0 }, &Request::Offsets(Vec::new()))
}

fn name(id: &str) -> MemberName {
    MemberName { id: id.into(), instance: None }
}

fn of_instance(id: &str, instance: &str) -> MemberName {
    MemberName { id: id.into(), instance: Some(instance.into()) }
}

fn offering(id: &str, protocols: &[&str]) -> Join {
    let protocol = |name: &&str| Protocol { name: (*name).into(), metadata: id.as_bytes().into() };
    let profile = MemberProfile {
        session_timeout_ms: SESSION_MS as u32,
        rebalance_timeout_ms: REBALANCE_MS as u32,
        protocols: protocols.iter().map(protocol).collect(),
        ..MemberProfile::default()
    };
    Join { member: id.into(), kind: JoinKind::New, protocol_type: "consumer".into(), profile }
}

fn new(id: &str) -> Join {
    offering(id, &["range"])
}

fn again(id: &str) -> Join {
    Join { kind: JoinKind::Known, ..new(id) }
}

fn new_static(id: &str, instance: &str) -> Join {
    let mut join = new(id);
    join.profile.instance = Some(instance.into());
    join
}

fn with_metadata(mut join: Join, metadata: &[u8]) -> Join {
    join.profile.protocols[0].metadata = metadata.into();
    join
}

fn failed(error: ClassicError) -> Option<ClassicReply> {
    Some(ClassicReply::Failed(error))
}

#[track_caller]
fn joined(reply: Option<ClassicReply>) -> Joined {
    let Some(ClassicReply::Joined(joined)) = reply else { panic!("{reply:?}") };
    joined
}

#[track_caller]
fn assignment(reply: Option<ClassicReply>) -> Vec<u8> {
    let Some(ClassicReply::Synced(synced)) = reply else { panic!("{reply:?}") };
    synced.assignment.to_vec()
}

fn ids(joined: &Joined) -> Vec<&str> {
    joined.members.iter().map(|entry| &*entry.member.id).collect()
}

#[test]
fn first_rebalance_waits_after_each_new_member_and_only_the_leader_sees_subscriptions() {
    let mut scene = Scene::default();
    scene.join(&new("b"));
    scene.pass(DELAY_MS - 1);
    scene.join(&new("a"));
    scene.pass(DELAY_MS - 1);
    assert_eq!(scene.answer("b"), None);
    scene.pass(1);
    let (leader, follower) = (scene.joined("b"), scene.joined("a"));
    assert_eq!((ids(&leader), &*leader.members[0].data), (vec!["a", "b"], &b"a"[..]));
    assert_eq!((ids(&follower), &*follower.leader), (vec![], "b"));

    assert_eq!(scene.sync("a", 1, &["b"]), None);
    assert_eq!(scene.commit("a", 1), Err(RebalanceInProgress));
    assert_eq!(assignment(scene.sync("b", 1, &["a"])), b"");
    assert_eq!(assignment(scene.answer("a")), b"a");
}

#[test]
fn majority_chooses_among_the_common_protocols() {
    let mut scene = Scene::default();
    scene.join(&offering("a", &["range", "sticky"]));
    scene.join(&offering("b", &["own", "sticky", "range"]));
    scene.join(&offering("c", &["own", "sticky", "range"]));
    assert_eq!(scene.join(&offering("d", &["own"])), failed(InconsistentProtocol));
    let other_type = Join { protocol_type: "connect".into(), ..new("e") };
    assert_eq!(scene.join(&other_type), failed(InconsistentProtocol));
    scene.pass(DELAY_MS);
    assert_eq!(scene.joined("a").protocol, "sticky");
}

#[test]
fn reserved_id_holds_up_a_rebalance_for_one_session_only() {
    let mut scene = Scene::stable(&[new("a")]);
    let reservation = |id| Join { kind: JoinKind::Reservation, ..new(id) };
    assert_eq!(scene.join(&reservation("b")), failed(MemberIdRequired));
    assert_eq!(scene.join(&reservation("lost")), failed(MemberIdRequired));
    assert_eq!(scene.beat("a", 1), Ok(()));
    assert_eq!((scene.join(&again("b")), scene.join(&again("a"))), (None, None));
    scene.pass(SESSION_MS);
    assert_eq!(ids(&scene.joined("a")), ["a", "b"]);
    assert_eq!(scene.join(&again("lost")), failed(UnknownMember));
}

#[test]
fn member_commits_until_the_next_generation_begins() {
    let mut scene = Scene::stable(&[new("a")]);
    scene.join(&new("b"));
    assert_eq!((scene.beat("a", 1), scene.commit("a", 1)), (Err(RebalanceInProgress), Ok(())));
    assert_eq!(joined(scene.join(&again("a"))).generation, 2);
    scene.sync("a", 2, &[]);
    assert_eq!((scene.commit("a", 1), scene.commit("a", 2)), (Err(IllegalGeneration), Ok(())));
    assert_eq!(
        (scene.commit("c", 2), scene.commit("", -1)),
        (Err(UnknownMember), Err(UnknownMember))
    );
}

#[test]
fn follower_causes_a_rebalance_only_with_another_subscription() {
    let mut scene = Scene::stable(&[new("a"), new("b")]);
    assert_eq!(joined(scene.join(&again("b"))).generation, 1);
    assert_eq!(scene.beat("a", 1), Ok(()));
    // A cooperative member does this after it has released partitions.
    assert_eq!(scene.join(&with_metadata(again("b"), b"owns less")), None);
    assert_eq!(&*joined(scene.join(&again("a"))).members[1].data, b"owns less");
}

#[test]
fn member_that_beats_and_never_joins_again_is_removed_at_the_rebalance_timeout() {
    let mut scene = Scene::stable(&[new("a")]);
    scene.join(&new("b"));
    scene.pass_beating(REBALANCE_MS - 1_000, &name("a"), 1);
    assert_eq!(scene.answer("b"), None, "a parked member outlives its session timeout");
    scene.pass(1_000);
    assert_eq!(ids(&scene.joined("b")), ["b"]);
    assert_eq!(scene.beat("a", 1), Err(UnknownMember));
}

#[test]
fn leader_that_beats_and_never_assigns_is_removed_at_the_rebalance_timeout() {
    let mut scene = Scene::default();
    scene.join(&new("a"));
    scene.join(&new("b"));
    scene.pass(DELAY_MS);
    scene.answers.clear();
    assert_eq!(scene.sync("b", 1, &[]), None);
    scene.pass_beating(REBALANCE_MS, &name("a"), 1);
    assert_eq!(scene.answer("b"), failed(RebalanceInProgress));
    assert_eq!(ids(&joined(scene.join(&again("b")))), ["b"]);
}

#[test]
fn static_member_that_beats_and_never_joins_again_is_removed_in_the_end() {
    let mut scene = Scene::stable(&[new_static("a", "i"), new("b")]);
    scene.leave("b");
    scene.pass_beating(REBALANCE_MS + SESSION_MS, &name("a"), 1);
    assert_eq!(scene.coordinator.usage().members, 0);
    assert!(scene.coordinator.deadlines.is_empty());
}

#[test]
fn restarted_static_leader_keeps_its_assignment_and_fences_its_previous_id_for_good() {
    let mut scene = Scene::stable(&[new_static("a", "i"), new("b")]);
    let answer = joined(scene.join(&new_static("a2", "i")));
    assert_eq!((answer.generation, answer.replaced_leader.as_deref()), (1, Some("a")));
    let successor = scene.successor(&scene.log);
    for mut scene in [scene, successor] {
        assert_eq!(assignment(scene.sync("a2", 1, &[])), b"a");
        assert_eq!(scene.beat_as(of_instance("a", "i"), 1), Err(FencedInstance));
        assert_eq!(scene.beat("b", 1), Ok(()));
    }
}

#[test]
fn fatal_answer_to_a_member_waits_for_a_new_record() {
    let mut scene = Scene::stable(&[new_static("a", "i")]);
    let before = scene.log.len();
    let member = MemberClaim { id: "a2".into(), instance: Some("i".into()), epoch: 1 };
    let commit = ConsumerRequest::Commit(OffsetCommit {
        member,
        changes: Vec::new(),
        bounds: Default::default(),
    });
    assert_eq!(scene.as_consumer(commit), Ok(ConsumerReply::CommitRefused(FencedInstance)));
    assert_eq!(scene.log.len(), before + 1);

    let mut scene = Scene::default();
    // If the group no longer exists, a heartbeat only makes the member rejoin, but an offset commit is a fatal error.
    let heartbeat = ConsumerHeartbeat { member: "a".into(), epoch: 1, ..Default::default() };
    let refused = scene.as_consumer(ConsumerRequest::Heartbeat(heartbeat));
    assert_eq!((refused, scene.log.len()), (Err(ErrorCode::UnknownMember), 0));
    let member = MemberClaim { id: "a".into(), instance: None, epoch: 1 };
    let refused = scene.as_consumer(ConsumerRequest::Commit(OffsetCommit {
        member,
        changes: Vec::new(),
        bounds: Default::default(),
    }));
    assert_eq!((refused, scene.log.len()), (Err(ErrorCode::UnknownGroup), 1));
    assert_eq!(scene.successor(&scene.log).coordinator.usage().groups, 0);
}

#[test]
fn each_parked_request_gets_one_answer_or_is_left_for_the_host() {
    let mut scene = Scene::stable(&[new("a")]);
    for join in [new("b"), new_static("c", "i"), new("d")] {
        assert_eq!(scene.join(&join), None);
    }
    assert_eq!(scene.join(&again("b")), failed(RebalanceInProgress), "the first of two joins");
    assert_eq!(scene.join(&new_static("c2", "i")), None);
    assert_eq!(scene.answer("c"), failed(FencedInstance));
    let removal = GroupRemoveMember { group: "g".into(), member: "d".into() };
    scene.native(GroupRequest::RemoveMember(removal)).unwrap();
    assert_eq!(scene.answer("d"), failed(UnknownMember));
    assert_eq!(scene.coordinator.into_parked(), [caller("b"), caller("c2")]);
}

#[test]
fn every_prefix_of_a_large_generation_is_a_whole_state() {
    let mut scene = Scene::stable(&[new("a"), new("b")]);
    let before = scene.log.len();
    scene.join(&with_metadata(again("b"), &[7; 300_000]));
    scene.join(&again("a"));
    let begun = scene.log.len();
    let large = vec![MemberData { member: name("b"), data: vec![9; 200_000].into() }];
    scene.sync_with("a", 2, large);
    assert!(scene.coordinator.usage().bytes > 500_000);
    for end in before..=scene.log.len() {
        let mut next = scene.successor(&scene.log[..end]);
        if end < begun {
            assert_eq!(assignment(next.sync("b", 1, &[])), b"b");
            assert!(next.coordinator.usage().bytes < 10_000);
        } else if end < scene.log.len() {
            assert_eq!(next.sync("b", 2, &[]), None);
        } else {
            assert_eq!(assignment(next.sync("b", 2, &[])), [9; 200_000]);
        }
    }
}

#[test]
fn snapshot_keeps_a_stable_group_and_omits_members_without_a_generation() {
    let mut scene = Scene::stable(&[new("a"), new("b")]);
    let from_snapshot = |scene: &mut Scene| {
        let start = scene.log.len();
        assert!(scene.call(|coordinator, _, journal| coordinator.continue_snapshot(journal)));
        scene.successor(&scene.log[start..])
    };
    let mut next = from_snapshot(&mut scene);
    next.pass(SESSION_MS - 1);
    assert_eq!((next.beat("a", 1), assignment(next.sync("b", 1, &[]))), (Ok(()), b"b".to_vec()));

    scene.join(&new("c"));
    let mut next = from_snapshot(&mut scene);
    next.join(&again("b"));
    let answer = joined(next.join(&again("a")));
    assert_eq!((answer.generation, ids(&answer)), (2, vec!["a", "b"]));
}

#[test]
fn member_that_has_left_stays_out_after_a_failover() {
    let mut scene = Scene::stable(&[new("a"), new("b")]);
    scene.leave("b");
    let mut next = scene.successor(&scene.log);
    assert_eq!(
        (next.beat("a", 1), next.beat("b", 1)),
        (Err(RebalanceInProgress), Err(UnknownMember))
    );
}

#[test]
fn group_changes_its_kind_and_is_deleted_only_while_empty() {
    let native = |epoch| {
        let (group, member) = ("g".into(), "n".into());
        let subscription = Some(Subscription::default());
        GroupRequest::Heartbeat(GroupHeartbeat {
            group,
            member,
            epoch,
            subscription,
            ..Default::default()
        })
    };
    let mut scene = Scene::stable(&[new("a")]);
    assert_eq!(scene.native(native(GroupHeartbeat::JOIN)), Err(ErrorCode::UnsupportedAssigner));
    let delete = GroupRequest::Delete(GroupDelete { group: "g".into() });
    assert_eq!(scene.native(delete), Err(ErrorCode::GroupNotEmpty));
    scene.leave("a");
    scene.native(native(GroupHeartbeat::JOIN)).unwrap();
    let mut scene = scene.successor(&scene.log);
    assert_eq!(scene.join(&new("b")), failed(InconsistentProtocol));
    assert_eq!(scene.ask("-", ClassicRequest::Describe), failed(NotClassic));
    scene.native(native(GroupHeartbeat::LEAVE)).unwrap();
    scene.join(&new("b"));
    scene.pass(DELAY_MS);
    assert_eq!(scene.joined("b").generation, 3);
}

#[test]
fn group_expires_only_after_its_last_member_has_gone() {
    let mut scene = Scene::stable(&[new("a")]);
    scene.pass_beating(200_000, &name("a"), 1);
    scene.leave("a");
    scene.pass(100_000);
    assert_eq!(scene.coordinator.usage().groups, 1);
    scene.pass(1);
    assert_eq!(scene.coordinator.usage(), Default::default());
}

#[test]
fn limits_refuse_growth_and_let_a_rebalance_finish() {
    let mut scene = Scene::stable(&[new("a")]);
    let huge = with_metadata(new("b"), &vec![0; 4 << 20]);
    assert_eq!(scene.join(&huge), failed(GroupFull));
    let mut hasty = new("b");
    hasty.profile.session_timeout_ms = 1;
    assert_eq!(scene.join(&hasty), failed(InvalidSessionTimeout));
    scene.is_full = true;
    assert_eq!(scene.join(&new("b")), failed(NoMemory));
    assert_eq!(joined(scene.join(&again("a"))).generation, 2);
    let large = vec![MemberData { member: name("a"), data: vec![0; 100_000].into() }];
    assert_eq!(scene.sync_with("a", 2, large), failed(NoMemory));
    assert_eq!(assignment(scene.sync("a", 2, &["a"])), b"a");
}

#[test]
fn group_without_room_rebalances_to_assignments_of_the_same_size() {
    let mut scene = Scene::stable(&[new("a")]);
    for generation in [2, 3] {
        assert_eq!(joined(scene.join(&again("a"))).generation, generation);
        let large = vec![MemberData { member: name("a"), data: vec![0; 100_000].into() }];
        assert_eq!(assignment(scene.sync_with("a", generation, large)).len(), 100_000);
        scene.is_full = true;
    }
}

#[test]
fn description_decodes_the_data_of_consumers_and_survives_garbage() {
    let subscription = [&[0, 3, 0, 0, 0, 1, 0, 1][..], b"t", b"later fields"].concat();
    let garbage = [0, 0, 0x7f, 0xff, 0xff, 0xff];
    let mut scene =
        Scene::stable(&[with_metadata(new("a"), &subscription), with_metadata(new("b"), &garbage)]);
    scene.join(&with_metadata(again("a"), &subscription));
    scene.join(&with_metadata(again("b"), &garbage));
    scene.answers.clear();
    let two = [&[0, 0, 0, 0, 0, 1, 0, 1][..], b"t", &[0, 0, 0, 2, 0, 0, 0, 4, 0, 0, 0, 5]].concat();
    scene.sync_with("a", 2, vec![MemberData { member: name("a"), data: two.into() }]);
    let described = scene.native(GroupRequest::Describe(GroupDescribe { group: "g".into() }));
    let Ok(GroupReply::Describe(group)) = described else { panic!("{described:?}") };
    assert_eq!((&*group.protocol_type, &*group.protocol), ("consumer", "range"));
    assert_eq!(group.members.iter().map(|member| member.assigned).collect::<Vec<_>>(), [2, 0]);
    assert_eq!(group.missing_topics, ["t"]);
    let deletion = scene.as_consumer(ConsumerRequest::DeleteOffsets(Vec::new()));
    assert_eq!(deletion, Err(ErrorCode::GroupNotEmpty), "one member's topics are unknown");
}
