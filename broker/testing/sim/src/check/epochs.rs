//! I7: each epoch of a lane is led by one process run of one broker, and whatever a follower acknowledges is on its
//! disk and matches the leader's log.

use std::collections::BTreeMap;

use corelog_replica::LaneMessage;

use super::corrupt::CorruptEntries;
use super::disks::Disks;
use crate::trace::{Checked, Violation};

#[derive(Debug, Default)]
pub struct EpochCheck {
    /// The leader's broker and process run, by lane and epoch.
    leaders: BTreeMap<(u32, u64), (usize, u64)>,
    /// End of the compared entries, by follower, process run, lane and epoch.
    acked: BTreeMap<(usize, u64, u32, u64), u64>,
    /// By follower and lane: where its log begins, if it was rebuilt from a snapshot.
    begun: BTreeMap<(usize, u32), u64>,
    pub acks_looked: u64,
}

impl EpochCheck {
    pub fn led(&self) -> u64 {
        self.leaders.len() as u64
    }

    pub fn on_message(
        &mut self,
        from: (usize, u64),
        to: usize,
        (lane, epoch): (u32, u64),
        message: &LaneMessage,
        disks: (&Disks, &CorruptEntries),
    ) -> Checked {
        match message {
            LaneMessage::LeaderAnnounce { .. } | LaneMessage::Append(_) => {
                let leader = *self.leaders.entry((lane, epoch)).or_insert(from);
                if leader != from {
                    let text =
                        format!("lane {lane} epoch {epoch} is led by {leader:?} and by {from:?}");
                    return Err(Violation::new("I7", text));
                }
                Ok(())
            }
            LaneMessage::InstallSnapshot { first, .. } => {
                let begun = self.begun.entry((to, lane)).or_default();
                *begun = first.0.max(*begun);
                Ok(())
            }
            LaneMessage::ReplicateFrom { durable, .. } => {
                self.acked.insert((from.0, from.1, lane, epoch), 0);
                self.on_ack(from, to, (lane, epoch), durable.0, disks)
            }
            LaneMessage::Ack { durable, .. } => {
                self.on_ack(from, to, (lane, epoch), durable.0, disks)
            }
            _ => Ok(()),
        }
    }

    fn on_ack(
        &mut self,
        from: (usize, u64),
        to: usize,
        (lane, epoch): (u32, u64),
        durable: u64,
        (disks, corrupt): (&Disks, &CorruptEntries),
    ) -> Checked {
        let compared = self.acked.entry((from.0, from.1, lane, epoch)).or_default();
        let begun = self.begun.get(&(from.0, lane)).copied().unwrap_or_default();
        for lsn in begun.max(*compared)..durable {
            // The follower may have received the entry from its leader already marked as lost.
            if corrupt.is_marked_lost(lane, lsn) {
                continue;
            }
            self.acks_looked += 1;
            let Some(own) = disks.at(from.0, lane, lsn) else {
                let text = format!(
                    "broker {} acknowledges lane {lane} below {durable} in epoch {epoch}, and {lsn} is not on its disk",
                    from.0
                );
                return Err(Violation::new("I2", text));
            };
            // The leader's entries that are not fsynced yet are from its own epoch. A leader that has joined a later
            // epoch without the follower knowing ignores the acknowledgment.
            let differs = disks
                .at(to, lane, lsn)
                .is_some_and(|led| led != own && (own.epoch..=epoch).contains(&led.epoch));
            if differs || own.epoch > epoch {
                let text = format!(
                    "broker {} acknowledges lane {lane} LSN {lsn} in epoch {epoch} with {own:?}; \
                     the leader {to} has {:?}",
                    from.0,
                    disks.at(to, lane, lsn)
                );
                return Err(Violation::new("I7", text));
            }
        }
        *compared = (*compared).max(durable);
        Ok(())
    }
}
