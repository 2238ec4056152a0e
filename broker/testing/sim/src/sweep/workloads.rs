//! The workloads that the sweep crashes. Each drives a log with 64 KiB segments through one scenario, and verifies that
//! the scenario really occurred.

use corelog_base::io::random::Random;
use corelog_base::io::time::Nanos;
use corelog_log::{AppendError, LogConfig, Retention};
use corelog_protocol::ids::PartitionId;

use crate::disk::{Files, Loose};
use crate::sweep::Checked;
use crate::sweep::cow::CowImage;
use crate::sweep::life::{Life, Trial};
use crate::sweep::rig::{RequestKind, small_config};

/// A scenario. Its details depend on the seed and on its length (1 for tests, more for long runs).
pub type Workload = fn(seed: u64, length: usize) -> Checked<Trial>;

/// All workloads, with their names.
pub const ALL: [(&str, Workload); 12] = [
    ("appends", appends),
    ("rolls", rolls),
    ("retention", retention),
    ("truncation", truncation),
    ("full-disk", full_disk),
    ("idle", idle),
    ("write-refused", write_refused),
    ("flush-refused", flush_refused),
    ("journal", journal),
    ("journal-quiet", journal_quiet),
    ("journal-stop", journal_stop),
    ("journal-killed", journal_killed),
];

const A: PartitionId = PartitionId(11);
const B: PartitionId = PartitionId(12);
const C: PartitionId = PartitionId(13);

fn begin(config: LogConfig, retention: Retention, seed: u64) -> Checked<Life> {
    let partitions = [A, B, C].map(|id| (id, retention)).to_vec();
    Life::begin(config, partitions, seed).recovered()
}

fn demand(is_so: bool, story: &str) -> Checked<()> {
    if is_so { Ok(()) } else { Err(format!("the workload is not about {story}")) }
}

/// Batches and state entries for three partitions. Several write groups are in flight, and their writes and fsyncs
/// complete in any order.
pub fn appends(seed: u64, length: usize) -> Checked<Trial> {
    let mut life = begin(small_config(), Retention::default(), seed)?;
    write_some(&mut life, seed, 14 * length)?;
    life.durable()?;
    demand(life.expected.len() > 10 * length, "appends")?;
    Ok(life.end("appends"))
}

/// Appends entries of mixed sizes, and completes requests at random in between.
fn write_some(life: &mut Life, seed: u64, count: usize) -> Checked<()> {
    let mut random = Random::new(seed);
    let mut in_flight_max = 0;
    for number in 0..count {
        let partition = [A, B, C][random.below(3) as usize];
        let bytes = [20, 90, 300, 1500][random.below(4) as usize];
        if number % 6 == 5 {
            let _ = life.append_state(partition, 60);
        }
        life.append_patiently(partition, 1 + random.below(3) as u32, bytes)?;
        in_flight_max = in_flight_max.max(life.rig.in_flight());
        if number % 4 == 3 {
            life.rig.check_visible(partition)?;
        }
        // Sometimes nothing completes for a while, so the pipeline fills up.
        life.go_on([0, 0, 0, 1, 2, 5][random.below(6) as usize]);
    }
    demand(count < 10 || in_flight_max > 1, "several commits in flight")
}

/// Segments fill up and are sealed, and new ones follow.
pub fn rolls(seed: u64, length: usize) -> Checked<Trial> {
    let mut life = begin(small_config(), Retention::default(), seed)?;
    let mut random = Random::new(seed);
    for _ in 0..16 * length {
        let partition = [A, B, C][random.below(3) as usize];
        let bytes = [4_000, 9_000, 13_000][random.below(3) as usize];
        life.append_patiently(partition, 1, bytes)?;
        life.go_on(random.below(4) as usize);
    }
    life.durable()?;
    life.rig.settle()?;
    demand(life.rig.reported.rolls >= 2 * length as u64, "rolls")?;
    Ok(life.end("rolls"))
}

/// Old segments expire and are dropped, and their files are reused.
pub fn retention(seed: u64, length: usize) -> Checked<Trial> {
    let keep = Retention { bytes: Some(24 << 10), ..Retention::default() };
    let mut life = begin(small_config(), keep, seed)?;
    let mut random = Random::new(seed);
    for number in 0..24 * length {
        let partition = [A, B][random.below(2) as usize];
        life.append_patiently(partition, 2, 5_500)?;
        life.go_on(random.below(4) as usize);
        if number % 6 == 5 {
            life.durable()?;
            life.pass(Nanos::from_secs(1), 3)?;
            // Only the log's own entries may keep a segment from being dropped.
            let needed = life.rig.log.next_lsn();
            life.rig.log.set_needed_from(needed);
        }
    }
    life.durable()?;
    life.pass(Nanos::from_secs(1), 3)?;
    let counters = life.rig.log.counters();
    demand(counters.segments_dropped >= length as u64, "dropped segments")?;
    demand(counters.segments_recycled >= 1, "recycled segments")?;
    Ok(life.end("retention"))
}

/// Two crashes that each keep a later write group but lose an earlier one. The swept run begins after the second crash.
/// It truncates the log, appends different entries at the same LSNs, and is then crashed.
pub fn truncation(seed: u64, length: usize) -> Checked<Trial> {
    // Whether two writes are ever in flight together depends on the random schedule, so try several schedules.
    for attempt in 0..20 {
        if let Some(trial) = truncate_twice(seed + 100 * attempt, length)? {
            return Ok(trial);
        }
    }
    Err("no crash truncates a write group".into())
}

/// Returns `None` if this seed's schedule has no crash that truncates the log.
fn truncate_twice(seed: u64, length: usize) -> Checked<Option<Trial>> {
    let mut trial = appends(seed, 1)?;
    for life_number in 1..=2 {
        let mut images = torn(&trial);
        let (image, survey) = loop {
            let Some(image) = images.pop().map(CowImage::from) else { return Ok(None) };
            let (survey, _) = trial.surveyor.look(&image, seed)?;
            if survey.report.commits_truncated > 0 {
                break (image, survey);
            }
        };
        let mut life = Life::after(&trial, &image, &survey, seed + life_number).recovered()?;
        write_some(&mut life, seed + life_number, 6 * length)?;
        life.durable()?;
        trial = life.end("truncation");
    }
    Ok(Some(trial))
}

/// Returns the images after crashes that kept only the last of several writes in flight.
fn torn(trial: &Trial) -> Vec<crate::disk::Image> {
    let mut files = Files::load(&trial.first);
    let mut torn = Vec::new();
    for step in &trial.steps {
        files.apply(step);
        let loose = files.loose();
        let writes = |loose: &Loose| match loose {
            Loose::Sector { write, .. } => Some(*write),
            _ => None,
        };
        let all_sectors = loose.iter().all(|loose| writes(loose).is_some());
        let first = loose.iter().filter_map(writes).min();
        let last = loose.iter().filter_map(writes).max();
        // Look for two write groups of one segment, rather than the header and a write group of a new segment.
        let near = loose.len() > 2
            && loose
                .iter()
                .all(|loose| matches!(loose, Loose::Sector { position, .. } if *position >= 8192));
        if all_sectors && near && first < last {
            torn.push(files.crash(|loose| writes(loose) == last));
        }
    }
    torn
}

/// The disk is full. Rejected entries are never stored, and the log resumes when space is available again.
pub fn full_disk(seed: u64, length: usize) -> Checked<Trial> {
    let mut life = begin(small_config(), Retention::default(), seed)?;
    life.rig.settle()?;
    let directory = life.rig.log.config().directory;
    let used = life.rig.disk.files().used_bytes(directory);
    life.rig.disk.set_capacity(directory, used + (70 << 10) * length as u64);
    let mut random = Random::new(seed);
    let mut full = 0;
    for _ in 0..60 * length {
        match life.append([A, B][random.below(2) as usize], 1, 11_000) {
            Err(AppendError::Full) => full += 1,
            Err(AppendError::Busy) | Ok(_) => {}
            Err(error) => return Err(format!("an append to a full disk: {error:?}")),
        }
        life.go_on(2);
        if full == 3 {
            break;
        }
        life.rig.round();
    }
    demand(full > 0 && life.expected.refusals() > 0, "a full disk")?;
    life.rig.read_all(A)?;
    life.rig.disk.set_capacity(directory, 1 << 40);
    let rooms = life.rig.reported.rooms;
    life.rig.run("room after a full disk", |rig| rig.reported.rooms > rooms)?;
    for _ in 0..6 * length {
        life.append_patiently(B, 2, 3_000)?;
        life.go_on(1);
    }
    life.durable()?;
    Ok(life.end("full-disk"))
}

/// The lane goes idle repeatedly, and each time records that its last write group is durable.
pub fn idle(seed: u64, length: usize) -> Checked<Trial> {
    let mut life = begin(small_config(), Retention::default(), seed)?;
    for number in 0..3 * length {
        write_some(&mut life, seed + number as u64, 6)?;
        life.idle()?;
    }
    demand(life.rig.log.counters().commits_idle_padding >= 3 * length as u64, "idle padding")?;
    Ok(life.end("idle"))
}

/// The device fails a write. Nothing is acknowledged from then on.
pub fn write_refused(seed: u64, length: usize) -> Checked<Trial> {
    refused(seed, length, RequestKind::Write, "write-refused")
}

/// The device fails an fsync, so the writes that it should have covered remain in doubt.
pub fn flush_refused(seed: u64, length: usize) -> Checked<Trial> {
    refused(seed, length, RequestKind::Flush, "flush-refused")
}

fn refused(seed: u64, length: usize, kind: RequestKind, name: &str) -> Checked<Trial> {
    let mut life = begin(small_config(), Retention::default(), seed)?;
    write_some(&mut life, seed, 4 * length)?;
    // This scenario is not about segment preparation.
    life.durable()?;
    life.rig.settle()?;
    life.rig.refuse = Some(kind);
    let mut random = Random::new(seed);
    for _ in 0..40 {
        let _ = life.append([A, B, C][random.below(3) as usize], 1, 700);
        life.go_on(random.below(3) as usize);
    }
    life.rig.settle()?;
    demand(life.rig.reported.failed.is_some(), "a refused order")?;
    demand(life.append(A, 1, 100) == Err(AppendError::Failed), "a failed directory")?;
    life.rig.read_all(A)?;
    Ok(life.end(name))
}

/// The smallest journal that there is. It wraps around after 16 writes.
pub const JOURNAL_BYTES: u64 = 64 << 10;

fn begin_with_journal(seed: u64) -> Checked<Life> {
    let mut life = begin(small_config(), Retention::default(), seed)?;
    life.rig.add_journal(JOURNAL_BYTES, seed)?;
    Ok(life)
}

/// Appends to both logs, with `own_in_8` of 8 entries going to the log that is checked. Some are too large for the journal.
fn write_to_both(life: &mut Life, seed: u64, count: usize, own_in_8: u64) -> Checked<()> {
    let mut random = Random::new(seed);
    for _ in 0..count {
        let bytes = [20, 90, 300, 700, 1_500, 1_500, 2_500, 9_000][random.below(8) as usize];
        if random.chance(own_in_8, 8) {
            let partition = [A, B, C][random.below(3) as usize];
            life.append_patiently(partition, 1, bytes)?;
            life.rig.check_visible(partition)?;
        } else {
            life.append_to_neighbour(bytes.min(1_500));
        }
        life.go_on([0, 1, 2, 2, 3, 6][random.below(6) as usize]);
    }
    Ok(())
}

/// A busy lane shares a journal with another one. The journal wraps around, and the lane rolls its segment.
pub fn journal(seed: u64, length: usize) -> Checked<Trial> {
    let mut life = begin_with_journal(seed)?;
    let mut round = 0;
    while life.rig.reported.rolls < length as u64
        || life.rig.log.counters().fragments < 8 * length as u64
    {
        round += 1;
        demand(round < 100, "fragments and rolls")?;
        write_to_both(&mut life, seed + round, 8, 6)?;
    }
    life.durable()?;
    Ok(life.end("journal"))
}

/// A quiet lane has fragments in the journal, while the other lane fills the journal several times.
pub fn journal_quiet(seed: u64, length: usize) -> Checked<Trial> {
    let mut life = begin_with_journal(seed)?;
    for round in 0..2 * length as u64 {
        write_fragments(&mut life, 2)?;
        write_to_both(&mut life, seed + round, 30, 0)?;
    }
    write_fragments(&mut life, 1)?;
    life.pass(Nanos::from_millis(600), 2)?;
    Ok(life.end("journal-quiet"))
}

/// Appends small batches one at a time, until this many have gone to the journal.
pub fn write_fragments(life: &mut Life, count: u64) -> Checked<()> {
    let goal = life.rig.log.counters().fragments + count;
    for number in 0..count + 8 {
        if life.rig.log.counters().fragments >= goal {
            return Ok(());
        }
        life.append_patiently([A, B, C][number as usize % 3], 2, 300)?;
        life.rig.settle()?;
    }
    demand(false, "fragments")
}

/// Both logs stop while they have fragments in the journal, and one in flight.
pub fn journal_stop(seed: u64, length: usize) -> Checked<Trial> {
    let mut life = begin_with_journal(seed)?;
    write_to_both(&mut life, seed, 6 * length, 4)?;
    write_fragments(&mut life, 2)?;
    life.append_patiently(A, 1, 600)?;
    life.go_on(0);
    life.rig.stop()?;
    Ok(life.end("journal-stop"))
}

/// The process is killed during a journal write, so the replay reads bytes that are only in the disk's cache.
pub fn journal_killed(seed: u64, length: usize) -> Checked<Trial> {
    let mut life = begin_with_journal(seed)?;
    write_to_both(&mut life, seed, 4 * length, 4)?;
    write_fragments(&mut life, 3)?;
    // Either the fragment or, with a large batch, its write group is in flight.
    life.append_patiently(A, 1, [1_200, 1_200, 5_000][seed as usize % 3])?;
    life.go_on(0);
    life.kill_and_recover(seed)?;
    demand(
        matches!(life.rig.reported.replay, Some(Ok(report)) if report.journals == 1),
        "a replay",
    )?;
    life.append_patiently(B, 1, 100)?;
    life.durable()?;
    Ok(life.end("journal-killed"))
}

/// Returns a run whose newest entries are only in the journal. A later journal write proves that they were durable.
pub fn crashed_with_journal(seed: u64) -> Checked<Life> {
    let mut life = begin_with_journal(seed)?;
    write_to_both(&mut life, seed, 10, 4)?;
    life.pass(Nanos::from_secs(1), 3)?;
    for _ in 0..3 {
        life.append_to_neighbour(100);
        write_fragments(&mut life, 1)?;
    }
    life.pass(Nanos::from_millis(60), 1)?;
    Ok(life)
}
