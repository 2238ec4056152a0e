//! Three clusters take over a bucket from each other, while the bucket loses claims and restore points.
//!
//! A cluster checks the bucket in one step and writes in a later one, so each write may be based on a stale check.

use stateright::{Model, Property};

const CLUSTERS: usize = 3;

#[derive(Clone, Copy, Debug)]
pub struct Ownership {
    /// Number of objects that the bucket may lose.
    pub losses: u8,
    pub planted: Option<Error>,
}

/// A rule that is broken on purpose.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Error {
    RewritesWithoutOwnPoint,
    RewritesUnconditionally,
    IgnoresLaterPoints,
    IgnoresOwnerOfClaim,
}

impl Error {
    pub const ALL: [Self; 4] = [
        Self::RewritesWithoutOwnPoint,
        Self::RewritesUnconditionally,
        Self::IgnoresLaterPoints,
        Self::IgnoresOwnerOfClaim,
    ];
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct State {
    /// The writer of each generation's claim, and of its newest restore point.
    claims: [Option<usize>; CLUSTERS],
    points: [Option<usize>; CLUSTERS],
    generations: [usize; CLUSTERS],
    steps: [Step; CLUSTERS],
    losses: u8,
    has_rewritten: bool,
    has_replaced_claim: bool,
}

/// The next step of a cluster.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
enum Step {
    #[default]
    TakeOver,
    Look,
    StorePoint,
    RewriteClaim,
    Superseded,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    Step(usize),
    LoseClaim(usize),
    LosePoint(usize),
}

impl Ownership {
    fn has(&self, error: Error) -> bool {
        self.planted == Some(error)
    }

    /// Checks the bucket and returns the resulting step. A cluster that is in doubt only checks again.
    fn look(&self, state: &State, cluster: usize) -> Step {
        let generation = state.generations[cluster];
        let has_later =
            |objects: &[Option<usize>]| objects[generation + 1..].iter().any(Option::is_some);
        if has_later(&state.claims)
            || has_later(&state.points) && !self.has(Error::IgnoresLaterPoints)
        {
            return Step::Superseded;
        }

        let has_own_point = state.points[generation] == Some(cluster);
        match state.claims[generation] {
            Some(owner) if owner == cluster || self.has(Error::IgnoresOwnerOfClaim) => {
                Step::StorePoint
            }
            Some(_) => Step::Superseded,
            None if has_own_point || self.has(Error::RewritesWithoutOwnPoint) => Step::RewriteClaim,
            None => Step::Look,
        }
    }

    fn step(&self, state: &mut State, cluster: usize) -> Step {
        let generation = state.generations[cluster];
        match state.steps[cluster] {
            Step::TakeOver => {
                let newest =
                    (0..CLUSTERS).rfind(|at| state.claims[*at].or(state.points[*at]).is_some());
                let next = newest.map_or(0, |newest| newest + 1);
                state.generations[cluster] = next;
                state.claims[next] = Some(cluster);
            }
            Step::Look => return self.look(state, cluster),
            Step::StorePoint => {
                if *state.points[generation].get_or_insert(cluster) != cluster {
                    return Step::Superseded;
                }
            }
            Step::RewriteClaim => {
                if state.claims[generation].is_none() || self.has(Error::RewritesUnconditionally) {
                    state.has_replaced_claim |= state.claims[generation].replace(cluster).is_some();
                    state.has_rewritten = true;
                }
            }
            Step::Superseded => return Step::Superseded,
        }
        Step::Look
    }

    fn is_owner(&self, state: &State, cluster: usize) -> bool {
        !matches!(state.steps[cluster], Step::TakeOver | Step::Superseded)
            && matches!(self.look(state, cluster), Step::StorePoint | Step::RewriteClaim)
    }
}

impl Model for Ownership {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        actions.extend((0..CLUSTERS).map(Action::Step));
        if state.losses < self.losses {
            actions.extend((0..CLUSTERS).map(Action::LoseClaim));
            actions.extend((0..CLUSTERS).map(Action::LosePoint));
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match action {
            Action::Step(cluster) => state.steps[cluster] = self.step(&mut state, cluster),
            Action::LoseClaim(generation) => _ = state.claims[generation].take()?,
            Action::LosePoint(generation) => _ = state.points[generation].take()?,
        }
        state.losses += u8::from(!matches!(action, Action::Step(_)));
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always("a look confirms at most one owner", |model, state| {
                (0..CLUSTERS).filter(|cluster| model.is_owner(state, *cluster)).count() <= 1
            }),
            Property::<Self>::always("no claim is replaced", |_, state| !state.has_replaced_claim),
            Property::<Self>::sometimes("a claim is written again", |_, state| state.has_rewritten),
        ]
    }
}
