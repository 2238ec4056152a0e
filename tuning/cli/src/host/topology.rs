//! Cores with their siblings, caches, sockets and NUMA nodes.

use std::collections::BTreeMap;

use super::{Tree, distinct};

pub const CPU: &str = "sys/devices/system/cpu";
pub const NODE: &str = "sys/devices/system/node";

/// The assumed relative speed of an efficiency core whose capacity the kernel does not report.
const EFFICIENCY_SPEED: f64 = 0.6;

pub struct Topology {
    /// The online cores in ascending order. Never empty.
    pub cores: Vec<Core>,
    /// Cores that are present but offline.
    pub offline: Vec<usize>,
    /// The firmware's relative cost of a memory access from one NUMA node to another, where 10 is local.
    distances: BTreeMap<(usize, usize), u32>,
}

pub struct Core {
    pub id: usize,
    /// Lowest id among the SMT siblings, which identifies the physical core.
    pub physical: usize,
    pub socket: usize,
    pub node: usize,
    pub kind: CoreKind,
    /// Speed relative to the fastest core, above 0 and up to 1.
    pub speed: f64,
    pub is_isolated: bool,
    /// Data caches, from the first level to the last.
    pub caches: Vec<Cache>,
    pub idle_states: Vec<IdleState>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum CoreKind {
    Performance,
    Efficiency,
}

pub struct Cache {
    pub level: u8,
    pub bytes: u64,
    /// Lowest id among the cores that share the cache.
    pub first_core: usize,
}

/// A C-state.
pub struct IdleState {
    pub exit_us: u64,
    /// Path of the file that disables the state.
    pub switch: String,
    pub is_enabled: bool,
}

impl Topology {
    pub fn read(tree: &Tree) -> Option<Self> {
        let list = |name| tree.cores(&format!("{CPU}/{name}")).unwrap_or_default();
        let (online, isolated) = (list("online"), list("isolated"));
        let (mut nodes, mut distances) = (BTreeMap::new(), BTreeMap::new());
        let numbers = tree.numbered(NODE, "node");
        for &node in &numbers {
            let row = tree.text(&format!("{NODE}/node{node}/distance")).unwrap_or_default();
            let row = row.split_whitespace().map_while(|word| word.parse::<u32>().ok());
            distances.extend(numbers.iter().map(|other| (node, *other)).zip(row));
            let cores = tree.cores(&format!("{NODE}/node{node}/cpulist")).unwrap_or_default();
            nodes.extend(cores.into_iter().map(|core| (core, node)));
        }
        let capacity = |id: &usize| tree.number::<u32>(&format!("{CPU}/cpu{id}/cpu_capacity"));
        let highest = online.iter().filter_map(capacity).max().unwrap_or(0);
        let atoms = tree.cores("sys/devices/cpu_atom/cpus");
        let core = |&id: &usize| {
            let folder = format!("{CPU}/cpu{id}");
            let siblings = tree.cores(&format!("{folder}/topology/thread_siblings_list"));

            // Intel lists its efficiency cores, and older kernels report the same capacity for them as for the others.
            let reported = capacity(&id).filter(|it| (1..highest).contains(it));
            let reported = reported.map(|capacity| f64::from(capacity) / f64::from(highest));
            let is_efficient = match &atoms {
                Some(atoms) => atoms.contains(&id),
                None => reported.is_some_and(|speed| speed < 0.75),
            };
            Core {
                id,
                speed: reported.unwrap_or(if is_efficient { EFFICIENCY_SPEED } else { 1.0 }),
                physical: siblings.and_then(|list| list.first().copied()).unwrap_or(id),
                socket: tree.number(&format!("{folder}/topology/physical_package_id")).unwrap_or(0),
                node: nodes.get(&id).copied().unwrap_or(0),
                kind: if is_efficient { CoreKind::Efficiency } else { CoreKind::Performance },
                is_isolated: isolated.contains(&id),
                caches: caches(tree, &format!("{folder}/cache")),
                idle_states: idle_states(tree, &format!("{folder}/cpuidle")),
            }
        };
        let offline = list("present").into_iter().filter(|id| !online.contains(id)).collect();
        (!online.is_empty()).then(|| Self {
            cores: online.iter().map(core).collect(),
            offline,
            distances,
        })
    }

    pub fn core(&self, id: usize) -> Option<&Core> {
        self.cores.iter().find(|core| core.id == id)
    }

    /// The distance from a NUMA node to a core. Without the firmware's figures, only the sockets count.
    pub fn distance(&self, node: usize, core: &Core) -> u32 {
        let is_same_socket =
            || self.cores.iter().any(|it| (it.node, it.socket) == (node, core.socket));
        match self.distances.get(&(node, core.node)) {
            Some(distance) => *distance,
            None if node == core.node => 10,
            None if is_same_socket() => 15,
            None => 20,
        }
    }

    pub fn ids_where(&self, condition: impl Fn(&Core) -> bool) -> Vec<usize> {
        self.cores.iter().filter(|core| condition(core)).map(|core| core.id).collect()
    }

    /// Counts the distinct values of a property, such as the socket.
    pub fn count(&self, property: impl Fn(&Core) -> usize) -> usize {
        distinct(self.cores.iter().map(property)).len()
    }
}

impl Core {
    /// Identifies the group of cores that share the last-level cache: a core complex on AMD, usually a socket on Intel.
    pub fn cache_group(&self) -> usize {
        self.caches.last().map_or(0, |cache| cache.first_core)
    }

    pub fn file(&self, name: &str) -> String {
        format!("{CPU}/cpu{}/{name}", self.id)
    }

    /// Groups cores by a property, in ascending order of that property.
    pub fn grouped<'a>(cores: &[&'a Self], property: fn(&Self) -> usize) -> Vec<Vec<&'a Self>> {
        let mut groups = BTreeMap::<usize, Vec<&Self>>::new();
        cores.iter().for_each(|core| groups.entry(property(core)).or_default().push(core));
        groups.into_values().collect()
    }
}

impl std::fmt::Display for Cache {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "L{} {}", self.level, crate::text::bytes(self.bytes))
    }
}

fn caches(tree: &Tree, folder: &str) -> Vec<Cache> {
    let cache = |index| {
        let file = |name| format!("{folder}/index{index}/{name}");
        tree.text(&file("type")).filter(|kind| kind != "Instruction")?;
        let kib: u32 = tree.text(&file("size"))?.strip_suffix('K')?.parse().ok()?;
        let first_core = *tree.cores(&file("shared_cpu_list"))?.first()?;
        Some(Cache { level: tree.number(&file("level"))?, bytes: u64::from(kib) << 10, first_core })
    };
    tree.numbered(folder, "index").into_iter().filter_map(cache).collect()
}

fn idle_states(tree: &Tree, folder: &str) -> Vec<IdleState> {
    let state = |index| {
        let switch = format!("{folder}/state{index}/disable");
        let exit_us = tree.number(&format!("{folder}/state{index}/latency"))?;
        Some(IdleState { exit_us, is_enabled: tree.number(&switch) != Some(1), switch })
    };
    tree.numbered(folder, "state").into_iter().filter_map(state).collect()
}
