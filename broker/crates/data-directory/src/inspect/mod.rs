//! `corelogd inspect`: verifies the data directories of a stopped broker, and reports their space usage. Never writes
//! to them. After a crash, it reads the segments as they will be once the redo journals are replayed.

mod export;
mod lane;
mod version;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use corelog_base::io::disk::DirectoryId;
use corelog_base::io::time::Wall;
use corelog_base::limits::BLOCK_BYTES;
use corelog_controller::metadata::Metadata;
use corelog_controller::raft::LogReplay;
use corelog_controller::{LaneRecord, Placement, State};
use corelog_log::format::manifest::Manifest;
use corelog_log::format::name;
use corelog_log::{LossKind, ReplayConfig};
use corelog_protocol::ids::{BrokerId, Epoch, LaneId, Offset, PartitionId, Position};
use corelog_replica::VoteRecord;
pub use export::{ExportedRecord, export};
use lane::{Condition, Lane, LaneFiles, Segment, Usage};
pub use version::{check_no_restore_point, check_reserved_topic};

use super::identity::{self, Identity};
use super::offline::{OfflineDisk, Overlay};
use super::recover;
use crate::{StartError, access};

/// Segments and topics of a broker's data directories. `Display` formats the report.
#[derive(Debug, Default)]
pub struct Inspection {
    segments: Vec<Segment>,
    topics: BTreeMap<String, Usage>,
    metadata: State,
    /// The lanes that have files.
    lanes: BTreeMap<LaneId, FoundLane>,
    /// The directories that still hold a replica's files although the metadata places that replica elsewhere.
    leftovers: BTreeMap<LaneId, DirectoryId>,
    /// The folders of redo journals whose replay would change a file.
    pending_journals: Vec<PathBuf>,
    /// The highest partition id that any lane knows.
    last_partition: Option<PartitionId>,
    /// When the broker last appended to any lane.
    pub(crate) append_time: Wall,
    /// The locks that prevent brokers from using the directories.
    #[allow(dead_code, reason = "held, not read")]
    locks: Vec<fs::File>,
}

/// The files of one replica.
#[derive(Debug)]
pub(crate) struct FoundLane {
    pub directory: DirectoryId,
    /// The end of the log.
    pub position: Position,
    /// Durable entries are corrupt or missing.
    pub is_damaged: bool,
    has_lost_journal: bool,
    log_starts: BTreeMap<PartitionId, Offset>,
    ends: BTreeMap<PartitionId, Offset>,
}

impl Inspection {
    /// Reads every segment. Topic names are available only if the metadata directory is among `directories`.
    ///
    /// # Errors
    /// If a directory is in use, cannot be read, or is not a data directory. Damage is not an error.
    pub fn read(directories: &[PathBuf]) -> Result<Self, StartError> {
        let locks = directories.iter().map(access::lock).collect::<Result<Vec<_>, _>>()?;
        let read = directories.iter().map(|directory| read_identity_and_journals(directory));
        let read = read.collect::<Result<Vec<_>, _>>()?;
        let (mut lanes, mut recovered) = (Vec::new(), None);
        for (directory, &(identity, ref replayed)) in directories.iter().zip(&read) {
            recovered = recovered.or(recover::read_any_metadata(directory)?);
            let has_metadata = identity.directory_index == identity.metadata_directory.0;
            let is_in_use = |lane: &LaneId| *lane != LaneId::METADATA || has_metadata;
            lanes.extend(
                lanes_in(directory)?.into_iter().filter(is_in_use).map(|lane| LaneFiles {
                    directory,
                    lane,
                    identity,
                    replayed,
                }),
            );
        }
        // Sort by lane id, so that the metadata lane is read first.
        lanes.sort_by_key(|files| files.lane);
        lanes.retain(|files| files.lane != LaneId::METADATA || recovered.is_none());
        let mut inspection =
            Self { metadata: recovered.unwrap_or_default(), locks, ..Self::default() };
        for (directory, (_, replayed)) in directories.iter().zip(&read) {
            if !replayed.is_empty() {
                inspection.pending_journals.push(directory.join(name::JOURNALS));
            }
        }
        for files in lanes {
            let id = files.lane;
            if inspection.is_leftover(&files) {
                inspection.segments.extend(lane::unused_files(&files));
                if read_manifest(&files).is_some() {
                    inspection.leftovers.insert(id, DirectoryId(files.identity.directory_index));
                }
                continue;
            }
            let found = read_manifest(&files);
            let manifest = found.clone().unwrap_or_default();
            let lane = Lane::read(&files, &manifest, &inspection.metadata).map_err(|error| {
                StartError::directory(&files.directory.join(format!("lanes/{id}")), "read", error)
            })?;
            // A new log writes its manifest before its vote and its first record. If either of those exists without a
            // manifest, the manifest was lost.
            let has_vote = files.directory.join(format!("votes/{id}.vote")).exists();
            if found.is_none()
                && (has_vote || !lane.partitions.is_empty() || !lane.consensus.is_empty())
            {
                let reason = "the file is missing or unreadable, so lost segments may go unnoticed";
                inspection.add_damaged(manifest_path(&files), Condition::Damaged(reason.into()));
            }
            let has_lost_journal = manifest.journal.is_needed;
            if has_lost_journal {
                let reason =
                    format!("lane {id} needs a redo journal that is missing or incomplete");
                inspection
                    .add_damaged(files.directory.join(name::JOURNALS), Condition::Damaged(reason));
            }
            // Skip the check for a single-replica lane, because such a lane does not use its vote file even if the file
            // exists.
            if inspection.metadata.lane(id).is_none_or(LaneRecord::is_replicated) {
                inspection.check_vote(&files, &manifest, &lane);
            }
            if id == LaneId::METADATA {
                let mut replay = LogReplay::default();
                lane.consensus.values().for_each(|record| replay.on_record(record));
                let mut metadata = Metadata::new(BrokerId(0));
                metadata.salvage(&replay);
                inspection.metadata = metadata.state().clone();
            }
            let known = lane.partitions.keys().chain(lane.log_starts.keys());
            let last = known.map(|partition| partition.without_queue_state()).max();
            inspection.last_partition = inspection.last_partition.max(last);
            inspection.append_time = inspection.append_time.max(Wall(lane.append_time));
            for (partition, usage) in lane.partitions {
                let name = match inspection.metadata.topic_of(partition) {
                    Some(topic) => topic.name.to_string(),
                    None if inspection.metadata.is_deleted(partition) => {
                        "(deleted topics)".to_owned()
                    }
                    None if partition == partition.queue_state() => "(state of queues)".to_owned(),
                    None => format!("(partition id {partition})"),
                };
                let sum = inspection.topics.entry(name).or_default();
                sum.records += usage.records;
                sum.live_bytes += usage.live_bytes;
                sum.dead_bytes += usage.dead_bytes;
            }
            let found = FoundLane {
                directory: DirectoryId(files.identity.directory_index),
                position: lane.position,
                is_damaged: has_lost_journal || lane.segments.iter().any(Segment::is_damaged),
                has_lost_journal,
                log_starts: lane.log_starts,
                ends: lane.ends,
            };
            inspection.segments.extend(lane.segments);
            inspection.lanes.insert(id, found);
        }
        Ok(inspection)
    }

    /// True if the metadata places this broker's replica elsewhere. The broker deletes such files by itself.
    fn is_leftover(&self, files: &LaneFiles<'_>) -> bool {
        let own =
            self.metadata.brokers().find(|broker| broker.incarnation == files.identity.incarnation);
        let is_single = self.metadata.brokers().next().is_none();
        let broker = own.map(|own| own.id).or(is_single.then_some(BrokerId(1)));
        let is_here =
            |placement: Placement| placement.directory.0 == files.identity.directory_index;
        self.metadata
            .lane(files.lane)
            .zip(broker)
            .is_some_and(|(lane, broker)| !lane.placement(broker).is_some_and(is_here))
    }

    /// Returns as much of the metadata as could be read, including commands that may not have been committed.
    pub fn metadata(&self) -> &State {
        &self.metadata
    }

    /// The directory that still holds files from a former replica of this lane.
    pub(crate) fn leftover(&self, lane: LaneId) -> Option<DirectoryId> {
        self.leftovers.get(&lane).copied()
    }

    /// An upper bound on the partition ids in all lanes.
    pub(crate) fn partition_end(&self) -> PartitionId {
        self.last_partition.map_or(PartitionId(0), |last| PartitionId(last.0 + 1))
    }

    /// For each partition in each lane, the number of offsets that it and the state of its queues have used.
    /// Both only grow, and one copy is a prefix of the other, so the copy with the higher sum is the newer one.
    pub(crate) fn partition_lengths(&self) -> BTreeMap<(LaneId, PartitionId), u64> {
        let mut lengths = BTreeMap::new();
        for (&lane, found) in &self.lanes {
            let mut ends = found.log_starts.clone();
            for (&partition, &end) in &found.ends {
                let known = ends.entry(partition).or_default();
                *known = end.max(*known);
            }
            for (partition, end) in ends {
                *lengths.entry((lane, partition.without_queue_state())).or_default() += end.0;
            }
        }
        lengths
    }

    /// The files of this lane's replica, if the directories have them.
    pub(crate) fn lane(&self, lane: LaneId) -> Option<&FoundLane> {
        self.lanes.get(&lane)
    }

    pub(crate) fn write_topics(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{:>14} {:>14} {:>14}  TOPIC", "RECORDS", "LIVE BYTES", "DEAD BYTES")?;
        for (name, Usage { records, live_bytes, dead_bytes }) in &self.topics {
            writeln!(f, "{records:>14} {live_bytes:>14} {dead_bytes:>14}  {name}")?;
        }
        Ok(())
    }

    fn add_damaged(&mut self, path: PathBuf, condition: Condition) {
        let file_bytes = fs::metadata(&path).map_or(0, |file| file.len());
        self.segments.push(Segment::new(path, file_bytes, condition));
    }

    /// Checks a replica's vote file. The file may be missing if the manifest records no promised epoch, as for a
    /// single-replica lane.
    fn check_vote(&mut self, files: &LaneFiles<'_>, manifest: &Manifest, lane: &Lane) {
        let path = files.directory.join(format!("votes/{}.vote", files.lane));
        let vote = match fs::read(&path) {
            Err(_) if manifest.promised == Epoch(0) => return,
            Err(_) => return self.add_damaged(path, Condition::lost(LossKind::Missing)),
            Ok(bytes) => VoteRecord::decode(files.lane, files.identity.incarnation, &bytes),
        };
        // The accepted epoch may have been recorded in the header of a lost segment.
        let has_lost_segments = lane.segments.iter().any(Segment::is_damaged);
        let is_current = |record: VoteRecord| {
            record.vote.promised >= manifest.promised.max(lane.accepted)
                && (has_lost_segments
                    || record.vote.accepted.max(lane.accepted)
                        >= manifest.accepted.max(lane.last_epoch))
        };
        if !vote.is_some_and(is_current) {
            let reason = "the file is unreadable, of another broker, or an old copy";
            self.add_damaged(path, Condition::Damaged(reason.into()));
        }
    }

    /// Number of files in which durable data is corrupt or missing.
    pub fn damaged_files(&self) -> usize {
        self.segments.iter().filter(|it| it.is_damaged()).count()
    }
}

/// Returns a data directory's identity, and what a replay of its redo journals would change.
fn read_identity_and_journals(directory: &Path) -> Result<(Identity, Overlay), StartError> {
    let no_identity = || {
        StartError::directory(
            &directory.join(identity::FILE),
            "read",
            io::ErrorKind::NotFound.into(),
        )
    };
    let identity = identity::read(directory)?.ok_or_else(no_identity)?;

    // Lost files are accepted here, because the inspection reports them.
    let config = ReplayConfig {
        directory: DirectoryId(identity.directory_index),
        incarnation: identity.incarnation,
        accepts_lost_files: true,
    };
    let replayed = OfflineDisk::preview_replay(directory, config);
    let failed = |error| {
        StartError::directory(directory, "read the redo journals of", io::Error::other(error))
    };
    Ok((identity, replayed.map_err(failed)?))
}

fn manifest_path(files: &LaneFiles<'_>) -> PathBuf {
    files.directory.join(format!("manifests/{}.manifest", files.lane))
}

fn read_manifest(files: &LaneFiles<'_>) -> Option<Manifest> {
    let path = manifest_path(files);
    let mut block = [0; BLOCK_BYTES];
    let replayed = files.replayed.get(&path).cloned().unwrap_or_default();
    replayed.read(&fs::File::open(path).ok()?, &mut block, 0).ok()?;
    Manifest::decode(files.lane, files.identity.incarnation, &block)
}

/// The lanes that have a folder, a manifest or a vote file in a data directory.
fn lanes_in(directory: &Path) -> Result<BTreeSet<LaneId>, StartError> {
    let mut lanes = BTreeSet::new();
    let folders = identity::FOLDERS.map(|name| directory.join(name));
    if !folders.iter().any(|folder| folder.exists()) {
        return Err(StartError::DataGone { path: directory.to_owned() });
    }
    for folder in
        folders.iter().filter(|folder| folder.exists() && !folder.ends_with(name::JOURNALS))
    {
        let entries = fs::read_dir(folder).and_then(Iterator::collect::<Result<Vec<_>, _>>);
        for entry in entries.map_err(|error| StartError::directory(folder, "read", error))? {
            let number = entry.path().file_stem().and_then(|stem| stem.to_str()?.parse().ok());
            lanes.extend(number.map(LaneId));
        }
    }
    Ok(lanes)
}

impl fmt::Display for Inspection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{:>14} {:>14} {:>14}  FILE", "BYTES", "LIVE BYTES", "LIVE SHARE")?;
        for Segment { path, file_bytes, live_bytes, condition, .. } in &self.segments {
            let percent = (100 * live_bytes).checked_div(*file_bytes).unwrap_or(0);
            write!(f, "{file_bytes:>14} {live_bytes:>14} {percent:>13}%  {}: ", path.display())?;
            match condition {
                Condition::Intact => writeln!(f, "intact"),
                Condition::Unused => writeln!(f, "unused"),
                Condition::Torn(position) => {
                    writeln!(f, "torn write at byte {position}, as after a crash")
                }
                Condition::Damaged(reason) => writeln!(f, "damaged: {reason}"),
            }?;
        }
        for folder in &self.pending_journals {
            writeln!(
                f,
                "{} has redo journals from a crash, whose records are included here. Do not delete them: the next \
                 startup replays them.",
                folder.display()
            )?;
        }
        writeln!(f)?;
        self.write_topics(f)?;
        let bytes: u64 = self.segments.iter().map(|it| it.file_bytes).sum();
        write!(
            f,
            "\n{} files, {bytes} bytes, {} with damage.",
            self.segments.len(),
            self.damaged_files()
        )
    }
}
