//! Fuzzes the readers of a bucket's objects: claims, restore points, lane states, roots, catalogs and packs.
//!
//! The first byte selects an object in a bucket that a broker has written. The remaining bytes are overlaid on that
//! object, and its checksums are corrected. Then the bucket is inspected, repaired and restored, and the remote log is
//! read. Any of these may fail, but none may panic.

use std::collections::BTreeMap;
use std::rc::Rc;

use corelog_base::io::random::Random;
use corelog_base::io::time::{Nanos, Wall};
use corelog_protocol::batch::{BatchBuilder, NewRecord};
use corelog_protocol::checksum::is_body_intact;
use corelog_protocol::ids::{Lsn, Offset, PartitionId};
use corelog_protocol::message::{BucketOperate, TopicSettings};
use corelog_remote_log::inspection::Inspection;
use corelog_remote_log::{
    Index, LaneFolder, Lineage, LogStarts, Needed, ObjectRef, Repair, SkippedNumbers, Times,
    Upload, claim, point,
};
use corelog_sim::bucket::{BUCKET_URL, SimBucket};
use corelog_sim::restore::{request, restore_files};
use corelog_sim::scene::{World, batch};

use crate::protocol::repair_entries;
use crate::tape::repair_body;

struct Base {
    bucket: SimBucket,
    now: Wall,
    partition: PartitionId,
}

fn base() -> Rc<Base> {
    thread_local! {
        static BASE: Rc<Base> = Rc::new(build());
    }
    BASE.with(Rc::clone)
}

fn build() -> Base {
    let mut world = World::with(1, |config| config.log.lanes_per_shard = 1);
    let (client, partitions) = world.orders(2);
    let compacted =
        world.create_topic_with(client, "table", TopicSettings::compacted(1)).places[0].partition;

    let mut keyed = BatchBuilder::new(1 << 10, 1);
    let record = NewRecord { timestamp: 0, key: Some(b"k"), value: Some(b"v"), headers: &[] };
    keyed.push(&record).expect("a small record");
    world.commit(client, compacted, keyed.finish());
    for partition in partitions.iter().cycle().take(4) {
        world.commit(client, *partition, &batch("a", 2));
    }

    world.call(client, 1, &BucketOperate::attach(BUCKET_URL));
    world.pass(Nanos::from_secs(5));
    assert!(!world.bucket.names("points/").is_empty());
    Base { bucket: world.bucket.clone(), now: world.now.wall, partition: partitions[0] }
}

/// Runs one input.
pub fn run(input: &[u8]) {
    let Some((which, overlay)) = input.split_first() else { return };
    let Base { bucket, now, partition } = &*base();
    let (bucket, names) = (bucket.snapshot(), bucket.names(""));
    let name = &names[usize::from(*which) % names.len()];

    let original = bucket.content(name).expect("a listed object");
    let mut content = original.to_vec();
    content.iter_mut().zip(overlay).for_each(|(byte, change)| *byte ^= change);
    if name.ends_with(".pack") {
        repair_entries(&mut content);
    } else {
        repair_bodies(&original, &mut content);
    }
    bucket.tamper(name, Some(content.into()));

    _ = restore_files(&bucket, &request(*now));
    bucket.run(*now, async |link| {
        let claim = claim::read(&link, 1).await.ok()?;
        let newest = point::list(&link).await.ok()?.last()?.id;
        let inspection = Inspection {
            bucket: link.clone(),
            claim,
            newest,
            roots: BTreeMap::new(),
            now: *now,
            points_kept_ms: 0,
            successors_min: 1,
            is_thorough: true,
            controls: Rc::default(),
        };
        _ = inspection.run().await;

        for lane in point::read(&link, newest).await.ok()?.lanes {
            // The second repair simulates a lost root.
            for root in [lane.root, lane.state] {
                let mut upload =
                    Upload::new(link.clone(), lane.folder, 9, Random::new(root.id.nonce));
                _ = repair_of(lane.folder, root, *partition).run(&mut upload).await;
            }

            let index = Index::new(link.clone(), lane.folder, lane.root, 1 << 20);
            let found = index.find(*partition, Offset(0), |_| true).await.ok()??;
            for (extent, pack) in found.extents() {
                pack.read(&link, lane.folder, *partition, extent).await.ok()?;
            }
        }
        Some(())
    });
}

fn repair_of(folder: LaneFolder, root: ObjectRef, partition: PartitionId) -> Repair {
    let needed = Needed {
        log_start: Offset(1),
        local_start: Offset(2),
        remote_log_end: Offset(4),
        compacted_end: Offset(4),
        holes: Vec::new(),
        has_all_markers: false,
        aborted: Vec::new(),
        aborted_from: Offset(4),
        latest: Times::NONE,
    };
    Repair {
        lineage: Lineage { folder, number: root.id.number, skipped: SkippedNumbers::default() },
        root,
        generation: 1,
        uploaded_end: Lsn(100),
        starts: LogStarts([(partition, needed.log_start)].into()),
        partitions: [(partition, needed)].into(),
        suspects: [].into(),
    }
}

/// Corrects each checksum. A catalog has several bodies, so the original is used to find where they end.
fn repair_bodies(original: &[u8], content: &mut [u8]) {
    let mut start = 0;
    while let Some(end) =
        (start + 8..=original.len()).find(|end| is_body_intact(&original[start..*end]))
    {
        repair_body(&mut content[start..end]);
        start = end;
    }
}

/// Each object, unchanged.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let bucket = base().bucket.clone();
    let sizes = bucket
        .names("")
        .into_iter()
        .map(|name| bucket.content(&name).map_or(0, |content| content.len()));
    (0..).zip(sizes).map(|(which, size)| [vec![which], vec![0; size]].concat()).collect()
}
