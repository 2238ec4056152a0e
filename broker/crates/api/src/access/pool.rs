//! [`GrantPool`]: bounds the memory that the sessions of a shard use to remember their grants.

use std::cell::Cell;
use std::rc::Rc;

/// A session needs no pool for this much. So an ordinary client has its grants even if the pool is used up.
const OWN_BYTES: usize = 512;

/// Counts the bytes that the grants of all sessions take beyond their own small allowance. Clones share the count.
#[derive(Clone, Debug, Default)]
pub struct GrantPool {
    used_bytes: Rc<Cell<usize>>,
}

impl GrantPool {
    pub fn used_bytes(&self) -> usize {
        self.used_bytes.get()
    }
}

/// One session's part of a pool, which it gives back when it is dropped. The default has only the allowance.
#[derive(Debug, Default)]
pub(super) struct PoolShare {
    pool: Option<GrantPool>,
    pool_bytes_max: usize,
    bytes: usize,
}

impl PoolShare {
    pub fn new(pool: &GrantPool, pool_bytes_max: usize) -> Self {
        Self { pool: Some(pool.clone()), pool_bytes_max, bytes: 0 }
    }

    /// Grows the share so that the session may have `total_bytes`. Returns false if the pool has no room for that.
    pub fn cover(&mut self, total_bytes: usize) -> bool {
        let missing = total_bytes.saturating_sub(OWN_BYTES + self.bytes);
        match &self.pool {
            Some(pool) if pool.used_bytes() + missing <= self.pool_bytes_max => {
                pool.used_bytes.set(pool.used_bytes() + missing);
                self.bytes += missing;
                true
            }
            _ => missing == 0,
        }
    }
}

impl Drop for PoolShare {
    fn drop(&mut self) {
        if let Some(pool) = &self.pool {
            pool.used_bytes.set(pool.used_bytes() - self.bytes);
        }
    }
}
