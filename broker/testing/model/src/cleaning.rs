//! Model of cleaning, on top of the guarantees that the replication model proves: the committed log only grows, a new
//! leader has all of it, and a follower truncates where its epochs differ from the leader's.
//!
//! The lane has one partition with one key, retention and compaction. Any replica may turn any single entry into a gap
//! when the rules allow it, which covers every choice of segments. The rules are in `README.md`, under "Cleaning".

use stateright::{Model, Property};

/// The bounds of an exploration, and its planted bug.
#[derive(Clone, Copy, Debug)]
pub struct Cleaning {
    pub replicas: usize,
    pub entries: usize,
    pub epochs: u8,
    /// How many times a follower truncates committed entries from its log, as it does after corruption.
    pub truncations: u8,
    pub planted: Option<Error>,
}

/// A cleaning rule that is broken on purpose.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Error {
    ReasonNotCommitted,
    GapAboveCheckpoint,
    GapWithoutEpoch,
    ReadInsideGap,
    CheckpointNotInstalled,
    TombstoneBeforeFollowers,
    ReportOutlivesTruncation,
}

impl Error {
    pub const ALL: [Self; 7] = [
        Self::ReasonNotCommitted,
        Self::GapAboveCheckpoint,
        Self::GapWithoutEpoch,
        Self::ReadInsideGap,
        Self::CheckpointNotInstalled,
        Self::TombstoneBeforeFollowers,
        Self::ReportOutlivesTruncation,
    ];
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Kind {
    Value,
    Tombstone,
    /// Expires all records before it.
    LogStart,
    /// A lane checkpoint, which is also the compaction offset.
    Checkpoint(Fold),
    Gap,
}

/// The state that a replica derives from its entries. Positions are LSNs.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Fold {
    /// The producer's next sequence.
    batches: u8,
    start: u8,
    /// LSN of the latest checkpoint.
    checkpoint: u8,
    tombstone_end: u8,
}

type Entry = (Kind, u8);

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
struct Replica {
    log: Vec<Entry>,
    /// Number of entries in this log that the replica knows to be committed.
    committed: usize,
    /// The replica serves reads once it knows this many entries to be committed.
    serves_at: usize,
    /// The leader has learned that this replica has no deleted values left below this LSN.
    reported: u8,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct State {
    /// The leader's log as it was appended, of which `committed` entries are committed.
    original: Vec<Entry>,
    committed: usize,
    /// The leader comes first.
    replicas: Vec<Replica>,
    epoch: u8,
    truncations: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    Append(Kind),
    Commit,
    /// A follower gets the next entry, if there is one, and the commit index.
    Copy(usize),
    Clean {
        replica: usize,
        lsn: usize,
    },
    Report(usize),
    Truncate {
        replica: usize,
        lsn: usize,
    },
    Elect(usize),
}

fn is_record(entry: &Entry) -> bool {
    matches!(entry.0, Kind::Value | Kind::Tombstone)
}

impl Cleaning {
    pub const SMALL: Self =
        Self { replicas: 2, entries: 4, epochs: 2, truncations: 1, planted: None };
    pub const LARGE: [Self; 3] = [
        Self::SMALL,
        Self { entries: 5, epochs: 1, truncations: 0, ..Self::SMALL },
        Self { replicas: 3, epochs: 1, truncations: 0, ..Self::SMALL },
    ];

    fn has(&self, error: Error) -> bool {
        self.planted == Some(error)
    }

    fn fold(&self, log: &[Entry]) -> Fold {
        (0..).zip(log).fold(Fold::default(), |fold, (lsn, (kind, _))| match *kind {
            Kind::Value | Kind::Tombstone => Fold { batches: fold.batches + 1, ..fold },
            Kind::LogStart => Fold { start: lsn, ..fold },
            Kind::Checkpoint(_) if self.has(Error::CheckpointNotInstalled) => {
                Fold { checkpoint: lsn, ..fold }
            }
            Kind::Checkpoint(image) => image,
            Kind::Gap => fold,
        })
    }

    fn may_clean(&self, replica: &Replica, lsn: usize) -> bool {
        let log = if self.has(Error::ReasonNotCommitted) {
            &replica.log
        } else {
            &replica.log[..replica.committed]
        };
        let fold = self.fold(log);
        let end =
            if self.has(Error::GapAboveCheckpoint) { log.len() } else { fold.checkpoint.into() };
        lsn < end
            && match log[lsn].0 {
                Kind::Gap => false,
                Kind::LogStart | Kind::Checkpoint(_) => true,
                Kind::Tombstone if lsn < fold.tombstone_end.into() => true,
                _ => lsn < fold.start.into() || log[lsn + 1..end].iter().any(is_record),
            }
    }

    /// The committed compaction offset, if no superseded record is left below it.
    fn purged(&self, replica: &Replica) -> u8 {
        let Fold { start, checkpoint, .. } = self.fold(&replica.log[..replica.committed]);
        let records = replica
            .log
            .iter()
            .take(checkpoint.into())
            .skip(start.into())
            .filter(|it| is_record(it));
        if records.count() <= 1 { checkpoint } else { 0 }
    }

    /// The LSN of the value that a consumer ends up with.
    fn value(&self, log: &[Entry]) -> Option<usize> {
        log.iter()
            .rposition(is_record)
            .filter(|lsn| log[*lsn].0 == Kind::Value && *lsn >= self.fold(log).start.into())
    }
}

impl Model for Cleaning {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let replicas = vec![Replica::default(); self.replicas];
        vec![State { original: Vec::new(), committed: 0, replicas, epoch: 1, truncations: 0 }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let leader = &state.replicas[0];
        if leader.log.len() < self.entries {
            let reports =
                state.replicas[1..].iter().filter(|_| !self.has(Error::TombstoneBeforeFollowers));
            let purged = reports.map(|it| it.reported).fold(self.purged(leader), u8::min);
            let fold = self.fold(&leader.log);
            let image = Fold {
                checkpoint: leader.log.len() as u8,
                tombstone_end: purged.max(fold.tombstone_end),
                ..fold
            };
            actions.extend(
                [Kind::Value, Kind::Tombstone, Kind::LogStart, Kind::Checkpoint(image)]
                    .map(Action::Append),
            );
        }
        // The rest of the quorum is not modeled, so every follower here may lag.
        actions.extend((state.committed < leader.log.len()).then_some(Action::Commit));
        for (replica, it) in state.replicas.iter().enumerate() {
            let lsns = 0..it.log.len();
            actions.extend(
                lsns.clone()
                    .filter(|lsn| self.may_clean(it, *lsn))
                    .map(|lsn| Action::Clean { replica, lsn }),
            );
            if replica > 0 {
                actions.extend([Action::Copy(replica), Action::Report(replica)]);
                let cuts = lsns.filter(|_| state.truncations < self.truncations);
                actions.extend(cuts.map(|lsn| Action::Truncate { replica, lsn }));
                actions.extend(
                    (state.epoch < self.epochs && it.log.len() >= state.committed)
                        .then_some(Action::Elect(replica)),
                );
            }
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        let replicas = &mut state.replicas;
        match action {
            Action::Append(kind) => {
                state.original.push((kind, state.epoch));
                replicas[0].log.push((kind, state.epoch));
            }
            Action::Commit => state.committed += 1,
            Action::Copy(replica) => {
                let follower = &mut replicas[replica];
                let entry = last.replicas[0].log.get(follower.log.len());
                follower.log.extend(entry);
                follower.committed = state.committed.min(follower.log.len());
                if matches!(entry, Some((Kind::Gap, _))) && !self.has(Error::ReadInsideGap) {
                    follower.serves_at = state.committed;
                }
            }
            Action::Clean { replica, lsn } => {
                let log = &mut replicas[replica].log;
                log[lsn] =
                    (Kind::Gap, log[if self.has(Error::GapWithoutEpoch) { 0 } else { lsn }].1);
            }
            Action::Report(replica) => replicas[replica].reported = self.purged(&replicas[replica]),
            Action::Truncate { replica, lsn } => {
                state.truncations += 1;
                let follower = &mut replicas[replica];
                follower.log.truncate(lsn);
                (follower.committed, follower.serves_at) = (0, state.committed);
                if !self.has(Error::ReportOutlivesTruncation) {
                    follower.reported = 0;
                }
            }
            Action::Elect(replica) => {
                state.epoch += 1;
                replicas.swap(0, replica);
                state.original.truncate(replicas[0].log.len());
                for replica in replicas.iter_mut() {
                    replica.log.truncate(state.original.len());
                    replica.reported = 0;
                }
            }
        }
        replicas[0].committed = state.committed;
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always(
                "a consumer gets the value of the uncleaned log",
                |model, state| {
                    let mut serving =
                        state.replicas.iter().filter(|it| it.committed >= it.serves_at);
                    serving.all(|it| {
                        model.value(&it.log[..it.committed])
                            == model.value(&state.original[..it.committed])
                    })
                },
            ),
            Property::<Self>::always(
                "a replica that may lead has the state of the uncleaned log",
                |model, state| {
                    let mut complete =
                        state.replicas.iter().filter(|it| it.log.len() >= state.committed);
                    complete.all(|it| {
                        model.fold(&it.log) == model.fold(&state.original[..it.log.len()])
                    })
                },
            ),
            Property::<Self>::always("gaps keep the epoch history", |_, state| {
                state.replicas.iter().all(|it| {
                    it.log.iter().zip(&state.original).all(|(own, original)| own.1 == original.1)
                })
            }),
            Property::<Self>::sometimes(
                "a value and its tombstone leave all replicas",
                |model, state| {
                    matches!(state.original[..], [(Kind::Value, _), (Kind::Tombstone, _), ..])
                        && model.fold(&state.original).start == 0
                        && state
                            .replicas
                            .iter()
                            .all(|it| it.log.len() > 2 && !it.log.iter().any(is_record))
                },
            ),
        ]
    }
}
