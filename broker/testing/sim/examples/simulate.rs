//! `simulate`: runs the simulator over many seeds, and prints coverage counters and violations.
//!
//! This is an example and not a binary, so that `cargo test` builds it and `cargo build --release` does not.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::process::ExitCode;
use std::sync::Mutex;
use std::time::Instant;

use clap::Parser;
use corelog_base::planted::Bug;
use corelog_sim::counts::Counts;
use corelog_sim::lost_acks;
use corelog_sim::sweep::long;
use corelog_sim::sweep::workloads::truncation;
use corelog_sim::threads::share_out;
use corelog_sim::world::month::{DAYS, Day};
use corelog_sim::world::plan::{Plan, length_default};
use corelog_sim::world::run::{CLUSTER_BUGS, KAFKA_BUGS, run_plan, seeds_until_caught};
use corelog_sim::world::{Outcome, coverage};

/// Simulated disks allocate memory for each write. This allocator reduces the run time of a cluster's seeds by a third.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Simulates brokers and clients in virtual time, with disk and network faults.
// One field per command line option.
#[derive(Parser)]
struct Options {
    /// First seed. Without --seeds or --hours, it is the only seed.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of seeds.
    #[arg(long)]
    seeds: Option<u64>,
    /// Runs seeds until this much virtual time has passed, in hours.
    #[arg(long)]
    hours: Option<f64>,
    /// Length of each seed's workload in virtual milliseconds: 2000 by default, 6000 with several brokers.
    #[arg(long)]
    length_ms: Option<u64>,
    /// Number of threads. Each seed runs on one of them.
    #[arg(long, default_value_t = std::thread::available_parallelism().map_or(1, usize::from))]
    jobs: usize,
    /// Plants a bug by name. The run must then fail.
    #[arg(long)]
    plant: Option<String>,
    /// Plants each bug in turn, and prints how many seeds it takes to catch it.
    #[arg(long)]
    planted: bool,
    /// Runs every seed twice and compares the results.
    #[arg(long)]
    twice: bool,
    /// Instead of running seeds, crashes short log runs after each step, with every combination of surviving sectors.
    #[arg(long)]
    sweep: bool,
    /// With --sweep: uses shorter runs and fewer sector combinations.
    #[arg(long, requires = "sweep")]
    shallow: bool,
    /// Instead of running seeds, flips every bit of a data directory, one at a time.
    #[arg(long)]
    flips: bool,
    /// Instead of running seeds, sends this many records through a producer that loses half of its acknowledgments.
    #[arg(long)]
    lost_acks: Option<u64>,
    /// With --flips: tests only every n-th bit inside bodies and zeros.
    #[arg(long, default_value_t = 1)]
    stride: u64,
    /// Number of brokers: 1, or at least 3.
    #[arg(long, default_value_t = 1)]
    brokers: usize,
    /// With --brokers: no faults.
    #[arg(long)]
    calm: bool,
    /// With --brokers: all brokers lose power simultaneously, one to three times, and lose all data that was not
    /// fsynced.
    #[arg(long, conflicts_with = "calm")]
    blackout: bool,
    /// With --brokers: batches are corrupted on several disks, some on all replicas, while brokers crash and lose power.
    #[arg(long, conflicts_with_all = ["calm", "blackout"])]
    decay: bool,
    /// A month of load, scaled down: mixed retentions, compaction, and clocks that are wrong by years. Prints each
    /// day's disk usage and write amplification.
    #[arg(long, conflicts_with_all = ["calm", "blackout", "decay"])]
    month: bool,
    /// The only faults are connections that go silent and addresses that change. No producer may stall for 3 s.
    #[arg(long)]
    silence: bool,
    /// One broker loses a file or folder: it is removed, emptied, or replaced by an old copy.
    #[arg(long)]
    lost_files: bool,
    /// One of at least three brokers starts with an empty disk. Its former disk may return, before or after its retirement.
    /// In every third seed it starts with an outdated copy of its disk instead.
    #[arg(long, requires = "brokers")]
    empty_disk: bool,
    /// An operator changes the replication factor, moves replicas between disks and erases topics, with power cuts at
    /// each step. With --planted: plants the erasure bug.
    #[arg(long)]
    growth: bool,
    /// Tests self-healing with one extra broker: after a broker dies, while one is flapping, or under arbitrary faults.
    /// With --planted: plants the self-healing bugs.
    #[arg(long)]
    healing: bool,
    /// Adds consumer groups to the workload. With --planted: plants the group bugs.
    #[arg(long)]
    groups: bool,
    /// Adds work queues to the workload. With --planted: plants the queue bugs.
    #[arg(long)]
    queues: bool,
    /// Adds transactions in both protocols to the workload. With --planted: plants the transaction bugs that random
    /// runs can detect.
    #[arg(long, conflicts_with = "secure")]
    transactions: bool,
    /// Adds a bucket with faults. Records are evicted from disk immediately, and some restore points are restored.
    #[arg(long, conflicts_with = "secure")]
    bucket: bool,
    /// Like `--bucket`, but the bucket also loses objects permanently. The cluster must repair it.
    #[arg(long)]
    bucket_damage: bool,
    /// Adds Kafka clients to the workload, and with --queues also a share group. With --planted: plants the bugs that
    /// only Kafka clients can expose.
    #[arg(long)]
    kafka: bool,
    /// Gives the brokers a cluster key, and adds an intruder whose password and permissions change. With --planted:
    /// plants the access control bugs.
    #[arg(long)]
    secure: bool,
    /// One broker's clock is wrong by hours to a year, with and without restarts. No record may expire early.
    #[arg(long, conflicts_with = "month")]
    wrong_clocks: bool,
    /// With --brokers: disks stall or slow down, leaders lose power while their disks are behind, and brokers crash
    /// repeatedly. Brokers need about 10 s to recognize a slow one, so also try `--length-ms 30000`.
    #[arg(long, requires = "brokers", conflicts_with = "healing")]
    slow_brokers: bool,
    /// Gives half of the records their own deadline, and some an expected offset. With --planted: plants bugs in the
    /// outcomes of records.
    #[arg(long)]
    deadlines: bool,
    /// Adds a producer that hides forged entries, write groups, footers and segment files in its records. With
    /// --planted: plants the bug that mistakes them for real ones.
    #[arg(long, conflicts_with_all = ["growth", "month"])]
    forger: bool,
    /// Adds consumers that seek, rewind and pause individual partitions of a cold backlog.
    #[arg(long)]
    seeks: bool,
    /// Picks different pools of reserved cores at each broker startup. With --planted: plants the pool bug.
    #[arg(long)]
    pools: bool,
    /// Operators move partitions between lanes, die, resume and cancel, with power cuts at each step. With --planted:
    /// plants the bugs of moves.
    #[arg(long, conflicts_with_all = ["month", "secure"])]
    moves: bool,
    /// Prints the seed and hash of each run. The hash covers every event, effect and disk image, so two builds with
    /// identical output behave the same.
    #[arg(long)]
    hashes: bool,
    /// Prints the last lines of the trace.
    #[arg(long)]
    trace: bool,
}

/// Creates a plan from a seed, the number of brokers, and the length of the workload in virtual ns.
type Draw = fn(u64, usize, u64) -> Plan;

impl Options {
    fn run(&self, seed: u64, length: u64, bug: Bug, keep_lines: bool) -> Outcome {
        run_plan(self.plan(seed, length), bug, keep_lines)
    }

    /// Returns the command line option for the selected kind of plan, and the function that creates it.
    fn kind(&self) -> (&'static str, Draw) {
        match self {
            Self { calm: true, .. } => (" --calm", Plan::calm),
            Self { blackout: true, .. } => (" --blackout", Plan::blackout),
            Self { silence: true, .. } => (" --silence", Plan::silence),
            Self { lost_files: true, .. } => (" --lost-files", Plan::lost_files),
            Self { empty_disk: true, .. } => (" --empty-disk", Plan::empty_disk),
            Self { growth: true, .. } => (" --growth", Plan::growth),
            Self { healing: true, .. } => (" --healing", Plan::healing),
            Self { decay: true, .. } => (" --decay", Plan::decay),
            Self { month: true, .. } => (" --month", Plan::month),
            _ => ("", Plan::draw),
        }
    }

    fn plan(&self, seed: u64, length: u64) -> Plan {
        let plan = self.kind().1(seed, self.brokers, length);
        let plan = if self.forger { plan.with_forger() } else { plan };
        let plan = if self.groups { plan.with_groups() } else { plan };
        let plan = if self.queues { plan.with_queues() } else { plan };
        let plan = if self.transactions { plan.with_transactions() } else { plan };
        let plan = if self.bucket_damage { plan.with_bucket_damage() } else { plan };
        let plan = if self.bucket && !self.bucket_damage { plan.with_bucket() } else { plan };
        let plan = if self.deadlines { plan.with_deadlines() } else { plan };
        let plan = if self.seeks { plan.with_seeks() } else { plan };
        let plan = if self.pools { plan.with_pools() } else { plan };
        let plan = if self.moves { plan.with_moves() } else { plan };
        let plan = if self.wrong_clocks { plan.with_wrong_clocks() } else { plan };
        let plan = if self.slow_brokers { plan.with_slow_brokers() } else { plan };
        let plan = if self.secure { plan.with_security() } else { plan };
        if self.kafka { plan.with_kafka() } else { plan }
    }

    /// Length of a seed's workload, virtual ns.
    fn length(&self) -> u64 {
        self.length_ms.map_or(length_default(self.brokers), |millis| millis * 1_000_000)
    }

    /// Coverage counters that must be above zero after `COVERED_FROM` seeds.
    fn minimum(&self) -> Vec<&'static str> {
        match self.silence
            || self.lost_files
            || self.empty_disk
            || self.calm
            || self.blackout
            || self.month
        {
            true => Vec::new(),
            false if self.moves => coverage::MOVES.to_vec(),
            false if self.forger => coverage::FORGER.to_vec(),
            false if self.pools => coverage::POOLS.to_vec(),
            false if self.healing => coverage::HEALING.to_vec(),
            false if self.growth && self.brokers == 1 => coverage::GROWTH.to_vec(),
            false if self.growth => [coverage::GROWTH, coverage::GROWING_CLUSTER].concat(),
            false => {
                let groups = if self.groups { coverage::GROUPS } else { &[] };
                let queues = if self.queues { coverage::QUEUES } else { &[] };
                let kafka = if self.kafka { coverage::KAFKA } else { &[] };
                let security = if self.secure { coverage::SECURITY } else { &[] };
                let minimum = coverage::minimum(self.brokers, self.decay);
                let transactions =
                    if self.transactions && !self.decay { coverage::TRANSACTIONS } else { &[] };
                let bucket = if self.bucket { coverage::BUCKET } else { &[] };
                let seeks = if self.seeks { coverage::SEEKS } else { &[] };
                let mut all =
                    [&minimum, groups, queues, kafka, security, transactions, bucket, seeks]
                        .concat();
                all.retain(|name| !self.wrong_clocks || *name != "fault wall clock jump");
                all.extend(self.slow_brokers.then_some("leaders that lost acknowledged entries"));
                all
            }
        }
    }
}

fn main() -> ExitCode {
    let options = Options::parse();
    if options.brokers == 0 || options.brokers == 2 {
        eprintln!("--brokers must be 1, or 3 and more");
        return ExitCode::from(2);
    }
    if options.brokers == 1 && (options.calm || options.blackout || options.decay) {
        eprintln!("--calm, --blackout and --decay are for clusters: add --brokers 3");
        return ExitCode::from(2);
    }
    // A panic counts as a failure and is printed with its seed. The default message would interleave with other
    // threads' output.
    std::panic::set_hook(Box::new(|panic| {
        SEED.with(|seed| eprintln!("seed {}: {panic}", seed.get()));
    }));
    if options.sweep || options.flips || options.lost_acks.is_some() {
        return exhaust(&options);
    }
    if options.planted {
        return planted(&options);
    }
    let bug = match options.plant.as_deref().map(bug_of) {
        None => Bug::None,
        Some(Some(bug)) => bug,
        Some(None) => {
            eprintln!("Unknown bug. Known bugs: {:?}", known_bugs().collect::<Vec<_>>());
            return ExitCode::from(2);
        }
    };
    run(&options, bug)
}

/// Runs the crash sweep, the bit flips, and the test of lost acknowledgments.
fn exhaust(options: &Options) -> ExitCode {
    let began = Instant::now();
    let say = |line: &str| println!("{:>7.1} s  {line}", began.elapsed().as_secs_f64());
    let defaults =
        if options.shallow { long::Options::shallow() } else { long::Options::default() };
    let long = long::Options {
        seed: options.seed,
        seeds: options.seeds.unwrap_or(defaults.seeds),
        threads: options.jobs,
        flip_stride: options.stride.max(1),
        ..defaults
    };
    // Panics are caught by the sweep and reported as violations.
    std::panic::set_hook(Box::new(|_| {}));
    let mut failed = false;
    let mut conclude = |finding: Result<String, String>| match finding {
        Ok(total) => say(&format!("{total}. No violation.")),
        Err(violation) => {
            say(&format!("VIOLATION {violation}"));
            failed = true;
        }
    };
    if options.sweep {
        let total = long::crashes(&long, &say);
        conclude(total.map(|total| format!("SWEEP: {} lives, {total}", total.lives)));
    }
    if options.flips {
        conclude(long::flips(&long, &say).map(|total| format!("FLIPS: {total}")));
    }
    if let Some(sends) = options.lost_acks {
        let outcome = lost_acks::run_all(options.seed, sends, options.jobs, &say);
        conclude(outcome.map(|outcome| {
            let sends = outcome.sends;
            format!("LOST ACKS: {sends} records sent, each stored once and in order")
        }));
    }
    if failed { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

fn known_bugs() -> impl Iterator<Item = Bug> {
    let lists = [
        Bug::ONE_BROKER,
        Bug::CONSENSUS,
        Bug::GROUPS,
        Bug::QUEUES,
        Bug::SHARE_GROUPS,
        Bug::ACCESS,
        Bug::GROWTH,
        Bug::HEALING,
        Bug::POOLS,
        Bug::TRANSACTIONS,
        Bug::BUCKET,
        Bug::CLIENT,
        Bug::OUTCOMES,
        KAFKA_BUGS,
        Bug::REPLICA,
        Bug::FORGER,
        Bug::OTHERS,
    ];
    lists.into_iter().flatten().copied()
}

fn bug_of(name: &str) -> Option<Bug> {
    known_bugs().find(|bug| format!("{bug:?}").eq_ignore_ascii_case(name))
}

thread_local! {
    static SEED: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}

/// Results of all threads.
#[derive(Default)]
struct Totals {
    counts: Counts,
    seeds: u64,
    events: u64,
    virtual_nanos: u64,
    /// The hash of each seed.
    hashes: BTreeMap<u64, u64>,
    failures: Vec<(u64, String)>,
    days: [Day; DAYS as usize],
}

/// No new seeds are started after this many have failed.
const FAILURES_MAX: usize = 20;

fn run(options: &Options, bug: Bug) -> ExitCode {
    let length = options.length();
    let single = options.seeds.is_none() && options.hours.is_none();
    let (count, nanos_max) = match (options.seeds, options.hours) {
        (Some(seeds), None) => (seeds, u64::MAX),
        (seeds, Some(hours)) => (seeds.unwrap_or(u64::MAX), (hours * 3600e9) as u64),
        (None, None) => (1, u64::MAX),
    };
    if single {
        print!("{}", options.plan(options.seed, length));
    }
    let began = Instant::now();
    let totals = Mutex::new(Totals::default());
    share_out(options.jobs, count, |number| {
        let seed = options.seed + number;
        SEED.with(|cell| cell.set(seed));
        let seed_began = Instant::now();
        let outcome = options.run(seed, length, bug, options.trace && single);
        let seconds = seed_began.elapsed().as_secs_f64();
        if seconds > 5.0 {
            eprintln!("seed {seed} took {seconds:.1} s for {} events", outcome.events);
        }
        let mut failure = outcome.violation.map(|violation| violation.to_string());
        if options.twice && failure.is_none() {
            let again = options.run(seed, length, bug, false);
            if again.hash != outcome.hash {
                failure = Some(format!(
                    "two runs of the seed differ: {:016x} and {:016x}",
                    outcome.hash, again.hash
                ));
            }
        }
        outcome.lines.iter().for_each(|line| println!("{line}"));
        let mut totals = totals.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        totals.counts.merge(&outcome.counts);
        totals.seeds += 1;
        totals.days.iter_mut().zip(&outcome.days).for_each(|(sum, day)| sum.add(day));
        totals.events += outcome.events;
        totals.virtual_nanos += outcome.virtual_nanos;
        totals.hashes.insert(seed, outcome.hash);
        if let Some(failure) = failure {
            eprintln!("VIOLATION seed {seed}: {failure}");
            totals.failures.push((seed, failure));
        }
        match totals.failures.len() >= FAILURES_MAX || totals.virtual_nanos >= nanos_max {
            true => ControlFlow::Break(()),
            false => ControlFlow::Continue(()),
        }
    });
    let totals = totals.into_inner().unwrap_or_else(|poisoned| poisoned.into_inner());
    report(options, &totals, began.elapsed().as_secs_f64())
}

/// Number of seeds after which every counter of [`Options::minimum`] must be above zero.
const COVERED_FROM: u64 = 500;

fn report(options: &Options, totals: &Totals, seconds: f64) -> ExitCode {
    for (name, count) in totals.counts.iter() {
        println!("{count:>14}  {}", name.trim_start_matches('.'));
    }
    if options.month {
        println!(
            "day  live KiB  disk KiB  write amplification   (mean of the seeds, all replicas)"
        );
        for (number, day) in (1..).zip(&totals.days) {
            let [live, on_disk] =
                [day.live, day.on_disk].map(|bytes| bytes / 1024 / totals.seeds.max(1));
            let amplification = 1.0 + day.rewritten as f64 / day.appended.max(1) as f64;
            println!("{number:>3} {live:>9} {on_disk:>9} {amplification:>20.2}");
        }
    }
    if options.hashes {
        totals.hashes.iter().for_each(|(seed, hash)| println!("{seed} {hash:016x}"));
    }
    let combined = totals
        .hashes
        .iter()
        .fold(0, |all, (seed, hash)| all ^ hash.rotate_left((seed % 64) as u32));
    println!(
        "{} seeds of at least {} ms of workload each, {:.2} virtual hours, {} events, {:.1} s \
         ({:.1} seeds/s), hash {:016x}",
        totals.seeds,
        options.length() / 1_000_000,
        totals.virtual_nanos as f64 / 3600e9,
        totals.events,
        seconds,
        totals.seeds as f64 / seconds,
        combined,
    );
    let mut failed = false;
    let mut failures = totals.failures.clone();
    failures.sort();
    for (seed, failure) in &failures {
        failed = true;
        println!("VIOLATION seed {seed}: {failure}");
    }
    if let Some((seed, _)) = failures.first() {
        let length = options.length();
        let bug = options.plant.as_deref().and_then(bug_of).unwrap_or(Bug::None);
        println!(
            "--- the options and the last lines of the first one:\n{}",
            options.plan(*seed, length)
        );
        let lines = options.run(*seed, length, bug, true).lines;
        lines.iter().skip(lines.len().saturating_sub(40)).for_each(|line| println!("{line}"));
        let kind = [
            options.kind().0,
            if options.transactions { " --transactions" } else { "" },
            if options.bucket_damage {
                " --bucket-damage"
            } else if options.bucket {
                " --bucket"
            } else {
                ""
            },
            if options.groups { " --groups" } else { "" },
            if options.queues { " --queues" } else { "" },
            if options.wrong_clocks { " --wrong-clocks" } else { "" },
            if options.slow_brokers { " --slow-brokers" } else { "" },
            if options.kafka { " --kafka" } else { "" },
            if options.secure { " --secure" } else { "" },
            if options.deadlines { " --deadlines" } else { "" },
            if options.seeks { " --seeks" } else { "" },
            if options.pools { " --pools" } else { "" },
            if options.moves { " --moves" } else { "" },
            if options.forger { " --forger" } else { "" },
        ]
        .concat();
        println!("--- again: simulate --brokers {}{kind} --seed {seed} --trace", options.brokers);
    }
    let minimum = options.minimum();
    if minimum.is_empty() && !failed {
        println!("No violation.");
    }
    if totals.seeds >= COVERED_FROM && !failed && !minimum.is_empty() {
        for name in minimum.iter().filter(|name| totals.counts.get(name) == 0) {
            failed = true;
            println!("NOT COVERED: {name}");
        }
        if !failed {
            println!(
                "No violation. Every one of {} coverage counters is above zero.",
                minimum.len()
            );
        }
    }
    if failed { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

/// Transaction bugs that random seeds catch. `GrantDespiteStagedOffset` is missing because it needs the rare event
/// order of its scenario.
const TRANSACTION_BUGS: &[Bug] = &[
    Bug::NoConnectionFence,
    Bug::AppendBeforeJoin,
    Bug::StableOffsetTooHigh,
    Bug::AbortedRecordSupersedes,
    Bug::RetryForgetsLostAnswer,
];

fn planted(options: &Options) -> ExitCode {
    const STARTS: [u64; 5] = [1, 10_001, 20_001, 30_001, 40_001];
    let bound = options.seeds.unwrap_or(500);
    std::panic::set_hook(Box::new(|_| {}));
    let bugs = match options.brokers {
        _ if options.moves => Bug::MOVES,
        _ if options.transactions => TRANSACTION_BUGS,
        _ if options.growth => Bug::GROWTH,
        _ if options.healing => Bug::HEALING,
        _ if options.pools => Bug::POOLS,
        _ if options.forger => Bug::FORGER,
        _ if options.deadlines => Bug::OUTCOMES,
        _ if options.secure => Bug::ACCESS,
        _ if options.kafka && options.queues => Bug::SHARE_GROUPS,
        _ if options.kafka => KAFKA_BUGS,
        _ if options.groups && options.queues => &[Bug::GROUPS, Bug::QUEUES].concat()[..],
        _ if options.groups => Bug::GROUPS,
        _ if options.queues => Bug::QUEUES,
        1 => Bug::ONE_BROKER,
        _ => CLUSTER_BUGS,
    };
    let lines = Mutex::new(vec![None; bugs.len()]);
    share_out(options.jobs, bugs.len() as u64, |index| {
        let bug = bugs[index as usize];
        let mut counts = Vec::new();
        let mut example = String::new();
        for start in STARTS {
            let caught = if bug == Bug::SupersededResurrected {
                // The truncation that triggers this bug is too rare in a whole broker, whereas the sweep produces
                // nothing else.
                long::lives_until_caught(bug, truncation, start, bound)
                    .map(|(count, sign)| (count, format!("sweep: {sign}")))
            } else {
                seeds_until_caught(bug, options.brokers, start, bound)
                    .map(|(count, sign)| (count, sign.to_string()))
            };
            match caught {
                Some((count, sign)) => {
                    counts.push(count);
                    example = sign;
                }
                None => counts.push(u64::MAX),
            }
        }
        eprintln!("{bug:?}: {counts:?} {example}");
        let mut lines = lines.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        lines[index as usize] = Some((bug, counts, example));
        ControlFlow::Continue(())
    });
    let lines = lines.into_inner().unwrap_or_else(|poisoned| poisoned.into_inner());
    let mut failed = false;
    let mut always = 0;
    let mut all = Vec::new();
    let show = |count: u64| if count == u64::MAX { "never".to_owned() } else { count.to_string() };
    println!(
        "{:<26} {:<36} {:>6}  first sign",
        "planted bug", "seeds until caught, by start", "median"
    );
    for (bug, counts, example) in lines.into_iter().flatten() {
        let mut sorted = counts.clone();
        sorted.sort_unstable();
        let median = sorted[sorted.len() / 2];
        let counts: Vec<String> = counts.into_iter().map(show).collect();
        failed |= sorted.contains(&u64::MAX);
        always += usize::from(!sorted.contains(&u64::MAX));
        all.push(median);
        let example: String = example.chars().take(90).collect();
        println!(
            "{:<26} {:<36} {:>6}  {example}",
            format!("{bug:?}"),
            counts.join(" "),
            show(median)
        );
    }
    all.sort_unstable();
    println!(
        "{} bugs, {always} of them caught from each of {} starts within {bound} seeds; the median \
         of the medians is {}, the greatest {}",
        all.len(),
        STARTS.len(),
        show(all[all.len() / 2]),
        all.last().map_or_else(String::new, |most| show(*most)),
    );
    if failed { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}
