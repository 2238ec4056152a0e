//! `corelog topic copy`, between two real brokers.

use corelog::group::ResetTo;
use corelog::queue::{QueueConfig, QueueStart};
use corelog::transaction::TransactionalConfig;
use corelog::{Header, Offset, Position, Record};
use corelog_kafka::message::{FetchRequest, FetchRequestPartition, FetchRequestTopic};
use serde_json::json;

use crate::single::Single;

/// Partition, timestamp, key, value, and the header `trace`.
type Stored = (u32, i64, Option<Vec<u8>>, Option<Vec<u8>>, Option<String>);

impl Single {
    fn records(&self, topic: &str) -> Vec<Stored> {
        let records = self.client.read_to_end(topic).unwrap().map(Result::unwrap);
        let mut stored: Vec<Stored> = records
            .map(|record| {
                let (key, value) = (record.key().map(Vec::from), record.value().map(Vec::from));
                (
                    record.partition(),
                    record.timestamp_ms(),
                    key,
                    value,
                    record.header("trace").map(String::from),
                )
            })
            .collect();
        stored.sort_by_key(|(partition, ..)| *partition);
        stored
    }

    /// Stores one record for each number, distributed round-robin over the partitions.
    fn fill(&self, topic: &str, partitions: u32, numbers: std::ops::Range<u32>) {
        let mut producer = self.client.producer();
        for number in numbers {
            let text = number.to_string();
            let headers = [Header { name: "trace", value: Some(text.as_bytes()) }];
            let record =
                Record::to(topic).partition(number % partitions).key(&text).headers(&headers);
            let value = (number % 5 > 0).then_some(text.as_bytes());
            let mut record = record.timestamp_ms(1_000 + i64::from(number));
            record.value = value;
            producer.send_and_forget(&record).unwrap();
        }
        producer.flush().unwrap();
    }

    fn committed(&self, group: &str) -> Vec<u64> {
        let partitions = self.client.admin().group_offsets(group).unwrap();
        partitions.into_iter().map(|partition| partition.committed.unwrap().offset.0).collect()
    }
}

#[test]
fn copy_has_the_committed_records_and_a_second_run_adds_only_the_missing_ones() {
    let Some(source) = Single::start() else { return };
    let (target, admin) = (source.another(), source.client.admin());
    source.json("topic create orders --partitions 2 --config max.message.bytes=50000");
    source.fill("orders", 2, 0..20);
    admin.delete_records("orders", 0, Offset(3)).unwrap();

    // The aborted record and its marker take the offsets 10 and 11 of partition 1.
    let mut producer = source.client.transactional(TransactionalConfig::new("shop")).unwrap();
    let mut transaction = producer.begin();
    transaction
        .send(&Record::to("orders").partition(1).value("aborted"))
        .unwrap()
        .flush_blocking()
        .unwrap();
    transaction.abort_blocking().unwrap();
    while admin.offsets("orders", 1, Position::End).unwrap().stable_end < Offset(12) {
        std::thread::yield_now();
    }
    source.fill("orders", 2, 20..30);
    let plan =
        admin.plan_reset("billing", "orders", ResetTo::Position(Position::Offset(Offset(13))));
    admin.reset_group("billing", &plan.unwrap()).unwrap();

    let copy = format!("topic copy orders --from {}", source.address);
    let copied = target.json(&copy);
    assert_eq!([&copied["records"], &copied["groups"]], [&json!(27), &json!(["billing"])]);
    assert_eq!(target.records("orders"), source.records("orders"));
    assert_eq!(target.committed("billing"), [10, 11]);
    assert_eq!(target.json("topic describe orders")["configs"]["max.message.bytes"], "50000");

    // The target now looks as if its copy was interrupted. Its group has advanced in the meantime.
    source.fill("orders", 2, 30..40);
    source.json("topic protect orders");
    target.json("group reset billing orders --to end --yes");
    let again = target.json(&copy);
    assert_eq!([&again["records_found"], &again["records"]], [27, 10]);
    assert_eq!(target.records("orders"), source.records("orders"));
    assert_eq!(target.committed("billing"), [12, 15]);
    assert_eq!(again["groups"], json!([]));
    assert_eq!(
        again["group_offsets_skipped"][1],
        json!({ "group": "billing", "partition": 1, "kept": 15, "skipped": 11 })
    );
    assert_eq!(target.json("topic describe orders")["protected"], true);
}

#[test]
fn topic_with_other_records_is_left_unchanged() {
    let Some(source) = Single::start() else { return };
    let target = source.another();
    for (broker, numbers) in [(&source, 0..10), (&target, 101..102)] {
        broker.json("topic create orders --partitions 2");
        broker.fill("orders", 2, numbers);
    }

    let copy = format!("topic copy orders --from {}", source.address);
    target.refused(&copy, 5, "the last one of partition 1 is not from a copy");
    assert_eq!(target.records("orders").len(), 1);

    target.json("topic create latest --partitions 2 --policy compact");
    target.refused(&format!("{copy} --to latest"), 5, "exists with the policy compact");

    target.json(&format!("{copy} --to orders-old"));
    assert_eq!(target.records("orders-old"), source.records("orders"));
}

#[test]
fn each_queue_gets_only_the_jobs_that_it_has_not_finished() {
    let Some(source) = Single::start() else { return };
    let (target, admin) = (source.another(), source.client.admin());
    source.json("topic create jobs --policy queue");
    for queue in ["mail", "print"] {
        admin.create_queue(&QueueConfig::named("jobs", queue), QueueStart::Beginning).unwrap();
    }
    source.fill("jobs", 1, 0..1_500);

    // The last range is beyond the first page of unfinished jobs.
    for (queue, first, end) in
        [("mail", 0, 20), ("print", 0, 10), ("mail", 1_400, 1_450), ("print", 1_400, 1_500)]
    {
        admin.cancel_jobs("jobs", queue, 0, Offset(first)..Offset(end)).unwrap();
    }

    let copied = target.json(&format!("topic copy jobs --from {}", source.address));
    assert_eq!([&copied["records"], &copied["queues"]], [&json!(1_440), &json!(["mail", "print"])]);
    let unfinished = |queue| target.client.admin().unfinished_jobs("jobs", queue, 0).unwrap();
    assert_eq!(unfinished("mail"), [Offset(10)..Offset(1_440)]);
    assert_eq!(unfinished("print"), [Offset(0)..Offset(1_390)]);
}

#[test]
fn copy_replaces_a_topic_that_kafka_consumers_were_reading() {
    let Some(broker) = Single::start() else { return };
    broker.json("topic create target --partitions 1");
    let partitions = vec![FetchRequestPartition::default()];
    let topics =
        vec![FetchRequestTopic { topic: "target".into(), partitions, ..Default::default() }];
    broker.ask_kafka(&FetchRequest { topics, ..Default::default() }, 11);
    broker.json("topic create source --partitions 1");
    broker.json("topic delete target --yes");

    for numbers in [0..5, 5..8] {
        broker.fill("source", 1, numbers);
        broker.json(&format!("topic copy source --to target --from {}", broker.address));
        assert_eq!(broker.records("target"), broker.records("source"));
    }
    let end = broker.client.admin().offsets("target", 0, Position::End).unwrap().found;
    assert_eq!(end, Offset(1_000_000_008));
}
