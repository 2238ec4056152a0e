//! Crashes a recorded run of a log after each of its steps. At each step, it tries every subset (or a sample of the
//! subsets) of the unsynced changes that the disk might keep.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::rc::Rc;

use corelog_base::io::random::Random;
use corelog_log::LogFailure;

use crate::check::journal::is_journal;
use crate::disk::{Files, Loose, Step};
use crate::sweep::Checked;
use crate::sweep::cow::CowImage;
use crate::sweep::life::{Life, Trial};
use crate::sweep::survey::Survey;

/// How thorough a sweep is.
#[derive(Clone, Copy, Debug)]
pub struct Effort {
    /// With up to this many unsynced changes, every subset is tried.
    pub exhaustive_max: usize,
    /// Number of random subsets to try above that limit. The sweep then also tries keeping nothing, everything, all but
    /// one change, and whole writes.
    pub samples: usize,
    /// For every nth distinct image of a run, the recovery is also crashed at each of its steps. 0 disables this.
    pub nest_every: usize,
    /// How deeply crashes during recovery are nested.
    pub nest_depth: u32,
}

#[derive(Clone, Copy, Default, Debug)]
pub struct Count {
    pub lives: u64,
    /// Number of crash points.
    pub prefixes: u64,
    /// Number of crashes, each a combination of a crash point and a subset of changes.
    pub crashes: u64,
    /// Number of distinct images that the crashes produced. Each was recovered three times.
    pub images: u64,
    /// Recoveries that were crashed at each of their own steps.
    pub recoveries_crashed: u64,
    pub loose_max: u64,
    /// Images whose recovery dropped write groups.
    pub truncated: u64,
}

impl Count {
    pub fn add(&mut self, other: &Self) {
        self.lives += other.lives;
        self.prefixes += other.prefixes;
        self.crashes += other.crashes;
        self.images += other.images;
        self.recoveries_crashed += other.recoveries_crashed;
        self.loose_max = self.loose_max.max(other.loose_max);
        self.truncated += other.truncated;
    }
}

impl fmt::Display for Count {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} crashes after {} steps, {} images, {} of them truncated, {} recoveries crashed in turn, \
             up to {} loose things",
            self.crashes,
            self.prefixes,
            self.images,
            self.truncated,
            self.recoveries_crashed,
            self.loose_max,
        )
    }
}

/// The unsynced changes that survive a crash. Identifies an image among those with the same durable bytes.
type Kept = Vec<(u8, u64, u64)>;

/// Crashes the trial at every step. The error names the crash point and the changes that were kept.
pub fn sweep(trial: &Trial, effort: &Effort, seed: u64, count: &mut Count) -> Checked<()> {
    let mut random = Random::new(seed);
    let mut files = Files::load(&trial.first);
    let mut known: BTreeMap<Kept, Rc<Survey>> = BTreeMap::new();
    count.lives += 1;
    for steps in 0..=trial.steps.len() {
        if let Some(step) = steps.checked_sub(1).map(|last| &trial.steps[last]) {
            files.apply(step);
            if changes_durable_state(step) {
                known.clear();
            }
        }
        count.prefixes += 1;
        let loose = files.loose();
        count.loose_max = count.loose_max.max(loose.len() as u64);
        crash_and_lose_journal(trial, &files, steps).map_err(|error| {
            format!("{}: crash after step {steps}, journal lost: {error}", trial.name)
        })?;
        for choice in choices(&loose, effort, &mut random) {
            count.crashes += 1;
            let place = || {
                let kept = loose.iter().zip(&choice).filter(|(_, keep)| **keep);
                let kept: Vec<&Loose> = kept.map(|(loose, _)| loose).collect();
                let last = steps.checked_sub(1).map(|last| describe(&trial.steps[last]));
                let (name, of) = (&trial.name, trial.steps.len());
                format!("{name}: crash after step {steps} of {of} ({last:?}), kept {kept:?}")
            };
            let name = kept(&loose, &choice);
            let survey = match known.get(&name) {
                Some(survey) => survey.clone(),
                None => {
                    let mut choice = choice.iter();
                    let image = files.crash(|_| choice.next().copied().unwrap_or_default());
                    let image = CowImage::from(image);
                    let survey = crate::sweep::guarded(&place, || {
                        trial.surveyor.survey(&image, random.next_u64())
                    })?;
                    count.images += 1;
                    count.truncated += u64::from(survey.report.commits_truncated > 0);
                    let survey = Rc::new(survey);
                    known.insert(name, survey.clone());
                    let nest = effort.nest_every;
                    if effort.nest_depth > 0 && nest > 0 && count.images.is_multiple_of(nest as u64)
                    {
                        crash_the_recovery(
                            trial,
                            &image,
                            &survey,
                            effort,
                            random.next_u64(),
                            count,
                        )
                        .map_err(|error| format!("{}\nthen {error}", place()))?;
                    }
                    survey
                }
            };
            trial
                .expected
                .check(&survey, steps)
                .map_err(|error| format!("{}: {error}", place()))?;
        }
    }
    Ok(())
}

/// Checks I18: if the redo journal is lost after a crash, the log either has everything or refuses to open.
fn crash_and_lose_journal(trial: &Trial, files: &Files, steps: usize) -> Checked<()> {
    let mut image = files.crash(|_| false);
    if image.files.extract_if(.., |path, _| is_journal(path)).count() == 0 {
        return Ok(());
    }
    let image = CowImage::from(image);
    let mut rig = trial.surveyor.boot(&image, 0);
    if rig.recover().is_err() && rig.reported.failed == Some(LogFailure::LostFile) {
        return Ok(());
    }
    trial.expected.check(&trial.surveyor.look(&image, 0)?.0, steps)
}

/// Recovers the image on a recording disk, and then crashes that recovery at every step.
fn crash_the_recovery(
    trial: &Trial,
    image: &CowImage,
    survey: &Survey,
    effort: &Effort,
    seed: u64,
    count: &mut Count,
) -> Checked<()> {
    let mut life = Life::after(trial, image, survey, seed).recovered()?;
    life.rig.settle()?;
    let inner = life.end("its recovery");
    count.recoveries_crashed += 1;
    // The work multiplies with each level, so nested recoveries are crashed less often.
    let nest_every = effort.nest_every * 16 + 1;
    let effort = Effort { nest_depth: effort.nest_depth - 1, nest_every, ..*effort };
    sweep(&inner, &effort, seed, count)
}

/// Whether keeping the same unsynced changes produces a different image after this step.
fn changes_durable_state(step: &Step) -> bool {
    !matches!(
        step,
        Step::WriteStart { .. }
            | Step::WriteEnd { .. }
            | Step::FlushStart { .. }
            | Step::SyncStart { .. }
            | Step::Open { .. }
    )
}

fn kept(loose: &[Loose], choice: &[bool]) -> Kept {
    let kept = loose.iter().zip(choice).enumerate().filter(|(_, (_, keep))| **keep);
    kept.map(|(index, (loose, _))| match loose {
        Loose::Sector { write, position, .. } => (0, *write, *position),
        Loose::Size { inode } => (1, u64::from(inode.0), 0),
        Loose::Name { .. } => (2, index as u64, 0),
    })
    .collect()
}

/// Describes a step without a write's bytes.
fn describe(step: &Step) -> String {
    match step {
        Step::WriteStart { id, inode, position, content } => {
            format!("write {id} of {} bytes at {position} of {inode:?}", content.len())
        }
        other => format!("{other:?}"),
    }
}

/// Returns the subsets of unsynced changes to keep, one for each crash at this crash point.
fn choices(loose: &[Loose], effort: &Effort, random: &mut Random) -> BTreeSet<Vec<bool>> {
    let count = loose.len();
    let mut choices = BTreeSet::new();
    if count <= effort.exhaustive_max {
        choices.extend((0..1u64 << count).map(|bits| subset(count, |at| bits >> at & 1 == 1)));
        return choices;
    }
    choices.insert(vec![false; count]);
    choices.insert(vec![true; count]);
    // The sectors of large writes are all alike, so a few of them represent the rest.
    let stride = count.div_ceil(32);
    for one in (0..count).step_by(stride) {
        choices.insert(subset(count, |at| at != one));
        choices.insert(subset(count, |at| at == one));
    }
    // Keep whole writes in any combination, because write groups can overtake each other.
    let group = |loose: &Loose| match loose {
        Loose::Sector { write, .. } => (0, *write),
        Loose::Size { inode } => (1, u64::from(inode.0)),
        Loose::Name { .. } => (2, 0),
    };
    let groups: BTreeSet<_> = loose.iter().map(group).collect();
    let groups: Vec<_> = groups.into_iter().collect();
    let number = |at: usize| groups.binary_search(&group(&loose[at])).expect("listed just now");
    let combinations = 1u64 << groups.len().min(6);
    for combination in 0..combinations {
        let bits = if groups.len() <= 6 { combination } else { random.next_u64() };
        choices.insert(subset(count, |at| bits >> (number(at) % 64) & 1 == 1));
    }
    for sample in 0..effort.samples {
        // Keep few, half or most of the changes.
        let keep = [1, 4, 7][sample % 3];
        choices.insert(subset(count, |_| random.chance(keep, 8)));
    }
    choices
}

fn subset(count: usize, keep: impl FnMut(usize) -> bool) -> Vec<bool> {
    (0..count).map(keep).collect()
}
