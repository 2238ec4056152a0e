//! Damage to the files of a broker that has crashed with acknowledged entries in its redo journal. The sweeps in
//! `searches/` cover crashes and single bit flips.

use std::sync::Arc;

use corelog_base::io::disk::{DirectoryId, DiskPath};
use corelog_base::limits::BLOCK_BYTES;
use corelog_base::planted::{self, Bug};
use corelog_log::format::journal::Table;
use corelog_log::format::name;
use corelog_log::{LogConfig, LogFailure, ReplayError, Retention};
use corelog_protocol::ids::{LaneId, PartitionId, ShardId};
use corelog_sim::disk::{Image, SimDisk};
use corelog_sim::sweep::cow::CowImage;
use corelog_sim::sweep::life::{Life, Trial};
use corelog_sim::sweep::rig::{Rig, small_config};
use corelog_sim::sweep::survey::Survey;
use corelog_sim::sweep::workloads::crashed_with_journal;

const SEED: u64 = 7;
const PARTITION: PartitionId = PartitionId(11);

/// A crashed directory, and the entries that it should have.
struct Crashed {
    image: Image,
    trial: Trial,
}

impl Crashed {
    fn after(life: Life) -> Self {
        Self { image: life.rig.disk.crash(|_| false), trial: life.end("crashed") }
    }

    fn new() -> Self {
        Self::after(crashed_with_journal(SEED).unwrap())
    }

    fn recover(&self, image: &Image) -> Result<Survey, LogFailure> {
        let image = CowImage::from(image.clone());
        let mut rig = self.trial.surveyor.boot(&image, SEED);
        match rig.recover() {
            Ok(_) => Ok(self.trial.surveyor.look(&image, SEED).unwrap().0),
            Err(error) => Err(rig.reported.failed.expect(&error)),
        }
    }

    fn has_all_entries(&self, survey: &Survey) -> bool {
        self.trial.expected.check(survey, self.trial.steps.len()).is_ok()
    }

    /// The segment that contains these bytes, and their position in it.
    fn find_in_segment(&self, bytes: &[u8]) -> (DiskPath, usize) {
        let mut segments =
            self.image.files.iter().filter(|(path, _)| path.relative.ends_with(".seg"));
        let position = |file: &[u8]| file.windows(bytes.len()).position(|window| window == bytes);
        segments.find_map(|(path, file)| Some((path.clone(), position(file)?))).unwrap()
    }
}

fn journal() -> DiskPath {
    name::journal(DirectoryId(0), ShardId(0))
}

#[test]
fn lane_whose_journal_is_removed_emptied_or_truncated_is_not_served() {
    let crashed = Crashed::new();
    for length in [None, Some(0), Some(8 * BLOCK_BYTES)] {
        let mut image = crashed.image.clone();
        let file = image.files.remove(&journal()).unwrap();
        image.files.extend(length.map(|length| (journal(), Arc::new(file[..length].to_vec()))));
        assert_eq!(crashed.recover(&image).err(), Some(LogFailure::LostFile), "{length:?}");
    }
}

#[test]
fn journal_of_another_data_directory_is_not_removed() {
    let crashed = Crashed::new();
    let mut image = crashed.image.clone();
    let misplaced =
        DiskPath { directory: DirectoryId(0), ..name::journal(DirectoryId(1), ShardId(0)) };
    image.files.insert(misplaced.clone(), Arc::clone(&image.files[&journal()]));

    let mut rig = crashed.trial.surveyor.boot(&CowImage::from(image), SEED);
    rig.recover().unwrap();
    assert!(rig.disk.image().to_image().files.contains_key(&misplaced));
}

#[test]
fn accepting_a_lost_journal_never_reuses_its_offsets() {
    let mut crashed = Crashed::new();
    let intact = crashed.recover(&crashed.image).unwrap();
    crashed.image.files.remove(&journal());
    crashed.trial.surveyor.config.accepts_lost_files = true;
    let survey = crashed.recover(&crashed.image).unwrap();

    assert!(survey.entries().len() < intact.entries().len());
    for ((_, before, _), (_, after, _)) in intact.partitions.iter().zip(&survey.partitions) {
        assert!(after.unwrap().next_offset >= before.unwrap().next_offset, "{before:?}, {after:?}");
    }
}

/// Zeroes each block of the journal in turn. Returns how often entries were lost with an alarm, and without one.
fn losses_of_zeroed_blocks() -> (usize, usize) {
    let crashed = Crashed::new();
    let (mut reported, mut silent) = (0, 0);
    for block in (0..crashed.image.files[&journal()].len()).step_by(BLOCK_BYTES) {
        let mut image = crashed.image.clone();
        Arc::make_mut(image.files.get_mut(&journal()).unwrap())[block..][..BLOCK_BYTES].fill(0);
        match crashed.recover(&image) {
            Ok(survey) if crashed.has_all_entries(&survey) => {}
            Ok(survey) if survey.report.entries_corrupt == 0 => silent += 1,
            _ => reported += 1,
        }
    }
    (reported, silent)
}

#[test]
fn lost_block_of_a_journal_is_never_silent() {
    let (reported, silent) = losses_of_zeroed_blocks();
    assert!(reported > 0 && silent == 0, "{reported} reported, {silent} silent");
    assert!(planted::with(Bug::MissingJournalWriteIgnored, losses_of_zeroed_blocks).1 > 0);
}

#[test]
fn journal_is_kept_until_a_missing_segment_is_put_back() {
    let crashed = Crashed::new();
    let intact = crashed.recover(&crashed.image).unwrap();
    let mut image = crashed.image.clone();
    image.files.retain(|path, _| !path.relative.starts_with("lanes/1/"));

    let mut rig = crashed.trial.surveyor.boot(&CowImage::from(image), SEED);
    rig.recover().unwrap_err();
    assert!(matches!(rig.reported.replay, Some(Err(ReplayError::Unreadable { .. }))));

    let mut image = rig.disk.image().to_image();
    let segments =
        crashed.image.files.iter().filter(|(path, _)| path.relative.starts_with("lanes/1/"));
    image.files.extend(segments.map(|(path, file)| (path.clone(), Arc::clone(file))));
    assert_eq!(crashed.recover(&image).unwrap().entries(), intact.entries());
}

/// The block where the lane's newest write group belongs. That group is only in the journal.
fn block_of_unwritten_group(crashed: &Crashed) -> (DiskPath, usize) {
    let journal = &crashed.image.files[&journal()];
    let tables = journal.chunks(BLOCK_BYTES).filter_map(Table::decode_first);
    let rows = tables.flat_map(|table| table.rows).filter(|row| row.lane == LaneId(1));
    let row = rows.max_by_key(|row| row.header.end_lsn()).unwrap();
    (name::segment(DirectoryId(0), row.lane, row.sequence), row.header.position as usize)
}

#[test]
fn temporary_read_error_changes_nothing_and_keeps_the_journal() {
    let crashed = Crashed::new();
    let (segment, position) = block_of_unwritten_group(&crashed);
    let whole_journal = (0..crashed.image.files[&journal()].len() as u64).step_by(BLOCK_BYTES);
    for (path, blocks) in
        [(journal(), whole_journal.collect()), (segment, [position as u64].into())]
    {
        let image = Image { bad: [(path.clone(), blocks)].into(), ..crashed.image.clone() };
        let partitions = [(PARTITION, Retention::default())];
        let mut rig = Rig::boot(small_config(), SimDisk::load(&image), SEED, 0, &partitions);
        rig.recover().unwrap_err();
        assert!(
            matches!(rig.reported.replay, Some(Err(ReplayError::Unreadable { .. }))),
            "{path:?}"
        );

        let readable = Image { bad: [].into(), ..rig.disk.settled() };
        assert!(crashed.has_all_entries(&crashed.recover(&readable).unwrap()), "{path:?}");
    }
}

#[test]
fn damaged_header_of_the_last_write_group_stops_the_lane_but_loses_no_journaled_entry() {
    let mut life = crashed_with_journal(SEED).unwrap();
    life.append_patiently(PARTITION, 1, 5_000).unwrap();
    life.rig.settle().unwrap();
    let mut crashed = Crashed::after(life);
    let intact = crashed.recover(&crashed.image).unwrap();

    let (segment, position) = block_of_unwritten_group(&crashed);
    Arc::make_mut(crashed.image.files.get_mut(&segment).unwrap())[position + 32..][..16].fill(0xff);
    assert_eq!(crashed.recover(&crashed.image).err(), Some(LogFailure::LostFile));

    crashed.trial.surveyor.config.accepts_lost_files = true;
    let survey = crashed.recover(&crashed.image).unwrap();
    assert_eq!(survey.entries(), intact.entries()[..intact.entries().len() - 1]);
}

/// Stores a write group whose last two entries are not in the journal, and damages the first of these two. Returns whether
/// the last entry is still served.
fn is_entry_after_the_damaged_one_served() -> bool {
    let mut life = crashed_with_journal(SEED).unwrap();
    // The other lane's fragments keep the journal's older writes needed.
    let damaged = life.append_patiently(PARTITION, 1, 5_000).unwrap().lsn;
    let last = life.append_patiently(PARTITION, 1, 100).unwrap().lsn;
    life.rig.settle().unwrap();
    life.append_patiently(PARTITION, 1, 5_000).unwrap();
    life.rig.settle().unwrap();

    let mut crashed = Crashed::after(life);
    let intact = crashed.recover(&crashed.image).unwrap();
    let body = &intact.entries().into_iter().find(|entry| entry.lsn == damaged).unwrap().body;
    let (segment, position) = crashed.find_in_segment(body);
    crashed.image.flip_bit(&segment, 8 * (position + 100));

    let survey = crashed.recover(&crashed.image);
    survey.is_ok_and(|survey| survey.entries().iter().any(|entry| entry.lsn == last))
}

#[test]
fn replay_keeps_the_entries_of_a_damaged_write_group_that_the_journal_lacks() {
    assert!(is_entry_after_the_damaged_one_served());
    assert!(!planted::with(Bug::ReplayShortensWriteGroup, is_entry_after_the_damaged_one_served));
}

#[test]
fn write_back_that_hangs_is_visible_to_the_stall_detector_although_the_journal_works() {
    let config =
        LogConfig { segment_bytes: 8 << 20, segment_bytes_first: 8 << 20, ..small_config() };
    let mut life =
        Life::begin(config, vec![(PARTITION, Retention::default())], SEED).recovered().unwrap();
    life.rig.add_journal(16 << 20, SEED).unwrap();
    for _ in 0..2 {
        life.append_patiently(PARTITION, 1, 100).unwrap();
        life.rig.settle().unwrap();
    }

    while life.append(PARTITION, 1, 10_000).is_ok() {
        life.rig.settle_journal();
    }
    assert_eq!(life.rig.log.durable_end(), life.rig.log.next_lsn());
    assert!(life.rig.log.awaited_request().is_some());
}
