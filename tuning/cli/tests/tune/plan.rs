use serde_json::{Value, json};

use crate::{Folder, MACHINES, assert_contains, machine_folder};

pub fn plan(folder: &Folder, options: &str) -> Value {
    folder.run(&format!("plan --host host.toml {options}"));
    folder.toml("layout.toml")
}

/// `UPDATE_LAYOUTS=1` rewrites the stored layouts.
#[test]
fn layouts_equal_the_reviewed_ones_and_give_a_reason_for_every_key() {
    let broker: Value = toml::from_str(include_str!("../../../../broker/corelogd.toml")).unwrap();
    for (machine, goal) in MACHINES.iter().flat_map(|it| [(it, "latency"), (it, "throughput")]) {
        let folder = Folder::of(machine);
        let layout = plan(&folder, &format!("--goal {goal}"));
        let (text, stored) =
            (folder.read("layout.toml"), machine_folder(machine).join(format!("{goal}.toml")));
        if std::env::var_os("UPDATE_LAYOUTS").is_some() {
            std::fs::write(&stored, &text).unwrap();
        }
        assert_eq!(text, std::fs::read_to_string(stored).unwrap(), "{machine}, {goal}");
        for (above, line) in text.lines().zip(text.lines().skip(1)) {
            assert!(!line.contains(" = ") || above.starts_with("# "), "{line} has no reason");
        }
        for section in ["runtime", "log", "memory"] {
            for key in layout[section].as_object().unwrap().keys() {
                assert!(!broker[section][key].is_null(), "the broker has no {section}.{key}");
            }
        }
    }
}

fn shard_count(folder: &Folder, options: &str) -> usize {
    plan(folder, options)["cores"].as_array().unwrap().len()
}

#[test]
fn plan_takes_the_fewest_shards_that_stay_half_idle() {
    // A record costs this broker 2 µs, and a batch 20 µs.
    let folder = Folder::of("numa-nvme");
    assert_eq!(shard_count(&folder, "--rate 100"), 1);
    assert_eq!(shard_count(&folder, "--rate 200000 --batch-records 1"), 9);
    assert_eq!(shard_count(&folder, "--rate 200000"), 2);
    assert_contains(&folder.read("layout.toml"), "# The load needs about 40 % of the cores");

    let large = Folder::of("arm-server");
    assert_eq!(shard_count(&large, "--rate 1000"), 1);
    assert_eq!(shard_count(&large, "--rate 1000 --goal throughput"), 1);
}

#[test]
fn load_beyond_half_of_the_cores_or_the_disk_gets_a_warning() {
    let folder = Folder::of("numa-nvme");
    let check = |part: &str| {
        plan(&folder, "--shards 1 --rate 200000");
        assert_contains(&folder.read("layout.toml"), part);
    };
    check("WARNING: The load needs about 80 % of the cores");
    // The disk durably writes 2,020 MB/s.
    check("# The load needs about 10 % of the disk");
    // If the probed broker was half idle at its highest rate, the disk was the bottleneck.
    folder.edit("capacity.toml", "records_per_second = 140000", "records_per_second = 70000");
    check("WARNING: The load needs about 151 % of the disk");
}

#[test]
fn cards_on_two_nodes_need_a_choice_that_cores_and_sizing_follow() {
    let folder = Folder::of("numa-nvme");
    folder.edit("host.toml", "ib0/speed\" = \"", "ib0/speed\" = \"100000");
    folder.fails("plan --host host.toml", "--nic");
    folder.fails("plan --host host.toml --nic eth1", "(eth0, ib0)");

    for (card, interrupts, shard, percent) in [("eth0", 0, 1, 81), ("ib0", 8, 9, 1)] {
        let layout = plan(&folder, &format!("--nic {card} --rate 100000"));
        assert_eq!(layout["host"]["interrupt_cores"], json!([interrupts]));
        assert_eq!(layout["cores"], json!([shard]));
        assert_contains(&folder.read("layout.toml"), &format!("about {percent} % of the network"));
    }
}

#[test]
fn service_cores_follow_the_shards_and_leave_them_the_node_of_the_card() {
    let folder = Folder::of("arm-server");
    assert_eq!(plan(&folder, "--shards 4")["host"]["interrupt_cores"], json!([0]));

    let layout = plan(&folder, "--shards 30 --local-clients");
    assert_eq!(layout["host"]["interrupt_cores"], json!([0, 1]));
    assert_eq!(layout["cores"], json!(Vec::from_iter(2..32)));
}

#[test]
fn isolated_cores_come_first_and_do_not_limit_the_throughput() {
    let folder = Folder::of("amd-epyc");
    folder.edit("host.toml", "isolated\" = \"8-31", "isolated\" = \"30-31");
    folder.edit("host.toml", "Cpus_allowed_list:\t0-7", "Cpus_allowed_list:\t0-29");
    assert_eq!(plan(&folder, "")["cores"], json!([30]));
    assert_eq!(shard_count(&folder, "--goal throughput"), 29);
}

#[test]
fn fdatasync_is_forced_only_if_dsync_is_slower_on_a_disk_with_fua() {
    let folder = Folder::of("numa-nvme");
    assert_eq!(plan(&folder, "")["log"]["flush"], "auto");
    folder.edit("capacity.toml", "68266666, p50_ns = 60000", "68266666, p50_ns = 160000");
    assert_eq!(plan(&folder, "")["log"]["flush"], "fdatasync");
    folder.edit("host.toml", "fua\" = \"1", "fua\" = \"0");
    assert_eq!(plan(&folder, "")["log"]["flush"], "auto");
    assert_eq!(folder.toml("layout.toml.old")["log"]["flush"], "fdatasync");
}

#[test]
fn iops_limit_is_set_only_if_the_shards_could_exceed_it() {
    let folder = Folder::of("numa-nvme");
    assert!(plan(&folder, "")["log"].get("disk_iops").is_none());
    folder.edit(
        "capacity.toml",
        "random_writes_per_second = 150000",
        "random_writes_per_second = 3000",
    );
    assert_eq!(plan(&folder, "")["log"]["disk_iops"], 3000);
}

#[test]
fn wishes_are_followed_or_refused() {
    let folder = Folder::of("numa-nvme");
    let layout = plan(&folder, "--cores 8-11 --shards 2 --local-clients --retention-days 30");
    assert_eq!(
        [&layout["cores"], &layout["host"]["client_cores"]],
        [&json!([10, 11]), &json!([9])]
    );
    assert_contains(&folder.read("layout.toml"), "WARNING: A retention of 30 days");
    folder.fails("plan --host host.toml --shards 17", "usable cores (0-15)");
    folder.fails("plan --host host.toml --cores 15-16", "core 16");
}

#[test]
fn warning_names_one_day_in_the_singular() {
    let folder = Folder::of("numa-nvme");
    plan(&folder, "--rate 3480 --record-bytes 80000 --retention-days 1");
    assert_contains(&folder.read("layout.toml"), "WARNING: A retention of 1 day may");
}

#[test]
fn bucket_takes_the_retention_off_the_disk() {
    let folder = Folder::of("numa-nvme");
    let load = "--rate 116 --record-bytes 80000 --retention-days 30";
    assert!(plan(&folder, load)["sizing"]["bucket_bytes"].is_null());
    assert_contains(&folder.read("layout.toml"), "WARNING: A retention of 30 days");

    // This broker stores 800 GB a day, and leads a third of that.
    let sizing = &plan(&folder, &format!("{load} --local-days 1"))["sizing"];
    let gigabytes = |key: &str| sizing[key].as_u64().unwrap() / 1_000_000_000;
    assert_eq!(gigabytes("bucket_bytes"), 9_903);
    assert!((1_606..1_800).contains(&gigabytes("disk_bytes_wanted")), "{sizing}");
    assert!(!folder.read("layout.toml").contains("retention of 30 days"));
    folder.fails("plan --host host.toml --local-days 1", "--retention-days");
}

#[test]
fn rate_beyond_the_network_card_gets_a_warning_also_without_a_probe() {
    let folder = Folder::of("numa-nvme");
    std::fs::remove_file(folder.path("capacity.toml")).unwrap();
    for (options, warning) in [
        ("--shards 6 --rate 500000 --goal throughput", Some("404 %")),
        ("--shards 6 --rate 500000 --local-clients", Some("269 %")),
        ("--shards 6 --rate 500000 --local-clients --replicas 1", None),
        ("--rate 50000", None),
    ] {
        plan(&folder, options);
        let layout = folder.read("layout.toml");
        let share = layout
            .split("WARNING: The load needs about ")
            .nth(1)
            .and_then(|rest| rest.split(" of").next());
        assert_eq!(share, warning, "{options}");
    }
}

#[test]
fn sizing_from_a_disturbed_probe_has_a_caveat() {
    let folder = Folder::of("numa-nvme");
    folder.write(
        "capacity.toml",
        &format!("disturbance = 'a compiler ran'\n{}", folder.read("capacity.toml")),
    );
    plan(&folder, "");
    assert_contains(
        &folder.read("layout.toml"),
        "WARNING: The probe ran on a busy host (a compiler ran)",
    );
}

#[test]
fn groups_and_clients_raise_the_limits_until_half_of_the_memory_is_planned() {
    let folder = Folder::of("numa-nvme");
    let budget_mib = |options: &str| {
        let layout = plan(&folder, &format!("--shards 4 --topics 10000 {options}"));
        layout["memory"]["shard_bytes"].as_u64().unwrap() >> 20
    };
    let default = budget_mib("");
    assert_eq!(budget_mib("--groups 5000 --clients 5000"), default);

    assert!(budget_mib("--groups 50000") > default);
    assert!(budget_mib("--clients 20000") > default);
    assert_eq!(folder.toml("layout.toml")["network"]["connections_max"], 40_000);
    assert!(!folder.read("layout.toml").contains("add memory"));

    assert_eq!(budget_mib("--groups 5000 --group-partitions 10000") / 2, default);
    assert_contains(&folder.read("layout.toml"), "WARNING: The groups and clients need");
    budget_mib("--topic-partitions 30");
    assert_contains(&folder.read("layout.toml"), "WARNING: The topics have");
}

fn add_files(folder: &Folder, files: &[(String, String)]) {
    let mut all = folder.recording();
    all.extend(files.iter().cloned());
    folder.write("host.toml", &toml::to_string(&all).unwrap());
}

/// Two sockets with four NUMA nodes of four cores each. A bond of two 25 Gbit/s cards is on node 5.
fn two_sockets_with_bond(mode: &str) -> Folder {
    let folder = Folder::of("amd-epyc");
    folder.edit("host.toml", "isolated\" = \"8-31", "isolated\" = \"");
    folder.edit("host.toml", "Cpus_allowed_list:\t0-7", "Cpus_allowed_list:\t0-31");

    let mut files = Vec::new();
    for node in 0..8 {
        let distance = |other| {
            if other == node {
                "10"
            } else if other / 4 == node / 4 {
                "16"
            } else {
                "32"
            }
        };
        let path = format!("sys/devices/system/node/node{node}");
        files.push((format!("{path}/cpulist"), format!("{}-{}", 4 * node, 4 * node + 3)));
        files.push((format!("{path}/distance"), Vec::from_iter((0..8).map(distance)).join(" ")));
    }
    let (card, bond) = ("sys/devices/pci0000:00/0000:00:03.0", "sys/devices/virtual/net/bond0");
    files.push((format!("{card}/numa_node"), "5".into()));
    files.push((format!("{bond}/bonding/mode"), mode.into()));
    for name in ["ens3", "ens4"] {
        files.push((format!("sys/class/net/{name}"), format!("-> {card}/net/{name}")));
        files.push((format!("{card}/net/{name}/speed"), "25000".into()));
        files.push((format!("{card}/net/{name}/master"), format!("-> {bond}")));
    }
    add_files(&folder, &files);
    folder
}

#[test]
fn shards_that_do_not_fit_the_node_of_the_card_stay_on_its_socket() {
    let layout =
        plan(&two_sockets_with_bond("802.3ad 4"), "--rate 200000 --batch-records 1 --pool fast=2");
    let cores = layout["cores"].as_array().unwrap();
    assert!(cores.len() >= 10 && cores.iter().all(|core| core.as_u64() >= Some(16)), "{cores:?}");
}

#[test]
fn bond_has_the_speed_of_all_its_cards_unless_only_one_is_active() {
    for (mode, percent) in [("802.3ad 4", 16), ("active-backup 1", 32)] {
        let folder = two_sockets_with_bond(mode);
        plan(&folder, "--rate 1000000 --nic bond0");
        assert_contains(&folder.read("layout.toml"), &format!("about {percent} % of the network"));
    }
}

#[test]
fn efficiency_cores_count_by_their_capacity() {
    let folder = Folder::of("arm-server");
    let load = "--cores 0-15 --rate 50000 --batch-records 1";
    assert_eq!(shard_count(&folder, load), 3);

    let capacity = |core| (format!("sys/devices/system/cpu/cpu{core}/cpu_capacity"), "256".into());
    add_files(&folder, &Vec::from_iter((2..16).map(capacity)));
    assert_eq!(shard_count(&folder, load), 12);
    assert_contains(&folder.read("layout.toml"), "about 38 % of the cores");
}
