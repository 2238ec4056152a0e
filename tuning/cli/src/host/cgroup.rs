//! The limits of this process's cgroup, version 1 or 2. The tightest limit of the group and its ancestors applies.

use std::path::Path;

use procfs_core::process::MountInfo;
use procfs_core::{FromBufRead, ProcessCGroups};

use super::Tree;

/// Version 1 writes "no limit" as a number near 2^63.
const UNLIMITED_BYTES: u64 = 1 << 62;

pub struct Cgroup {
    /// Seconds of processor time per second.
    pub quota_cores: Option<f64>,
    /// Share of the periods in which the quota ran out, 0 to 1.
    pub throttled_share: Option<f64>,
    pub cpuset: Option<Vec<usize>>,
    pub memory_bytes: Option<u64>,
    /// Lines such as `259:0 wbps=1000000`.
    pub io_limits: Vec<String>,
}

impl Cgroup {
    pub fn read(tree: &Tree, mounts: &[MountInfo]) -> Self {
        let folders = |controller| folders(tree, mounts, controller).unwrap_or_default();
        let texts = |controller, names: &[&str]| -> Vec<String> {
            let paths = |folder: String| names.iter().map(move |name| format!("{folder}/{name}"));
            folders(controller)
                .into_iter()
                .flat_map(paths)
                .filter_map(|it| tree.text(&it))
                .collect()
        };
        let quotas = folders("cpu").into_iter().filter_map(|it| Some((quota(tree, &it)?, it)));
        let tightest = quotas.min_by(|a, b| a.0.total_cmp(&b.0));
        let throttled_share = tightest.as_ref().and_then(|(_, folder)| {
            let count = |name| tree.quantity(&format!("{folder}/cpu.stat"), name);
            Some(count("nr_throttled")? as f64 / count("nr_periods")?.max(1) as f64)
        });
        let cpusets = texts("cpuset", &["cpuset.cpus.effective", "cpuset.effective_cpus"]);
        let memory = texts("memory", &["memory.max", "memory.high", "memory.limit_in_bytes"]);
        let memory = memory.iter().filter_map(|text| text.parse().ok());
        let mut io_limits = Vec::new();
        for (file, separator) in [
            ("io.max", " "),
            ("blkio.throttle.write_bps_device", " wbps="),
            ("blkio.throttle.write_iops_device", " wiops="),
            ("blkio.throttle.read_bps_device", " rbps="),
            ("blkio.throttle.read_iops_device", " riops="),
        ] {
            for text in texts("blkio", &[file]) {
                io_limits.extend(text.lines().map(|line| line.replacen(' ', separator, 1)));
            }
        }
        Self {
            quota_cores: tightest.map(|(cores, _)| cores),
            throttled_share,
            cpuset: cpusets.first().and_then(|list| super::parse_cores(list)),
            memory_bytes: memory.filter(|bytes| *bytes < UNLIMITED_BYTES).min(),
            io_limits,
        }
    }
}

/// Returns the folder of the process's group, then those of its ancestors. `controller` has its name of version 1.
fn folders(tree: &Tree, mounts: &[MountInfo], controller: &str) -> Option<Vec<String>> {
    let groups = ProcessCGroups::from_buf_read(tree.text("proc/self/cgroup")?.as_bytes()).ok()?.0;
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

fn quota(tree: &Tree, folder: &str) -> Option<f64> {
    let text = |name| tree.text(&format!("{folder}/{name}"));
    let version_1 =
        || Some(format!("{} {}", text("cpu.cfs_quota_us")?, text("cpu.cfs_period_us")?));
    let both = text("cpu.max").or_else(version_1)?;
    let (quota, period) = both.split_once(' ')?;
    Some(quota.parse::<u64>().ok()? as f64 / period.parse::<u64>().ok()?.max(1) as f64)
}
