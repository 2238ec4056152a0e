//! Model of a restore point: the controller cuts the journal and the lanes of [`Protocol`] while transactions run.
//!
//! A cut is the leader's whole log, including uncommitted entries. An invalidated attempt has no further steps here,
//! since the next one begins afresh. `README.md` has the rule.

use stateright::{Model, Property};

use super::Outcome;
use super::coordinator::{Coordinator, Record};
use super::lane::{ATTEMPTS_MAX, Batch, Fold, LANES};
use super::protocol::{self, Ending, Protocol};

/// The bounds of an exploration, and the rule by which the cuts are taken.
#[derive(Clone, Copy, Debug)]
pub struct Restore {
    pub protocol: Protocol,
    pub rule: Rule,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// The broker's rule: the journal has the same end and the same leader before the first cut and after the last.
    JournalUnchanged,
    AnyOrder,
    JournalFirst,
    JournalLast,
    /// Lanes may join a transaction during the cuts.
    DecisionsUnchanged,
    /// A new leader may continue the attempt, if its journal has the same length.
    LeadershipIgnored,
}

impl Rule {
    pub const SIMPLER: [Self; 5] = [
        Self::AnyOrder,
        Self::JournalFirst,
        Self::JournalLast,
        Self::DecisionsUnchanged,
        Self::LeadershipIgnored,
    ];
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct State {
    cluster: protocol::State,
    /// `None` until the attempt has begun.
    point: Option<Point>,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Point {
    /// The journal measurement that the rule compares, taken at the beginning.
    measure: usize,
    /// The transactions whose commit was acknowledged before the attempt began.
    promised: [bool; ATTEMPTS_MAX],
    journal: Option<Vec<Record>>,
    lanes: [Option<Fold>; LANES],
    is_stored: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    Cluster(protocol::Action),
    Hold,
    TakeJournal,
    TakeLane(usize),
    /// The journal is checked, and each log has committed its cut.
    Store,
}

impl Restore {
    pub const TWO_LANES: Self = Self {
        protocol: Protocol { reconnects: 0, rebalances: false, ..Protocol::TWO_LANES },
        rule: Rule::JournalUnchanged,
    };
    pub const LARGE: [Self; 2] = [
        Self { protocol: Protocol { reconnects: 0, ..Protocol::VERSION_TWO }, ..Self::TWO_LANES },
        Self { protocol: Protocol { reconnects: 0, ..Protocol::VERSION_ONE }, ..Self::TWO_LANES },
    ];

    fn measure(&self, journal: &[Record]) -> usize {
        match self.rule {
            Rule::JournalUnchanged | Rule::LeadershipIgnored => journal.len(),
            Rule::DecisionsUnchanged => Coordinator::load(journal).decisions.len(),
            Rule::AnyOrder | Rule::JournalFirst | Rule::JournalLast => 0,
        }
    }

    fn begin(&self, cluster: &protocol::State) -> Point {
        let is_promised = |attempt: usize| {
            cluster
                .attempts
                .get(attempt)
                .is_some_and(|known| known.ending == Ending::Answered(Outcome::Commit))
        };
        Point {
            measure: self.measure(&cluster.journal),
            promised: std::array::from_fn(is_promised),
            journal: None,
            lanes: std::array::from_fn(|lane| (lane >= self.protocol.lanes).then(Fold::default)),
            is_stored: false,
        }
    }

    /// Whether the attempt can still succeed after this step of the cluster.
    fn survives(&self, point: &Point, action: protocol::Action) -> bool {
        use protocol::Action::{CommitJournal, CommitLane, FailCoordinator, FailLane};
        match action {
            CommitJournal | CommitLane { .. } => true,
            FailCoordinator | FailLane { .. } => self.rule == Rule::LeadershipIgnored,
            // Once all cuts are taken, no other step changes the restore point.
            _ => !point.is_taken(),
        }
    }
}

impl Point {
    fn is_taken(&self) -> bool {
        self.journal.is_some() && self.lanes.iter().all(Option::is_some)
    }

    /// The batch of an attempt in a lane, after the restored broker has ended all transactions that it can.
    fn restored(&self, attempt: usize, lane: usize) -> Batch {
        let (Some(journal), Some(lane_cut)) = (&self.journal, self.lanes[lane]) else {
            return Batch::Absent;
        };
        let (Batch::Unstable, Some(unfinished)) = (lane_cut.batches[attempt], lane_cut.unfinished)
        else {
            return lane_cut.batches[attempt];
        };

        // A coordinator keeps only its last decision, and the restore aborts its open transaction.
        let coordinator = Coordinator::load(journal);
        let decided = coordinator.decisions.last().map(|last| (last.transaction, last.outcome));
        let mut known =
            decided.into_iter().chain(coordinator.open.map(|open| (open, Outcome::Abort)));
        let sent = known.find(|(known, _)| known.number == unfinished.number && known.lanes[lane]);
        unfinished
            .outcome
            .or(sent.map(|(_, outcome)| outcome))
            .map_or(Batch::Unstable, Batch::Ended)
    }
}

/// For each attempt in a stored restore point, returns whether its commit was promised, and the restored batches that
/// it sent.
fn restored_attempts(state: &State) -> impl Iterator<Item = (bool, Vec<Batch>)> {
    let stored = state.point.iter().filter(|point| point.is_stored);
    stored.flat_map(|point| {
        state.cluster.attempts.iter().enumerate().map(|(index, attempt)| {
            let lanes = (0..LANES).filter(|lane| attempt.sent[*lane]);
            (point.promised[index], lanes.map(|lane| point.restored(index, lane)).collect())
        })
    })
}

impl Model for Restore {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        self.protocol
            .init_states()
            .into_iter()
            .map(|cluster| State { cluster, point: None })
            .collect()
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let mut steps = Vec::new();
        self.protocol.actions(&state.cluster, &mut steps);
        let Some(point) = &state.point else {
            return actions.extend(steps.into_iter().map(Action::Cluster).chain([Action::Hold]));
        };
        if point.is_stored {
            return;
        }
        actions.extend(
            steps.into_iter().filter(|step| self.survives(point, *step)).map(Action::Cluster),
        );

        let untaken: Vec<_> = (0..LANES).filter(|lane| point.lanes[*lane].is_none()).collect();
        if point.journal.is_none() && (self.rule != Rule::JournalLast || untaken.is_empty()) {
            actions.push(Action::TakeJournal);
        }
        if point.journal.is_some() || self.rule != Rule::JournalFirst {
            actions.extend(untaken.into_iter().map(Action::TakeLane));
        }

        let cluster = &state.cluster;
        let is_committed = cluster.committed == cluster.journal.len()
            && cluster.lanes.iter().all(|lane| lane.tail.is_empty());
        if point.is_taken() && is_committed {
            actions.push(Action::Store);
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let cluster = match action {
            Action::Cluster(step) => self.protocol.next_state(&last.cluster, step)?,
            _ => last.cluster.clone(),
        };
        let mut point = match (&last.point, action) {
            (_, Action::Hold) => self.begin(&cluster),
            (Some(point), _) => point.clone(),
            (None, _) => return Some(State { cluster, point: None }),
        };

        match action {
            Action::Cluster(_) | Action::Hold => {}
            Action::TakeJournal => point.journal = Some(cluster.journal.clone()),
            Action::TakeLane(lane) => point.lanes[lane] = Some(cluster.lanes[lane].leader()),
            Action::Store => point.is_stored = true,
        }

        // Under one leader a journal only grows, so the check at the end would fail as well.
        let is_checked = point.is_stored || self.rule != Rule::LeadershipIgnored;
        let is_void = is_checked && self.measure(&cluster.journal) != point.measure;
        (!is_void).then_some(State { cluster, point: Some(point) })
    }

    fn properties(&self) -> Vec<Property<Self>> {
        const COMMITTED: Batch = Batch::Ended(Outcome::Commit);
        vec![
            Property::always("T1: a restored transaction is whole", |_, state| {
                restored_attempts(state).all(|(_, batches)| {
                    !batches.contains(&COMMITTED) || batches.iter().all(|batch| *batch == COMMITTED)
                })
            }),
            Property::always(
                "I30: a point has each commit that was answered before it",
                |_, state| {
                    restored_attempts(state)
                        .all(|(is_promised, batches)| !is_promised || batches.contains(&COMMITTED))
                },
            ),
            Property::always("T5: no restored transaction hangs", |_, state| {
                restored_attempts(state).all(|(_, batches)| !batches.contains(&Batch::Unstable))
            }),
            Property::sometimes(
                "a point has a commit that no lane has learned of",
                |_, state: &State| {
                    let mut cuts =
                        state.point.iter().flat_map(|point| point.lanes.iter().flatten());
                    restored_attempts(state).any(|(_, batches)| batches.contains(&COMMITTED))
                        && cuts.all(|cut| !cut.batches.contains(&COMMITTED))
                },
            ),
        ]
    }
}
