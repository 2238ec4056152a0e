//! Facts about the kernel, process limits, and memory.

use corelog_tuning::MEMLOCK_BYTES_MIN;

use super::Grade::{Advice, Warning};
use super::fact::Facts;
use crate::capacity::Processor;
use crate::host::Host;
use crate::layout::sysctl_path;
use crate::plan::IO_BYTES;
use crate::text::{bandwidth, bytes, time};

pub const HUGE_PAGES: &str = "sys/kernel/mm/transparent_hugepage/enabled";

/// A typical open file limit for a broker. Connections may use three quarters of the limit, and the rest is for
/// segments.
pub const OPEN_FILES_MIN: u64 = 100_000;

pub fn add(facts: &mut Facts, host: &Host, measured: Option<&Processor>) {
    kernel(facts, host, measured);
    limits(facts, host);
    memory(facts, host, measured);
}

fn kernel(facts: &mut Facts, host: &Host, measured: Option<&Processor>) {
    let tree = &host.tree;
    let release = tree.text(&sysctl_path("kernel.osrelease"));
    let parts = release.iter().flat_map(|it| it.split(['.', '-']));
    let version: Vec<u32> = parts.map_while(|part| part.parse().ok()).collect();
    facts
        .add("kernel.release", release)
        .why("The broker is made for the io_uring of Linux 6.1 and later.")
        .flag(version < vec![6, 1], Warning, "# install Linux 6.1 or later");
    let disabled = tree.number::<u8>(&sysctl_path("kernel.io_uring_disabled"));
    let seccomp = tree.quantity("proc/self/status", "Seccomp:");
    let cure = match (disabled, seccomp) {
        (Some(1..), _) => "sysctl -w kernel.io_uring_disabled=0",
        (_, Some(1..)) => {
            "# allow io_uring in the seccomp profile, as broker/deploy/seccomp.json does"
        }
        _ => "# install a kernel with CONFIG_IO_URING",
    };
    let shortage_cure = tree.text("observed/io_uring_cure").map(|cure| format!("# {cure}"));
    facts
        .add("io_uring.setup", tree.text("observed/io_uring"))
        .why("Without io_uring the broker uses threads, which is just as durable but slower.")
        .flag_unless(&["works"], Warning, shortage_cure.as_deref().unwrap_or(cure));
    facts
        .add("io_uring.disabled", disabled)
        .why("1 limits io_uring to root and `kernel.io_uring_group`, and 2 forbids it.")
        .flag_unless(&["0"], Advice, cure);
    facts
        .add("process.seccomp", seccomp.map(|mode| if mode == 0 { "off" } else { "on" }))
        .why("The default filters of container runtimes refuse io_uring.");
    facts
        .add("process.container", Some(host.container().unwrap_or_else(|| "none".into())))
        .why("In a container, interrupts, governor and kernel settings belong to the host.");
    let folder = "sys/devices/system/clocksource/clocksource0";
    let fast = ["tsc", "arch_sys_counter", "kvm-clock", "hyperv_clocksource_tsc_page"];
    let available = tree.text(&format!("{folder}/available_clocksource")).unwrap_or_default();
    let cure = match available.split(' ').find(|name| fast.contains(name)) {
        Some(name) => format!("echo {name} > /{folder}/current_clocksource"),
        None => "dmesg | grep -i clocksource  # shows why the kernel gave up the fast clock".into(),
    };
    facts
        .add("kernel.clock_source", tree.text(&format!("{folder}/current_clocksource")))
        .why("A shard reads the clock in every step. Slow sources need a system call for that.")
        .flag_unless(&fast, Advice, cure)
        .cost(measured.map(|it| format!("reading the clock takes {}", time(it.clock_read_ns))));
}

fn limits(facts: &mut Facts, host: &Host) {
    let limit = |name| host.tree.quantity("proc/self/limits", name);
    let shards = host.usable_cores().len() as u64;
    let memlock = limit("Max locked memory");
    let is_exempt = host.tree.number("observed/may_lock_any") == Some(true);
    let shown = memlock.map(|limit| match limit {
        u64::MAX => "unlimited".into(),
        _ if is_exempt => format!("{}, lifted by CAP_IPC_LOCK", bytes(limit)),
        _ => bytes(limit),
    });
    let cure = "ulimit -l unlimited  # service: LimitMEMLOCK=infinity";
    facts
        .add("limit.memlock", shown)
        .why("io_uring needs 512 KiB. Below 10 MiB per shard, each I/O maps its pages anew.")
        .flag(memlock < Some(MEMLOCK_BYTES_MIN), Warning, cure)
        .flag(memlock < Some(shards * IO_BYTES) && !is_exempt, Advice, cure);
    let files = limit("Max open files");
    facts
        .add("limit.open_files", files)
        .why("Each client needs a connection per shard, and each segment is an open file.")
        .flag(
            files < Some(OPEN_FILES_MIN),
            Advice,
            format!("ulimit -n {OPEN_FILES_MIN}  # service: LimitNOFILE={OPEN_FILES_MIN}"),
        );
    let threads = limit("Max processes");
    facts
        .add(
            "limit.threads",
            threads.map(|it| if it == u64::MAX { "unlimited".into() } else { it.to_string() }),
        )
        .why("fsyncs run on worker threads, up to 64 per shard.")
        .flag(
            threads < Some(64 * shards),
            Advice,
            "ulimit -u unlimited  # service: LimitNPROC=infinity",
        );
}

fn memory(facts: &mut Facts, host: &Host, measured: Option<&Processor>) {
    let sysctl = |name| host.tree.number::<u64>(&sysctl_path(name));
    let needed = host.usable_cores().len() as u64 * corelog_tuning::SHARD_BYTES_BASE;
    let (total, limit) = (host.meminfo("MemTotal"), host.cgroup.memory_bytes);
    let cure = "corelog-tune plan  # fits the shards into the memory";
    facts
        .add("memory.total", total.map(bytes))
        .why("By default each core has a shard, which needs 256 MiB for its full speed.")
        .flag(total < Some(needed), Warning, cure)
        .cost(
            measured.map(|it| format!("one core copies {}", bandwidth(it.copy_bytes_per_second))),
        );
    facts
        .add("cgroup.memory", Some(limit.map_or("unlimited".into(), bytes)))
        .why(
            "Beyond the limit the kernel kills the broker. For its full speed it needs 256 MiB per core.",
        )
        .flag(limit.is_some_and(|it| it < needed), Warning, cure);
    let (swap, swappiness) = (host.meminfo("SwapTotal"), sysctl("vm.swappiness"));
    facts
        .add("memory.swap", swap.map(bytes))
        .why("A page that was swapped out stops its whole shard until it is read.");
    facts.add("memory.swappiness", swappiness)
        .why("With swap, a high value trades the broker's memory for a page cache that it never uses.")
        .flag(swap > Some(0) && swappiness > Some(10), Warning, "sysctl -w vm.swappiness=1");
    facts.add("memory.transparent_hugepages", host.tree.choice(HUGE_PAGES))
        .why("With `always`, a page fault may clear 2 MiB, and the kernel moves pages under a shard.")
        .flag_unless(&["madvise", "never"], Advice, format!("echo madvise > /{HUGE_PAGES}"));
    facts
        .add("memory.unused_hugepages", host.meminfo("HugePages_Free"))
        .why("The broker cannot use memory that is reserved for huge pages.")
        .flag_unless(
            &["0"],
            Advice,
            "sysctl -w vm.nr_hugepages=0  # unless another program needs them",
        );
    let is_numa = host.topology.count(|core| core.node) > 1;
    let mut off_with_numa = |id: &'static str, name: &'static str, why: &'static str| {
        let is_bad = is_numa && sysctl(name) > Some(0);
        facts.add(id, sysctl(name)).why(why).flag(is_bad, Advice, format!("sysctl -w {name}=0"));
    };
    let why = "The kernel causes page faults to find remote pages. Pinned shards have none.";
    off_with_numa("numa.balancing", "kernel.numa_balancing", why);
    let why = "An allocation stalls to free local memory although another node has some.";
    off_with_numa("numa.zone_reclaim", "vm.zone_reclaim_mode", why);
}
