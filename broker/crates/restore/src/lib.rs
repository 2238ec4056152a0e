//! Makes the segments and the metadata of a single broker from a restore point.
//!
//! ```text
//! claim the bucket ─ choose a point ─ look up its objects ─ copy each lane's backup ─ mend its journals ─ metadata
//! ```
//! This crate does no I/O. [`restore`] gives orders through a [`Bucket`], and its files to an [`Output`]. The driver runs
//! it for `corelogd restore`, and the simulator for its checks.
//!
//! `choice.rs` finds the point, and `journals.rs` says what the restore changes in groups and transactions.
//! `log/src/tier/restore.rs` lays out the segments.

#![forbid(unsafe_code)]

mod choice;
mod error;
mod journals;
mod memory;

use std::collections::BTreeMap;

pub use choice::PointChoice;
use choice::{Chosen, check_owner_is_gone, choose};
use corelog_base::io::bucket::BucketError;
use corelog_base::io::disk::DirectoryId;
use corelog_base::io::random::Random;
use corelog_base::io::time::Wall;
use corelog_controller::{LaneReplica, State, TopicChanges};
use corelog_history::Bucket;
use corelog_history::claim::{self, Claim};
use corelog_history::inspection::{Defect, find_defects};
use corelog_history::point::PointId;
pub use corelog_log::RestoredFile;
use corelog_log::{LaneRestore, PartitionBounds, RestoreTarget};
use corelog_protocol::entry::EntryHeader;
use corelog_protocol::ids::{BrokerId, ClusterId, Incarnation, LaneId, PartitionId};
pub use error::{RestoreError, describe_defects};
use journals::Journals;
pub use journals::Mended;
use memory::HeapMemory;

#[derive(Clone, Debug)]
pub struct Request {
    pub url: Box<str>,
    pub point: PointChoice,
    /// The point must have this topic. Its retention is lifted, so that no record expires before it is copied.
    pub topic: Option<String>,
    pub mode: Mode,
    /// Goes on although objects of the history are missing. A missing state, root or needed object of the backup still
    /// fails the restore, before its claim.
    pub accepts_loss: bool,
    /// The new cluster, and its only broker. That broker has the number 1, and its metadata in directory 0.
    pub cluster: ClusterId,
    pub incarnation: Incarnation,
    /// Data directories of that broker, at least 1. The lanes are dealt out to them in turn.
    pub directory_count: u16,
    pub now: Wall,
    pub seed: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mode {
    /// Neither the restore nor its broker writes to the bucket.
    ReadOnly,
    /// The new cluster owns the bucket. `takes_over`: also if the former owner seems to run.
    Owner { takes_over: bool },
}

/// Takes the results of a restore while it runs.
pub trait Output {
    /// Stores a segment.
    ///
    /// # Errors
    /// A sentence for the operator, which ends the restore.
    fn write(&mut self, directory: DirectoryId, file: RestoredFile) -> Result<(), String>;

    fn on_progress(&mut self, _progress: Progress) {}
}

/// Stores nothing.
struct Trial;

impl Output for Trial {
    fn write(&mut self, _: DirectoryId, _: RestoredFile) -> Result<(), String> {
        Ok(())
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Progress {
    Claimed {
        generation: u64,
    },
    /// The objects of this point are looked up next.
    Chosen {
        point: PointId,
        time: Wall,
    },
    /// `bytes_max` includes dead records, which are not written.
    Copied {
        lanes: usize,
        lane_count: usize,
        bytes: u64,
        bytes_max: u64,
    },
}

#[derive(Debug)]
pub struct Restored {
    pub point: PointId,
    pub time: Wall,
    /// The metadata for the broker's first start, as `corelogd recover` leaves it.
    pub metadata: State,
    /// The partitions at the point. One that is left out is empty.
    pub partitions: BTreeMap<PartitionId, PartitionBounds>,
    pub mended: Mended,
    /// The missing objects that [`Request::accepts_loss`] has let pass.
    pub defects: Vec<Defect>,
}

/// Runs a whole restore. It can be repeated after any failure, once the files of the earlier attempt are removed.
///
/// # Errors
/// See [`RestoreError`]. After [`Progress::Claimed`] the former owner has lost the bucket nevertheless.
pub async fn restore(
    bucket: &Bucket,
    request: &Request,
    output: &mut impl Output,
) -> Result<Restored, RestoreError> {
    assert!(request.directory_count > 0);
    let bucket = &bucket.at(&request.url);
    let mut random = Random::new(request.seed);

    // A mistake in the request must not cost the former owner its bucket. Nor must a missing object.
    // So the point is chosen and checked before the claim too. Only the second choice counts:
    // the former owner deletes no objects once it has seen the claim.
    let mut chosen = choose(bucket, request).await?;
    let mut generation = None;
    if let Mode::Owner { takes_over } = request.mode {
        if !takes_over {
            check_owner_is_gone(bucket, &chosen, request.now).await?;
        }
        // Only a trial shows whether the restore needs one of the objects whose loss is accepted.
        let defects = check_objects(bucket, request, &chosen).await?;
        if !defects.is_empty() {
            copy_point(bucket, request, &chosen, None, &mut random, &mut Trial).await?;
        }

        let claimed = claim_next(bucket, request, &chosen, random.next_u64()).await?;
        output.on_progress(Progress::Claimed { generation: claimed });
        generation = Some(claimed);
        chosen = choose(bucket, request).await?;
    }
    copy_point(bucket, request, &chosen, generation, &mut random, output).await
}

/// `generation`: that of the new cluster's claim, if it has one.
async fn copy_point(
    bucket: &Bucket,
    request: &Request,
    chosen: &Chosen,
    generation: Option<u64>,
    random: &mut Random,
    output: &mut impl Output,
) -> Result<Restored, RestoreError> {
    let (point, time) = (chosen.point.id, chosen.point.time);
    output.on_progress(Progress::Chosen { point, time });

    let defects = check_objects(bucket, request, chosen).await?;

    // A group's offsets may lie in any lane, so all ends must be known before the first journal is mended.
    let target = RestoreTarget { cluster: request.cluster, incarnation: request.incarnation, time };
    let mut lanes = Vec::new();
    for lane in &chosen.point.lanes {
        let loaded =
            LaneRestore::load(bucket, lane, target, Random::new(random.next_u64())).await?;
        lanes.push((lane.folder.lane, loaded));
    }
    let partitions: BTreeMap<_, _> = lanes.iter().flat_map(|(_, lane)| lane.partitions()).collect();

    let metadata = new_metadata(request, &chosen.metadata, generation);
    let mended =
        copy_lanes(lanes, request, Journals::new(&metadata, &partitions, request.now), output)
            .await?;
    Ok(Restored { point, time, metadata, partitions, mended, defects })
}

/// Returns the claimed generation.
async fn claim_next(
    bucket: &Bucket,
    request: &Request,
    chosen: &Chosen,
    attempt: u64,
) -> Result<u64, RestoreError> {
    let newest = claim::newest_generation(bucket).await?.max(chosen.newest.id.generation);
    let generation = newest.checked_add(1).ok_or_else(|| BucketError::damaged("claims"))?;

    let claim =
        Claim { generation, owner: request.cluster, founder: chosen.record.founder, attempt };
    if claim.create(bucket).await? { Ok(generation) } else { Err(RestoreError::ClaimLost) }
}

/// Returns the defects that the request accepts.
async fn check_objects(
    bucket: &Bucket,
    request: &Request,
    chosen: &Chosen,
) -> Result<Vec<Defect>, RestoreError> {
    let mut defects = find_defects(bucket, &chosen.point).await?;
    defects.retain(|defect| !chosen.record.inspections.accepted.contains(&defect.object.nonce));
    if defects.is_empty() || request.accepts_loss {
        return Ok(defects);
    }
    Err(RestoreError::Defects {
        point: chosen.point.id,
        list: describe_defects(&defects, &chosen.metadata),
    })
}

fn directory_of(lane: LaneId, request: &Request) -> DirectoryId {
    DirectoryId((lane.0 % u32::from(request.directory_count)) as u16)
}

/// `generation`: that of the new cluster's claim, if it has one.
fn new_metadata(request: &Request, old: &State, generation: Option<u64>) -> State {
    let replica =
        |lane| LaneReplica { broker: BrokerId(1), directory: directory_of(lane, request) };
    let mut metadata = old.recovered(Vec::new(), old.lanes().iter().map(|lane| replica(lane.id)));
    metadata.set_restored_bucket(&request.url, generation, request.now);

    let unlimited =
        TopicChanges { retention_ms: Some(0), retention_bytes: Some(0), ..TopicChanges::default() };
    let lift =
        request.topic.as_ref().and_then(|topic| metadata.topic_alter(topic, unlimited, &[]).ok());
    if let Some(command) = lift {
        metadata.apply(&command);
    }
    metadata
}

async fn copy_lanes(
    lanes: Vec<(LaneId, LaneRestore)>,
    request: &Request,
    mut journals: Journals<'_>,
    output: &mut impl Output,
) -> Result<Mended, RestoreError> {
    let lane_count = lanes.len();
    let bytes_max = lanes.iter().map(|(_, lane)| lane.backup_bytes()).fold(0, u64::saturating_add);
    let mut memory = HeapMemory::default();
    let mut bytes_before = 0_u64;

    for (done, (id, mut lane)) in lanes.into_iter().enumerate() {
        let directory = directory_of(id, request);
        let bytes_after = bytes_before.saturating_add(lane.backup_bytes());

        let mut bytes = bytes_before;
        let on_file = |file: RestoredFile| {
            bytes = bytes.saturating_add(file.content.len() as u64).min(bytes_after);
            output.write(directory, file).map_err(RestoreError::Write)?;
            output.on_progress(Progress::Copied { lanes: done, lane_count, bytes, bytes_max });
            Ok::<_, RestoreError>(())
        };
        let on_batch = |header: &EntryHeader, body: &[u8]| journals.replay(header, body);
        lane.copy(&mut memory, on_batch, on_file).await?;

        journals.mend(&mut lane)?;
        output.write(directory, lane.finish(&mut memory)).map_err(RestoreError::Write)?;
        output.on_progress(Progress::Copied {
            lanes: done + 1,
            lane_count,
            bytes: bytes_after,
            bytes_max,
        });
        bytes_before = bytes_after;
    }
    Ok(journals.mended())
}
