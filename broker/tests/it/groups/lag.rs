//! A group's lag counts only the records that the group will receive.

use std::time::Duration;

use corelog::group::ResetTo;
use corelog::{Offset, Position, Record, TopicSettings};
use corelog_kafka::message::{
    FetchRequest, FetchRequestPartition, FetchRequestTopic, ListOffsetsRequest,
    ListOffsetsRequestPartition, ListOffsetsRequestTopic, OffsetCommitRequest,
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};

use super::Host;
use crate::kafka_nodes::ask;
use crate::support::{PATIENCE, eventually};

/// Commits the offset for the group `g`, and waits until both ways of querying its lag report `records`.
#[track_caller]
fn await_lag(host: &Host, topic: &str, committed: u64, records: u64) {
    let admin = host.admin();
    let to = ResetTo::Position(Position::Offset(Offset(committed)));
    admin.reset_group("g", &admin.plan_reset("g", topic, to).unwrap()).unwrap();
    eventually(PATIENCE, || {
        let shown = admin.group_lag("g").unwrap().remove(0);
        let ranked = admin.rank_groups(&admin.list_groups().unwrap(), PATIENCE).unwrap();
        let exported = ranked[0].lag().unwrap();
        let has_right_time = match records {
            0 => shown.lag_time == Some(Duration::ZERO) && exported.time.is_zero(),
            _ => shown.lag_time.is_some(),
        };
        let is_right = shown.lag == Some(records) && exported.records == records && has_right_time;
        if is_right { Ok(()) } else { Err(format!("{shown:?} {exported:?}")) }
    });
}

#[test]
fn markers_and_aborted_records_are_no_lag_and_open_transactions_are() {
    let Some(mut host) = Host::start(1) else { return };
    let mut producer = host.client.transactional("writer").unwrap();
    for (count, is_committed) in [(5, true), (3_000, false)] {
        let mut transaction = producer.begin();
        (0..count).for_each(|_| _ = transaction.send(&Record::to("t").value("x")).unwrap());
        transaction.flush_blocking().unwrap();
        match is_committed {
            true => transaction.commit_blocking().unwrap(),
            false => transaction.abort_blocking().unwrap(),
        }
        if is_committed {
            await_lag(&host, "t", 2, 3);
        }
        await_lag(&host, "t", 5, 0);
    }

    // After a restart the batches come from the disk.
    host.restart();
    await_lag(&host, "t", 5, 0);
    host.send("t", 0, 2);
    await_lag(&host, "t", 5, 2);

    let mut open = producer.begin();
    open.send(&Record::to("t").value("x")).unwrap();
    open.flush_blocking().unwrap();
    await_lag(&host, "t", 5, 3);
}

#[test]
fn offsets_that_compaction_has_removed_are_no_lag() {
    let Some(host) = Host::start(1) else { return };
    let mut settings = TopicSettings::compacted(1);
    settings.cleanup.lag_ms_max = Some(1_000);
    host.admin().create_topic_with("prices", settings).unwrap();
    let producer = host.client.producer();
    for _ in 0..20 {
        producer.send(&Record::to("prices").key("pear").value("7")).unwrap().wait().unwrap();
    }
    await_lag(&host, "prices", 0, 1);
}

#[test]
fn partitions_without_a_commit_count_toward_the_lag_and_toward_a_reset() {
    let Some(host) = Host::start(450) else { return };
    [0, 300, 449].into_iter().for_each(|partition| host.send("t", partition, 100));
    let admin = host.admin();
    let plan = admin.plan_reset("g", "t", ResetTo::Shift(40)).unwrap();
    admin.reset_group("g", &plan[300..=300]).unwrap();

    let lags = admin.group_lag("g").unwrap();
    assert_eq!((lags.len(), lags.iter().filter_map(|it| it.lag).sum::<u64>()), (450, 260));
    let ranked = admin.rank_groups(&admin.list_groups().unwrap(), PATIENCE).unwrap();
    assert_eq!(ranked[0].lag().unwrap().records, 260);
    let plan = admin.plan_reset("g", "t", ResetTo::Position(Position::End)).unwrap();
    assert_eq!(plan.iter().map(|reset| reset.skips).sum::<u64>(), 260);
}

#[test]
fn records_that_a_kafka_consumer_skipped_show_in_the_lag_until_a_reset_goes_back() {
    let Some(host) = Host::start(1) else { return };
    let (admin, kafka) = (host.admin(), host.broker.as_ref().unwrap().kafka_addresses()[0]);
    host.send("t", 0, 1_000);
    await_lag(&host, "t", 5, 995);
    admin.delete_records("t", 0, Offset(10)).unwrap();

    // The consumer asks for the end, fetches there, and commits.
    let partitions = vec![ListOffsetsRequestPartition { timestamp: -1, ..Default::default() }];
    let topics = vec![ListOffsetsRequestTopic { name: "t".into(), partitions }];
    ask(kafka, &ListOffsetsRequest { replica_id: -1, topics, ..Default::default() }, 7).unwrap();
    let partitions = vec![FetchRequestPartition { fetch_offset: 1_000, ..Default::default() }];
    let topics = vec![FetchRequestTopic { topic: "t".into(), partitions, ..Default::default() }];
    ask(kafka, &FetchRequest { topics, ..Default::default() }, 11).unwrap();
    let partitions =
        vec![OffsetCommitRequestPartition { committed_offset: 1_000, ..Default::default() }];
    let topics =
        vec![OffsetCommitRequestTopic { name: "t".into(), partitions, ..Default::default() }];
    ask(kafka, &OffsetCommitRequest { group_id: "g".into(), topics, ..Default::default() }, 8)
        .unwrap();

    let figures =
        || admin.group_lag("g").unwrap().iter().map(|it| (it.lag, it.lost, it.skipped)).next();
    assert_eq!(figures(), Some((Some(0), 5, 990)));
    admin.reset_group("g", &admin.plan_reset("g", "t", ResetTo::Skipped).unwrap()).unwrap();
    assert_eq!(figures(), Some((Some(990), 0, 0)));
    assert_eq!(admin.plan_reset("g", "t", ResetTo::Skipped).unwrap(), []);
}
