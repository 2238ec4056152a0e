//! Command line of the model checker.
//!
//! - `corelog-model small [name] | large [name]`: explores bounds exhaustively, and prints the number of states.
//! - `corelog-model cleaning`: explores the rules of cleaning, and finds their planted bugs.
//! - `corelog-model transactions`: the same for the rules of transactions.
//! - `corelog-model moves`: explores the larger bounds of a partition's move between lanes.
//! - `corelog-model planted`: prints the shortest counterexample for each planted bug.
//! - `corelog-model show <error>`: prints the steps of that counterexample.

use std::fmt::Debug;
use std::hash::Hash;
use std::process::ExitCode;
use std::time::Instant;

use corelog_model::cleaning::{self, Cleaning};
use corelog_model::explorations::{Exploration, LARGE, SMALL};
use corelog_model::moves::Move;
use corelog_model::planted::Planted;
use corelog_model::search::{Counterexample, count_states, explore, shortest_counterexample};
use corelog_model::transactions::compaction::{self, Compaction};
use corelog_model::transactions::one_lane::{self, OneLane};
use corelog_model::transactions::protocol::{self, Protocol};
use corelog_model::transactions::restore::{Restore, Rule};
use stateright::Model;

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let done = match args[..] {
        [] => explore_each(&SMALL, "") && explore_cleaning(),
        ["cleaning"] => explore_cleaning(),
        ["transactions"] => explore_transactions(),
        ["restore"] => explore_restore(),
        ["moves"] => holds(Move::LARGE),
        ["small"] => explore_each(&SMALL, ""),
        ["small", name] => explore_each(&SMALL, name),
        ["large"] => explore_each(&LARGE, ""),
        ["large", name] => explore_each(&LARGE, name),
        ["planted"] => hunt_each(),
        ["show", name] => show(name),
        _ => {
            eprintln!(
                "corelog-model small [name] | large [name] | cleaning | transactions | restore | moves | planted | show <error>"
            );
            false
        }
    };
    if done { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn explore_each(explorations: &[Exploration], wanted: &str) -> bool {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    println!("| bounds | states | steps | depth | seconds |\n| --- | --- | --- | --- | --- |");
    for (name, config) in explorations.iter().filter(|(name, _)| name.contains(wanted)) {
        let started = Instant::now();
        match explore(*config, threads) {
            Ok(explored) => {
                let seconds = started.elapsed().as_secs();
                println!(
                    "| {name} | {} | {} | {} | {seconds} |",
                    explored.states, explored.steps, explored.depth
                );
            }
            Err(found) => {
                println!("{name}: {config:?}");
                tell(&found);
                return false;
            }
        }
    }
    true
}

fn explore_cleaning() -> bool {
    let planted = |error| Cleaning { planted: Some(error), ..Cleaning::SMALL };
    Cleaning::LARGE.into_iter().all(holds)
        && cleaning::Error::ALL.map(planted).into_iter().all(|planted| !holds(planted))
}

fn explore_transactions() -> bool {
    let one_lane = |error| OneLane { planted: Some(error), ..OneLane::BOUNDS };
    let compaction = |error| Compaction { planted: Some(error), ..Compaction::SMALL };
    Protocol::SMALL.into_iter().all(holds)
        && protocol::Error::ALL.into_iter().all(|error| !holds(error.bounds()))
        && holds(OneLane::BOUNDS)
        && one_lane::Error::ALL.map(one_lane).into_iter().all(|planted| !holds(planted))
        && compaction::Error::ALL.map(compaction).into_iter().all(|planted| !holds(planted))
        && holds(Compaction::LARGE)
        && Protocol::LARGE.into_iter().all(holds)
}

fn explore_restore() -> bool {
    holds(Restore::TWO_LANES)
        && Rule::SIMPLER.into_iter().all(|rule| !holds(Restore { rule, ..Restore::TWO_LANES }))
        && Restore::LARGE.into_iter().all(holds)
}

/// Explores one of the smaller models, and prints the result. Returns true if it has no counterexample.
fn holds<M>(model: M) -> bool
where
    M: Model + Debug + Send + Sync + 'static,
    M::State: Clone + Hash + PartialEq + Send + Sync,
    M::Action: Clone + PartialEq + Debug,
{
    print!("{model:?}");
    let found = count_states(model);
    match &found {
        Ok(states) => println!(": {states} states, no counterexample"),
        Err((property, steps)) => println!(" breaks \"{property}\": {steps:?}"),
    }
    found.is_ok()
}

fn hunt_each() -> bool {
    let mut all_found = true;
    println!("| error | steps | property |\n| --- | --- | --- |");
    for planted in Planted::ALL {
        match shortest_counterexample(planted.bounds()) {
            Some((property, path)) => {
                println!("| `{planted:?}` | {} | {property} |", path.into_actions().len())
            }
            None => {
                println!("| `{planted:?}` | not found | |");
                all_found = false;
            }
        }
    }
    all_found
}

fn show(name: &str) -> bool {
    let Some(planted) = Planted::ALL.into_iter().find(|planted| format!("{planted:?}") == name)
    else {
        eprintln!("no error is called {name}");
        return false;
    };
    let found = shortest_counterexample(planted.bounds());
    if let Some(found) = &found {
        tell(found);
    }
    found.is_some()
}

fn tell((property, path): &Counterexample) {
    println!("broken or never seen: {property}");
    for (state, action) in path.clone().into_vec() {
        for (id, replica) in state.replicas.iter().enumerate() {
            println!(
                "      {id}: {:?} promised {} accepted {} {:?}",
                replica.log, replica.promised, replica.accepted, replica.role
            );
        }
        if let Some(action) = action {
            println!("{action:?}");
        }
    }
}
