//! Keeps the load of other tests away from the tests that assert times. Every test that starts a broker holds one of
//! these guards.

use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

/// A failed test poisons the lock. The other tests ignore that, since the lock has no data.
static MACHINE: RwLock<()> = RwLock::new(());

/// Waits until no other test runs a broker, and keeps it so.
pub fn alone() -> RwLockWriteGuard<'static, ()> {
    MACHINE.write().unwrap_or_else(PoisonError::into_inner)
}

/// Waits until no test needs the machine alone.
pub fn shared() -> RwLockReadGuard<'static, ()> {
    MACHINE.read().unwrap_or_else(PoisonError::into_inner)
}
