//! Consumer groups, work queues and the async client against a real broker, over real sockets and files.

mod book;
mod examples;
mod lag;
mod queues;
mod undelete;
mod unfinished;
mod untold;

use std::fmt::Debug;
use std::pin::pin;
use std::sync::mpsc::{Receiver, channel};
use std::task::{Context, Waker};
use std::time::Duration;

use corelog::group::{Commits, GroupConfig, GroupConsumer, GroupState, Rebalance, ResetTo};
use corelog::{Admin, Client, Error, ErrorCode, Offset, Position, Record, TopicChanges};
use corelog_broker::Broker;
use corelog_broker::config::Config;

use crate::support::{PATIENCE, eventually, real_directory, small_config, with_shards};

/// A broker with a topic `t`.
struct Host {
    client: Client,
    broker: Option<Broker>,
    config: Config,
    _directory: tempfile::TempDir,
}

impl Host {
    fn start(partitions: u32) -> Option<Self> {
        let directory = real_directory()?;
        let mut config = with_shards(small_config(directory.path()), 2);
        (config.groups.heartbeat_interval_ms, config.groups.session_timeout_ms) = (100, 3_000);
        config.groups.snapshot_bytes = 1 << 10;
        let broker = Broker::start(config.clone()).unwrap();
        config.listen = broker.address();
        let client =
            Client::builder().address(config.listen).close_timeout(PATIENCE).connect().unwrap();
        client.admin().create_topic("t", partitions).unwrap();
        Some(Self { client, broker: Some(broker), config, _directory: directory })
    }

    fn restart(&mut self) {
        self.broker = None;
        self.broker = Some(Broker::start(self.config.clone()).unwrap());
    }

    fn admin(&self) -> Admin {
        self.client.admin()
    }

    fn send(&self, topic: &str, partition: u32, count: u32) {
        let (producer, record) = (self.client.producer(), Record::to(topic).partition(partition));
        let sent: Vec<_> = (0..count).map(|_| producer.send(&record).unwrap()).collect();
        sent.into_iter().for_each(|delivery| drop(delivery.wait().unwrap()));
    }

    /// A member of the group `g` on `t`, and its rebalances.
    fn join(&self, adjust: impl FnOnce(&mut GroupConfig)) -> (GroupConsumer, Receiver<Rebalance>) {
        let mut config = GroupConfig::new("g", ["t"]).assume_done_on_next_recv();
        adjust(&mut config);
        let (sender, changes) = channel();
        let member = self.client.join(config).unwrap();
        (member.on_rebalance(move |_, change| drop(sender.send(change.clone()))), changes)
    }

    fn committed(&self) -> Vec<u64> {
        let partitions = self.admin().group_offsets("g").unwrap();
        partitions.into_iter().filter_map(|it| Some(it.committed?.offset.0)).collect()
    }

    fn state(&self) -> GroupState {
        self.admin().describe_group("g").unwrap().state
    }
}

fn until(mut holds: impl FnMut() -> bool) {
    eventually(PATIENCE, || holds().then_some(()).ok_or("the condition does not hold"));
}

/// Partition and offset of the next record.
fn next(member: &mut GroupConsumer) -> (u32, u64) {
    let record = member.recv_blocking(PATIENCE).unwrap().expect("a record");
    (record.partition(), record.offset().0)
}

/// Handles rebalances, asserts that no record arrives, and returns the number of partitions.
fn idle(member: &mut GroupConsumer) -> usize {
    let count = member.assignment().len();
    assert!(member.recv_blocking(Duration::ZERO).unwrap().is_none());
    count
}

fn refusal(outcome: Result<impl Debug, Error>) -> ErrorCode {
    match outcome {
        Err(Error::Refused(refusal)) => refusal.code,
        other => panic!("no refusal: {other:?}"),
    }
}

#[test]
fn drop_commits_only_processed_records_and_close_commits_all() {
    let Some(mut host) = Host::start(1) else { return };
    host.send("t", 0, 5);
    let (mut first, _) = host.join(|_| {});
    assert_eq!([(); 3].map(|()| next(&mut first).1), [0, 1, 2]);
    drop(first);
    let (mut second, _) = host.join(|_| {});
    assert_eq!(next(&mut second), (0, 2));
    second.close().wait().unwrap();
    host.restart();
    assert_eq!((host.committed(), host.state()), (vec![3], GroupState::Empty));
}

#[test]
fn commit_in_the_revocation_callback_reaches_the_next_owner() {
    let Some(host) = Host::start(2) else { return };
    (0..2).for_each(|partition| host.send("t", partition, 1));
    let mut first =
        host.join(|it| it.commits = Commits::Manual).0.on_rebalance(|member, change| {
            if let Rebalance::Revoked(_) = change {
                member.commit();
            }
        });
    assert_eq!([(); 2].map(|()| next(&mut first).1), [0, 0]);
    let (mut second, _) = host.join(|_| {});
    until(|| host.state() == GroupState::Stuck);
    assert_eq!((idle(&mut second), host.committed()), (0, vec![]));
    until(|| (idle(&mut first), idle(&mut second)) == (1, 1));
    (0..2).for_each(|partition| host.send("t", partition, 1));
    assert_eq!((next(&mut first).1, next(&mut second).1), (1, 1));
}

#[test]
fn static_member_restarts_without_a_rebalance() {
    let Some(host) = Host::start(4) else { return };
    let join = || host.join(|it| it.instance = Some("host-1".into())).0;
    let (mut fixed, (mut other, changes)) = (join(), host.join(|_| {}));
    until(|| (idle(&mut fixed), idle(&mut other)) == (2, 2));
    let before = (fixed.assignment(), changes.try_iter().count()).0;
    fixed.close().wait().unwrap();
    assert_eq!(host.admin().describe_group("g").unwrap().members.len(), 2);
    let mut fixed = join();
    until(|| (idle(&mut fixed), idle(&mut other)) == (2, 2));
    assert_eq!((fixed.assignment(), changes.try_recv().ok()), (before, None));
}

#[test]
fn stalled_member_loses_its_partition_and_cannot_commit() {
    let Some(host) = Host::start(1) else { return };
    host.send("t", 0, 1);
    let (mut slow, changes) = host.join(|it| it.processing_max = Duration::from_millis(100));
    assert_eq!(next(&mut slow), (0, 0));
    let (mut other, _) = host.join(|_| {});
    assert_eq!(next(&mut other), (0, 0));
    assert!(slow.commit().wait().is_err());
    idle(&mut slow);
    assert!(matches!(changes.try_iter().last(), Some(Rebalance::Lost(_))));
    until(|| host.admin().describe_group("g").unwrap().members.len() == 2);
}

#[test]
fn pattern_follows_new_and_recreated_topics() {
    let Some(host) = Host::start(1) else { return };
    host.send("t", 0, 1);
    let mut member =
        host.client.join(GroupConfig::matching("g", ".{2,}").assume_done_on_next_recv()).unwrap();
    for _ in 0..2 {
        host.admin().create_topic("new", 1).unwrap();
        host.send("new", 0, 1);
        assert_eq!((next(&mut member), member.assignment().len()), ((0, 0), 1));
        member.commit().wait().unwrap();
        host.admin().delete_topic("new").unwrap();
        until(|| idle(&mut member) == 0);
    }
    let mut invalid =
        host.client.join(GroupConfig::matching("g", "(").assume_done_on_next_recv()).unwrap();
    assert_eq!(
        refusal(invalid.recv_blocking(PATIENCE).map_err(|it| it.error)),
        ErrorCode::InvalidConfig
    );
}

#[test]
fn group_that_starts_at_the_end_remembers_that_position() {
    let Some(host) = Host::start(1) else { return };
    host.send("t", 0, 3);
    let (first, _) = host.join(|it| (it.start, it.commits) = (Position::End, Commits::Manual));
    until(|| !first.assignment().is_empty() && host.committed() == [3]);
    drop(first);
    host.send("t", 0, 1);
    assert_eq!(next(&mut host.join(|it| it.start = Position::End).0), (0, 3));
}

#[test]
fn group_that_starts_at_the_end_reads_later_partitions_and_topics_from_their_beginning() {
    let Some(host) = Host::start(1) else { return };
    host.send("t", 0, 3);
    let config =
        GroupConfig::matching("g", "t|later").assume_done_on_next_recv().start(Position::End);
    let first = host.client.join(config.clone()).unwrap();
    until(|| !first.assignment().is_empty() && host.committed() == [3]);
    first.close().wait().unwrap();
    let next_of_a_new_member = || {
        let mut member = host.client.join(config.clone()).unwrap();
        let record = next(&mut member);
        member.close().wait().unwrap();
        record
    };
    host.admin()
        .alter_topic("t", TopicChanges { partitions: Some(2), ..Default::default() })
        .unwrap();
    host.send("t", 1, 1);
    assert_eq!(next_of_a_new_member(), (1, 0));
    for _ in 0..2 {
        host.admin().create_topic("later", 1).unwrap();
        host.send("later", 0, 1);
        assert_eq!(next_of_a_new_member(), (0, 0));
        host.admin().delete_topic("later").unwrap();
    }
}

#[test]
fn end_of_a_partition_without_a_commit_is_its_end_when_the_group_began() {
    let Some(mut host) = Host::start(1) else { return };
    host.send("t", 0, 3);
    // This member starts the group, and commits nothing.
    let (first, _) = host.join(|it| it.commits = Commits::Manual);
    until(|| !first.assignment().is_empty());
    first.close().wait().unwrap();
    host.restart();
    host.send("t", 0, 1);
    assert!(host.committed().is_empty());
    assert_eq!(next(&mut host.join(|it| it.start = Position::End).0), (0, 3));
}

#[test]
fn trimmed_records_are_an_error_once_and_stay_counted() {
    let Some(host) = Host::start(1) else { return };
    let admin = host.admin();
    host.send("t", 0, 6);
    admin.reset_group("g", &admin.plan_reset("g", "t", ResetTo::Shift(1)).unwrap()).unwrap();
    admin.delete_records("t", 0, Offset(5)).unwrap();
    let lost = || admin.group_lag("g").unwrap()[0].lost;
    assert_eq!(lost(), 4);

    let (mut member, _) = host.join(|it| it.commits = Commits::Manual);
    let error = member.recv_blocking(PATIENCE).unwrap_err().error;
    assert_eq!(error, Error::RecordsLost { first: Offset(1), end: Offset(5) });
    assert_eq!(next(&mut member), (0, 5));
    member.close().wait().unwrap();
    assert_eq!(next(&mut host.join(|_| {}).0), (0, 5));
    assert_eq!((lost(), admin.describe_group("g").unwrap().loss.unwrap().records), (4, 4));
}

#[test]
fn member_reports_a_missing_topic_and_reads_the_topic_after_its_creation() {
    let Some(host) = Host::start(1) else { return };
    let mut member = host
        .client
        .join(GroupConfig::new("g", ["t", "ordres"]).assume_done_on_next_recv())
        .unwrap();
    let error = member.recv_blocking(PATIENCE).unwrap_err().error;
    assert_eq!(error, Error::UnknownTopic("ordres".into()));
    assert_eq!(host.admin().describe_group("g").unwrap().missing_topics, ["ordres"]);
    host.admin().create_topic("ordres", 1).unwrap();
    host.send("ordres", 0, 1);
    assert_eq!(next(&mut member), (0, 0));
    assert!(host.admin().describe_group("g").unwrap().missing_topics.is_empty());
}

#[test]
fn member_keeps_its_id_and_partition_while_its_coordinator_restarts() {
    let Some(mut host) = Host::start(1) else { return };
    let (mut member, changes) =
        host.join(|it| it.session_timeout = Some(Duration::from_secs(1_000)));
    until(|| idle(&mut member) == 1);
    let id = member.member_id();
    host.restart();
    host.send("t", 0, 1);
    assert_eq!(next(&mut member), (0, 0));
    member.commit().wait().unwrap();
    assert_eq!(member.member_id(), id);
    assert!(changes.try_iter().all(|change| matches!(change, Rebalance::Assigned(_))));
}

#[test]
fn static_member_is_fenced_by_its_successor() {
    let Some(host) = Host::start(1) else { return };
    host.send("t", 0, 1);
    let join = || host.join(|it| it.instance = Some("host-1".into())).0;
    let mut old = join();
    assert_eq!(next(&mut old), (0, 0));
    let new = join();
    assert_eq!(
        refusal(old.recv_blocking(PATIENCE).map_err(|it| it.error)),
        ErrorCode::FencedInstance
    );
    until(|| (old.assignment().len(), new.assignment().len()) == (0, 1));
}

#[test]
fn stalled_members_leave_before_their_session_ends_and_name_their_record() {
    let Some(host) = Host::start(1) else { return };
    host.send("t", 0, 3);
    let stall = || {
        let (mut member, _) = host.join(|it| {
            it.processing_max = Duration::from_secs(1);
            it.session_timeout = Some(Duration::from_secs(1_000));
        });
        while next(&mut member) != (0, 1) {}
        member
    };
    let _members = [stall(), stall()];
    until(|| host.state() == GroupState::Stuck && host.committed() == [1]);
    until(|| {
        host.admin()
            .describe_group("g")
            .unwrap()
            .standstill
            .is_some_and(|at| at.offset == Offset(1))
    });
}

#[test]
fn offsets_go_back_only_by_a_reset_of_an_empty_group() {
    let Some(host) = Host::start(1) else { return };
    host.send("t", 0, 9);
    let (admin, (mut member, _)) = (host.admin(), host.join(|it| it.commits = Commits::Manual));
    next(&mut member);
    member.pause("t", 0).unwrap();
    idle(&mut member);
    member.resume("t", 0).unwrap();
    assert_eq!(next(&mut member), (0, 1));
    member.commit_offset("t", 0, Offset(7), "note").wait().unwrap();
    member.seek("t", 0, Position::Beginning).unwrap();
    assert_eq!(next(&mut member), (0, 0));
    member.commit_offset("t", 0, Offset(1), "").wait().unwrap();
    let lag = admin.group_lag("g").unwrap().remove(0);
    assert_eq!((lag.lag, &*lag.partition.committed.unwrap().text), (Some(2), "note"));
    assert!(matches!(
        member.commit_offset("t", 1, Offset(1), "").wait(),
        Err(Error::NotAssigned { .. })
    ));

    let reset = |to| admin.reset_group("g", &admin.plan_reset("g", "t", to).unwrap());
    assert_eq!(refusal(reset(ResetTo::Shift(-1))), ErrorCode::GroupNotEmpty);
    assert_eq!(refusal(admin.delete_group("g")), ErrorCode::GroupNotEmpty);
    member.close().wait().unwrap();
    for (to, offset) in [
        (ResetTo::Shift(-3), 4),
        (ResetTo::Shift(99), 9),
        (ResetTo::Position(Position::Time(0)), 0),
    ] {
        reset(to).unwrap();
        assert_eq!(host.committed(), [offset]);
    }
    admin.delete_group("g").unwrap();
    assert_eq!(refusal(admin.describe_group("g")), ErrorCode::UnknownGroup);
}

#[test]
fn only_groups_without_members_expire() {
    let Some(mut host) = Host::start(250) else { return };
    let (mut member, _) = host.join(|it| it.group = "active".into());
    until(|| idle(&mut member) == 250);
    let admin = host.admin();
    admin.reset_group("g", &admin.plan_reset("g", "t", ResetTo::Shift(0)).unwrap()).unwrap();
    assert_eq!(host.committed().len(), 250, "more than one page");
    host.config.groups.offsets_retention_ms = 1_000;
    host.restart();
    until(|| admin.list_groups().unwrap().iter().map(|it| &it.name).eq(["active"]));
}

#[test]
fn clients_cannot_list_or_change_the_internal_topic() {
    let Some(host) = Host::start(1) else { return };
    let admin = host.admin();
    assert_eq!(refusal(admin.create_topic("__groups", 1)), ErrorCode::InvalidTopic);
    let sent = host.client.producer().send(&Record::to("__groups")).unwrap();
    assert_eq!(refusal(sent.wait()), ErrorCode::InvalidTopic);
    assert_eq!(refusal(admin.delete_topic("__groups")), ErrorCode::InvalidTopic);
    assert_eq!(admin.list_topics().unwrap().len(), 1);
}

#[test]
fn subscriber_without_a_group_reads_added_partitions_from_their_beginning() {
    let Some(host) = Host::start(2) else { return };
    host.send("t", 1, 1);
    let builder = Client::builder().address(host.config.listen);
    let mut consumer =
        builder.metadata_age_max(Duration::from_millis(100)).connect().unwrap().consumer();
    consumer.subscribe("t", Position::End);
    until(|| consumer.position("t", 1) == Some(Offset(1)));
    host.admin()
        .alter_topic("t", TopicChanges { partitions: Some(3), ..Default::default() })
        .unwrap();
    host.send("t", 2, 1);
    assert_eq!(consumer.next_record(PATIENCE).unwrap().unwrap().partition(), 2);
}

#[test]
fn async_send_waits_for_room_and_drop_does_not_wait() {
    let Some(mut host) = Host::start(1) else { return };
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
        let builder = Client::builder().address(host.config.listen).memory_max(1);
        let mut producer = builder.connect_async().await.unwrap().producer();
        let record = Record::to("t");
        host.broker = None;
        let first = producer.send(&record).await.unwrap();
        let second = {
            let mut waiting = pin!(producer.send(&record));
            assert!(waiting.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
            host.restart();
            waiting.await.unwrap()
        };
        producer.flush().await.unwrap();
        assert!(second.is_done());
        assert_eq!(first.await.unwrap().offset, Some(Offset(0)));

        host.broker = None;
        let last = producer.send(&record).await.unwrap();
        drop(producer);
        assert!(!last.is_done(), "a blocking drop would have failed the record");
        assert!(last.await.is_err());
    });
}

#[test]
fn seek_keeps_processed_records_and_commit_beyond_the_end_is_refused() {
    let Some(host) = Host::start(1) else { return };
    host.send("t", 0, 3);
    let (mut member, _) = host.join(|it| it.commits = Commits::Manual);
    assert_eq!([(); 3].map(|()| next(&mut member).1), [0, 1, 2]);
    member.seek("t", 0, Position::Offset(Offset(2))).unwrap();
    member.commit().wait().unwrap();
    assert_eq!(host.committed(), [2]);
    let beyond = member.commit_offset("t", 0, Offset(4), "").wait();
    assert!(matches!(beyond, Err(Error::OffsetOutOfRange { committed_end: Offset(3), .. })));
    member.commit_offset("t", 0, Offset(3), "").wait().unwrap();
    assert_eq!(host.committed(), [3]);
}

#[test]
fn subscriber_reads_a_topic_that_is_created_later() {
    let Some(host) = Host::start(1) else { return };
    let mut consumer = host.client.consumer();
    consumer.subscribe("later", Position::End);
    assert!(consumer.next_record(PATIENCE).is_err());
    host.admin().create_topic("later", 1).unwrap();
    host.send("later", 0, 1);
    assert_eq!(consumer.next_record(PATIENCE).unwrap().unwrap().offset(), Offset(0));
}
