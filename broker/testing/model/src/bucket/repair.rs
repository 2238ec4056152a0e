//! One transactional record goes through eviction, losses, repairs, an accepted loss, and sweeps.
//!
//! Its marker is in another pack. A third pack has another record with the same offset, from a cluster that a restore
//! has superseded.

use stateright::{Model, Property};

#[derive(Clone, Copy, Debug)]
pub struct Repair {
    pub faults: u8,
    pub planted: Option<Error>,
}

/// A rule that is broken on purpose.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Error {
    EvictsDuringRepair,
    ForgetsUnreadableOffsets,
    ListsForeignPack,
    ListsWithoutOutcome,
    AcceptsWithoutRepair,
}

impl Error {
    pub const ALL: [Self; 5] = [
        Self::EvictsDuringRepair,
        Self::ForgetsUnreadableOffsets,
        Self::ListsForeignPack,
        Self::ListsWithoutOutcome,
        Self::AcceptsWithoutRepair,
    ];
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct State {
    is_aborted: bool,
    is_on_disk: bool,
    has_pack: bool,
    has_marker: bool,
    listing: Listing,
    /// The result of a repair that the lane has not committed yet.
    proposed: Option<Listing>,
    condition: Condition,
    is_accepted: bool,
    faults: u8,
    /// An inspection found the pack missing, and it has not reappeared.
    is_known_missing: bool,
    has_destroyed: bool,
}

/// How the lane's committed root lists the record.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Listing {
    Pack { is_aborted: bool },
    ForeignPack,
    IndexLost,
    Placeholder,
    Absent,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Condition {
    Intact,
    Repairing,
    Repaired,
    Lost,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    LoseIndex,
    LosePack,
    LoseMarker,
    /// The packs reappear before the loss is accepted. This also models a transient error.
    PutBack,
    Evict,
    Inspect,
    Repair,
    Commit,
    ChangeLeader,
    Accept,
}

impl Repair {
    fn has(&self, error: Error) -> bool {
        self.planted == Some(error)
    }

    fn repaired(&self, state: &mut State) -> Listing {
        if state.is_on_disk {
            state.has_pack = true;
            state.has_marker = true;
        }
        match state.listing {
            Listing::Pack { .. } => state.listing,
            _ if state.has_pack && state.has_marker => {
                Listing::Pack { is_aborted: state.is_aborted }
            }
            _ if state.has_pack && self.has(Error::ListsWithoutOutcome) => {
                Listing::Pack { is_aborted: false }
            }
            _ if self.has(Error::ListsForeignPack) => Listing::ForeignPack,
            _ if self.has(Error::ForgetsUnreadableOffsets) => Listing::Absent,
            _ => Listing::Placeholder,
        }
    }
}

impl State {
    /// Inspects the root, and sweeps if it has no defect.
    fn inspect(&mut self) {
        let is_listed = matches!(self.listing, Listing::Pack { .. });
        let is_unreadable = self.listing == Listing::Placeholder || is_listed && !self.has_pack;
        self.is_known_missing = !self.has_pack;

        if self.listing == Listing::IndexLost || is_unreadable && self.is_on_disk {
            self.condition = Condition::Repairing;
        } else if is_unreadable && !self.is_accepted {
            self.condition = Condition::Lost;
        } else {
            self.condition = Condition::Intact;
            if !is_listed {
                self.has_destroyed |= self.has_pack && self.has_marker;
                self.has_pack = false;
            }
        }
    }
}

impl Model for Repair {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let uploaded = |is_aborted| State {
            is_aborted,
            is_on_disk: true,
            has_pack: true,
            has_marker: true,
            listing: Listing::Pack { is_aborted },
            proposed: None,
            condition: Condition::Intact,
            is_accepted: false,
            faults: 0,
            is_known_missing: false,
            has_destroyed: false,
        };
        vec![uploaded(false), uploaded(true)]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if state.faults < self.faults {
            actions.extend([Action::LoseIndex, Action::LosePack, Action::LoseMarker]);
        }
        actions.extend((!state.is_accepted).then_some(Action::PutBack));
        actions.extend(self.has(Error::EvictsDuringRepair).then_some(Action::Evict));
        actions.extend_from_slice(match state.condition {
            Condition::Intact => &[Action::Evict, Action::Inspect],
            Condition::Repairing => &[Action::Repair, Action::Commit, Action::ChangeLeader],
            Condition::Repaired => &[Action::Inspect],
            Condition::Lost => &[Action::Repair, Action::Accept],
        });
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match action {
            Action::LoseIndex => state.listing = Listing::IndexLost,
            Action::LosePack => state.has_pack = false,
            Action::LoseMarker => state.has_marker = false,
            Action::PutBack => (state.has_pack, state.has_marker) = (true, true),
            Action::Evict => {
                state.has_destroyed |= state.is_on_disk && state.is_known_missing;
                state.is_on_disk = false;
            }
            Action::Inspect => state.inspect(),
            Action::Repair => {
                state.condition = Condition::Repairing;
                state.proposed = Some(self.repaired(&mut state));
            }
            Action::Commit => {
                state.listing = state.proposed.take()?;
                state.condition = Condition::Repaired;
            }
            Action::ChangeLeader => state.proposed = None,
            Action::Accept => {
                let skips_repair = self.has(Error::AcceptsWithoutRepair);
                state.is_accepted = true;
                state.condition =
                    if skips_repair { Condition::Repaired } else { Condition::Repairing };
            }
        }
        state.is_known_missing &= !state.has_pack;
        state.faults +=
            u8::from(matches!(action, Action::LoseIndex | Action::LosePack | Action::LoseMarker));
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always("the cluster destroys no last copy", |_, state| {
                !state.has_destroyed
            }),
            Property::<Self>::always("readers get the true record and outcome", |_, state| {
                state.listing != Listing::ForeignPack
                    && state.listing != Listing::Pack { is_aborted: !state.is_aborted }
            }),
            Property::<Self>::sometimes("work goes on after an accepted loss", |_, state| {
                state.is_accepted && state.condition == Condition::Intact
            }),
        ]
    }
}
