//! Chooses the number of shards and their memory, unless the settings specify them. Checks the result against the cores
//! that the process may use, and against the limits of the host and the cgroup.

use crate::{Cgroup, Finding, Topic, Wanted, core_list};

/// The budget at which a shard's buffers and caches reach their full size. A larger budget holds more groups and
/// clients.
pub const SHARD_BYTES_BASE: u64 = 256 << 20;
/// Maximum default budget. After a failover, a single core must be able to load this much state.
const SHARD_BYTES_DEFAULT_MAX: u64 = 4 << 30;
/// Minimum budget that lets two lanes each keep four write groups in flight.
pub const SHARD_BYTES_MIN: u64 = 32 << 20;
/// Number of open files to allow per shard when choosing the default shard count. An idle shard has about 30 files
/// open, and connections may take three quarters of the limit.
const SHARD_OPEN_FILES: u64 = 256;

/// The shards of a broker.
///
/// By default there is one shard per core. However, the shard count never exceeds the number of whole cores in the CPU
/// quota, because the kernel pauses all shards when the quota runs out. Each shard also needs 256 file descriptors. For
/// the shards' memory budgets, see [`default_shard_bytes`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Sizing {
    /// The core of each shard.
    pub cores: Vec<usize>,
    /// Whether to pin the shards to their cores. False if the CPU quota is less than the number of allowed cores and
    /// the settings specify no cores. If several containers with such a quota shared a host, pinning would crowd all
    /// their shards onto the host's first cores.
    pub should_pin: bool,
    /// Memory budget of one shard.
    pub shard_bytes: u64,
}

impl Sizing {
    /// Sizes the shards. `allowed` lists the cores that the process may use. Also returns a problem for each setting
    /// that does not fit.
    pub fn new(wanted: &Wanted, allowed: &[usize], cgroup: &Cgroup) -> (Self, Vec<Finding>) {
        let cores = if wanted.cores.is_empty() { allowed } else { &wanted.cores };
        let for_budgets = cgroup.memory_bytes.map_or(u64::MAX, |bytes| bytes / 2);
        let shards = match wanted.shards {
            0 if wanted.cores.is_empty() => {
                let by_quota = cgroup.quota_cores.map_or(usize::MAX, |quota| quota as usize);
                let least =
                    if wanted.shard_bytes == 0 { SHARD_BYTES_MIN } else { wanted.shard_bytes };
                let by_memory = usize::try_from(for_budgets / least).unwrap_or(usize::MAX);
                let by_files = wanted
                    .open_files_max
                    .map_or(usize::MAX, |files| (files / SHARD_OPEN_FILES) as usize);
                cores.len().min(by_quota).min(by_memory).min(by_files).max(1)
            }
            0 => cores.len(),
            shards => shards,
        };
        let shard_bytes = match wanted.shard_bytes {
            0 => default_shard_bytes(cgroup.usable_memory_bytes(), shards as u64),
            bytes => bytes,
        };
        let findings = [
            check_cores(wanted, allowed, shards),
            check_open_files(wanted, allowed, shards),
            check_quota(cgroup, shards),
            check_memory(cgroup, shards, shard_bytes.saturating_add(wanted.io_bytes)),
        ];
        let shares_cores = cgroup.quota_cores.is_some_and(|quota| quota < allowed.len() as f64);
        let sizing = Self {
            cores: cores.iter().copied().take(shards).collect(),
            should_pin: !shares_cores || !wanted.cores.is_empty(),
            shard_bytes,
        };
        (sizing, findings.into_iter().flatten().collect())
    }
}

/// Returns the default budget per shard, for a broker with `shards` shards that may use `memory_bytes`.
///
/// The shards share a quarter of the memory. The rest is for indexes, sockets and other programs. If that would give a
/// shard less than [`SHARD_BYTES_BASE`], the shards may use up to half of the memory. A budget is only an upper bound,
/// because a shard allocates on demand.
pub fn default_shard_bytes(memory_bytes: Option<u64>, shards: u64) -> u64 {
    let Some(memory_bytes) = memory_bytes else { return SHARD_BYTES_BASE };
    let bytes_each = memory_bytes / shards.max(1);

    let bytes = SHARD_BYTES_BASE.clamp(bytes_each / 4, bytes_each / 2);
    let whole_mib = (bytes >> 20) << 20;
    whole_mib.clamp(SHARD_BYTES_MIN, SHARD_BYTES_DEFAULT_MAX)
}

fn check_cores(wanted: &Wanted, allowed: &[usize], shards: usize) -> Option<Finding> {
    if let Some(core) = wanted.cores.iter().find(|core| !allowed.contains(core)) {
        return Some(Topic::Cores.refusal(format!(
            "Core {core} of `cores` is not among the cores that this process may use ({}): \
             choose from those, or widen its affinity.",
            core_list(allowed)
        )));
    }
    let cores = if wanted.cores.is_empty() { allowed.len() } else { wanted.cores.len() };
    (shards > cores).then(|| {
        Topic::Cores.refusal(format!(
            "{shards} shards need {shards} cores and this process may use {cores}: set `shards` to at most {cores}."
        ))
    })
}

fn check_open_files(wanted: &Wanted, allowed: &[usize], shards: usize) -> Option<Finding> {
    let files = wanted.open_files_max.filter(|files| files / SHARD_OPEN_FILES <= shards as u64)?;
    let files_min = SHARD_OPEN_FILES / 4 * shards as u64;
    if files < files_min {
        return Some(Topic::Cores.refusal(format!(
            "The open file limit leaves the broker {files} files, and its shards need {files_min}: raise \
             `LimitNOFILE` or `ulimit -n`."
        )));
    }
    let is_default = wanted.shards == 0 && wanted.cores.is_empty();
    (is_default && shards < allowed.len()).then(|| {
        Topic::Cores.advice(format!(
            "Only {shards} of {} cores get a shard, since the broker may open only {files} files: raise that limit.",
            allowed.len()
        ))
    })
}

fn check_quota(cgroup: &Cgroup, shards: usize) -> Option<Finding> {
    let quota = cgroup.quota_cores.filter(|quota| *quota < shards as f64)?;
    let (need, or_fewer) = match shards {
        1 => ("a shard can use a whole core".to_owned(), ""),
        _ => (format!("{shards} shards can use {shards} cores"), ", or lower `shards`"),
    };
    Some(Topic::Cgroup.advice(format!(
        "The cgroup's quota is {quota:.2} cores and {need}: under load the kernel pauses the whole broker; \
         raise the quota{or_fewer}."
    )))
}

/// Checks that the shards fit into memory. `bytes_each` is one shard's budget plus its I/O memory.
fn check_memory(cgroup: &Cgroup, shards: usize, bytes_each: u64) -> Option<Finding> {
    let needed = bytes_each.saturating_mul(shards as u64);
    let limit = cgroup.memory_bytes.filter(|limit| *limit < needed)?;
    Some(Topic::Cgroup.advice(format!(
        "The cgroup's memory limit is {} MiB and the shards may use {} MiB: under load the kernel kills the broker; \
         raise the limit, or lower `shards` or `memory.shard_bytes`.",
        limit >> 20,
        needed >> 20
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the shard count, the MiB per shard, whether the shards are pinned, and the problems, for a host with
    /// eight cores.
    fn sized(
        wanted: &Wanted,
        quota_cores: Option<f64>,
        memory_mib: Option<u64>,
    ) -> (usize, u64, bool, String) {
        let cgroup = Cgroup {
            quota_cores,
            memory_bytes: memory_mib.map(|mib| mib << 20),
            ..Cgroup::default()
        };
        let (sizing, findings) = Sizing::new(wanted, &[0, 1, 2, 3, 4, 5, 6, 7], &cgroup);
        assert!(findings.iter().all(|finding| !finding.refusal));
        let sentences = findings.into_iter().map(|finding| finding.sentence).collect();
        (sizing.cores.len(), sizing.shard_bytes >> 20, sizing.should_pin, sentences)
    }

    #[test]
    fn few_open_files_limit_only_the_default_number_of_shards() {
        let wanted = Wanted { open_files_max: Some(1024), ..Wanted::default() };
        let (shards, _, _, warning) = sized(&wanted, None, None);
        assert_eq!(shards, 4);
        assert!(warning.starts_with("Only 4 of 8 cores"), "{warning}");
        assert_eq!(sized(&Wanted { shards: 8, ..wanted }, None, None).0, 8);
    }

    #[test]
    fn defaults_follow_the_limits_without_a_warning() {
        for (quota, memory_mib, shards, shard_mib, is_pinned) in [
            (None, None, 8, 256, true),
            (Some(8.0), Some(65_536), 8, 2_048, true),
            (Some(2.5), None, 2, 256, false),
            (Some(2.0), Some(512), 2, 128, false),
            (None, Some(256), 4, 32, true),
        ] {
            let expected = (shards, shard_mib, is_pinned, String::new());
            assert_eq!(sized(&Wanted::default(), quota, memory_mib), expected);
        }
    }

    #[test]
    fn default_budget_follows_the_lower_of_host_and_cgroup_and_brokers_of_one_process_share_it() {
        for (host_gib, limit_gib, brokers, shard_mib) in [
            (24_u64, None, 1, 3_072),
            (24, Some(8_u64), 1, 1_024),
            (24, Some(64), 1, 3_072),
            (24, None, 3, 1_024),
            (1, None, 1, 256),
            (1, None, 2, 128),
            (512, None, 1, 4_096),
        ] {
            let cgroup = Cgroup {
                host_memory_bytes: Some(host_gib << 30),
                memory_bytes: limit_gib.map(|gib| gib << 30),
                ..Cgroup::default()
            };
            let (sizing, findings) =
                Sizing::new(&Wanted::default(), &[0, 1], &cgroup.divided_by(brokers));

            assert_eq!(
                sizing.shard_bytes >> 20,
                shard_mib,
                "{host_gib} GiB, {limit_gib:?}, {brokers} brokers"
            );
            assert_eq!(findings, []);
        }
    }

    #[test]
    fn limits_below_one_shard_give_one_shard_and_warnings() {
        let (shards, shard_mib, _, warnings) = sized(&Wanted::default(), Some(0.5), Some(20));
        assert_eq!((shards, shard_mib), (1, 32));
        assert!(
            warnings.contains("quota is 0.50 cores") && warnings.contains("limit is 20 MiB"),
            "{warnings}"
        );
    }

    #[test]
    fn settings_beyond_the_limits_are_kept_with_warnings() {
        let wanted = Wanted { cores: vec![4, 5, 6], shard_bytes: 1 << 30, ..Wanted::default() };
        let (shards, shard_mib, is_pinned, warnings) = sized(&wanted, Some(2.0), Some(2_048));
        assert_eq!((shards, shard_mib, is_pinned), (3, 1_024, true));
        assert!(
            warnings.contains("3 shards can use 3 cores") && warnings.contains("may use 3072 MiB"),
            "{warnings}"
        );
    }
}
