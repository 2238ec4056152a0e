//! Tests for KIP-848 members and Kafka offset commits, both alone and mixed with native members.

use corelog_api::kafka_group::{
    Assignor, ConsumerHeartbeat, ConsumerHeartbeatReply, ConsumerReply, ConsumerRequest,
    KafkaGroupReply, KafkaGroupRequest, MemberClaim, OffsetChange, OffsetCommit, OffsetFetch,
    PartitionNumber,
};
use corelog_base::limits::GROUP_SLICE_WORK;
use corelog_base::planted;
use corelog_controller::TopicSettings;
use corelog_controller::command::Command;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{CommittedOffset, GroupHeartbeat};

use super::tests::{Scene, member, owned};
use super::*;
use crate::journal::JournalRecord;

/// A client that sends each value only once, as Kafka clients do.
#[derive(Clone)]
struct Consumer {
    next: ConsumerHeartbeat,
    assigned: Vec<PartitionId>,
}

impl Consumer {
    fn new(id: &str) -> Self {
        let next = ConsumerHeartbeat {
            member: id.into(),
            rebalance_timeout_ms: Some(60_000),
            topics: Some(vec!["t".into()]),
            owned: Some(Vec::new()),
            client_id: "shop".into(),
            ..ConsumerHeartbeat::default()
        };
        Self { next, assigned: Vec::new() }
    }

    fn with(mut self, change: impl FnOnce(&mut ConsumerHeartbeat)) -> Self {
        change(&mut self.next);
        self
    }

    fn claim(&self) -> MemberClaim {
        MemberClaim { id: self.next.member.clone(), instance: None, epoch: self.next.epoch }
    }
}

fn outsider() -> MemberClaim {
    MemberClaim { id: String::new(), instance: None, epoch: -1 }
}

impl Scene {
    pub fn ask_consumer(&mut self, request: ConsumerRequest) -> Result<ConsumerReply, ErrorCode> {
        let request = KafkaGroupRequest::Consumer { group: "g".into(), request };
        assert_eq!(request.check(), Ok(()));
        match self.ask_kafka(request)? {
            KafkaGroupReply::Consumer(reply) => Ok(reply),
            other => panic!("{other:?}"),
        }
    }

    /// Sends a heartbeat and applies the response, ready for the next heartbeat.
    fn consume(&mut self, consumer: &mut Consumer) -> Result<ConsumerHeartbeatReply, ErrorCode> {
        let request = ConsumerRequest::Heartbeat(consumer.next.clone());
        let ConsumerReply::Heartbeat(reply) = self.ask_consumer(request)? else { panic!() };
        let ConsumerHeartbeat { member, instance, .. } = std::mem::take(&mut consumer.next);
        consumer.next =
            ConsumerHeartbeat { member, instance, epoch: reply.epoch, ..Default::default() };
        if let Some(assignment) = &reply.assignment {
            let numbers = assignment.iter().flat_map(|topic| {
                topic.indexes.iter().map(|&index| PartitionNumber { topic: topic.id, index })
            });
            let id = |number: PartitionNumber| {
                self.metadata.topic_with_id(number.topic).unwrap().partition(number.index).unwrap()
            };
            consumer.assigned = numbers.clone().map(id).collect();
            consumer.next.owned = Some(numbers.collect());
        }
        Ok(reply)
    }

    fn settle<const N: usize>(&mut self, mut consumers: [Consumer; N]) -> [Consumer; N] {
        (0..5 * N).for_each(|turn| drop(self.consume(&mut consumers[turn % N]).unwrap()));
        consumers
    }

    fn commit(&mut self, member: MemberClaim, at: PartitionId, to: u64) -> Result<(), ErrorCode> {
        let offset = CommittedOffset { partition: at, offset: Offset(to), ..Default::default() };
        let commit = OffsetCommit {
            member,
            changes: vec![OffsetChange::Set(offset)],
            bounds: Default::default(),
        };
        match self.ask_consumer(ConsumerRequest::Commit(commit))? {
            ConsumerReply::OffsetsChanged { refused } if refused.is_empty() => Ok(()),
            _ => Err(ErrorCode::LimitReached),
        }
    }

    fn committed(&mut self) -> Vec<u64> {
        let fetch = OffsetFetch { member: None, partitions: None, first: PartitionId(0) };
        match self.ask_consumer(ConsumerRequest::FetchOffsets(fetch)) {
            Ok(ConsumerReply::Offsets { offsets, more: false, .. }) => {
                offsets.iter().map(|committed| committed.offset.0).collect()
            }
            other => panic!("{other:?}"),
        }
    }

    fn partition(&self, index: u32) -> PartitionId {
        self.metadata.topic("t").unwrap().partition(index).unwrap()
    }

    pub fn create_topic(&mut self, name: &str, partitions: u32) {
        let create = self.metadata.topic_create(name, TopicSettings::unlimited(partitions));
        self.metadata.apply(&create.unwrap());
    }
}

#[test]
fn last_kafka_commit_wins_unless_the_bug_is_planted() {
    let go_back = || {
        let mut scene = Scene::new();
        scene.commit(outsider(), scene.partition(0), 9).unwrap();
        scene.commit(outsider(), scene.partition(0), 4).unwrap();
        scene.committed()
    };
    assert_eq!(go_back(), [4]);
    assert_eq!(planted::with(Bug::LowerKafkaCommitIgnored, go_back), [9]);
}

#[test]
fn commit_that_goes_back_keeps_the_lost_records_and_ends_the_standstill() {
    let mut scene = Scene::with_partitions(1);
    let partition = scene.partition(0);
    let offset = CommittedOffset { partition, offset: Offset(9), lost: 5, ..Default::default() };
    scene.coordinator.apply_committed(&scene.stored, "g", &Record::Offset(Arc::new(offset)));
    for id in ["a", "b", "c"] {
        scene.settle([Consumer::new(id)]);
        scene.ms += 45_000;
    }
    let [last] = scene.settle([Consumer::new("d")]);
    assert!(scene.coordinator.groups["g"].setbacks.standstill(&scene.metadata).is_some());
    scene.commit(last.claim(), partition, 4).unwrap();
    let group = &scene.coordinator.groups["g"];
    assert_eq!(
        (group.setbacks.standstill(&scene.metadata), group.offsets[&partition].lost),
        (None, 5)
    );
}

#[test]
fn outsider_commits_only_while_the_group_has_no_members() {
    let mut scene = Scene::new();
    let [consumer] = scene.settle([Consumer::new("a")]);
    assert_eq!(scene.commit(outsider(), scene.partition(0), 1), Err(ErrorCode::UnknownMember));
    scene.consume(&mut consumer.with(|next| next.epoch = GroupHeartbeat::LEAVE)).unwrap();
    assert_eq!(scene.commit(outsider(), scene.partition(0), 1), Ok(()));
}

#[test]
fn commit_without_memory_replaces_existing_offsets_only() {
    let mut scene = Scene::new();
    scene.may_grow = false;
    assert_eq!(scene.commit(outsider(), scene.partition(0), 1), Err(ErrorCode::LimitReached));
    assert_eq!(scene.coordinator.usage(), Usage::default());
    scene.may_grow = true;
    scene.commit(outsider(), scene.partition(0), 1).unwrap();
    scene.may_grow = false;
    assert_eq!(scene.commit(outsider(), scene.partition(1), 2), Err(ErrorCode::LimitReached));
    assert_eq!(scene.commit(outsider(), scene.partition(0), 3), Ok(()));
    assert_eq!(scene.committed(), [3]);
}

#[test]
fn previous_epoch_commits_only_partitions_that_stayed() {
    let mut scene = Scene::new();
    let [mut first, leaving] = scene.settle([Consumer::new("a"), Consumer::new("b")]);
    let (before, kept, gained) = (first.claim(), first.assigned[0], leaving.assigned[0]);
    scene.consume(&mut leaving.with(|next| next.epoch = GroupHeartbeat::LEAVE)).unwrap();
    scene.consume(&mut first).unwrap();
    assert_eq!(scene.commit(before.clone(), kept, 1), Ok(()));
    assert_eq!(scene.commit(before, gained, 1), Err(ErrorCode::StaleMemberEpoch));
    assert_eq!(scene.commit(first.claim(), gained, 1), Ok(()));
}

#[test]
fn commit_from_before_a_release_is_stale() {
    let mut scene = Scene::new();
    let [first] = scene.settle([Consumer::new("a")]);
    let before = first.claim();
    let [_, second] = scene.settle([first, Consumer::new("b")]);
    assert_eq!(scene.commit(before, second.assigned[0], 1), Err(ErrorCode::StaleMemberEpoch));
}

#[test]
fn native_member_and_consumer_share_a_group_and_never_a_partition() {
    let mut scene = Scene::new();
    let ([mut native], mut consumer) = (scene.stable(["native"]), Consumer::new("kafka"));
    let mut late = member("late");
    for turn in 0..20 {
        scene.consume(&mut consumer).unwrap();
        scene.beat(&mut native).unwrap();
        if turn >= 10 {
            scene.beat(&mut late).unwrap();
        }
        let all = [owned(&native), owned(&late), &consumer.assigned].concat();
        assert_eq!(BTreeSet::from_iter(&all).len(), all.len());
    }
    assert_eq!([owned(&native).len(), owned(&late).len(), consumer.assigned.len()], [2, 2, 2]);
    let Ok(ConsumerReply::Described(group)) = scene.ask_consumer(ConsumerRequest::Describe) else {
        panic!("no description")
    };
    let clients: Vec<_> = group.members.iter().map(|member| &*member.client_id).collect();
    assert_eq!((group.state, clients), ("Stable", vec!["shop", "", ""]));
}

#[test]
fn group_settles_although_each_answer_is_lost_once() {
    let mut scene = Scene::new();
    let mut consumers = ["a", "b", "c"].map(Consumer::new);
    for turn in 0..15 {
        scene.consume(&mut consumers[turn % 3].clone()).unwrap();
        scene.consume(&mut consumers[turn % 3]).unwrap();
    }
    assert_eq!(consumers.each_ref().map(|consumer| consumer.assigned.len()), [2, 2, 2]);
    assert_eq!(scene.coordinator.groups["g"].consumer_state(), "Stable");
    scene.consume(&mut consumers[0]).unwrap();
    assert_eq!(scene.consume(&mut consumers[0]).unwrap().assignment, None);
}

#[test]
fn member_that_joins_again_releases_its_revoked_partitions() {
    let mut scene = Scene::new();
    let [mut first] = scene.settle([Consumer::new("a")]);
    let mut second = Consumer::new("b");
    scene.consume(&mut second).unwrap();
    scene.consume(&mut first).unwrap();
    scene.consume(&mut Consumer::new("a")).unwrap();
    scene.consume(&mut second).unwrap();
    assert_eq!(second.assigned.len(), 3);
}

#[test]
fn names_and_pattern_change_independently() {
    let mut scene = Scene::new();
    scene.create_topic("log1", 1);
    scene.create_topic("log12", 2);
    let [consumer] = scene.settle([Consumer::new("a")]);
    let [consumer] = scene.settle([consumer.with(|next| next.pattern = Some("log.".into()))]);
    assert_eq!(consumer.assigned.len(), 7, "the pattern matches whole names");
    let [consumer] = scene.settle([consumer.with(|next| next.topics = Some(Vec::new()))]);
    assert_eq!(consumer.assigned.len(), 1);
    let mut invalid = consumer.with(|next| next.pattern = Some("a)(b".into()));
    assert_eq!(scene.consume(&mut invalid), Err(ErrorCode::InvalidConfig));
}

#[test]
fn range_gives_a_member_the_same_numbers_in_both_topics() {
    let mut scene = Scene::new();
    scene.create_topic("u", 6);
    let consumers = ["a", "b", "c", "d"].map(|id| {
        Consumer::new(id).with(|next| {
            next.topics = Some(vec!["t".into(), "u".into()]);
            next.assignor = Some(Assignor::Range);
        })
    });
    let numbers = scene.settle(consumers).map(|consumer| {
        let number =
            |id: &PartitionId| scene.metadata.topic_of(*id).unwrap().index_of(*id).unwrap();
        consumer.assigned.iter().map(number).collect::<Vec<_>>()
    });
    assert_eq!(numbers, [vec![0, 1, 0, 1], vec![2, 3, 2, 3], vec![4, 4], vec![5, 5]]);
}

#[test]
fn instance_passes_to_a_new_member_only_after_the_old_one_has_left() {
    let mut scene = Scene::new();
    let with_instance = |id| Consumer::new(id).with(|next| next.instance = Some("host1".into()));
    let [old, mut other] = scene.settle([with_instance("old"), Consumer::new("other")]);
    let mut new = with_instance("new");
    assert_eq!(scene.consume(&mut new), Err(ErrorCode::FencedInstance));
    scene.consume(&mut old.clone().with(|next| next.epoch = GroupHeartbeat::RESTART)).unwrap();
    assert_eq!(scene.consume(&mut other).unwrap().assignment, None);
    scene.consume(&mut new).unwrap();
    assert_eq!(new.assigned, old.assigned);
    assert_eq!(scene.consume(&mut old.clone()), Err(ErrorCode::FencedInstance));
}

#[test]
fn partitions_of_a_deleted_topic_are_released_without_a_report() {
    let mut scene = Scene::new();
    let [mut consumer] = scene.settle([Consumer::new("a")]);
    scene.metadata.apply(&Command::TopicDeleteAndPurge { name: "t".into() });
    assert_eq!(scene.consume(&mut consumer).unwrap().assignment, Some(Vec::new()));
    assert_eq!(scene.coordinator.groups["g"].consumer_state(), "Stable");
}

#[test]
fn offsets_of_subscribed_topics_are_not_deleted() {
    let mut scene = Scene::new();
    scene.create_topic("u", 1);
    let (read, unread) = (scene.partition(0), scene.metadata.topic("u").unwrap().ranges[0].first);
    scene.commit(outsider(), read, 1).unwrap();
    scene.commit(outsider(), unread, 2).unwrap();
    scene.settle([Consumer::new("a")]);
    let reply = scene.ask_consumer(ConsumerRequest::DeleteOffsets(vec![read, unread]));
    assert_eq!(reply, Ok(ConsumerReply::OffsetsChanged { refused: vec![read] }));
    assert_eq!(scene.committed(), [1]);
}

#[test]
fn offsets_are_deleted_although_other_groups_have_spent_the_budget() {
    for has_member in [false, true] {
        let mut scene = Scene::new();
        scene.create_topic("u", 1);
        let unread = scene.metadata.topic("u").unwrap().ranges[0].first;
        scene.commit(outsider(), unread, 2).unwrap();
        if has_member {
            scene.settle([Consumer::new("a")]);
        }

        let request = ConsumerRequest::DeleteOffsets(vec![unread]);
        let request = KafkaGroupRequest::Consumer { group: "g".into(), request };
        let reply = scene.run(|coordinator, cx, journal| {
            cx.budget.spend(GROUP_SLICE_WORK as usize);
            coordinator.handle_kafka(cx, journal, request)
        });
        assert_eq!(reply.err().map(|error| error.code), None);
        assert!(scene.committed().is_empty());
    }
}

#[test]
fn consumer_survives_a_replay() {
    let mut scene = Scene::new();
    let [mut consumer] =
        scene.settle([Consumer::new("a").with(|next| next.assignor = Some(Assignor::Range))]);
    scene.take_records();
    assert!(scene.coordinator.continue_snapshot(&mut scene.journal));
    let records = scene.take_records();
    scene.coordinator = Coordinator::default();
    for record in records {
        assert_eq!(Record::decode(&record.encode()), Ok(record.clone()));
        scene.coordinator.apply_committed(&scene.stored, "g", &record);
    }
    scene.start();
    assert_eq!(scene.consume(&mut consumer).unwrap().assignment, None);
    assert_eq!(scene.coordinator.groups["g"].assignor(), Assignor::Range);
}
