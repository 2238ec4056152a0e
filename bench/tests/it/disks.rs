//! Tests the disk limits with the kernel's real throttling. All but the last two tests need root.
//!
//! A limit can only make a broker slower, so every bound here holds on any host.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use corelog_rig::brokers::Throttle;
use corelog_rig::until;
use corelog_tuning::Cgroup;
use rustix::process::{Pid, Signal, geteuid, kill_process_group};
use serde_json::Value;

use crate::machine;
use crate::support::{bench, exits, fails, measuring, result, succeeds, words};

/// Returns whether this host permits disk limits. If not, reports the test as skipped.
pub fn can_be_limited() -> bool {
    Throttle::check().map_err(|error| corelog_testhost::skip(format!("{error:#}"))).is_ok()
}

fn scenario(folder: &Path, keys: &str) -> String {
    let path = folder.join("degraded.toml");
    std::fs::write(&path, format!("title = 'degraded'\n{keys}")).unwrap();
    path.to_str().unwrap().to_owned()
}

fn run(folder: &Path, keys: &str) -> Value {
    succeeds(&mut measuring(&["run", &scenario(folder, keys)], folder));
    result(folder)
}

/// The cgroups that this bench has created and not yet removed.
fn cgroups_of(bench: &Child) -> Vec<PathBuf> {
    let root = Cgroup::io_folders(std::process::id()).pop().unwrap();
    let prefix = format!("corelog-bench-throttle-{}-", bench.id());
    let entries = std::fs::read_dir(root).unwrap().map(Result::unwrap);
    let own = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(&prefix));
    own.map(|entry| entry.path()).collect()
}

#[test]
fn iops_limit_holds_before_and_after_a_restart_of_the_broker() {
    let Some((_machine, folder)) = machine::shared().filter(|_| can_be_limited()) else { return };
    let result = run(
        folder.path(),
        "seconds = 6\nschedule = { kind = 'closed', in_flight = 1 }\nbroker.write_iops = 20\n\
         faults = [{ what = 'kill', at_seconds = 1, for_seconds = 0.1 }]",
    );

    // With one record in flight, every record needs its own write, so the limit caps the rate. The bench limits the
    // restarted broker only once it responds, so a few intervals may be faster.
    let intervals = result["intervals"].as_array().unwrap();
    let rates = intervals.iter().map(|interval| interval["acknowledged_per_second"].as_f64());
    let too_fast = rates.filter(|rate| *rate > Some(60.0)).count();
    assert!(too_fast <= 4, "{intervals:?}");
    assert!(result["brokers"].as_str().unwrap().contains("limited to 20 write IOPS"));
}

#[test]
fn stalled_disk_holds_back_acknowledgments_and_loses_nothing() {
    let Some((_machine, folder)) = machine::shared().filter(|_| can_be_limited()) else { return };
    let result = run(
        folder.path(),
        "seconds = 3\nschedule = { kind = 'constant', per_second = 100 }\n\
         faults = [{ what = 'stall_disk', at_seconds = 0.5, for_seconds = 1.5 }]",
    );
    assert!(result["figures"]["response"]["max"].as_f64() > Some(1e9), "{}", result["figures"]);
    assert_eq!(result["verdict"]["acknowledged"], 300);
}

#[test]
fn slow_disk_of_one_of_three_brokers_is_marked_in_the_report_and_loses_nothing() {
    let Some((_machine, folder)) = machine::shared().filter(|_| can_be_limited()) else { return };
    let printed = succeeds(&mut measuring(&words("run slow-disk --scale 0.12"), folder.path()));
    assert!(printed.contains("(slow disk): records waited up to"), "{printed}");
    assert!(printed.contains("The disk faults hit broker "), "{printed}");
    assert!(printed.contains("on a majority of 3 replicas. Its disk had no limit"), "{printed}");
    assert_eq!(result(folder.path())["verdict"]["acknowledged"], 3_000);
}

#[test]
fn broker_that_is_really_slow_fails_the_gate() {
    let Some((_machine, folder)) = machine::shared().filter(|_| can_be_limited()) else { return };
    // Even the median record waits for seconds, which no noise explains.
    let keys = "seconds = 6\nschedule = { kind = 'constant', per_second = 100 }\n\
                faults = [{ what = 'stall_disk', at_seconds = 0, for_seconds = 6 }]";
    let line = ["run", &scenario(folder.path(), keys), "--objective", "p50 < 5ms"];
    let printed = exits(1, &mut measuring(&line, folder.path()));
    assert!(printed.contains("FAILED: p50 < 5.00 ms is missed"), "{printed}");
}

#[test]
fn cgroups_and_stalled_brokers_are_cleaned_up_after_any_exit() {
    let Some((_machine, folder)) = machine::shared().filter(|_| can_be_limited()) else { return };
    let keys = "seconds = 900\nschedule = { kind = 'constant', per_second = 100 }\n\
                faults = [{ what = 'stall_disk', at_seconds = 0.2, for_seconds = 800 }]";
    let line = ["run", &scenario(folder.path(), keys), "--dir", folder.path().to_str().unwrap()];

    for signal in [Signal::INT, Signal::KILL] {
        let mut command = measuring(&line, folder.path());
        let mut bench = command.stdout(Stdio::null()).process_group(0).spawn().unwrap();
        let mut broker = String::new();
        until("the broker to be stalled", || {
            let Some(cgroup) = cgroups_of(&bench).pop() else { return false };
            let read = |file| std::fs::read_to_string(cgroup.join(file)).unwrap_or_default();
            broker = read("cgroup.procs").trim().to_owned();
            let is_stalled =
                !(read("io.max") + &read("blkio.throttle.write_bps_device")).is_empty();
            // The bench first tries the limit on another program.
            is_stalled && corelog_rig::os::fact(&format!("/proc/{broker}/comm")) == "corelog-bench"
        })
        .unwrap();

        kill_process_group(Pid::from_child(&bench), signal).unwrap();
        bench.wait().unwrap();
        until("the cgroup to be removed", || cgroups_of(&bench).is_empty()).unwrap();
        // A process that has exited has no command line, even before it is reaped.
        let has_exited = || corelog_rig::os::fact(&format!("/proc/{broker}/cmdline")).is_empty();
        until("the broker to exit", has_exited).unwrap();
    }
}

#[test]
fn process_that_another_bench_is_limiting_is_refused() {
    if !can_be_limited() {
        return;
    }
    let mut idle = std::process::Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
    let origin = Cgroup::io_folders(idle.id());
    let first = Throttle::attach(idle.id()).unwrap();
    let error = Throttle::attach(idle.id()).err().unwrap();
    assert!(error.to_string().contains("another bench"), "{error}");

    drop(first);
    assert_eq!(Cgroup::io_folders(idle.id()), origin);
    idle.wait().unwrap();
}

#[test]
fn ordinary_user_is_told_that_disk_limits_need_root() {
    const NOBODY: u32 = 65_534;
    let mut command = bench(&words("run iops-limit"));
    if geteuid().is_root() {
        let mut probe = bench(&["--version"]);
        if probe.uid(NOBODY).output().is_err() {
            return corelog_testhost::skip("another user cannot run the bench");
        }
        command.uid(NOBODY);
    }
    fails(command, "Run the bench with sudo");
}

#[test]
fn limit_that_could_have_no_effect_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    fails(bench(&words("run --write-iops 100 --broker 127.0.0.1:1")), "their process ids");
    fails(bench(&words("run --write-iops 0")), "`broker.write_iops` is 0");
    fails(bench(&words("compare own own --scenario slow-disk")), "cannot inject");
    fails(bench(&words("sweep slow-disk --objective p99<1s")), "cannot inject");

    for (fault, reason) in [
        ("what = 'slow_disk'", "needs `write_iops`"),
        ("what = 'freeze', write_iops = 50", "only the fault `slow_disk`"),
    ] {
        let keys = format!(
            "seconds = 3\nschedule = {{ kind = 'constant', per_second = 100 }}\n\
             faults = [{{ {fault}, at_seconds = 1, for_seconds = 1 }}]"
        );
        fails(bench(&["run", &scenario(folder.path(), &keys)]), reason);
    }
}
