//! Detects when a leader's disk makes no progress while a follower's disk does.
//!
//! The followers keep committing entries during a short stall. But the leader holds those entries in memory, and its
//! broker cannot apply metadata changes, so after a long stall another replica should lead. Time is counted in ticks, so
//! that a pause of the whole process is not mistaken for a disk stall.

use corelog_base::io::disk::OpId;
use corelog_base::limits::DISK_STALL_TICKS;
use corelog_protocol::ids::Lsn;

use super::follower_progress::Progress;

/// Number of consecutive ticks in which a disk had work and finished none of it.
#[derive(Default, Debug)]
pub struct IdleTicks(u32);

impl IdleTicks {
    pub fn on_tick(&mut self, is_idle: bool) {
        self.0 = if is_idle { self.0.saturating_add(1) } else { 0 };
    }

    pub fn is_stalled(&self) -> bool {
        self.0 >= DISK_STALL_TICKS
    }
}

/// A leader's disk stall detector.
#[derive(Default, Debug)]
pub struct DiskStall {
    /// Durable LSN of the leader's log at the last tick.
    durable: Lsn,
    /// The disk request that appends were waiting for at the last tick.
    awaited_request: Option<OpId>,
    idle_ticks: IdleTicks,
    /// Whether this disk is stalled while a follower's is not, so that another replica should lead.
    pub is_detected: bool,
}

impl DiskStall {
    /// `durable` and `end` refer to the leader's log. If appends are waiting for a new segment or a write-back,
    /// `awaited_request` is that disk request. No entries are written during that wait, so comparing `durable` with `end`
    /// would not reveal the stall.
    pub fn on_tick<'a>(
        &mut self,
        durable: Lsn,
        end: Lsn,
        awaited_request: Option<OpId>,
        mut voting_followers: impl Iterator<Item = &'a Progress>,
    ) {
        let is_request_late = awaited_request.is_some() && awaited_request == self.awaited_request;
        let is_idle = durable == self.durable && (durable < end || is_request_late);
        self.idle_ticks.on_tick(is_idle);
        self.durable = durable;
        self.awaited_request = awaited_request;

        // While this disk blocks appends, no follower can get ahead, so one that has the whole log counts as ahead.
        let waits_for_entries = |follower: &Progress| {
            is_request_late && follower.durable == end && !follower.disk.is_full()
        };
        let is_ahead = |follower: &Progress| {
            !follower.is_probing() && (follower.durable > durable || waits_for_entries(follower))
        };
        self.is_detected = self.idle_ticks.is_stalled() && voting_followers.any(is_ahead);
    }
}

#[cfg(test)]
mod tests {
    use corelog_base::io::time::Monotonic;
    use corelog_base::lane_log::DiskState;
    use corelog_protocol::ids::BrokerId;

    use super::*;

    /// A replicating follower with these positions.
    fn follower(sent: u64, durable: u64) -> Progress {
        let mut follower = Progress::new(BrokerId(2), false, Monotonic(0));
        follower.become_replicating(Lsn(sent), Lsn(durable), DiskState::HasRoom, Monotonic(0));
        follower
    }

    fn is_detected_after(ticks: u32, follower: &Progress, durable: u64, end: u64) -> bool {
        let silent = Progress::new(BrokerId(3), false, Monotonic(0));
        let mut stall = DiskStall::default();
        for _ in 0..ticks {
            stall.on_tick(Lsn(durable), Lsn(end), None, [follower, &silent].into_iter());
        }
        stall.is_detected
    }

    #[test]
    fn disk_is_stalled_only_if_a_follower_has_flushed_more() {
        let ticks = DISK_STALL_TICKS + 1;
        assert!(is_detected_after(ticks, &follower(6, 6), 5, 6), "the follower has more");
        assert!(!is_detected_after(ticks - 1, &follower(6, 6), 5, 6), "too early");
        assert!(!is_detected_after(ticks, &follower(6, 5), 5, 6), "both disks are stalled");
        assert!(!is_detected_after(ticks, &follower(5, 5), 5, 5), "nothing is written");
        assert!(!is_detected_after(ticks, &follower(5, 4), 5, 6), "the follower is behind");
        let mut unreachable = follower(6, 6);
        unreachable.become_probing();
        assert!(!is_detected_after(ticks, &unreachable, 5, 6), "the follower is unreachable");
    }

    #[test]
    fn unanswered_segment_order_counts_as_stalled_disk_if_a_follower_has_room() {
        let is_detected = |follower: &Progress, order: fn(u32) -> u64| {
            let mut stall = DiskStall::default();
            for tick in 0..=DISK_STALL_TICKS {
                let segment = Some(OpId(order(tick)));
                stall.on_tick(Lsn(5), Lsn(5), segment, std::iter::once(follower));
            }
            stall.is_detected
        };
        assert!(is_detected(&follower(5, 5), |_| 7), "one order is never answered");
        assert!(
            !is_detected(&follower(5, 5), u64::from),
            "each order is answered: the disk is full"
        );
        assert!(!is_detected(&follower(5, 4), |_| 7), "the follower is behind");
        let mut full = follower(5, 5);
        full.disk = DiskState::Full;
        assert!(!is_detected(&full, |_| 7), "the follower's disk is full");
    }
}
