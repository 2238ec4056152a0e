//! The limits of this process's cgroup, version 1 or 2. Among the group and its ancestors, the tightest limit applies.

use std::path::{Path, PathBuf};

use procfs_core::process::MountInfo;
use procfs_core::{FromBufRead, ProcessCGroups};

use crate::parse_cores;

/// Returns the text of a file, by its path without the leading slash.
type Files<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Version 1 writes "no limit" as a number near 2^63.
const UNLIMITED_BYTES: u64 = 1 << 62;

const MEMORY_LIMITS: [&str; 3] = ["memory.max", "memory.high", "memory.limit_in_bytes"];

/// The limits of a process. A limit that cannot be read is treated as unlimited.
#[derive(Clone, Debug, Default)]
pub struct Cgroup {
    /// Seconds of CPU time per second.
    pub quota_cores: Option<f64>,
    /// Fraction of periods in which the quota ran out, from 0 to 1.
    pub throttled_share: Option<f64>,
    /// Number of periods so far in which the quota ran out.
    pub throttled_periods: u64,
    /// The cores that the group may use.
    pub cpuset: Option<Vec<usize>>,
    /// Memory usage at which the kernel throttles or kills the group's processes.
    pub memory_bytes: Option<u64>,
    /// Memory of the whole host, which is the limit of the root group.
    pub host_memory_bytes: Option<u64>,
    /// Memory that the process can still take before the host swaps, or the group reaches a limit.
    pub available_memory_bytes: Option<u64>,
    /// The group's I/O limits, as lines such as `259:0 wbps=1000000`.
    pub io_limits: Vec<String>,
}

impl Cgroup {
    /// Reads the limits of this process.
    pub fn of_this_process() -> Self {
        Self::read(&read_file)
    }

    /// Returns the folder of the cgroup that controls a process's block I/O, and then those of its ancestors up to the
    /// root. The list is empty if the process does not exist, or if no cgroup hierarchy is mounted.
    pub fn io_folders(process: u32) -> Vec<PathBuf> {
        let files = |path: &str| match path {
            "proc/self/cgroup" => read_file(&format!("proc/{process}/cgroup")),
            _ => read_file(path),
        };
        let folders = folders(&files, &mounts(&files), "blkio").unwrap_or_default();
        folders.iter().map(|folder| Path::new("/").join(folder)).collect()
    }

    /// Reads the limits from the files of a machine. `files` gets a path without the leading slash, and returns the
    /// trimmed text.
    pub fn read(files: Files<'_>) -> Self {
        let mounts = mounts(files);
        let folders = |controller| folders(files, &mounts, controller).unwrap_or_default();
        let texts = |controller, names: &[&str]| -> Vec<String> {
            let paths = |folder: String| names.iter().map(move |name| format!("{folder}/{name}"));
            folders(controller).into_iter().flat_map(paths).filter_map(|it| files(&it)).collect()
        };
        let quotas = folders("cpu").into_iter().filter_map(|it| Some((quota(files, &it)?, it)));
        let tightest = quotas.min_by(|a, b| a.0.total_cmp(&b.0));
        let stat = tightest.as_ref().and_then(|(_, folder)| files(&format!("{folder}/cpu.stat")));
        let count = |name| {
            let mut lines = stat.iter().flat_map(|stat| stat.lines());
            lines.find_map(|line| line.strip_prefix(name)?.trim().parse::<u64>().ok())
        };
        let throttled_periods = count("nr_throttled");
        let throttled_share = throttled_periods
            .zip(count("nr_periods"))
            .map(|(throttled, periods)| throttled as f64 / periods.max(1) as f64);
        let cpusets = texts("cpuset", &["cpuset.cpus.effective", "cpuset.effective_cpus"]);
        let memory = texts("memory", &MEMORY_LIMITS);
        let memory = memory.iter().filter_map(|text| text.parse().ok());
        let available = folders("memory").into_iter().filter_map(|it| unused_bytes(files, &it));
        let lines = |text: &String| text.lines().map(str::to_owned).collect::<Vec<_>>();
        let mut io_limits: Vec<_> = texts("blkio", &["io.max"]).iter().flat_map(lines).collect();
        // Version 1 does not apply a group's I/O limits to its descendants.
        let own_folder = folders("blkio").into_iter().next();
        for (file, separator) in [
            ("blkio.throttle.write_bps_device", " wbps="),
            ("blkio.throttle.write_iops_device", " wiops="),
            ("blkio.throttle.read_bps_device", " rbps="),
            ("blkio.throttle.read_iops_device", " riops="),
        ] {
            if let Some(text) = own_folder.as_ref().and_then(|own| files(&format!("{own}/{file}")))
            {
                io_limits.extend(text.lines().map(|line| line.replacen(' ', separator, 1)));
            }
        }
        Self {
            quota_cores: tightest.map(|(cores, _)| cores),
            throttled_share,
            throttled_periods: throttled_periods.unwrap_or(0),
            cpuset: cpusets.first().and_then(|list| parse_cores(list)),
            memory_bytes: memory.filter(|bytes| *bytes < UNLIMITED_BYTES).min(),
            host_memory_bytes: meminfo_bytes(files, "MemTotal:"),
            available_memory_bytes: available.chain(meminfo_bytes(files, "MemAvailable:")).min(),
            io_limits,
        }
    }

    /// Returns the memory of the host, or the group's limit if that is lower.
    pub fn usable_memory_bytes(&self) -> Option<u64> {
        self.memory_bytes.into_iter().chain(self.host_memory_bytes).min()
    }

    /// Returns each broker's share of CPU time and memory when `brokers` brokers run in one process.
    #[must_use]
    pub fn divided_by(self, brokers: usize) -> Self {
        let brokers = brokers.max(1);
        Self {
            quota_cores: self.quota_cores.map(|cores| cores / brokers as f64),
            memory_bytes: self.memory_bytes.map(|bytes| bytes / brokers as u64),
            host_memory_bytes: self.host_memory_bytes.map(|bytes| bytes / brokers as u64),
            ..self
        }
    }
}

fn read_file(path: &str) -> Option<String> {
    Some(std::fs::read_to_string(Path::new("/").join(path)).ok()?.trim().to_owned())
}

fn mounts(files: Files<'_>) -> Vec<MountInfo> {
    let text = files("proc/self/mountinfo").unwrap_or_default();
    text.lines().filter_map(|line| MountInfo::from_line(line).ok()).collect()
}

/// Returns the folder of the process's group, then those of its ancestors. `controller` is the cgroup v1 controller
/// name.
fn folders(files: Files<'_>, mounts: &[MountInfo], controller: &str) -> Option<Vec<String>> {
    let groups = ProcessCGroups::from_buf_read(files("proc/self/cgroup")?.as_bytes()).ok()?.0;
    let own = groups.iter().find(|group| group.controllers.iter().any(|name| name == controller));
    let group = own.or_else(|| groups.iter().find(|group| group.hierarchy == 0))?;
    let mount = mounts.iter().find(|mount| match own {
        Some(_) => mount.fs_type == "cgroup" && mount.super_options.contains_key(controller),
        None => mount.fs_type == "cgroup2",
    })?;
    // A container mounts only its own part of the hierarchy.
    let below = Path::new(&group.pathname).strip_prefix(&mount.root).unwrap_or(Path::new(""));
    let folder = |part| mount.mount_point.join(part).to_string_lossy().trim_matches('/').to_owned();
    Some(below.ancestors().map(folder).collect())
}

/// The distance of one group from its memory limit. Its page cache counts as used.
fn unused_bytes(files: Files<'_>, folder: &str) -> Option<u64> {
    let number = |name: &str| files(&format!("{folder}/{name}"))?.parse::<u64>().ok();
    let limit = MEMORY_LIMITS.into_iter().filter_map(number).min()?;
    let used = number("memory.current").or_else(|| number("memory.usage_in_bytes"));
    Some(limit.saturating_sub(used.unwrap_or(limit)))
}

fn meminfo_bytes(files: Files<'_>, name: &str) -> Option<u64> {
    let meminfo = files("proc/meminfo")?;
    let value = meminfo.lines().find_map(|line| line.strip_prefix(name))?;
    let kib: u64 = value.split_whitespace().next()?.parse().ok()?;
    kib.checked_mul(1_024)
}

fn quota(files: Files<'_>, folder: &str) -> Option<f64> {
    let text = |name| files(&format!("{folder}/{name}"));
    let version_1 =
        || Some(format!("{} {}", text("cpu.cfs_quota_us")?, text("cpu.cfs_period_us")?));
    let both = text("cpu.max").or_else(version_1)?;
    let (quota, period) = both.split_once(' ')?;
    Some(quota.parse::<u64>().ok()? as f64 / period.parse::<u64>().ok()?.max(1) as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limits(files: &[(&str, &str)]) -> (Option<f64>, Option<u64>) {
        let cgroup =
            Cgroup::read(&|path| Some(files.iter().find(|(name, _)| *name == path)?.1.to_owned()));
        (cgroup.quota_cores, cgroup.memory_bytes)
    }

    #[test]
    fn process_without_a_cgroup_may_use_the_memory_of_its_host() {
        let meminfo = "MemTotal:       2048 kB\nMemFree:         512 kB";
        let cgroup = Cgroup::read(&|path| (path == "proc/meminfo").then(|| meminfo.to_owned()));
        assert_eq!(cgroup.usable_memory_bytes(), Some(2 << 20));
    }

    #[test]
    fn available_memory_is_that_of_the_host_or_of_the_fullest_group() {
        let files = [
            ("proc/meminfo", "MemTotal: 8 kB\nMemAvailable: 4 kB"),
            ("proc/self/cgroup", "0::/pod/broker"),
            ("proc/self/mountinfo", "1 0 0:1 / /cgroup rw - cgroup2 none rw"),
            ("cgroup/pod/broker/memory.max", "3000"),
            ("cgroup/pod/broker/memory.current", "1000"),
            ("cgroup/pod/memory.max", "5000"),
            ("cgroup/pod/memory.current", "4500"),
        ];
        let available = |count: usize| {
            let read = |path: &str| Some(files[..count].iter().find(|it| it.0 == path)?.1.into());
            Cgroup::read(&read).available_memory_bytes
        };
        assert_eq!([3, 5, 7].map(available), [Some(4_096), Some(2_000), Some(500)]);
    }

    #[test]
    fn version_2_has_the_tightest_limits_of_the_group_and_its_ancestors() {
        let files = [
            ("proc/self/cgroup", "0::/pod/broker"),
            ("proc/self/mountinfo", "1 0 0:1 / /sys/fs/cgroup rw - cgroup2 none rw"),
            ("sys/fs/cgroup/pod/cpu.max", "50000 100000"),
            ("sys/fs/cgroup/pod/memory.max", "2000"),
            ("sys/fs/cgroup/pod/broker/cpu.max", "max 100000"),
            ("sys/fs/cgroup/pod/broker/memory.max", "max"),
            ("sys/fs/cgroup/pod/broker/memory.high", "1000"),
        ];
        assert_eq!(limits(&files), (Some(0.5), Some(1000)));
        assert_eq!(limits(&files[..2]), (None, None));
    }

    #[test]
    fn version_1_has_the_tightest_limits_of_the_group_and_its_ancestors() {
        let mounts = "1 0 0:1 / /cpu rw - cgroup none rw,cpu,cpuacct\n2 0 0:2 /pod /memory rw - cgroup none rw,memory";
        let files = [
            ("proc/self/cgroup", "2:cpu,cpuacct:/pod/broker\n1:memory:/pod/broker\n0::/"),
            ("proc/self/mountinfo", mounts),
            ("cpu/pod/broker/cpu.cfs_quota_us", "-1"),
            ("cpu/pod/broker/cpu.cfs_period_us", "100000"),
            ("memory/broker/memory.limit_in_bytes", "9223372036854771712"),
            ("cpu/pod/cpu.cfs_quota_us", "250000"),
            ("cpu/pod/cpu.cfs_period_us", "100000"),
            ("memory/memory.limit_in_bytes", "4096"),
        ];
        assert_eq!(limits(&files), (Some(2.5), Some(4096)));
        assert_eq!(limits(&files[..5]), (None, None));
    }
}
