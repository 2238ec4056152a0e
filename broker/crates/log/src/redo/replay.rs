//! Replays the redo journals of a data directory: copies their fragments into the segments, and removes the journals.
//!
//! ```text
//! read the manifests ─ read each journal ─ patch and fsync the segments ─ fsync the manifests ─ remove the journals
//! ```
//! The replay runs before any log is recovered, and may crash at any point and run again. It does not decide which entries
//! survive: a damaged fragment leaves a write group header without some of its entries, which recovery then treats as a
//! torn write or as corruption. If a journal is missing or incomplete, the manifests keep saying that it is needed, and
//! recovery reports a lost file.
//!
//! After a process was killed, what the replay reads may exist only in the device's cache. So each file is fsynced before
//! anything relies on it, even if the replay has not changed that file.

use std::collections::{BTreeMap, BTreeSet};

use corelog_base::io::disk::{DirectoryId, DiskError, DiskPath, FileId};
use corelog_base::limits::{BLOCK_BYTES, JOURNAL_BYTES_MAX};
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::ids::{Incarnation, LaneId};

use super::patch::{Fragment, OnDamage, patch_segment};
use super::ring::write_bytes_max;
use crate::format::journal::{Table, TableHeader};
use crate::format::manifest::Manifest;
use crate::format::name;
use crate::step::Disk;
use crate::store::manifest::READ_ATTEMPTS;
use crate::store::part_reader::{SCAN_BYTES, read_part};

type Result<T, E = DiskError> = std::result::Result<T, E>;

#[derive(Clone, Copy, Debug)]
pub struct ReplayConfig {
    pub directory: DirectoryId,
    pub incarnation: Incarnation,
    /// Whether to give up the unreadable parts of a journal even if a single-replica lane needs them.
    pub accepts_lost_files: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct ReplayReport {
    pub journals: u64,
    /// Write groups that were missing or incomplete in their segments.
    pub write_groups_restored: u64,
}

/// Why a replay has failed. The journals are kept for the next attempt.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ReplayError {
    #[error("a disk request has failed ({0:?}): check the disk, and start again")]
    Disk(DiskError),
    /// A single-replica lane needs this file to get its newest entries back.
    #[error(
        "{} is missing, unreadable or an old copy, and lane {lane} has no other replica: put the file back and start again, or \
         start once with --accept-loss to give up the records",
        path.relative
    )]
    Unreadable { lane: LaneId, path: DiskPath },
}

impl From<DiskError> for ReplayError {
    fn from(error: DiskError) -> Self {
        Self::Disk(error)
    }
}

/// Replays and removes all journals in a data directory.
pub async fn replay(disk: &Disk, config: ReplayConfig) -> Result<ReplayReport, ReplayError> {
    let folder = name::journals(config.directory);
    let mut files = disk.list(folder.clone()).await?;
    files.retain(|file| name::is_journal(config.directory, &file.name));
    if files.is_empty() {
        return Ok(ReplayReport::default());
    }

    let manifests = read_manifests(disk, config).await?;
    let mut replay =
        Replay { config, manifests, restored: BTreeSet::new(), write_groups_restored: 0 };
    let mut unidentified = None;
    for file in &files {
        let read = async |file, bytes| replay.read_journal(disk, file, bytes).await;
        let path = folder.join(&file.name);
        let journal = with_file(disk, path.clone(), read).await?;
        replay.apply(disk, &journal, &path).await?;
        if journal.tables.is_empty() && !journal.bad_blocks.is_empty() {
            unidentified = Some(path);
        }
    }

    // A journal with no readable table has no known id, so any lane that is not restored yet may depend on it.
    let mut waiting = replay.manifests.iter().filter(|(lane, _)| !replay.restored.contains(lane));
    if let Some(path) = unidentified.filter(|_| !config.accepts_lost_files)
        && let Some((&lane, _)) =
            waiting.find(|(_, it)| it.journal.is_needed && it.journal.is_single_replica)
    {
        return Err(ReplayError::Unreadable { lane, path });
    }

    replay.store_manifests(disk).await?;
    for file in &files {
        disk.remove(folder.join(&file.name)).await?;
    }
    disk.sync_folder(folder).await?;
    let write_groups_restored = replay.write_groups_restored;
    Ok(ReplayReport { journals: files.len() as u64, write_groups_restored })
}

struct Replay {
    config: ReplayConfig,
    /// The intact manifests of the directory's lanes.
    manifests: BTreeMap<LaneId, Manifest>,
    /// The lanes that needed a journal, and whose segments now have everything from it.
    restored: BTreeSet<LaneId>,
    write_groups_restored: u64,
}

/// The damage that a replay has found in one lane's segments.
#[derive(Default)]
struct LaneDamage {
    may_hide_entries: bool,
    /// A segment that is missing or cannot be read.
    unreadable: Option<DiskPath>,
    /// A segment that lacks earlier write groups. If the replay goes on, recovery treats those as corrupt.
    outdated: Option<DiskPath>,
}

/// The contents of a journal's file.
#[derive(Default)]
struct JournalContents {
    bytes: Vec<u8>,
    /// The tables of the writes that the replay needs, by position.
    tables: BTreeMap<u64, Table>,
    /// Offsets of the blocks that the device could not read.
    bad_blocks: Vec<u64>,
    /// Position of the oldest write that still has a table in the file.
    first_position: u64,
}

impl Replay {
    async fn read_journal(
        &self,
        disk: &Disk,
        file: FileId,
        file_bytes: u64,
    ) -> Result<JournalContents> {
        disk.fsync(file).await?;

        let mut journal = JournalContents::default();
        let mut found = Vec::new();
        let end = file_bytes.min(JOURNAL_BYTES_MAX) / BLOCK_BYTES as u64 * BLOCK_BYTES as u64;
        for position in (0..end).step_by(SCAN_BYTES as usize) {
            let part = read_part(disk, file, position, SCAN_BYTES.min(end - position)).await;
            journal.bytes.extend(part.bytes);
            journal.bad_blocks.extend(part.bad_blocks);
        }
        for offset in (0..journal.bytes.len()).step_by(BLOCK_BYTES) {
            let first = Table::decode_first(&journal.bytes[offset..]);
            found.extend(first.filter(|table| table.header.offset() == offset));
            let end = offset + BLOCK_BYTES;
            let second = Table::decode_second(&journal.bytes[..end]);
            let is_in_place =
                |table: &Table| table.header.offset() + table.header.bytes as usize == end;
            found.extend(second.filter(is_in_place));
        }

        // A record can imitate a table, but it cannot know the journal's id (I34). The manifests have that id. If they are
        // lost, it comes from the start of the file, which never holds a record.
        let is_named = |id: &u64| self.manifests.values().any(|it| it.journal.journal_id == *id);
        let ids = found.iter().map(|table| table.header.journal_id);
        let named = ids.filter(|id| *id != 0).find(is_named);
        let id = named.or_else(|| Some(Table::decode_first(&journal.bytes)?.header.journal_id));
        found.retain(|table| {
            Some(table.header.journal_id) == id || is_planted(Bug::JournalIdIgnored)
        });

        journal.tables.extend(found.into_iter().map(|table| (table.header.position, table)));
        journal.first_position = journal.tables.keys().next().copied().unwrap_or(0);
        let oldest = journal.last().map_or(0, |last| last.oldest);
        journal.tables = journal.tables.split_off(&oldest);
        Ok(journal)
    }

    /// Patches the segments of all lanes that have fragments in the journal.
    async fn apply(
        &mut self,
        disk: &Disk,
        journal: &JournalContents,
        path: &DiskPath,
    ) -> Result<(), ReplayError> {
        let Some(last) = journal.last() else { return Ok(()) };
        let is_readable = journal.is_readable(last);
        let is_complete = journal.is_complete(last) || is_planted(Bug::MissingJournalWriteIgnored);

        for (lane, fragments) in self.fragments_by_lane(journal, last) {
            let LaneDamage { may_hide_entries, unreadable, outdated } =
                self.patch_lane(disk, lane, &fragments, OnDamage::Skip).await?;
            let unreadable = unreadable.or((!is_readable).then(|| path.clone()));

            let manifest = self.manifests.get_mut(&lane);
            let Some(manifest) = manifest.filter(|it| it.journal.needs(last.journal_id)) else {
                continue;
            };
            let mark = manifest.journal;

            // The right file may come back, so keep the journal unless other replicas have the entries.
            let is_journal_intact = is_complete && mark.replay_from <= last.end();
            let is_restored = is_journal_intact && !may_hide_entries && unreadable.is_none();
            match unreadable.or(outdated) {
                Some(path) if mark.is_single_replica && !self.config.accepts_lost_files => {
                    return Err(ReplayError::Unreadable { lane, path });
                }
                _ if is_restored => _ = self.restored.insert(lane),
                _ => {}
            }

            // Save what the journal has of the damaged write groups. That destroys the evidence, so first make sure that
            // no later replay clears the lane's flag.
            if may_hide_entries && mark.is_single_replica {
                manifest.journal.journal_id = 0;
                store_manifest(disk, self.config, lane, Some(manifest)).await?;
                self.patch_lane(disk, lane, &fragments, OnDamage::Overwrite).await?;
            }
        }
        Ok(())
    }

    /// The fragments to apply to each lane. A lane that needs the journal is listed even if it has no fragments.
    fn fragments_by_lane<'a>(
        &self,
        journal: &'a JournalContents,
        last: TableHeader,
    ) -> BTreeMap<LaneId, Vec<Fragment<'a>>> {
        let needing = self.manifests.iter().filter(|(_, it)| it.journal.needs(last.journal_id));
        let mut lanes: BTreeMap<_, _> = needing.map(|(lane, _)| (*lane, Vec::new())).collect();

        // A lane whose manifest does not mention this journal gets its fragments too, because that manifest may be lost or
        // stale. They do no harm, because a fragment applies only to the segment with its nonce.
        for fragment in journal.fragments(last) {
            let is_excluded = self.manifests.get(&fragment.row.lane).is_some_and(|it| {
                it.journal.journal_id == last.journal_id
                    && fragment.position < it.journal.replay_from
            });
            if !is_excluded {
                lanes.entry(fragment.row.lane).or_default().push(fragment);
            }
        }
        lanes
    }

    async fn patch_lane(
        &mut self,
        disk: &Disk,
        lane: LaneId,
        fragments: &[Fragment<'_>],
        on_damage: OnDamage,
    ) -> Result<LaneDamage> {
        let newest_sequence = self.manifests.get(&lane).and_then(Manifest::newest_sequence);
        let mut damage = LaneDamage::default();
        for fragments in fragments.chunk_by(|one, next| one.row.sequence == next.row.sequence) {
            let sequence = fragments[0].row.sequence;
            let path = name::segment(self.config.directory, lane, sequence);
            let patch =
                async |file, bytes| patch_segment(disk, file, bytes, fragments, on_damage).await;
            match with_file(disk, path.clone(), patch).await {
                // The cleaner may have removed an older segment, but never the newest one.
                Ok(None) | Err(DiskError::Missing) if Some(sequence) < newest_sequence => {}
                Ok(None) | Err(DiskError::Missing) => damage.unreadable = Some(path),
                Ok(Some(patched)) => {
                    self.write_groups_restored += patched.write_groups;
                    damage.may_hide_entries |= patched.may_hide_entries;
                    if patched.has_read_error {
                        damage.unreadable = Some(path);
                    } else if patched.is_outdated {
                        damage.outdated = Some(path);
                    }
                }
                Err(error) => return Err(error),
            }
        }
        Ok(damage)
    }

    /// Records in the manifests that the restored lanes no longer need their journals.
    async fn store_manifests(&mut self, disk: &Disk) -> Result<()> {
        for (lane, manifest) in &mut self.manifests {
            let is_restored = self.restored.contains(lane);
            manifest.journal.is_needed &= !is_restored;
            store_manifest(disk, self.config, *lane, is_restored.then_some(manifest)).await?;
        }
        Ok(())
    }
}

impl JournalContents {
    /// The newest write. It may be torn, but all writes before it were durable.
    fn last(&self) -> Option<TableHeader> {
        self.tables.last_key_value().map(|(_, table)| table.header)
    }

    /// Whether the file has its full size, and a table for every write that the replay needs.
    fn is_complete(&self, last: TableHeader) -> bool {
        let mut next = last.oldest;
        for table in self.tables.values() {
            if table.header.position != next {
                return false;
            }
            next = table.header.end();
        }

        // The newest write is followed in the file by the oldest ones. A torn write hides only a few of those, so a larger
        // gap is damage, and may have held newer writes.
        let gap_bytes =
            self.first_position.saturating_add(last.ring_bytes).saturating_sub(last.end());
        self.bytes.len() as u64 == last.ring_bytes
            && gap_bytes <= 2 * write_bytes_max(last.ring_bytes)
    }

    /// Whether the device could read the needed writes, and the block in which another write would begin.
    fn is_readable(&self, last: TableHeader) -> bool {
        // The first position from the oldest one on that has this offset in the file.
        let position_of = |offset: u64| {
            last.oldest
                + (offset + last.ring_bytes - last.oldest % last.ring_bytes) % last.ring_bytes
        };
        self.bad_blocks.iter().all(|offset| position_of(*offset) > last.end())
    }

    /// The fragments of the needed writes, oldest first.
    fn fragments(&self, last: TableHeader) -> impl Iterator<Item = Fragment<'_>> {
        self.tables.values().flat_map(move |table| {
            let position = table.header.position;
            table.fragments().filter_map(move |(row, offset)| {
                let bytes = self
                    .bytes
                    .get(table.header.offset() + offset..)?
                    .get(..row.fragment_bytes())?;
                Some(Fragment { row, bytes, position, was_durable: position < last.position })
            })
        })
    }
}

async fn read_manifests(disk: &Disk, config: ReplayConfig) -> Result<BTreeMap<LaneId, Manifest>> {
    let mut manifests = BTreeMap::new();
    let files = disk.list(name::manifests(config.directory)).await?;
    let files = files.iter().filter(|file| file.bytes >= BLOCK_BYTES as u64);
    for lane in files.filter_map(|file| name::lane_of_manifest(&file.name)) {
        let read =
            async |file, _| Ok(disk.read(file, 0, BLOCK_BYTES as u64, READ_ATTEMPTS).await.ok());
        let block = with_file(disk, name::manifest(config.directory, lane), read).await?;
        let manifest = block.and_then(|block| Manifest::decode(lane, config.incarnation, &block));
        manifests.extend(manifest.map(|manifest| (lane, manifest)));
    }
    Ok(manifests)
}

/// Fsyncs a lane's manifest, after overwriting it if it has `changed`.
async fn store_manifest(
    disk: &Disk,
    config: ReplayConfig,
    lane: LaneId,
    changed: Option<&Manifest>,
) -> Result<()> {
    let store = async |file, _| {
        if let Some(manifest) = changed {
            let mut block = vec![0; BLOCK_BYTES];
            manifest.encode(lane, config.incarnation, &mut block);
            disk.write(file, 0, block).await?;
        }
        disk.fsync(file).await
    };
    with_file(disk, name::manifest(config.directory, lane), store).await
}

/// Opens a file, passes it to `work` with its size, and closes it even if `work` fails.
async fn with_file<T>(
    disk: &Disk,
    path: DiskPath,
    work: impl AsyncFnOnce(FileId, u64) -> Result<T>,
) -> Result<T> {
    let (file, bytes) = disk.open(path).await?;
    let result = work(file, bytes).await;
    disk.close(file).await;
    result
}
