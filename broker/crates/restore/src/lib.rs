//! Builds a single broker's segments and metadata from a restore point.
//!
//! ```text
//! [trial ─ claim] ─ choose a restore point ─ look up its objects ─ copy each lane's backup ─ offset jumps ─ fix journals
//! ```
//! This crate does no I/O. [`restore`] issues requests through a [`Bucket`], and hands its files to an [`Output`]. The
//! driver runs it for `corelogd restore`, and the simulator for its checks.
//!
//! `choice.rs` and `topic_search.rs` find the restore point, and `journals.rs` explains what the restore changes in groups and transactions.
//! `offset_jumps.rs` keeps offsets from being used twice. `corelogd recover` uses these last two as well.
//! `log/src/tier/restore.rs` lays out the segments.

#![forbid(unsafe_code)]

mod choice;
mod error;
mod journals;
mod memory;
mod offset_jumps;
mod topic_search;

use std::collections::BTreeMap;

pub use choice::PointChoice;
use choice::{Chosen, choose};
use corelog_base::io::bucket::BucketError;
use corelog_base::io::disk::DirectoryId;
use corelog_base::io::time::Wall;
use corelog_controller::{LaneReplica, State, TopicChanges};
pub use corelog_log::RestoredFile;
use corelog_log::{LaneRestore, PartitionBounds};
use corelog_protocol::entry::EntryHeader;
use corelog_protocol::ids::{
    BrokerId, ClusterId, Incarnation, LaneId, Offset, PartitionId, Position, TopicId,
};
use corelog_protocol::message::TRANSACTIONS_TOPIC;
use corelog_remote_log::claim::{self, Claim};
use corelog_remote_log::inspection::{Defect, find_defects};
use corelog_remote_log::point::PointId;
use corelog_remote_log::{Bucket, last_writer};
pub use error::{DEFECTS_MAX, RestoreError, describe_defects};
pub use journals::{Journals, Mended};
pub use memory::HeapMemory;
pub use offset_jumps::{LaneJumps, NewBatch, OffsetJumps};
pub use topic_search::{FoundTopic, Loss};

#[derive(Clone, Debug)]
pub struct Request {
    pub url: Box<str>,
    pub point: PointChoice,
    /// If set, the restore point must contain this topic. The topic is undeleted, gets its recently trimmed records
    /// back, and loses its retention limit, so that no record expires before it is copied. Losses in other topics do
    /// not have to be accepted. Only for [`Mode::ReadOnly`], because another topic of that name is dropped.
    pub topic: Option<String>,
    /// Chooses among several topics that have had that name.
    pub topic_id: Option<TopicId>,
    pub mode: Mode,
    /// Whether to restore everything that is intact, from the newest usable restore point. If not set, any loss fails
    /// the restore before the bucket is claimed.
    pub accepts_loss: bool,
    /// If set, the restore adds no offset jumps. A read-only restore never adds them, since the old cluster's clients
    /// do not connect to its broker.
    pub reuses_offsets: bool,
    /// The new cluster and its only broker. That broker has number 1, and keeps its metadata in directory 0.
    pub cluster: ClusterId,
    pub incarnation: Incarnation,
    /// Number of data directories on the new cluster's broker, at least 1. Lanes are assigned to the directories
    /// round-robin.
    pub directory_count: u16,
    pub now: Wall,
    pub seed: u64,
}

impl Request {
    /// Returns the request for a restore drill that uses the newest restore point. A caller that keeps the files must
    /// still choose the ids and the seed.
    pub fn read_only(url: &str, now: Wall) -> Self {
        Self {
            url: url.into(),
            point: PointChoice::Newest,
            topic: None,
            topic_id: None,
            mode: Mode::ReadOnly,
            accepts_loss: false,
            reuses_offsets: false,
            cluster: ClusterId(0),
            incarnation: Incarnation(0),
            directory_count: 1,
            now,
            seed: 0,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mode {
    /// Neither the restore nor its broker writes to the bucket.
    ReadOnly,
    /// The new cluster owns the bucket, and the previous owner permanently loses ownership.
    TakeOver,
}

/// Receives the results of a restore while it runs.
pub trait Output {
    /// Stores a segment.
    ///
    /// # Errors
    /// A message for the operator. An error aborts the restore.
    fn write(&mut self, directory: DirectoryId, file: RestoredFile) -> Result<(), String>;

    fn on_progress(&mut self, _progress: Progress) {}
}

/// The output of a trial run, which stores nothing.
struct Trial;

impl Output for Trial {
    fn write(&mut self, _: DirectoryId, _: RestoredFile) -> Result<(), String> {
        Ok(())
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Progress {
    /// The trial run has begun. It reads the backup once before the claim, without copying anything.
    Trying,
    Claimed {
        generation: u64,
    },
    /// This restore point was chosen, and its objects are looked up next.
    Chosen {
        point: PointId,
        time: Wall,
    },
    /// Progress of the copy. `bytes_max` includes dead records, which are not written.
    Copied {
        lanes: usize,
        lane_count: usize,
        bytes: u64,
        bytes_max: u64,
    },
}

#[derive(Debug)]
pub struct Restored {
    /// The id of the new cluster.
    pub cluster: ClusterId,
    pub point: PointId,
    pub time: Wall,
    /// The metadata for the broker's first startup, in the same form that `corelogd recover` produces.
    pub metadata: State,
    /// The partitions at the restore point, without their offset jumps.
    pub partitions: BTreeMap<PartitionId, PartitionBounds>,
    /// The last stable offsets of the partitions that had an open transaction at the restore point.
    pub stable_ends: BTreeMap<PartitionId, Offset>,
    pub mended: Mended,
    pub offset_jumps: OffsetJumps,
    /// The later restore points that were unusable, newest first.
    pub passed_over: Vec<(PointId, BucketError)>,
    /// The objects that are missing or damaged, with their lost records. Packs in the remote log are only looked up,
    /// not read.
    pub defects: Vec<Defect>,
    /// Why this restore point was chosen for the request's topic, unless the request has chosen it.
    pub found: Option<FoundTopic>,
}

/// A bucket's newest usable restore point, for comparison with surviving disks.
#[derive(Debug)]
pub struct NewestPoint {
    pub id: PointId,
    pub time: Wall,
    /// The end of each lane that has had records.
    pub cuts: Vec<(LaneId, Position)>,
    /// The id that the next new partition would have been given.
    pub next_partition: PartitionId,
    /// The newest restore point that was skipped as unusable. All restore points after the chosen one are unusable.
    pub passed_over: Option<(PointId, BucketError)>,
}

/// Finds the newest usable restore point without changing the bucket. Returns `None` if there is none.
///
/// # Errors
/// If a bucket request fails.
pub async fn newest_point(bucket: &Bucket, url: &str) -> Result<Option<NewestPoint>, BucketError> {
    let request = Request { accepts_loss: true, ..Request::read_only(url, Wall(0)) };
    let Chosen { point, mut lanes, metadata, passed_over, .. } =
        match choose(&bucket.at(url), &request).await {
            Ok(chosen) => chosen,
            Err(RestoreError::Bucket(error)) => return Err(error),
            Err(_) => return Ok(None),
        };

    lanes.retain(|lane| lane.partitions().any(|(_, bounds)| bounds.next_offset > Offset(0)));
    let cuts = lanes.iter().map(|lane| (lane.lane(), lane.cut())).collect();
    Ok(Some(NewestPoint {
        id: point.id,
        time: point.time,
        cuts,
        next_partition: metadata.next_partition(),
        passed_over: passed_over.into_iter().next(),
    }))
}

/// Runs a whole restore. It can be retried after any failure, once the earlier attempt's files are removed.
///
/// # Errors
/// See [`RestoreError`]. After [`Progress::Claimed`], the previous owner has lost the bucket even if the restore fails.
pub async fn restore(
    bucket: &Bucket,
    request: &Request,
    output: &mut impl Output,
) -> Result<Restored, RestoreError> {
    assert!(request.directory_count > 0);
    assert!(request.topic.is_none() || request.mode == Mode::ReadOnly);
    let bucket = &bucket.at(&request.url);

    let chosen = choose(bucket, request).await?;
    if request.mode == Mode::ReadOnly {
        return copy_point(bucket, request, chosen, None, output).await;
    }

    // The previous owner must not lose its bucket because of a mistake in the request or a damaged object. So a trial
    // run reads everything before the claim.
    let founder = chosen.record.founder;
    let folders = chosen.point.lanes.iter().map(|lane| lane.folder);
    let newest = last_writer(bucket, folders).await?.max(chosen.newest.generation);
    output.on_progress(Progress::Trying);
    let trial = copy_point(bucket, request, chosen, None, &mut Trial).await?;

    let generation = claim_next(bucket, request, newest, founder).await?;
    output.on_progress(Progress::Claimed { generation });

    // Choose the restore point again. Only this second choice is reliable, because the previous owner may keep deleting
    // objects until it has seen the claim.
    let chosen = choose(bucket, request).await?;
    let restored = copy_point(bucket, request, chosen, Some(generation), output).await?;

    // If the trial did not find a loss, that loss may be caused by a transient fault in the object store. The operator
    // has accepted only permanent losses, so a new loss fails the restore.
    let is_known = |defect: &Defect| {
        trial
            .defects
            .iter()
            .any(|old| (old.object, &old.offsets) == (defect.object, &defect.offsets))
    };
    if restored.point < trial.point || !restored.defects.iter().all(is_known) {
        return Err(RestoreError::Unsteady);
    }
    Ok(restored)
}

/// Restores the chosen restore point to `output`. `generation` is the generation of the new cluster's claim, if the
/// cluster has a claim.
async fn copy_point(
    bucket: &Bucket,
    request: &Request,
    chosen: Chosen,
    generation: Option<u64>,
    output: &mut impl Output,
) -> Result<Restored, RestoreError> {
    let (point, time) = (chosen.point.id, chosen.point.time);
    output.on_progress(Progress::Chosen { point, time });

    let mut defects = find_defects(bucket, &chosen.point).await?;
    defects.retain(|defect| !chosen.record.inspections.accepted.contains(&defect.object.nonce));

    // A group's offsets may refer to any lane, so all end offsets must be known before the first journal is fixed up.
    let metadata = new_metadata(request, &chosen.metadata, generation);
    let all = metadata.stored_topics().flat_map(|topic| topic.partitions());
    let mut partitions: BTreeMap<_, _> =
        all.map(|(id, _)| (id, PartitionBounds::default())).collect();
    let mut stable_ends = BTreeMap::new();
    for lane in &chosen.lanes {
        for (partition, first) in lane.open_transactions() {
            stable_ends.entry(partition).and_modify(|end| *end = first.min(*end)).or_insert(first);
        }
        let is_assigned = |(id, _): &(PartitionId, _)| !metadata.is_former_lane(*id, lane.lane());
        partitions.extend(lane.partitions().filter(is_assigned));
    }

    // Each generation since the restore point may have been claimed by another restore. Clients may have seen the
    // offsets of those clusters too, so the offset jump must skip past all of them.
    let claimed = generation.filter(|_| !request.reuses_offsets);
    let offset_jumps =
        OffsetJumps::new(claimed.map_or(0, |own| own.saturating_sub(point.generation)))
            .aged(time, request.now);
    let end_of = |partition| partitions.get(&partition).map(|bounds| bounds.next_offset);
    let jumps_in = |lane| offset_jumps.in_lane(&metadata, lane, end_of);
    let ranges = chosen.lanes.iter().flat_map(|lane| jumps_in(lane.lane()).ranges).collect();

    let mut journals = Journals::new(&metadata, &partitions, &ranges, request.now);
    let losses = copy_lanes(chosen.lanes, request, &mut journals, jumps_in, output).await?;
    let mended = journals.mended();

    // If both the lookup and the copy found an object defective, keep the copy's report, which says exactly which
    // records are lost.
    defects.retain(|defect| losses.iter().all(|loss| loss.object != defect.object));
    defects.extend(losses);
    if !request.accepts_loss && defects.iter().any(|defect| concerns(request, defect, &metadata)) {
        let list = describe_defects(&defects, &metadata, DEFECTS_MAX);
        return Err(RestoreError::Defects { point, list });
    }

    let Chosen { passed_over, found, .. } = chosen;
    Ok(Restored {
        cluster: request.cluster,
        point,
        time,
        metadata,
        partitions,
        stable_ends,
        mended,
        offset_jumps,
        passed_over,
        defects,
        found,
    })
}

/// Claims the bucket's next generation, and returns that generation.
async fn claim_next(
    bucket: &Bucket,
    request: &Request,
    newest: u64,
    founder: ClusterId,
) -> Result<u64, RestoreError> {
    let newest = claim::newest_generation(bucket).await?.max(newest);
    let generation = newest.checked_add(1).ok_or_else(|| BucketError::damaged("claims"))?;

    let claim = Claim { generation, owner: request.cluster, founder, attempt: request.seed };
    if claim.create(bucket).await? { Ok(generation) } else { Err(RestoreError::ClaimLost) }
}

/// Whether a defect may cause the loss of records that the request asks for.
fn concerns(request: &Request, defect: &Defect, metadata: &State) -> bool {
    let Some(topic) = request.topic.as_ref().and_then(|name| metadata.topic(name)) else {
        return true;
    };
    let is_listed_fully =
        !defect.offsets.is_empty() && defect.offsets.len() >= defect.partition_count;
    if !is_listed_fully {
        return topic.partitions().any(|(_, place)| place.lane == defect.lane);
    }

    // A loss in the transaction journal affects every topic, because a committed transaction is aborted if its decision
    // is lost.
    let mut topics =
        defect.offsets.iter().filter_map(|(id, _)| metadata.topic_of(id.without_queue_state()));
    topics.any(|other| other.id == topic.id || *other.name == *TRANSACTIONS_TOPIC)
}

fn directory_of(lane: LaneId, request: &Request) -> DirectoryId {
    DirectoryId((lane.0 % u32::from(request.directory_count)) as u16)
}

/// Builds the new cluster's metadata. `generation` is the generation of the new cluster's claim, if the cluster has a
/// claim.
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

/// Copies each lane's backup to `output`. Returns the losses found in the backups.
async fn copy_lanes(
    lanes: Vec<LaneRestore>,
    request: &Request,
    journals: &mut Journals<'_>,
    jumps_in: impl Fn(LaneId) -> LaneJumps,
    output: &mut impl Output,
) -> Result<Vec<Defect>, RestoreError> {
    let lane_count = lanes.len();
    let bytes_max = lanes.iter().map(LaneRestore::backup_bytes).fold(0, u64::saturating_add);
    let mut memory = HeapMemory::default();
    let mut bytes_before = 0_u64;
    let mut losses = Vec::new();

    for (done, mut lane) in lanes.into_iter().enumerate() {
        let directory = directory_of(lane.lane(), request);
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

        losses.extend_from_slice(lane.losses());
        let jumps = jumps_in(lane.lane());
        for (partition, jump) in &jumps.ranges {
            lane.list_jump(*partition, jump.clone());
        }
        for batch in jumps.batches().chain(journals.mend()?) {
            lane.append(batch.partition, batch.offsets, batch.body);
        }
        output.write(directory, lane.finish(&mut memory)).map_err(RestoreError::Write)?;
        output.on_progress(Progress::Copied {
            lanes: done + 1,
            lane_count,
            bytes: bytes_after,
            bytes_max,
        });
        bytes_before = bytes_after;
    }
    Ok(losses)
}
