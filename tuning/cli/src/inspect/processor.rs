//! Facts about cores: their topology, their speed, and contention for them.

use procfs_core::{CpuPressure, FromBufRead};

use super::Grade::{Advice, Warning};
use super::fact::{Facts, joined, percent, yes_no};
use crate::capacity::{Latency, Processor};
use crate::host::{CPU, Core, CoreKind, Host, NODE, distinct, ids};
use crate::text::{bandwidth, bytes, cores, time};

/// Maximum acceptable C-state exit latency. It allows C1 and C1E, and is small compared with a durable write.
pub const IDLE_EXIT_US_MAX: u64 = 10;
/// The cores available to the kernel's unbound workers, as a hexadecimal mask.
pub const WORKER_MASK: &str = "sys/devices/virtual/workqueue/cpumask";

pub fn add(facts: &mut Facts, host: &Host, measured: Option<&Processor>) {
    topology(facts, host, measured);
    speed(facts, host, measured);
    competition(facts, host, measured);
}

fn topology(facts: &mut Facts, host: &Host, measured: Option<&Processor>) {
    let Host { tree, topology, .. } = host;
    let hop = |between: &str, applies: fn(&Core, &Core) -> bool| {
        let times = measured?.hops.iter().filter_map(|hop| {
            applies(topology.core(hop.cores[0])?, topology.core(hop.cores[1])?)
                .then_some(hop.spinning_ns)
        });
        let median = Latency::of(times.collect()).p50_ns;
        (median > 0).then(|| format!("a cache line moves {between} in {}", time(median)))
    };
    facts
        .add("cpu.model", host.model())
        .why("The speed of one core bounds the rate of one partition.");
    facts
        .add("cpu.online", Some(cores(&topology.ids_where(|_| true))))
        .why("Each shard needs a core of its own.");
    facts
        .add("cpu.usable", Some(cores(&ids(&host.usable_cores()))))
        .why("Affinity and cpuset limit the cores that a layout can use.");
    facts
        .add("cpu.sockets", Some(topology.count(|core| core.socket)))
        .why("Messages between shards are slowest across sockets.")
        .cost(hop("between sockets", |a, b| a.socket != b.socket));
    let physical = topology.count(|core| core.physical);
    facts
        .add("cpu.smt", Some(format!("{} on {physical} physical", topology.cores.len())))
        .why("SMT siblings share one physical core: more throughput, but each delays the other.")
        .cost(hop("between siblings", |a, b| a.physical == b.physical));
    facts
        .add("cpu.caches", joined(topology.cores[0].caches.iter().map(ToString::to_string)))
        .why("A batch that stays in the cache is checked and copied several times faster.")
        .cost(hop("within the last cache", |a, b| a.cache_group() == b.cache_group()));
    facts
        .add("cpu.cache_groups", Some(topology.count(Core::cache_group)))
        .why("Cores that share the last cache, such as a core complex, exchange data fastest.")
        .cost(hop("between groups", |a, b| a.cache_group() != b.cache_group()));
    facts
        .add("numa.nodes", Some(topology.count(|core| core.node)))
        .why("Memory and devices of another node are slower to reach.")
        .cost(hop("between nodes", |a, b| a.node != b.node));
    let nodes = distinct(topology.cores.iter().map(|core| core.node));
    let memory = |node| tree.quantity(&format!("{NODE}/node{node}/meminfo"), "MemTotal");
    let least = nodes.iter().filter_map(memory).min();
    facts
        .add("numa.least_memory", least.map(bytes))
        .why("Shards on a node without memory reach all their buffers remotely.")
        .flag(
            least == Some(0),
            Advice,
            "# give every node memory, or leave its cores out with `plan --cores`",
        );
    let rates =
        distinct(measured.iter().flat_map(|it| &it.cores).map(|it| it.checksum_bytes_per_second));
    let range = rates.first().zip(rates.last());
    facts
        .add(
            "cpu.efficiency_cores",
            Some(cores(&topology.ids_where(|core| core.kind == CoreKind::Efficiency))),
        )
        .why("A shard on an efficiency core gets as many partitions as the others, and is slower.")
        .flag_unless(&["none"], Advice, "corelog-tune plan --goal latency")
        .cost(range.map(|(low, high)| {
            format!("checksums run at {} to {}", bandwidth(*low), bandwidth(*high))
        }));
    let offline = cores(&topology.offline);
    let is_smt_off = tree.text(&format!("{CPU}/smt/control")).is_some_and(|it| it.ends_with("off"));
    facts
        .add("cpu.offline", Some(&offline))
        .why("An offline core runs no shard. That is intended if SMT is switched off.")
        .flag(
            !topology.offline.is_empty() && !is_smt_off,
            Advice,
            format!("chcpu --enable {offline}"),
        );
    facts
        .add("cpu.isolated", Some(cores(&topology.ids_where(|core| core.is_isolated))))
        .why("The scheduler keeps other programs off isolated cores, so `plan` puts shards there.");
    facts
        .add(
            "cpu.tickless",
            Some(cores(&tree.cores(&format!("{CPU}/nohz_full")).unwrap_or_default())),
        )
        .why("nohz_full stops the timer tick of a busy core, and makes its system calls more expensive.");
}

fn speed(facts: &mut Facts, host: &Host, measured: Option<&Processor>) {
    let (tree, usable) = (&host.tree, host.usable_cores());
    let first = measured.and_then(|it| it.cores.first());
    let of_all =
        |file| joined(distinct(usable.iter().filter_map(|core| tree.text(&core.file(file)))));
    let set_all = |file| format!("echo performance | tee /{CPU}/cpu*/{file}");
    let (governor, energy) = ("cpufreq/scaling_governor", "cpufreq/energy_performance_preference");
    facts
        .add("cpu.governor", of_all(governor))
        .why("A shard often waits for the disk, so other governors lower its frequency.")
        .flag_unless(&["performance"], Advice, set_all(governor))
        .cost(first.map(|core| {
            let share =
                core.idle_checksum_bytes_per_second as f64 / core.checksum_bytes_per_second as f64;
            format!("after a sleep core {} has {} of its speed", core.core, percent(share))
        }));
    facts.add("cpu.available_governors", of_all("cpufreq/scaling_available_governors")).why(
        "Without `performance` in this list, only firmware or hypervisor can fix the frequency.",
    );
    facts
        .add("cpu.energy_preference", of_all(energy))
        .why("The processor raises its frequency later if it is told to save energy.")
        .flag_unless(&["performance"], Advice, set_all(energy));
    let boost =
        [("intel_pstate/no_turbo", 0), ("cpufreq/boost", 1)].into_iter().find_map(|(file, on)| {
            Some((
                tree.number::<u8>(&format!("{CPU}/{file}"))? == on,
                format!("echo {on} > /{CPU}/{file}"),
            ))
        });
    let (is_on, cure) = boost.unzip();
    facts
        .add("cpu.boost", is_on.map(yes_no))
        .why("Without boost, busy cores stay at their base frequency.")
        .flag_unless(&["yes"], Advice, cure.unwrap_or_default());
    let states = usable.iter().flat_map(|core| &core.idle_states).filter(|state| state.is_enabled);
    let exit_us = states.map(|state| state.exit_us).max();
    facts
        .add("cpu.idle_exit", exit_us.map(|us| format!("{us} µs")))
        .why("A core in a deep C-state needs this long to wake, for each request and completion.")
        .flag(
            exit_us > Some(IDLE_EXIT_US_MAX),
            Advice,
            format!("cpupower idle-set -D {}", IDLE_EXIT_US_MAX + 1),
        )
        .cost(slowest_wake_up(measured));
    let has_crc = host.has_cpu_flag("sse4_2").max(host.has_cpu_flag("crc32"));
    facts.add("cpu.crc32c", has_crc.map(yes_no))
        .why("The broker checksums every byte, which is several times slower without this instruction.")
        .flag_unless(&["yes"], Advice, "# use a newer processor, or pass its features to the virtual machine")
        .cost(first.map(|core| bandwidth(core.checksum_bytes_per_second)));
    let folder = format!("{CPU}/vulnerabilities");
    let states: Vec<_> = tree
        .list(&folder)
        .iter()
        .filter_map(|name| tree.text(&format!("{folder}/{name}")))
        .collect();
    let count =
        |word| states.iter().filter(|it| it.trim_start_matches("KVM: ").starts_with(word)).count();
    let value = format!("{} active, {} missing", count("Mitigation"), count("Vulnerable"));
    facts.add("cpu.mitigations", (!states.is_empty()).then_some(value))
        .why("Mitigations slow system calls. `mitigations=off` is only for hosts without foreign code.")
        .cost(measured.map(|it| format!("a system call takes {}", time(it.system_call_ns))));
}

fn competition(facts: &mut Facts, host: &Host, measured: Option<&Processor>) {
    let Host { tree, cgroup, .. } = host;
    facts
        .add(
            "cpu.hypervisor",
            host.has_cpu_flag("hypervisor").map(|it| if it { "yes" } else { "not announced" }),
        )
        .why("A hypervisor makes wake-ups more expensive, and may hide the real topology.")
        .cost(
            measured
                .and_then(|it| it.hops.first())
                .map(|hop| format!("waking another core takes {}", time(hop.sleeping_ns))),
        );
    let steal = steal_share(host);
    facts
        .add(
            "cpu.steal",
            steal.map(|share| format!("{} of the busy time since boot", percent(share))),
        )
        .why("While the hypervisor runs another guest, all partitions of a shard are stalled.")
        .flag(steal > Some(0.03), Warning, "# move to an instance type with dedicated cores")
        .cost(slowest_wake_up(measured));
    let pressure = tree
        .text("proc/pressure/cpu")
        .and_then(|it| CpuPressure::from_buf_read(it.as_bytes()).ok());
    let waiting = pressure.map(|it| f64::from(it.some.avg10) / 100.0);
    facts
        .add("cpu.pressure", waiting.map(|share| format!("{} of the last 10 s", percent(share))))
        .why("Threads waited for a core. A pinned shard cannot move away from other programs.")
        .flag(
            waiting > Some(0.1),
            Warning,
            "ps -eo pcpu,psr,pid,comm --sort=-pcpu | head  # then move or stop them",
        );
    let mask = tree.text(WORKER_MASK);
    let digits = mask.iter().flat_map(|mask| mask.chars()).filter_map(|digit| digit.to_digit(16));
    let worker_cores = digits.map(u32::count_ones).sum::<u32>() as usize;
    facts
        .add("cpu.worker_mask", mask)
        .why("Unless cores are set apart, the kernel's workers and other programs take turns with the shards.")
        .flag(
            worker_cores >= host.topology.cores.len() && host.topology.cores.len() > 1,
            Advice,
            "corelog-tune plan && corelog-tune apply --persist etc  # this mask, AllowedCPUs, isolcpus",
        );
    let no_quota = "systemctl set-property corelogd CPUQuota=  # container: a cpuset, no CPU limit";
    facts
        .add(
            "cgroup.quota",
            Some(cgroup.quota_cores.map_or("none".into(), |it| format!("{it:.2} cores"))),
        )
        .why("When the quota is used up, all shards stop until the next period, usually of 100 ms.")
        .flag(
            cgroup.quota_cores.is_some_and(|it| it < host.usable_cores().len() as f64),
            Warning,
            no_quota,
        );
    facts
        .add(
            "cgroup.throttled",
            cgroup.throttled_share.map(|it| format!("{} of the periods", percent(it))),
        )
        .why("The quota has already stopped this cgroup that often.")
        .flag(cgroup.throttled_share > Some(0.01), Warning, no_quota);
    facts
        .add("cgroup.cpuset", cgroup.cpuset.as_deref().map(cores))
        .why("No thread can be pinned outside the cpuset.");
}

fn slowest_wake_up(measured: Option<&Processor>) -> Option<String> {
    let core = measured?.cores.iter().max_by_key(|core| core.wake_up.p99_ns)?;
    Some(format!("core {} wakes up {} late", core.core, core.wake_up))
}

/// Steal time as a fraction of non-idle CPU time. Nothing is stolen from an idle guest, so counting idle time would
/// make the steal time look smaller than it is.
fn steal_share(host: &Host) -> Option<f64> {
    let line = host.tree.field("proc/stat", "cpu ")?;
    let ticks = line.split_whitespace().map_while(|word| word.parse::<u64>().ok());
    let ticks: Vec<f64> = ticks.map(|it| it as f64).collect();
    let [user, nice, system, _idle, _iowait, irq, softirq, steal, ..] = ticks[..] else {
        return None;
    };
    Some(steal / (user + nice + system + irq + softirq + steal).max(1.0))
}
