//! A machine as the kernel describes it: cores, cgroup, disks and network cards. This module only collects facts and
//! does not evaluate them.
//!
//! "Core" here means a logical CPU as numbered by the kernel, so each SMT sibling of a physical core counts as a core.

mod devices;
mod observed;
mod topology;
mod tree;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

pub use corelog_tuning::{Cgroup, IoBackend, MEMLOCK_BYTES_MIN, parse_cores};
pub use devices::{Device, Interrupt, Volume};
use procfs_core::process::MountInfo;
pub use topology::{CPU, Core, CoreKind, NODE, Topology};
pub use tree::{Tree, active_choice};

use crate::error::{Error, Result};

/// Number of cores that the broker's affinity mask can address.
const PINNABLE_CORES: usize = 1024;

/// The options that select a machine.
#[derive(clap::Args)]
pub struct Source {
    /// Data directory of the broker; repeat it for several disks [default: .]
    #[arg(long, value_name = "DIRECTORY")]
    pub data: Vec<PathBuf>,
    /// Use another machine: a file from `record`, or a folder with copies of sys and proc
    #[arg(
        long,
        value_name = "PATH",
        default_value = "/",
        hide_default_value = true,
        conflicts_with = "data"
    )]
    pub host: PathBuf,
}

impl Source {
    pub fn read(&self) -> Result<Host> {
        Host::read(&self.host, &self.data)
    }
}

pub struct Host {
    pub tree: Tree,
    pub topology: Topology,
    pub cgroup: Cgroup,
    /// One volume per data directory.
    pub volumes: Vec<Volume>,
    /// Network cards that are not down.
    pub cards: Vec<Device>,
}

impl Host {
    /// Reads the machine at `path`. `data` applies only to the live machine, because a recording specifies its own
    /// directories.
    pub fn read(path: &Path, data: &[PathBuf]) -> Result<Self> {
        let tree = Tree::open(path)?;
        if tree.is_live() {
            observed::add(&tree, data);
        }
        let no_cores =
            || Error::content(path, format!("{CPU}/online is missing or lists no core."));
        let topology = Topology::read(&tree).ok_or_else(no_cores)?;
        let mounts = tree.text("proc/self/mountinfo").unwrap_or_default();
        let mounts: Vec<_> =
            mounts.lines().filter_map(|line| MountInfo::from_line(line).ok()).collect();
        let (volumes, cards) = devices::read(&tree, &mounts);
        Ok(Self { cgroup: Cgroup::read(&|path| tree.text(path)), topology, volumes, cards, tree })
    }

    pub fn model(&self) -> Option<String> {
        let field = |name| self.tree.field("proc/cpuinfo", name);
        let arm = || Some(format!("Arm {} part {}", field("CPU implementer")?, field("CPU part")?));
        field("model name").or_else(arm)
    }

    /// CPU model, core count and I/O backend. A capacity file is only accepted for a host with the same title.
    pub fn title(&self) -> String {
        let model = self.model().unwrap_or_else(|| "unknown processor".into());
        let cores = crate::text::plural(self.topology.cores.len(), "core");
        format!("{model}, {cores}, I/O by {}", self.io_backend())
    }

    /// The backend that a broker uses if its settings do not specify one.
    pub fn io_backend(&self) -> IoBackend {
        let memlock = self.tree.quantity("proc/self/limits", "Max locked memory");
        let uses_threads = memlock.is_some_and(|bytes| bytes < MEMLOCK_BYTES_MIN)
            || self.tree.text("observed/io_uring").is_some_and(|outcome| outcome != "works")
            || self.tree.text("observed/runtime_io").is_some_and(|choice| choice == "threads");
        if uses_threads { IoBackend::Threads } else { IoBackend::IoUring }
    }

    pub fn has_cpu_flag(&self, flag: &str) -> Option<bool> {
        let field = |name| self.tree.field("proc/cpuinfo", name);
        Some(field("flags").or_else(|| field("Features"))?.split(' ').any(|it| it == flag))
    }

    /// Cores on which a broker can run. Isolated cores are included, although the default affinity leaves them out.
    pub fn usable_cores(&self) -> Vec<&Core> {
        let affinity = self.tree.field("proc/self/status", "Cpus_allowed_list");
        let affinity = affinity.and_then(|list| parse_cores(&list));
        let allows =
            |set: &Option<Vec<usize>>, id| set.as_ref().is_none_or(|set| set.contains(&id));
        let cores = self.topology.cores.iter().filter(|core| core.id < PINNABLE_CORES);
        cores
            .filter(|core| allows(&self.cgroup.cpuset, core.id))
            .filter(|core| core.is_isolated || allows(&affinity, core.id))
            .collect()
    }

    /// Installed memory, or the limit of the cgroup if that is lower.
    pub fn memory_bytes(&self) -> Option<u64> {
        self.cgroup.usable_memory_bytes()
    }

    pub fn meminfo(&self, name: &str) -> Option<u64> {
        self.tree.quantity("proc/meminfo", name)
    }

    /// Name of the container runtime, if there is one.
    pub fn container(&self) -> Option<String> {
        // A machine built from a container image has the marker files too, but unlike a container it can see the
        // kernel's threads.
        if self.tree.text("proc/2/comm").as_deref() == Some("kthreadd") {
            return None;
        }
        let marked = |file, name: &str| self.tree.text(file).map(|_| name.to_owned());
        marked("var/run/secrets/kubernetes.io/serviceaccount/namespace", "kubernetes")
            .or_else(|| marked(".dockerenv", "docker"))
            .or_else(|| marked("run/.containerenv", "podman"))
            .or_else(|| self.tree.text("run/systemd/container"))
    }

    pub fn runs_irqbalance(&self) -> Option<bool> {
        self.tree.number("observed/irqbalance")
    }

    /// The disks of all data directories, deduplicated.
    pub fn disks(&self) -> Vec<&Device> {
        let mut seen = BTreeSet::new();
        self.volumes.iter().flat_map(|it| &it.disks).filter(|it| seen.insert(&it.name)).collect()
    }

    /// Data disks, then network cards.
    pub fn devices(&self) -> Vec<&Device> {
        self.disks().into_iter().chain(&self.cards).collect()
    }

    /// A network card's link speed, in megabits per second. If the card is in a bond that spreads its traffic in both
    /// directions, this is the speed of the whole bond.
    pub fn megabits(&self, card: &Device) -> Option<u32> {
        const SPREADING: [&str; 4] = ["balance-rr", "balance-xor", "802.3ad", "balance-alb"];
        let speed =
            |card: &Device| self.tree.number::<u32>(&card.file("speed")).filter(|it| *it > 0);
        let bond =
            self.bond_of(card).filter(|(_, mode)| SPREADING.iter().any(|it| mode.starts_with(it)));
        if bond.is_none() {
            return speed(card);
        }
        let members = self.cards.iter().filter(|other| self.bond_of(other) == bond);
        members.filter_map(speed).reduce(u32::saturating_add)
    }

    /// The name and the mode of the bond that a card belongs to.
    pub fn bond_of(&self, card: &Device) -> Option<(String, String)> {
        let path = self.tree.link(&card.file("master"))?;
        let mode = self.tree.text(&format!("{path}/bonding/mode"))?;
        Some((path.rsplit('/').next()?.to_owned(), mode))
    }

    /// Whether a disk is rotational. Virtual disks claim to be rotational, regardless of their actual medium.
    pub fn is_spinning(&self, disk: &Device) -> bool {
        self.tree.number(&disk.file("queue/rotational")) == Some(1)
            && self.has_cpu_flag("hypervisor") != Some(true)
            && !disk.path.contains("/virt")
    }
}

/// Returns the items sorted and deduplicated.
pub fn distinct<T: Ord>(items: impl IntoIterator<Item = T>) -> Vec<T> {
    items.into_iter().collect::<BTreeSet<T>>().into_iter().collect()
}

pub fn ids(cores: &[&Core]) -> Vec<usize> {
    cores.iter().map(|core| core.id).collect()
}
