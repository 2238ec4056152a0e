//! Reads one lane's files with the scanner that recovery uses. The newest segment is read first, because it determines
//! which older entries are superseded, durable or expired.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use corelog_controller::State;
use corelog_log::format::manifest::Manifest;
use corelog_log::format::name::{self, Name};
use corelog_log::format::segment_header::SegmentHeader;
use corelog_log::format::{WRITE_GROUPS_START, checkpoint, log_start};
use corelog_log::{Item, LossKind, ScannedWriteGroup, SegmentScanner};
use corelog_protocol::batch::BatchHeader;
use corelog_protocol::entry::{EntryHeader, EntryKind};
use corelog_protocol::ids::{Epoch, LaneId, Lsn, Offset, PartitionId, Position};

use crate::identity::Identity;
use crate::offline::{ChangedBlocks, Overlay};

/// Bytes per read.
const PIECE_BYTES: u64 = 1 << 20;

#[derive(Debug)]
pub struct Segment {
    pub path: PathBuf,
    pub file_bytes: u64,
    pub live_bytes: u64,
    pub condition: Condition,
    /// The segment's header and related facts. `None` if the file is not part of the log.
    pub valid: Option<ValidSegment>,
    /// The blocks that the next startup will restore from the redo journal.
    pub replayed: ChangedBlocks,
}

/// A segment's header, together with what the later segments reveal about this segment's entries.
#[derive(Clone, Copy, Debug)]
pub struct ValidSegment {
    pub header: SegmentHeader,
    /// The log was truncated at this LSN, so the segment's entries from here on are invalid.
    pub void_from: Lsn,
    /// The later segments prove that all entries below this LSN were fsynced.
    pub durable_end: Lsn,
}

/// An intact entry. For a batch, `body` holds only the beginning.
#[derive(Debug)]
pub struct StoredEntry {
    pub header: EntryHeader,
    pub position: u64,
    pub body: Vec<u8>,
}

#[derive(Debug)]
pub enum Condition {
    Intact,
    /// The file is not part of the log. It is either a spare file or a segment that the cleaner has replaced.
    Unused,
    /// The write starting at this position is incomplete, and nothing shows that it was ever durable. This is normal
    /// after a crash.
    Torn(u64),
    /// The first damage that was found.
    Damaged(String),
}

impl Segment {
    pub fn new(path: PathBuf, file_bytes: u64, condition: Condition) -> Self {
        Self {
            path,
            file_bytes,
            live_bytes: 0,
            condition,
            valid: None,
            replayed: ChangedBlocks::default(),
        }
    }

    /// Reads the file, passes its intact entries to `visit`, and returns its write groups. The later segments prove
    /// that the log was durable up to `durable_end`.
    ///
    /// A torn write group can contain old record values in place of its entries (I34). If a write group's digest cannot
    /// be verified, its entries are therefore visited last, and only those that turn out to have been durable.
    pub fn scan(
        &self,
        header: &SegmentHeader,
        durable_end: Lsn,
        mut visit: impl FnMut(&StoredEntry),
    ) -> io::Result<Vec<ScannedWriteGroup>> {
        let mut write_groups = Vec::new();
        let mut entries = Vec::new();
        let mut unverified = Vec::new();
        let mut on_item = |item: Item<'_>| match item {
            Item::Entry { header, position, body: Some(body) } => {
                entries.push(StoredEntry { header, position, body: body.to_vec() });
            }
            Item::End(write_group) => {
                if write_group.bound {
                    entries.drain(..).for_each(|entry| visit(&entry));
                } else if write_group.has_foreign_entries() {
                    entries.clear();
                } else {
                    unverified.append(&mut entries);
                }
                write_groups.push(write_group);
            }
            Item::Commit { .. } | Item::Entry { body: None, .. } => {}
        };

        let file = File::open(&self.path)?;
        let mut scanner =
            SegmentScanner::new(header.lane, header.nonce, self.file_bytes, None, true);
        let mut piece = Vec::new();
        while let Some(position) = scanner.wants() {
            piece.resize(PIECE_BYTES.min(self.file_bytes - position) as usize, 0);
            self.replayed.read(&file, &mut piece, position)?;
            scanner.feed(position, &piece, &mut on_item);
        }

        let attested = write_groups
            .iter()
            .map(|write_group| write_group.durable_end)
            .fold(durable_end, Lsn::max);
        unverified.iter().filter(|entry| entry.header.next_lsn() <= attested).for_each(visit);
        Ok(write_groups)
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

/// The location of a lane's files, and the identity that the files are expected to have.
pub struct LaneFiles<'a> {
    pub directory: &'a Path,
    pub lane: LaneId,
    pub identity: Identity,
    /// The blocks that a replay of the directory's redo journals would write.
    pub replayed: &'a Overlay,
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
    /// The lane's segments, oldest first.
    pub segments: Vec<Segment>,
    pub partitions: BTreeMap<PartitionId, Usage>,
    /// Records of the metadata's Raft group. Only lane 0 has them.
    pub consensus: BTreeMap<Lsn, Vec<u8>>,
    /// The highest epoch in the segment headers.
    pub accepted: Epoch,
    /// Highest epoch of an entry.
    pub last_epoch: Epoch,
    /// The end of the log.
    pub position: Position,
    /// The latest append time of an entry, in ms since the Unix epoch.
    pub append_time: i64,
    pub log_starts: BTreeMap<PartitionId, Offset>,
    /// The offset after each partition's last batch.
    pub ends: BTreeMap<PartitionId, Offset>,
    /// In the segments still to be read, entries from this LSN on are truncated.
    superseded_from: Lsn,
    /// Every entry below this LSN was durable.
    durable_end: Lsn,
    /// First LSN of the segments read so far.
    first_lsn: Option<Lsn>,
}

impl Lane {
    /// Reads a lane's files. `metadata` determines which partitions are deleted.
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
                segment.valid = Some(ValidSegment {
                    header,
                    void_from: lane.superseded_from,
                    durable_end: lane.durable_end,
                });
                segment.replayed = files.replayed.get(&segment.path).cloned().unwrap_or_default();
                let scanned = lane.scan(&mut segment, &header, metadata);
                segment.condition =
                    scanned.unwrap_or_else(|error| Condition::Damaged(error.to_string()));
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

    fn scan(
        &mut self,
        segment: &mut Segment,
        header: &SegmentHeader,
        metadata: &State,
    ) -> io::Result<Condition> {
        let mut batches = Vec::new();
        let mut write_groups = segment.scan(header, self.durable_end, |entry| {
            let StoredEntry { header, body, .. } = entry;
            if header.next_lsn() > self.superseded_from {
                return;
            }
            if !header.is_local() {
                let end = Position { epoch: header.epoch, end: header.next_lsn() };
                self.position = self.position.max(end);
                self.append_time = self.append_time.max(header.append_time);
            }
            match header.kind {
                EntryKind::Batch => {
                    let records = BatchHeader::decode(body).map_or(0, |batch| batch.record_count);
                    batches.push((*header, records));
                }
                _ => self.on_state_entry(header, body),
            }
        })?;
        write_groups.retain(|write_group| write_group.first_lsn < self.superseded_from);

        for (batch, records) in batches {
            let start = self.log_starts.get(&batch.partition).copied().unwrap_or_default();
            let (usage, bytes) =
                (self.partitions.entry(batch.partition).or_default(), batch.entry_bytes() as u64);
            let end = self.ends.entry(batch.partition).or_default();
            *end = batch.next_offset().max(*end);
            let arriving = metadata.moves().started_for(batch.partition);
            let is_copy = metadata.is_former_lane(batch.partition, batch.lane)
                || arriving.is_some_and(|it| it.route.target == batch.lane);
            if batch.next_offset() <= start || metadata.is_purged(batch.partition) || is_copy {
                usage.dead_bytes += bytes;
            } else {
                usage.records += u64::from(records).min(batch.next_offset().0 - start.0);
                usage.live_bytes += bytes;
                segment.live_bytes += bytes;
            }
        }
        Ok(self.check(header, &write_groups))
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

    /// Checks that a segment's write groups are intact and contiguous, and that they end where the next segment begins.
    fn check(&mut self, header: &SegmentHeader, write_groups: &[ScannedWriteGroup]) -> Condition {
        let attested = write_groups
            .iter()
            .map(|write_group| write_group.durable_end)
            .fold(header.durable_end, Lsn::max);
        self.durable_end = self.durable_end.max(attested).min(self.superseded_from);
        let epochs = write_groups.iter().map(|write_group| Epoch(write_group.epoch_last));
        self.last_epoch = epochs.fold(self.last_epoch, Epoch::max);
        let Some(first) = write_groups.first() else {
            // This segment is empty. If it was the first one after a startup, its header records where it begins, and
            // that position shows whether entries are missing. Otherwise, any loss is detected when the preceding
            // segment is checked.
            let begin = header
                .supersedes
                .filter(|begin| *begin < self.first_lsn.unwrap_or(self.durable_end));
            self.first_lsn = begin.or(self.first_lsn);
            return begin.map_or(Condition::Intact, |_| Condition::lost(LossKind::Outdated));
        };
        let end = self.first_lsn.replace(first.first_lsn).unwrap_or(self.durable_end);
        let is_followed_by_loss =
            self.segments.last().is_some_and(|next| next.is_damaged() && next.live_bytes == 0);
        let (mut position, mut lsn, mut is_whole) = (WRITE_GROUPS_START, first.first_lsn, true);
        for write_group in write_groups {
            is_whole = write_group.position == position
                && (write_group.is_whole() || write_group.whole_end >= self.superseded_from);
            if !is_whole {
                // The redo journal makes a write group's first entries durable before the rest.
                if write_group.position == position {
                    lsn = lsn.max(write_group.whole_end);
                }
                break;
            }
            (position, lsn) = (write_group.end_position, write_group.end_lsn);
        }
        if is_whole && (lsn >= end || is_followed_by_loss) {
            Condition::Intact
        } else if lsn >= self.durable_end {
            Condition::Torn(position)
        } else if is_whole {
            Condition::Damaged(format!(
                "the entries from LSN {lsn} on are missing: this file or the next is an old copy, or is truncated"
            ))
        } else {
            Condition::Damaged(format!(
                "the write group at byte {position}, LSN {lsn}, is corrupt or missing"
            ))
        }
    }
}

/// Lists the files in sequence order, including missing ones. Files that are part of the log come with their header.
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

/// Lists the files of a replica that has moved out of this directory.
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
    let mut blocks = [0; WRITE_GROUPS_START as usize];
    file.read_exact_at(&mut blocks, 0).ok()?;
    SegmentHeader::decode_blocks(&blocks).ok()
}

#[cfg(test)]
mod tests {
    use corelog_log::format::write_group_header::{WRITE_GROUP_HEADER_BYTES, WriteGroupHeader};
    use corelog_protocol::checksum::crc32c;
    use corelog_protocol::entry::GAP_BODY;
    use corelog_protocol::ids::{ClusterId, Incarnation};

    use super::*;

    #[test]
    fn old_value_in_a_torn_write_group_is_not_reported_as_an_entry() {
        let header = SegmentHeader {
            lane: LaneId(1),
            cluster: ClusterId(1),
            incarnation: Incarnation(1),
            sequence: 0,
            nonce: 77,
            supersedes: None,
            is_from_snapshot: false,
            durable_end: Lsn(0),
            epoch: Epoch(1),
            unreplaced: None,
            file_bytes: 2 * WRITE_GROUPS_START,
            replaces_through: None,
            rewrites: 0,
        };
        let entry = |lsn: u64, epoch: u64| {
            let header = EntryHeader::gap(header.lane, Epoch(epoch), Lsn(lsn)..Lsn(lsn + 1));
            [&header.encode()[..], &GAP_BODY, &[0; 4]].concat()
        };
        let (first, second) = (entry(0, 1), entry(1, 1));
        let write_group = WriteGroupHeader {
            nonce: header.nonce,
            number: 0,
            position: WRITE_GROUPS_START,
            length: (WRITE_GROUP_HEADER_BYTES + first.len() + second.len()) as u32,
            entry_count: 2,
            lsn_count: 2,
            first_lsn: Lsn(0),
            durable_end: Lsn(0),
            entries_digest: crc32c(&[&first[4..8], &second[4..8]].concat()),
        };

        let epochs_with = |stored_second: &[u8], durable_end: u64| {
            let file = tempfile::NamedTempFile::new().unwrap();
            let bytes = [&write_group.encode()[..], &first, stored_second].concat();
            file.as_file().set_len(header.file_bytes).unwrap();
            file.as_file().write_all_at(&bytes, WRITE_GROUPS_START).unwrap();

            let segment = Segment::new(file.path().into(), header.file_bytes, Condition::Intact);
            let mut epochs = Vec::new();
            segment
                .scan(&header, Lsn(durable_end), |entry| epochs.push(entry.header.epoch.0))
                .unwrap();
            epochs
        };
        assert_eq!(epochs_with(&second, 0), [1, 1]);
        assert_eq!(epochs_with(&[], 2), [1], "a durable commit keeps its intact entries");
        assert_eq!(epochs_with(&[], 1), [1], "the redo journal made the first entry durable");
        for (stored_second, durable_end) in [(vec![], 0), (entry(1, 99), 0), (entry(1, 99), 2)] {
            assert_eq!(epochs_with(&stored_second, durable_end), [0_u64; 0]);
        }
    }
}
