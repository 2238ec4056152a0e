//! Reads the files of one lane with the walker of recovery. The newest segment comes first, since it says which older
//! entries are superseded, durable or expired.

use std::collections::BTreeMap;
use std::fs::{
    File, {self},
};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use corelog_controller::State;
use corelog_log::format::manifest::Manifest;
use corelog_log::format::name::{
    Name, {self},
};
use corelog_log::format::segment_header::SegmentHeader;
use corelog_log::format::{COMMITS_START, checkpoint, log_start};
use corelog_log::{Item, LossKind, WalkedCommit, Walker};
use corelog_protocol::batch::BatchHeader;
use corelog_protocol::entry::{EntryHeader, EntryKind};
use corelog_protocol::ids::{Epoch, LaneId, Lsn, Offset, PartitionId, Position};

use crate::disk::identity::Identity;

/// Bytes per read.
const PIECE_BYTES: u64 = 1 << 20;

#[derive(Debug)]
pub struct Segment {
    pub path: PathBuf,
    pub file_bytes: u64,
    pub live_bytes: u64,
    pub condition: Condition,
    /// For a part of the log: its header, and the LSN from which on its entries are void.
    pub valid: Option<(SegmentHeader, Lsn)>,
}

#[derive(Debug)]
pub enum Condition {
    Intact,
    /// The file is no part of the log: a spare one, or one that the cleaner has replaced.
    Unused,
    /// A write from this position on is incomplete, and nothing attests that it was durable. A crash leaves this.
    Torn(u64),
    /// The first damage that was found.
    Damaged(String),
}

impl Segment {
    pub fn new(path: PathBuf, file_bytes: u64, condition: Condition) -> Self {
        Self { path, file_bytes, live_bytes: 0, condition, valid: None }
    }

    /// Reads the file, and passes its entries with their bodies and its commits to `visit`.
    pub fn walk(&self, header: &SegmentHeader, visit: &mut impl FnMut(Item<'_>)) -> io::Result<()> {
        let file = File::open(&self.path)?;
        let mut walker = Walker::new(header.lane, header.nonce, self.file_bytes, None, true);
        let mut piece = Vec::new();
        while let Some(position) = walker.wants() {
            piece.resize(PIECE_BYTES.min(self.file_bytes - position) as usize, 0);
            file.read_exact_at(&mut piece, position)?;
            walker.feed(position, &piece, visit);
        }
        Ok(())
    }

    pub fn is_damaged(&self) -> bool {
        matches!(self.condition, Condition::Damaged(_))
    }
}

impl Condition {
    pub fn lost(kind: LossKind) -> Self {
        Self::Damaged(format!("the file {}", kind.predicate()))
    }
}

/// Where a lane's files are, and whose they should be.
pub struct LaneFiles<'a> {
    pub directory: &'a Path,
    pub lane: LaneId,
    pub identity: Identity,
}

/// Stored batches of a partition or topic.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// Records in the live batches.
    pub records: u64,
    pub live_bytes: u64,
    pub dead_bytes: u64,
}

#[derive(Debug, Default)]
pub struct Lane {
    /// Oldest first.
    pub segments: Vec<Segment>,
    pub partitions: BTreeMap<PartitionId, Usage>,
    /// Records of the metadata's Raft group. Only lane 0 has them.
    pub consensus: BTreeMap<Lsn, Vec<u8>>,
    /// Highest epoch in the headers of the segments.
    pub accepted: Epoch,
    /// Highest epoch of an entry.
    pub last_epoch: Epoch,
    /// The end of the log.
    pub position: Position,
    pub log_starts: BTreeMap<PartitionId, Offset>,
    /// Entries from this LSN on are void in the segments that remain to be read.
    superseded_from: Lsn,
    /// Every entry below this LSN was durable.
    durable_end: Lsn,
    /// First LSN of the segments read so far.
    first_lsn: Option<Lsn>,
}

impl Lane {
    /// `metadata`: tells which partitions are deleted.
    pub fn read(files: &LaneFiles<'_>, manifest: &Manifest, metadata: &State) -> io::Result<Self> {
        let mut lane = Self { superseded_from: Lsn(u64::MAX), ..Self::default() };
        let mut rewrites = 0;
        for (mut segment, header) in list(files, manifest)?.into_iter().rev() {
            if let Some(header) = header {
                rewrites += u64::from(header.rewrites);
                lane.accepted = lane.accepted.max(header.epoch);
                if manifest.newest_sequence() == Some(header.sequence) {
                    lane.durable_end = lane.durable_end.max(manifest.durable_end);
                }
                segment.valid = Some((header, lane.superseded_from));
                let walked = lane.walk(&mut segment, &header, metadata);
                segment.condition =
                    walked.unwrap_or_else(|error| Condition::Damaged(error.to_string()));
                if manifest.oldest_sequence() == Some(header.sequence)
                    && lane.superseded_from > manifest.first_lsn
                {
                    let first_lsn = lane.first_lsn.unwrap_or(lane.durable_end);
                    let is_intact =
                        lane.segments.iter().chain([&segment]).all(|it| !it.is_damaged());
                    if is_intact && first_lsn.min(manifest.durable_end) > manifest.first_lsn {
                        segment.condition = Condition::lost(LossKind::Outdated);
                    } else if is_intact && rewrites < manifest.rewrites {
                        segment.condition = Condition::lost(LossKind::Uncleaned);
                    }
                }
                lane.superseded_from =
                    lane.superseded_from.min(header.supersedes.unwrap_or(Lsn(u64::MAX)));
            }
            lane.segments.push(segment);
        }
        lane.segments.reverse();
        Ok(lane)
    }

    fn walk(
        &mut self,
        segment: &mut Segment,
        header: &SegmentHeader,
        metadata: &State,
    ) -> io::Result<Condition> {
        let (mut commits, mut batches) = (Vec::new(), Vec::new());
        segment.walk(header, &mut |item| match item {
            Item::Entry { header, body: Some(body), .. }
                if header.next_lsn() <= self.superseded_from =>
            {
                if !header.is_local() {
                    let end = Position { epoch: header.epoch, end: header.next_lsn() };
                    self.position = self.position.max(end);
                }
                match header.kind {
                    EntryKind::Batch => batches
                        .push((header, BatchHeader::decode(body).map_or(0, |it| it.record_count))),
                    _ => self.on_state_entry(&header, body),
                }
            }
            Item::End(commit) if commit.first_lsn < self.superseded_from => commits.push(commit),
            _ => {}
        })?;
        for (batch, records) in batches {
            let start = self.log_starts.get(&batch.partition).copied().unwrap_or_default();
            let (usage, bytes) =
                (self.partitions.entry(batch.partition).or_default(), batch.entry_bytes() as u64);
            if batch.next_offset() <= start || metadata.is_deleted(batch.partition) {
                usage.dead_bytes += bytes;
            } else {
                usage.records += u64::from(records).min(batch.next_offset().0 - start.0);
                usage.live_bytes += bytes;
                segment.live_bytes += bytes;
            }
        }
        Ok(self.check(header, &commits))
    }

    fn on_state_entry(&mut self, header: &EntryHeader, body: &[u8]) {
        let mut raise = |(partition, start): (PartitionId, Offset)| {
            let known = self.log_starts.entry(partition).or_default();
            *known = start.max(*known);
        };
        match header.kind {
            EntryKind::Consensus => _ = self.consensus.insert(header.lsn, body.to_vec()),
            EntryKind::LogStart => log_start::decode(body).into_iter().flatten().for_each(raise),
            EntryKind::Checkpoint | EntryKind::LaneCheckpoint => {
                for it in checkpoint::decode(body).unwrap_or_default().partitions {
                    raise((
                        PartitionId(it.partition),
                        Offset(if it.deleted == 1 { u64::MAX } else { it.log_start }),
                    ));
                }
            }
            _ => {}
        }
    }

    /// Checks that a segment's commits are intact and contiguous, and that they reach the next segment.
    fn check(&mut self, header: &SegmentHeader, commits: &[WalkedCommit]) -> Condition {
        let attested =
            commits.iter().map(|commit| commit.durable_end).fold(header.durable_end, Lsn::max);
        self.durable_end = self.durable_end.max(attested).min(self.superseded_from);
        let epochs = commits.iter().map(|commit| Epoch(commit.epoch_last));
        self.last_epoch = epochs.fold(self.last_epoch, Epoch::max);
        let Some(first) = commits.first() else {
            // The first segment of a start says where it begins. The loss of any other one shows in the segment before it.
            let begin = header
                .supersedes
                .filter(|begin| *begin < self.first_lsn.unwrap_or(self.durable_end));
            self.first_lsn = begin.or(self.first_lsn);
            return begin.map_or(Condition::Intact, |_| Condition::lost(LossKind::Outdated));
        };
        let end = self.first_lsn.replace(first.first_lsn).unwrap_or(self.durable_end);
        let is_followed_by_loss =
            self.segments.last().is_some_and(|next| next.is_damaged() && next.live_bytes == 0);
        let (mut position, mut lsn, mut is_whole) = (COMMITS_START, first.first_lsn, true);
        for commit in commits {
            is_whole = commit.position == position
                && (commit.is_whole() || commit.whole_end >= self.superseded_from);
            if !is_whole {
                break;
            }
            (position, lsn) = (commit.end_position, commit.end_lsn);
        }
        if is_whole && (lsn >= end || is_followed_by_loss) {
            Condition::Intact
        } else if lsn >= self.durable_end {
            Condition::Torn(position)
        } else if is_whole {
            Condition::Damaged(format!(
                "the entries from LSN {lsn} on are missing: this file or the next is an old copy, or has lost its end"
            ))
        } else {
            Condition::Damaged(format!(
                "the commit at byte {position}, LSN {lsn}, is corrupt or missing"
            ))
        }
    }
}

/// Lists the files by sequence, and the missing ones. Those that are part of the log come with their header.
fn list(
    of: &LaneFiles<'_>,
    manifest: &Manifest,
) -> io::Result<Vec<(Segment, Option<SegmentHeader>)>> {
    let folder = of.directory.join(format!("lanes/{}", of.lane));
    let mut entries = match fs::read_dir(&folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        entries => entries?.collect::<io::Result<Vec<_>>>()?,
    };
    entries.sort_by_key(fs::DirEntry::file_name);
    let (mut files, mut replaced) = (Vec::<(Segment, Option<SegmentHeader>)>::new(), None);
    let mut present = Vec::new();
    for entry in entries {
        let (path, file_bytes) = (entry.path(), entry.metadata()?.len());
        let (header, condition) = match name::parse(&entry.file_name().to_string_lossy()) {
            Name::Other => continue,
            Name::Segment(sequence) if Some(sequence) > replaced => {
                let header = read_header(&File::open(&path)?);
                present
                    .push(sequence..=header.and_then(|it| it.replaces_through).unwrap_or(sequence));
                let ours = (of.identity.files_cluster, of.identity.incarnation, of.lane, sequence);
                match header {
                    Some(it) if (it.cluster, it.incarnation, it.lane, it.sequence) == ours => {
                        (header, Condition::Unused)
                    }
                    Some(_) => (None, Condition::lost(LossKind::Foreign)),
                    None => (None, Condition::lost(LossKind::Headless)),
                }
            }
            _ => (None, Condition::Unused),
        };
        if header.is_some_and(|header| header.is_from_snapshot) {
            files.iter_mut().for_each(|(_, header)| *header = None);
        }
        replaced = replaced.max(header.and_then(|header| header.replaces_through));
        files.push((Segment::new(path, file_bytes, condition), header));
    }
    for sequences in manifest.missing(&present) {
        let path = folder.join(format!("{:020}.seg", sequences.start()));
        let condition = match sequences.start() == sequences.end() {
            true => Condition::lost(LossKind::Missing),
            false => Condition::Damaged(format!(
                "the files from here to {} are missing",
                sequences.end()
            )),
        };
        files.push((Segment::new(path, 0, condition), None));
    }
    files.sort_by(|(left, _), (right, _)| left.path.cmp(&right.path));
    Ok(files)
}

/// Lists the files of a replica that has left this directory.
pub fn unused_files(of: &LaneFiles<'_>) -> impl Iterator<Item = Segment> + use<> {
    let entries = fs::read_dir(of.directory.join(format!("lanes/{}", of.lane)))
        .into_iter()
        .flatten()
        .flatten();
    entries.map(|entry| {
        Segment::new(entry.path(), entry.metadata().map_or(0, |it| it.len()), Condition::Unused)
    })
}

fn read_header(file: &File) -> Option<SegmentHeader> {
    let mut blocks = [0; COMMITS_START as usize];
    file.read_exact_at(&mut blocks, 0).ok()?;
    SegmentHeader::decode_blocks(&blocks).ok()
}
