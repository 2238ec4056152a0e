//! Information about the machine. Every result includes this information, which contains no host names or paths.

use std::fs;
use std::path::Path;

use corelog_rig::os;
use corelog_tuning::DirectoryFacts;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Host {
    pub kernel: String,
    pub processor: String,
    pub cores: usize,
    pub memory_gib: f64,
    /// The first core's frequency governor, or `none` if the core has no governor.
    pub governor: String,
    /// The kernel's mitigations for CPU vulnerabilities.
    pub mitigations: Vec<String>,
    pub hypervisor: bool,
    pub file_system: String,
    pub disk: String,
    pub disk_blocks: String,
    pub flags: String,
    pub commit: String,
}

impl Host {
    /// Collects the information about this machine. `folder` is the data folder.
    pub fn look(folder: &Path) -> Self {
        let line = |name| os::field("/proc/cpuinfo", name);
        let memory = os::field_bytes("/proc/meminfo", "MemTotal") as f64;
        let directory = DirectoryFacts::gather(folder);
        let governor = os::fact("/sys/devices/system/cpu/cpu0/cpufreq/scaling_governor");
        Self {
            kernel: os::fact("/proc/sys/kernel/osrelease"),
            processor: line("model name").unwrap_or_else(|| "unknown".into()),
            cores: os::processors(),
            memory_gib: (memory / f64::from(1 << 30) * 10.0).round() / 10.0,
            governor: if governor.is_empty() { "none".into() } else { governor },
            mitigations: mitigations(),
            hypervisor: line("flags")
                .is_some_and(|flags| flags.split(' ').any(|flag| flag == "hypervisor")),
            file_system: directory.file_system,
            disk: disk(folder),
            disk_blocks: format!(
                "{} B logical, {} B physical",
                directory.logical_block_bytes, directory.physical_block_bytes
            ),
            flags: flags(),
            commit: env!("CORELOG_COMMIT").into(),
        }
    }

    /// Returns a one-line description.
    pub fn describe(&self) -> String {
        format!(
            "{} x {}, {:.0} GiB, Linux {}, {} on {}",
            self.cores, self.processor, self.memory_gib, self.kernel, self.file_system, self.disk
        )
    }
}

fn mitigations() -> Vec<String> {
    let Ok(entries) = fs::read_dir("/sys/devices/system/cpu/vulnerabilities") else {
        return Vec::new();
    };
    let mut list: Vec<String> = entries
        .flatten()
        .filter_map(|entry| {
            let text = fs::read_to_string(entry.path()).ok()?;
            let name = entry.file_name().into_string().ok()?;
            (!text.starts_with("Not affected")).then(|| format!("{name}: {}", text.trim()))
        })
        .collect();
    list.sort();
    list
}

/// Describes the disk that holds the folder: its driver, kind and write cache.
fn disk(folder: &Path) -> String {
    let Ok((major, minor)) = os::device_of(folder) else { return "unknown".into() };
    let device = format!("/sys/dev/block/{major}:{minor}");
    // A partition uses the queue of its disk.
    let queue = [format!("{device}/queue"), format!("{device}/../queue")];
    let Some(queue) = queue.iter().find(|path| Path::new(path).is_dir()) else {
        return "a device without a queue".into();
    };
    let fact = |name: &str| os::fact(&format!("{queue}/{name}"));
    let kind = if fact("rotational") == "1" { "rotating" } else { "solid state" };
    let driver = fs::read_link(format!("{device}/device/driver"));
    let driver = driver.ok().and_then(|path| Some(path.file_name()?.to_str()?.to_owned()));
    let driver = driver.unwrap_or_else(|| "disk".into());
    format!("{driver} ({kind}, {}, FUA {})", fact("write_cache"), fact("fua"))
}

fn flags() -> String {
    let kind = if corelog_broker::IS_TEST_BUILD { "debug assertions on" } else { "release" };
    format!("{kind}, {}", std::env::consts::ARCH)
}
