//! The real binary against a real broker: arguments, output and exit codes.

mod conditional;
mod lossless;
mod networks;
mod queues;
mod resets;
mod typed_input;

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use corelog_broker::Broker;
use serde_json::{Value, json};

use crate::support::{PATIENCE, Ran, command, feed, small_broker};

/// No test listens on this port, and the kernel never chooses it.
const CLOSED_ADDRESS: &str = "127.0.0.1:1";

/// A broker with one shard and its own data directory.
struct Host {
    _broker: Broker,
    address: String,
    directory: tempfile::TempDir,
}

impl Host {
    /// Starts the broker. Prints a message and returns `None` if the file system has no direct I/O.
    fn start() -> Option<Self> {
        Self::with_segments(2 << 20)
    }

    fn with_segments(segment_bytes: u64) -> Option<Self> {
        let (directory, mut config) = small_broker()?;
        config.log.segment_bytes = segment_bytes;
        let broker = Broker::start(config).expect("it starts");
        let address = broker.address().to_string();
        Some(Self { _broker: broker, address, directory })
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = command(arguments);
        command.env("CORELOG_BROKER", &self.address);
        command
    }

    fn run(&self, arguments: &[&str]) -> Ran {
        self.feed(arguments, b"")
    }

    fn feed(&self, arguments: &[&str], stdin: &[u8]) -> Ran {
        feed(self.command(arguments), stdin)
    }

    /// Runs a command that must succeed with an empty stderr. Returns its stdout.
    fn ok(&self, arguments: &[&str], stdin: &str) -> String {
        let ran = self.feed(arguments, stdin.as_bytes());
        assert_eq!((ran.code, &*ran.stderr), (Some(0), ""), "{arguments:?}: {}", ran.stdout);
        ran.stdout
    }

    fn json(&self, arguments: &[&str], stdin: &str) -> Value {
        let printed = self.ok(arguments, stdin);
        serde_json::from_str(&printed).unwrap_or_else(|error| panic!("{error}: {printed}"))
    }
}

/// Waits until a child has written this many lines to stdout, and returns them.
fn lines(child: &mut Child, count: usize) -> Vec<String> {
    let stdout = BufReader::new(child.stdout.as_mut().expect("piped"));
    stdout.lines().take(count).map(|line| line.expect("text")).collect()
}

#[test]
fn topic_commands_create_list_describe_alter_and_delete() {
    let Some(host) = Host::start() else { return };
    assert!(host.ok(&["topic", "list"], "").starts_with("no topics yet"));
    let printed =
        host.ok(&["topic", "create", "orders", "--partitions", "3", "--retention", "7d"], "");
    assert_eq!(printed, "created topic orders with 3 partitions, records kept 7 days\n");
    let again = ["topic", "create", "orders", "--if-missing"];
    assert!(host.ok(&again, "").starts_with("topic orders already exists"));
    host.ok(&["topic", "create", "another"], "");
    let listed = host.ok(&["topic", "list"], "");
    let rows: Vec<Vec<&str>> = listed.lines().map(|row| row.split_whitespace().collect()).collect();
    let expected = [
        ["TOPIC", "PARTITIONS", "REPLICAS", "ON", "DISK"],
        ["another", "1", "1", "0", "B"],
        ["orders", "3", "1", "0", "B"],
    ];
    assert_eq!(rows, expected);
    assert_eq!(host.json(&["topic", "list", "--json"], "")[1]["name"], "orders");

    host.ok(&["produce", "orders", "--partition", "1"], "a\nb\n");
    let printed = host.json(&["topic", "describe", "orders", "--json"], "");
    assert_eq!(printed["retention_ms"], 604_800_000);
    assert_eq!(printed["places"].as_array().map(Vec::len), Some(3));
    assert_eq!(printed["places"][1]["committed_end"], 2);
    let table = host.ok(&["topic", "describe", "orders"], "");
    assert_eq!(table.lines().count(), 5, "{table}");

    let alter = ["topic", "alter", "orders", "--retention-bytes", "1GiB", "--partitions", "5"];
    let printed = host.json(&[&alter[..], &["--json", "--yes"]].concat(), "");
    assert_eq!(printed["partitions"], 5);
    assert_eq!(
        (&printed["retention_ms"], &printed["retention_bytes"]),
        (&json!(604_800_000), &json!(1 << 30))
    );
    host.ok(&["produce", "orders", "--partition", "4"], "in the new one\n");
    let printed = host.ok(&["topic", "alter", "orders", "--retention", "forever"], "");
    assert!(printed.contains("the newest 1.0 GiB of each partition kept"), "{printed}");
    let printed = host.ok(&["topic", "alter", "orders", "--config", "segment.ms=5"], "");
    assert!(printed.contains("kept, segment.ms=5"), "{printed}");
    let reset = ["topic", "alter", "orders", "--delete-config", "retention.ms", "--json", "--yes"];
    let printed = host.json(&reset, "");
    assert_eq!(printed["retention_ms"], 2_592_000_000_u64);
    assert_eq!(printed["configs"], json!({ "retention.bytes": "1073741824", "segment.ms": "5" }));
    let fewer = host.run(&["topic", "alter", "orders", "--partitions", "2"]);
    assert_eq!(fewer.code, Some(1));
    assert!(fewer.stderr.contains("topic orders: the number of partitions can only grow"));

    let unsure = host.run(&["topic", "delete", "orders"]);
    assert_eq!(unsure.code, Some(2), "no terminal for the confirmation");
    assert_eq!(
        host.ok(&["topic", "delete", "orders", "--yes"], ""),
        "deleted topic orders; `corelog topic undelete orders` brings it back within 3 days\n"
    );
    assert_eq!(host.run(&["topic", "describe", "orders"]).code, Some(4));
}

#[test]
fn undelete_and_purge_warn_about_other_topics_of_the_same_name() {
    let Some(host) = Host::start() else { return };
    for value in ["first\n", "second\n", "third\n"] {
        host.ok(&["topic", "create", "t"], "");
        host.ok(&["produce", "t"], value);
        host.ok(&["topic", "delete", "t", "--yes"], "");
    }
    let ambiguous = host.run(&["topic", "undelete", "t", "--yes"]);
    assert!(ambiguous.stderr.contains("3 deleted topics are named t"), "{}", ambiguous.stderr);

    let listed = host.ok(&["topic", "list", "--deleted", "--json"], "");
    let ids = listed.split(r#""id":"#).skip(1);
    let ids =
        ids.map(|rest| rest.trim_start().split(|it: char| !it.is_ascii_digit()).next().unwrap());
    let mut ids: Vec<&str> = ids.collect();
    ids.sort_by_key(|id| id.parse::<u32>().unwrap());

    let purged = host.run(&["topic", "delete", "t", "--purge", "--id", ids[2], "--yes"]);
    assert!(purged.stderr.contains("other deleted topics named t are kept"), "{}", purged.stderr);
    let undeleted = host.run(&["topic", "undelete", "t", "--id", ids[0], "--yes"]);
    assert!(undeleted.stderr.contains("Another topic has had the name t"), "{}", undeleted.stderr);
    assert_eq!(host.ok(&["consume", "t"], ""), "first\n");
}

#[test]
fn produced_records_are_printed_in_each_format() {
    let Some(host) = Host::start() else { return };
    host.ok(&["topic", "create", "t"], "");
    let line = ["produce", "t", "--key-separator", ":", "--header", "from=here", "--json"];
    let printed = host.json(&line, "k1:one\nk2:two:2\n:\n");
    let place = json!({ "partition": 0, "records": 3, "first_offset": 0, "last_offset": 2 });
    assert_eq!(printed, json!({ "topic": "t", "records": 3, "failed": 0, "partitions": [place] }));
    assert_eq!(host.ok(&["consume", "t"], ""), "one\ntwo:2\n\n");
    let with = ["consume", "t", "--with", "partition,offset,key,headers", "--count", "2"];
    assert_eq!(host.ok(&with, ""), "0\t0\tk1\tfrom=here\tone\n0\t1\tk2\tfrom=here\ttwo:2\n");
    let objects = host.ok(&["consume", "t", "--format", "json"], "");
    let first: Value = serde_json::from_str(objects.lines().next().expect("a line")).expect("JSON");
    assert_eq!((&first["key"], &first["value"]), (&json!("k1"), &json!("one")));
    assert_eq!(first["headers"], json!([{ "name": "from", "value": "here" }]));
    assert!(first["timestamp_ms"].as_i64() > Some(1_700_000_000_000));
    assert_eq!(objects.lines().count(), 3);

    // Bytes that are not UTF-8 are printed unchanged, and as base64 in JSON.
    let ran = host.feed(&["produce", "t", "--delimiter", r"\n"], b"\xff\x00\n");
    assert_eq!(ran.code, Some(0));
    let raw = host.command(&["consume", "t", "--from", "offset:3"]).output().expect("it runs");
    assert_eq!(raw.stdout, b"\xff\x00\n");
    let printed = host.json(&["consume", "t", "--from", "3", "--json"], "");
    assert_eq!((printed.get("value"), &printed["value_base64"]), (None, &json!("/wA=")));
    assert_eq!(printed["key"], Value::Null);
}

#[test]
fn compressed_records_are_consumed_like_uncompressed_ones() {
    let Some(host) = Host::start() else { return };
    host.ok(&["topic", "create", "t"], "");
    let lines = |codec: &str| format!("{codec}: apples and pears, apples and pears\n").repeat(500);
    let mut all = String::new();
    for codec in ["lz4", "zstd", "none"] {
        host.ok(&["produce", "t", "--compression", codec], &lines(codec));
        all += &lines(codec);
    }
    assert_eq!(host.ok(&["consume", "t"], ""), all);
    // A missed latency objective is reported, but the records are still stored.
    let many = lines("x").repeat(40);
    let ran = host.feed(&["produce", "t", "--objective", "1ns"], many.as_bytes());
    assert_eq!(ran.code, Some(0), "{}", ran.stderr);
    assert!(ran.stdout.starts_with("20,000 records"), "{}", ran.stdout);
    assert_eq!(host.run(&["produce", "t", "--objective", "0s"]).code, Some(2));
    let ran = host.run(&["produce", "t", "--compression", "brotli"]);
    assert_eq!(ran.code, Some(2));
    assert!(ran.stderr.contains("expected none, gzip, snappy, lz4 or zstd"), "{}", ran.stderr);
}

#[test]
fn acks_print_the_offset_of_each_line_from_file_or_stdin() {
    let Some(host) = Host::start() else { return };
    host.ok(&["topic", "create", "t"], "");
    let printed = host.ok(&["produce", "t", "--acks", "--durability", "leader_memory"], "a\nb\n");
    let rows: Vec<&str> = printed.lines().collect();
    let first = ["line 1: partition 0, offset 0", "line 2: partition 0, offset 1"];
    assert_eq!(rows[..2], first);
    assert_eq!(rows[2], "2 records to topic t stored, leader_memory");
    assert_eq!(rows[4].split_whitespace().collect::<Vec<_>>(), ["0", "2", "0", "to", "1"]);

    let path = host.directory.path().join("lines");
    std::fs::write(&path, "x 1\ny 2\nnothing\nz 3\n").expect("written");
    let path = path.to_str().expect("text");
    let ran = host.run(&["produce", "t", "--file", path, "--key-separator", " "]);
    assert_eq!(ran.code, Some(2), "{}", ran.stderr);
    assert!(ran.stderr.contains("line 3 does not contain \" \""), "{}", ran.stderr);
    assert!(ran.stdout.starts_with("2 records to topic t stored"), "{}", ran.stdout);
    let ran = host.run(&["produce", "t", "--file", "/nowhere/at all"]);
    assert_eq!(ran.code, Some(2));
    let none = ["produce", "t", "--durability", "none", "--partition", "0"];
    assert_eq!(
        host.ok(&none, "c\n").lines().next(),
        Some("1 record to topic t sent, without an answer")
    );
}

#[test]
fn consume_prints_the_records_between_two_positions() {
    let Some(host) = Host::start() else { return };
    host.ok(&["topic", "create", "t", "--partitions", "2"], "");
    host.ok(&["produce", "t", "--partition", "0"], "0\n1\n2\n3\n4\n");
    host.ok(&["produce", "t", "--partition", "1"], "x\n");
    let of = |rest: &[&str]| host.ok(&[&["consume", "t", "--partition", "0"], rest].concat(), "");
    assert_eq!(of(&["--from", "2"]), "2\n3\n4\n");
    assert_eq!(of(&["--from", "offset:1", "--until", "offset:3"]), "1\n2\n");
    assert_eq!(of(&["--until", "offset:100"]), "0\n1\n2\n3\n4\n");
    assert_eq!(of(&["--from", "end"]), "");
    assert_eq!(of(&["--count", "1"]), "0\n");
    assert_eq!(of(&["--from", "time:-1h", "--until", "end"]).lines().count(), 5);
    assert_eq!(of(&["--until", "time:-1h"]), "");
    assert_eq!(host.ok(&["consume", "t"], "").lines().count(), 6, "all partitions");
    let outside = host.run(&["consume", "t", "--partition", "1", "--from", "2"]);
    assert_eq!(outside.code, Some(8));
    assert!(
        outside
            .stderr
            .contains("topic t, partition 1: offset 2 is out of range: the partition has 0..1")
    );
    assert!(outside.stderr.contains("fix: "), "{}", outside.stderr);
}

#[test]
fn follow_waits_for_new_records_and_stops_at_the_limit() {
    let Some(host) = Host::start() else { return };
    host.ok(&["topic", "create", "t"], "");
    host.ok(&["produce", "t"], "early\n");
    let follow = ["consume", "t", "--follow", "--until", "offset:3"];
    let mut child = host.command(&follow).spawn().expect("it runs");
    assert_eq!(lines(&mut child, 1), ["early"]);
    host.ok(&["produce", "t"], "late\nlater\nnever seen\n");
    let mut rest = String::new();
    child.stdout.as_mut().expect("piped").read_to_string(&mut rest).expect("text");
    assert_eq!(rest, "late\nlater\n");
    assert!(child.wait().expect("it ends").success());
    let counted = host.ok(&["consume", "t", "-f", "--from", "1", "--count", "2"], "");
    assert_eq!(counted, "late\nlater\n");
}

#[test]
fn closed_output_pipe_ends_the_command_quietly() {
    let Some(host) = Host::start() else { return };
    host.ok(&["topic", "create", "t"], "");
    let value = "v".repeat(1_000);
    let many: String = (0..2_000).map(|number| format!("{number} {value}\n")).collect();
    host.ok(&["produce", "t"], &many);
    let mut child = host.command(&["consume", "t"]).spawn().expect("it runs");
    assert!(lines(&mut child, 1)[0].starts_with("0 v"));
    // 2 MB exceed the capacity of a pipe.
    drop(child.stdout.take());
    let output = child.wait_with_output().expect("it ends");
    assert_eq!((output.status.code(), &output.stderr[..]), (Some(0), &b""[..]));
}

#[test]
fn interactive_writer_gets_an_ack_before_the_next_line() {
    let Some(host) = Host::start() else { return };
    host.ok(&["topic", "create", "t"], "");
    let mut child = host.command(&["produce", "t", "--acks"]).spawn().expect("it runs");
    let mut stdin = child.stdin.take().expect("piped");
    let mut printed = BufReader::new(child.stdout.take().expect("piped")).lines();
    for number in 0..3 {
        writeln!(stdin, "{number}").expect("it reads");
        let ack = printed.next().expect("a line").expect("text");
        assert_eq!(ack, format!("line {}: partition 0, offset {number}", number + 1));
    }
    drop(stdin);
    assert!(printed.count() > 0, "the summary");
    assert!(child.wait().expect("it ends").success());
}

#[test]
fn all_lines_are_sent_even_if_the_output_is_closed() {
    let Some(host) = Host::start() else { return };
    host.ok(&["topic", "create", "t"], "");
    let path = host.directory.path().join("lines");
    std::fs::write(&path, "line\n".repeat(20_000)).expect("written");
    let path = path.to_str().expect("text");
    let produce = || host.command(&["produce", "t", "--acks", "--file", path]).spawn();
    let mut child = produce().expect("it runs");
    lines(&mut child, 1);
    drop(child.stdout.take());
    assert!(child.wait().expect("it ends").success());
    assert_eq!(host.ok(&["consume", "t"], "").lines().count(), 20_000);

    // The second line is larger than any batch, and its failure is still reported.
    std::fs::write(path, format!("first\n{}\n{}", "x".repeat(2 << 20), "y\n".repeat(100_000)))
        .expect("written");
    let mut child = produce().expect("it runs");
    drop(child.stdout.take());
    let output = child.wait_with_output().expect("it ends");
    let printed = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(6), "{printed}");
    assert!(
        printed.contains("the first is line 2") && printed.contains("were not sent"),
        "{printed}"
    );
}

#[test]
fn follow_reads_partitions_added_later() {
    let Some(host) = Host::start() else { return };
    host.ok(&["topic", "create", "t"], "");
    host.ok(&["produce", "t"], "old\n");
    let mut child =
        host.command(&["consume", "t", "--follow", "--count", "2"]).spawn().expect("it runs");
    assert_eq!(lines(&mut child, 1), ["old"]);
    host.ok(&["topic", "alter", "t", "--partitions", "2"], "");
    host.ok(&["produce", "t", "--partition", "1"], "new\n");
    let output = child.wait_with_output().expect("it ends");
    assert_eq!(String::from_utf8_lossy(&output.stdout), "new\n");
}

#[test]
fn each_failure_has_an_exit_code_and_advice() {
    let Some(host) = Host::start() else { return };
    host.ok(&["topic", "create", "t"], "");
    let table: [(&[&str], i32, &str); 9] = [
        (&["topic", "create", "t"], 5, "topic t already exists"),
        (&["topic", "create", "a/b"], 1, "topic a/b: a topic name has 1 to 249"),
        (&["topic", "create", "u", "--partitions", "0"], 2, "0 is not in 1..=10000"),
        (&["topic", "alter", "t"], 2, "no changes given"),
        (&["topic", "alter", "nope", "--retention", "1h"], 4, "topic nope does not exist"),
        (&["consume", "nope"], 4, "topic nope does not exist"),
        (&["consume", "t", "--partition", "7"], 4, "topic t has no partition 7"),
        (&["produce", "t", "--partition", "7"], 4, "topic t has no partition 7"),
        (&["consume", "t", "--from", "noon"], 2, "use beginning, end, offset:42"),
    ];
    for (arguments, code, part) in table {
        let ran = host.run(arguments);
        assert_eq!(ran.code, Some(code), "{arguments:?}: {}", ran.stderr);
        assert!(ran.stderr.contains(part), "{arguments:?}: {}", ran.stderr);
        assert_eq!(ran.stdout, "", "{arguments:?}");
    }
    let ran = host.run(&["consume", "nope", "--json"]);
    let printed: Value = serde_json::from_str(&ran.stderr).expect("JSON");
    assert_eq!(printed["error"]["exit"], 4);
    assert!(printed["error"]["fix"].as_str().is_some_and(|fix| fix.contains("topic create nope")));

    let ran = host.run(&["--json", "topic", "create"]);
    let printed: Value = serde_json::from_str(&ran.stderr).expect("JSON");
    assert_eq!((ran.code, &printed["error"]["exit"]), (Some(2), &json!(2)));

    let address = CLOSED_ADDRESS;
    let begun = Instant::now();
    let ran = feed(command(&["topic", "list", "--broker", address, "--timeout", "5m"]), b"");
    assert_eq!(ran.code, Some(3));
    assert!(ran.stderr.contains(&format!("cannot reach a broker at {address}")), "{}", ran.stderr);
    assert!(ran.stderr.contains("CORELOG_BROKER"), "{}", ran.stderr);
    assert!(begun.elapsed() < PATIENCE, "the command has waited for its timeout");
}

#[test]
fn silent_server_fails_at_the_timeout() {
    let silent = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = silent.local_addr().expect("bound").to_string();
    let ran = feed(command(&["topic", "list", "--broker", &address, "--timeout", "300ms"]), b"");
    assert_eq!(ran.code, Some(3), "{}", ran.stderr);
}

#[test]
fn trim_deletes_the_oldest_records_and_sizes_are_shown() {
    let Some(host) = Host::start() else { return };
    assert!(host.ok(&["topic", "create", "t"], "").ends_with("records kept 30 days\n"));
    host.ok(&["produce", "t"], &format!("a\nb\n{}\n", "c".repeat(5_000)));
    let size = host.json(&["topic", "list", "--json"], "")[0]["disk_bytes"].as_u64();
    assert!(size > Some(5_000) && size < Some(6_000), "{size:?}");
    let disk = &host.json(&["status", "--json"], "")["space"]["directories"][0];
    assert!(
        disk["live_bytes"].as_u64() >= size && disk["seconds_until_full"].as_u64() > Some(0),
        "{disk}"
    );
    assert_eq!(host.run(&["topic", "trim", "t", "--before", "2"]).code, Some(2), "not confirmed");
    assert_eq!(host.run(&["topic", "trim", "t", "--before", "4", "--yes"]).code, Some(8));
    assert_eq!(
        host.json(&["topic", "trim", "t", "--before", "2", "--yes", "--json"], "")[0]["log_start"],
        2
    );
    assert!(host.ok(&["consume", "t"], "").starts_with("ccc"));
}

#[test]
fn compacted_topic_needs_keys_and_is_consumed_to_its_end() {
    let Some(host) = Host::start() else { return };
    let create = ["topic", "create", "t", "--policy", "compact", "--compaction-lag-max", "1s"];
    assert_eq!(host.run(&[&create[..], &["--retention", "1d"]].concat()).code, Some(1));
    let printed = host.ok(&create, "");
    assert!(
        printed.ends_with("forever, compacted by key after 0s to 1s, tombstones kept 30 days\n"),
        "{printed}"
    );
    let refused = host.feed(&["produce", "t"], b"value\n");
    assert!(
        refused.code == Some(6) && refused.stderr.contains("every record needs a key"),
        "{}",
        refused.stderr
    );
    assert_eq!(host.json(&["cleaner", "pause", "--json"], "")[0]["cleaner"], "paused");
    assert!(host.ok(&["status"], "").contains("the cleaner is paused"));
    for lines in ["a:1\nb:1\n", "a:2\n", "a:3\n"] {
        host.ok(&["produce", "t", "--key-separator", ":"], lines);
    }
    assert!(!host.ok(&["cleaner", "resume"], "").contains("paused"));
    let begun = Instant::now();
    while host.ok(&["consume", "t", "--with", "offset,key"], "") != "1\tb\t1\n3\ta\t3\n" {
        assert!(begun.elapsed() < PATIENCE, "not compacted");
        std::thread::sleep(Duration::from_millis(200));
    }
    assert_eq!(host.ok(&["consume", "t", "--from", "2", "--until", "3"], ""), "");
    assert_eq!(host.json(&["cleaner", "--json"], "")[0]["records_compacted"], 2);
}

#[test]
fn shorter_retention_frees_disk_space_of_a_running_broker() {
    let Some(host) = Host::start() else { return };
    host.ok(&["topic", "create", "t"], "");
    let value = "v".repeat(10_000);
    let many = format!("{value}\n").repeat(1_000);
    host.ok(&["produce", "t"], &many);
    let start =
        || host.json(&["topic", "describe", "t", "--json"], "")["places"][0]["log_start"].clone();
    assert_eq!(start(), 0);
    host.ok(&["topic", "alter", "t", "--retention-bytes", "1MiB", "--yes"], "");
    let begun = Instant::now();
    // Wait until retention has finished, since a reader could otherwise lose its position.
    let (mut before, mut since) = (start(), Instant::now());
    while before == 0 || since.elapsed() < Duration::from_secs(2) {
        assert!(begun.elapsed() < PATIENCE, "10 MB remain with a retention of 1 MiB");
        std::thread::sleep(Duration::from_millis(100));
        let now = start();
        if now != before {
            (before, since) = (now, Instant::now());
        }
    }
    let left = host.ok(&["consume", "t"], "").lines().count();
    assert!((104..1_000).contains(&left), "at least 1 MiB must remain: {left} records");
}

#[test]
fn status_is_printed_as_text_and_json() {
    let Some(host) = Host::start() else { return };
    host.ok(&["topic", "create", "t", "--partitions", "4"], "");
    host.ok(&["produce", "t"], "a\nb\nc\n");
    let printed = host.json(&["status", "--json"], "");
    let counters = &printed["shards"][0]["counters"];
    assert_eq!(counters["partitions"], 4);
    assert_eq!(counters["records_in"], 3);
    assert_eq!(counters["requests_forwarded"], 0);
    assert!(counters["commit_flush_p99_us"].as_u64() > Some(0), "{counters}");
    assert!(counters["memory_used_bytes"].as_u64() < counters["memory_budget_bytes"].as_u64());
    let text = host.ok(&["status"], "");
    assert!(text.starts_with(&format!("broker {}, up ", host.address)), "{text}");
    assert!(text.contains("partitions 4, records in 3, requests forwarded 0"), "{text}");
    let some = host.ok(&["status", "--counters", "log_commits"], "");
    assert!(some.lines().any(|row| row.starts_with("log_commits ")), "{some}");
    assert!(!some.contains("records_in"));
    assert_eq!(host.run(&["status", "--counters", "nothing"]).code, Some(4));
}

#[test]
fn unreachable_addresses_are_skipped() {
    let Some(host) = Host::start() else { return };
    let silent = CLOSED_ADDRESS;
    let both = format!("{silent}, {}", host.address);
    host.ok(&["--broker", &both, "topic", "create", "t"], "");
    host.ok(&["--broker", &both, "produce", "t"], "a\n");
    let printed = host.ok(&["--broker", &both, "topic", "describe", "t"], "");
    let columns: Vec<&str> =
        printed.lines().nth(1).unwrap_or_default().split_whitespace().collect();
    assert_eq!(
        columns,
        ["PARTITION", "SHARD", "LANE", "START", "END", "RECORDS"],
        "a single broker has no leader column"
    );
    let nobody = host.run(&["--broker", &format!("{silent},{silent}"), "topic", "list"]);
    assert_eq!(nobody.code, Some(3), "{}", nobody.stderr);
    let wrong = host.run(&["--broker", "nonsense,also", "topic", "list"]);
    assert_eq!(wrong.code, Some(2), "{}", wrong.stderr);
}

#[test]
fn completion_scripts_work_and_help_lists_the_exit_codes() {
    for shell in ["bash", "zsh", "fish"] {
        let ran = feed(command(&["completion", shell]), b"");
        assert_eq!(ran.code, Some(0));
        assert!(ran.stdout.contains("corelog") && ran.stdout.contains("consume"), "{shell}");
    }
    let help = feed(command(&["--help"]), b"").stdout;
    assert!(help.contains("Exit codes:"), "{help}");
    let page = include_str!("../../../../../broker/docs/reference/errors.md");
    let codes = help.lines().skip_while(|line| !line.starts_with("Exit codes:")).skip(1);
    let mut seen = 0;
    for (code, line) in codes.take_while(|line| !line.is_empty()).enumerate() {
        let meaning = line.trim().split_once("  ").expect("a code and its meaning").1;
        assert!(page.contains(&format!("| {code} | {meaning} |")), "the reference lacks: {line}");
        seen += 1;
    }
    assert_eq!(seen, 12);
}

#[test]
fn killed_member_is_replaced_long_before_its_session_ends_or_removed_by_the_operator() {
    let Some(host) = Host::start() else { return };
    let words = |line: &'static str| line.split(' ').collect::<Vec<_>>();
    let ok = |line| host.ok(&words(line), "");
    let read_and_die = |line| {
        host.ok(&["produce", "t"], "a\n");
        let mut member =
            host.command(&words(line)).stdout(std::process::Stdio::piped()).spawn().unwrap();
        assert_eq!(lines(&mut member, 1), ["a"]);
        member.kill().unwrap();
        member.wait().unwrap();
    };
    ok("topic create t");
    read_and_die("consume t --group g -f --session-timeout 30m");
    read_and_die("consume t --group g -f --session-timeout 30m --instance host-1");
    assert_eq!(host.run(&words("group delete g")).code, Some(1));
    ok("group remove-member g host-1");
    assert_eq!(host.run(&words("group remove-member g host-1")).code, Some(4));
    ok("group delete g --yes");
}

#[test]
fn group_from_the_end_prints_the_records_of_an_added_partition() {
    let Some(host) = Host::start() else { return };
    let ok = |line: &str, input| host.ok(&line.split(' ').collect::<Vec<_>>(), input);
    ok("topic create t", "");
    ok("produce t", "old\n");
    assert_eq!(ok("consume t --group g --from end", ""), "");
    ok("topic alter t --partitions 2", "");
    ok("produce t --partition 1", "new\n");
    assert_eq!(ok("consume t --group g --from end", ""), "new\n");
}

#[test]
fn group_continues_where_it_stopped_and_can_be_reset() {
    let Some(host) = Host::start() else { return };
    let words = |line: &'static str| line.split(' ').collect::<Vec<_>>();
    let (ok, json) = (|line| host.ok(&words(line), ""), |line| host.json(&words(line), ""));
    ok("topic create t");
    host.ok(&["produce", "t"], "a\nb\nc\n");
    assert_eq!(ok("consume t --group g --count 1"), "a\n");
    assert_eq!(json("group lag g --json")[0]["lag"], 2);
    assert_eq!(json("status --json")["groups"]["first"][0]["lag"], 2);
    assert_eq!([(); 2].map(|()| ok("consume t --group g")), ["b\nc\n", ""]);
    assert_eq!(json("group reset g t --to beginning --dry-run --json")["offsets"][0]["to"], 0);
    ok("group reset g t --shift -1 --yes");
    let mut follower = host
        .command(&words("consume t --group g -f"))
        .stdout(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    assert_eq!(lines(&mut follower, 1), ["c"]);
    assert_eq!(json("group describe g --json")["members"][0]["assigned"], 1);
    assert_eq!(host.run(&words("group delete g")).code, Some(1));
    Command::new("sh").args(["-c", &format!("kill {}", follower.id())]).status().unwrap();
    assert!(follower.wait().unwrap().success());
    let list = ok("group list");
    assert!(
        list.starts_with(
            "GROUP  STATE  MEMBERS  KIND         ACCOUNT\ng      empty        0  incremental  "
        ),
        "{list}"
    );
    let warning = |line| host.run(&words(line)).stderr;
    assert!(warning("group reset g t --to 9999 --yes").contains("has no offset 9999: using 3"));
    ok("group reset g t --to beginning --yes");
    ok("topic trim t --before 2 --yes");
    assert!(warning("consume t --group g").contains("offsets 0 to 1 were deleted"));
    assert_eq!(json("group lag g --json")[0]["lost"], 2);
    ok("group delete g --yes");
    assert_eq!(host.run(&words("group lag g")).code, Some(4));
}

#[test]
fn prune_deletes_only_the_chosen_groups_or_offsets() {
    let Some(host) = Host::start() else { return };
    let ok = |line: &str| host.ok(&line.split(' ').collect::<Vec<_>>(), "");
    for topic in ["t", "old"] {
        ok(&format!("topic create {topic}"));
        for group in ["pod-1", "pod-2", "billing"] {
            ok(&format!("group reset {group} {topic} --to end"));
        }
    }

    assert_ne!(host.run(&["group", "prune", "--prefix", "pod-"]).code, Some(0));
    assert_ne!(host.run(&["group", "prune", "--prefix", "", "--yes"]).code, Some(0));
    assert_eq!(ok("group prune --idle 1d --yes"), "deleted 0 groups\n");
    assert_eq!(ok("group prune --account User:other --yes"), "deleted 0 groups\n");

    let list = host.json(&["group", "list", "--json"], "");
    let account = list[0]["account"].as_str().unwrap();
    assert_eq!(
        ok(&format!("group prune --prefix pod- --account {account} --yes")),
        "deleted 2 groups\n"
    );
    ok("group prune --group billing --topic old --yes");
    let lag = host.json(&["group", "lag", "billing", "--json"], "");
    assert_eq!((lag[0]["topic"].as_str(), lag.get(1)), (Some("t"), None));
}

#[test]
fn line_without_a_key_fails_alone_and_is_named() {
    let Some(host) = Host::start() else { return };
    let words = |line: &'static str| line.split(' ').collect::<Vec<_>>();
    host.ok(&words("topic create t --policy compact"), "");
    let refused =
        host.feed(&words("produce t --key-separator : --null-value -"), b"a:1\n-:2\nc:3\n");
    assert!(
        refused.stderr.contains("1 of ") && refused.stderr.contains("the first is line 2:"),
        "{}",
        refused.stderr
    );
    // Line 3 is not sent if the rejection arrives before the line is read.
    let stored = if refused.stderr.contains("after line 3") { "1\n3\n" } else { "1\n" };
    assert_eq!(host.ok(&words("consume t"), ""), stored);
}

#[test]
fn partitions_that_would_move_keys_are_added_only_with_force() {
    let Some(host) = Host::start() else { return };
    host.ok(&["topic", "create", "users", "--policy", "compact", "--partitions", "2"], "");
    host.ok(&["queue", "create", "jobs", "--order-by-key"], "");
    for (topic, reason) in [("users", "compacted"), ("jobs", "order by key")] {
        let ran = host.run(&["topic", "alter", topic, "--partitions", "3"]);
        assert_eq!(ran.code, Some(1), "{}", ran.stderr);
        assert!(ran.stderr.contains(reason) && ran.stderr.contains("--force"), "{}", ran.stderr);
        host.ok(&["topic", "alter", topic, "--partitions", "3", "--force"], "");
    }
}
