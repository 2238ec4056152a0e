//! Flips the bits of a data directory one at a time, and recovers the log after each flip.
//!
//! The directory has sealed segments with footers, checkpoints, an active segment and a prepared one. Its lane was idle
//! at the end, so all entries are known to be durable, and recovery must not mistake a flip for a torn write.
//!
//! A survey recovers a log from a disk image and reads all of it. The survey after each flip is compared with that of
//! the intact directory:
//!
//! - Recovery must terminate, and must not serve a modified entry.
//! - Only the entry that contains the bit may be lost.
//! - The offsets of a lost batch must be reported as corrupt (`RangeCorrupt`).
//!
//! For example, a flip in the body of a batch costs that batch. A flip in a footer costs nothing, since recovery can
//! scan the segment instead. Errors name the violated invariant by its number, such as I4.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;

use corelog_base::io::disk::DiskPath;
use corelog_base::io::random::Random;
use corelog_log::{PartitionBounds, Retention};
use corelog_protocol::entry::{ENTRY_HEADER_BYTES, EntryHeader, EntryKind};
use corelog_protocol::ids::{Lsn, PartitionId};

use crate::disk::Image;
use crate::sweep::cow::CowImage;
use crate::sweep::life::Life;
use crate::sweep::rig::{Found, Seen, small_config};
use crate::sweep::survey::{Survey, Surveyor};
use crate::sweep::{Checked, workloads};

/// An entry and its byte range in its file.
#[derive(Clone, Debug)]
struct Located {
    bytes: Range<u64>,
    lsn: Lsn,
    is_local: bool,
    kind: EntryKind,
}

/// A directory whose bits are flipped, together with its intact contents.
pub struct Target {
    /// The intact files.
    image: Image,
    /// The same files as a copy-on-write image, which is cheap to clone for each flip.
    shared: CowImage,
    surveyor: Surveyor,
    /// The survey of the intact directory, which is the expected result.
    intact: Survey,
    /// The entries of each file, to tell which one a flip hits.
    entries: BTreeMap<DiskPath, Vec<Located>>,
}

/// The number of flips, in total and by outcome.
#[derive(Clone, Copy, Default, Debug)]
pub struct FlipCount {
    pub flips: u64,
    /// Nothing was missing and recovery found nothing wrong.
    pub harmless: u64,
    /// Nothing was missing, although recovery or a read noticed the damage.
    pub rebuilt: u64,
    /// Flips after which the affected entry was reported as corrupt, and every other entry was present.
    pub marked: u64,
}

impl FlipCount {
    pub fn add(&mut self, other: &Self) {
        self.flips += other.flips;
        self.harmless += other.harmless;
        self.rebuilt += other.rebuilt;
        self.marked += other.marked;
    }
}

impl fmt::Display for FlipCount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { flips, harmless, rebuilt, marked } = self;
        write!(f, "{flips} bits: {harmless} harmless, {rebuilt} gone round, {marked} marked")
    }
}

impl Target {
    /// Runs a log to fill a directory: several segments, large and small batches, entries that recovery replays to the
    /// shard, and a tail of small write groups.
    pub fn build(seed: u64) -> Checked<Self> {
        let target = Self::of_life(Self::fill_segments(seed)?, seed)?;
        target.demand_variety()?;
        Ok(target)
    }

    /// Like [`Self::build`], but the directory is that of a crashed broker, with two lanes whose newest entries are only in
    /// the redo journal.
    pub fn build_with_journal(seed: u64) -> Checked<Self> {
        Self::of_life(workloads::crashed_with_journal(seed)?, seed)
    }

    fn fill_segments(seed: u64) -> Checked<Life> {
        let partitions: Vec<_> =
            [21, 22, 23].map(|id| (PartitionId(id), Retention::default())).to_vec();
        let ids: Vec<PartitionId> = partitions.iter().map(|(id, _)| *id).collect();
        let mut life = Life::begin(small_config(), partitions, seed).recovered()?;
        let mut random = Random::new(seed);

        // The disk makes a random amount of progress between appends, so that the write groups differ in size.
        while life.rig.reported.rolls < 4 {
            let id = ids[random.below(3) as usize];
            let bytes = [60, 900, 5_000, 9_000][random.below(4) as usize];
            let records = 1 + random.below(3) as u32;
            life.append_patiently(id, records, bytes / records as usize)?;
            if random.chance(1, 5) {
                let _ = life.append_state(id, 50);
            }
            life.go_on(random.below(4) as usize);
        }

        for number in 0..8 {
            life.append_patiently(ids[number % 3], 2, 100)?;
            life.go_on(number % 3);
        }
        let _ = life.append_state(ids[0], 50);

        // An idle log appends a padding write group, which records that the last entries are durable.
        life.idle()?;
        Ok(life)
    }

    fn of_life(life: Life, seed: u64) -> Checked<Self> {
        let image = life.rig.disk.settled();
        let trial = life.end("flips");

        // The intact survey is the reference for all flips, so it is itself checked against the appended records.
        let shared = CowImage::from(image.clone());
        let (intact, _) = trial.surveyor.look(&shared, seed)?;
        trial.expected.check(&intact, trial.steps.len())?;

        let entries = image.files.iter().map(|(path, bytes)| (path.clone(), locate(bytes)));
        let entries: BTreeMap<_, _> = entries.collect();
        let surveyor = trial.surveyor;
        Ok(Self { image, shared, surveyor, intact, entries })
    }

    /// Fails if the directory lacks a kind of content, which the sweep would then leave untested.
    fn demand_variety(&self) -> Checked<()> {
        let located = || self.entries.values().flatten();
        let holds = |kind| located().filter(|located| located.kind == kind).count();
        let segments = self.entries.values().filter(|located| !located.is_empty()).count();
        let requirements = [
            ("several segments", segments >= 4),
            ("a prepared segment", segments < self.entries.len()),
            ("batches", holds(EntryKind::Batch) >= 20),
            ("checkpoints", holds(EntryKind::Checkpoint) >= 3),
            ("padding", holds(EntryKind::Padding) >= 1),
            ("all entries", located().count() >= self.intact.entries().len()),
        ];
        match requirements.iter().find(|(_, is_met)| !is_met) {
            Some((what, _)) => Err(format!("the directory to flip lacks {what}")),
            None => Ok(()),
        }
    }

    pub fn files(&self) -> usize {
        self.image.files.len()
    }

    pub fn bits(&self) -> u64 {
        self.image.bytes() as u64 * 8
    }

    /// Flips bits one at a time, and checks the log after each flip.
    ///
    /// Most bytes are zeros or in the middle of a body, and these all behave alike. In those regions only every
    /// `stride`-th bit is chosen, and elsewhere every bit. The chosen bits are divided among `parts` callers, and this
    /// call flips the share of `part`.
    pub fn flip(&self, stride: u64, part: u64, parts: u64) -> Checked<FlipCount> {
        let mut count = FlipCount::default();
        let mut number = 0;
        for (path, bytes) in &self.image.files {
            let located = &self.entries[path];
            let inside = |at: u64| located.iter().find(|located| located.bytes.contains(&at));
            for (index, word) in bytes.chunks(4).enumerate() {
                let at = index as u64 * 4;
                let entry = inside(at);
                let in_body = entry.is_some_and(|entry| {
                    at >= entry.bytes.start + ENTRY_HEADER_BYTES as u64 + 8
                        && at + 16 < entry.bytes.end
                });
                let is_sampled = in_body || word.iter().all(|byte| *byte == 0);

                for bit in at * 8..(at + word.len() as u64) * 8 {
                    if is_sampled && !bit.is_multiple_of(stride) {
                        continue;
                    }
                    number += 1;
                    if number % parts == part {
                        let name = || format!("bit {} of byte {} of {path:?}", bit % 8, bit / 8);
                        let flip = || self.flip_one(path, bit, entry, &mut count);
                        crate::sweep::guarded(&name, flip)?;
                    }
                }
            }
        }
        Ok(count)
    }

    /// Checks the log with one flipped bit. `entry` is the entry that contains the bit, if any.
    fn flip_one(
        &self,
        path: &DiskPath,
        bit: u64,
        entry: Option<&Located>,
        count: &mut FlipCount,
    ) -> Checked<()> {
        let mut image = self.shared.clone();
        image.flip_bit(path, bit);
        let (survey, rig) = self.surveyor.look(&image, bit)?;

        // A local entry has no LSN of its own, so a flip in it does not justify any loss.
        let lost = self.lost(&survey, entry.is_some())?;
        let allowed = entry.filter(|entry| !entry.is_local).map(|entry| entry.lsn);
        if let Some(lsn) = lost.iter().find(|lsn| Some(**lsn) != allowed) {
            let lost = lost.len();
            return Err(format!("LSN {lsn} is lost ({lost} in all), the bit is in {entry:?}"));
        }

        let epoch_before = self.intact.report.epoch;
        if survey.report.epoch < epoch_before {
            let epoch = survey.report.epoch;
            return Err(format!("I7: epoch {epoch}, {epoch_before} without the flip"));
        }

        count.flips += 1;
        let counters = rig.log.counters();
        let clean = survey.report == self.intact.report && counters.corrupt_entries == 0;
        match (lost.is_empty(), clean) {
            (true, true) => count.harmless += 1,
            (true, false) => count.rebuilt += 1,
            (false, _) => count.marked += 1,
        }
        Ok(())
    }

    /// Returns the LSNs that the intact survey has and this one lacks. Any other difference is an error.
    ///
    /// `may_skip` is set if the flip may have destroyed the only record of an entry's partition and offsets. Recovery
    /// then lets partitions skip offsets, and marks these as corrupt, so that no offset is used twice.
    fn lost(&self, survey: &Survey, may_skip: bool) -> Checked<Vec<Lsn>> {
        let mut lost = Vec::new();
        for ((id, intact_bounds, intact), (_, bounds, found)) in
            self.intact.partitions.iter().zip(&survey.partitions)
        {
            if bounds != intact_bounds && !(may_skip && skips(*intact_bounds, *bounds)) {
                return Err(format!("I4: {id:?}: {bounds:?} instead of {intact_bounds:?}"));
            }

            // Each intact batch must either be served unchanged, or fall entirely within a range that is reported as
            // corrupt.
            let mut intact = intact.iter().filter_map(Found::entry).peekable();
            for found in found {
                match found {
                    Found::Entry(seen) => {
                        let expected = intact.next();
                        if expected != Some(seen) {
                            return Err(format!("I10: {}", differs(expected, seen)));
                        }
                    }
                    Found::Corrupt(from, to) => {
                        while let Some(seen) = intact.next_if(|seen| seen.base_offset < *to) {
                            let end = seen.base_offset.advance(u64::from(seen.record_count));
                            if seen.base_offset < *from || end > *to {
                                return Err(format!("I5: {id:?}: {from}..{to} cuts a batch"));
                            }
                            lost.push(seen.lsn);
                        }
                    }
                }
            }
            if let Some(seen) = intact.next() {
                return Err(format!("I1: {id:?} ends before offset {}", seen.base_offset));
            }
        }

        // Entries that recovery replays to the shard have no offsets, so they are compared as a set.
        for seen in &survey.replayed {
            if !self.intact.replayed.contains(seen) {
                return Err(format!("I10: replayed LSN {} is not what was given", seen.lsn));
            }
        }
        let missing = self.intact.replayed.iter().filter(|seen| !survey.replayed.contains(seen));
        lost.extend(missing.map(|seen| seen.lsn));
        Ok(lost)
    }
}

/// Whether recovery has kept the partition's log start offset and skipped offsets at its end.
fn skips(intact: Option<PartitionBounds>, found: Option<PartitionBounds>) -> bool {
    match (intact, found) {
        (Some(intact), Some(found)) => {
            intact.log_start == found.log_start && intact.next_offset < found.next_offset
        }
        _ => false,
    }
}

fn differs(expected: Option<&Seen>, seen: &Seen) -> String {
    let lsn = expected.map(|seen| seen.lsn);
    format!("LSN {} at offset {} where {lsn:?} was", seen.lsn, seen.base_offset)
}

/// Finds the intact entries of a file without using the log's own scanner, by trying every 4-byte-aligned position.
fn locate(bytes: &[u8]) -> Vec<Located> {
    let mut located = Vec::new();
    let mut at = 0;
    while at < bytes.len() {
        let header = EntryHeader::decode(&bytes[at..]).ok();
        let entry = header.filter(|header| {
            let body = at + ENTRY_HEADER_BYTES..at + ENTRY_HEADER_BYTES + header.body_len as usize;
            bytes.get(body).is_some_and(|body| header.check_body(body).is_ok())
        });
        match entry {
            Some(header) => {
                let end = at + header.entry_bytes();
                let lsn = header.lsn;
                let kind = header.kind;
                let is_local = header.is_local();
                located.push(Located { bytes: at as u64..end as u64, lsn, kind, is_local });
                at = end;
            }
            None => at += 4,
        }
    }
    located
}
