use serde_json::{Value, json};

use crate::{Folder, MACHINES, assert_contains, machine_folder};

fn plan(folder: &Folder, options: &str) -> Value {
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

#[test]
fn throughput_is_that_of_the_tightest_resource() {
    let folder = Folder::of("numa-nvme");
    let check = |options, key: &str, expected: u64| {
        let predicted = plan(&folder, options)["sizing"][key].as_u64().unwrap();
        assert!(predicted.abs_diff(expected) <= 1, "{options}: {predicted}");
    };
    // The link carries 1 Gbit/s, and a record takes 1,010 bytes.
    check("", "records_per_second_max", 125_000_000 / 1010);
    // A record costs the broker 2 µs and the clients 4 µs. The disk commits 2,020 MB/s.
    let local = "local_records_per_second_max";
    check("--shards 1", local, 500_000);
    check("--shards 2", local, 1_000_000);
    check("--shards 6", local, 2_000_000);
    check("--shards 6 --local-clients", local, 1_000_000);
    // A probed broker that was half idle at its highest rate has found the limit of the disk.
    folder.edit("capacity.toml", "records_per_second = 140000", "records_per_second = 70000");
    check("--shards 6", local, 70_000 * 1910 / 1010);
}

#[test]
fn latency_grows_by_half_a_commit_when_the_lane_is_always_busy() {
    let folder = Folder::of("numa-nvme");
    let latency = |rate| {
        plan(&folder, &format!("--shards 1 --record-bytes 100 --rate {rate}"))["sizing"]["durable_p50_us"].clone()
    };
    // 100 µs outside the disk, and 60 µs for a commit with O_DSYNC.
    assert_eq!(latency(1), 160);
    assert_eq!(latency(200_000), 190);
    assert_eq!(latency(1_000_000), Value::Null);
    assert_contains(&folder.read("layout.toml"), "WARNING: The rate needs 88 % of the network");
}

#[test]
fn faster_dsync_is_chosen_only_with_fua() {
    let folder = Folder::of("numa-nvme");
    assert_eq!(plan(&folder, "")["log"]["flush"], "dsync");
    folder.edit("host.toml", "fua\" = \"1", "fua\" = \"0");
    assert_eq!(plan(&folder, "")["log"]["flush"], "fdatasync");
    assert_eq!(folder.toml("layout.toml.old")["log"]["flush"], "dsync");
}

#[test]
fn wishes_are_followed_or_refused() {
    let folder = Folder::of("numa-nvme");
    let layout = plan(&folder, "--cores 8-11 --local-clients --retention-days 30");
    assert_eq!(
        [&layout["cores"], &layout["host"]["client_cores"]],
        [&json!([10, 11]), &json!([9])]
    );
    assert_contains(&folder.read("layout.toml"), "WARNING: A retention of 30 days");
    // This rate needs eight shards, one more than the first node has.
    assert_eq!(plan(&folder, "--rate 1900000")["cores"].as_array().unwrap().len(), 15);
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
    assert_eq!(gigabytes("bucket_bytes"), 8_565);
    assert!((1_606..1_800).contains(&gigabytes("disk_bytes_wanted")), "{sizing}");
    assert!(!folder.read("layout.toml").contains("retention of 30 days"));
    folder.fails("plan --host host.toml --local-days 1", "--retention-days");
}

#[test]
fn rate_beyond_the_network_card_gets_a_warning_also_without_a_probe() {
    let folder = Folder::of("numa-nvme");
    assert_eq!(
        plan(&folder, "")["sizing"]["produced_records_per_second_max"],
        125_000_000 / 1010 / 3
    );
    std::fs::remove_file(folder.path("capacity.toml")).unwrap();
    for (options, warning) in [
        ("--rate 500000 --goal throughput", Some("404 %")),
        ("--rate 500000 --local-clients", Some("269 %")),
        ("--rate 500000 --local-clients --replicas 1", None),
        ("--rate 50000", None),
    ] {
        plan(&folder, options);
        let layout = folder.read("layout.toml");
        let share = layout
            .split("WARNING: The rate needs ")
            .nth(1)
            .and_then(|rest| rest.split(" of").next());
        assert_eq!(share, warning, "{options}");
    }
}

#[test]
fn prediction_from_a_disturbed_probe_has_a_caveat() {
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
