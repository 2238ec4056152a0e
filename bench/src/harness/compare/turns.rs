//! Measures two brokers, or one broker with two configurations. Both run the whole time and are measured alternately,
//! so that slow drift in the machine affects both.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use clap::Args;
use corelog_broker::IoBackend;
use corelog_protocol::random::Random;
use corelog_rig::interrupt::Interrupted;
use corelog_rig::run::Measured;
use corelog_rig::scenario::Scenario;
use corelog_rig::schedule::Plan;
use corelog_rig::verdict::{BLOCKS_MIN, Pairing};

use super::{Blocks, Noise, Sides, are_too_many, quiet};
use crate::harness::host::Host;
use crate::harness::outcome::is_noisy;
use crate::harness::scenario::{parse_pair, shipped};
use crate::harness::target::{Kind, Session, Target};
use crate::harness::{scenario, stem};

const NOISE: Noise = Noise { typical: 0.05, tail: 0.25 };

#[derive(Args)]
#[group(id = "turns")]
#[command(next_help_heading = "Brokers in turns")]
pub struct Arguments {
    /// Scenario to run if the sides are brokers
    #[arg(long, default_value = "single-durable")]
    scenario: String,
    /// Number of measurement pairs
    #[arg(long, default_value_t = 30)]
    rounds: usize,
    /// Length of each measurement
    #[arg(long, default_value_t = 1.0)]
    seconds: f64,
    /// Environment variable for B's broker
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_pair)]
    b_env: Vec<(String, String)>,
    /// Give B's broker a cluster key, as `broker.secure` does
    #[arg(long)]
    b_secure: bool,
    /// Layouts from `corelog-tune plan` for the two brokers and their load
    #[arg(long, num_args = 2, value_names = ["A", "B"])]
    layouts: Vec<PathBuf>,
    /// Before each measurement print `turn A` or `turn B`, and wait for a line on stdin
    #[arg(long)]
    step: bool,
}

impl Arguments {
    pub fn changes_a_broker(&self) -> bool {
        self.b_secure || !self.b_env.is_empty() || !self.layouts.is_empty()
    }
}

struct Side {
    letter: char,
    name: String,
    scenario: Scenario,
    session: Session,
    blocks: Blocks,
    noisy_count: usize,
    bench_limits: Vec<String>,
    is_clean: bool,
}

pub fn measure(given: [&str; 2], target: &Target, arguments: &Arguments) -> Result<Sides> {
    ensure!(
        !target.is_running() && matches!(target.driver, Kind::Corelog | Kind::Kafka),
        "`compare` starts both sides, which it can do with Corelog only: use `run` on each broker, and compare the two folders"
    );
    let mut a = Side::start('A', given[0], target, arguments)?;
    let mut b = Side::start('B', given[1], target, arguments)?;
    let is_open_loop = a.scenario.schedule.is_open();
    ensure!(
        is_open_loop == b.scenario.schedule.is_open(),
        "one side is an open loop and the other a closed one: they have no figure in common"
    );

    // If only one of the layouts has the pool, the other side serves the topics on its ordinary shards. If neither has
    // it, keep the pool in the scenario, so that the brokers will reject the topics.
    match (a.has_its_pool(), b.has_its_pool()) {
        (false, true) => a.scenario.topics.pool = None,
        (true, false) => b.scenario.topics.pool = None,
        _ => {}
    }

    let is_interrupted = match take_turns([&mut a, &mut b], arguments) {
        Err(error) if error.is::<Interrupted>() && a.blocks.len() >= BLOCKS_MIN => true,
        result => result.map(|()| false)?,
    };

    let rounds = a.blocks.len();
    let noisy_count = a.noisy_count + b.noisy_count;
    let host = Host::look(a.session.folder());
    let mut notes = vec![format!(
        "{rounds} pairs of {} s in turns, on {}, commit {}.",
        arguments.seconds,
        host.describe(),
        host.commit
    )];
    let is_bench_saturated = are_too_many(a.bench_limits.len() + b.bench_limits.len(), 2 * rounds);
    notes.extend(a.bench_limits.pop().or(b.bench_limits.pop()).filter(|_| is_bench_saturated));
    Ok(Sides {
        io_backends: Some([a.io_backend(), b.io_backend()]),
        a: format!("{}, I/O by {}", a.name, a.io_backend()),
        b: format!("{}, I/O by {}", b.name, b.io_backend()),
        notes,
        quiet: quiet(noisy_count, 2 * rounds),
        is_noisy: are_too_many(noisy_count, 2 * rounds),
        is_clean: a.is_clean && b.is_clean,
        is_bench_saturated,
        is_interrupted,
        is_open_loop,
        blocks: [a.blocks, b.blocks],
        pairing: Pairing::Paired,
        noise: NOISE,
    })
}

fn take_turns(mut sides: [&mut Side; 2], arguments: &Arguments) -> Result<()> {
    let mut random = Random::new(corelog_rig::unix_nanos());
    for round in 0..=arguments.rounds {
        // With a fixed order, a periodic stall could always hit the same side.
        if random.below(2) == 1 {
            sides.reverse();
        }
        let first = sides[0].take_turn(arguments)?;
        let second = sides[1].take_turn(arguments)?;

        // The first pair warms both sides up.
        if round > 0 {
            sides[0].count(&first);
            sides[1].count(&second);
        }
    }
    Ok(())
}

impl Side {
    fn start(letter: char, given: &str, target: &Target, arguments: &Arguments) -> Result<Self> {
        let mut target = target.clone();
        let is_scenario = [".toml", ".yaml", ".yml"].iter().any(|end| given.ends_with(end))
            || shipped::text(given).is_some();
        if !is_scenario && given != "own" {
            ensure!(
                ![".json", ".html"].iter().any(|end| given.ends_with(end)),
                "{given} is not a broker's program: to compare stored results, name their folders"
            );
            target.binary = Some(given.into());
        }

        let file = if is_scenario { given } else { &arguments.scenario };
        let mut scenario = scenario::read(file)?.as_trial(arguments.seconds)?;
        scenario.check().context(file.to_owned())?;
        if let Plan::Spike { at_seconds, for_seconds, .. } = scenario.schedule {
            let end = at_seconds + for_seconds;
            ensure!(
                end <= scenario.seconds && end > scenario.warm_up_seconds,
                "{file}: a turn of {} s does not measure the spike, which ends at {end} s: \
                 give --seconds {end}, or compare two results of `run`",
                scenario.seconds
            );
        }

        let mut name = format!("{}, {}", stem(given), scenario.title);
        let is_b = letter == 'B';
        if is_b {
            target.variables.clone_from(&arguments.b_env);
            scenario.broker.secure |= arguments.b_secure;
        }
        if scenario.broker.secure {
            name += ", secured";
        }
        if let Some(layout) = arguments.layouts.get(usize::from(is_b)) {
            name = format!("layout {}, {name}", stem(&layout.to_string_lossy()));
            target.layout = Some(layout.clone());
        }

        let session = Session::start(&target, &scenario)?;
        Ok(Self {
            letter,
            name,
            scenario,
            session,
            blocks: Blocks::default(),
            noisy_count: 0,
            bench_limits: Vec::new(),
            is_clean: true,
        })
    }

    fn has_its_pool(&self) -> bool {
        self.scenario.topics.pool.as_ref().is_some_and(|pool| self.session.has_pool(pool))
    }

    fn take_turn(&mut self, arguments: &Arguments) -> Result<Measured> {
        if arguments.step {
            println!("turn {}", self.letter);
            let bytes = std::io::stdin().read_line(&mut String::new())?;
            ensure!(bytes > 0, "--step: stdin was closed");
        }
        let measured = self.session.measure(&self.scenario)?;
        self.is_clean &= measured.is_clean() && measured.is_all_acknowledged();
        Ok(measured)
    }

    fn count(&mut self, measured: &Measured) {
        let totals = &measured.samples.totals;
        let per_second = measured.per_second(&self.scenario);
        self.blocks.push(totals.response.histogram(), totals.end_to_end.histogram(), per_second);
        self.noisy_count += usize::from(is_noisy(&self.scenario, &measured.conditions));
        self.bench_limits.extend(measured.conditions.bench_limit());
    }

    fn io_backend(&self) -> &'static str {
        self.session.io_backend.map_or("?", IoBackend::name)
    }
}
