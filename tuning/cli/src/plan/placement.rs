//! Divides the cores among interrupts, housekeeping, clients and shards.
//!
//! The order of preference for cores, and keeping other work off them, follow [Rigtorp] and Linux's
//! `admin-guide/kernel-per-CPU-kthreads`. The rules differ from [Seastar] in two ways. Seastar runs a shard on every
//! core without interrupts, but our shards cannot share fsyncs, so a plan has only as many as the load needs. Seastar
//! also spreads one interrupt core in 16 over the NUMA nodes, and reserves none on a host with up to 4 cores. A plan
//! reserves one for 16 shards, near the network card, and for latency does so on a small host too.
//!
//! [Rigtorp]: https://rigtorp.se/low-latency-guide/
//! [Seastar]: https://github.com/scylladb/seastar/blob/master/scripts/perftune.py

use std::cmp::Reverse;

use super::{Goal, SHARD_BYTES_MIN, Wishes};
use crate::error::{Error, Result};
use crate::host::{Core, CoreKind, Device, Host, distinct, ids};
use crate::text::{self, plural};

/// Number of shards whose network traffic one physical core can handle.
const SHARDS_PER_INTERRUPT_CORE: usize = 16;
/// On hosts with up to this many cores, every core should run a shard, because a core without a shard costs more
/// throughput than the interrupts do.
const SMALL_HOST_CORES: usize = 4;

/// The usable SMT siblings of one physical core. Never empty.
type Physical<'a> = Vec<&'a Core>;

pub struct Placement {
    /// The shards' cores: first the ordinary shards (at least one, outside all pools), then the pools.
    pub shards: Role,
    pooled_count: usize,
    pub interrupts: Role,
    pub housekeeping: Role,
    pub clients: Role,
    /// The cores for other programs and for the kernel's workers.
    pub others: Role,
}

pub struct Role {
    pub cores: Vec<usize>,
    pub reason: String,
}

/// The number of ordinary shards that a plan aims for.
pub struct Demand {
    pub shards: usize,
    pub reason: String,
}

impl Placement {
    pub fn ordinary_cores(&self) -> &[usize] {
        &self.shards.cores[..self.shards.cores.len() - self.pooled_count]
    }

    pub fn pooled_cores(&self) -> &[usize] {
        &self.shards.cores[self.ordinary_cores().len()..]
    }
}

impl Role {
    fn new(cores: &[Physical<'_>], reason: impl Into<String>) -> Self {
        Self { cores: distinct(ids(&cores.concat())), reason: reason.into() }
    }
}

/// Returns the card that carries the broker's traffic: the named one, or else the fastest.
pub fn network_card<'a>(host: &'a Host, name: Option<&str>) -> Result<Option<&'a Device>> {
    let names: Vec<&str> = host.cards.iter().map(|card| card.name.as_str()).collect();
    let names = names.join(", ");
    if let Some(name) = name {
        let is_member = |card| host.bond_of(card).is_some_and(|(bond, _)| bond == name);
        let card = host.cards.iter().find(|card| card.name == name || is_member(card));
        return card.map(Some).ok_or_else(|| {
            Error::Plan(format!(
                "{name} is not among the network cards that are up ({names}). For a VLAN, name the \
                 card or bond below it"
            ))
        });
    }

    // A card without a link reports no speed. Virtual cards never report a speed.
    let has_speed = |card: &Device| host.megabits(card).is_some();
    let mut cards: Vec<&Device> = host.cards.iter().collect();
    if host.cards.iter().any(has_speed) {
        cards.retain(|card| has_speed(card));
    }
    if distinct(cards.iter().filter_map(|card| card.node)).len() > 1 {
        return Err(Error::Plan(format!(
            "the network cards ({names}) are on different NUMA nodes. Name the broker's card with --nic"
        )));
    }
    Ok(cards.into_iter().min_by_key(|card| Reverse(host.megabits(card))))
}

pub fn place(
    host: &Host,
    wishes: &Wishes,
    card: Option<&Device>,
    demand: Demand,
) -> Result<Placement> {
    let usable = usable(host, wishes)?;
    let pooled_count = wishes.pooled_count();
    let required = wishes.shards.map_or(1, usize::from) + pooled_count;
    if required > usable.len() {
        let pools = if pooled_count > 0 { ", in and outside of the pools," } else { "" };
        return Err(Error::Plan(format!(
            "{}{pools} would need more than the usable cores ({})",
            plural(required, "shard"),
            text::cores(&ids(&usable))
        )));
    }

    let demand = demand.on_cores(&usable, pooled_count).bounded(host, wishes);
    let wanted = demand.shards.saturating_add(pooled_count).min(usable.len());
    let is_small = wishes.goal == Goal::Throughput && usable.len() <= SMALL_HOST_CORES;
    let mut free = Core::grouped(&usable, |core| core.physical);
    let physical = free.len();

    // Compute how many cores must remain for shards. This includes the SMT siblings of each pool shard, which are left
    // idle.
    let idle_siblings = pooled_count * (usable.len().div_ceil(physical) - 1);
    let kept = idle_siblings + if is_small { wanted } else { required };

    // Each record crosses the network card more often than it hits the disk, so the card's NUMA node takes priority.
    let home = card.into_iter().chain(host.disks()).find(|device| device.node.is_some());
    let home = home.filter(|_| is_numa(host));
    let fixed = fixed_disk_cores(host);
    let is_fixed = |cores: &Physical<'_>| cores.iter().any(|core| fixed.contains(&core.id));

    // Cores are taken from the front, so put the cores that are least valuable to a shard at the front. Of the roles
    // assigned here, only interrupt handling needs to be near the network card.
    let value = |core: &Core| (core.is_isolated, core.kind == CoreKind::Performance);
    free.sort_by_key(|cores| (value(cores[0]), !is_fixed(cores), distance(host, home, cores[0])));
    let service_count = wanted.min(physical).div_ceil(SHARDS_PER_INTERRUPT_CORE);
    let service = take(&mut free, service_count, kept);
    free.sort_by_key(|cores| (value(cores[0]), Reverse(distance(host, home, cores[0]))));

    let mut interrupts = Role::new(
        &service,
        "Keeps network interrupts off the shards' cores. One physical core can do that work for about 16 shards.",
    );
    if host.container().is_some() {
        interrupts = Role::new(&[], "A container cannot move interrupts.");
    } else if service.is_empty() {
        interrupts.reason = "No core can be spared, so interrupts stay where they are.".into();
    } else if service.iter().any(is_fixed) {
        interrupts.reason +=
            &format!(" The kernel keeps the disk's only queue on core {}.", text::cores(&fixed));
    } else if let Some(card) =
        card.filter(|it| is_numa(host) && it.node == Some(service[0][0].node))
    {
        interrupts.reason +=
            &format!(" The cores of node {} are nearest to {}.", service[0][0].node, card.name);
    }

    let own = take(&mut free, usize::from(service_count > 1), kept);
    let housekeeping = match (&own[..], &service[..]) {
        ([], []) => Role::new(
            &[],
            "No core can be spared, so the threads that delete files run beside the shards.",
        ),
        ([], _) => Role::new(
            &service,
            "Deleting a segment takes milliseconds, so it runs on a core without a shard.",
        ),
        _ => Role::new(
            &own,
            "Deleting a segment takes milliseconds. With this many shards, it gets its own core.",
        ),
    };
    let own = take(&mut free, if wishes.local_clients { physical / 4 } else { 0 }, kept);
    let clients = match (wishes.local_clients, &own[..]) {
        (false, _) => Role::new(
            &[],
            "Clients run on other hosts. The load of `prove` prefers the cores without a shard.",
        ),
        (true, []) => Role::new(
            &service,
            "No core can be spared for clients alone, so they share with housekeeping.",
        ),
        (true, _) => Role::new(
            &own,
            "A quarter of the physical cores is for local clients. Start them with `taskset -c`.",
        ),
    };

    let shards = shards(host, free, home, demand, pooled_count);
    let others = others(host, &shards.cores);
    Ok(Placement { shards, pooled_count, interrupts, housekeeping, clients, others })
}

impl Demand {
    /// Raises the number of shards if some of them have to run on efficiency cores. The load is spread evenly, so the
    /// slowest core limits every shard.
    fn on_cores(self, usable: &[&Core], pooled_count: usize) -> Self {
        let (fast, slow): (Vec<&Core>, Vec<&Core>) =
            usable.iter().partition(|core| core.kind == CoreKind::Performance);
        let fast_count = distinct(fast.iter().map(|core| core.physical)).len();
        let speed = slow.iter().map(|core| core.speed).reduce(f64::min);
        match speed.filter(|_| self.shards.saturating_add(pooled_count) > fast_count) {
            Some(speed) => Self {
                shards: (self.shards as f64 / speed).ceil() as usize,
                reason: format!("{} An efficiency core counts as {speed:.1} cores.", self.reason),
            },
            None => self,
        }
    }

    /// Uses `--shards` if it is given. Otherwise, caps the shard count at the host's limits, such as its CPU quota. The
    /// number of cores is not taken into account here.
    fn bounded(mut self, host: &Host, wishes: &Wishes) -> Self {
        if let Some(count) = wishes.shards {
            return Self { shards: count.into(), reason: "--shards sets their number.".into() };
        }

        let mut limit = |all_shards: usize, reason: String| {
            let shards = all_shards.saturating_sub(wishes.pooled_count()).max(1);
            if shards < self.shards {
                self = Self { shards, reason };
            }
        };
        if let Some(quota) = host.cgroup.quota_cores {
            // When optimizing for latency, leave part of the quota free for the other threads.
            let count = if wishes.goal == Goal::Latency { quota.ceil() - 1.0 } else { quota };
            limit(
                count as usize,
                format!(
                    "More shards could use up the quota of {quota:.2} cores, which stops all of them."
                ),
            );
        }
        let disks = host.disks();
        if !disks.is_empty() && disks.iter().all(|disk| host.is_spinning(disk)) {
            limit(
                disks.len(),
                "One shard saturates a spinning disk, and more would make it seek \
                between their logs."
                    .into(),
            );
        }
        if let Some(memory) = host.memory_bytes() {
            limit(
                (memory / 2 / SHARD_BYTES_MIN) as usize,
                format!("{} of memory is not enough for more shards.", text::bytes(memory)),
            );
        }
        self
    }
}

fn usable<'a>(host: &'a Host, wishes: &Wishes) -> Result<Vec<&'a Core>> {
    let mut usable = host.usable_cores();
    if let Some(wanted) = &wishes.cores {
        let all = ids(&usable);
        if let Some(id) = wanted.iter().find(|id| !all.contains(id)) {
            return Err(Error::Plan(format!(
                "core {id} is not among the usable cores ({})",
                text::cores(&all)
            )));
        }
        usable.retain(|core| wanted.contains(&core.id));
    }
    if usable.is_empty() {
        Err(Error::Plan("no online core is in the cpuset".into()))
    } else {
        Ok(usable)
    }
}

fn is_numa(host: &Host) -> bool {
    host.topology.count(|core| core.node) > 1
}

/// Cores that receive all of a disk's completions, because the disk's interrupt cannot be moved.
fn fixed_disk_cores(host: &Host) -> Vec<usize> {
    let single = host
        .disks()
        .into_iter()
        .filter(|disk| matches!(&disk.interrupts[..], [only] if only.is_managed()));
    single.flat_map(|disk| disk.interrupt_cores()).collect()
}

/// Removes up to `count` physical cores from the front, and leaves at least `kept` cores.
fn take<'a>(free: &mut Vec<Physical<'a>>, count: usize, kept: usize) -> Vec<Physical<'a>> {
    let leaves_enough = |taken: &usize| free.iter().skip(*taken).flatten().count() >= kept;
    let count = (1..=count).take_while(leaves_enough).count();
    free.drain(..count).collect()
}

/// The NUMA distance of a core from the device that the plan follows.
fn distance(host: &Host, home: Option<&Device>, core: &Core) -> u32 {
    home.and_then(|device| device.node).map_or(0, |node| host.topology.distance(node, core))
}

/// Chooses the best of the free cores. There must be more free cores than `pooled_count`.
fn shards(
    host: &Host,
    mut free: Vec<Physical<'_>>,
    home: Option<&Device>,
    demand: Demand,
    pooled_count: usize,
) -> Role {
    let drawbacks = |core: &Core| {
        (!core.is_isolated, core.kind == CoreKind::Efficiency, distance(host, home, core))
    };
    if free.len() <= pooled_count {
        // The host has too few physical cores, so a pool gets only an SMT sibling.
        free = free.into_iter().flatten().map(|core| vec![core]).collect();
    }
    free.sort_by_key(|siblings| {
        let core = siblings[0];
        (drawbacks(core), core.node, core.cache_group(), core.id)
    });
    free.truncate(demand.shards.saturating_add(pooled_count));

    // The pools get whole physical cores: the last ones of the best kind.
    let best_count = free.partition_point(|cores| drawbacks(cores[0]) == drawbacks(free[0][0]));
    let end = best_count.max(pooled_count);
    let pooled: Vec<&Core> = free.drain(end - pooled_count..end).map(|cores| cores[0]).collect();

    let mut cores: Vec<&Core> = free.iter().map(|siblings| siblings[0]).collect();
    cores.extend(free.iter().flat_map(|siblings| &siblings[1..]));
    cores.truncate(demand.shards);

    let mut reason = plural(cores.len(), "shard");
    if pooled_count > 0 {
        reason += &format!(", and {pooled_count} more in pools");
    }
    reason += &format!(". {}", demand.reason);
    if cores.len() < demand.shards {
        reason += " No further core is free.";
    }
    cores.extend(pooled);

    if let Some(device) = home
        && cores.iter().all(|core| device.node == Some(core.node))
    {
        reason += &format!(" Shards stay on node {}, which has {}.", cores[0].node, device.name);
    }
    if distinct(cores.iter().map(|core| core.physical)).len() < cores.len() {
        reason += " SMT siblings run shards too, and delay each other.";
    }
    if cores.iter().any(|core| core.kind == CoreKind::Efficiency) {
        reason += " Efficiency cores run shards too, and set the tail latency.";
    }
    if cores.iter().any(|core| core.is_isolated) {
        reason += " Isolated cores need `taskset`, or the CPUAffinity from `apply --persist`.";
    }
    Role { cores: ids(&cores), reason }
}

fn others(host: &Host, shard_cores: &[usize]) -> Role {
    if host.container().is_some() {
        return Role::new(&[], "A container cannot move other programs.");
    }

    let shards = shard_cores.iter().filter_map(|id| host.topology.core(*id));
    let taken = distinct(shards.map(|core| core.physical));
    let cores =
        host.topology.ids_where(|core| !core.is_isolated && !taken.contains(&core.physical));
    let reason = if cores.is_empty() {
        "No core can be spared, so other programs run beside the shards."
    } else {
        "Other programs and the kernel's workers stay here, since a pinned shard cannot avoid them."
    };
    Role { cores, reason: reason.into() }
}
