use serde_json::{Value, json};

use crate::plan::plan;
use crate::{Folder, assert_contains};

/// A topic with records of 1,000 bytes.
fn topic(name: &str, lane: u32, records: u64) -> Value {
    json!({ "topic": name, "lanes": [lane], "records_in": records, "bytes_in": records * 1000, "bytes_out": 0 })
}

fn shard(number: u16, busy_percent: u8, topics: &[Value]) -> Value {
    let records: u64 = topics.iter().map(|topic| topic["records_in"].as_u64().unwrap()).sum();
    json!({
        "broker": 1,
        "shard": number,
        "busy_percent": busy_percent,
        "per_second": { "records_in": records, "bytes_in": records * 1000, "bytes_out": 0 },
        "topics": topics,
    })
}

fn observed(shards: &[Value]) -> Folder {
    let folder = Folder::of("numa-nvme");
    folder.write("top.json", &json!({ "shards": shards }).to_string());
    folder
}

/// Runs a command on the observed load. Returns its output as one line, with single spaces.
fn printed(folder: &Folder, command: &str) -> String {
    let output = folder.run(&format!("{command} --host host.toml --load top.json"));
    output.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
fn pools_get_the_last_shards_and_show_on_the_map() {
    let folder = Folder::of("numa-nvme");
    let layout = plan(&folder, "--pool fast=1 --pool audit=2");
    assert_eq!(layout["cores"], json!([1, 2, 3, 4]));
    let pools = json!([{ "name": "fast", "shards": 1 }, { "name": "audit", "shards": 2 }]);
    assert_eq!(layout["pools"], pools);

    let map = folder.run("map --host host.toml");
    for part in ["1  S0", "2  P1", "pool fast: 2.", "pool audit: 3-4."] {
        assert_contains(&map, part);
    }
    folder.fails("plan --host host.toml --pool fast=1 --pool fast=2", "twice");
    folder.fails("plan --host host.toml --pool Fast=1", "lower-case");
    folder.fails("plan --host host.toml --pool fast=0", "at least one");
}

#[test]
fn pool_gets_a_whole_fast_core_even_if_other_shards_need_siblings() {
    let layout = plan(&Folder::of("laptop"), "--pool fast=1 --rate 10000000");
    let cores = layout["cores"].as_array().unwrap();
    assert_eq!(cores.last(), Some(&json!(10)));
    assert!(cores.contains(&json!(9)) && !cores.contains(&json!(11)), "{cores:?}");
}

#[test]
fn two_cores_are_enough_for_one_pool_also_as_siblings() {
    for machine in ["cloud-steal", "laptop"] {
        let folder = Folder::of(machine);
        assert_eq!(plan(&folder, "--cores 0-1 --pool fast=1")["cores"], json!([0, 1]));
        folder.fails("plan --host host.toml --cores 0-1 --pool fast=2", "usable cores (0-1)");
    }
}

#[test]
fn quiet_producer_on_a_busy_shard_gets_a_pool_and_a_scenario_of_its_load() {
    for lane in [3, 1] {
        let folder = observed(&[
            shard(0, 90, &[topic("bulk", 1, 50_000), topic("ticks", lane, 300)]),
            shard(1, 20, &[topic("mail", 2, 100)]),
        ]);
        let output = printed(&folder, "plan");
        let advice = "corelog topic move ticks --pool fast";
        for part in ["proposed for ticks: 300 records/s", advice, "--scenario layout.load.toml"] {
            assert_contains(&output, part);
        }

        // 1.1 busy cores need three ordinary shards.
        let layout = folder.toml("layout.toml");
        assert_eq!(layout["cores"], json!([1, 2, 3, 4]));
        assert_eq!(layout["pools"][0]["name"], "fast");
        assert_eq!(layout["sizing"]["records_per_second"], 50_400);

        // The writes account for 20 of the shard's 90 percent.
        let scenario = folder.toml("layout.load.toml");
        assert_eq!(scenario["schedule"]["per_second"], 300);
        assert_eq!(scenario["topics"]["pool"], "fast");
        let neighbour = json!({ "per_second": 50_100, "bytes": 1000, "busy_percent": 70 });
        assert_eq!(scenario["neighbour"], neighbour);
    }
}

#[test]
fn calm_shard_and_crowd_of_quiet_topics_get_a_pool_only_for_a_named_topic() {
    let crowd: Vec<Value> = (0..50).map(|number| topic(&format!("t{number}"), 1, 500)).collect();
    for busy in [shard(0, 30, &crowd[..1]), shard(0, 90, &crowd)] {
        let folder = observed(&[busy]);
        assert_contains(&printed(&folder, "plan"), "No pool is proposed");
        assert!(folder.toml("layout.toml")["pools"].is_null());
        assert_contains(&printed(&folder, "plan --topic t0"), "proposed for t0:");
        folder.fails("plan --host host.toml --load top.json --topic other", "no traffic");
    }
}

#[test]
fn pool_of_a_running_cluster_is_kept_and_the_map_names_its_topics() {
    let mut pooled = shard(1, 60, &[topic("ticks", 3, 300)]);
    pooled["pool"] = json!("quotes");
    let folder = observed(&[shard(0, 40, &[topic("bulk", 1, 50_000)]), pooled]);
    assert_eq!(
        plan(&folder, "--load top.json")["pools"],
        json!([{ "name": "quotes", "shards": 1 }])
    );

    assert_contains(&printed(&folder, "map"), "1 1 2 quotes 60 % ticks 300");
    printed(&folder, "map --html page.html");
    assert_contains(&folder.read("page.html"), "<td>2</td><td>quotes</td>");
}

#[test]
fn plan_is_for_the_recent_peak_and_warns_before_it_shrinks_a_broker() {
    let idle_after = |busy_percent: u8| {
        let mut shards = [0, 1].map(|number| shard(number, 1, &[topic("orders", 1, 4)]));
        for shard in &mut shards {
            shard["peak"] =
                json!({ "busy_percent": busy_percent, "records_in": 2_500, "bytes_in": 250_000 });
        }
        observed(&shards)
    };

    let folder = idle_after(40);
    assert!(!printed(&folder, "plan").contains("shrinks"));
    let layout = folder.toml("layout.toml");
    assert_eq!(layout["cores"], json!([1, 2]));
    assert_eq!(layout["sizing"]["records_per_second"], 5_000);

    assert_contains(
        &printed(&idle_after(10), "plan"),
        "shrinks the running broker from 2 shards to 1",
    );
}

#[test]
fn plan_repeats_the_move_that_separates_hot_partitions() {
    let folder = Folder::of("numa-nvme");
    let remark = "separate them with `corelog topic move a --partition 0 --to-lane 2`";
    folder.write(
        "top.json",
        &json!({ "shards": [shard(0, 9, &[])], "uneven_load": remark }).to_string(),
    );
    assert_contains(&printed(&folder, "plan"), remark);
}
