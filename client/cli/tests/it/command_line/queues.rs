//! The commands for work queues.

use std::time::Instant;

use serde_json::{Value, json};

use super::Host;
use crate::support::{PATIENCE, Ran};

#[test]
fn queue_commands_lease_answer_peek_and_redrive() {
    let Some(host) = Host::start() else { return };
    let run = |line: &str| host.run(&line.split(' ').collect::<Vec<_>>());
    let ok = |line: &str| host.ok(&line.split(' ').collect::<Vec<_>>(), "");
    let json = |line: &str| serde_json::from_str::<Value>(&ok(&format!("{line} --json"))).unwrap();
    ok("queue create t --lease 1h");
    assert_eq!(run("queue create t --lease 2h").code, Some(1));
    assert_eq!(json("queue alter t --order-by-key")["lease_ms"], 3_600_000);
    host.ok(&["queue", "send", "t", "--delay", "1h"], "later\n");
    host.ok(&["queue", "send", "t"], "a\nb\nc\n");
    let printed = ok("queue receive t --count 3 --wait 1m");
    let (receipts, values): (Vec<_>, Vec<_>) =
        printed.lines().filter_map(|it| it.split_once('\t')).unzip();
    assert_eq!(values, ["a", "b", "c"]);
    assert_eq!(ok(&format!("queue ack t --renew {}", receipts.join(" "))), "renewed: 3\n");
    assert_eq!(
        [(); 2].map(|()| run(&format!("queue ack t {}", receipts[0])).code),
        [Some(0), Some(1)]
    );
    ok(&format!("queue ack t {} --reject broken", receipts[1]));
    ok(&format!("queue ack t {} --release=1ms", receipts[2]));
    let again = json("queue receive t --wait 1m");
    assert_eq!(json!([again["value"], again["deliveries"]]), json!(["c", 2]));
    let begin = Instant::now();
    while json("queue describe t")["partitions"][0]["rejected"] != 1 {
        assert!(begin.elapsed() < PATIENCE, "no dead letter");
    }
    assert!(ok("consume t.dead --with headers").contains("corelog-reason=broken"));
    let peeked = json("queue peek t");
    assert_eq!(
        json!([0, 1].map(|at| [&peeked[at]["value"], &peeked[at]["state"]])),
        json!([["later", "delayed"], ["c", "leased"]])
    );
    assert_eq!(json("queue redrive t")["redriven"], 1);
    assert_eq!(ok("queue receive t --accept --wait 1m"), "b\n");
    assert_eq!(ok("queue list t"), "QUEUE\ndefault\n");
    ok("queue delete t --yes");
    assert_eq!(run("queue describe t").code, Some(4));
}

#[test]
fn redrive_sends_only_the_chosen_dead_letters_and_keeps_the_others_for_later() {
    let Some(host) = Host::start() else { return };
    let ok = |line: &str| host.ok(&line.split(' ').collect::<Vec<_>>(), "");
    ok("queue create t");
    host.ok(&["queue", "send", "t"], "a\nb\nc\nd\n");
    let printed = ok("queue receive t --count 4 --wait 1m");
    for (line, reason) in printed.lines().zip(["invalid", "timeout", "invalid", "invalid"]) {
        ok(&format!("queue ack t {} --reject {reason}", line.split_once('\t').unwrap().0));
    }
    let begin = Instant::now();
    while !ok("queue describe t --json").contains("\"rejected\":4") {
        assert!(begin.elapsed() < PATIENCE, "no dead letters");
    }
    let redriven = |conditions: &str| {
        let output: Value =
            serde_json::from_str(&ok(&format!("queue redrive t --json {conditions}"))).unwrap();
        match output["redriven"].as_u64().unwrap() {
            0 => String::new(),
            count => ok(&format!("queue receive t --accept --wait 1m --count {count}")),
        }
    };
    for unmet in [["--until", "-1h"], ["--since", "2100-01-01T00:00:00Z"]] {
        assert_eq!(host.run(&["queue", "redrive", "t", unmet[0], unmet[1]]).code, Some(4));
    }
    assert_eq!(redriven("--reason time"), "b\n");
    assert_eq!(host.run(&["queue", "redrive", "t", "0:1"]).code, Some(4));
    assert_eq!(redriven("0:2"), "c\n");

    // The queue that tracks the redrives is not listed, and cannot be purged.
    assert!(!ok("queue list t.dead").contains("redrive"));
    let helper = format!("redrive-{:08x}", corelog_protocol::checksum::crc32c(b"t/default"));
    let purge = host.run(&["queue", "purge", "t.dead", "--queue", &helper, "--yes"]);
    assert!(
        purge.code != Some(0) && purge.stderr.contains("trim the dead-letter topic"),
        "{}",
        purge.stderr
    );
    assert_eq!(redriven("--since -1h"), "a\nd\n");
}

impl Host {
    fn line(&self, line: &str) -> Ran {
        self.run(&line.split(' ').collect::<Vec<_>>())
    }

    fn succeeds(&self, line: &str) -> String {
        let ran = self.line(line);
        assert_eq!(ran.code, Some(0), "{line}: {}", ran.stderr);
        ran.stdout
    }

    /// Sends a job with these options to a queue, rejects it, and waits for its dead letter.
    fn reject_job(&self, topic: &str, options: &[&str]) {
        self.ok(&[&["queue", "send", topic], options].concat(), "secret\n");
        let rejected = || {
            let described = self.succeeds(&format!("queue describe {topic} --json"));
            described
                .split("\"rejected\":")
                .skip(1)
                .map(|rest| rest[..1].to_owned())
                .collect::<String>()
        };
        let before = rejected();
        let job = self.succeeds(&format!("queue receive {topic} --wait 1m"));
        self.succeeds(&format!(
            "queue ack {topic} {} --reject broken",
            job.split_once('\t').unwrap().0
        ));
        let begin = Instant::now();
        while rejected() == before {
            assert!(begin.elapsed() < PATIENCE, "no dead letter");
        }
    }
}

#[test]
fn job_with_many_headers_and_long_names_is_redriven_whole() {
    let Some(host) = Host::start() else { return };
    host.succeeds("queue create t");
    let headers =
        Vec::from_iter((0..300).map(|length| format!("--header=h{}=precious", "x".repeat(length))));
    host.reject_job("t", &Vec::from_iter(headers.iter().map(String::as_str)));
    host.succeeds("queue redrive t");
    assert_eq!(host.succeeds("queue receive t --wait 1m --json").matches("precious").count(), 300);
}

#[test]
fn dead_letters_follow_their_topic_and_not_its_name() {
    let Some(host) = Host::start() else { return };
    host.succeeds("queue create t");
    host.reject_job("t", &[]);
    host.succeeds("topic delete t --yes");
    host.succeeds("queue create t");

    let refused = host.line("queue redrive t");
    assert!(
        refused.code == Some(1) && refused.stderr.contains("--earlier-topics"),
        "{}",
        refused.stderr
    );
    assert_eq!(host.succeeds("consume t"), "");
    host.succeeds("queue redrive t --earlier-topics");
    assert_eq!(host.succeeds("consume t"), "secret\n");

    host.succeeds("topic undelete t --as old --yes");
    assert_eq!(host.succeeds("queue redrive old"), "dead letters sent back: 0\n");
}

#[test]
fn topic_that_is_undeleted_under_another_name_gets_each_of_its_dead_letters_once() {
    let Some(host) = Host::start() else { return };
    host.succeeds("queue create t");
    host.reject_job("t", &[]);
    assert_eq!(host.succeeds("queue redrive t"), "dead letters sent back: 1\n");
    host.reject_job("t", &[]);
    host.succeeds("topic delete t --yes");
    host.succeeds("queue create t");
    host.reject_job("t", &[]);

    host.succeeds("topic undelete t --as old --yes");
    assert_eq!(host.succeeds("queue redrive old"), "dead letters sent back: 1\n");
    assert_eq!(host.succeeds("queue redrive old"), "dead letters sent back: 0\n");
    assert_eq!(host.succeeds("queue redrive t"), "dead letters sent back: 1\n");
}

#[test]
fn erasure_is_refused_while_dead_letters_copy_its_records() {
    let Some(host) = Host::start() else { return };
    let queues = [("a", "a.dead"), ("b", "b.dead"), ("c", "shared"), ("kept", "kept.dead")];
    for (topic, letters) in queues {
        host.succeeds(&format!("queue create {topic} --dead-letter-topic {letters}"));
        host.reject_job(topic, &[]);
    }

    let is_refused_for = |line: &str, letters: &str| {
        let refused = host.line(line);
        let advice = format!("topic delete {letters} --erase");
        assert!(refused.code == Some(1) && refused.stderr.contains(&advice), "{}", refused.stderr);
    };
    is_refused_for("topic delete a --erase --yes", "a.dead");
    host.succeeds("topic delete a.dead --yes");
    is_refused_for("topic delete a --erase --yes", "a.dead");
    host.succeeds("topic delete a.dead --erase --yes");
    host.succeeds("topic delete a --erase --yes");

    host.succeeds("topic delete b --yes");
    is_refused_for("cluster erase --yes", "b.dead");
    host.succeeds("topic delete b.dead --yes");
    host.succeeds("cluster erase --yes");

    is_refused_for("topic delete c --erase --yes", "shared");
    host.succeeds("topic delete shared --yes");
    is_refused_for("topic delete c --erase --yes", "shared");

    host.succeeds("queue create d");
    host.succeeds("topic create failed --beside d");
    host.succeeds("queue alter d --dead-letter-topic failed");
    host.reject_job("d", &[]);
    host.succeeds("topic delete d --yes");
    is_refused_for("topic delete d --erase --yes", "failed");
    host.succeeds("topic describe c");
    assert_eq!(host.succeeds("consume kept.dead"), "secret\n");
}

#[test]
fn queue_work_answers_by_exit_code_and_lets_its_job_finish_after_sigterm() {
    let Some(host) = Host::start() else { return };
    let words = |line: &'static str| line.split(' ').collect::<Vec<_>>();
    host.ok(&words("queue create t --backoff 1ms --order-by-key"), "");
    host.ok(&words("queue send t --key-separator :"), "k:0\nk:65\nk:1\nk:slow\nk:0\n");
    let missing = host.run(&words("queue work t -- /no/such/program"));
    assert!(missing.code == Some(2) && missing.stderr.contains("/no/such"), "{}", missing.stderr);

    let script = r#"job=$(cat); echo $CORELOG_JOB_KEY $job $CORELOG_JOB_DELIVERY
        case $job-$CORELOG_JOB_DELIVERY in slow-1) kill $PPID; sleep 0.5;; *-1) exit $job;; esac"#;
    let ran = host.run(&[&words("queue work t --concurrency 3 -- sh -c")[..], &[script]].concat());
    assert_eq!((ran.code, &*ran.stdout), (Some(0), "k 0 1\nk 65 1\nk 1 1\nk 1 2\nk slow 1\n"));
    assert!(ran.stderr.contains("job 0:2, delivery 1, has failed"), "{}", ran.stderr);
    let status = &host.json(&words("queue describe t --json"), "")["partitions"][0];
    assert_eq!(
        json!([status["accepted"], status["rejected"], status["waiting"]]),
        json!([3, 1, 1])
    );
}

#[test]
fn queue_work_kills_a_program_that_hangs() {
    let Some(host) = Host::start() else { return };
    let words = |line: &'static str| line.split(' ').collect::<Vec<_>>();
    host.ok(&words("queue create t --deliveries-max 1"), "");
    host.ok(&words("queue send t"), "hang\nnext\n");
    let script = "[ $(cat) = next ] && kill $PPID || sleep 3600";
    let ran =
        host.run(&[&words("queue work t --processing-max 1s -- sh -c")[..], &[script]].concat());
    assert!(ran.code == Some(0) && ran.stderr.contains("--processing-max"), "{}", ran.stderr);
    let letter = host.run(&words("queue receive t.dead --wait 1m --json")).stdout;
    assert!(letter.contains("delivery limit reached: sh was killed after"), "{letter}");
}

#[test]
fn queue_work_kills_the_program_of_a_canceled_job() {
    let Some(host) = Host::start() else { return };
    let words = |line: &'static str| line.split(' ').collect::<Vec<_>>();
    host.ok(&words("queue create t"), "");
    host.ok(&words("queue send t"), "long\nnext\n");
    // The first program cancels its own job.
    let script = "[ $(cat) = next ] && kill $PPID && exit; /proc/$PPID/exe queue cancel t 0:0 --yes && sleep 3600";
    let ran = host.run(&[&words("queue work t -- sh -c")[..], &[script]].concat());
    assert!(ran.code == Some(0) && ran.stderr.contains("was canceled"), "{}", ran.stderr);
}

/// `run` reads the worker's output to EOF, so it returns only when no descendant holds that pipe open.
#[test]
fn no_descendant_of_a_job_outlives_its_worker_its_lease_or_its_failure() {
    let Some(host) = Host::start() else { return };
    let cancel = "kill $PPID; /proc/$PPID/exe queue cancel canceled 0:0 --yes >/dev/null";
    for (topic, end) in
        [("killed", "kill -KILL $PPID"), ("canceled", cancel), ("failed", "kill $PPID; exit 1")]
    {
        host.ok(&["queue", "create", topic, "--backoff", "1m"], "");
        host.ok(&["queue", "send", topic], "job\n");
        // One descendant drops its environment, and the other leaves the process group. Both are orphaned.
        let script = format!(
            "cat; for escape in 'env -i' setsid; do $escape sh -c '(sleep 100; echo survived) &'; done; {end}; sleep 100"
        );

        let ran = host.run(&["queue", "work", topic, "--", "sh", "-c", &script]);
        assert_eq!(ran.stdout, "job", "{topic}: {}", ran.stderr);
        assert!(!ran.stderr.contains("not found"), "{}", ran.stderr);
    }
}

#[test]
fn only_queue_of_a_topic_may_not_skip_and_so_delete_its_jobs() {
    let Some(host) = Host::start() else { return };
    let words = |line: &'static str| line.split(' ').collect::<Vec<_>>();
    host.ok(&words("topic create t --policy queue"), "");
    host.ok(&words("queue send t"), "job\n");
    assert!(host.run(&words("queue create t --from-end")).stderr.contains("would delete the jobs"));
    host.ok(&words("queue create t"), "");
    host.ok(&words("queue create t --queue late --from-end"), "");
    assert_eq!(host.ok(&words("queue receive t --accept --wait 1m"), ""), "job\n");
}

#[test]
fn operator_releases_cancels_and_purges_jobs() {
    let Some(host) = Host::start() else { return };
    let words = |line: &'static str| line.split(' ').collect::<Vec<_>>();
    let ok = |line| host.ok(&words(line), "");
    ok("topic create t");
    ok("queue create t --lease 1h");
    host.ok(&words("queue send t"), "a\nb\nc\nd\n");
    ok("queue receive t --count 2 --wait 1m");
    assert_eq!(ok("queue cancel t 0:0 --yes"), "canceled: 1\n");
    assert_eq!(host.run(&words("queue release t 0:2")).code, Some(4));
    assert_eq!(ok("queue release t --all"), "released: 1\n");
    assert_eq!(ok("queue receive t --accept --wait 1m"), "b\n");
    assert_eq!(ok("queue purge t --yes"), "canceled: 2\n");
    ok("queue delete t --yes");
    ok("queue create t --replay");
    assert_eq!(ok("queue receive t --accept --wait 1m"), "a\n");
}

#[test]
fn redrive_sends_back_a_job_that_fits_only_when_compressed() {
    let Some(host) = Host::start() else { return };
    let ok = |line: &str| host.ok(&line.split(' ').collect::<Vec<_>>(), "");
    let job = format!("{}\n", "a".repeat(2_000_000));
    ok("queue create t");
    host.ok(&["queue", "send", "t", "--compression", "lz4"], &job);
    let printed = ok("queue receive t --wait 1m");
    ok(&format!("queue ack t {} --reject broken", printed.split_once('\t').unwrap().0));
    let begin = Instant::now();
    while ok("queue redrive t") != "dead letters sent back: 1\n" {
        assert!(begin.elapsed() < PATIENCE, "no dead letter");
    }
    assert!(ok("queue receive t --accept --wait 1m") == job, "the job has changed");
}

#[test]
fn refused_queue_leaves_no_topic_behind_or_says_so() {
    let Some(host) = Host::start() else { return };
    assert_eq!(host.run(&["queue", "create", "q9", "--dead-letter-topic", "q9"]).code, Some(2));
    assert!(host.ok(&["topic", "list"], "").starts_with("no topics yet"));
    // Only the broker knows that this topic is unsuitable.
    host.ok(&["topic", "create", "table", "--policy", "compact"], "");
    let ran = host.run(&["queue", "create", "q9", "--dead-letter-topic", "table"]);
    assert!(ran.stderr.contains("topic q9 was created and stays"), "{}", ran.stderr);
}

#[test]
fn queue_of_a_user_is_listed_even_if_its_name_looks_like_that_of_a_redrive() {
    let Some(host) = Host::start() else { return };
    host.succeeds("queue create t --queue redrive-20270109");
    assert!(host.succeeds("queue list t").contains("redrive-20270109"));
}
