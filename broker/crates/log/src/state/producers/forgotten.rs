//! Tracks, in constant space, which producers may have been evicted from the full producer table. A retry from an
//! evicted producer would look like a first batch and be stored twice, so the leader checks here before it appends a
//! retry from an unknown producer.
//!
//! A producer id begins with the time at which it was generated, so the evicted ids fall into a few ranges, and a new
//! producer's id falls outside them. A range may contain ids that were never evicted, but no evicted id is missing.
//! Wrong clocks and random ids never cause a batch to be stored twice. They only cause more false positives, in which
//! case a retry gets an "unknown" result.
//!
//! Ranges only grow, and the time in ids wraps around. So a new set of ranges is started each day, and a set is dropped
//! once all its producers would have expired even without the eviction.

use corelog_base::account::Account;
use corelog_base::producer::{is_foreign, is_proved};
use corelog_protocol::ids::ProducerId;

use crate::format::producers::{FORGOTTEN_RANGES_MAX, ForgottenImage, ProducersImage};

/// Maximum length of the list of principals that owned the evicted ids. If there are more owners, the list is dropped,
/// and any sender is assumed to be a possible owner.
const OWNERS_MAX: usize = 32;

/// The producer ids that may have been forgotten early. All times are in ms, on the producer table's own clock.
#[derive(Debug, Default)]
pub struct Forgotten {
    /// Sets of evicted ids: at most two, oldest first.
    sets: Vec<ForgottenImage>,
    /// Set if batches were lost, in which case any producer may have been forgotten. Holds an upper bound on the time
    /// of those batches.
    lost_time: Option<i64>,
    /// All principals that owned any of the ids in `sets`. Empty if the owners are not known, in which case any sender
    /// may be an owner.
    owners: Vec<Account>,
}

impl Forgotten {
    /// Called when a producer entry is evicted. `time` is the time of the producer's last batch.
    pub fn on_evicted(
        &mut self,
        producer: ProducerId,
        owner: &Account,
        time: i64,
        idle_ms_max: i64,
    ) {
        // If a user is not in the owner list, none of that user's producers was evicted. That conclusion holds only if
        // the list is complete, so clear the list when an owner is unauthenticated or the list overflows. The list then
        // stays empty until all sets have expired.
        let are_owners_known = self.sets.is_empty() || !self.owners.is_empty();
        if are_owners_known && !self.owners.contains(owner) {
            if is_proved(owner) && self.owners.len() < OWNERS_MAX {
                self.owners.push(owner.clone());
            } else {
                self.owners.clear();
            }
        }

        // After one day, a set stops accepting ids, and new ids go into a second set. Otherwise new ids would keep the
        // first set from ever expiring.
        let is_over = |set: &ForgottenImage| set.first_time.saturating_add(idle_ms_max) < time;
        if self.sets.len() < 2 && self.sets.last().is_none_or(is_over) {
            let ranges = Vec::with_capacity(FORGOTTEN_RANGES_MAX + 1);
            self.sets.push(ForgottenImage { first_time: time, last_time: time, ranges });
        }
        if let Some(set) = self.sets.last_mut() {
            set.last_time = set.last_time.max(time);
            insert(&mut set.ranges, producer.0);
        }
    }

    /// Adds what another lane has forgotten. `own_time` converts its times to this table's clock.
    pub fn merge(
        &mut self,
        other: &ProducersImage,
        own_time: impl Fn(i64) -> i64,
        idle_ms_max: i64,
    ) {
        self.lost_time = self.lost_time.max(other.lost_time.map(&own_time));
        for set in &other.forgotten {
            for &[first, last] in &set.ranges {
                self.on_evicted(
                    ProducerId(first),
                    &Account::Unknown,
                    own_time(set.last_time),
                    idle_ms_max,
                );
                let Some(ForgottenImage { ranges, .. }) = self.sets.last_mut() else { continue };

                // Some range now contains `first`. Extend that range over all those that begin up to `last`.
                let at = ranges.partition_point(|[_, end]| *end < first);
                let beyond = ranges.partition_point(|[start, _]| *start <= last);
                ranges[at][1] = last.max(ranges[beyond - 1][1]);
                ranges.drain(at + 1..beyond);
            }
        }
    }

    pub fn on_lost(&mut self, time: i64) {
        self.lost_time = self.lost_time.max(Some(time));
    }

    pub fn has_lost_batches(&self) -> bool {
        self.lost_time.is_some()
    }

    /// Drops the information about batches older than `time`. The table would have forgotten those batches by now
    /// anyway.
    #[inline]
    pub fn expire_before(&mut self, time: i64) {
        self.lost_time.take_if(|lost| *lost < time);
        if self.sets.first().is_some_and(|set| set.last_time < time) {
            self.sets.retain(|set| set.last_time >= time);
            if self.sets.is_empty() {
                self.owners.clear();
            }
        }
    }

    /// Whether this producer's batches may have been forgotten early, through eviction or data loss. False positives
    /// are possible, but false negatives are not.
    pub fn may_contain(&self, producer: ProducerId, sender: &Account) -> bool {
        let may_be_owner =
            self.owners.is_empty() || self.owners.iter().any(|owner| !is_foreign(owner, sender));
        let mut ranges = self.sets.iter().flat_map(|set| &set.ranges);
        self.has_lost_batches()
            || may_be_owner && ranges.any(|[first, last]| (*first..=*last).contains(&producer.0))
    }

    pub fn owners(&self) -> &[Account] {
        &self.owners
    }

    /// The sets and the time of lost batches, converted to a clock that is ahead by `ahead_ms`.
    pub fn export(&self, ahead_ms: i64) -> (Vec<ForgottenImage>, Option<i64>) {
        (shifted(&self.sets, ahead_ms), self.lost_time.map(|time| time.saturating_add(ahead_ms)))
    }

    /// The reverse of [`Self::export`].
    pub fn import(image: &ProducersImage, ahead_ms: i64) -> Self {
        let lost_time = image.lost_time.map(|time| time.saturating_sub(ahead_ms));
        Self {
            sets: shifted(&image.forgotten, ahead_ms.saturating_neg()),
            lost_time,
            owners: image.owners.evicted.clone(),
        }
    }
}

fn shifted(sets: &[ForgottenImage], by_ms: i64) -> Vec<ForgottenImage> {
    let shift = |set: &ForgottenImage| ForgottenImage {
        first_time: set.first_time.saturating_add(by_ms),
        last_time: set.last_time.saturating_add(by_ms),
        ranges: set.ranges.clone(),
    };
    sets.iter().map(shift).collect()
}

/// Adds an id. If there are then too many ranges, merges the two closest ones.
fn insert(ranges: &mut Vec<[u64; 2]>, id: u64) {
    let at = ranges.partition_point(|[_, last]| *last < id);
    if ranges.get(at).is_some_and(|[first, _]| *first <= id) {
        return;
    }
    ranges.insert(at, [id, id]);
    if ranges.len() > FORGOTTEN_RANGES_MAX
        && let Some(right) = (1..ranges.len()).min_by_key(|at| ranges[*at][0] - ranges[at - 1][1])
    {
        let [_, last] = ranges.remove(right);
        ranges[right - 1][1] = last;
    }
}
