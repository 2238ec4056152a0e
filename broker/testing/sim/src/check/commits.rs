//! I1, I2, I4 and I6 for a lane's log: a committed entry is on a quorum of disks, and stays there. A broker copies the
//! lane before it becomes a replica, so a minority may be lost at any time.
//!
//! An acknowledgment, an entry served to a consumer, and a leader's message to its followers each claim that an LSN and
//! everything below it is committed. At that moment, a quorum of disks must hold the same entry at each of these LSNs.
//! The batches among them have contiguous offsets, and each producer sequence appears only once.

use std::collections::{BTreeMap, BTreeSet};

use corelog_controller::{LaneReplica, State};
use corelog_protocol::entry::{EntryHeader, EntryKind};
use corelog_protocol::ids::ProducerId;

use super::bucket::BucketCheck;
use super::corrupt::CorruptEntries;
use super::disks::{Disks, Id, Known, Sequence, end_of};
use super::expired::Expired;
use super::moves::MoveCheck;
use crate::trace::{Checked, Violation};

#[derive(Clone, Copy, Debug)]
struct Committed {
    id: Id,
    /// The lane's highest epoch when the entry was seen to be committed. Later leaders must have the entry.
    by: u64,
}

/// A new replica must be missing fewer than this many of the lane's latest entries.
const LACKING_MAX: usize = 8;

#[derive(Debug, Default)]
struct Lane {
    log: Vec<Committed>,
    epoch_max: u64,
    /// Latest version of the metadata, and whether the lane's replicas were being reassigned in it.
    version: u64,
    is_changing: bool,
    /// Quorum of the lane's replicas in that version.
    quorum: Option<usize>,
    /// During a reassignment: the first epoch of the new replicas, and the quorum of the previous ones.
    previous: Option<(u64, usize)>,
    /// The broker that has the only replica that counts. Learners may have entries that it lost and never committed.
    sole: Option<usize>,
}

impl Lane {
    /// Number of disks that must have a committed entry from this epoch. The previous replicas may still commit their
    /// own entries.
    fn quorum_for(&self, epoch: u64) -> Option<usize> {
        match self.previous {
            Some((switched_in, previous)) if epoch < switched_in => self.quorum.min(Some(previous)),
            _ => self.quorum,
        }
    }
}

#[derive(Debug)]
pub struct Commits {
    /// The quorum for a lane that has not appeared in any view.
    quorum: usize,
    lanes: BTreeMap<u32, Lane>,
    /// The next offset of each partition, by lane and partition.
    offsets: BTreeMap<(u32, u32), u64>,
    sequences: BTreeMap<Sequence, (u32, u64)>,
    /// The producers whose sequences may appear twice, and how often that has happened.
    may_repeat: BTreeSet<u64>,
    pub repeated: u64,
    /// Whether a medium has lost entries. Partitions then resume after any offsets that those entries may have had.
    is_damaged: bool,
    pub expired: Expired,
    pub bucket: BucketCheck,
    /// `None` in a run without moves, because this checker remembers every record.
    pub moves: Option<MoveCheck>,
    pub looked: u64,
    pub sequences_looked: u64,
    pub replicas_looked: u64,
}

impl Commits {
    pub fn new(quorum: usize) -> Self {
        Self {
            quorum,
            lanes: BTreeMap::new(),
            offsets: BTreeMap::new(),
            sequences: BTreeMap::new(),
            may_repeat: BTreeSet::new(),
            repeated: 0,
            is_damaged: false,
            expired: Expired::default(),
            bucket: BucketCheck::default(),
            moves: None,
            looked: 0,
            sequences_looked: 0,
            replicas_looked: 0,
        }
    }

    pub fn allow_repetition(&mut self, producer: ProducerId) {
        self.may_repeat.insert(producer.0);
    }

    pub fn see_epoch(&mut self, lane: u32, epoch: u64) {
        let lane = self.lanes.entry(lane).or_default();
        lane.epoch_max = lane.epoch_max.max(epoch);
    }

    /// I14: a lane's new replica must already have copied its entries, except expired ones.
    pub fn on_view(&mut self, state: &State, disks: &Disks) -> Checked {
        if let Some(moves) = &mut self.moves
            && !disks.is_damaged
            && state.version() > self.expired.state().version()
        {
            moves.on_view(self.expired.state(), state)?;
        }
        self.expired.on_view(state);
        for record in state.lanes() {
            let lane = self.lanes.entry(record.id.0).or_default();
            if state.version() <= lane.version {
                continue;
            }
            lane.version = state.version();
            lane.quorum = Some(record.replicas.len() / 2 + 1);
            let previous =
                record.previous_replicas.as_ref().map(|set| (record.epoch.0, set.len() / 2 + 1));
            lane.previous = previous.map(|new| lane.previous.unwrap_or(new));
            let is_sole = record.replicas.len() == 1 && previous.is_none();
            lane.sole = is_sole.then(|| record.preferred_leader().0 as usize - 1);
            let was_changing =
                std::mem::replace(&mut lane.is_changing, record.previous_replicas.is_some());
            let Some(before) = record.previous_replicas.as_deref().filter(|_| !was_changing) else {
                continue;
            };
            let last = lane.log.iter().enumerate().rev().take(LACKING_MAX);
            let is_new = |new: &&LaneReplica| before.iter().all(|old| old.broker != new.broker);
            for new in record.replicas.iter().filter(is_new) {
                let broker = new.broker.0 as usize - 1;
                let has = |(lsn, entry): (usize, &Committed)| {
                    disks.at(broker, record.id.0, lsn as u64) == Some(entry.id)
                };
                let may_be_gone = |(lsn, entry): (usize, &Committed)| {
                    let known = disks.known(record.id.0, entry.id.epoch, lsn as u64);
                    known.is_some_and(|known| self.expired.may_be_gone(&known.header))
                };
                self.replicas_looked += 1;
                if !last.clone().any(has) && !last.clone().all(may_be_gone) {
                    let text = format!(
                        "broker {broker} gets lane {}, and has none of the last of {} entries",
                        record.id,
                        lane.log.len()
                    );
                    return Err(Violation::new("I14", text));
                }
            }
        }
        Ok(())
    }

    /// Checks a claim that everything below `end` is committed.
    pub fn claim(&mut self, lane: u32, end: u64, disks: &Disks, who: &str) -> Checked {
        let by = self.lanes.entry(lane).or_default().epoch_max;
        loop {
            let lsn = self.lanes.entry(lane).or_default().log.len() as u64;
            if lsn >= end {
                return Ok(());
            }
            let quorum = |id: Id| self.lanes[&lane].quorum_for(id.epoch).unwrap_or(self.quorum);
            let of_sole = self.lanes[&lane].sole.and_then(|broker| disks.at(broker, lane, lsn));
            match of_sole.map(|id| (id, 1)).or_else(|| disks.most_held(lane, lsn)) {
                Some((id, count)) if count >= quorum(id) => {
                    self.looked += 1;
                    self.lanes.entry(lane).or_default().log.push(Committed { id, by });
                    self.on_committed(lane, lsn, id, disks)?;
                }
                _ => {
                    let text = format!(
                        "{who}: lane {lane} is committed below {end}, and {lsn} is not on a quorum of disks: {:?}",
                        disks.holders(lane, lsn)
                    );
                    return Err(Violation::new("I2", text));
                }
            }
        }
    }

    /// Checks a claim that this entry is committed.
    pub fn demand(&mut self, lane: u32, lsn: u64, id: Id, disks: &Disks, who: &str) -> Checked {
        self.claim(lane, lsn + 1, disks, who)?;
        let committed = self.lanes.get(&lane).and_then(|lane| lane.log.get(lsn as usize));
        match committed {
            Some(committed) if committed.id == id => Ok(()),
            _ => {
                let text = format!(
                    "{who}: lane {lane} LSN {lsn} is committed as {committed:?}, not {id:?}"
                );
                Err(Violation::new("I1", text))
            }
        }
    }

    /// Whether this entry is known to be committed.
    pub fn has(&self, lane: u32, lsn: u64, id: Id) -> bool {
        let committed = self.lanes.get(&lane).and_then(|lane| lane.log.get(lsn as usize));
        committed.is_some_and(|committed| committed.id == id)
    }

    /// Checks that a later leader does not overwrite a committed entry.
    pub fn on_durable(
        &mut self,
        broker: usize,
        header: &EntryHeader,
        id: Id,
        disks: &Disks,
    ) -> Checked {
        self.see_epoch(header.lane.0, id.epoch);
        let lane = &self.lanes[&header.lane.0];
        match lane.log.get(header.lsn.0 as usize) {
            Some(committed) if committed.id != id && id.epoch > committed.by => {
                let text = format!(
                    "broker {broker} writes {header:?} over {:?}, which is committed",
                    disks.known(header.lane.0, committed.id.epoch, header.lsn.0)
                );
                Err(Violation::new("I1", text))
            }
            _ => Ok(()),
        }
    }

    fn on_committed(&mut self, lane: u32, lsn: u64, id: Id, disks: &Disks) -> Checked {
        let Some(known) = disks.known(lane, id.epoch, lsn) else { return Ok(()) };
        self.expired.on_committed(&known.header, &known.content);
        for &(partition, start) in &known.content.local_starts {
            let previous = self.expired.move_local_start(known.header.lane, partition, start);
            if previous < start && !self.is_damaged {
                self.bucket.on_evicted(
                    known.header.lane,
                    partition,
                    previous,
                    start,
                    &self.expired,
                )?;
            }
        }
        if known.header.kind == EntryKind::Batch {
            self.bucket.on_committed_batch(&known.header);
            let next = self.offsets.entry((lane, known.header.partition.0)).or_default();
            let base = known.header.base_offset.0;
            if base != *next && !(self.is_damaged && base > *next) {
                let text =
                    format!("the next offset is {next}, and {:?} is committed", known.header);
                return Err(Violation::new("I4", text));
            }
            *next = base + u64::from(known.header.offsets);
            if let Some(moves) = self.moves.as_mut().filter(|_| !disks.is_damaged) {
                moves.on_committed_batch(&known.header, &known.content, &self.expired)?;
            }
        }
        if let Some(sequence) = known.sequence {
            self.sequences_looked += 1;
            if let Some(other) = self.sequences.insert(sequence, (lane, lsn)) {
                if self.may_repeat.contains(&sequence.producer) {
                    self.repeated += 1;
                    return Ok(());
                }
                let text = format!("{sequence:?} is committed at {other:?} and at {lane}, {lsn}");
                return Err(Violation::new("I6", text));
            }
        }
        Ok(())
    }

    /// Called when a single broker's medium has lost all entries starting at these LSNs, so they are no longer
    /// committed.
    pub fn on_damage(&mut self, ends: &BTreeMap<u32, u64>, disks: &Disks) {
        self.is_damaged = true;
        self.sequences.retain(|_, (lane, lsn)| *lsn < end_of(ends, *lane));
        self.offsets.clear();
        for (lane, known) in &mut self.lanes {
            known.log.truncate(end_of(ends, *lane) as usize);
            for (lsn, committed) in known.log.iter().enumerate() {
                let entry = disks.known(*lane, committed.id.epoch, lsn as u64);
                if let Some(Known { header, .. }) = entry
                    && header.kind == EntryKind::Batch
                {
                    let end = header.base_offset.0 + u64::from(header.offsets);
                    self.offsets.insert((*lane, header.partition.0), end);
                }
            }
        }
    }

    /// The high watermark of each partition.
    pub fn offsets(&self) -> BTreeMap<u32, u64> {
        let mut highest = BTreeMap::new();
        for (&(_, partition), &end) in &self.offsets {
            let known = highest.entry(partition).or_default();
            *known = end.max(*known);
        }
        highest
    }

    /// Committed entries by lane.
    pub fn lanes(&self) -> impl Iterator<Item = (u32, impl Iterator<Item = Id> + '_)> {
        self.lanes.iter().map(|(lane, log)| (*lane, log.log.iter().map(|committed| committed.id)))
    }

    /// The first committed LSN that this broker's disk could hold but does not, if any.
    pub fn first_missing(
        &self,
        broker: usize,
        disks: &Disks,
        corrupt: &CorruptEntries,
    ) -> Option<(u32, u64)> {
        let lanes = self.lanes.iter();
        let mut missing = lanes.filter_map(|(lane, known)| {
            let lacks =
                |lsn: &usize| disks.at(broker, *lane, *lsn as u64) != Some(known.log[*lsn].id);
            // A replica can only be missing a tail, so scanning from the end is quick.
            let left = (0..known.log.len()).rev();
            let left = left.filter(|lsn| !corrupt.is_marked_lost(*lane, *lsn as u64));
            // Transactions write past the last entry that is known to be committed, so every cleaner may already have
            // removed that entry.
            let is_cleaned = |lsn: &usize| {
                let entry = disks.known(*lane, known.log[*lsn].id.epoch, *lsn as u64);
                disks.most_held(*lane, *lsn as u64).is_none()
                    && entry.is_some_and(|entry| self.expired.may_be_gone(&entry.header))
            };
            let first = left.take_while(lacks).filter(|lsn| !is_cleaned(lsn)).last()?;
            Some((*lane, first as u64))
        });
        missing.next()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use corelog_base::io::disk::DirectoryId;
    use corelog_protocol::ids::{Epoch, LaneId, Lsn, Offset, PartitionId};

    use super::*;
    use crate::check::Checks;
    use crate::check::history::PartitionRef;
    use crate::check::logs::compare;
    use crate::disk::{self, Image};

    fn entry(epoch: u64, lsn: u64) -> Vec<u8> {
        let body =
            [&crc32c::crc32c(&lsn.to_le_bytes()).to_be_bytes()[..], &lsn.to_le_bytes()].concat();
        let header = EntryHeader {
            kind: EntryKind::Batch,
            body_len: body.len() as u32,
            offsets: 1,
            partition: PartitionId(0),
            body_crc: u32::from_be_bytes(body[..4].try_into().unwrap()),
            lsn: Lsn(lsn),
            epoch: Epoch(epoch),
            base_offset: Offset(lsn),
            append_time: 0,
            lane: LaneId(1),
        };
        let mut commit = vec![0; 64];
        commit.extend_from_slice(&header.encode());
        commit.extend_from_slice(&body);
        commit.resize(commit.len().next_multiple_of(8), 0);
        commit
    }

    fn write(
        disks: &mut Disks,
        commits: &mut Commits,
        broker: usize,
        epoch: u64,
        lsn: u64,
    ) -> Checked {
        for (header, id) in
            disks.on_durable_write(broker, &[], &entry(epoch, lsn), &commits.expired)?
        {
            commits.on_durable(broker, &header, id, disks)?;
        }
        Ok(())
    }

    #[test]
    fn committed_entry_is_on_a_quorum_of_disks_and_never_overwritten() {
        let (mut disks, mut commits) = (Disks::new(3), Commits::new(2));
        write(&mut disks, &mut commits, 0, 1, 0).unwrap();
        assert!(commits.claim(1, 1, &disks, "a").is_err(), "one disk is no quorum");
        write(&mut disks, &mut commits, 1, 1, 0).unwrap();
        commits.claim(1, 1, &disks, "a").unwrap();
        write(&mut disks, &mut commits, 2, 1, 0).unwrap();
        assert!(write(&mut disks, &mut commits, 2, 2, 0).is_err(), "a later leader has it");
    }

    #[test]
    fn skipped_lsn_excuses_no_other_and_is_no_entry() {
        let (mut disks, mut commits) = (Disks::new(1), Commits::new(1));
        disks.allow_skipping(1, 0);
        assert!(commits.claim(1, 2, &disks, "a").is_err(), "LSN 1 is on no disk");
        let (header, _) = crate::check::entries::entries(&entry(1, 0)[64..]).next().unwrap();
        assert!(commits.demand(1, 0, disks.original_id(&header), &disks, "a").is_err());
    }

    #[test]
    fn superseded_leader_may_write_entries_that_never_commit() {
        let (mut disks, mut commits) = (Disks::new(3), Commits::new(2));
        for broker in 0..2 {
            write(&mut disks, &mut commits, broker, 2, 0).unwrap();
        }
        commits.claim(1, 1, &disks, "a").unwrap();
        write(&mut disks, &mut commits, 2, 1, 0).unwrap();
        let corrupt = CorruptEntries::default();
        assert_eq!(commits.first_missing(2, &disks, &corrupt), Some((1, 0)));
        assert_eq!(commits.first_missing(1, &disks, &corrupt), None);
    }

    #[test]
    fn unflushed_write_kept_by_a_power_cut_counts_as_the_last() {
        let mut disks = Disks::new(3);
        let epoch = |disks: &Disks, broker| disks.at(broker, 1, 16).map(|id| id.epoch);
        let (old, new) = (entry(3, 16), entry(4, 16));
        let mut both = old.clone();
        both.resize(4096, 0);
        both.extend_from_slice(&new);
        both.resize(8192, 0);
        disks.on_durable_write(0, &[], &old, &Expired::default()).unwrap();
        disks.on_durable_files(0, &Expired::default(), [&both[..]].into_iter()).unwrap();
        assert_eq!(epoch(&disks, 0), Some(4));
        // Entries that were durable before the power cut are not new, whatever their epoch.
        disks.on_durable_write(1, &[], &new, &Expired::default()).unwrap();
        disks.on_durable_write(1, &[], &old, &Expired::default()).unwrap();
        disks.on_durable_files(1, &Expired::default(), [&both[..]].into_iter()).unwrap();
        assert_eq!(epoch(&disks, 1), Some(3));
        disks.on_durable_files(1, &Expired::default(), [&new[..]].into_iter()).unwrap();
        assert_eq!(
            epoch(&disks, 1),
            Some(3),
            "the entry is corrupt, and the replaced one is not back"
        );
    }

    /// Sets a write group's nonce.
    fn stamp(mut commit: Vec<u8>, nonce: u8) -> Vec<u8> {
        commit[8] = nonce;
        commit
    }

    #[test]
    fn repair_in_place_is_not_new_and_must_not_change_the_entry() {
        let (mut disks, mut commits) = (Disks::new(3), Commits::new(2));
        let old = stamp(entry(1, 0), 7);
        disks.on_durable_write(0, &[0; 4096], &old, &Expired::default()).unwrap();
        for broker in 0..2 {
            write(&mut disks, &mut commits, broker, 2, 0).unwrap();
        }
        commits.claim(1, 1, &disks, "a").unwrap();
        disks.on_durable_write(0, &old, &old, &Expired::default()).unwrap();
        assert_eq!(disks.written_again, 1);
        assert_eq!(disks.at(0, 1, 0).map(|id| id.epoch), Some(2), "it was truncated long ago");
        let found =
            disks.on_durable_write(0, &old, &stamp(entry(3, 0), 7), &Expired::default()).unwrap();
        assert!(commits.on_durable(0, &found[0].0, found[0].1, &disks).is_err());
        // The file has been reused.
        disks.on_durable_write(0, &old, &stamp(entry(1, 0), 8), &Expired::default()).unwrap();
        assert_eq!(disks.at(0, 1, 0).map(|id| id.epoch), Some(1));
    }

    #[test]
    fn entry_lost_on_all_disks_is_demanded_on_none_unlike_its_neighbors() {
        let (mut disks, mut commits) = (Disks::new(3), Commits::new(2));
        for (broker, lsn) in [(0, 0), (0, 1), (0, 2), (1, 0), (1, 1), (1, 2)] {
            write(&mut disks, &mut commits, broker, 1, lsn).unwrap();
        }
        commits.claim(1, 3, &disks, "a").unwrap();
        let mut corrupt = CorruptEntries::default();
        let place = PartitionRef { topic: 0, partition: 0 };
        corrupt.mark_lost(&disks.known(1, 1, 2).unwrap().header, place);
        assert_eq!(commits.first_missing(2, &disks, &corrupt), Some((1, 0)));
        write(&mut disks, &mut commits, 2, 1, 0).unwrap();
        assert_eq!(commits.first_missing(2, &disks, &corrupt), Some((1, 1)));
        write(&mut disks, &mut commits, 2, 1, 1).unwrap();
        assert_eq!(commits.first_missing(2, &disks, &corrupt), None);

        let disk = |lsns: &[u64]| {
            let files = lsns.iter().map(|lsn| {
                (disk::image::disk_path(DirectoryId(0), &lsn.to_string()), Arc::new(entry(1, *lsn)))
            });
            Image { files: files.collect(), ..Image::default() }
        };
        let settled = [(1, 3)].into();
        let checks = Checks { disks, commits, corrupt, ..Checks::new(3, 3) };
        let compare = |images: &[Image]| compare(images, &checks, &settled, |_| 3);
        assert_eq!(compare(&[disk(&[0, 1]), disk(&[0, 1]), disk(&[0, 1])]), Ok(6));
        assert!(compare(&[disk(&[0, 1, 2]), disk(&[0, 1, 2]), disk(&[0, 2])]).is_err());
    }
}
