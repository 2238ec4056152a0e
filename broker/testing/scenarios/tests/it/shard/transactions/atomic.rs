//! Atomic writes: whole transactions within one lane, without a coordinator.

use corelog_base::io::time::Nanos;
use corelog_protocol::ErrorCode;
use corelog_protocol::entry::Entries;
use corelog_protocol::ids::{PartitionId, ProducerId};
use corelog_protocol::message::{
    BESIDE_CONFIG, TopicConfig, TopicCreate, TopicCreateReply, TopicSettings, TransactionWrite,
};
use corelog_sim::cluster::Said;
use corelog_sim::scene::topic_create;

use super::groups::Group;
use super::producer::Producer;
use super::queues::REDELIVERY;
use super::reader::FILLER_BYTES;
use super::scene::{MOMENT, Scene};

/// An atomic write with every kind of part, in the lane of broker 1.
struct Atomic {
    scene: Scene,
    write: TransactionWrite,
    input: PartitionId,
    outputs: [PartitionId; 2],
    group: Group,
}

impl Atomic {
    fn new() -> Self {
        let mut scene = Scene::new();
        let (input, group) = (scene.partitions[1], scene.group_at(1));
        let outputs = ["a", "b"].map(|name| scene.create(&topic_create(name, 3))[1]);
        let mut write = Producer::atomic(7).write(&outputs.map(|output| (output, "result")));
        write.atomic_number = 1;
        write.acceptances.push(scene.lease_new_job(input));
        group.add_offset(&mut write, input, 1);
        Self { scene, write, input, outputs, group }
    }

    fn send(&mut self) -> Result<(), ErrorCode> {
        let result = self.scene.call(self.input, &self.write).map(drop);
        self.write.sent_before = true;
        result
    }

    /// Either all parts have taken effect, or none.
    #[track_caller]
    fn assert_outcome(&mut self, is_committed: bool) {
        for output in self.outputs {
            self.scene.assert_settled(output, &["result"][..usize::from(is_committed)]);
        }
        let offset = self.scene.committed_offset(&self.group, self.input);
        assert_eq!(offset, is_committed.then_some(1));
        self.scene.lease(self.input).into_iter().for_each(|_| assert!(!is_committed));
        let jobs = self.scene.jobs_after(REDELIVERY, self.input);
        assert_eq!(jobs, ["job"][..usize::from(!is_committed)]);
    }
}

#[test]
fn atomic_write_commits_records_offset_and_job_once_however_often_it_is_sent() {
    let mut atomic = Atomic::new();
    assert_eq!([atomic.send(), atomic.send()], [Ok(()); 2]);
    atomic.assert_outcome(true);
    atomic.scene.restart_all();
    assert_eq!(atomic.send(), Ok(()));
    atomic.assert_outcome(true);
}

#[test]
fn atomic_write_whose_lease_has_ended_takes_no_effect() {
    let mut atomic = Atomic::new();
    atomic.scene.pass(REDELIVERY);
    assert_eq!(atomic.send(), Err(ErrorCode::LeaseEnded));
    assert_eq!(atomic.send(), Err(ErrorCode::TransactionAborted));
    atomic.assert_outcome(false);
}

#[test]
fn atomic_write_whose_last_batch_is_refused_takes_no_effect() {
    let mut atomic = Atomic::new();
    let configs = vec![TopicConfig { name: "max.message.bytes".into(), value: "1024".into() }];
    let narrow = atomic.scene.create(&TopicCreate { configs, ..topic_create("narrow", 3) })[1];
    let large = Producer::atomic(7).write(&[(narrow, &"x".repeat(2_000))]);
    atomic.write.batches.extend(large.batches);
    assert_eq!(atomic.send(), Err(ErrorCode::BatchTooLarge));
    atomic.assert_outcome(false);
}

/// The frames that carry only the first `count` entries to one follower.
fn prefix(appends: &[Said], follower: usize, mut count: usize) -> Vec<Said> {
    let mut kept = Vec::new();
    for append in appends.iter().filter(|append| append.to == follower) {
        let entries = Entries::new(&append.payload).take(count);
        let lengths: Vec<_> = entries.map(|entry| entry.unwrap().0.entry_bytes()).collect();
        count -= lengths.len();
        let payload = append.payload[..lengths.iter().sum()].to_vec();
        kept.extend((!payload.is_empty()).then(|| Said { payload, ..append.clone() }));
    }
    kept
}

#[test]
fn successor_aborts_or_finishes_each_prefix_of_an_atomic_write_and_tells_the_retry() {
    // `Join`; `Enlist` and a record for the job, and for the offset; two batches; `End`.
    const DECIDED_COUNT: usize = 8;
    // Two markers, a record for the job and for the offset, and `Done`.
    const ENTRY_COUNT: usize = DECIDED_COUNT + 5;
    for count in 1..=ENTRY_COUNT {
        let mut atomic = Atomic::new();
        let scene = &mut atomic.scene;
        scene.pass(MOMENT);
        scene.withhold_entries_of(1);
        let first_attempt = scene.ask(1, &atomic.write);
        scene.pass(Nanos::from_millis(10));
        assert_eq!(scene.poll(first_attempt), None);
        let appends = scene.cluster.stop_withholding();
        let to_follower = appends.iter().filter(|append| append.to == 0);
        let sent: usize = to_follower.map(|append| Entries::new(&append.payload).count()).sum();
        assert_eq!(sent, ENTRY_COUNT);
        scene.cluster.withhold(|said| said.from == 1);
        for follower in [0, 2] {
            prefix(&appends, follower, count).iter().for_each(|said| scene.cluster.deliver(said));
        }
        scene.fail_over(1);
        atomic.write.sent_before = true;
        let is_committed = count >= DECIDED_COUNT;
        let told = if is_committed { Ok(()) } else { Err(ErrorCode::TransactionAborted) };
        assert_eq!(atomic.send(), told, "{count} entries");
        atomic.assert_outcome(is_committed);
    }
}

#[test]
fn beside_puts_each_partition_into_the_lane_of_its_neighbor_so_that_one_write_reaches_both() {
    let mut scene = Scene::new();
    // This topic would shift the placement of the next one.
    scene.cluster.create_topic("shift", 1, None, MOMENT);
    let beside = |other: &str| {
        let configs = vec![TopicConfig { name: BESIDE_CONFIG.into(), value: other.into() }];
        TopicCreate { configs, ..topic_create("near", 5) }
    };
    let refused = scene.cluster.call(0, &beside("missing"), MOMENT);
    assert_eq!(refused.error().code, ErrorCode::InvalidConfig);
    let reply = scene.cluster.call(0, &beside("t"), MOMENT);
    let places = TopicCreateReply::decode(&reply.control).unwrap().topic.places;
    let mut producer = Producer::atomic(7);
    for (index, place) in (0..).zip(places) {
        let mut send = |neighbor_index: u32| {
            let neighbor = scene.home("t", neighbor_index % 3);
            let mut write = producer.write(&[(place.partition, "near"), (neighbor, "t")]);
            write.atomic_number = u64::from(index) + 1;
            scene.call(place.partition, &write).map(drop)
        };
        assert_eq!([index + 1, index].map(&mut send), [Err(ErrorCode::NotOneLane), Ok(())]);
        scene.assert_settled(place.partition, &["near"]);
    }
}

#[test]
fn atomic_writes_that_wait_for_a_slow_disk_and_cross_segments_stay_whole() {
    let mut scene = Scene::new();
    let partitions = [scene.partitions[1], scene.create(&topic_create("other", 3))[1]];
    let filler = format!("k={}", "x".repeat(FILLER_BYTES));
    let records = [partitions.map(|partition| (partition, filler.as_str())); 3].concat();
    scene.cluster.world(1).is_disk_held = true;
    let writes = (0..40).map(|id| {
        let write = TransactionWrite { atomic_number: 1, ..Producer::atomic(id).write(&records) };
        scene.ask(1, &write)
    });
    let writes: Vec<_> = writes.collect();
    scene.pass(Nanos::from_millis(50));
    scene.cluster.world(1).release_disk();
    writes.into_iter().for_each(|write| _ = scene.wait(write).unwrap());
    scene.restart_all();
    for partition in partitions {
        scene.assert_settled(partition, &[]);
        assert_eq!(scene.read_at(0, partition).filler_count, 40 * 3);
    }
}

/// A client with a wrong clock generates such an id, as does every client shortly before the timestamp in the ids wraps
/// around.
#[test]
fn evicted_outcome_of_the_highest_producer_id_makes_only_its_own_retry_indeterminate() {
    const OUTCOMES_MAX: u64 = 8_192;
    const IN_FLIGHT: u64 = 64;
    let mut scene = Scene::with(TopicSettings::unlimited(3), |config| config.producer_retry_ms = 0);
    let partition = scene.partitions[1];
    let write = |id, sent_before| TransactionWrite {
        atomic_number: 1,
        sent_before,
        ..Producer::atomic(id).write(&[(partition, "record")])
    };
    scene.call(partition, &write(ProducerId::MAX.0, false)).unwrap();
    for first in (0..OUTCOMES_MAX).step_by(IN_FLIGHT as usize) {
        let asked = (first..first + IN_FLIGHT).map(|id| scene.ask(1, &write(id, false)));
        asked.collect::<Vec<_>>().into_iter().for_each(|asked| _ = scene.wait(asked).unwrap());
    }
    scene.restart_all();
    let retry = |id| scene.call(partition, &write(id, true)).map(drop);
    let (evicted, remembered, new) = (ProducerId::MAX.0, OUTCOMES_MAX - 1, OUTCOMES_MAX);
    assert_eq!(
        [evicted, remembered, new].map(retry),
        [Err(ErrorCode::DuplicateForgotten), Ok(()), Ok(())]
    );
}
