//! The programs, the folder, the size and the seed of a test.

pub mod bank;
pub mod hosts;
pub mod minio;
pub mod mixed_load;
pub mod shell;

use std::env;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use corelog_rig::brokers::{NeedsRoot, Program};
use corelog_rig::conditions::{self, Watch};

/// Path of `corelogd`, `corelog`, `corelog-bench` or `examples/bank`: in `CORELOG_PROGRAMS`, or else in the build of this test.
pub fn program(name: &str) -> PathBuf {
    let folder = env::var_os("CORELOG_PROGRAMS");
    let folder = folder.map_or_else(corelog_testhost::programs_directory, PathBuf::from);

    // Cargo runs a test in its package's folder, but relative paths are relative to the repository root.
    let path = repository().join(folder).join(name);
    path.canonicalize().unwrap_or_else(|error| {
        panic!(
            "{}: {error}. Run `cargo build --bins --example bank`, or set CORELOG_PROGRAMS",
            path.display()
        )
    })
}

pub fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..")
}

pub fn corelogd() -> Program {
    Program::Binary(program("corelogd"))
}

/// Runs a test in a new folder on a disk. After a failure or a panic, the folder is kept with its data and logs.
pub fn in_folder(test: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
    let Some(mut folder) = corelog_testhost::real_directory() else { return Ok(()) };
    println!("\n{}; data in {}", conditions::machine(), folder.path().display());
    folder.disable_cleanup(true);

    let watch = Watch::start();
    let result = skip_without_root(test(folder.path()));
    println!("{}", watch.stop());

    folder.disable_cleanup(result.is_err());
    result.with_context(|| format!("data and logs are kept in {}", folder.path().display()))
}

/// Chooses a size based on `CORELOG_TEST_SCALE`: for a run of seconds, for the release gate (the default), or for a
/// long search.
pub fn scaled<T>(short: T, gate: T, full: T) -> T {
    match env::var("CORELOG_TEST_SCALE").as_deref() {
        Ok("short") => short,
        Ok("gate") | Err(_) => gate,
        Ok("full") => full,
        Ok(other) => panic!("CORELOG_TEST_SCALE is `{other}`: set it to short, gate or full"),
    }
}

/// Returns `CORELOG_TEST_SEED`, or else a new seed, and prints it.
pub fn seed() -> u64 {
    let given =
        env::var("CORELOG_TEST_SEED").map(|text| text.parse().expect("a number as the seed"));
    let seed = given.unwrap_or_else(|_| corelog_rig::unix_nanos());
    println!("CORELOG_TEST_SEED={seed}");
    seed
}

/// Turns the error into a skip if the test lacks permission to mount disks or create networks on this host.
fn skip_without_root(result: Result<()>) -> Result<()> {
    match result {
        Err(error) if error.is::<NeedsRoot>() => {
            corelog_testhost::skip(format!("{error:#}"));
            Ok(())
        }
        result => result,
    }
}
