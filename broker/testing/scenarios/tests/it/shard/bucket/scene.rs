//! Adds tiered storage to the scene that the transaction tests use.

use corelog_base::io::bucket::{BucketRequest, BucketResult};
use corelog_base::io::time::{Nanos, Wall};
use corelog_controller::bucket::BucketRecord;
use corelog_protocol::batch::{BatchBuilder, NewRecord};
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::{
    BucketAction, BucketOperate, BucketOperateReply, ConfigChange, Message, Offsets, OffsetsAnswer,
    OffsetsQuery, OffsetsReply, TopicAlter, TopicChanges,
};
use corelog_remote_log::point::PointId;
use corelog_restore::{Mode, PointChoice, Request, RestoreError};
use corelog_sim::bucket::{BUCKET_URL, SimBucket, unavailable};
use corelog_sim::restore::{request, restore};

use crate::shard::transactions::reader::FILLER_BYTES;
pub use crate::shard::transactions::scene::{FAILOVER, MOMENT, Scene};

pub const HOUR_MS: u64 = 3_600_000;
/// Enough filler records to exceed one segment.
pub const SEGMENT_FILLERS: usize = 36;
/// Long enough for an upload, the eviction, and the cleaner.
pub const EVICTION: Nanos = Nanos::from_secs(20);

/// Records are evicted from disk immediately. Only the test takes restore points and starts inspections, and only the
/// newest restore point is kept.
pub fn attachment() -> BucketOperate {
    BucketOperate {
        local_retention_ms: Some(0),
        point_interval_ms: Some(HOUR_MS),
        points_kept_ms: Some(1),
        ..BucketOperate::attach(BUCKET_URL)
    }
}

impl Scene {
    pub fn with_bucket() -> Self {
        let mut scene = Self::new();
        scene.attach(&attachment()).unwrap();
        scene
    }

    pub fn bucket(&self) -> SimBucket {
        self.cluster.bucket()
    }

    pub fn record(&self) -> BucketRecord {
        let views = self.live_brokers().into_iter().map(|broker| self.cluster.shard(broker).view());
        views.max_by_key(|view| view.version()).unwrap().state().bucket().unwrap().clone()
    }

    /// Sends a request to the first running broker, and expects it to succeed.
    #[track_caller]
    pub fn administer(&mut self, request: &impl Message) -> Vec<u8> {
        let reply = self.cluster.call(self.live_brokers()[0], request, MOMENT);
        assert_ne!(reply.kind, FrameKind::Error, "{:?}", reply.error());
        reply.control
    }

    /// Returns the metadata version that contains the request.
    #[track_caller]
    pub fn operate(&mut self, action: BucketAction) -> u64 {
        BucketOperateReply::decode(&self.administer(&BucketOperate::of(action))).unwrap().version
    }

    #[track_caller]
    pub fn until_record(&mut self, is_reached: impl Fn(&BucketRecord) -> bool) -> BucketRecord {
        for _ in 0..600 {
            if is_reached(&self.record()) {
                return self.record();
            }
            self.pass(Nanos::from_millis(100));
        }
        panic!("nothing within a minute: {:?}", self.record());
    }

    /// Waits for the first restore point. If the attachment is refused, the error describes the resulting state.
    #[track_caller]
    pub fn attach(&mut self, request: &BucketOperate) -> Result<(), String> {
        self.administer(request);
        let record = self.until_record(|record| {
            !record.is_in_use() || record.is_owner() && record.points.newest.is_some()
        });
        if record.is_owner() { Ok(()) } else { Err(format!("{:?}", record.role)) }
    }

    #[track_caller]
    pub fn checkpoint(&mut self) -> PointId {
        let version = self.operate(BucketAction::Checkpoint);
        self.await_point(version)
    }

    #[track_caller]
    pub fn await_point(&mut self, version: u64) -> PointId {
        let record = self.until_record(|record| {
            record.points.newest.is_some_and(|newest| newest.version >= version)
        });
        PointId { generation: record.generation, number: record.points.newest.unwrap().number }
    }

    /// Runs an inspection that reads all objects, and sweeps.
    #[track_caller]
    pub fn verify(&mut self) -> BucketRecord {
        let version = self.operate(BucketAction::Verify);
        self.until_record(|record| record.inspections.verified_at >= version)
    }

    /// Verifies the bucket, and returns the problem that reports its lost records.
    #[track_caller]
    pub fn loss(&mut self) -> String {
        self.verify().inspections.condition.defects().expect("a loss").finding.to_string()
    }

    #[track_caller]
    pub fn accept_loss(&mut self) {
        self.operate(BucketAction::AcceptLoss);
        self.until_record(BucketRecord::may_evict);
    }

    pub fn lose(&self, objects: &[Box<str>]) {
        assert!(!objects.is_empty());
        objects.iter().for_each(|name| self.bucket().tamper(name, None));
    }

    /// Removes the objects whose names contain this text.
    pub fn lose_all(&self, part: &str) {
        self.lose(&self.bucket().names(part));
    }

    pub fn configure(&mut self, name: &str, value: &str) {
        let (changes, configs) = (TopicChanges::default(), vec![ConfigChange::set(name, value)]);
        self.administer(&TopicAlter { name: "t".into(), changes, configs, timeout_ms: 0 });
    }

    /// Writes more than a segment of large records with one key.
    pub fn fill_segment(&mut self, partition: PartitionId) {
        let filler = format!("filler={}", "x".repeat(FILLER_BYTES));
        (0..SEGMENT_FILLERS).for_each(|_| self.produce(partition, &filler));
    }

    pub fn delete_key(&mut self, partition: PartitionId, key: &str) {
        let mut builder = BatchBuilder::new(1 << 20, 1);
        builder
            .push(&NewRecord { timestamp: 0, key: Some(key.as_bytes()), value: None, headers: &[] })
            .unwrap();
        self.produce_batch(partition, builder.finish()).unwrap();
    }

    /// Writes two segments of fillers, and waits until the records before them are evicted.
    pub fn evict(&mut self, partition: PartitionId) {
        (0..2).for_each(|_| self.fill_segment(partition));
        self.pass(EVICTION);
    }

    /// Whether any broker has a segment that contains this text. A spare file or a redo journal may keep it a few minutes longer.
    pub fn is_in_a_segment(&self, text: &str) -> bool {
        let mut files = self.cluster.brokers.iter().flat_map(|member| &member.world.files);
        files.any(|(path, file)| path.relative.ends_with(".seg") && contains(file, text))
    }

    /// The objects that contain this text.
    pub fn objects_with(&self, text: &str) -> Vec<Box<str>> {
        let mut names = self.bucket().names("");
        names.retain(|name| contains(&self.bucket().content(name).unwrap(), text));
        names
    }

    pub fn query(&mut self, query: OffsetsQuery) -> OffsetsAnswer {
        let reply = self.call(query.partition, &Offsets { partitions: vec![query] }).unwrap();
        OffsetsReply::decode(&reply.control).unwrap().partitions[0]
    }

    pub fn values(&mut self, partition: PartitionId) -> Vec<String> {
        let reading = self.read_at(self.leader(partition), partition);
        assert_eq!(reading.corrupt_count, 0);
        reading.values
    }

    /// Lets `fault` intercept the bucket requests of all brokers. If it returns `None`, the bucket executes the
    /// request.
    pub fn set_bucket_fault(
        &mut self,
        fault: impl FnMut(&BucketRequest) -> Option<BucketResult> + Clone + 'static,
    ) {
        for member in &mut self.cluster.brokers {
            member.world.bucket_fault = Some(Box::new(fault.clone()));
        }
    }

    /// Shrinks all disks, so that they are low on space but not full.
    pub fn make_disks_low(&mut self) {
        for world in self.cluster.brokers.iter_mut().map(|member| &mut member.world) {
            world.disk_bytes_max = world.disk_bytes_max - world.free_bytes() + (400 << 10);
        }
    }

    pub fn set_bucket_down(&mut self, is_down: bool) {
        self.set_bucket_fault(move |request| is_down.then(|| unavailable(request)));
    }

    pub fn wall(&self) -> Wall {
        self.cluster.brokers[0].world.now.wall
    }

    /// A broker that reads the newest restore point.
    pub fn drill(&self) -> Self {
        self.restore(&self.bucket(), &request(self.wall())).unwrap()
    }

    /// A broker that takes the bucket over.
    pub fn successor(&self, point: PointChoice) -> Self {
        let request = Request { point, mode: Mode::TakeOver, ..request(self.wall()) };
        self.restore(&self.bucket(), &request).unwrap()
    }

    pub fn restore(&self, bucket: &SimBucket, request: &Request) -> Result<Self, RestoreError> {
        let (cluster, _) = restore(bucket, request, |config| {
            (config.log.segment_bytes, config.frame_bytes_max) = (256 << 10, 64 << 10);
        })?;
        let mut restored = Self { cluster, partitions: self.partitions };
        restored.pass(Nanos::from_secs(2));
        Ok(restored)
    }
}

fn contains(bytes: &[u8], text: &str) -> bool {
    String::from_utf8_lossy(bytes).contains(text)
}
