//! [`GrantPool`]: bounds the memory that a shard's sessions use to cache their grants.

use std::cell::Cell;
use std::rc::Rc;

/// Bytes that a session may use without drawing on the pool, so that an ordinary client can cache its grants even if
/// the pool is exhausted.
const OWN_BYTES: usize = 512;

/// Counts the bytes that all sessions use for grants, beyond each session's small allowance. Clones share the count.
#[derive(Clone, Debug, Default)]
pub struct GrantPool {
    used_bytes: Rc<Cell<usize>>,
}

impl GrantPool {
    pub fn used_bytes(&self) -> usize {
        self.used_bytes.get()
    }
}

/// One session's part of a pool, released on drop. The default value has only the allowance.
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

    /// Grows the share so that the session may use `total_bytes`. Returns false if the pool has too little space.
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
