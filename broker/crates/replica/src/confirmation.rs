//! Confirms that a leader is still the leader, as Raft does for a read (ReadIndex, Ongaro 2014, section 6.4).
//!
//! A deposed leader cannot detect by itself that it has a successor, and timeouts do not help because its process may
//! have been paused. So it sends a numbered round of messages to its followers, and a follower responds only if it is
//! still following in this epoch. If a quorum responds, that proves that no successor had been elected when the round
//! began.
//!
//! One round is open at a time. Requests that arrive meanwhile share the next round.

use corelog_base::invariant;
use corelog_protocol::ids::{BrokerId, Epoch};

/// The round that a request waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ConfirmationTicket {
    pub epoch: Epoch,
    pub(crate) round: u64,
}

/// A leader's confirmation rounds.
#[derive(Debug, Default)]
pub(crate) struct Confirmation {
    /// Last round that is complete. The open round has the next number.
    completed: u64,
    /// Last round that a request waits for.
    wanted: u64,
    open: Option<OpenRound>,
}

#[derive(Debug)]
struct OpenRound {
    answered_by: Vec<BrokerId>,
}

impl Confirmation {
    /// Returns the first round that begins after this call. A round that is already open does not count, because this
    /// leader may have been deposed since that round began.
    pub fn request(&mut self) -> u64 {
        self.wanted = self.completed + 1 + u64::from(self.open.is_some());
        self.wanted
    }

    /// Starts the next round if a request is waiting for it. Returns true if it started a round.
    pub fn begin_if_wanted(&mut self) -> bool {
        let is_due = self.open.is_none() && self.wanted > self.completed;
        if is_due {
            self.open = Some(OpenRound { answered_by: Vec::new() });
        }
        is_due
    }

    #[inline]
    pub fn open_round(&self) -> Option<u64> {
        self.open.as_ref().map(|_| self.completed + 1)
    }

    /// Called when a voting follower responds to this round.
    pub fn on_answer(&mut self, from: BrokerId, round: u64) {
        if let Some(open) = self.open.as_mut().filter(|_| round == self.completed + 1)
            && !open.answered_by.contains(&from)
        {
            open.answered_by.push(from);
        }
    }

    /// Completes the open round if enough followers have responded. Returns true if it completed the round. No disk is
    /// involved, because every committed entry is readable on the leader at once.
    pub fn try_complete(&mut self, followers_needed: usize) -> bool {
        let is_complete = |open: &mut OpenRound| open.answered_by.len() >= followers_needed;
        let is_completed = self.open.take_if(is_complete).is_some();
        self.completed += u64::from(is_completed);
        invariant!(self.completed <= self.wanted, "a round begins only for a request");
        is_completed
    }

    pub fn is_complete(&self, round: u64) -> bool {
        round <= self.completed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_during_a_round_waits_for_the_next_one_and_late_answers_do_not_count() {
        let mut confirmation = Confirmation::default();
        let first = confirmation.request();
        assert!(confirmation.begin_if_wanted());
        let second = confirmation.request();
        confirmation.on_answer(BrokerId(2), first);
        assert!(confirmation.try_complete(1));
        assert!(confirmation.is_complete(first) && !confirmation.is_complete(second));

        assert!(confirmation.begin_if_wanted());
        confirmation.on_answer(BrokerId(3), first);
        assert!(!confirmation.try_complete(1));
        confirmation.on_answer(BrokerId(3), second);
        confirmation.on_answer(BrokerId(3), second);
        assert!(!confirmation.try_complete(2), "a follower counts once");
        assert!(confirmation.try_complete(1) && !confirmation.begin_if_wanted());
    }
}
