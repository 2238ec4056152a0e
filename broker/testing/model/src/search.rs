//! Runs the checker, either for a full exploration or to search for the shortest counterexample.

use std::hash::Hash;

use stateright::{Checker, HasDiscoveries, Model, Path};

use crate::action::Action;
use crate::config::Config;
use crate::model::Lane;
use crate::state::State;

/// Result of an exploration.
#[derive(Clone, Debug)]
pub struct Explored {
    /// Distinct states. States that differ only by a permutation of the replicas count once.
    pub states: usize,
    /// Number of transitions between these states.
    pub steps: usize,
    /// Maximum depth: the length of the shortest path to the most distant state.
    pub depth: usize,
}

/// A violated property, and the steps that lead to the violation.
pub type Counterexample = (&'static str, Path<State, Action>);

/// Visits every state within the bounds. Fails with a counterexample, or, if an example never occurred, with its name
/// and no steps.
pub fn explore(config: Config, threads: usize) -> Result<Explored, Box<Counterexample>> {
    let checker = Lane(config)
        .checker()
        .threads(threads)
        .finish_when(HasDiscoveries::AnyFailures)
        .spawn_bfs()
        .join();
    if let Some(found) = failure(&checker) {
        return Err(Box::new(found));
    }
    let missing = checker.model().properties().into_iter().find(|property| {
        !property.expectation.discovery_is_failure() && checker.discovery(property.name).is_none()
    });
    if let Some(property) = missing {
        let start = Path::from_actions(checker.model(), State::first(&config), [])
            .expect("the first state");
        return Err(Box::new((property.name, start)));
    }
    Ok(Explored {
        states: checker.unique_state_count(),
        steps: checker.state_count(),
        depth: checker.max_depth(),
    })
}

/// Visits every state of one of the smaller models, and returns their number.
///
/// # Errors
/// A broken property with its steps, or an example that never occurred, without steps.
pub fn count_states<M>(model: M) -> Result<usize, (&'static str, Vec<M::Action>)>
where
    M: Model + Send + Sync + 'static,
    M::State: Clone + Hash + PartialEq + Send + Sync,
    M::Action: Clone + PartialEq,
{
    let checker = model.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    for property in checker.model().properties() {
        let path = checker.discovery(property.name);
        if path.is_some() == property.expectation.discovery_is_failure() {
            return Err((property.name, path.map(Path::into_actions).unwrap_or_default()));
        }
    }
    Ok(checker.unique_state_count())
}

/// Returns the shortest counterexample within the bounds, if there is one.
pub fn shortest_counterexample(config: Config) -> Option<Counterexample> {
    let mut best: Option<Counterexample> = None;
    loop {
        let mut builder = Lane(config).checker().finish_when(HasDiscoveries::AnyFailures);
        if let Some((_, path)) = &best {
            // The limit counts states, not steps, so only shorter paths remain.
            builder = builder.target_max_depth(path.clone().into_actions().len() + 1);
        }
        match failure(&builder.spawn_bfs().join()) {
            Some(found) => best = Some(found),
            None => return best,
        }
    }
}

fn failure(checker: &impl Checker<Lane>) -> Option<Counterexample> {
    let broken =
        |name: &&'static str| checker.model().property(name).expectation.discovery_is_failure();
    let mut found: Vec<Counterexample> =
        checker.discoveries().into_iter().filter(|(name, _)| broken(name)).collect();
    found.sort_by_key(|(name, path)| (path.clone().into_actions().len(), *name));
    found.into_iter().next()
}
