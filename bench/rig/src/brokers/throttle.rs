//! Limits the disk writes of a running process with the kernel's block I/O throttling: `io.max` in cgroup v2, and
//! `blkio.throttle.*` in v1.
//!
//! The process is moved into a cgroup of its own. A small shell script undoes this as soon as its standard input is
//! closed, so it also cleans up after a bench that was killed with SIGKILL.

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use corelog_tuning::Cgroup;
use rustix::thread::{CpuSet, Pid, sched_getaffinity, sched_setaffinity};

use super::NeedsRoot;
use crate::os;

/// Lifts the limits of the cgroup `$1`, moves its processes back to `$2` (or to the root, if systemd has removed `$2`
/// for being empty), and removes it. The limits must go first,
/// because a process cannot even exit while its writes are held back. It tries for ten seconds, because the kernel
/// refuses to remove the cgroup while a killed process is still exiting.
const CLEANUP: &str = r#"
trap '' HUP INT TERM
read -r _
cd "$1" || exit 0
lift() { for disk in $(cut -d ' ' -f 1 "$1"); do echo "$disk $2" >"$1"; done; }
lift io.max 'wbps=max wiops=max'
lift blkio.throttle.write_bps_device 0
lift blkio.throttle.write_iops_device 0
for _ in $(seq 100); do
    for process in $(cat cgroup.procs); do
        echo "$process" >"$2/cgroup.procs" || echo "$process" >../cgroup.procs
    done
    rmdir "$1" && exit
    sleep 0.1
done
exit 1
"#;

/// The start of our cgroups' names.
const PREFIX: &str = "corelog-bench-throttle-";

/// The lowest bandwidth that cgroup v2 accepts. At this rate, a single block takes over half an hour.
const STALLED_BYTES_PER_SECOND: u32 = 2;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum WriteLimit {
    None,
    /// Write operations per second. The kernel grants them in slices of up to 100 ms.
    Iops(u32),
    /// No write completes.
    Stalled,
}

/// The cgroup of one process. When this is dropped, the process returns to its former cgroup.
pub struct Throttle {
    cgroup: PathBuf,
    is_version_2: bool,
    cleanup: Child,
}

impl Throttle {
    /// Checks that this host permits disk limits, by limiting a process that does nothing.
    pub fn check() -> Result<()> {
        let mut idle = Command::new("cat").stdin(Stdio::piped()).spawn().context("cat")?;
        let limited =
            Self::attach(idle.id()).and_then(|throttle| throttle.set(WriteLimit::Stalled));
        idle.wait()?;
        limited
    }

    /// Moves a process into a new cgroup, which has no limit yet.
    ///
    /// # Errors
    /// [`NeedsRoot`], if the cgroup cannot be created. Also fails if the process already has a throttle.
    pub fn attach(process: u32) -> Result<Self> {
        // Leaving another bench's cgroup would end its limit, and neither bench could restore the original cgroup.
        let cgroups = os::fact(&format!("/proc/{process}/cgroup"));
        ensure!(
            !cgroups.contains(PREFIX),
            "another bench is limiting the disk of process {process}"
        );
        Self::create(process).context(NeedsRoot("disk limits"))
    }

    fn create(process: u32) -> Result<Self> {
        let folders = Cgroup::io_folders(process);
        let (origin, root) = folders
            .first()
            .zip(folders.last())
            .context("no cgroup controller for I/O is mounted")?;
        let cgroup = root.join(format!("{PREFIX}{}-{process}", std::process::id()));

        // In version 2, a cgroup has only the controllers that its parent enables.
        let controllers = root.join("cgroup.subtree_control");
        let is_version_2 = controllers.exists();
        if is_version_2 {
            fs::write(&controllers, "+io").with_context(|| controllers.display().to_string())?;
        }

        // Start the script first, so that the cgroup never exists without it. In its own process group, it does not
        // get the signals that a terminal or a CI runner sends to the bench's group.
        let mut script = Command::new("sh");
        script.args(["-c", CLEANUP, "corelog-bench-cleanup"]).args([&cgroup, origin]);
        script.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        let cleanup = script.process_group(0).spawn().context("sh")?;
        let throttle = Self { cgroup, is_version_2, cleanup };

        let name = || throttle.cgroup.display().to_string();
        fs::create_dir(&throttle.cgroup).with_context(name)?;

        // Before Linux 6.2, entering a cgroup with the cpuset controller resets the affinity of every thread.
        let affinities = affinities(process);
        fs::write(throttle.cgroup.join("cgroup.procs"), process.to_string()).with_context(name)?;
        for (thread, cores) in affinities {
            // The thread may have exited.
            _ = sched_setaffinity(Some(thread), &cores);
        }
        Ok(throttle)
    }

    /// Whether the process has submitted any disk write since it was attached. If not, no limit has had any effect.
    pub fn has_seen_writes(&self) -> bool {
        let (file, label) = match self.is_version_2 {
            true => ("io.stat", "wios="),
            false => ("blkio.throttle.io_serviced", "Write "),
        };
        let counts = fs::read_to_string(self.cgroup.join(file)).unwrap_or_default();
        counts.split(label).skip(1).any(|count| !count.starts_with('0'))
    }

    /// Sets the limit for every disk of the machine. That saves finding the disks behind the process's data, which may
    /// be on LVM, RAID or an overlay.
    pub fn set(&self, limit: WriteLimit) -> Result<()> {
        let (iops, bytes) = match limit {
            WriteLimit::None => (None, None),
            WriteLimit::Iops(iops) => (Some(iops), None),
            WriteLimit::Stalled => (None, Some(STALLED_BYTES_PER_SECOND)),
        };
        let settings = if self.is_version_2 {
            let [iops, bytes] =
                [iops, bytes].map(|max| max.map_or("max".into(), |max| max.to_string()));
            vec![("io.max", format!("wiops={iops} wbps={bytes}"))]
        } else {
            vec![
                ("blkio.throttle.write_iops_device", iops.unwrap_or(0).to_string()),
                ("blkio.throttle.write_bps_device", bytes.unwrap_or(0).to_string()),
            ]
        };

        let disks = disk_numbers();
        ensure!(!disks.is_empty(), "cannot limit a disk, because /sys/block lists none");
        for disk in &disks {
            for (file, value) in &settings {
                let (path, line) = (self.cgroup.join(file), format!("{disk} {value}"));
                match fs::write(&path, &line) {
                    // The disk was removed after it was listed.
                    Err(error) if error.raw_os_error() == Some(libc::ENODEV) => {}
                    written => written
                        .with_context(|| format!("cannot write `{line}` to {}", path.display()))?,
                }
            }
        }
        Ok(())
    }
}

impl Drop for Throttle {
    fn drop(&mut self) {
        // `wait` closes the script's standard input, which starts the cleanup.
        if !self.cleanup.wait().is_ok_and(|status| status.success()) {
            anstream::eprintln!("warning: cannot remove the cgroup {}", self.cgroup.display());
        }
    }
}

/// The threads of a process, each with the cores that it may use.
fn affinities(process: u32) -> Vec<(Pid, CpuSet)> {
    let threads = fs::read_dir(format!("/proc/{process}/task")).into_iter().flatten().flatten();
    let with_cores = |entry: fs::DirEntry| {
        let thread = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        Some((thread, sched_getaffinity(Some(thread)).ok()?))
    };
    threads.filter_map(with_cores).collect()
}

/// `major:minor` of each disk that has a medium.
fn disk_numbers() -> Vec<String> {
    let disks = fs::read_dir("/sys/block").into_iter().flatten().flatten();
    let number = |disk: fs::DirEntry| {
        let fact = |name: &str| os::fact(&format!("{}/{name}", disk.path().display()));
        Some(fact("dev")).filter(|number| !number.is_empty() && fact("size") != "0")
    };
    disks.filter_map(number).collect()
}
