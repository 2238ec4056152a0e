//! The single rule that determines a holder's share of a bounded resource.
//!
//! ```text
//! ├── held by the others ──┼──── this holder: 3/4 of the rest ────┼─ free ─┼─ 1/8 for small holders ─┤
//! ```
//!
//! As a result, the largest holder reaches its ceiling first, and no holder can take everything that is left. Network
//! switches share their buffers the same way: Choudhury and Hahne, "Dynamic queue length thresholds for shared-memory
//! packet switches", 1998.

/// A holder is small if it holds at most 1/512 of the capacity. Large holders must leave an eighth of the capacity
/// free, so 64 small holders always fit alongside them.
const SMALL_PARTS: usize = 512;

/// The largest amount that counts as small, for a resource with this capacity.
pub const fn small(capacity: usize) -> usize {
    capacity.div_ceil(SMALL_PARTS)
}

/// The most that one holder may have, in the same unit as the arguments. If there are no other holders, the result is
/// 21/32 of the capacity.
#[inline]
pub fn ceiling(capacity: usize, held_by_others: usize) -> usize {
    let left = capacity.saturating_sub(held_by_others);
    let left_for_large = left.saturating_sub(capacity / 8);

    let as_large = left_for_large - left_for_large / 4;
    let as_small = small(capacity).min(left);
    as_large.max(as_small)
}

/// The most that one tenant's accounts may hold together: 15/16 of the capacity left over by other tenants.
///
/// The ceiling of a single account is lower than this, so an application at its limit still leaves capacity for the
/// other applications on the same host.
#[inline]
pub fn tenant_ceiling(capacity: usize, held_by_other_tenants: usize) -> usize {
    let left = capacity.saturating_sub(held_by_other_tenants);
    left - left / 16
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn greedy_holders_leave_room_for_a_small_one_and_never_exceed_the_capacity() {
        let capacity = 1 << 20;
        let mut held = 0;
        for holder in 0..100 {
            let taken = ceiling(capacity, held);
            assert!(holder > 64 || taken >= small(capacity), "holder {holder} got {taken}");
            held += taken;
        }
        assert_eq!(held, capacity);
    }
}
