//! The records that a queue has read and left in the log, because they are due later than those in its window.
//!
//! Only the lowest rank of each *zone* of 1,024 offsets stays in memory. A *sweep* reads the zones again in the order of
//! the log, and offers their records to the window. It skips zones, and the rest of a zone, whose records the window would refuse.

use std::collections::BTreeMap;
use std::ops::Range;

use corelog_base::io::time::Wall;
use corelog_base::offset_set::OffsetSet;
use corelog_protocol::ids::Offset;

use super::due::{Rank, later};

const ZONE: u64 = 1_024;
/// Records that are due later stay in the log even if the window has room.
const HOLD_MS_MAX: i64 = 60_000;
/// A sweep may begin so long before its first record is due.
const SWEEP_LEAD_MS: i64 = 5_000;

#[derive(Debug, Default)]
pub struct Spilled {
    zones: BTreeMap<u64, Rank>,
    /// The lowest rank in `zones`. All records in the window rank below it.
    lowest: Option<Rank>,
    sweep: Option<Sweep>,
}

#[derive(Debug)]
struct Sweep {
    /// The zones that are still to be read, and a lower bound of their ranks.
    zones: BTreeMap<u64, Rank>,
    lowest: Rank,
    next: Offset,
    /// Lower bound of the due times from `next` on: no record is due before its append. `None`: unknown.
    next_time: Option<Wall>,
}

impl Spilled {
    /// Whether a record of this rank belongs here instead of in the window.
    pub fn takes(&self, rank: Rank, now: Wall) -> bool {
        self.lowest.is_some_and(|lowest| rank >= lowest) || rank.due > later(now, HOLD_MS_MAX)
    }

    pub fn insert(&mut self, rank: Rank) {
        let zone_lowest = self.zones.entry(rank.offset.0 / ZONE).or_insert(rank);
        *zone_lowest = rank.min(*zone_lowest);
        self.lowest = Some(self.lowest.map_or(rank, |lowest| lowest.min(rank)));
    }

    /// No spilled record ranks lower.
    pub fn lower_bound(&self) -> Option<Rank> {
        self.sweep.iter().map(|sweep| sweep.lowest).chain(self.lowest).min()
    }

    pub fn begin_sweep_if_due(&mut self, now: Wall) {
        if self.sweep.is_none()
            && let Some(lowest) =
                self.lowest.take_if(|lowest| lowest.due <= later(now, SWEEP_LEAD_MS))
        {
            self.sweep = Some(Sweep {
                zones: std::mem::take(&mut self.zones),
                lowest,
                next: Offset(0),
                next_time: None,
            });
        }
    }

    /// Returns the offset that the sweep reads next, or ends the sweep. All spilled records lie below `head`.
    pub fn continue_sweep(
        &mut self,
        now: Wall,
        finished: &OffsetSet,
        head: Offset,
    ) -> Option<Offset> {
        let mut sweep = self.sweep.take()?;
        while let Some((&zone, &lowest)) = sweep.zones.first_key_value() {
            sweep.next = finished.next_missing(sweep.next.max(Offset(zone * ZONE)));
            if sweep.next < head.min(Offset((zone + 1) * ZONE)) {
                let unread = sweep.next_time.map(|due| Rank { due, offset: sweep.next });
                let lowest = unread.map_or(lowest, |unread| unread.max(lowest));
                if !self.takes(lowest, now) {
                    return Some(self.sweep.insert(sweep).next);
                }
                // The window would refuse the rest of the zone, which so waits for a later sweep.
                self.insert(lowest);
            }
            sweep.zones.pop_first();
        }
        None
    }

    /// A read has passed these offsets. No later record is due before `appended`.
    pub fn pass(&mut self, offsets: &Range<Offset>, appended: Wall) {
        if let Some(sweep) = self.sweep.as_mut().filter(|sweep| offsets.contains(&sweep.next)) {
            (sweep.next, sweep.next_time) = (offsets.end, sweep.next_time.max(Some(appended)));
        }
    }

    /// Estimate of heap bytes. Includes the 16 words that a zone can later add to the set of finished offsets.
    pub fn bytes(&self) -> usize {
        (48 + 16 * 32)
            * (self.zones.len() + self.sweep.as_ref().map_or(0, |sweep| sweep.zones.len()))
    }
}
