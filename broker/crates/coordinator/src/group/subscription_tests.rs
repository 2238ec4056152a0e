//! Tests for subscriptions that cover the whole cluster. They check how much work such subscriptions cause, how they
//! are stored in records, and which partitions stay unowned.

use corelog_api::kafka_group::{ConsumerHeartbeat, ConsumerReply, ConsumerRequest, ShareRequest};
use corelog_base::io::time::Wall;
use corelog_controller::command::Command;
use corelog_protocol::access::Principal;
use corelog_protocol::batch::BatchView;
use corelog_protocol::ids::Offset;
use corelog_protocol::message::{GroupDescribe, GroupHeartbeat, GroupOffsets, Subscription};

use super::tests::{Scene, member, owned};
use super::*;
use crate::journal::decode_batch;

const COSTLY: &str = "(?:.*){80}7";

/// A name of 40 characters.
fn name(number: usize) -> String {
    format!("tenant.{number:026}.e{number:05}")
}

fn matching(id: &str, pattern: &str) -> GroupHeartbeat {
    let subscription = Some(Subscription { topics: Vec::new(), pattern: pattern.into() });
    GroupHeartbeat { subscription, ..member(id) }
}

fn listing(id: &str, topics: usize) -> GroupHeartbeat {
    let subscription =
        Some(Subscription { topics: (0..topics).map(name).collect(), pattern: String::new() });
    GroupHeartbeat { subscription, ..member(id) }
}

fn continue_waiting(coordinator: &mut Coordinator, cx: &Context<'_>, journal: &mut Journal) {
    coordinator.continue_waiting(cx, journal, |_, _| {});
}

impl Scene {
    pub fn with_topics(count: usize, partitions: u32) -> Self {
        let mut scene = Self::new();
        (0..count).for_each(|number| scene.create_topic(&name(number), partitions));
        scene
    }

    fn run_turns(&mut self) {
        while self.coordinator.has_waiting() {
            self.run(continue_waiting);
        }
    }

    fn beat_around_turns(&mut self, member: &mut GroupHeartbeat) {
        self.beat(member).unwrap();
        self.run_turns();
        self.beat(member).unwrap();
    }

    /// The number of pattern matches and of assignment computations since the last call.
    fn take_work(&mut self) -> (u64, u64) {
        let all = std::mem::take(&mut self.work);
        (all.iter().map(|work| work.matches).sum(), all.iter().map(|work| work.assignments).sum())
    }

    /// Takes the journal's records, in the form in which a replay would read them from minimum-size batches.
    pub fn take_records(&mut self) -> Vec<Record> {
        let mut journal = std::mem::take(&mut self.journal);
        let mut records = Vec::new();
        while journal.backlog() > 0 {
            let offset = Offset(records.len() as u64);
            let mut batch = journal.next_batch(Wall(1), 14 << 10);
            let view = BatchView::parse(batch.finish()).unwrap();
            records.extend(decode_batch::<Record>(&view).map(|decoded| decoded.unwrap().1));
            journal.on_appended(&batch, offset);
        }
        records
    }

    pub fn replay(&mut self, records: &[Record]) {
        self.coordinator = Coordinator::default();
        records
            .iter()
            .for_each(|record| self.coordinator.apply_committed(&self.stored, "g", record));
        self.start();
    }

    fn problems(&mut self) -> Vec<Problem> {
        self.run(Coordinator::sweep);
        self.run(|coordinator, cx, _| {
            coordinator.reports_after(cx, "").flat_map(|(_, problems)| problems).collect()
        })
    }
}

#[test]
fn costly_pattern_is_matched_in_slices_and_a_new_coordinator_revokes_nothing_meanwhile() {
    let mut scene = Scene::with_topics(100, 1);
    let mut reader = matching("a", COSTLY);
    scene.beat_around_turns(&mut reader);
    assert_eq!(owned(&reader).len(), 10);

    let records = scene.take_records();
    scene.replay(&records);
    assert_eq!(scene.beat(&mut reader).unwrap().assignment, None);
    assert!(scene.coordinator.has_waiting());
    scene.beat_around_turns(&mut reader);
    assert_eq!(scene.take_records(), []);

    assert!(scene.work.iter().all(|work| work.matches <= 6), "{:?}", scene.work);
    assert_eq!(scene.take_work().0, 2 * 101);
}

#[test]
fn pattern_is_not_matched_against_forbidden_topics() {
    let mut scene = Scene::with_topics(100, 1);
    let principal = Principal::parse("User:t").unwrap();
    scene.subject = Subject::User { principal, address: [10, 0, 0, 1].into() };
    for number in 0..20 {
        scene.beat_around_turns(&mut matching(&number.to_string(), &format!("{COSTLY}{number}")));
    }
    assert_eq!(scene.take_work().0, 0);
}

#[test]
fn change_of_the_metadata_costs_only_its_own_topic() {
    let mut scene = Scene::with_topics(300, 1);
    let mut reader = matching("a", r".*\.audit\..*");
    scene.beat_around_turns(&mut reader);
    scene.take_work();

    for (topic, selected) in [("other", 0), ("shop.audit.log", 1)] {
        scene.create_topic(topic, 1);
        scene.beat(&mut reader).unwrap();
        assert_eq!((scene.take_work(), owned(&reader).len() as u64), ((1, selected), selected));

        scene.metadata.apply(&Command::TopicDeleteAndPurge { name: topic.into() });
        scene.beat(&mut reader).unwrap();
        assert_eq!((scene.take_work(), owned(&reader).len()), ((0, selected), 0));
    }

    scene.beat(&mut matching("b", r".*\.audit\..*")).unwrap();
    assert_eq!(scene.take_work().0, 0, "members share the result");
}

#[test]
fn matching_ends_although_topics_come_and_go_in_every_turn() {
    let mut scene = Scene::with_topics(60, 1);
    let mut reader = matching("a", COSTLY);
    scene.beat(&mut reader).unwrap();
    for number in 0..40 {
        scene.metadata.apply(&Command::TopicDeleteAndPurge { name: name(number).into() });
        scene.create_topic(&name(60 + number), 1);
        scene.run(continue_waiting);
    }
    assert!(!scene.coordinator.has_waiting());

    scene.beat_around_turns(&mut reader);
    let first_partition =
        |number| scene.metadata.topic(&name(number)).unwrap().partition(0).unwrap();
    assert_eq!(owned(&reader), [47, 57, 67, 77, 87, 97].map(first_partition));
}

#[test]
fn account_with_many_waiting_groups_gets_no_more_turns_than_another() {
    let mut scene = Scene::with_topics(20, 1);
    scene.subject = Subject::unsecured([10, 0, 0, 1].into(), "flood");
    for number in 0..20 {
        scene
            .beat(&mut GroupHeartbeat { group: format!("flood-{number}"), ..matching("a", COSTLY) })
            .unwrap();
    }

    scene.subject = Subject::unsecured([10, 0, 0, 2].into(), "billing");
    let mut reader = matching("a", COSTLY);
    scene.beat(&mut reader).unwrap();
    assert!(owned(&reader).is_empty());

    (0..15).for_each(|_| scene.run(continue_waiting));
    scene.beat(&mut reader).unwrap();
    assert_eq!(owned(&reader).len(), 2);
    assert!(scene.coordinator.has_waiting());
}

#[test]
fn large_subscription_gets_its_partitions_and_is_cut_in_a_description() {
    let many: Vec<_> = (0..100).map(|number| format!("(^{}.*)", name(number))).collect();
    let counted = r"(^tenant\.[\w-]{1,64}\.\w{1,64})";
    for mut reader in [matching("a", counted), matching("a", &many.join("|")), listing("a", 400)] {
        let mut scene = Scene::with_topics(20, 1);
        scene.beat_around_turns(&mut reader);
        assert_eq!(owned(&reader).len(), 20);

        let described = scene.ask(GroupRequest::Describe(GroupDescribe { group: "g".into() }));
        let Ok(GroupReply::Describe(described)) = described else { panic!("{described:?}") };
        assert!(described.members[0].subscription.as_ref().unwrap().is_small());
    }
}

#[test]
fn large_subscription_is_stored_once_and_survives_any_crash_and_any_log_start() {
    let mut scene = Scene::with_topics(3, 1);
    let mut readers = ["c", "a", "b"].map(|id| listing(id, 1_000));
    (0..9).for_each(|turn| scene.beat_around_turns(&mut readers[turn % 3]));
    assert!(scene.coordinator.usage().bytes < 120_000);
    readers[0].epoch = GroupHeartbeat::LEAVE;
    scene.beat(&mut readers[0]).unwrap();

    let snapshot_start = scene.journal.backlog();
    assert!(scene.coordinator.continue_snapshot(&mut scene.journal));
    let records = scene.take_records();
    let copies = records
        .iter()
        .filter(|record| matches!(record, Record::SubscriptionPart { position: 0, .. }));
    assert_eq!(copies.count(), 2, "at the first join, and in the snapshot");

    let crashes = (1..records.len()).map(|end| 0..end);
    let log_starts = (0..=snapshot_start).map(|start| start..records.len());
    for kept in crashes.chain(log_starts) {
        scene.replay(&records[kept.clone()]);
        let members = &scene.coordinator.groups["g"].members;
        assert!(members.len() == 2 || kept.end < snapshot_start);
        for member in members.values() {
            assert_eq!(
                Some(&*member.registration.subscription),
                readers[1].subscription.as_ref(),
                "{kept:?}"
            );
        }
    }
}

#[test]
fn kafka_members_get_13000_partitions_and_list_3000_topics() {
    let kinds: [fn(ConsumerHeartbeat) -> ConsumerRequest; 2] =
        [ConsumerRequest::Heartbeat, |heartbeat| {
            ConsumerRequest::Share(ShareRequest::Heartbeat(heartbeat))
        }];
    for request_of in kinds {
        let mut scene = Scene::with_topics(2, 6_500);
        let plain = ConsumerHeartbeat { member: "a".into(), ..Default::default() };
        let join = ConsumerHeartbeat {
            topics: Some((0..3_000).map(name).collect()),
            rebalance_timeout_ms: Some(60_000),
            owned: Some(Vec::new()),
            ..plain.clone()
        };
        let Ok(ConsumerReply::Heartbeat(joined)) = scene.ask_consumer(request_of(join)) else {
            panic!("refused")
        };
        scene.run_turns();

        let next = request_of(ConsumerHeartbeat { epoch: joined.epoch, ..plain });
        let Ok(ConsumerReply::Heartbeat(reply)) = scene.ask_consumer(next) else {
            panic!("refused")
        };
        let sizes: Vec<_> =
            reply.assignment.unwrap().iter().map(|topic| topic.indexes.len()).collect();
        assert_eq!(sizes, [6_500; 2]);
    }
}

#[test]
fn partitions_that_a_client_cannot_take_are_shown_and_are_a_problem() {
    let mut scene = Scene::with_topics(2, 6_500);
    let mut reader = GroupHeartbeat { session_timeout_ms: 100_000, ..listing("a", 2) };
    scene.beat(&mut reader).unwrap();
    assert_eq!((owned(&reader).len(), scene.problems()), (12_000, Vec::new()));
    scene.ms = 46_000;
    assert_eq!(scene.problems(), [Problem::Unowned { partitions: 1_000 }]);

    let mut shown = Vec::new();
    let mut next = Some(PartitionId(0));
    while let Some(first) = next {
        let page = scene.ask(GroupRequest::Offsets(GroupOffsets { group: "g".into(), first }));
        let Ok(GroupReply::Offsets(page)) = page else { panic!("{page:?}") };
        next = page.partitions.last().filter(|_| page.more).map(|last| PartitionId(last.id.0 + 1));
        shown.extend(page.partitions);
    }
    assert_eq!(shown.len(), 13_000);
    assert_eq!(shown.iter().filter(|partition| partition.owner.is_empty()).count(), 1_000);

    reader.assignment_bytes_max = 16 << 20;
    scene.beat(&mut reader).unwrap();
    assert_eq!((owned(&reader).len(), scene.problems()), (13_000, Vec::new()));
}

#[test]
fn selection_stops_growing_without_memory_and_continues_with_it() {
    let mut scene = Scene::with_topics(2_000, 1);
    let mut reader = matching("a", "te.*");
    scene.beat(&mut reader).unwrap();
    scene.may_grow = false;
    scene.run_turns();
    assert!(scene.coordinator.usage().bytes < 12_000);

    scene.may_grow = true;
    scene.beat_around_turns(&mut reader);
    assert_eq!(owned(&reader).len(), 2_000);
}
