//! Deletes, truncates and corrupts each object of a small bucket in turn, and rolls the bucket back to each earlier
//! state. An operator then follows the health checks' advice, both with and without the disks.
//!
//! The expected results are derived from the bytes in the packs, without trusting any index.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;

use corelog_base::io::bucket::BucketRequest;
use corelog_base::io::random::Random;
use corelog_base::io::time::{Nanos, Wall};
use corelog_protocol::batch::BatchFlags;
use corelog_protocol::entry::{ENTRY_HEADER_BYTES, EntryHeader};
use corelog_protocol::ids::{Offset, PartitionId, ProducerId};
use corelog_protocol::message::{
    BucketOperate, DeleteRecords, OffsetSearch, OffsetsQuery, TRANSACTIONS_TOPIC, TopicCreate,
    TopicSettings, TransactionProducers,
};
use corelog_remote_log::entries;
use corelog_remote_log::point::{self, PointId};
use corelog_restore::{Mode, Request};
use corelog_sim::bucket::SimBucket;
use corelog_sim::cluster::Backup;
use corelog_sim::restore::{request, restore};
use corelog_sim::scene::topic_create;

use super::scene::{MOMENT, Scene, attachment};

/// The committed values of each partition.
type Values = BTreeMap<PartitionId, Vec<String>>;

#[derive(Clone, Debug)]
enum Fault {
    /// Rolls the bucket back to the state with this index.
    SetBack(usize),
    Delete(Box<str>),
    Truncate(Box<str>),
    Corrupt(Box<str>),
}

/// The cluster before any fault is injected.
struct Original {
    disks: [Backup; 3],
    bucket: SimBucket,
    /// The bucket before each write and deletion.
    moments: Vec<SimBucket>,
    now: Wall,
    producer: ProducerId,
    values: Values,
    at_points: BTreeMap<PointId, Values>,
    local_starts: BTreeMap<PartitionId, Offset>,
    /// Each batch that was ever uploaded.
    batches: BTreeMap<(PartitionId, Offset), (EntryHeader, Vec<u8>)>,
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

fn read(scene: &mut Scene, partitions: impl IntoIterator<Item = PartitionId>) -> Values {
    let mut values = Values::new();
    for partition in partitions {
        let start = scene.query(OffsetsQuery::bounds(partition)).log_start.0;
        let mut found = scene.read_from(scene.leader(partition), partition, start).values;
        // Compaction may remove this value at any time, but it must never appear without its tombstone.
        if found.iter().any(|value| value == "deleted key") {
            found.retain(|value| value != "deleted key=value");
        }
        values.insert(partition, found);
    }
    values
}

impl Original {
    fn new() -> Self {
        let mut scene = Scene::new();
        let [plain, transactional, _] = scene.partitions;
        let mut create =
            |name, settings| scene.create(&TopicCreate { settings, ..topic_create(name, 3) });
        let table = create("table", TopicSettings::compacted(3))[1];
        let jobs = create("jobs", TopicSettings::queue(3))[0];
        let neighbor = create("neighbor", TopicSettings::unlimited(3))[1];
        let partitions = [plain, transactional, table, jobs, neighbor];
        scene.create_queue(jobs);

        let moments = Rc::new(RefCell::new(Vec::new()));
        let (seen, bucket) = (Rc::clone(&moments), scene.bucket());
        scene.set_bucket_fault(move |request| {
            let is_read = matches!(request, BucketRequest::Get { .. } | BucketRequest::List { .. });
            if !is_read && !request.name().starts_with("probes/") {
                seen.borrow_mut().push(bucket.snapshot());
            }
            None
        });
        scene.attach(&attachment()).unwrap();
        let mut at_points =
            BTreeMap::from([(PointId { generation: 1, number: 1 }, read(&mut scene, partitions))]);

        let mut producer = scene.init("shop", 600_000);
        for round in 0..4 {
            for partition in partitions {
                for number in 0..2 {
                    scene.produce(partition, &format!("key {partition} {round} {number}=value"));
                }
            }
            // Each transaction has its marker in the next pack. Restoring this restore point aborts the transaction.
            scene.pass(MOMENT);
            let values = read(&mut scene, partitions);
            for partition in [transactional, table] {
                scene.write(
                    &mut producer,
                    partition,
                    &format!("transaction {partition} {round}=value"),
                );
            }
            at_points.insert(scene.checkpoint(), values);
            scene.try_end(&mut producer, round % 2 == 1).unwrap();

            match round {
                0 => {
                    scene.produce(table, "deleted key=value");
                    scene.delete_key(table, "deleted key");
                    scene
                        .call(
                            plain,
                            &DeleteRecords { partition: plain, before: Offset(1), timeout_ms: 0 },
                        )
                        .unwrap();
                }
                1 => _ = scene.verify(),
                2 => {
                    scene.evict_all();
                    scene.administer(&BucketOperate {
                        local_retention_ms: Some(3_600_000),
                        ..attachment()
                    });
                }
                _ => scene.produce(plain, "not uploaded"),
            }
        }
        scene.pass(MOMENT);
        Self::of(scene, &partitions, producer.id, moments.take(), at_points)
    }

    fn of(
        mut scene: Scene,
        partitions: &[PartitionId],
        producer: ProducerId,
        moments: Vec<SimBucket>,
        at_points: BTreeMap<PointId, Values>,
    ) -> Self {
        let mut batches = BTreeMap::new();
        for pack in moments.iter().flat_map(packs) {
            for (header, entry) in entries(&pack) {
                batches.insert((header.partition, header.base_offset), (header, entry.to_vec()));
            }
        }
        let mut local_starts = BTreeMap::new();
        for &partition in partitions {
            let query = OffsetsQuery {
                search: Some(OffsetSearch::LocalStart),
                ..OffsetsQuery::bounds(partition)
            };
            local_starts.insert(partition, scene.query(query).offset_at.unwrap());
        }
        assert_eq!(local_starts.values().filter(|start| start.0 > 1).count(), 3);

        Self {
            values: read(&mut scene, partitions.iter().copied()),
            disks: [0, 1, 2].map(|broker| scene.cluster.back_up(broker)),
            bucket: scene.bucket(),
            now: scene.wall(),
            producer,
            moments,
            at_points,
            local_starts,
            batches,
        }
    }

    /// Rollbacks come first, since they would undo any other fault.
    fn faults(&self) -> Vec<Fault> {
        let mut faults: Vec<_> = (0..self.moments.len()).map(Fault::SetBack).collect();
        for name in self.bucket.names("") {
            faults.extend(
                [Fault::Delete, Fault::Truncate, Fault::Corrupt].map(|fault| fault(name.clone())),
            );
        }
        faults
    }

    fn damaged(&self, faults: &[Fault]) -> SimBucket {
        let bucket = self.bucket.snapshot();
        for fault in faults {
            match fault {
                Fault::SetBack(moment) => bucket.set_back(&self.moments[*moment]),
                Fault::Delete(name) => bucket.tamper(name, None),
                Fault::Truncate(name) => bucket
                    .tamper(name, bucket.content(name).map(|bytes| bytes.slice(..bytes.len() / 2))),
                Fault::Corrupt(name) => {
                    let Some(mut bytes) = bucket.content(name).map(Vec::from) else { continue };
                    let at = bytes.len() / 3;
                    bytes[at] ^= 1;
                    bucket.tamper(name, Some(bytes.into()));
                }
            }
        }
        bucket
    }

    fn has_all(&self, bucket: &SimBucket, kind: &str) -> bool {
        self.bucket.names(kind).iter().all(|name| bucket.content(name) == self.bucket.content(name))
    }

    /// A reported problem must not name any record that readers can get, and must name none at all if every pack is
    /// intact.
    fn assert_exact(&self, scene: &Scene, faults: &[Fault], finding: &str, found: &Values) {
        assert!(
            finding.is_empty() || !self.has_all(&self.damaged(faults), ".pack"),
            "a false loss: {finding}"
        );
        for (header, entry) in self.batches.values() {
            let mut values = found.get(&header.partition).into_iter().flatten();
            let is_read = values.any(|value| contains(entry, value.as_bytes()));
            assert!(
                !is_read || !is_named(scene, finding, header),
                "{header:?} is readable: {finding}"
            );
        }
    }

    /// Whether a pack has this batch, and everything needed to determine its transaction's outcome.
    fn is_intact_in(&self, bucket: &SimBucket, batch: &EntryHeader) -> bool {
        let packs = packs(bucket);
        let has_index = self.has_all(bucket, ".catalog") && self.has_all(bucket, ".root");
        let later = self
            .batches
            .range((batch.partition, batch.base_offset)..(batch.partition, Offset(u64::MAX)));
        for (_, (header, entry)) in later {
            if !packs.iter().any(|pack| contains(pack, entry)) {
                return false;
            }
            let flags = BatchFlags::of(&entry[ENTRY_HEADER_BYTES..]);
            if flags.is_control() || header == batch && (has_index || !flags.is_transactional()) {
                break;
            }
        }
        true
    }

    /// Returns the batches of the missing values. No other value may appear, and none may be in an intact pack.
    fn missing(&self, faults: &[Fault], expected: &Values, found: &Values) -> Vec<EntryHeader> {
        let mut missing = Vec::new();
        for (partition, values) in expected {
            let (kept, lost): (Vec<_>, Vec<_>) =
                values.iter().cloned().partition(|value| found[partition].contains(value));
            assert_eq!(found[partition], kept);

            for value in lost {
                let (header, _) = self
                    .batches
                    .values()
                    .rfind(|(_, entry)| contains(entry, value.as_bytes()))
                    .expect(&value);
                assert!(
                    !self.is_intact_in(&self.damaged(faults), header),
                    "an intact pack has {value}"
                );
                missing.push(*header);
            }
        }
        missing
    }

    /// Returns the number of lost records.
    fn check_with_disks(&self, faults: &[Fault]) -> usize {
        let mut scene = Scene::new();
        scene.bucket().set_back(&self.damaged(faults));
        (0..3).for_each(|broker| scene.cluster.kill(broker));
        for (broker, disk) in self.disks.iter().enumerate() {
            scene.cluster.world(broker).now.wall = self.now;
            scene.cluster.restart_with(broker, disk);
        }
        scene.pass(Nanos::from_secs(3));

        let finding = follow_advice(&mut scene);
        let found = self.read_and_go_on(&mut scene);
        self.assert_exact(&scene, faults, &finding, &found);
        let missing = self.missing(faults, &self.values, &found);
        for batch in &missing {
            assert!(
                batch.base_offset < self.local_starts[&batch.partition],
                "the disks had {batch:?}"
            );
            assert!(is_named(&scene, &finding, batch), "{batch:?} is not in: {finding}");
        }
        missing.len()
    }

    fn check_without_disks(&self, faults: &[Fault]) -> usize {
        let bucket = self.damaged(faults);
        let whole_point = self.newest_whole_point(&bucket);
        let request = Request { mode: Mode::TakeOver, accepts_loss: true, ..request(self.now) };
        let (cluster, restored) = match restore(&bucket, &request, |config| {
            config.log.segment_bytes = 256 << 10;
            config.frame_bytes_max = 64 << 10;
        }) {
            Ok(restored) => restored,
            Err(_) if whole_point.is_none() => return 0,
            Err(error) => panic!("{error}"),
        };
        assert!(Some(restored.point) >= whole_point);
        let mut scene = Scene { cluster, partitions: Default::default() };
        scene.pass(Nanos::from_secs(2));

        // Without its coordinator's records, a transaction stays open, and the health checks advise aborting it.
        let journals = restored.metadata.topic(TRANSACTIONS_TOPIC).unwrap();
        let mut lost = restored.defects.iter().flat_map(|defect| &defect.offsets);
        if lost.any(|(partition, _)| journals.index_of(*partition).is_some()) {
            for &partition in self.values.keys() {
                scene
                    .call(partition, &TransactionProducers { partition, abort: self.producer })
                    .unwrap();
                scene.pass(MOMENT);
            }
        }

        let finding = follow_advice(&mut scene);
        let found = self.read_and_go_on(&mut scene);
        self.assert_exact(&scene, faults, &finding, &found);
        let missing = self.missing(faults, &self.at_points[&restored.point], &found);
        for batch in &missing {
            let mut lost = restored.defects.iter().flat_map(|defect| &defect.offsets);
            let is_in_defect = lost.any(|(partition, offsets)| {
                *partition == batch.partition && offsets.contains(&batch.base_offset)
            });
            assert!(is_in_defect || is_named(&scene, &finding, batch), "{batch:?} is not named");
        }
        missing.len()
    }

    /// The newest restore point that is readable and has all its lane states. A root may be missing only if all packs
    /// are present.
    fn newest_whole_point(&self, bucket: &SimBucket) -> Option<PointId> {
        let needs_roots = !self.has_all(bucket, ".pack");
        self.at_points.keys().copied().rfind(|id| {
            let Ok(point) = bucket.run(self.now, async |link| point::read(&link, *id).await) else {
                return false;
            };
            point
                .lanes
                .iter()
                .flat_map(|lane| [lane.state].into_iter().chain(needs_roots.then_some(lane.root)))
                .all(|object| {
                    let name = bucket.names(&format!("{:016x}", object.id.nonce)).pop();
                    name.is_some_and(|name| {
                        self.moments
                            .iter()
                            .any(|moment| moment.content(&name) == bucket.content(&name))
                    })
                })
        })
    }

    /// Uploads, restore points, eviction and sweeps must continue, and must not change any read result.
    fn read_and_go_on(&self, scene: &mut Scene) -> Values {
        let partitions = || self.values.keys().copied();
        let found = read(scene, partitions());

        let mut extended = found.clone();
        for (partition, values) in &mut extended {
            scene.produce(*partition, "new=value");
            values.push("new=value".into());
        }
        scene.administer(&attachment());
        scene.checkpoint();
        assert!(scene.verify().may_evict());
        assert_eq!(read(scene, partitions()), extended);
        assert_eq!(read(&mut scene.drill(), partitions()), extended);
        found
    }

    fn check(&self, cases: impl Iterator<Item = Vec<Fault>>) {
        let mut failed = Vec::new();
        let mut run_count = 0;
        let mut lossy_count = 0;
        for faults in cases {
            for (name, check) in [
                ("with", Self::check_with_disks as fn(_, _) -> _),
                ("without", Self::check_without_disks),
            ] {
                run_count += 1;
                match catch_unwind(AssertUnwindSafe(|| check(self, &faults[..]))) {
                    Ok(lost_count) => lossy_count += usize::from(lost_count > 0),
                    Err(_) => failed.push(format!("{faults:?}, {name} the disks")),
                }
            }
        }
        println!("{run_count} runs, {lossy_count} of them with a named loss");
        assert!(failed.is_empty(), "{failed:#?}");
        assert!(lossy_count > 0);
    }
}

fn packs(bucket: &SimBucket) -> Vec<Vec<u8>> {
    bucket.names(".pack").iter().filter_map(|name| bucket.content(name)).map(Vec::from).collect()
}

/// Returns the problem whose loss was accepted, or an empty string.
fn follow_advice(scene: &mut Scene) -> String {
    if scene.verify().is_emptied() {
        scene
            .attach(&BucketOperate { takes_over: true, local_retention_ms: None, ..attachment() })
            .unwrap();
        scene.verify();
    }
    let Some(defects) = scene.record().inspections.condition.defects().cloned() else {
        return String::new();
    };
    scene.accept_loss();
    defects.finding.into()
}

fn is_named(scene: &Scene, finding: &str, batch: &EntryHeader) -> bool {
    let topic = scene.cluster.shard(0).view().state().topic_of(batch.partition).unwrap();
    let place =
        format!(" of topic {} partition {}", topic.name, topic.index_of(batch.partition).unwrap());
    let mut ranges = finding
        .split("offsets ")
        .filter_map(|clause| clause.split_once(&place)?.0.split_once(" to "));
    ranges.any(|(first, last)| {
        (first.parse().unwrap()..=last.parse().unwrap()).contains(&batch.base_offset.0)
    })
}

#[test]
fn sample_of_the_faults_costs_no_record_that_still_exists() {
    let original = Original::new();
    original.check(original.faults().into_iter().step_by(17).map(|fault| vec![fault]));
}

#[test]
#[ignore = "takes long: .ci/long bucket"]
fn no_single_fault_costs_a_record_that_still_exists() {
    let original = Original::new();
    original.check(original.faults().into_iter().map(|fault| vec![fault]));
}

#[test]
#[ignore = "takes long: .ci/long bucket"]
fn no_pair_of_faults_costs_a_record_that_still_exists() {
    let original = Original::new();
    let faults = original.faults();
    let mut random = Random::new(1);
    original.check((0..200).map(|_| {
        let first = random.below(faults.len() as u64) as usize;
        let of_objects = &faults[original.moments.len()..];
        let second = random.below(of_objects.len() as u64) as usize;
        vec![faults[first].clone(), of_objects[second].clone()]
    }));
}

#[test]
#[ignore = "takes long: .ci/long bucket"]
fn no_loss_of_an_index_together_with_a_pack_costs_a_record_that_still_exists() {
    let original = Original::new();
    let names = original.bucket.names("lanes/2/");
    let newest =
        |kind, count| names.iter().rev().filter(move |name| name.ends_with(kind)).take(count);

    let mut cases = Vec::new();
    for index in newest(".catalog", 2).chain(newest(".root", 1)) {
        for pack in newest(".pack", usize::MAX) {
            cases.extend(
                [Fault::Delete, Fault::Corrupt]
                    .map(|fault| vec![Fault::Delete(index.clone()), fault(pack.clone())]),
            );
        }
    }
    original.check(cases.into_iter());
}
