//! The long sweeps, for `simulate --sweep` and `simulate --flips`. They run all workloads with many seeds and deeper
//! nesting, and flip every bit.

use corelog_base::planted::{self, Bug};

use crate::sweep::crash::{Count, Effort, sweep};
use crate::sweep::flips::{FlipCount, Target};
use crate::sweep::workloads::{self, Workload};
use crate::sweep::{Checked, guarded};
use crate::threads::add_up;

#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The first seed, and the number of seeds.
    pub seed: u64,
    pub seeds: u64,
    /// How long each workload is; 1 in tests.
    pub length: usize,
    pub threads: usize,
    pub effort: Effort,
    /// Only every nth bit inside bodies and zeroed regions is flipped. 1 flips them all.
    pub flip_stride: u64,
}

impl Default for Options {
    fn default() -> Self {
        let effort = Effort { exhaustive_max: 6, samples: 64, nest_every: 64, nest_depth: 2 };
        Self { seed: 1, seeds: 4, length: 2, threads: 2, effort, flip_stride: 1 }
    }
}

impl Options {
    /// Options for a run that takes minutes. The default takes an hour of CPU time.
    pub fn shallow() -> Self {
        let effort = Effort { exhaustive_max: 5, samples: 16, nest_every: 64, nest_depth: 1 };
        Self { length: 1, effort, ..Self::default() }
    }
}

/// Crashes every workload at every step. Reports one line per workload through `say`, and stops at the first violation.
pub fn crashes(options: &Options, say: &(dyn Fn(&str) + Sync)) -> Checked<Count> {
    let jobs: Vec<(u64, &str, Workload)> = (options.seed..options.seed + options.seeds)
        .flat_map(|seed| workloads::ALL.map(|(name, workload)| (seed, name, workload)))
        .collect();
    let crash = |job: u64| {
        let (seed, name, workload) = jobs[job as usize];
        guarded(&|| format!("{name}, seed {seed}"), || {
            let mut count = Count::default();
            sweep(&workload(seed, options.length)?, &options.effort, seed, &mut count)?;
            Ok(count)
        })
    };
    add_up(options.threads, jobs.len() as u64, crash, Count::add, |job, count, _| {
        let (seed, name, _) = jobs[job as usize];
        say(&format!("{name:>14} seed {seed}: {count}"));
    })
}

/// Flips every bit of a directory, one at a time. Reports progress through `say`, and stops at the first violation.
pub fn flips(options: &Options, say: &(dyn Fn(&str) + Sync)) -> Checked<FlipCount> {
    /// Enough parts to report progress, and to keep threads from waiting long for each other.
    const PARTS: u64 = 64;
    let mut total = FlipCount::default();
    for build in [Target::build, Target::build_with_journal] {
        let target = build(options.seed)?;
        say(&format!("a directory of {} bits in {} files", target.bits(), target.files()));
        // The settings of a log cannot be shared between threads, so each part builds the same directory again.
        let flip = |part| build(options.seed)?.flip(options.flip_stride, part, PARTS);
        total.add(&add_up(options.threads, PARTS, flip, FlipCount::add, |part, _, total| {
            say(&format!("part {} of {PARTS}; so far: {total}", part + 1));
        })?);
    }
    Ok(total)
}

/// Sweeps up to `bound` runs of a workload, starting at seed `first`. Returns how many runs it took to catch a planted
/// bug, and the violation that caught it. Meant for bugs in situations that a whole broker hits too rarely.
pub fn lives_until_caught(
    bug: Bug,
    workload: Workload,
    first: u64,
    bound: u64,
) -> Option<(u64, String)> {
    const EFFORT: Effort = Effort { exhaustive_max: 4, samples: 8, nest_every: 0, nest_depth: 0 };
    let sweep_one = |seed: u64| {
        guarded(&|| format!("seed {seed}"), || {
            sweep(&workload(seed, 1)?, &EFFORT, seed, &mut Count::default())
        })
    };
    (0..bound).find_map(|count| {
        let sign = planted::with(bug, || sweep_one(first + count)).err()?;
        // A violation that also occurs without the bug is not evidence of the bug.
        sweep_one(first + count).is_ok().then_some((count + 1, sign))
    })
}
