//! Isolates the tests that inject delays from the load of other tests. Every test that starts a broker holds one of
//! these guards. Each guard comes with a directory for the test, and is `None` if the test is skipped.

use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use tempfile::TempDir;

/// A failed test poisons the lock. The other tests ignore the poisoning, since the lock protects no data.
static MACHINE: RwLock<()> = RwLock::new(());

/// Waits until no other test is running a broker, and prevents them from starting one.
pub fn alone() -> Option<(RwLockWriteGuard<'static, ()>, TempDir)> {
    let guard = MACHINE.write().unwrap_or_else(PoisonError::into_inner);
    Some((guard, prepare()?))
}

/// Waits until no test needs exclusive use of the machine.
pub fn shared() -> Option<(RwLockReadGuard<'static, ()>, TempDir)> {
    let guard = MACHINE.read().unwrap_or_else(PoisonError::into_inner);
    Some((guard, prepare()?))
}

/// Pins the test and its processes to two cores, and returns its directory.
///
/// The bench gives a broker half of its cores, and with 32 shards a run would need thousands of file descriptors.
fn prepare() -> Option<TempDir> {
    corelog_tuning::pin_thread(&corelog_testhost::cores(2)).unwrap();
    corelog_testhost::real_directory()
}
