//! The metrics, the alert rules and the dashboard, checked by a real Prometheus.

use std::fs::{self, File};
use std::process::{Command, Stdio};

use corelog::access::{Pattern, Quota, QuotaEntity, QuotaKind};
use corelog::group::{GroupConfig, ResetTo};
use corelog::queue::{QueueConfig, QueueStart};
use corelog::{Client, Position, Record};
use corelog_admin::cluster::finding_page;
use corelog_health::Condition;
use corelog_protocol::message::Severity;
use serde_json::{Value, json};

use crate::cluster::{Broker, prepared, start};
use crate::{TestProcess, free_address, http, load, run, until};

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/monitoring");

fn file(name: &str) -> String {
    fs::read_to_string(format!("{FOLDER}/{name}")).unwrap()
}

fn lint(broker: &Broker) {
    let (path, page) = (broker.folder.path().join("metrics"), broker.get("/metrics"));
    assert_eq!(page.status, 200);
    fs::write(&path, page.body).unwrap();
    run(Command::new("promtool").args(["check", "metrics"]).stdin(File::open(path).unwrap()));
}

#[test]
fn critical_conditions_have_the_critical_rule_and_every_rule_fires_in_its_test() {
    run(Command::new("promtool").args(["check", "rules", "alerts.yml"]).current_dir(FOLDER));
    run(Command::new("promtool").args(["test", "rules", "alerts.test.yml"]).current_dir(FOLDER));
    let (rules, tests) = (file("alerts.yml"), file("alerts.test.yml"));
    let critical =
        rules.split("- alert: ").find(|rule| rule.starts_with("CorelogCritical")).unwrap();
    for condition in Condition::ALL {
        let name = condition.name();
        assert_eq!(critical.contains(name), condition.severity() == Severity::Critical, "{name}");
    }
    for name in rules.lines().filter_map(|it| it.trim().strip_prefix("- alert: ")) {
        assert!(
            tests.contains(&format!("ALERTS{{alertname=\"{name}\", alertstate=\"firing\"")),
            "{name}"
        );
    }
}

#[test]
fn every_rule_names_a_page_of_the_book() {
    let between = |text: &str, start: &str, end: char| {
        Some(text.split_once(start)?.1.split_once(end)?.0.to_owned())
    };
    for rule in file("alerts.yml").split("- alert: ").skip(1) {
        let runbook = between(rule, "runbook: ", '\n').expect(rule);
        file(&format!("../../../{}", runbook.split('#').next().unwrap()));

        if rule.contains("corelog_health_findings") {
            assert_eq!(runbook, finding_page("{{ $labels.condition }}"));
        }
    }
}

#[test]
fn prometheus_scrapes_three_brokers_and_answers_every_query_of_the_dashboard() {
    let mut brokers = prepared::<3>();
    let _load = load::start(&start(&mut brokers));
    let (folder, address) = (tempfile::tempdir().unwrap(), free_address());
    let targets = json!({ "targets": brokers.each_ref().map(|it| it.admin) });
    let config = json!({
        "global": { "scrape_interval": "2s", "evaluation_interval": "2s" },
        "rule_files": [format!("{FOLDER}/alerts.yml")],
        "scrape_configs": [{ "job_name": "corelog", "static_configs": [targets] }],
    });
    fs::write(folder.path().join("config"), config.to_string()).unwrap();
    let options = [
        "--config.file=config",
        "--storage.tsdb.path=data",
        &format!("--web.listen-address={address}"),
    ];
    let _prometheus = TestProcess::start(
        Command::new("prometheus").args(options).current_dir(&folder).stderr(Stdio::null()),
    );
    let has_result = |query: &str| {
        println!("{query}");
        let encoded: String = form_urlencoded::byte_serialize(query.as_bytes()).collect();
        until(
            || http::get(address, &format!("/api/v1/query?query={encoded}")).json(),
            |it| it["data"]["result"][0].is_object(),
        );
    };
    has_result("sum(up) == 3");
    let dashboard: Value = serde_json::from_str(&file("dashboard.json")).unwrap();
    for target in dashboard["panels"]
        .as_array()
        .unwrap()
        .iter()
        .flat_map(|it| it["targets"].as_array().unwrap())
    {
        has_result(
            &target["expr"]
                .as_str()
                .unwrap()
                .replace("$job", "corelog")
                .replace("$__rate_interval", "1m"),
        );
    }
    let rules = file("alerts.yml");
    rules
        .split(|it: char| !it.is_alphanumeric() && it != '_')
        .filter(|it| it.starts_with("corelog_"))
        .for_each(has_result);
    has_result(
        "histogram_quantile(0.5, sum by (le) (corelog_produce_stage_duration_seconds_bucket{stage='flush'})) > 0",
    );
    brokers.iter().for_each(lint);
    let page = brokers[0].get("/metrics").body;
    for name in page.lines().filter_map(|it| it.strip_prefix("# TYPE ")?.split(' ').next()) {
        has_result(&format!("{name} or {name}_count"));
    }
    brokers[2].kill();
    has_result("ALERTS{alertname='CorelogDegraded', condition='broker_unreachable'}");
}

#[test]
fn series_of_topics_and_groups_are_exact_escaped_and_bounded() {
    let mut brokers = prepared::<1>();
    brokers[0].set("ADMIN_SERIES_MAX", 2);
    let client = start(&mut brokers);
    let ([broker], admin) = (&brokers, client.admin());
    for (topic, records) in [("small", 1), ("large", 9), ("tiny", 1)] {
        admin.create_topic(topic, 1).unwrap();
        (0..records).for_each(|_| {
            _ = client.producer().send(&Record::to(topic).value("x")).unwrap().wait().unwrap()
        });
    }
    let add_group = |name| {
        let plan = admin.plan_reset(
            name,
            "large",
            ResetTo::Position(Position::Offset(corelog::Offset(2))),
        );
        admin.reset_group(name, &plan.unwrap()).unwrap();
    };
    add_group("a\"\\\n");
    until(
        || broker.metric(r#"group_lag_records{group="a\"\\\n",topic="large"}"#),
        |lag| *lag == 7.0,
    );
    assert_eq!(broker.metric(r#"topic_produced_records_total{topic="large"}"#), 9.0);
    assert_eq!(broker.metric("topics_omitted"), 3.0, "small, tiny, and one of orders and __groups");
    admin.create_queue(&QueueConfig::new("large"), QueueStart::Beginning).unwrap();
    let waiting = r#"queue_records{topic="large",queue="default",state="waiting"}"#;
    until(|| broker.metric(waiting), |count| *count == 9.0);
    lint(broker);
    ["b", "c", "d"].into_iter().for_each(add_group);
    let series =
        |name: &str| broker.get("/metrics").body.matches(&format!("corelog_{name}{{")).count();
    assert_eq!(until(|| series("group_members"), |count| *count > 1), 2);
    assert_eq!(series("topic_stored_bytes"), 2);
    assert_eq!(series("partition_stored_bytes"), 2);
}

#[test]
fn groups_and_queues_that_are_furthest_behind_come_first_and_omissions_are_counted() {
    let mut brokers = prepared::<1>();
    brokers[0].set("ADMIN_SERIES_MAX", 2);
    let client = start(&mut brokers);
    let ([broker], admin) = (&brokers, client.admin());
    admin.create_topic("quiet", 1).unwrap();
    // The lagging group and queues sort last by name.
    let commit = |group: &str, at| {
        let plan = admin.plan_reset(group, "orders", ResetTo::Position(at)).unwrap();
        admin.reset_group(group, &plan).unwrap();
    };
    (0..70).for_each(|number| commit(&format!("current{number}"), Position::End));
    commit("late", Position::Beginning);
    let _member = client.join(GroupConfig::new("idle", ["quiet"])).unwrap();
    for (queue, start) in
        [("a", QueueStart::End), ("b", QueueStart::End), ("late", QueueStart::Beginning)]
    {
        let mut config = QueueConfig::new("orders");
        config.queue = queue.into();
        admin.create_queue(&config, start).unwrap();
    }

    until(|| broker.metric(r#"group_lag_seconds{group="late",topic="orders"}"#), |age| *age >= 1.0);
    assert_eq!(broker.metric(r#"group_lag_records{group="late",topic="orders"}"#), 3.0);
    let oldest = r#"queue_overdue_seconds{topic="orders",queue="late"}"#;
    until(|| broker.metric(oldest), |age| *age >= 1.0);
    until(|| broker.metric("groups_omitted"), |count| *count == 70.0);
    assert_eq!(broker.metric("queues_omitted"), 1.0);
    assert_eq!(broker.metric("groups_lag_unknown"), 0.0);
    until(|| broker.get("/api/groups").json(), |it| it["rows"][0]["group"] == "late");
    until(|| broker.get("/api/queues").json(), |it| it["rows"][0]["queue"] == "late");

    let groups = &broker.json(&["status"])["groups"];
    assert_eq!((&groups["first"][0]["group"], &groups["omitted"]), (&json!("late"), &json!(52)));
    assert!(broker.json(&["group", "lag", "late"])[0]["lag_seconds"].as_u64() >= Some(1));
    assert_eq!(broker.json(&["group", "lag", "current0"])[0]["lag_seconds"], 0);
    let queue = broker.json(&["queue", "describe", "orders", "--queue", "late"]);
    assert!(queue["partitions"][0]["overdue_seconds"].as_u64() >= Some(1));
}

#[test]
fn partitions_lanes_and_the_driver_have_series() {
    let mut brokers = prepared::<1>();
    let _client = start(&mut brokers);
    let [broker] = &brokers;
    for (series, least) in [
        (r#"partition_produced_records_total{topic="orders",partition="2"}"#, 1.0),
        (r#"lane_produced_records_total{lane="1"}"#, 3.0),
        (r#"replica_lag_entries{lane="1",broker="1"}"#, 0.0),
        (r#"driver_disk_writes_total{shard="0"}"#, 3.0),
    ] {
        until(|| broker.metric(series), |value| *value >= least);
    }
    let counters = &broker.json(&["status", "--counters"])["shards"][0]["counters"];
    assert!(counters["driver_disk_writes"].as_u64() >= Some(3));
}

#[test]
fn accounts_and_disk_quotas_have_series() {
    let mut brokers = prepared::<1>();
    let client = start(&mut brokers);
    let [broker] = &brokers;
    let shop = Client::builder().address(broker.address).name("shop-7").connect().unwrap();
    let plan = shop.admin().plan_reset("shop", "orders", ResetTo::Position(Position::End));
    shop.admin().reset_group("shop", &plan.unwrap()).unwrap();

    let account = r#"account="shop-*@127.0.0.1""#;
    for (series, least) in [
        (format!(r#"account_memory_bytes{{{account},use="groups"}}"#), 100.0),
        (format!("account_connections{{{account}}}"), 1.0),
        (format!("account_share_ratio{{{account}}}"), 0.0),
        (format!("account_work_cores{{{account}}}"), 0.0),
    ] {
        until(|| broker.metric(&series), |value| *value >= least);
    }

    let entity = QuotaEntity::Topics(Pattern::from_text("orders"));
    client.admin().set_quotas(&[Quota { entity, kind: QuotaKind::Disk, limit: 50_000 }]).unwrap();
    until(
        || broker.metric(r#"quota_disk_limit_bytes{topics="orders"}"#),
        |bytes| *bytes == 50_000.0,
    );

    let value = vec![b'x'; 60_000];
    let send = || client.producer().send(&Record::to("orders").value(&value)).unwrap().wait();
    send().unwrap();
    let used = r#"quota_disk_used_bytes{topics="orders"}"#;
    until(|| broker.metric(used), |bytes| (60_000.0..100_000.0).contains(bytes));
    until(|| send().is_err(), |is_refused| *is_refused);
    until(|| broker.metric(r#"quota_disk_refusals_total{shard="0"}"#), |count| *count >= 1.0);
    lint(broker);

    // A deleted topic does not count toward the quota, so it may not fit when it comes back.
    client.admin().delete_topic("orders").unwrap();
    let refused = broker.run(&["topic", "undelete", "orders", "--yes"]).stderr;
    let refused = String::from_utf8_lossy(&refused);
    assert!(refused.contains("would fill the disk quota of orders"), "{refused}");
    assert_eq!(
        broker.json(&["topic", "undelete", "orders", "--as", "old", "--yes"])["name"],
        "old"
    );
}
