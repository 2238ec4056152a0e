//! The one rule for the share of a bounded resource.
//!
//! ```text
//! ├── held by the others ──┼──── this holder: 3/4 of the rest ────┼─ free ─┼─ 1/8 for small holders ─┤
//! ```
//!
//! So the largest holder reaches its ceiling first, and no holder takes all that is left. Switches share their buffers in this
//! way: Choudhury and Hahne, "Dynamic queue length thresholds for shared-memory packet switches", 1998.

/// A holder of at most this part of a resource is small. So 64 small holders fit beside any number of large ones.
const SMALL_PARTS: usize = 512;

/// The amount that counts as little of a resource with this capacity.
pub const fn small(capacity: usize) -> usize {
    capacity.div_ceil(SMALL_PARTS)
}

/// The most that one holder may have, in the unit of the arguments. Alone, that is 21/32 of the capacity.
#[inline]
pub fn ceiling(capacity: usize, held_by_others: usize) -> usize {
    let left = capacity.saturating_sub(held_by_others);
    let left_for_large = left.saturating_sub(capacity / 8);

    let as_large = left_for_large - left_for_large / 4;
    let as_small = small(capacity).min(left);
    as_large.max(as_small)
}

/// The most that the accounts of one tenant may have together: they leave a sixteenth of what the other tenants have left.
///
/// One account must leave more, so a full application leaves room for its neighbours on the same host.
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
