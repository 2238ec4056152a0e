//! Keeps the load of other tests away from the tests that inject delays. Every test that starts a broker holds one of
//! these guards. Each comes with a folder for the test, or is `None` if the test is skipped.

use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use tempfile::TempDir;

/// A failed test poisons the lock. The other tests ignore that, since the lock has no data.
static MACHINE: RwLock<()> = RwLock::new(());

/// Waits until no other test runs a broker, and keeps it so.
pub fn alone() -> Option<(RwLockWriteGuard<'static, ()>, TempDir)> {
    let guard = MACHINE.write().unwrap_or_else(PoisonError::into_inner);
    Some((guard, prepare()?))
}

/// Waits until no test needs the machine alone.
pub fn shared() -> Option<(RwLockReadGuard<'static, ()>, TempDir)> {
    let guard = MACHINE.read().unwrap_or_else(PoisonError::into_inner);
    Some((guard, prepare()?))
}

/// Keeps the test and its processes on two cores, and returns its folder.
///
/// The bench gives a broker half of its cores. With 32 shards, a run would need thousands of descriptors.
fn prepare() -> Option<TempDir> {
    corelog_tuning::pin_thread(&corelog_testhost::cores(2)).unwrap();
    corelog_testhost::real_directory()
}
