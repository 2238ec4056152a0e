//! Adapts tests to the host: its file systems, its cores and its open file limit.
//!
//! A test that starts a real broker begins with [`real_directory`]. A test that cannot run on the host calls [`skip`].

mod process;

use std::fmt::Display;
use std::io::Write;
use std::path::PathBuf;
use std::sync::{Condvar, Mutex};
use std::{env, io, thread};

use corelog_tuning::{DirectoryFacts, TransientPlace};
pub use process::TestProcess;
use rustix::process::{Resource, getrlimit};
use tempfile::TempDir;

/// Environment variable that turns every skip into a failure.
const NO_SKIP: &str = "CORELOG_TEST_NO_SKIP";

/// Descriptors that the brokers and clients of one test may need.
const TEST_OPEN_FILES: u64 = 1024;
/// Maximum number of tests that run brokers concurrently. More would not help, since all of them pin their shards to
/// the first cores.
const SLOTS_MAX: u64 = 4;

static SLOTS_TAKEN: Mutex<u64> = Mutex::new(0);
static SLOT_FREED: Condvar = Condvar::new();

/// Reports that the host lacks something that the calling test, or a part of it, needs.
///
/// # Panics
/// If `CORELOG_TEST_NO_SKIP` is set.
#[track_caller]
pub fn skip(reason: impl Display) {
    assert!(env::var_os(NO_SKIP).is_none(), "{NO_SKIP} forbids skipping this test: {reason}");

    // The test harness hides the output of `eprintln!` if the test passes, but not a direct write.
    let line = format!("SKIPPED {}: {reason}\n", thread::current().name().unwrap_or("a test"));
    io::stderr().write_all(line.as_bytes()).expect("standard error is open");
}

/// Returns a temporary directory on a file system with direct I/O. Without one, calls [`skip`] and returns `None`.
///
/// Waits while too many other tests are running brokers. Call it on the test's own thread, which keeps its slot until
/// it ends.
#[track_caller]
pub fn real_directory() -> Option<TempDir> {
    thread_local!(static SLOT: Slot = Slot::take());
    SLOT.with(|_| {});

    // The test binary is in cargo's target folder.
    let mut target = env::current_exe().expect("the path of the test's program");
    target.pop();

    let parents = [env::temp_dir(), target, PathBuf::from("/var/tmp")];
    for parent in &parents {
        let Ok(directory) = tempfile::tempdir_in(parent) else { continue };
        let facts = DirectoryFacts::gather(directory.path());
        // A broker refuses a container's temporary volumes.
        let is_lasting = matches!(
            TransientPlace::of(directory.path()),
            None | Some(TransientPlace::RootFileSystem)
        );
        if facts.error.is_none() && facts.direct_io_error.is_none() && is_lasting {
            return Some(directory);
        }
    }

    skip(format!("no direct I/O in {parents:?}: set TMPDIR to a folder on a disk"));
    None
}

/// The directory with the programs that cargo has built along with this test, such as `target/debug`.
pub fn programs_directory() -> PathBuf {
    let test = env::current_exe().expect("the path of the test's program");
    let build = test.ancestors().find(|directory| directory.ends_with("build"));
    build.and_then(|build| build.parent()).expect("a test in cargo's `build` directory").to_owned()
}

/// Returns whether the host allows io_uring. If not, calls [`skip`].
#[track_caller]
pub fn has_io_uring() -> bool {
    let is_allowed = corelog_tuning::check_io_uring().is_ok();
    if !is_allowed {
        skip("its part on io_uring, which this host does not allow");
    }
    is_allowed
}

/// Returns a core for each shard. Cores repeat if the host has too few, so set `runtime.share_cores` too.
pub fn cores(shards: usize) -> Vec<usize> {
    corelog_tuning::allowed_cores().into_iter().cycle().take(shards).collect()
}

/// A permit for one test to run brokers. The harness starts one test per core, and all of them share one open file
/// limit.
struct Slot;

impl Slot {
    fn take() -> Self {
        // A broker raises the soft limit to the hard limit.
        let open_files_max = getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX);
        let slots = (open_files_max / TEST_OPEN_FILES).clamp(1, SLOTS_MAX);

        let taken = SLOTS_TAKEN.lock().unwrap();
        let mut taken = SLOT_FREED.wait_while(taken, |taken| *taken >= slots).unwrap();
        *taken += 1;
        Self
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        *SLOTS_TAKEN.lock().unwrap() -= 1;
        SLOT_FREED.notify_one();
    }
}
