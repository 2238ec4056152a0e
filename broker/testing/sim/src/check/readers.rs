//! I3 for followers: after a broker has promised a lane's epoch, it serves consumers again only once it follows or
//! leads in that epoch or a later one, because its older entries may differ from the new leader's. A fetch that arrived
//! before the promise may still return entries that were committed at that time, since one lane can be promised while
//! another is being read.

use std::collections::BTreeMap;

use corelog_replica::{LaneMessage, LaneReport};

use crate::trace::{Checked, Violation};

#[derive(Debug, Default)]
pub struct ReaderCheck {
    /// By broker and lane: the highest epoch that it has reported as promised, and when it first did so.
    promised: BTreeMap<(usize, u32), (u64, u64)>,
    /// By broker and lane: the highest epoch in which it has reported that it follows or leads.
    joined: BTreeMap<(usize, u32), u64>,
    /// Leader of each epoch, by lane.
    leaders: BTreeMap<(u32, u64), usize>,
    /// Number of responses with entries that came from followers.
    pub by_followers: u64,
}

impl ReaderCheck {
    pub fn on_report(&mut self, broker: usize, now: u64, report: &LaneReport) {
        if let LaneReport::FenceAnswered(answer) = report {
            let promised = self.promised.entry((broker, answer.lane.0)).or_default();
            if answer.epoch.0 > promised.0 {
                *promised = (answer.epoch.0, now);
            }
        }
    }

    pub fn on_message(&mut self, broker: usize, (lane, epoch): (u32, u64), message: &LaneMessage) {
        match message {
            LaneMessage::LeaderAnnounce { .. } | LaneMessage::Append(_) => {
                self.leaders.insert((lane, epoch), broker);
            }
            LaneMessage::ReplicateFrom { .. } => {}
            _ => return,
        }
        let joined = self.joined.entry((broker, lane)).or_default();
        *joined = epoch.max(*joined);
    }

    /// Called when the shard that hosts a lane has sent its entries to a client, for a fetch that arrived at
    /// `asked_at`.
    pub fn on_served(&mut self, broker: usize, lane: u32, asked_at: u64) -> Checked {
        let (promised, promised_at) =
            self.promised.get(&(broker, lane)).copied().unwrap_or_default();
        let joined = self.joined.get(&(broker, lane)).copied();
        let led = joined.and_then(|epoch| self.leaders.get(&(lane, epoch)));
        // The leader of a single-replica lane sends no messages to other brokers.
        let Some(joined) = joined.filter(|_| led != Some(&broker)) else { return Ok(()) };
        if promised > joined && asked_at >= promised_at {
            let text = format!(
                "broker {broker} has promised {promised:?} of lane {lane}, and serves what it had in {joined}"
            );
            return Err(Violation::new("I3", text));
        }
        self.by_followers += 1;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use corelog_base::lane_log::DiskState;
    use corelog_protocol::ids::{Epoch, LaneId, Lsn, Position};
    use corelog_replica::FenceAnswer;

    use super::*;

    #[test]
    fn follower_serves_nothing_between_a_promise_and_following_again() {
        let mut check = ReaderCheck::default();
        let follow =
            LaneMessage::ReplicateFrom { next: Lsn(0), durable: Lsn(0), disk: DiskState::HasRoom };
        check.on_message(1, (1, 1), &follow);
        check.on_served(1, 1, 10).unwrap();
        let (has, perhaps) = (Position::default(), Position::default());
        let (lane, epoch) = (LaneId(1), Epoch(2));
        let answer = FenceAnswer {
            lane,
            epoch,
            readable_end: has,
            acked_bound: perhaps,
            is_repairing: false,
            loss: corelog_replica::Loss::None,
        };
        for at in [20, 30] {
            check.on_report(1, at, &LaneReport::FenceAnswered(answer));
        }
        assert!(check.on_served(1, 1, 20).is_err());
        check.on_served(1, 1, 19).expect("it was asked before");
        check.on_served(1, 2, 20).unwrap();
        check.on_message(1, (1, 2), &follow);
        check.on_served(1, 1, 20).unwrap();
        check.on_report(1, 40, &LaneReport::FenceAnswered(answer));
        check.on_served(1, 1, 50).unwrap();
        assert_eq!(check.by_followers, 4);
    }
}
