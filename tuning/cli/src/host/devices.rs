//! Maps each data directory to its mount and its disks, and each disk and network card to its interrupts.

use std::collections::BTreeSet;
use std::path::Path;

use procfs_core::process::MountInfo;

use super::{Tree, distinct};

/// A data directory.
pub struct Volume {
    pub path: String,
    /// `works`, or the error from writing to the directory.
    pub access: Option<String>,
    /// `works`, or the error from a direct write.
    pub direct_io: Option<String>,
    pub free_bytes: Option<u64>,
    pub mount: Option<MountInfo>,
    /// The underlying disks, beneath any partition, RAID and device-mapper layers.
    pub disks: Vec<Device>,
}

/// A disk or a network card.
pub struct Device {
    pub name: String,
    /// Folder below `sys/devices`.
    pub path: String,
    pub node: Option<usize>,
    pub interrupts: Vec<Interrupt>,
}

#[derive(Clone)]
pub struct Interrupt {
    pub number: usize,
    pub name: String,
    /// Cores that currently receive the interrupt.
    pub cores: Vec<usize>,
    /// Number of times that the interrupt has fired since boot, across all cores.
    pub count: u64,
}

/// Returns the data directories and the network cards.
pub fn read(tree: &Tree, mounts: &[MountInfo]) -> (Vec<Volume>, Vec<Device>) {
    let table = tree.text("proc/interrupts").unwrap_or_default();
    let columns = table.lines().next().map_or(0, |header| header.split_whitespace().count());
    let interrupts: Vec<_> =
        table.lines().filter_map(|line| Interrupt::parse(tree, line, columns)).collect();
    let device = |path| Device::read(tree, path, &interrupts);
    let volume = |index| {
        let file = |name| format!("observed/data{index}/{name}");
        let path = tree.text(&file("path"))?;
        // If several mount point paths are equally long, the last mount hides the earlier ones.
        let above = mounts.iter().filter(|it| Path::new(&path).starts_with(mount_point(it)));
        let mount = above.max_by_key(|it| mount_point(it).len()).cloned();
        Some(Volume {
            access: tree.text(&file("access")),
            direct_io: tree.text(&file("direct_io")),
            free_bytes: tree.number(&file("free_bytes")),
            disks: mount.iter().flat_map(|it| disk_paths(tree, it)).map(device).collect(),
            mount,
            path,
        })
    };
    let names = tree.list("sys/class/net");
    let cards = (names.iter().filter_map(|name| tree.link(&format!("sys/class/net/{name}"))))
        .filter(|path| !path.contains("/virtual/"))
        .filter(|path| tree.text(&format!("{path}/operstate")).as_deref() != Some("down"));
    let volumes = tree.numbered("observed", "data").into_iter().filter_map(volume).collect();
    (volumes, cards.map(device).collect())
}

impl Volume {
    pub fn mount_point(&self) -> Option<String> {
        self.mount.as_ref().map(mount_point)
    }

    pub fn has_mount_option(&self, name: &str) -> Option<bool> {
        let mount = self.mount.as_ref()?;
        Some(mount.mount_options.contains_key(name) || mount.super_options.contains_key(name))
    }
}

fn mount_point(mount: &MountInfo) -> String {
    mount.mount_point.to_string_lossy().replace("\\040", " ")
}

fn disk_paths(tree: &Tree, mount: &MountInfo) -> BTreeSet<String> {
    // Btrfs uses its own device numbers, so fall back to the name of the mount source.
    let by_name = || {
        let name = mount.mount_source.as_ref()?.strip_prefix("/dev/")?;
        tree.link(&format!("sys/class/block/{name}"))
    };
    let top = tree.link(&format!("sys/dev/block/{}", mount.majmin)).or_else(by_name);
    let (mut pending, mut seen, mut disks) =
        (Vec::from_iter(top), BTreeSet::new(), BTreeSet::new());
    while let Some(mut path) = pending.pop() {
        if tree.text(&format!("{path}/partition")).is_some() {
            path.truncate(path.rfind('/').unwrap_or(0));
        }
        let lower = tree.list(&format!("{path}/slaves"));
        if lower.is_empty() {
            disks.insert(path);
        } else if seen.insert(path.clone()) {
            pending.extend(lower.iter().filter_map(|it| tree.link(&format!("{path}/slaves/{it}"))));
        }
    }
    disks
}

impl Device {
    fn read(tree: &Tree, path: String, all: &[Interrupt]) -> Self {
        let name = path.rsplit('/').next().unwrap_or_default().to_owned();
        // A multipath NVMe namespace is virtual, and its subsystem links to the controller.
        let controller = path.rsplit_once('/').filter(|_| path.contains("/nvme-subsystem/"));
        let controller = controller.and_then(|(subsystem, _)| {
            tree.link(&format!("{subsystem}/nvme{}", tree.numbered(subsystem, "nvme").first()?))
        });
        let parents = Path::new(controller.as_ref().unwrap_or(&path)).ancestors();
        let parents: Vec<&str> =
            parents.filter_map(Path::to_str).filter(|it| !it.is_empty()).collect();
        // Find the closest ancestor that is a PCI function. Ancestors further up are bridges, whose interrupts do not
        // belong to this device.
        let function = parents.iter().find(|it| tree.text(&format!("{it}/irq")).is_some());
        let is_own = |interrupt: &&Interrupt| match function {
            Some(folder) => {
                tree.text(&format!("{folder}/msi_irqs/{}", interrupt.number)).is_some()
                    || tree.number(&format!("{folder}/irq")).filter(|it| *it != 0)
                        == Some(interrupt.number)
            }
            None => path.split('/').any(|part| interrupt.name.split('-').next() == Some(part)),
        };
        let interrupts =
            all.iter().filter(is_own).filter(|it| it.carries_data()).cloned().collect();
        let node = parents.iter().find_map(|folder| tree.number(&format!("{folder}/numa_node")));
        Self { name, path, node, interrupts }
    }

    pub fn file(&self, name: &str) -> String {
        format!("{}/{name}", self.path)
    }

    pub fn interrupt_cores(&self) -> Vec<usize> {
        distinct(self.interrupts.iter().flat_map(|it| it.cores.clone()))
    }
}

impl Interrupt {
    /// Parses a line of `/proc/interrupts` that has `columns` counters.
    fn parse(tree: &Tree, line: &str, columns: usize) -> Option<Self> {
        let mut words = line.split_whitespace();
        let number = words.next()?.strip_suffix(':')?.parse().ok()?;
        let counts = words.by_ref().take(columns).filter_map(|word| word.parse().ok());
        let count = counts.fold(0, u64::saturating_add);
        let list = |name| tree.cores(&format!("proc/irq/{number}/{name}_affinity_list"));
        let cores =
            list("effective").filter(|it| !it.is_empty()).or(list("smp")).unwrap_or_default();
        Some(Self { number, name: words.next_back()?.to_owned(), cores, count })
    }

    /// False for virtio's configuration interrupt and NVMe's admin queue.
    fn carries_data(&self) -> bool {
        !(self.name.ends_with("-config")
            || self.name.starts_with("nvme") && self.name.ends_with("q0"))
    }

    /// Whether the kernel chooses the core and refuses a change, as for the queues of NVMe and virtio disks.
    pub fn is_managed(&self) -> bool {
        self.name.starts_with("nvme")
            || self.name.starts_with("virtio") && self.name.contains("-req")
    }
}
