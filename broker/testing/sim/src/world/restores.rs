//! Restores each restore point of a run from the objects that existed at its time, and compares the result with the
//! committed batches (I30).

use std::collections::{BTreeMap, BTreeSet};

use corelog_base::io::time::{Nanos, Wall};
use corelog_controller::Topic;
use corelog_controller::bucket::{BucketCondition, Defects};
use corelog_log::PartitionBounds;
use corelog_protocol::ErrorCode;
use corelog_protocol::batch::BatchView;
use corelog_protocol::entry::{Entries, EntryHeader};
use corelog_protocol::ids::{Offset, PartitionId, ProducerId};
use corelog_protocol::message::{CleanupPolicy, Fetch, FetchPartition, FetchReply, is_state_topic};
use corelog_remote_log::inspection::find_defects;
use corelog_remote_log::point;
use corelog_restore::{PointChoice, RestoreError};

use super::World;
use crate::bucket::SimBucket;
use crate::check::transactions::Tag;
use crate::cluster::Cluster;
use crate::restore::{request, restore};
use crate::trace::{Checked, Violation};

/// How many of the restore points taken during faults are restored in a run, in addition to all those still kept at its
/// end.
const SAMPLES_MAX: usize = 4;
/// Time for a restored broker to end all transactions.
const SETTLING: Nanos = Nanos::from_secs(2);

const EMPTY: PartitionBounds =
    PartitionBounds { log_start: Offset(0), next_offset: Offset(0), high_watermark: Offset(0) };

/// The high watermark of each partition.
type Ends = BTreeMap<u32, u64>;

#[derive(Debug, Default)]
pub(super) struct Points {
    /// For each broker, its number of attempts and the high watermarks at the start of the last one.
    attempts: BTreeMap<usize, (u64, Ends)>,
    samples: Vec<Sample>,
    /// The restore points whose request had already failed when they arrived, or that permanent damage may have hit.
    /// Their objects may be gone.
    excused: BTreeSet<Box<str>>,
    stored_at: u64,
}

#[derive(Debug)]
struct Sample {
    objects: SimBucket,
    choice: PointChoice,
    time: Wall,
    /// The restore point contains at least these records.
    ends: Ends,
    /// The topic whose trims the restore undoes, if the restore point has it.
    topic: Option<String>,
}

/// A restored broker's responses for one partition.
#[derive(Default)]
struct RestoredPartition {
    log_start: Offset,
    batches: BTreeMap<Offset, EntryHeader>,
    /// The records that a read-committed consumer gets, and the tags of the transactional ones.
    offsets: BTreeSet<u64>,
    tags: Vec<Tag>,
    /// The first offset of a transaction that the restored broker had to end, if there is one.
    undecided: Option<u64>,
}

fn violation<T>(text: String) -> Result<T, Violation> {
    Err(Violation::new("I30", text))
}

impl Points {
    pub fn excuse(&mut self, names: Vec<Box<str>>) {
        self.excused.extend(names);
    }
}

impl World {
    /// Records when a broker begins taking a restore point.
    pub(super) fn watch_cuts(&mut self, broker: usize) {
        let Some(sim) = self.machines[broker].shard(0) else { return };
        let count = sim.shard.counters().restore_point_attempts;

        let (known, ends) = self.store.points.attempts.entry(broker).or_default();
        if std::mem::replace(known, count) != count {
            *ends = self.checks.commits.offsets();
        }
    }

    /// `broker` is `None` if the broker has abandoned the request.
    pub(super) fn on_point_stored(&mut self, name: &str, broker: Option<usize>) {
        let (time, points) = (self.bucket_time(), &mut self.store.points);
        let Some(broker) = broker.filter(|_| !self.store.damage.is_unverified()) else {
            points.excused.insert(name.into());
            return;
        };

        points.stored_at = self.now;
        if !self.ending.has_begun() {
            let ends =
                points.attempts.get(&broker).map(|(_, ends)| ends.clone()).unwrap_or_default();
            let objects = self.store.objects.snapshot();
            points.samples.push(Sample {
                objects,
                choice: PointChoice::Newest,
                time,
                ends,
                topic: None,
            });
        }
    }

    pub(super) fn lacks_point_since(&self, time: u64) -> bool {
        self.plan.bucket.is_some() && self.store.points.stored_at < time
    }

    /// Checks I28: all objects of the restore points in the bucket exist.
    pub(super) fn check_kept_points(&mut self) -> Checked {
        let excused = &self.store.points.excused;
        let defects = self.store.objects.run(self.bucket_time(), async |bucket| {
            let mut defects = Vec::new();
            for listed in point::list(&bucket).await? {
                if !excused.contains(&*listed.id.name()) {
                    defects.extend(
                        find_defects(&bucket, &point::read(&bucket, listed.id).await?).await?,
                    );
                }
            }
            Ok::<_, corelog_base::io::bucket::BucketError>(defects)
        });

        self.counts.one("checked I28 kept points");
        match defects {
            Ok(defects) if defects.is_empty() => Ok(()),
            found => Err(Violation::new("I28", format!("a kept point has defects: {found:?}"))),
        }
    }

    pub(super) fn check_restores(&mut self) {
        if self.plan.bucket.is_none() || self.checks.disks.is_damaged {
            return;
        }
        let record = self.checks.commits.expired.state().bucket();
        let is_damaged = record.is_none_or(|record| {
            let condition = &record.inspections.condition;
            matches!(condition, BucketCondition::Damaged { .. })
                || condition.defects().is_some_and(Defects::has_loss)
        });
        if self.lacks_point_since(self.ending.since()) || is_damaged {
            let text = format!("the bucket does not work after the faults: {record:?}");
            return self.violated(Violation::new("liveness", text));
        }
        self.counts.add("checked I27 evicted batches", self.checks.commits.bucket.evictions_looked);

        let mut samples = std::mem::take(&mut self.store.points.samples);
        while samples.len() > SAMPLES_MAX {
            samples.remove(self.random.below(samples.len() as u64) as usize);
        }
        let (objects, time) = (self.store.objects.clone(), self.bucket_time());
        let listed =
            objects.run(time, async |bucket| point::list(&bucket).await).unwrap_or_default();
        let kept =
            listed.iter().filter(|point| !self.store.points.excused.contains(&*point.id.name()));
        let mut choices: Vec<_> = kept.map(|point| PointChoice::Exactly(point.id)).collect();
        if choices.is_empty() {
            // The restore then reports that the bucket has no restore point.
            choices.push(PointChoice::Newest);
        }
        for choice in choices {
            let topics = self.checks.commits.expired.state().topics();
            let topic =
                topics.values().nth(self.random.below(2 * topics.size() as u64 + 1) as usize);
            let topic = topic.map(|topic| topic.name.to_string());
            let topic = topic.filter(|name| choice != PointChoice::Newest && !is_state_topic(name));
            samples.push(Sample {
                objects: objects.clone(),
                choice,
                time,
                ends: Ends::new(),
                topic,
            });
        }

        for sample in samples {
            let checked = self.check_restore(&sample);
            self.check(checked);
            self.counts.one("checked I30 restores");
        }
    }

    fn check_restore(&self, sample: &Sample) -> Checked {
        let request = corelog_restore::Request { point: sample.choice, ..request(sample.time) };
        let segment_bytes = self.plan.segment_bytes.max(1 << 20);
        let restore_topic = |topic| {
            let request = corelog_restore::Request { topic, ..request.clone() };
            restore(&sample.objects, &request, move |config| {
                config.log.segment_bytes = segment_bytes
            })
        };
        let (mut cluster, restored) = match restore_topic(sample.topic.clone()) {
            Err(RestoreError::NoSuchTopic(_)) => restore_topic(None),
            result => result,
        }
        .or_else(|error| violation(format!("a restore has failed: {error}")))?;
        cluster.pass(SETTLING);

        let mut tags = BTreeSet::new();
        for topic in
            restored.metadata.topics().values().filter(|topic| !is_state_topic(&topic.name))
        {
            for (partition, _) in topic.partitions() {
                let bounds = restored.partitions.get(&partition).copied().unwrap_or(EMPTY);
                let checked = read(&mut cluster, partition, bounds).and_then(|found| {
                    self.compare_restored(topic, partition, bounds, &found, &sample.ends)?;
                    tags.extend(found.tags);
                    Ok(())
                });
                checked.map_err(|cause| {
                    let text = format!(
                        "{:?}, {} {partition}, {bounds:?}: {cause}",
                        restored.point, topic.name
                    );
                    Violation::new("I30", text)
                })?;
            }
        }
        self.workloads().transactions.check.check_restored(&tags)
    }

    fn compare_restored(
        &self,
        topic: &Topic,
        partition: PartitionId,
        bounds: PartitionBounds,
        found: &RestoredPartition,
        ends: &Ends,
    ) -> Result<(), String> {
        let (commits, end) = (&self.checks.commits, bounds.next_offset);
        // The restore point's metadata may be newer than its cut, but not older.
        if commits.expired.state().is_purged(partition) && found.batches.is_empty() {
            return Ok(());
        }
        if let Some(wanted) = ends.get(&partition.0).filter(|wanted| end.0 < **wanted) {
            return Err(format!("{wanted} offsets were committed before the cut"));
        }
        let has_retention =
            topic.settings.retention_ms.or(topic.settings.retention_bytes).is_some();
        if found.log_start > commits.expired.log_start(partition) && !has_retention {
            return Err(format!("the log starts at {}", found.log_start));
        }

        let policy = topic.settings.cleanup.policy;
        let mut restored = found.batches.range(..end).map(|(_, header)| header).peekable();
        let lane = topic.assignment(partition).ok_or("the topic lacks its partition")?.lane;
        for header in
            commits.bucket.batches_of(lane, partition).take_while(|header| header.base_offset < end)
        {
            // Compacted partitions are compared by key, below. In the others, only aborted records and finished jobs
            // may be missing.
            let mut offsets = header.base_offset.max(found.log_start).0..header.next_offset().0;
            let is_needed = !policy.compacts()
                && !offsets.all(|offset| commits.expired.may_be_compacted(partition, offset));
            let may_be_thinned = policy != CleanupPolicy::Delete || !is_needed;

            match restored.next_if(|restored| restored.base_offset == header.base_offset) {
                Some(restored) if !is_copy_of(restored, header, may_be_thinned) => {
                    return Err(format!("{restored:?} stands for {header:?}"));
                }
                None if is_needed => return Err(format!("{header:?} is missing")),
                _ => {}
            }
        }
        if let Some(header) = restored.next() {
            return Err(format!("{header:?} was never committed"));
        }

        let decided = found.log_start.0..found.undecided.unwrap_or(end.0);
        match commits.expired.missing_in_copy(partition, &found.offsets, decided, end.0) {
            Some(offset) => Err(format!("the key of offset {offset} has an older state")),
            None => Ok(()),
        }
    }
}

/// `may_be_thinned` is set if a cleaner may have removed records from the batch. Under the `delete` policy, it only
/// empties aborted batches.
fn is_copy_of(restored: &EntryHeader, original: &EntryHeader, may_be_thinned: bool) -> bool {
    let EntryHeader { body_len, body_crc, .. } = *original;
    let is_thinned = may_be_thinned && restored.body_len < body_len;
    restored == original
        || is_thinned && EntryHeader { body_len, body_crc, ..*restored } == *original
}

/// Reads a whole partition as a read-committed consumer.
fn read(
    cluster: &mut Cluster,
    partition: PartitionId,
    cut: PartitionBounds,
) -> Result<RestoredPartition, String> {
    let mut found = RestoredPartition { log_start: cut.log_start, ..RestoredPartition::default() };
    let mut open = BTreeMap::new();
    let mut offset = cut.log_start;

    loop {
        let bytes_max = 1 << 20;
        let partitions = vec![FetchPartition { partition, offset, bytes_max }];
        let frame = cluster.call(
            0,
            &Fetch { bytes_max, partitions, read_committed: true, ..Fetch::default() },
            Nanos(0),
        );
        let reply =
            FetchReply::decode(&frame.control).map_err(|_| format!("the answer is {frame:?}"))?;
        let (fetched, entries) = reply
            .split(&frame.payload)
            .ok()
            .and_then(|mut all| all.next())
            .ok_or("no partition")?;

        if fetched.error == Some(ErrorCode::OffsetOutOfRange) && offset < fetched.log_start {
            (found.log_start, offset) = (fetched.log_start, fetched.log_start);
            continue;
        }
        if fetched.error.is_some() || fetched.stable_end != fetched.committed_end {
            return Err(format!("offset {offset} is answered {fetched:?}"));
        }
        if entries.is_empty() {
            found.undecided = open.into_values().min();
            return Ok(found);
        }

        for (header, body) in Entries::new(entries).map_while(Result::ok) {
            let batch =
                BatchView::parse_stored(body).map_err(|error| format!("{header:?}: {error}"))?;
            let (flags, producer, base) =
                (batch.header().flags, batch.header().producer_id, header.base_offset);
            offset = header.next_offset();
            found.batches.insert(base, header);

            if flags.is_control() {
                open.retain(|open, _| *open != producer || base >= cut.next_offset);
                continue;
            }
            if flags.is_transactional() {
                open.entry(producer).or_insert(base.0);
            }
            if flags.is_transactional()
                && fetched.aborted.iter().any(|range| range.contains(producer, base))
            {
                continue;
            }
            // A move removes the producer from the batches of a committed transaction.
            let is_tagged = flags.is_transactional() || producer == ProducerId::NONE;
            for record in batch.records().map_while(Result::ok) {
                found.offsets.insert(base.0 + u64::from(record.offset_delta));
                found.tags.extend(record.value.filter(|_| is_tagged).and_then(Tag::of));
            }
        }
    }
}
