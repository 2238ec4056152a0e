//! Divides the cores among interrupts, housekeeping, clients and shards. `tuning/machines/README.md` compares these
//! rules with published advice.

use super::{Goal, SHARD_BYTES_MIN, Wishes};
use crate::error::{Error, Result};
use crate::host::{Core, CoreKind, Host, distinct, ids};
use crate::text::{self, plural};

/// Physical cores whose network traffic one physical core can process.
const CORES_PER_INTERRUPT_CORE: usize = 16;
/// Up to this many cores, a core without a shard costs more throughput than interrupts do.
const SMALL_HOST_CORES: usize = 4;

/// The usable SMT siblings of one physical core. Never empty.
type Physical<'a> = Vec<&'a Core>;

pub struct Placement {
    /// Never empty.
    pub shards: Role,
    pub interrupts: Role,
    pub housekeeping: Role,
    pub clients: Role,
}

pub struct Role {
    pub cores: Vec<usize>,
    pub reason: String,
}

impl Role {
    fn new(cores: &[Physical<'_>], reason: impl Into<String>) -> Self {
        Self { cores: distinct(ids(&cores.concat())), reason: reason.into() }
    }
}

/// `shards_min`: the shards that the wanted rate needs, as far as that is known.
pub fn place(host: &Host, wishes: &Wishes, shards_min: usize) -> Result<Placement> {
    let usable = usable(host, wishes)?;
    let mut free = Core::grouped(&usable, |core| core.physical);
    let physical = free.len();
    let is_small = wishes.goal == Goal::Throughput && usable.len() <= SMALL_HOST_CORES;
    // Cores that must remain for shards.
    let kept = wishes.shards.map_or(if is_small { usable.len() } else { 1 }, usize::from);
    if kept > usable.len() {
        let list = text::cores(&ids(&usable));
        return Err(Error::Plan(format!(
            "{} would need more than the usable cores ({list})",
            plural(kept, "shard")
        )));
    }

    let card = host.cards.iter().find(|card| card.node.is_some());
    let fixed = fixed_disk_cores(host);
    let is_fixed = |cores: &Physical<'_>| cores.iter().any(|core| fixed.contains(&core.id));
    // The cores that are least valuable to a shard come first.
    free.sort_by_key(|cores| {
        let is_far = card.is_some_and(|card| card.node != Some(cores[0].node));
        (cores[0].is_isolated, cores[0].kind == CoreKind::Performance, !is_fixed(cores), is_far)
    });
    let service = take(&mut free, physical.div_ceil(CORES_PER_INTERRUPT_CORE), kept);
    let mut interrupts = Role::new(
        &service,
        "Packets shall interrupt no shard. One physical core can do that work for about 16.",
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

    let own = take(&mut free, usize::from(physical > CORES_PER_INTERRUPT_CORE), kept);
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
            "Deleting a segment takes milliseconds. A host of this size can spare a core for that.",
        ),
    };
    let own = take(&mut free, if wishes.local_clients { physical / 4 } else { 0 }, kept);
    let clients = match (wishes.local_clients, &own[..]) {
        (false, _) => Role::new(
            &[],
            "Clients run on other hosts. The load of `prove` uses the cores without a shard, or else all.",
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
    Ok(Placement {
        shards: shards(host, wishes, free, shards_min),
        interrupts,
        housekeeping,
        clients,
    })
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

/// Cores that get all completions of a disk, by an interrupt that cannot be moved.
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

fn shards(host: &Host, wishes: &Wishes, mut free: Vec<Physical<'_>>, shards_min: usize) -> Role {
    let needed = wishes.shards.map_or(shards_min, usize::from).max(1);
    let home = host.devices().into_iter().find_map(|device| Some((device.node?, &device.name)));
    let is_home = |core: &Core| home.is_some_and(|(node, _)| node == core.node);
    free.sort_by_key(|it| {
        (
            it[0].kind == CoreKind::Efficiency,
            !is_home(it[0]),
            it[0].node,
            it[0].cache_group(),
            it[0].id,
        )
    });
    let firsts: Vec<&Core> = free.iter().map(|siblings| siblings[0]).collect();
    let mut cores = firsts.clone();
    cores.extend(free.iter().flat_map(|siblings| &siblings[1..]));

    let mut reasons = Vec::new();
    // A preference applies only if it leaves enough cores.
    let mut prefer = |keeps: &dyn Fn(&Core) -> bool, reason: &str| {
        if (needed..cores.len()).contains(&cores.iter().filter(|core| keeps(core)).count()) {
            cores.retain(|core| keeps(core));
            reasons.push(reason.to_owned());
        }
    };
    prefer(&|core| core.is_isolated, "Shards use only the isolated cores.");
    if wishes.goal == Goal::Latency {
        prefer(
            &|core| core.kind == CoreKind::Performance,
            "Efficiency cores get no shard, since the slowest shard sets the tail latency.",
        );
        prefer(
            &|core| firsts.iter().any(|it| it.id == core.id),
            "SMT siblings stay idle, so that no shard shares its physical core.",
        );
        if let Some((node, name)) = home {
            prefer(&is_home, &format!("Shards stay on node {node}, which has {name}."));
        }
    }

    let mut limit = |count: usize, reason: String| {
        if count.max(1) < cores.len() {
            cores.truncate(count.max(1));
            reasons.push(reason);
        }
    };
    if let Some(count) = wishes.shards {
        limit(count.into(), "--shards sets their number.".into());
    } else {
        if let Some(quota) = host.cgroup.quota_cores {
            // For latency a part of the quota stays free for the other threads.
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
                format!("{} of memory are too little for more.", text::bytes(memory)),
            );
        }
    }
    if distinct(cores.iter().map(|core| core.physical)).len() < cores.len() {
        reasons.push("SMT siblings run shards too, which adds throughput and some latency.".into());
    }
    if cores.iter().any(|core| core.is_isolated) {
        reasons.push(
            "Isolated cores need `taskset`, or the CPUAffinity from `apply --persist`.".into(),
        );
    }
    if reasons.is_empty() {
        reasons.push("Each core that has no other role runs one.".into());
    }
    reasons.insert(0, format!("{}.", plural(cores.len(), "shard")));
    Role { cores: ids(&cores), reason: reasons.join(" ") }
}
