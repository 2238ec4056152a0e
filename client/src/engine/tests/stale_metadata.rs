//! Stale metadata: brokers that do not know new partitions or a recreated topic yet.

use corelog_protocol::batch::BatchView;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{BrokerId, PartitionId, TopicId};
use corelog_protocol::message::*;

use super::consuming::{error, offsets, take};
use super::peer::*;
use super::three_brokers::{address, broker_place};
use crate::Durability::QuorumDurable;
use crate::Error;
use crate::engine::*;

/// Broker 1 leads all partitions. Broker 2 is the bootstrap address.
struct Pair {
    scene: Scene,
    /// Topic id and number of partitions that both brokers report.
    id: u32,
    partitions: usize,
    is_leader_down: bool,
    /// Producer epoch and sequence of each appended batch.
    sequences: Vec<(u16, u32)>,
    fetched: Vec<PartitionId>,
    described: u32,
    /// Whether the brokers ignore describe requests.
    is_silent: bool,
}

impl Pair {
    /// A topic with eight partitions and one record in partition 5.
    fn new() -> Self {
        let mut pair = Self {
            scene: Scene::new(Config::new(vec![address(2)])),
            id: 1,
            partitions: 8,
            is_leader_down: false,
            sequences: Vec::new(),
            fetched: Vec::new(),
            described: 0,
            is_silent: false,
        };
        pair.send(1);
        pair.run(5);
        assert_eq!(pair.scene.reports(), [delivered(0, 1)]);
        pair
    }

    fn send(&mut self, token: u64) {
        self.scene.send("t", Some(5), "r", QuorumDurable, token).unwrap();
    }

    fn read(&mut self) -> ConsumerId {
        self.scene.consume(ConsumerConfig::default(), [5], 0)
    }

    fn lose_leader(&mut self) {
        self.is_leader_down = true;
        self.run(1);
    }

    fn run(&mut self, ms: u64) {
        for _ in 0..ms {
            while self.serve() {}
            self.scene.sleep(1);
        }
    }

    fn serve(&mut self) -> bool {
        for link in self.scene.open_links() {
            if self.is_leader_down && self.scene.links[&link].address == address(1) {
                self.scene.close_link(link);
            }
        }
        let requests = self.scene.handshake();
        for request in &requests {
            match request.header.kind {
                FrameKind::TopicDescribe if self.is_silent => {}
                FrameKind::TopicDescribe => {
                    self.described += 1;
                    let is_first = self.scene.links[&request.link].address == address(1);
                    let by = BrokerId(if is_first { 1 } else { 2 });
                    let reply = TopicDescribeReply { topic: self.describe(by) };
                    self.scene.answer(request, &reply);
                }
                FrameKind::Produce => {
                    let header = *BatchView::parse(&request.payload).unwrap().header();
                    self.scene.ack(request, self.sequences.len() as u64);
                    self.sequences.push((header.producer_epoch, header.base_sequence));
                }
                FrameKind::Offsets => {
                    let partition =
                        Offsets::decode(&request.control).unwrap().partitions[0].partition;
                    self.scene.answer(request, &offsets(partition.0, 0, 0));
                }
                FrameKind::Fetch => self.fetched.push(request.fetch().partitions[0].partition),
                FrameKind::Ping => self.scene.pong(request),
                kind => panic!("{kind}"),
            }
        }
        !requests.is_empty()
    }

    fn describe(&self, by: BrokerId) -> TopicInfo {
        let mut info = topic("t", &vec![0; self.partitions]);
        (info.id, info.generation) = (TopicId(self.id), self.id);
        info.places.iter_mut().for_each(|place| place.broker = BrokerId(1));
        info.brokers = Brokers { me: by, places: vec![broker_place(1, ""), broker_place(2, "")] };
        info
    }
}

fn delivered(base: u64, token: u64) -> Report {
    Report::Delivered { partition: 5, base: Some(base), tokens: vec![token] }
}

#[test]
fn stale_metadata_does_not_fail_records_of_an_existing_partition() {
    let mut pair = Pair::new();
    pair.lose_leader();
    pair.send(2);
    pair.partitions = 4;
    pair.run(200);
    assert_eq!(pair.scene.reports(), []);
    pair.partitions = 8;
    pair.is_leader_down = false;
    pair.run(1_100);
    pair.send(3);
    pair.run(5);
    assert_eq!(pair.scene.reports(), [delivered(1, 2), delivered(2, 3)]);
    assert_eq!(pair.sequences, [(0, 0), (0, 1), (0, 2)], "one sequence without a gap");
}

#[test]
fn stale_metadata_does_not_stop_readers_of_an_existing_partition() {
    let mut pair = Pair::new();
    pair.read();
    pair.run(5);
    pair.partitions = 4;
    pair.lose_leader();
    pair.run(500);
    pair.partitions = 8;
    pair.is_leader_down = false;
    pair.fetched.clear();
    pair.run(1_100);
    assert_eq!(pair.fetched, [PartitionId(105)]);
}

#[test]
fn recreated_topic_with_fewer_partitions_fails_records_and_readers() {
    let mut pair = Pair::new();
    let consumer = pair.read();
    pair.run(5);
    pair.lose_leader();
    pair.send(2);
    (pair.id, pair.partitions) = (2, 4);
    pair.run(1_100);
    let unknown = Error::UnknownPartition { topic: "t".into(), partition: 5 };
    assert_eq!(pair.scene.reports(), [Report::failed(unknown.clone(), 2)]);
    assert_eq!(error(take(&mut pair.scene, consumer)), unknown);
    pair.send(3);
    pair.run(200);
    assert_eq!(pair.scene.reports(), [Report::failed(unknown, 3)]);
}

/// Writes to a partition, reads it, and requests its end offset.
fn want(pair: &mut Pair, partition: u32) -> ConsumerId {
    let scene = &mut pair.scene;
    scene.send("t", Some(partition), "r", QuorumDurable, 9).unwrap();
    let consumer = scene.consume(ConsumerConfig::default(), [partition], 0);
    scene.ask(AdminRequest::Offsets { topic: "t".into(), partition, at: Position::End });
    consumer
}

#[test]
fn record_waits_for_a_partition_that_may_have_been_added() {
    let mut pair = Pair::new();
    want(&mut pair, 8);
    pair.run(20);
    assert_eq!((pair.scene.reports(), &pair.fetched[..]), (vec![], &[][..]));
    pair.send(2);
    pair.run(5);
    assert_eq!(pair.scene.reports(), [delivered(1, 2)], "other partitions do not wait");
    pair.partitions = 9;
    pair.run(100);
    let added = Report::Delivered { partition: 8, base: Some(2), tokens: vec![9] };
    let reports = pair.scene.reports();
    let is_answer =
        |report: &&Report| matches!(report, Report::Answered(Ok(AdminReply::Offsets(_))));
    assert_eq!((reports.len(), reports.iter().filter(is_answer).count()), (2, 1), "{reports:?}");
    assert!(reports.contains(&added), "{reports:?}");
    assert_eq!(pair.fetched, [PartitionId(108)]);
}

#[test]
fn record_for_a_missing_partition_keeps_its_deadline() {
    // Some of these counts make the pruning of deadlines coincide with the metadata update.
    for last in 180..200 {
        let mut pair = Pair::new();
        for token in 0..=last {
            let partition = if token == last { 10 } else { 9 };
            pair.scene.send("t", Some(partition), "r", QuorumDurable, token).unwrap();
        }
        pair.partitions = 10;
        pair.run(15);
        assert!(!pair.scene.reports().is_empty());
        (pair.is_leader_down, pair.is_silent) = (true, true);
        pair.run(31_000);
        let [.., Report::Failed { tokens, .. }] = &pair.scene.reports()[..] else {
            panic!("the request never completes")
        };
        assert_eq!(tokens[..], [last]);
    }
}

#[test]
fn unknown_partition_fails_after_several_answers() {
    let mut pair = Pair::new();
    let consumer = want(&mut pair, 8);
    pair.run(30);
    assert_eq!(pair.scene.reports(), []);
    pair.run(100);
    let unknown = Error::UnknownPartition { topic: "t".into(), partition: 8 };
    let failed = Report::failed(unknown.clone(), 9);
    assert_eq!(pair.scene.reports(), [failed, Report::Answered(Err(unknown.clone()))]);
    assert_eq!(error(take(&mut pair.scene, consumer)), unknown);
    assert_eq!(pair.described, 1 + 4, "several attempts at several brokers");
    pair.run(2_000);
    assert_eq!(pair.described, 1 + 4, "no more attempts after the failure");
}
