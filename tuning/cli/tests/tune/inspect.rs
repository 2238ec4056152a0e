use serde_json::Value;

use crate::{Folder, MACHINES, assert_contains};

fn facts(folder: &Folder, options: &str) -> Vec<Value> {
    folder.json(&format!("inspect {options}"))["facts"].as_array().unwrap().clone()
}

fn find<'a>(facts: &'a [Value], id: &str) -> &'a Value {
    facts.iter().find(|fact| fact["id"] == id).expect(id)
}

#[test]
fn every_fact_has_its_expected_value_and_grade_on_a_recorded_machine() {
    let lines = include_str!("facts.txt").lines().skip(1);
    let expected: Vec<Vec<&str>> = lines.map(|line| line.splitn(4, ' ').collect()).collect();
    assert!(expected.iter().all(|row| MACHINES.contains(&row[0])));
    for machine in MACHINES {
        let facts = facts(&Folder::of(machine), "--host host.toml");
        for row in expected.iter().filter(|row| row[0] == machine) {
            let fact = find(&facts, row[1]);
            assert_eq!([&fact["grade"], &fact["value"]], [row[2], row[3]], "{row:?}");
        }
        for fact in &facts {
            assert!(expected.iter().any(|row| fact["id"] == row[1]), "not in facts.txt: {fact}");
            assert_ne!(fact["why"], "");
        }
    }
}

#[test]
fn folder_and_its_recording_give_the_same_facts() {
    for machine in ["numa-nvme", "laptop", "container"] {
        let folder = Folder::unpacked(machine);
        folder.write("again.toml", &folder.run("record --host root"));
        let original = facts(&folder, "--host host.toml");
        assert_eq!(facts(&folder, "--host root"), original);
        assert_eq!(facts(&folder, "--host again.toml"), original);
    }
}

#[test]
fn findings_fit_one_screen_with_blockers_first() {
    let folder = Folder::of("container");
    assert_contains(&folder.run("inspect --host host.toml"), "I/O by threads");

    folder.edit("host.toml", r#"direct_io" = "works"#, r#"direct_io" = "O_DIRECT is refused"#);
    let text = folder.exits(&[1], "inspect --host host.toml");
    assert!(text.split("\n\n").nth(1).unwrap().starts_with("blocker  "), "{text}");
    assert!(text.lines().count() <= 30, "{text}");
    assert_contains(&text, "in the seccomp profile");
    assert_contains(&text, "Further findings");
}

#[test]
fn costs_come_only_from_a_capacity_of_the_same_host() {
    let folder = Folder::of("numa-nvme");
    let cost = || find(&facts(&folder, "--host host.toml"), "cpu.sockets")["cost"].clone();
    assert_eq!(cost(), "a cache line moves between sockets in 130 ns");
    folder.edit("capacity.toml", "16 cores", "8 cores");
    assert_eq!(cost(), Value::Null);
    folder.fails("inspect --host host.toml --capacity capacity.toml", "another host");
}

#[test]
fn cgroup_version_1_and_arm_efficiency_cores_are_recognized() {
    let folder = Folder::new();
    let host = r#"
        "sys/devices/system/cpu/online" = "0-3"
        "sys/devices/system/cpu/cpu{0-1}/cpu_capacity" = "446"
        "sys/devices/system/cpu/cpu{2-3}/cpu_capacity" = "1024"
        "proc/self/cgroup" = "2:cpu,cpuacct:/docker/a\n0::/"
        "proc/self/mountinfo" = "1 0 0:1 /docker/a /sys/fs/cgroup/cpu rw - cgroup none rw,cpu,cpuacct"
        "sys/fs/cgroup/cpu/cpu.cfs_quota_us" = "150000"
        "sys/fs/cgroup/cpu/cpu.cfs_period_us" = "100000"
    "#;
    folder.write("host.toml", host);
    let facts = facts(&folder, "--host host.toml");
    assert_eq!(find(&facts, "cgroup.quota")["value"], "1.50 cores");
    assert_eq!(find(&facts, "cpu.efficiency_cores")["value"], "0-1");
    assert_eq!(find(&facts, "limit.memlock")["grade"], "unknown");
}

#[test]
fn live_directories_are_tried() {
    let Some(folder) = Folder::on_disk() else { return };
    assert_eq!(find(&facts(&folder, ""), "data.access")["value"], "works");
    assert_contains(
        &folder.exits(&[1], "inspect --data missing"),
        "blocker  data.access (missing)",
    );
}

#[test]
fn malformed_kernel_files_cause_no_panic() {
    let garbage =
        ["", "0", "-1", "18446744073709551615", "9-2", "0-99999999999", "[é\n\u{1b}", "-> ", "0 0"];
    for machine in ["numa-nvme", "container"] {
        let folder = Folder::of(machine);
        let original = folder.recording();
        for (round, text) in garbage.into_iter().enumerate() {
            let mut files = original.clone();
            let others = files.iter_mut().filter(|(path, _)| !path.ends_with("cpu/online"));
            others.skip(round % 3).step_by(3).for_each(|(_, value)| *value = text.into());
            folder.write("host.toml", &toml::to_string(&files).unwrap());
            folder.exits(&[0, 2], "plan --host host.toml");
        }
    }
}

#[test]
fn machine_from_a_container_image_is_no_container() {
    let folder = Folder::of("container");
    folder.write("host.toml", &(folder.read("host.toml") + "'proc/2/comm' = 'kthreadd'"));
    assert_eq!(find(&facts(&folder, "--host host.toml"), "process.container")["value"], "none");
}
