//! Facts about each data directory and its underlying disks.

use corelog_protocol::shell::quoted;

use super::Grade::{Advice, Blocker, Warning};
use super::fact::{Facts, joined, yes_no};
use crate::capacity::{BLOCK_BYTES, DEPTH_MAX, Disk, FileState, FlushMethod};
use crate::host::{Device, Host, Volume};
use crate::text::{bandwidth, bytes, cores, count, plural, time};

/// A spinning disk cannot make a write durable faster than this, which is half a rotation at 15,000 RPM.
const SPINNING_COMMIT_NS_MIN: u64 = 2_000_000;
/// A flash disk cannot fsync faster than this, because programming a page of NAND flash takes longer.
const FLASH_FLUSH_NS_MIN: u64 = 100_000;

/// Adds the storage facts. `measured` holds the probe's results for the first data directory.
pub fn add(facts: &mut Facts, host: &Host, measured: Option<&Disk>) {
    let limits = joined(host.cgroup.io_limits.clone()).unwrap_or_else(|| "none".into());
    let durable = measured.and_then(|it| it.durable_bandwidth(DEPTH_MAX));
    facts
        .add("cgroup.io", Some(limits))
        .why("Beyond the limit, the kernel delays writes for many milliseconds.")
        .flag_unless(
            &["none"],
            Warning,
            "systemctl set-property corelogd IO{Read,Write}{Bandwidth,IOPS}Max=",
        )
        .cost(durable.map(|rate| format!("durable writes reach {}", bandwidth(rate))));
    for (index, volume) in host.volumes.iter().enumerate() {
        facts.subject = Some(volume.path.clone());
        directory(facts, volume, measured.filter(|_| index == 0));
    }
    for (index, device) in host.disks().into_iter().enumerate() {
        facts.subject = Some(device.name.clone());
        let measured = measured.filter(|_| index < host.volumes[0].disks.len());
        durability(facts, host, device, measured);
        queues(facts, host, device, measured);
    }
    facts.subject = None;
}

fn directory(facts: &mut Facts, volume: &Volume, measured: Option<&Disk>) {
    let elsewhere = "# put the data on a local disk with ext4 or XFS";
    let mount_point = quoted(&volume.mount_point().unwrap_or_default());
    let kind = volume.mount.as_ref().map(|mount| mount.fs_type.as_str());
    facts
        .add("data.access", volume.access.as_ref())
        .why("The broker must be able to create files here.")
        .flag_unless(
            &["works"],
            Blocker,
            format!("install -d -o \"${{SUDO_USER:-$USER}}\" {}", quoted(&volume.path)),
        );
    facts
        .add("data.direct_io", volume.direct_io.as_ref())
        .why("The broker writes with O_DIRECT. One block was written to try that.")
        .flag_unless(&["works"], Blocker, elsewhere);
    facts
        .add("data.free", volume.free_bytes.map(bytes))
        .why("A first start needs `free_bytes_min`, by default 1 GiB.")
        .flag(
            volume.free_bytes < Some(1 << 30),
            Blocker,
            "# free some space, or lower `free_bytes_min`",
        );
    let commit = |state| {
        Some(time(measured?.commit(FlushMethod::Fdatasync, state, BLOCK_BYTES, 1)?.latency.p50_ns))
    };
    let both = commit(FileState::Written).zip(commit(FileState::Reserved));
    facts.add("data.file_system", kind)
        .why("ext4 and XFS overwrite in place. Layered and copy-on-write ones add work to each fsync.")
        .flag_unless(&["ext4", "xfs"], Warning, elsewhere)
        .cost(both.map(|(old, new)| format!("a durable write takes {old} in written space, {new} in new space")));
    facts
        .add("data.on_root", volume.mount_point().map(|it| yes_no(it == "/")))
        .why("On the root file system, fsyncs wait behind the writes of other programs.")
        .flag_unless(&["no"], Advice, "# give the data a disk of its own, and name it with --data");
    facts
        .add("mount.barriers", volume.has_mount_option("nobarrier").map(|it| yes_no(!it)))
        .why("Without barriers no fsync reaches the disk: a power loss destroys acknowledged records.")
        .flag_unless(&["yes"], Warning, format!("mount -o remount,barrier {mount_point}"));
    let no_discard = match kind {
        Some("xfs") => {
            "# remove `discard` from /etc/fstab, mount again, and enable fstrim.timer".into()
        }
        _ => format!(
            "mount -o remount,nodiscard {mount_point} && systemctl enable --now fstrim.timer"
        ),
    };
    facts
        .add("mount.discard", volume.has_mount_option("discard").map(yes_no))
        .why("Each deleted segment is trimmed at once, and writes can wait behind that.")
        .flag_unless(&["no"], Advice, no_discard);
    let atime =
        ["noatime", "relatime"].into_iter().find(|it| volume.has_mount_option(it) == Some(true));
    facts
        .add("mount.atime", kind.map(|_| atime.unwrap_or("strictatime")))
        .why("With strict access times, every read changes an inode.")
        .flag(atime.is_none(), Advice, format!("mount -o remount,noatime {mount_point}"));
    facts
        .add("data.disks", joined(volume.disks.iter().map(|disk| disk.name.clone())))
        .why("An fsync waits for the slowest of these disks.");
}

fn durability(facts: &mut Facts, host: &Host, disk: &Device, measured: Option<&Disk>) {
    let number = |file| host.tree.number::<u64>(&disk.file(file));
    let (logical, physical) =
        (number("queue/logical_block_size"), number("queue/physical_block_size"));
    let smaller = "# use a disk with blocks of at most 4096 bytes";
    facts
        .add("disk.logical_block", logical.map(bytes))
        .why("Write groups are aligned to 4 KiB, and direct I/O needs whole logical blocks.")
        .flag(logical > Some(BLOCK_BYTES), Blocker, smaller);
    facts
        .add("disk.physical_block", physical.map(bytes))
        .why(
            "A disk with blocks above 4 KiB rewrites earlier write groups together with a new one.",
        )
        .flag(physical > Some(BLOCK_BYTES), Warning, smaller);
    let commit = |method| measured?.small_commit(method);
    facts
        .add("disk.spinning", number("queue/rotational").map(|_| yes_no(host.is_spinning(disk))))
        .why(
            "A spinning disk needs milliseconds per fsync. The claim of a virtual disk is ignored.",
        )
        .flag_unless(&["no"], Warning, "# use an SSD")
        .cost(commit(FlushMethod::Fdatasync).map(|it| format!("a durable write takes {it}")));
    facts
        .add("disk.write_cache", host.tree.text(&disk.file("queue/write_cache")))
        .why("With `write back` each write group needs an fsync. Overriding this value loses records.")
        .cost(measured.map(|it| format!("an fsync takes {}", it.flush)));
    let both = commit(FlushMethod::Dsync).zip(commit(FlushMethod::Fdatasync));
    facts
        .add("disk.fua", number("queue/fua").map(|it| yes_no(it == 1)))
        .why("With FUA, an O_DSYNC write is durable in one command instead of two.")
        .cost(both.map(|(dsync, fdatasync)| format!("O_DSYNC {dsync}, fdatasync {fdatasync}")));
    facts
        .add("disk.flush", measured.map(|it| flush_doubt(host, disk, it).unwrap_or("plausible")))
        .why("An fsync faster than the medium ends in a cache, which must survive a power loss.")
        .flag_unless(
            &["plausible"],
            Warning,
            "# ask the vendor about power-loss protection; keep replicas in other zones",
        )
        .cost(measured.map(|it| format!("an fsync takes {}", it.flush)));
}

/// Returns why the disk appears to ignore fsyncs. Timing is only a hint, and only a power-loss test can prove that the
/// disk ignores them.
pub fn flush_doubt(host: &Host, disk: &Device, measured: &Disk) -> Option<&'static str> {
    if host.is_spinning(disk)
        && measured.small_commit(FlushMethod::Fdatasync)?.p50_ns < SPINNING_COMMIT_NS_MIN
    {
        return Some("faster than the disk can turn");
    }
    let is_volatile = host.tree.text(&disk.file("queue/write_cache"))? == "write back";
    (is_volatile && measured.flush.p50_ns < FLASH_FLUSH_NS_MIN)
        .then_some("faster than flash can be written")
}

fn queues(facts: &mut Facts, host: &Host, disk: &Device, measured: Option<&Disk>) {
    let tree = &host.tree;
    let set = |file, value| {
        format!("echo {value} > {}", quoted(&format!("/sys/block/{}/queue/{file}", disk.name)))
    };
    let wanted = if host.is_spinning(disk) { "mq-deadline" } else { "none" };
    facts
        .add("disk.scheduler", tree.choice(&disk.file("queue/scheduler")))
        .why("A scheduler sorts requests for moving heads. On other disks it only adds a queue.")
        .flag_unless(&[wanted], Advice, set("scheduler", wanted));
    let queues = tree.numbered(&disk.file("mq"), "");
    let queues =
        queues.iter().filter_map(|it| tree.text(&disk.file(&format!("mq/{it}/cpu_list")))).count();
    facts
        .add("disk.queues", (queues > 0).then_some(queues))
        .why("With a hardware queue per core, as NVMe has, shards share no lock and no interrupt.")
        .cost(measured.map(|it| {
            format!("{} random reads/s from one core", count(it.random_reads_per_second as f64))
        }));
    facts.add("disk.queue_depth", tree.number::<u64>(&disk.file("queue/nr_requests"))).why(
        "Further requests wait. Each lane has up to 4 write groups in flight, besides its reads.",
    );
    facts
        .add("disk.completion_affinity", tree.text(&disk.file("queue/rq_affinity")))
        .why("With 0, the interrupted core completes the requests of all shards.")
        .flag_unless(&["1", "2"], Advice, set("rq_affinity", "1"));
    facts
        .add("disk.node", disk.node)
        .why("Shards on this NUMA node have the shortest path to the disk.");
    let commits = measured.iter().flat_map(|it| &it.idle_commits);
    let commits =
        joined(commits.map(|it| format!("{} on core {}", time(it.latency.p50_ns), it.core)));
    facts
        .add("disk.interrupts", interrupts(disk))
        .why("Each completion interrupts one of these cores.")
        .cost(commits.map(|list| format!("a durable write after a pause takes {list}")));
}

/// Describes the interrupts of a disk or a network card.
pub fn interrupts(device: &Device) -> Option<String> {
    let total = device.interrupts.iter().map(|it| it.count).reduce(u64::saturating_add)?;
    let (vectors, targets) =
        (plural(device.interrupts.len(), "vector"), cores(&device.interrupt_cores()));
    Some(format!("{vectors} on core {targets}, raised {} times", count(total as f64)))
}
