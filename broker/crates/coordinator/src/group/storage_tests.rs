//! Tests for group accounting, and for time-sliced snapshots and sweeps.

use corelog_base::account::Use;
use corelog_controller::command::Command;
use corelog_protocol::ids::Offset;
use corelog_protocol::message::{CommittedOffset, GroupCommit, GroupHeartbeat, GroupReset};

use super::snapshot::SNAPSHOT_BACKLOG;
use super::tests::{Scene, member, owned};
use super::*;

fn at_host(host: u8) -> Subject {
    Subject::unsecured([10, 0, 0, host].into(), "shop")
}

fn offsets(count: u32) -> Vec<CommittedOffset> {
    let at = |id| CommittedOffset {
        partition: PartitionId(id),
        offset: Offset(1),
        ..Default::default()
    };
    (1..=count).map(at).collect()
}

/// A commit by a non-member for the first `count` partitions.
fn commit(group: &str, count: u32) -> GroupRequest {
    GroupRequest::Commit(GroupCommit {
        group: group.into(),
        offsets: offsets(count),
        ..Default::default()
    })
}

#[test]
fn member_of_an_existing_group_returns_although_the_whole_ledger_is_full() {
    let mut scene = Scene::new();
    scene.ask(commit("g", 6)).unwrap();
    let mut others = scene.stored.charge(&Account::Reserve, Use::Queues);
    others.set(others.room());

    assert_eq!(scene.ask(commit("new", 1)), Err(ErrorCode::LimitReached));
    scene.ask(commit("g", 6)).unwrap();
    let [returned] = scene.stable(["a"]);
    assert_eq!(owned(&returned).len(), 6);
    assert_eq!(scene.stored.held(), scene.stored.capacity());
}

#[test]
fn group_passes_to_its_next_consumer_but_not_to_a_tool_and_keeps_its_account_in_a_snapshot() {
    let mut scene = Scene::with_topics(0, 1);
    let reset = GroupRequest::Reset(GroupReset { group: "g".into(), offsets: offsets(6) });
    for (host, request, payer) in [(1, reset.clone(), 1), (2, commit("g", 6), 2), (3, reset, 2)] {
        scene.subject = at_host(host);
        scene.ask(request).unwrap();
        assert_eq!(scene.stored.holdings()[0].account, at_host(payer).account());
    }

    let before = scene.stored.holdings();
    scene.take_records();
    assert!(scene.coordinator.continue_snapshot(&mut scene.journal));
    let snapshot = scene.take_records();
    scene.replay(&snapshot);
    assert_eq!(scene.stored.holdings(), before);
}

#[test]
fn group_without_an_account_stores_that_of_its_next_consumer() {
    let mut scene = Scene::new();
    scene.ask(commit("g", 1)).unwrap();

    scene.subject = at_host(1);
    scene.ask(commit("g", 1)).unwrap();
    assert!(scene.take_records().contains(&Record::Account(at_host(1).account())));
}

#[test]
fn snapshot_of_a_large_group_is_written_in_slices_while_the_group_changes() {
    let state_of = |scene: &Scene| {
        let group = &scene.coordinator.groups["g"];
        let owned: Vec<_> = group.members.values().map(|member| member.owned.clone()).collect();
        (owned, group.offsets.clone())
    };
    for slice_of_change in 0..7 {
        let mut scene = Scene::with_partitions(900);
        scene.ask(commit("g", 900)).unwrap();
        let [_, leaving, _] = scene.stable(["a", "b", "c"]);
        scene.take_records();

        let mut records = Vec::new();
        for slice in 0.. {
            let is_complete = scene.coordinator.continue_snapshot(&mut scene.journal);
            assert!(scene.journal.backlog() <= SNAPSHOT_BACKLOG);
            if slice == slice_of_change {
                scene
                    .beat(&mut GroupHeartbeat { epoch: GroupHeartbeat::LEAVE, ..leaving.clone() })
                    .unwrap();
                scene.beat(&mut member("aa")).unwrap();
            }
            records.extend(scene.take_records());
            if is_complete {
                break;
            }
        }

        let before = state_of(&scene);
        scene.replay(&records);
        assert!(state_of(&scene) == before, "change after slice {slice_of_change}");
    }
}

#[test]
fn long_journal_holds_up_only_the_account_that_has_filled_it() {
    let mut scene = Scene::with_partitions(1_024);
    for (host, group, count) in [(1, "wide", 1_024), (2, "narrow", 1)] {
        scene.subject = at_host(host);
        scene.ask(commit(group, count)).unwrap();
    }
    let admitted = |scene: &Scene| {
        [1, 2].map(|host| scene.coordinator.admits(&scene.journal, &at_host(host).account()))
    };
    assert_eq!(admitted(&scene), [false, true]);

    scene.take_records();
    assert_eq!(admitted(&scene), [true, true]);
}

#[test]
fn offsets_of_a_deleted_topic_go_over_several_sweeps() {
    let mut scene = Scene::with_partitions(1_000);
    for number in 0..8 {
        scene.ask(commit(&number.to_string(), 1_000)).unwrap();
    }
    scene.metadata.apply(&Command::TopicDeleteAndPurge { name: "t".into() });

    for expected in [2_000, 2_000, 2_000, 2_000, 0] {
        let before = scene.journal.backlog();
        scene.run(Coordinator::sweep);
        assert_eq!(scene.journal.backlog() - before, expected);
    }
}

#[test]
fn group_that_may_have_lost_an_offset_starts_at_the_oldest_record() {
    let mut scene = Scene::new();
    let before = scene.beat(&mut member("a")).unwrap();
    assert!(before.began_ms > 0 && before.first_new_partition > PartitionId(6));

    scene.run(Coordinator::recover_from_loss);
    let after = scene.beat(&mut member("a")).unwrap();
    assert_eq!((after.began_ms, after.first_new_partition), (0, PartitionId(0)));
}
