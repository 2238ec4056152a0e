//! Chooses the broker and host settings, each with its reason.
//!
//! The governor and NUMA balancing follow TuneD's profiles `latency-performance` and `network-latency`, the scheduler
//! follows Seastar, and the minimum of open files follows Kafka. Three settings differ from TuneD. The exit latency of
//! 10 µs, instead of 3, also allows C1E. Huge pages are `madvise` instead of `never`, which leaves them to programs
//! that ask. Swappiness is 1 instead of 10, because direct I/O gains nothing from a page cache.

use super::document::Document;
use super::{Goal, IO_BYTES, Planner};
use crate::capacity::{COMMIT_BYTES_MAX, DEPTH_MAX, FlushMethod};
use crate::host::Device;
use crate::inspect::{HUGE_PAGES, IDLE_EXIT_US_MAX, OPEN_FILES_MIN};
use crate::layout::sysctl_path;
use crate::text::{bandwidth, bytes, count};

/// Two measurements decide a setting only if their ratio is at least this large. Smaller ratios are noise.
const GAIN_MIN: f64 = 1.1;

/// The settings on which the sizing depends.
#[derive(Clone, Copy)]
pub struct LogSettings {
    pub lanes_per_shard: u64,
}

impl Planner<'_> {
    pub fn write_log(&self, document: &mut Document) -> LogSettings {
        document.section("log");
        let for_disks = (self.inputs.host.volumes.len() as u64).div_ceil(self.shards());
        let (lanes_per_shard, reason) = match self.inputs.wishes.goal {
            Goal::Latency if for_disks <= 1 => {
                (1, "With one lane, a shard needs the least CPU time and memory.")
            }
            Goal::Throughput if for_disks <= 2 => {
                (2, "With two lanes, a cluster can move half of a shard's load.")
            }
            _ => (for_disks, "Each data directory needs a lane."),
        };
        document.number(
            "lanes_per_shard",
            lanes_per_shard,
            &format!("{reason} Fixed at the first start."),
        );
        let (flush, reason) = self.flush();
        document.set("flush", flush, &reason);
        self.write_disk_iops(document);

        let rate = |depth| self.inputs.capacity?.disk.durable_bandwidth(depth);
        let (depth, reason) = match rate(1).zip(rate(DEPTH_MAX)) {
            None => (DEPTH_MAX, "The default, since the disk was not measured.".into()),
            Some((one, four)) => {
                let figures = format!(
                    "The disk writes {} with one write group in flight, {} with four.",
                    bandwidth(one),
                    bandwidth(four)
                );
                // With fewer than four write groups in flight, a large write group has to wait for an earlier fsync
                // that does not include its data.
                match four as f64 * GAIN_MIN >= one as f64 {
                    true => (DEPTH_MAX, figures),
                    false => {
                        (2, format!("{figures} Two still hide the fsync behind the next write."))
                    }
                }
            }
        };
        document.number("commits_in_flight", depth, &reason);
        LogSettings { lanes_per_shard }
    }

    /// Sets the IOPS limit if the shards would exceed it by writing as often as the disk's latency allows.
    fn write_disk_iops(&self, document: &mut Document) {
        let Some(disk) = self.inputs.capacity.map(|capacity| &capacity.disk) else { return };
        let Some(latency) = disk.small_commit(FlushMethod::Fdatasync) else { return };
        let shards_per_disk = self.shards().div_ceil(self.inputs.host.volumes.len().max(1) as u64);
        let wanted = shards_per_disk * 1_000_000_000 / latency.p50_ns.max(1);
        let allowed = disk.random_writes_per_second;
        if allowed < wanted {
            let reason = format!(
                "The disk completes {} writes per second, and the shards could submit {}.",
                count(allowed as f64),
                count(wanted as f64)
            );
            document.number("disk_iops", allowed, &reason);
        }
    }

    fn flush(&self) -> (&'static str, String) {
        let has = |disk: &Device, file, value| {
            self.inputs.host.tree.text(&disk.file(file)).as_deref() == Some(value)
        };
        let is_direct = |disk: &&Device| {
            has(disk, "queue/fua", "1") || has(disk, "queue/write_cache", "write through")
        };
        let disks = self.inputs.host.disks();
        if disks.is_empty() || !disks.iter().all(is_direct) {
            return ("auto", "The default. It uses fdatasync on a disk without FUA.".into());
        }
        let latency = |method| self.inputs.capacity?.disk.small_commit(method);
        let Some((dsync, fdatasync)) =
            latency(FlushMethod::Dsync).zip(latency(FlushMethod::Fdatasync))
        else {
            return ("auto", "The default. It uses O_DSYNC for small writes on this disk.".into());
        };
        let is_dsync_slower = dsync.p50_ns as f64 >= fdatasync.p50_ns as f64 * GAIN_MIN;
        let reason = format!(
            "A small durable write takes {dsync} with O_DSYNC, and {fdatasync} with fdatasync."
        );
        (if is_dsync_slower { "fdatasync" } else { "auto" }, reason)
    }

    /// Returns the registered memory of one shard in bytes.
    pub fn write_memory(&self, document: &mut Document, log: LogSettings) -> u64 {
        document.section("memory");
        self.write_budget(document);
        let io_bytes = (log.lanes_per_shard * (DEPTH_MAX + 1) * COMMIT_BYTES_MAX).max(IO_BYTES);
        let reason = format!(
            "{} hold the open write group and all write groups in flight of each lane.",
            bytes(io_bytes)
        );
        document.number("io_bytes", io_bytes, &reason);
        io_bytes
    }

    pub fn write_host(&self, document: &mut Document, io_bytes: u64) {
        let host = self.inputs.host;
        let placement = &self.placement;
        document.section("host");
        let data: Vec<_> = host.volumes.iter().map(|volume| volume.path.clone()).collect();
        document.set(
            "data",
            data,
            "`apply` and `prove` use the disks of these directories. The \
            broker has its own `data`.",
        );
        document.cores(
            "interrupt_cores",
            &placement.interrupts.cores,
            &placement.interrupts.reason,
        );
        document.cores("client_cores", &placement.clients.cores, &placement.clients.reason);
        document.cores("other_cores", &placement.others.cores, &placement.others.reason);
        let connections = self.connections_max();
        // The open file limit is capped at the kernel's default for `fs.nr_open`.
        let files = (self.shards() * (4 * connections).div_ceil(3)).clamp(OPEN_FILES_MIN, 1 << 20);
        document.number(
            "open_files",
            files,
            &format!(
                "{} connections per shard and a quarter for segments, within 100,000 to 1,048,576.",
                count(connections as f64)
            ),
        );
        let memlock = self.shards() * (io_bytes + (1 << 20));
        document.number(
            "memlock_bytes",
            memlock,
            "Each shard registers `io_bytes`, and gets 1 MiB for its rings.",
        );
        if host.container().is_some() {
            return document.comment(
                "Kernel settings are left out: run `plan` and `apply` on the \
                container's host for them.",
            );
        }
        let cores: Vec<_> =
            placement.shards.cores.iter().filter_map(|id| host.topology.core(*id)).collect();
        let governors = host.tree.text(&cores[0].file("cpufreq/scaling_available_governors"));
        if governors.is_some_and(|list| list.contains("performance")) {
            document.set(
                "governor",
                "performance",
                "A shard often waits for the disk, so other governors lower its frequency.",
            );
        }
        let is_latency = self.inputs.wishes.goal == Goal::Latency;
        let deepest =
            cores.iter().flat_map(|core| &core.idle_states).map(|state| state.exit_us).max();
        if let Some(us) = deepest.filter(|us| is_latency && *us > IDLE_EXIT_US_MAX) {
            let reason =
                format!("Waking from the deepest C-state takes {us} µs. Avoiding it costs power.");
            document.number("idle_exit_us_max", IDLE_EXIT_US_MAX, &reason);
        }
        if host.disks().iter().any(|disk| host.is_spinning(disk)) {
            document.set("scheduler", "mq-deadline", "A spinning disk gains from sorted requests.");
        } else if !host.disks().is_empty() {
            document.set(
                "scheduler",
                "none",
                "The disk has no heads to move, so a scheduler only adds a queue.",
            );
        }
        if let Some(mode) = host.tree.choice(HUGE_PAGES).filter(|_| is_latency) {
            let mode = if mode == "never" { "never" } else { "madvise" };
            document.set(
                "transparent_hugepages",
                mode,
                "With \"always\", a shard can stall while the kernel assembles a huge page.",
            );
        }
        self.write_sysctls(document);
    }

    fn write_sysctls(&self, document: &mut Document) {
        document.section("host.sysctl");
        let current = |name| self.inputs.host.tree.number::<u32>(&sysctl_path(name));
        let mut set = |name: &'static str, value: u32, reason: &str| {
            if current(name).is_some() {
                document.set(&format!("{name:?}"), value, reason);
            }
        };
        if self.inputs.host.meminfo("SwapTotal") > Some(0) {
            set("vm.swappiness", 1, "The host has swap, and one swapped page stops a whole shard.");
        }
        if self.inputs.host.topology.count(|core| core.node) > 1 {
            let reason = "Pinned shards have local memory, so balancing only adds page faults.";
            set("kernel.numa_balancing", 0, reason);
            let reason = "Remote memory is cheaper than a stall to free local memory.";
            set("vm.zone_reclaim_mode", 0, reason);
        }
        let backlog = current("net.core.somaxconn").unwrap_or(0).max(4096);
        set("net.core.somaxconn", backlog, "After a failover all clients connect at once.");
        let reason = "A large batch after a pause then needs no extra round trips.";
        set("net.ipv4.tcp_slow_start_after_idle", 0, reason);
    }
}
