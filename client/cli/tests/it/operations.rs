//! The command line and the HTTP API share their operations: the same JSON, and the same rule for destructive changes.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine};
use corelog::access::{AccessEdit, Membership, Principal};
use corelog::transaction::{TransactionalConfig, TransactionalProducer};
use corelog::{Client, Record, TopicSettings};
use corelog_admin::http::Handler;
use corelog_admin::topic::AlterTopic;
use corelog_admin::{OPERATIONS, Operation, Session};
use corelog_broker::LocalCluster;
use corelog_broker::config::{Listen, PoolSettings};
use serde_json::{Value, json};

use crate::support::{PATIENCE, Ran, command, feed, small_broker};

/// A secured broker. Its topic `t` has three records, a queue, and a group `g` that has read one record.
struct Host {
    client: Client,
    cluster: LocalCluster,
    directory: tempfile::TempDir,
}

impl Host {
    fn start() -> Option<Self> {
        Self::with_pools(Vec::new())
    }

    /// Each pool has one shard.
    fn with_pools(pools: Vec<PoolSettings>) -> Option<Self> {
        let (directory, mut config) = small_broker()?;
        config.shards += pools.len();
        config.cores = corelog_testhost::cores(config.shards);
        config.runtime.share_cores = true;
        config.pools = pools;
        config.admin.listen = Listen::At("127.0.0.1:0".parse().unwrap());
        let cluster = LocalCluster::start_secure(directory.path(), 1, &config).unwrap();
        let profile = cluster.admin_profile().unwrap();
        profile.save(&directory.path().join("profile")).unwrap();
        let client = Client::builder().profile(&profile).connect().unwrap();
        let role = Membership::new("admin", Principal::user("ann").unwrap()).unwrap();
        client
            .admin()
            .timeout(PATIENCE)
            .create_user("ann", "secret", &[AccessEdit::AddMember(role)])
            .unwrap();

        let host = Self { client, cluster, directory };
        host.fill();
        Some(host)
    }

    fn fill(&self) {
        self.json("topic create t");
        for _ in 0..3 {
            assert_eq!(self.http("POST", "produce", r#"{"topic":"t","value":"x"}"#).0, 200);
        }
        self.json("queue create t");
        self.json("group reset g t --to 1");
    }

    fn transactional(&self) -> TransactionalProducer {
        self.json("topic create other");
        self.client
            .transactional(TransactionalConfig::new("x").timeout(Duration::from_secs(900)))
            .unwrap()
    }

    fn run(&self, line: &str) -> Ran {
        let mut command = command(&line.split(' ').collect::<Vec<_>>());
        command.env("CORELOG_PROFILE", self.directory.path().join("profile"));
        feed(command, b"")
    }

    fn json(&self, line: &str) -> Value {
        let ran = self.run(&format!("{line} --json"));
        serde_json::from_str(&ran.stdout).unwrap_or_else(|_| panic!("{line}: {}", ran.stderr))
    }

    /// Sends a request as curl does, without `Origin`. Retries while the broker is not ready.
    fn http(&self, method: &str, path: &str, body: &str) -> (u16, Value) {
        let address = self.cluster.brokers()[0].as_ref().unwrap().admin_address().unwrap();
        let request = format!(
            "{method} /api/{path} HTTP/1.1\r\nAuthorization: Basic {}\r\nContent-Type: application/json\r\n\
             Content-Length: {}\r\n\r\n{body}",
            BASE64_STANDARD.encode("ann:secret"),
            body.len()
        );
        let begun = Instant::now();
        loop {
            let mut stream = TcpStream::connect(address).unwrap();
            stream.write_all(request.as_bytes()).unwrap();
            let mut text = String::new();
            stream.read_to_string(&mut text).unwrap();
            let (head, body) = text.split_once("\r\n\r\n").unwrap();
            let status = head[9..12].parse().unwrap();
            if status != 503 || begun.elapsed() > PATIENCE {
                return (status, serde_json::from_str(body).unwrap());
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Ages and loads change between two requests, so the comparison may take several attempts.
    fn assert_same(&self, path: &str, line: &str) {
        let begun = Instant::now();
        loop {
            let (_, answer) = self.http("GET", path, "");
            let printed = self.json(line);
            assert_ne!(printed, json!([]), "{line}");
            if answer == printed {
                return;
            }
            assert!(begun.elapsed() < PATIENCE, "{line}:\n{answer}\n{printed}");
        }
    }
}

#[test]
fn every_report_has_the_same_json_on_the_command_line_and_over_http() {
    let Some(host) = Host::with_pools(vec![PoolSettings::new("fast", 1)]) else { return };
    let mut producer = host.transactional();
    let mut transaction = producer.begin();
    transaction.send(&Record::to("other").value("x")).unwrap().flush_blocking().unwrap();
    host.json("grant ann --produce t*");
    host.json("quota set --topic t* --disk 1GiB");

    let reports = OPERATIONS.iter().filter(|route| matches!(route.handler, Handler::Report(_)));
    for name in reports.map(|route| route.name) {
        let (query, arguments) = match name {
            "topic/describe" | "queue/list" | "queue/describe" => ("topic=t", " t"),
            "group/describe" | "group/lag" => ("group=g", " g"),
            "transaction/describe" => ("id=x", " x"),
            "transaction/producers" => ("topic=other&partition=0", " --topic other --partition 0"),
            // The bucket is attached this late because its status contains ages that keep changing.
            "bucket/topics" => {
                let bucket = host.directory.path().join("bucket");
                std::fs::create_dir(&bucket).unwrap();
                host.json(&format!("bucket attach file://{} --yes", bucket.display()));
                host.json("bucket checkpoint");
                ("", "")
            }
            // Each request has its own connection, so only the names can be compared.
            "clients/list" | "clients/accounts" => {
                let line = if name == "clients/list" { "clients" } else { "clients --accounts" };
                let names =
                    |list: Value| list[0].as_object().unwrap().keys().cloned().collect::<Vec<_>>();
                assert_eq!(names(host.http("GET", name, "").1), names(host.json(line)));
                continue;
            }
            _ => ("", ""),
        };
        host.assert_same(&format!("{name}?{query}"), &(name.replace('/', " ") + arguments));
    }
}

#[test]
fn views_of_the_console_contain_the_json_of_the_command_line() {
    let Some(host) = Host::start() else { return };
    host.json("topic alter t --retention-bytes 1GiB --yes");
    for (path, in_view, line, in_output) in [
        ("topic?topic=t", "", "topic alter t --config segment.ms=5", ""),
        ("partitions?topic=t", "/rows/0", "topic describe t", "/places/0"),
        ("groups", "/rows/0", "group list", "/0"),
        ("group?name=g", "", "group describe g", ""),
        ("queue?topic=t", "/settings", "queue describe t", "/settings"),
    ] {
        let printed = host.json(line);
        let (_, view) = host.http("GET", path, "");
        for (name, value) in printed.pointer(in_output).unwrap().as_object().unwrap() {
            assert_eq!(view.pointer(in_view).unwrap().get(name), Some(value), "{path}: {name}");
        }
    }
}

#[test]
fn destruction_is_counted_and_needs_a_confirmation_in_both_front_ends() {
    let Some(host) = Host::start() else { return };
    let mut producer = host.transactional();
    let mut transaction = producer.begin();
    transaction.send(&Record::to("other").value("x")).unwrap().flush_blocking().unwrap();
    host.json("topic alter t --retention forever");
    let state = || {
        let jobs = host.json("queue describe t");
        json!([
            host.json("topic describe t"),
            host.json("group lag g")[0]["committed"],
            host.json("transaction describe x")["state"],
            jobs["settings"],
            jobs["partitions"][0]["waiting"],
        ])
    };
    let before = state();

    for (name, body, count) in [
        ("topic/alter", r#"{"topic":"t","retention":"1ms"}"#, 3),
        ("topic/alter", r#"{"topic":"t","retention_bytes":"1"}"#, 3),
        ("topic/alter", r#"{"topic":"t","policy":"compact"}"#, 3),
        ("topic/alter", r#"{"topic":"t","configs":["retention.ms=0"]}"#, 3),
        ("topic/alter", r#"{"topic":"t","configs":["cleanup.policy=queue"]}"#, 3),
        ("topic/alter", r#"{"topic":"t","deleted_configs":["retention.ms"]}"#, 0),
        ("topic/trim", r#"{"topic":"t","before":"2"}"#, 2),
        ("topic/delete", r#"{"topic":"t"}"#, 3),
        ("group/reset", r#"{"group":"g","topic":"t","to":"end"}"#, 1),
        ("group/delete", r#"{"group":"g"}"#, 1),
        ("queue/alter", r#"{"topic":"t","dead_letter_topic":""}"#, 3),
        ("queue/cancel", r#"{"topic":"t","jobs":["0:0","0:1"]}"#, 2),
        ("queue/purge", r#"{"topic":"t"}"#, 3),
        ("queue/delete", r#"{"topic":"t"}"#, 3),
        ("transaction/abort", r#"{"id":"x"}"#, 1),
    ] {
        let (_, mut preview) = host.http("POST", &format!("{name}/preview"), body);
        assert_eq!(preview["destroys"][0]["count"], count, "{name} {body}: {preview}");
        let (status, refusal) = host.http("POST", name, body);
        assert_eq!((status, &refusal["preview"]["destroys"]), (428, &preview["destroys"]));

        let command = preview.as_object_mut().unwrap().remove("command").unwrap();
        let line = command
            .as_str()
            .unwrap()
            .replace("corelog ", "")
            .replace(" --yes", "")
            .replace('\'', "");
        assert_eq!(host.json(&format!("{line} --dry-run --yes")), preview);
        let ran = host.run(&line);
        assert_eq!(ran.code, Some(2), "{line}");
        assert!(
            ran.stderr.contains(preview["destroys"][0]["text"].as_str().unwrap()),
            "{}",
            ran.stderr
        );
    }
    for line in ["topic delete t --erase", "cluster erase"] {
        assert!(host.run(line).stderr.contains("not confirmed"), "{line}");
        assert!(host.run(&format!("{line} --dry-run")).stdout.contains("rewrites up to"), "{line}");
    }

    // A mistyped restriction must not widen a change.
    let mistyped = r#"{"topic":"t","qeue":"another"}"#;
    assert_eq!(host.http("POST", "queue/purge?confirm=true", mistyped).0, 400);
    assert_eq!(host.http("POST", "topic/delete?confirm=true&dry_run", r#"{"topic":"t"}"#).0, 400);
    for unclear in [r#"{"topic":"t"}"#, r#"{"topic":"t","jobs":["0:1"],"all":true}"#] {
        assert_eq!(host.http("POST", "queue/release", unclear).0, 400);
    }
    assert_eq!(
        host.http("POST", "queue/purge?confirm=true&dry_run=true", r#"{"topic":"t"}"#).0,
        400
    );
    assert_eq!(host.http("POST", "produce", r#"{"topic":"t","key":"k"}"#).0, 400);
    assert_eq!(state(), before);
}

#[test]
fn confirmed_changes_have_the_same_result_in_both_front_ends() {
    let Some(host) = Host::start() else { return };
    let changes = [
        ("group/reset", "g t --to end", r#"{"group":"g","topic":"t","to":"end"}"#),
        ("group/delete", "g", r#"{"group":"g"}"#),
        ("queue/alter", "t --lease 1h", r#"{"topic":"t","lease":"1h"}"#),
        ("queue/cancel", "t 0:0 0:9", r#"{"topic":"t","jobs":["0:0","0:9"]}"#),
        ("queue/purge", "t", r#"{"topic":"t"}"#),
        ("topic/trim", "t --before 2", r#"{"topic":"t","before":"2"}"#),
        ("topic/delete", "t", r#"{"topic":"t"}"#),
    ];
    let printed = changes.map(|(name, arguments, _)| {
        host.json(&format!("{} {arguments} --yes", name.replace('/', " ")))
    });
    host.fill();
    let answers =
        changes.map(|(name, _, body)| host.http("POST", &format!("{name}?confirm=true"), body).1);
    assert_eq!(answers, printed);
}

#[test]
fn protected_topic_is_deleted_by_neither_front_end_until_the_protection_is_lifted() {
    let Some(host) = Host::start() else { return };
    let topic = r#"{"topic":"t"}"#;
    assert_eq!(host.json("topic protect t")["protected"], true);
    for line in ["topic delete t --yes", "topic delete t --dry-run"] {
        assert!(host.run(line).stderr.contains("corelog topic unprotect"), "{line}");
    }
    assert_eq!(host.http("POST", "topic/delete?confirm=true", topic).0, 409);

    assert_eq!(host.http("POST", "topic/unprotect", topic).1["protected"], false);
    assert_eq!(host.http("POST", "topic/delete?confirm=true", topic).0, 200);
}

#[test]
fn config_without_effect_is_marked_and_a_costly_one_warns() {
    let Some(host) = Host::start() else { return };
    let configs = "--config compression.type=zstd --config segment.jitter.ms=5 --config retention.ms=9000000000";
    let warnings = host.run(&format!("topic create marked {configs}")).stderr;
    assert!(warnings.contains("compression.type has no effect"), "{warnings}");
    assert!(!warnings.contains("segment.jitter.ms"), "{warnings}");

    let described = host.run("topic describe marked").stdout;
    assert!(described.contains("segment.jitter.ms=5 (without effect)"), "{described}");
    let (_, answer) = host.http("GET", "topic/describe?topic=marked", "");
    let marked: Vec<_> = answer["configs_without_effect"].as_object().unwrap().keys().collect();
    assert_eq!(marked, ["compression.type", "segment.jitter.ms"]);
}

#[test]
fn terminal_shows_the_count_and_accepts_only_the_name_of_the_topic() {
    if Command::new("script").arg("--version").output().is_err() {
        return corelog_testhost::skip("script is not installed");
    }
    let Some(host) = Host::start() else { return };
    for (answer, code) in [("yes\n", 2), ("t\n", 0)] {
        let mut terminal = Command::new("script");
        terminal.args([
            "--quiet",
            "--return",
            "--command",
            "\"$PROGRAM\" topic delete t",
            "/dev/null",
        ]);
        terminal
            .env("PROGRAM", env!("CARGO_BIN_EXE_corelog"))
            .env("SHELL", "/bin/sh")
            .env_remove("CORELOG_BROKER");
        terminal.env("CORELOG_PROFILE", host.directory.path().join("profile"));
        terminal.stdin(Stdio::piped()).stdout(Stdio::piped());
        let ran = feed(terminal, answer.as_bytes());
        assert!(ran.code == Some(code) && ran.stdout.contains("with 3 records"), "{}", ran.stdout);
    }
    assert_eq!(host.run("topic describe t").code, Some(4));
}

#[test]
fn preview_predicts_the_settings_that_the_broker_chooses() {
    let Some(host) = Host::start() else { return };
    let session = Session::new(host.client.clone(), Client::builder(), PATIENCE);
    let policies = ["delete", "compact", "compact,delete", "queue"];
    let configs = [
        "cleanup.policy=",
        "cleanup.policy=delete",
        "cleanup.policy=compact",
        "cleanup.policy=queue",
        "cleanup.policy=delete, queue",
        "retention.ms=-1",
        "retention.ms= +5000",
        "retention.bytes=0",
        "delete.retention.ms=7",
        "min.compaction.lag.ms=9",
    ];

    // A deterministic sequence of combinations. An index past the end of its list omits the field.
    let mut seed = 1u64;
    let mut pick = |choices: &[&'static str]| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        choices.get((seed >> 33) as usize % (2 * choices.len())).copied()
    };
    let mut info = session.admin.create_topic_with("walk", TopicSettings::new(1)).unwrap();
    let mut accepted = 0;
    for _ in 0..400 {
        let input = json!({
            "topic": "walk", "policy": pick(&policies), "retention": pick(&["1h", "forever"]),
            "configs": Vec::from_iter(pick(&configs)),
            "deleted_configs": Vec::from_iter(pick(&configs).and_then(|config| config.split('=').next())),
        });
        let alter: AlterTopic = serde_json::from_value(input).unwrap();
        if alter.run(&session).is_ok() {
            let after = session.admin.describe_topic("walk").unwrap();
            assert_eq!(
                alter.settings_after(&info),
                after.settings,
                "{alter:?} on {:?}",
                info.configs
            );
            info = after;
            accepted += 1;
        }
    }
    assert!(accepted > 200, "{accepted}");
}

#[test]
fn dry_run_fails_for_common_mistakes() {
    let Some(host) = Host::start() else { return };
    host.json("topic create wide --partitions 2");
    for (line, reason) in [
        ("topic create t", "already exists"),
        ("topic alter wide --partitions 1", "cannot be removed"),
        ("topic alter t --config retention.ms=7d", "without a unit"),
        ("queue redrive t --queue typo", "typo"),
    ] {
        let ran = host.run(&format!("{line} --dry-run"));
        assert_ne!(ran.code, Some(0), "{line}");
        assert!(ran.stderr.contains(reason), "{line}: {}", ran.stderr);
    }
}

#[test]
fn empty_list_does_not_mean_all() {
    let Some(host) = Host::start() else { return };
    let reset = r#"{"group":"g","topic":"t","to":"end","partitions":[]}"#;
    assert_eq!(host.http("POST", "group/reset?confirm=true", reset).0, 400);
    assert_eq!(host.http("POST", "queue/redrive", r#"{"topic":"t","letters":[]}"#).0, 400);
}

#[test]
fn purge_says_whether_groups_lose_the_records() {
    let Some(host) = Host::start() else { return };
    host.json("queue create jobs");
    assert!(host.run("queue purge jobs --dry-run").stdout.contains("Groups lose them too"));
    assert!(host.run("queue purge t --dry-run").stdout.contains("still get these records"));
}

#[test]
fn client_that_expects_status_100_gets_it_before_its_body() {
    let Some(host) = Host::start() else { return };
    let address = host.cluster.brokers()[0].as_ref().unwrap().admin_address().unwrap();
    let mut stream = TcpStream::connect(address).unwrap();
    let head = "POST /api/produce HTTP/1.1\r\nExpect: 100-continue\r\nContent-Length: 2\r\n\r\n";
    stream.write_all(head.as_bytes()).unwrap();

    let mut status = [0; 12];
    stream.read_exact(&mut status).unwrap();
    assert_eq!(&status, b"HTTP/1.1 100");
}
