//! Model of the transactions of one transactional id: its producers, its coordinator and two lanes.
//!
//! An attempt is a transaction as a producer sees it. The next attempt either follows the response to `End`, or belongs
//! to a new producer that has sent `Init`. In that case the earlier producer continues as a zombie.
//!
//! A sent message may arrive at any later time, any number of times, or never. So batches, `Join` responses, decisions
//! and confirmations need no state of their own: they can be derived from the attempts and the journal's prefixes.
//! `End` is the exception, because the connection fence depends on the connection that carries it.

use stateright::{Model, Property};

use super::Outcome;
use super::coordinator::{Coordinator, Decision, Record};
use super::lane::{Batch, Entry, GROUP_HOME, LANES, Lane};

/// The bounds of an exploration, and its planted bug.
#[derive(Clone, Copy, Debug)]
pub struct Protocol {
    pub version: Version,
    /// Number of transactions that producers begin: at most three.
    pub attempts: usize,
    /// Number of lanes that get batches: one or two.
    pub lanes: usize,
    /// Total number of leader changes, at the coordinator and in the lanes.
    pub failovers: u8,
    /// How many times a producer abandons its connection and retries `End` on a new one.
    pub reconnects: u8,
    /// Whether the group may give the input partition to another member.
    pub rebalances: bool,
    pub planted: Option<Error>,
}

/// Version of Kafka's transaction protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Version {
    /// The producer adds each lane itself, keeps its epoch, and awaits its batches before it aborts.
    One,
    /// Version 1, with a producer that aborts while a batch is in flight. No broker can make that safe.
    OneWithAbandonedBatches,
    /// Lanes join implicitly, and each transaction has its own epoch. The native protocol works this way too.
    Two,
}

/// A transaction rule of `README.md` that is broken on purpose.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Error {
    /// A lane joins a transaction whose decision it has seen.
    LateJoinAnswerAccepted,
    /// A lane with no open transaction confirms a decision without recording it.
    ConfirmedWithoutEnd,
    /// A resent decision ends the next transaction.
    DecisionEndsAnyTransaction,
    /// The coordinator responds for the next transaction before all lanes have confirmed the previous one.
    NextTransactionNotHeld,
    NoConnectionFence,
    AppendBeforeJoin,
    DecisionSentBeforeCommit,
    EndAnsweredBeforeCommit,
    ConfirmedBeforeDone,
    OldEpochMayEnd,
    GrantDespiteStagedOffset,
    FormerMemberMayStage,
}

impl Error {
    pub const ALL: [Self; 12] = [
        Self::LateJoinAnswerAccepted,
        Self::ConfirmedWithoutEnd,
        Self::DecisionEndsAnyTransaction,
        Self::NextTransactionNotHeld,
        Self::NoConnectionFence,
        Self::AppendBeforeJoin,
        Self::DecisionSentBeforeCommit,
        Self::EndAnsweredBeforeCommit,
        Self::ConfirmedBeforeDone,
        Self::OldEpochMayEnd,
        Self::GrantDespiteStagedOffset,
        Self::FormerMemberMayStage,
    ];

    /// Bounds within which this bug has a counterexample. Without the bug, they have none.
    pub fn bounds(self) -> Protocol {
        let bounds = match self {
            Self::NextTransactionNotHeld | Self::NoConnectionFence => Protocol::VERSION_ONE,
            Self::DecisionSentBeforeCommit
            | Self::GrantDespiteStagedOffset
            | Self::FormerMemberMayStage => Protocol::TWO_LANES,
            _ => Protocol::VERSION_TWO,
        };
        Protocol { planted: Some(self), ..bounds }
    }
}

/// A producer's progress in ending its attempt.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum Ending {
    NotRequested,
    Requested(Outcome),
    /// The coordinator responds when the decision at this journal offset is committed.
    Held(Outcome, u8),
    Answered(Outcome),
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct Attempt {
    epoch: u8,
    /// Version 1: the lanes that the producer has asked to add.
    adding: [bool; LANES],
    pub sent: [bool; LANES],
    pub ending: Ending,
    /// The producer's current connection to the coordinator. Connections are numbered as they are accepted.
    connection: u8,
}

impl Attempt {
    fn new(epoch: u8, connection: u8) -> Self {
        let none = [false; LANES];
        Self { epoch, adding: none, sent: none, ending: Ending::NotRequested, connection }
    }
}

/// An `End` in flight. It arrives at most once.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct EndRequest {
    attempt: usize,
    outcome: Outcome,
    connection: u8,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct State {
    pub(super) attempts: Vec<Attempt>,
    pub(super) journal: Vec<Record>,
    /// Number of committed records in the journal.
    pub(super) committed: usize,
    pub(super) lanes: [Lane; LANES],
    end_requests: Vec<EndRequest>,
    /// Version 1: the coordinator ignores an `End` from any connection older than this one.
    newest_connection: u8,
    pub(super) failovers: u8,
    reconnects: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    /// The coordinator gets the `Init` of a new producer.
    Init,
    /// The newest producer begins its next transaction.
    Begin,
    /// Version 1: the producer asks to add the lane.
    Add {
        attempt: usize,
        lane: usize,
    },
    Send {
        attempt: usize,
        lane: usize,
    },
    RequestEnd {
        attempt: usize,
        outcome: Outcome,
    },
    Reconnect {
        attempt: usize,
    },
    /// The coordinator gets the lane's `Join`, or the producer's request to add it.
    Join {
        attempt: usize,
        lane: usize,
    },
    /// The coordinator gets the `End` with this index among those in flight.
    End {
        request: usize,
    },
    TimeOut,
    CommitJournal,
    FailCoordinator,
    /// The lane receives the batch. If it has to join first, it receives a response that was sent when the journal
    /// ended at `journal_end`.
    Append {
        attempt: usize,
        lane: usize,
        journal_end: Option<u8>,
    },
    /// The lane gets the decision about the transaction with this number.
    Decide {
        lane: usize,
        number: u8,
    },
    Grant,
    CommitLane {
        lane: usize,
    },
    FailLane {
        lane: usize,
    },
}

impl State {
    /// The state that the coordinator acts on, which includes uncommitted records.
    fn coordinator(&self) -> Coordinator {
        Coordinator::load(&self.journal)
    }

    pub(super) fn committed_coordinator(&self) -> Coordinator {
        Coordinator::load(&self.journal[..self.committed])
    }

    fn is_confirmed(&self, decision: &Decision) -> bool {
        let mut lanes = self.lanes.iter().zip(decision.transaction.lanes);
        lanes.all(|(lane, joined)| !joined || lane.has_confirmed(decision.transaction.number))
    }

    fn has_ending_transaction(&self, coordinator: &Coordinator) -> bool {
        coordinator.decisions.last().is_some_and(|decision| !self.is_confirmed(decision))
    }
}

impl Protocol {
    pub const VERSION_TWO: Self = Self {
        version: Version::Two,
        attempts: 2,
        lanes: 1,
        failovers: 1,
        reconnects: 1,
        rebalances: false,
        planted: None,
    };
    pub const VERSION_ONE: Self = Self { version: Version::One, ..Self::VERSION_TWO };
    pub const TWO_LANES: Self =
        Self { attempts: 1, lanes: 2, rebalances: true, ..Self::VERSION_TWO };
    pub const SMALL: [Self; 3] = [Self::VERSION_TWO, Self::VERSION_ONE, Self::TWO_LANES];
    pub const LARGE: [Self; 2] = [
        Self { attempts: 3, reconnects: 0, ..Self::VERSION_TWO },
        Self { failovers: 2, ..Self::VERSION_ONE },
    ];

    fn has(&self, error: Error) -> bool {
        self.planted == Some(error)
    }

    /// Applies a producer step. These steps never change a log.
    fn producer_step(&self, state: &mut State, action: Action) -> Option<()> {
        match action {
            Action::Begin => {
                let last = *state.attempts.last()?;
                require(matches!(last.ending, Ending::Answered(_)))?;
                require(self.has_attempts_left(state))?;
                let epoch = last.epoch + u8::from(self.version == Version::Two);
                state.attempts.push(Attempt::new(epoch, last.connection));
            }
            Action::Add { attempt, lane } => {
                require(self.version != Version::Two)?;
                require(state.attempts[attempt].ending == Ending::NotRequested)?;
                state.attempts[attempt].adding[lane] = true;
            }
            Action::Send { attempt, lane } => {
                let Attempt { epoch, adding, ending, .. } = state.attempts[attempt];
                require(ending == Ending::NotRequested)?;
                if self.version != Version::Two {
                    require(adding[lane])?;
                    self.join_answer(state, state.committed, epoch, lane)?;
                }
                state.attempts[attempt].sent[lane] = true;
            }
            Action::RequestEnd { attempt, outcome } => {
                let Attempt { sent, adding, ending, connection, .. } = state.attempts[attempt];
                require(ending == Ending::NotRequested && sent.contains(&true))?;
                let is_acknowledged = |lane: usize| {
                    state.lanes[lane].committed.batches[attempt] != Batch::Absent
                        || !(sent[lane] || adding[lane])
                };
                let may_abandon = outcome == Outcome::Abort && self.version != Version::One;
                require(may_abandon || (0..LANES).all(is_acknowledged))?;
                state.attempts[attempt].ending = Ending::Requested(outcome);
                state.end_requests.push(EndRequest { attempt, outcome, connection });
            }
            Action::Reconnect { attempt } => {
                require(state.reconnects < self.reconnects)?;
                let producer = &mut state.attempts[attempt];
                let (Ending::Requested(outcome) | Ending::Held(outcome, _)) = producer.ending
                else {
                    return None;
                };
                state.reconnects += 1;
                producer.connection += 1;
                producer.ending = Ending::Requested(outcome);
                let connection = producer.connection;
                state.end_requests.push(EndRequest { attempt, outcome, connection });
            }
            _ => unreachable!("not a step of a producer"),
        }
        Some(())
    }

    /// The count includes a producer whose `Init` has no response yet.
    fn has_attempts_left(&self, state: &State) -> bool {
        let is_init = |record: &Record| matches!(record, Record::Init { .. });
        state.attempts.len() < self.attempts
            && !state.journal[state.committed..].iter().any(is_init)
    }

    /// The transaction number that a coordinator returns when its committed journal has this length.
    fn join_answer(&self, state: &State, journal_end: usize, epoch: u8, lane: usize) -> Option<u8> {
        let coordinator = Coordinator::load(&state.journal[..journal_end]);
        let is_held = state.has_ending_transaction(&coordinator);
        require(!is_held || self.has(Error::NextTransactionNotHeld))?;
        Some(coordinator.open_in(epoch, lane)?.number)
    }

    fn coordinator_step(&self, state: &mut State, action: Action) -> Option<()> {
        let coordinator = state.coordinator();
        let may_decide = !state.has_ending_transaction(&coordinator);
        match action {
            Action::Init => {
                require(self.has_attempts_left(state))?;
                require(coordinator.open.is_none() || may_decide)?;
                state.journal.push(Record::Init { attempt: state.attempts.len() });
            }
            Action::Join { attempt, lane } => {
                let Attempt { epoch, adding, sent, .. } = state.attempts[attempt];
                require(if self.version == Version::Two { sent[lane] } else { adding[lane] })?;
                require(epoch == coordinator.epoch && coordinator.open_in(epoch, lane).is_none())?;
                state.journal.push(Record::Joined { lane });
            }
            Action::End { request } => {
                require(may_decide || coordinator.open.is_none())?;
                let request = state.end_requests.remove(request);
                self.on_end(state, &coordinator, request);
            }
            Action::TimeOut => {
                require(coordinator.open.is_some() && may_decide)?;
                let outcome = Outcome::Abort;
                state.journal.push(Record::Decided { outcome, raises_epoch: true, attempt: None });
            }
            Action::CommitJournal => {
                let record = *state.journal.get(state.committed)?;
                state.committed += 1;
                if let Record::Init { .. } = record {
                    let epoch = state.committed_coordinator().epoch;
                    state.newest_connection = next_connection(state);
                    state.attempts.push(Attempt::new(epoch, state.newest_connection));
                }
            }
            Action::FailCoordinator => {
                require(state.failovers < self.failovers)?;
                state.failovers += 1;
                fail_coordinator(state);
            }
            _ => unreachable!("not a step of the coordinator"),
        }
        self.answer_ends(state);
        Some(())
    }

    /// Makes a decision, or looks up the existing one for a retried request. A refused request changes nothing.
    fn on_end(&self, state: &mut State, coordinator: &Coordinator, request: EndRequest) {
        let EndRequest { attempt, outcome, connection } = request;
        let is_version_two = self.version == Version::Two;
        if !is_version_two && !self.has(Error::NoConnectionFence) {
            if connection < state.newest_connection {
                return;
            }
            state.newest_connection = connection;
        }
        let epoch = state.attempts[attempt].epoch;
        let is_current = epoch == coordinator.epoch || self.has(Error::OldEpochMayEnd);
        let aborts_nothing = is_version_two && !state.has_ending_transaction(coordinator);
        let has_transaction =
            coordinator.open.is_some() || (aborts_nothing && outcome == Outcome::Abort);
        let offset = if is_current && has_transaction {
            let raises_epoch = is_version_two;
            state.journal.push(Record::Decided { outcome, raises_epoch, attempt: Some(attempt) });
            Some(state.journal.len() as u8 - 1)
        } else {
            let last = coordinator.decisions.last();
            last.filter(|last| last.transaction.epoch == epoch && last.outcome == outcome)
                .map(|last| last.offset)
        };
        let producer = &mut state.attempts[attempt];
        if let Some(offset) = offset.filter(|_| producer.connection == connection) {
            producer.ending = Ending::Held(outcome, offset);
        }
    }

    fn answer_ends(&self, state: &mut State) {
        for attempt in &mut state.attempts {
            let Ending::Held(outcome, offset) = attempt.ending else { continue };
            if usize::from(offset) < state.committed || self.has(Error::EndAnsweredBeforeCommit) {
                attempt.ending = Ending::Answered(outcome);
            }
        }
    }

    /// Handles a batch that is not a duplicate.
    fn append(
        &self,
        state: &mut State,
        attempt: usize,
        lane: usize,
        journal_end: Option<u8>,
    ) -> Option<()> {
        let Attempt { epoch, sent, .. } = state.attempts[attempt];
        let leader = state.lanes[lane].leader();
        require(sent[lane] && leader.batches[attempt] == Batch::Absent)?;
        require(leader.granted.is_none() || self.has(Error::FormerMemberMayStage))?;
        match journal_end {
            None => require(leader.is_open_for(epoch) || self.has(Error::AppendBeforeJoin))?,
            Some(end) => {
                require(!leader.is_open_for(epoch))?;
                let number = self.join_answer(state, end.into(), epoch, lane)?;
                require(Some(end) > leader.decided_at || self.has(Error::LateJoinAnswerAccepted))?;
                state.lanes[lane].tail.push(Entry::Join { epoch, number });
            }
        }
        state.lanes[lane].tail.push(Entry::Batch { attempt });
        Some(())
    }

    fn decide(&self, state: &mut State, lane: usize, number: u8) -> Option<()> {
        let coordinator = match self.has(Error::DecisionSentBeforeCommit) {
            true => state.coordinator(),
            false => state.committed_coordinator(),
        };
        let Decision { transaction, outcome, offset } = *coordinator.decision_of(number)?;
        require(transaction.lanes[lane])?;
        let lane = &mut state.lanes[lane];
        let leader = lane.leader();
        let ended = match leader.unfinished {
            Some(open) if self.has(Error::DecisionEndsAnyTransaction) => open.number,
            _ => number,
        };
        let is_open = leader.is_unfinished(ended);
        if !is_open && self.has(Error::ConfirmedWithoutEnd) {
            lane.confirm(number);
            return Some(());
        }
        // A resent decision that ends nothing would only lengthen the tail without bound.
        let is_repeated = lane.has_confirmed(number) || lane.tail.contains(&Entry::Done { number });
        require(is_open || !is_repeated)?;
        lane.tail.push(Entry::End { number: ended, outcome, offset });
        lane.tail.extend(is_open.then_some(Entry::Marker(outcome)));
        lane.tail.push(Entry::Done { number: ended });
        if self.has(Error::ConfirmedBeforeDone) {
            lane.confirm(number);
        }
        Some(())
    }

    fn grant(&self, state: &mut State) -> Option<()> {
        let home = &mut state.lanes[GROUP_HOME];
        let leader = home.leader();
        require(self.rebalances && leader.granted.is_none())?;
        let is_staged = leader.batches.contains(&Batch::Unstable);
        require(!is_staged || self.has(Error::GrantDespiteStagedOffset))?;
        home.tail.push(Entry::Grant);
        Some(())
    }
}

/// Disables an action unless the condition holds.
fn require(condition: bool) -> Option<()> {
    condition.then_some(())
}

fn next_connection(state: &State) -> u8 {
    state.attempts.iter().map(|attempt| attempt.connection + 1).max().unwrap_or(0)
}

/// The new coordinator lacks the uncommitted records, and treats all earlier connections as older. Each producer
/// reconnects and retries any outstanding `End`. The earlier requests stay in flight.
fn fail_coordinator(state: &mut State) {
    state.journal.truncate(state.committed);
    let connection = next_connection(state);
    state.newest_connection = connection;
    for (attempt, producer) in state.attempts.iter_mut().enumerate() {
        if let Ending::Requested(outcome) | Ending::Held(outcome, _) = producer.ending {
            producer.ending = Ending::Requested(outcome);
            state.end_requests.push(EndRequest { attempt, outcome, connection });
        }
        producer.connection = connection;
    }
}

impl Model for Protocol {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State { attempts: vec![Attempt::new(0, 0)], ..State::default() }]
    }

    /// Lists candidates. `next_state` rejects those that are not enabled.
    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        actions.extend([Action::Init, Action::Begin, Action::TimeOut, Action::Grant]);
        actions.extend([Action::CommitJournal, Action::FailCoordinator]);
        actions.extend((0..state.end_requests.len()).map(|request| Action::End { request }));
        for attempt in 0..state.attempts.len() {
            actions.push(Action::Reconnect { attempt });
            for outcome in [Outcome::Commit, Outcome::Abort] {
                actions.push(Action::RequestEnd { attempt, outcome });
            }
            for lane in 0..self.lanes {
                actions.push(Action::Add { attempt, lane });
                actions.push(Action::Send { attempt, lane });
                actions.push(Action::Join { attempt, lane });
                let ends = (1..=state.committed as u8).map(Some).chain([None]);
                actions.extend(ends.map(|end| Action::Append { attempt, lane, journal_end: end }));
            }
        }
        for lane in 0..self.lanes {
            actions.extend([Action::CommitLane { lane }, Action::FailLane { lane }]);
            let numbers = 0..state.journal.len() as u8;
            actions.extend(numbers.map(|number| Action::Decide { lane, number }));
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match action {
            Action::Begin
            | Action::Add { .. }
            | Action::Send { .. }
            | Action::RequestEnd { .. }
            | Action::Reconnect { .. } => self.producer_step(&mut state, action)?,
            Action::Init
            | Action::Join { .. }
            | Action::End { .. }
            | Action::TimeOut
            | Action::CommitJournal
            | Action::FailCoordinator => self.coordinator_step(&mut state, action)?,
            Action::Append { attempt, lane, journal_end } => {
                self.append(&mut state, attempt, lane, journal_end)?
            }
            Action::Decide { lane, number } => self.decide(&mut state, lane, number)?,
            Action::Grant => self.grant(&mut state)?,
            Action::CommitLane { lane } => {
                require(!state.lanes[lane].tail.is_empty())?;
                state.lanes[lane].commit();
            }
            Action::FailLane { lane } => {
                require(state.failovers < self.failovers && !state.lanes[lane].tail.is_empty())?;
                state.failovers += 1;
                state.lanes[lane].fail_over();
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        super::properties::all()
    }
}
