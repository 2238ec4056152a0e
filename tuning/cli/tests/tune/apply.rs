use std::collections::BTreeMap;
use std::fs;
use std::process::{Command, Stdio};

use crate::{Folder, assert_contains};

const APPLY: &str = "apply latency.toml --root root --yes";
const REVERT: &str = "revert --root root";
pub const SWAPPINESS: &str = "root/proc/sys/vm/swappiness";

/// The contents of all files under `root` except the journal. As in the kernel, a list of choices counts as its active
/// choice.
fn values(folder: &Folder) -> BTreeMap<String, String> {
    let (mut values, mut pending) = (BTreeMap::new(), vec![String::new()]);
    while let Some(name) = pending.pop() {
        let path = folder.path(&format!("root{name}"));
        if path.is_file() {
            let text = fs::read_to_string(path).unwrap();
            values.insert(name, text.split(['[', ']']).nth(1).unwrap_or(&text).trim().to_owned());
        } else if !path.is_symlink() && name != "/run" {
            pending.extend(
                fs::read_dir(path)
                    .unwrap()
                    .map(|it| format!("{name}/{}", it.unwrap().file_name().display())),
            );
        }
    }
    values
}

#[test]
fn apply_changes_exactly_the_values_of_its_dry_run_and_revert_restores_them() {
    // numa-nvme: 4 interrupts, 2 x 2 C-states, the workers' mask, huge pages, 3 sysctls.
    // laptop: 1 interrupt, 2 governors, 2 C-states, the scheduler, 2 sysctls.
    for (machine, count) in [("numa-nvme", 13), ("laptop", 8)] {
        let folder = Folder::unpacked(machine);
        let before = values(&folder);
        let dry_run = folder.run("apply latency.toml --root root");
        assert_eq!(values(&folder), before);
        let mut listed: Vec<_> = dry_run.lines().filter(|line| line.contains(" -> ")).collect();
        listed.sort_unstable();
        assert_eq!(listed.len(), count, "{dry_run}");

        folder.run(APPLY);
        let changed = values(&folder).into_iter().filter(|(path, now)| before[path] != *now);
        let changed: Vec<_> =
            changed.map(|(path, now)| format!("{path}: {} -> {now}", before[&path])).collect();
        assert_eq!(changed, listed);
        assert_contains(&folder.run(APPLY), "Nothing to change");
        folder.run(REVERT);
        assert_eq!(values(&folder), before);
        assert_contains(&folder.run(REVERT), "Nothing to revert");
    }
}

#[test]
fn revert_undoes_two_layouts_and_values_that_the_kernel_has_reset() {
    let folder = Folder::unpacked("laptop");
    let before = values(&folder);
    folder.run(APPLY);
    folder.write(
        "root/sys/devices/pci0000:00/0000:00:06.0/nvme/nvme0/nvme0n1/queue/nr_requests",
        "1023",
    );
    folder.write("layout.toml", "host.sysctl.'vm.swappiness' = 5");
    assert_contains(&folder.run("apply --root root --yes"), "1 -> 5");
    folder.run(REVERT);
    assert_eq!(values(&folder), before);
}

#[test]
fn value_that_cannot_be_restored_stays_in_the_journal() {
    let folder = Folder::unpacked("laptop");
    let before = values(&folder);
    folder.run(APPLY);
    folder.write("outside", "1");
    folder.replace_by_link(SWAPPINESS, "outside");
    folder.fails(REVERT, "1 of the values");
    assert_eq!(folder.read("outside"), "1");
    assert_eq!(values(&folder).iter().filter(|(path, now)| before[*path] != **now).count(), 1);
    fs::rename(folder.path("outside"), folder.path(SWAPPINESS)).unwrap();
    folder.run(REVERT);
    assert_eq!(values(&folder), before);
}

#[test]
fn limits_are_raised_and_restored_and_a_refused_one_rolls_everything_back() {
    let folder = Folder::unpacked("cloud-steal");
    let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
    let resource = rustix::process::Resource::Nofile;
    let limit = rustix::process::Rlimit { current: Some(100), maximum: Some(300) };
    rustix::process::prlimit(Some(rustix::process::Pid::from_child(&child)), resource, limit)
        .unwrap();
    let limits = || fs::read_to_string(format!("/proc/{}/limits", child.id())).unwrap();
    let (before, apply) = (limits(), format!("apply --root root --yes --pid {}", child.id()));
    folder.write("layout.toml", "[host]\nopen_files = 200\nsysctl.'vm.swappiness' = 1");
    assert_contains(&folder.run(&apply), "100 300 -> 200 300");
    assert_ne!(limits(), before);
    folder.run(REVERT);
    assert_eq!(limits(), before);

    // No kernel allows this many open files.
    folder.edit("layout.toml", "200", "9000000000");
    folder.fails(&apply, "rolled back");
    assert_eq!(folder.read(SWAPPINESS), "60\n");
    child.wait().unwrap();
}

#[test]
fn journal_is_locked_and_ignored_after_a_reboot() {
    let folder = Folder::unpacked("cloud-steal");
    folder.run(APPLY);
    folder.write("root/proc/sys/kernel/random/boot_id", "another");
    assert_contains(&folder.run(REVERT), "Nothing to revert");
    let lock = fs::File::open(folder.path("root/run/corelog-tune")).unwrap();
    lock.lock().unwrap();
    folder.fails(APPLY, "another corelog-tune");
}

#[test]
fn layout_cannot_reach_other_settings() {
    let folder = Folder::unpacked("cloud-steal");
    for (layout, message) in [
        ("host.sysctl.'kernel.modules_disabled' = 1", "choose from"),
        ("host.scheduler = 'none\", RUN+=\"x'", "single word"),
        ("host.governer = 'performance'", "unknown field `governer`"),
        ("cores = [0]\nhost.other_cores = [0, 1]", "core 0 has a shard"),
        ("host.interrupt_cores = [2]", "core 2 is not online"),
    ] {
        folder.write("layout.toml", layout);
        folder.fails("apply --root root --yes", message);
    }
}

#[test]
fn other_programs_and_kernel_workers_are_kept_off_the_shards() {
    let folder = Folder::unpacked("numa-nvme");
    folder.run("plan --host root --pool fast=1");
    folder.run("apply --root root --yes");
    assert_eq!(folder.read("root/sys/devices/virtual/workqueue/cpumask"), "fff9\n");

    let printed = folder.run("apply --root root --persist root/etc");
    assert_contains(&printed, "isolcpus=domain,managed_irq,1-2 ");
    let drop_in = |name: &str| folder.read(&format!("root/etc/systemd/system/{name}.conf"));
    for unit in ["init.scope", "system.slice", "user.slice", "machine.slice"] {
        assert_contains(&drop_in(&format!("{unit}.d/corelog")), "AllowedCPUs=0,3-15\n");
    }
    assert_contains(&drop_in("corelogd.service.d/layout"), "Slice=corelog.slice\n");
    let unit = folder.read("root/etc/systemd/system/corelog-tune.service");
    assert_contains(&unit, "Conflicts=irqbalance.service\n");

    // A shell is now confined to the other cores too.
    folder.write("root/proc/self/status", "Cpus_allowed_list: 0,3-15");
    folder.fails("plan --host root --shards 1", "systemd-run --scope --slice corelog.slice");
    folder.write("root/proc/self/status", "Cpus_allowed_list: 0,3-7");
    folder.fails("plan --host root --shards 1", "systemd-run --scope --slice corelog.slice");

    // The host has lost the spare core 99.
    folder.write("layout.toml", "cores = [1]\nhost.other_cores = [0, 99]");
    folder.run("apply --root root --yes");
    assert_eq!(folder.read("root/sys/devices/virtual/workqueue/cpumask"), "0001\n");

    folder.write("layout.toml", "");
    folder.run("apply --root root --persist root/etc");
    assert_eq!(drop_in("system.slice.d/corelog"), "[Slice]\n");
}

#[test]
fn persist_writes_files_for_systemd_sysctl_and_udev() {
    let folder = Folder::unpacked("laptop");
    folder.run("apply latency.toml --root root --persist etc");
    assert_eq!(folder.read(SWAPPINESS), "60\n");
    for (file, part) in [
        ("systemd/system/corelog-tune.service", "apply --yes /etc/corelog/layout.toml"),
        ("systemd/system/corelogd.service.d/layout.conf", "CPUAffinity=0,12\nLimitNOFILE=100000"),
        (
            "systemd/system/corelogd.service.d/layout.conf",
            "Environment=CORELOG_LAYOUT=/etc/corelog/layout.toml\n",
        ),
        // Core 1 is the sibling of the shard's core.
        ("systemd/system/system.slice.d/corelog.conf", "AllowedCPUs=2-19\n"),
        ("sysctl.d/90-corelog.conf", "vm.swappiness = 1"),
        (
            "udev/rules.d/90-corelog.rules",
            r#"ATTR{wwid}=="eui.0000000000000001", ATTR{queue/scheduler}="none""#,
        ),
    ] {
        assert_contains(&folder.read(&format!("etc/{file}")), part);
    }
}
