//! Ends seals that have timed out, so that a partition resumes when its mover fails.

use std::collections::BTreeMap;

use corelog_base::io::time::{Monotonic, Nanos};

use super::{MoveStep, Moves, Phase};
use crate::command::Command;

/// An unseal that has not taken effect is proposed again after this time.
const RETRY: Nanos = Nanos::from_millis(500);

/// The deadline of each sealed move and attempt. Every broker keeps these, so a new controller leader does not start the
/// timeouts again.
#[derive(Debug, Default)]
pub struct SealTimers(BTreeMap<(u64, u32), Monotonic>);

impl SealTimers {
    /// Returns the command for the next seal that is overdue, if any.
    pub fn next_command(&mut self, moves: &Moves, now: Monotonic) -> Option<Command> {
        self.0.retain(|&(id, attempt), _| moves.get(id).is_some_and(|it| it.is_sealed_in(attempt)));
        for running in moves.started() {
            if let Phase::Sealed { timeout_ms } = running.phase {
                let deadline = now + Nanos::from_millis(timeout_ms.into());
                self.0.entry((running.id, running.attempt)).or_insert(deadline);
            }
        }

        let (&(id, attempt), deadline) = self.0.iter_mut().find(|(_, at)| **at <= now)?;
        *deadline = now + RETRY;
        Some(Command::MoveStep { id, step: MoveStep::Unseal { attempt } })
    }
}
