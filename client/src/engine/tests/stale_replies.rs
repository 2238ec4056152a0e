//! Replies that arrive after their assignment's position has changed. Each reply applies only to its own request.

use corelog_protocol::ErrorCode;
use corelog_protocol::ids::{Offset, PartitionId, TopicId};
use corelog_protocol::message::TopicDescribeReply;

use super::consuming::{offsets, take, values};
use super::peer::{ClientRequest, Scene, config, entry, topic};
use crate::engine::{AssignmentId, ConsumerConfig, ConsumerId, Fetched, OutOfRange, Position};

/// The end offset of both partitions, far beyond all positions.
const END: u64 = 1_000;

/// A consumer with a backlog of small batches, whose slow fetch asks for offset 52 of partition 0 and 51 of partition 1.
struct Backlog {
    scene: Scene,
    consumer: ConsumerId,
    first: AssignmentId,
    slow: ClientRequest,
}

impl Backlog {
    fn new() -> Self {
        let mut scene = Scene::with_topic(config(), &[0; 2]);
        let consumer = scene.engine.consumer(ConsumerConfig::default());
        let [first, _] = [0, 1].map(|it| scene.assign(consumer, it, Position::Offset(Offset(50))));

        // The two fetches merge into one.
        let [of_first, of_second] = scene.requests().try_into().unwrap();
        scene.answer_fetch(&of_first, END, &[(100, entry(100, 50, &["x"]))]);
        let [of_first] = scene.requests().try_into().unwrap();
        scene.answer_fetch(&of_second, END, &[(101, entry(101, 50, &["x"]))]);
        scene.answer_fetch(&of_first, END, &[(100, entry(100, 51, &["x"]))]);
        let [slow] = scene.requests().try_into().unwrap();
        assert_eq!(positions(std::slice::from_ref(&slow)), [(100, 52), (101, 51)]);

        while take(&mut scene, consumer).is_some() {}
        Self { scene, consumer, first, slow }
    }

    /// Seeks partition 0, and lets the reply to its new fetch overtake the slow fetch. The partition then waits for the
    /// slow fetch.
    fn seek_and_overtake(&mut self, offset: u64) {
        self.scene.seek(self.first, Position::Offset(Offset(offset)));
        let [fast] = self.scene.requests().try_into().unwrap();
        self.scene.answer_fetch(&fast, END, &[(100, entry(100, offset, &["sought"]))]);
        assert_eq!(values(take(&mut self.scene, self.consumer)), [(offset, "sought".into())]);
        assert!(self.scene.requests().is_empty());
    }

    /// Responds to the slow fetch. Only the record of partition 1 may reach the application.
    fn answer_slow(&mut self) {
        let entries = [(100, entry(100, 52, &["stale"])), (101, entry(101, 51, &["current"]))];
        self.scene.answer_fetch(&self.slow, END, &entries);
        assert_eq!(values(take(&mut self.scene, self.consumer)), [(51, "current".into())]);
        assert!(take(&mut self.scene, self.consumer).is_none());
    }
}

/// The partition ids and offsets that these fetches ask for, sorted.
fn positions(fetches: &[ClientRequest]) -> Vec<(u32, u64)> {
    let partitions = fetches.iter().flat_map(|request| request.fetch().partitions);
    let mut positions: Vec<_> = partitions.map(|it| (it.partition.0, it.offset.0)).collect();
    positions.sort_unstable();
    positions
}

#[test]
fn overtaken_reply_skips_no_records_after_a_rewind() {
    let mut backlog = Backlog::new();
    backlog.seek_and_overtake(10);
    backlog.answer_slow();
    assert_eq!(positions(&backlog.scene.requests()), [(100, 11), (101, 52)]);
}

#[test]
fn overtaken_reply_causes_no_error_after_a_seek_forward() {
    let mut backlog = Backlog::new();
    backlog.seek_and_overtake(90);
    backlog.answer_slow();
    assert_eq!(positions(&backlog.scene.requests()), [(100, 91), (101, 52)]);
}

#[test]
fn error_about_the_offset_before_a_seek_does_not_stop_the_partition() {
    let mut backlog = Backlog::new();
    backlog.seek_and_overtake(90);
    let Backlog { mut scene, consumer, slow, .. } = backlog;
    scene.refuse_partition(&slow, END, ErrorCode::OffsetOutOfRange);
    assert!(take(&mut scene, consumer).is_none());
    assert_eq!(positions(&scene.requests()), [(100, 91), (101, 51)]);
}

#[test]
fn refused_fetch_does_not_stop_a_partition_that_only_waited_for_it() {
    let mut backlog = Backlog::new();
    backlog.seek_and_overtake(10);
    let Backlog { mut scene, consumer, slow, .. } = backlog;
    scene.refuse(&slow, ErrorCode::AccessDenied, 0);
    assert!(matches!(take(&mut scene, consumer), Some(Fetched::Error { partition: 1, .. })));
    assert!(take(&mut scene, consumer).is_none());
    assert_eq!(positions(&scene.requests()), [(100, 11)]);
}

#[test]
fn overtaken_offset_lookup_does_not_resolve_a_later_seek() {
    let mut scene = Scene::with_topic(config(), &[0]);
    let consumer = scene.engine.consumer(ConsumerConfig::default());
    let assignment = scene.assign(consumer, 0, Position::End);
    scene.seek(assignment, Position::Beginning);
    let [earlier, later] = scene.requests().try_into().unwrap();

    scene.answer(&earlier, &offsets(100, 3, 9));
    assert!(scene.requests().is_empty());
    scene.answer(&later, &offsets(100, 4, 9));
    assert_eq!(positions(&scene.requests()), [(100, 4)]);
}

#[test]
fn batch_of_a_deleted_topic_does_not_set_the_position_in_its_successor() {
    let mut scene = Scene::with_topic(config(), &[0]);
    let consumer =
        scene.engine.consumer(ConsumerConfig::default().out_of_range(OutOfRange::Earliest));
    let assignment = scene.assign(consumer, 0, Position::Offset(Offset(40)));
    let [fetch] = scene.requests().try_into().unwrap();
    scene.answer_fetch(&fetch, END, &[(100, entry(100, 40, &["old"]))]);
    let Some(Fetched::Batch(held)) = take(&mut scene, consumer) else { panic!("a batch is due") };

    let [fetch] = scene.requests().try_into().unwrap();
    scene.refuse_partition(&fetch, 0, ErrorCode::UnknownPartition);
    let mut recreated = topic("t", &[0]);
    (recreated.id, recreated.places[0].partition) = (TopicId(2), PartitionId(200));
    recreated.generation = 2;
    let [describe] = scene.requests().try_into().unwrap();
    scene.answer(&describe, &TopicDescribeReply { topic: recreated });
    let [lookup] = scene.requests().try_into().unwrap();
    scene.answer(&lookup, &offsets(200, 0, END));

    // A pause gives the rest of a batch back, and may then fetch again from the position.
    scene.engine.give_back(held, &mut scene.effects);
    assert_eq!(scene.engine.position(assignment), Some(Offset(0)));
}
