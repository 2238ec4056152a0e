//! Spreads one broker's replicas across its disks. Brokers use this module to place new replicas and to relieve a full
//! disk, and clients use the module to plan a rebalance. Both follow the same rule, so that neither undoes the other's
//! work.
//!
//! Disks are compared by utilization: the fraction of a disk's capacity that its replicas occupy. Each replica counts
//! as slightly larger than it is, so that empty replicas are spread out as well.

use crate::ids::LaneId;
use crate::pool::PoolName;

/// Added to the size of each replica when comparing utilization.
const REPLICA_WEIGHT_BYTES: u64 = 64 << 20;
/// Free space that a disk needs for a new replica's first segments, in addition to the replica's size.
const MARGIN_BYTES: u64 = 16 << 20;

/// A working data directory with its replicas.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Disk {
    /// The disk's number on its broker.
    pub number: u16,
    /// Free space minus the disk reserve.
    pub free_bytes: u64,
    /// The lane and size in bytes of each replica on the disk.
    pub replicas: Vec<(LaneId, u64)>,
    /// The pool for which the disk is reserved.
    pub pool: Option<PoolName>,
}

impl Disk {
    /// How many more bytes the disk would need to fit a replica of this size. 0 if it fits.
    #[must_use]
    pub fn lacks(&self, bytes: u64) -> u64 {
        bytes.saturating_add(MARGIN_BYTES).saturating_sub(self.free_bytes)
    }

    /// Whether the disk has no space for more records.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.lacks(0) > 0
    }

    /// Penalty for using this disk for a lane that belongs to this pool. The pool's own disk is best, and another
    /// pool's disk is the last resort.
    fn mismatch(&self, pool: Option<PoolName>) -> u8 {
        match self.pool {
            own if own == pool => 0,
            None => 1,
            Some(_) => 2,
        }
    }

    /// The disk's utilization, optionally with one more replica of the given size. A fixed-point number with 40
    /// fractional bits.
    fn fill(&self, added: Option<u64>) -> u128 {
        let sizes = || self.replicas.iter().map(|(_, bytes)| *bytes);
        let weight = |bytes: u64| u128::from(bytes) + u128::from(REPLICA_WEIGHT_BYTES);
        let room = sizes().map(u128::from).sum::<u128>() + u128::from(self.free_bytes);
        (sizes().chain(added).map(weight).sum::<u128>() << 40) / room.max(1)
    }
}

/// The working disks of one broker, as they will be after the moves that were planned so far.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Disks(pub Vec<Disk>);

impl Disks {
    /// Picks the disk for a new replica of this size. Disks are ranked first by how well they match the lane's pool,
    /// then by whether the replica fits, and last by the resulting utilization, lowest first. Because the pool comes
    /// first, a full disk never makes replicas spill into or out of a reserved disk.
    #[must_use]
    pub fn best_for(&self, pool: Option<PoolName>, bytes: u64) -> Option<&Disk> {
        self.0
            .iter()
            .min_by_key(|disk| (disk.mismatch(pool), disk.lacks(bytes), disk.fill(Some(bytes))))
    }

    /// Whether a lane of this pool belongs on a different disk.
    #[must_use]
    pub fn is_misplaced(&self, pool: Option<PoolName>, disk: &Disk) -> bool {
        self.0.iter().any(|other| other.mismatch(pool) < disk.mismatch(pool))
    }

    /// The next move that puts a replica on its pool's disk, or takes it off another pool's disk.
    #[must_use]
    pub fn next_move_for_pools(
        &self,
        pool_of: impl Fn(LaneId) -> Option<PoolName>,
    ) -> Option<(LaneId, u16)> {
        for source in &self.0 {
            for &(lane, bytes) in &source.replicas {
                let pool = pool_of(lane);
                if self.is_misplaced(pool, source)
                    && let Some(target) = self.best_for(pool, bytes)
                    && target.lacks(bytes) == 0
                {
                    return Some((lane, target.number));
                }
            }
        }
        None
    }

    /// The next move that evens out utilization, as a lane and its new disk. Returns `None` if no move is worthwhile.
    ///
    /// After the move, the target's utilization must be more than a tenth below the source's current utilization, so
    /// that no later move undoes this one. If the source is full, it is enough that the replica fits on the target.
    /// `is_source` selects the disks that replicas may be moved off.
    #[must_use]
    pub fn next_move(
        &self,
        is_source: impl Fn(&Disk) -> bool,
        pool_of: impl Fn(LaneId) -> Option<PoolName>,
    ) -> Option<(LaneId, u16)> {
        let mut sources: Vec<&Disk> = self.0.iter().filter(|disk| is_source(disk)).collect();
        sources.sort_by_key(|disk| std::cmp::Reverse((disk.is_full(), disk.fill(None))));
        sources.into_iter().find_map(|source| {
            let mut replicas = source.replicas.clone();
            replicas.sort_by_key(|(lane, bytes)| (std::cmp::Reverse(*bytes), *lane));
            let fill = source.fill(None);
            replicas.into_iter().find_map(|(lane, bytes)| {
                let target = self.best_for(pool_of(lane), bytes)?;
                let is_even = 10 * target.fill(Some(bytes)) < 9 * fill;
                let helps = target.lacks(bytes) == 0 && (is_even || source.is_full());
                helps.then_some((lane, target.number))
            })
        })
    }

    /// Puts the lane's replica on this disk, and removes it from any other.
    pub fn place(&mut self, lane: LaneId, bytes: u64, number: u16) {
        for disk in &mut self.0 {
            if let Some(at) = disk.replicas.iter().position(|(known, _)| *known == lane) {
                disk.free_bytes = disk.free_bytes.saturating_add(disk.replicas.remove(at).1);
            }
            if disk.number == number {
                disk.free_bytes = disk.free_bytes.saturating_sub(bytes);
                disk.replicas.push((lane, bytes));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    /// Disks with their free space and the sizes of their replicas, in GiB.
    fn disks(layout: &[(u64, &[u64])]) -> Disks {
        let mut lanes = (1..).map(LaneId);
        let disk = |(number, (free, sizes)): (u16, &(u64, &[u64]))| Disk {
            number,
            free_bytes: free * GIB,
            pool: None,
            replicas: sizes.iter().map(|size| (lanes.next().unwrap(), size * GIB)).collect(),
        };
        Disks((0..).zip(layout).map(disk).collect())
    }

    /// The number of replicas on each disk when no move is left.
    fn balanced(mut disks: Disks) -> Vec<usize> {
        for _ in 0..100 {
            let Some((lane, to)) = disks.next_move(|_| true, |_| None) else {
                return disks.0.iter().map(|disk| disk.replicas.len()).collect();
            };
            let mut replicas = disks.0.iter().flat_map(|disk| &disk.replicas);
            let bytes = replicas.find(|(known, _)| *known == lane).unwrap().1;
            disks.place(lane, bytes, to);
        }
        panic!("the moves never end: {disks:?}");
    }

    #[test]
    fn added_disk_gets_its_share_also_of_empty_replicas() {
        assert_eq!(balanced(disks(&[(60, &[10; 4]), (100, &[])])), [2, 2]);
        assert_eq!(balanced(disks(&[(100, &[0; 4]), (100, &[])])), [2, 2]);
        assert_eq!(balanced(disks(&[(20, &[10; 8]), (300, &[])])), [2, 6], "three times as large");
        assert_eq!(balanced(disks(&[(90, &[10]), (100, &[])])), [1, 0], "no gain");
    }

    #[test]
    fn reserved_disk_gets_the_lanes_of_its_pool_and_no_others() {
        let fast = "fast".parse().ok();
        let pool_of = |lane| fast.filter(|_| lane == LaneId(1));
        let mut disks = disks(&[(0, &[10, 10]), (100, &[5])]);
        disks.0[1].pool = fast;

        assert_eq!(disks.next_move_for_pools(pool_of), Some((LaneId(1), 1)));
        disks.place(LaneId(1), 10 * GIB, 1);
        assert_eq!(disks.next_move_for_pools(pool_of), Some((LaneId(3), 0)));
        disks.place(LaneId(3), 5 * GIB, 0);
        assert_eq!(disks.next_move_for_pools(pool_of), None);
        assert_eq!(disks.next_move(|_| true, pool_of), None);
    }

    #[test]
    fn full_disk_gives_a_replica_only_to_a_disk_where_it_fits() {
        assert_eq!(balanced(disks(&[(0, &[100]), (105, &[])])), [0, 1]);
        assert_eq!(balanced(disks(&[(0, &[100]), (100, &[])])), [1, 0]);
        assert_eq!(
            disks(&[(0, &[70, 30]), (50, &[])]).next_move(Disk::is_full, |_| None),
            Some((LaneId(2), 1))
        );
        assert_eq!(disks(&[(5, &[70, 30]), (50, &[])]).next_move(Disk::is_full, |_| None), None);
    }
}
