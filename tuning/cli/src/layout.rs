//! The parts of `layout.toml` that this tool reads. The broker validates the remaining keys. The doc comments of the
//! keys are written for users, because `broker/docs/reference/layout-keys.md` is generated from them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use crate::error::{Error, Result};
use crate::files;
use crate::host::{Host, distinct};

pub const FILE: &str = "layout.toml";

/// The kernel settings that a layout may change. `apply` runs as root, so nothing outside this list is allowed.
const SYSCTLS: [&str; 5] = [
    "vm.swappiness",
    "vm.zone_reclaim_mode",
    "kernel.numa_balancing",
    "net.core.somaxconn",
    "net.ipv4.tcp_slow_start_after_idle",
];

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Layout {
    /// The core of each shard.
    pub cores: Vec<usize>,
    /// Number of shards. The shards use the first entries of `cores`. 0 means no limit.
    shards: usize,
    /// Pools of reserved cores. They take the last shards, in this order.
    pub pools: Vec<Pool>,
    /// Its `housekeeping_cores` run the broker's threads other than the shards.
    pub runtime: Runtime,
    /// The host settings, which `corelog-tune apply` makes.
    pub host: HostSettings,
}

#[derive(Clone, Deserialize)]
pub struct Pool {
    pub name: String,
    pub shards: u16,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Runtime {
    pub housekeeping_cores: Vec<usize>,
}

/// The host settings of a layout. A missing key leaves that setting unchanged.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HostSettings {
    /// The directories whose disks are tuned. This does not set the broker's `data`.
    pub data: Vec<PathBuf>,
    /// The cores for the movable interrupts of those disks and of the network cards.
    pub interrupt_cores: Vec<usize>,
    /// The cores for the load generator of `prove`, and for your local clients.
    pub client_cores: Vec<usize>,
    /// The cores for all other programs, and for the kernel's workers. None of them may have a shard.
    pub other_cores: Vec<usize>,
    /// The frequency governor, on the cores of shards and interrupts.
    pub governor: Option<String>,
    /// The exit latency of the slowest C-state that is allowed on the cores of shards and interrupts.
    pub idle_exit_us_max: Option<u64>,
    /// The I/O scheduler of the disks, as in `/sys`.
    pub scheduler: Option<String>,
    /// The mode of transparent huge pages, as in `/sys`.
    pub transparent_hugepages: Option<String>,
    /// The open file limit of the broker's process.
    pub open_files: Option<u64>,
    /// The locked memory limit of the broker's process.
    pub memlock_bytes: Option<u64>,
    /// Kernel parameters. Only those that `plan` may write are accepted.
    pub sysctl: BTreeMap<String, u32>,
}

impl Layout {
    pub fn read(path: &Path) -> Result<Self> {
        if !path.exists() {
            return Err(Error::content(
                path,
                "it does not exist. `corelog-tune plan` writes a layout.",
            ));
        }
        let mut layout: Self = files::read_toml(path)?;
        if layout.shards > 0 {
            layout.cores.truncate(layout.shards);
        }
        let HostSettings { governor, scheduler, transparent_hugepages, sysctl, .. } = &layout.host;
        if let Some(name) = sysctl.keys().find(|name| !SYSCTLS.contains(&name.as_str())) {
            let reason = format!("`host.sysctl` has {name:?}: choose from {}.", SYSCTLS.join(", "));
            return Err(Error::content(path, reason));
        }
        let is_letter = |it: char| it.is_ascii_alphanumeric() || it == '-' || it == '_';
        let mut words = governor.iter().chain(scheduler).chain(transparent_hugepages);
        if let Some(word) = words.find(|word| word.is_empty() || !word.chars().all(is_letter)) {
            return Err(Error::content(path, format!("{word:?} in [host] must be a single word.")));
        }
        if let Some(id) = layout.host.other_cores.iter().find(|id| layout.cores.contains(id)) {
            let reason = format!("core {id} has a shard: remove it from `host.other_cores`.");
            return Err(Error::content(path, reason));
        }
        Ok(layout)
    }

    /// Reads a layout and the machine at `root`, and checks that the layout's cores are online on that machine. `data`
    /// overrides the directories of the layout.
    pub fn read_with_host(path: &Path, root: &Path, data: &[PathBuf]) -> Result<(Self, Host)> {
        let mut layout = Self::read(path)?;
        let host = Host::read(root, if data.is_empty() { &layout.host.data } else { data })?;

        // Ignore `other_cores` that no longer exist. A virtual machine may boot with fewer cores than before, and the
        // rest of the layout must still be applied.
        layout.host.other_cores.retain(|id| host.topology.core(*id).is_some());
        let HostSettings { interrupt_cores, client_cores, .. } = &layout.host;
        let mut named = layout.broker_cores();
        named.extend(interrupt_cores.iter().chain(client_cores));
        match named.iter().find(|id| host.topology.core(**id).is_none()) {
            Some(id) => Err(Error::content(
                path,
                format!("core {id} is not online on this host. Plan again."),
            )),
            None => Ok((layout, host)),
        }
    }

    /// The name of the pool that this shard belongs to.
    pub fn pool_of(&self, shard: usize) -> Option<&str> {
        let mut first = self.cores.len();
        for pool in self.pools.iter().rev() {
            first = first.saturating_sub(usize::from(pool.shards));
            if shard >= first {
                return Some(&pool.name);
            }
        }
        None
    }

    /// The cores used by any of the broker's threads.
    pub fn broker_cores(&self) -> Vec<usize> {
        distinct(self.cores.iter().chain(&self.runtime.housekeeping_cores).copied())
    }
}

/// Returns the path of a setting such as `vm.swappiness`.
pub fn sysctl_path(name: &str) -> String {
    format!("proc/sys/{}", name.replace('.', "/"))
}

#[cfg(test)]
mod tests {
    use corelog_manual::reference::{assert_part, key_table};

    use super::SYSCTLS;

    #[test]
    fn reference_of_layout_keys_is_current() {
        const PAGE: &str = "layout-keys.md";
        for type_name in ["Layout", "HostSettings"] {
            let text = key_table(include_str!("layout.rs"), type_name, |_| None);
            assert_part(PAGE, type_name, &text);
        }
        assert_part(PAGE, "sysctl", &SYSCTLS.map(|name| format!("- `{name}`")).join("\n"));
    }
}
