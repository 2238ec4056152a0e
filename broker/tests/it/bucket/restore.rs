//! `corelogd restore`, and `corelogd recover` in a cluster with a bucket.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use corelog::bucket::{BucketIntegrity, BucketOperate, BucketState};
use corelog::group::{GroupConfig, ResetTo};
use corelog::queue::QueueConfig;
use corelog::transaction::TransactionalConfig;
use corelog::{Client, Login, Offset, Position, Record, TopicSettings};
use corelog_broker::config::Config;
use corelog_broker::{Broker, LocalCluster, StartError};
use corelog_kafka::KafkaError;
use corelog_kafka::message::EndTxnRequest;

use super::{attach, await_status, checkpoint, connect, files_below, url_in, values};
use crate::kafka_nodes::ask;
use crate::recover::copy;
use crate::support::{PATIENCE, eventually, real_directory, send_numbered, small_config};

/// Minimum size of a partition's offset jump in a restore.
const GAP: u64 = 1_000_000_000;

/// Runs `corelogd restore` in `root`, with the bucket there. Returns its output: the report, or the error.
pub fn restore(root: &Path, options: &str) -> Result<String, String> {
    corelogd(root, &format!("restore {} {options}", url_in(root)))
}

fn corelogd(root: &Path, options: &str) -> Result<String, String> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_corelogd"));
    let output = command.current_dir(root).args(options.split(' ')).output().unwrap();

    let text = |bytes| String::from_utf8(bytes).unwrap();
    if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
}

/// Starts a broker on a directory in `root`.
fn start(root: &Path, data: &str) -> (Client, Broker) {
    let broker = Broker::start(small_config(&root.join(data))).unwrap();
    (connect(&broker), broker)
}

/// A broker with the bucket in `root`, and 20 records in the topic `orders`.
fn start_shop(root: &Path) -> (Client, Broker) {
    let (client, broker) = start(root, "live");
    client.admin().create_topic("orders", 2).unwrap();
    send_numbered(&client.producer(), "orders", &mut 0, 20);
    attach(&client, &url_in(root));
    (client, broker)
}

fn committed_offsets(client: &Client, group: &str) -> Vec<Offset> {
    let partitions = eventually(PATIENCE, || client.admin().group_offsets(group));
    partitions.into_iter().filter_map(|partition| Some(partition.committed?.offset)).collect()
}

/// Fills the topics `orders`, `prices` and `jobs`, a group and a queue.
fn fill(client: &Client) {
    let admin = client.admin();
    eventually(PATIENCE, || admin.create_topic_if_missing("orders", 6));
    admin.create_topic_with("prices", TopicSettings::compacted(3)).unwrap();
    admin.create_topic_with("jobs", TopicSettings::queue(1)).unwrap();
    for (topic, count) in [("orders", 60), ("prices", 10), ("jobs", 3)] {
        send_numbered(&client.producer(), topic, &mut 0, count);
    }

    let plan = admin.plan_reset("billing", "orders", ResetTo::Position(Position::End)).unwrap();
    admin.reset_group("billing", &plan).unwrap();

    let mut worker = client.queue(QueueConfig::new("jobs")).unwrap();
    worker.recv_blocking(PATIENCE).unwrap().unwrap().accept().wait().unwrap();
    worker.close().wait().unwrap();
}

#[test]
fn lost_cluster_returns_with_records_users_offsets_jobs_and_whole_transactions() {
    let Some(root) = real_directory() else { return };
    let (root, old) = (root.path(), root.path().join("old"));
    let mut cluster = LocalCluster::start_secure(&old, 3, &small_config(&old)).unwrap();
    let mut profile = cluster.admin_profile().unwrap();
    let client = Client::builder().profile(&profile).connect().unwrap();
    fill(&client);
    client.admin().create_user("shop", "secret", &[]).unwrap();
    attach(&client, &url_in(root));

    let mut producer = client.transactional(TransactionalConfig::new("shop")).unwrap();
    let mut transact = |value: &str, is_committed| {
        let mut transaction = producer.begin();
        for (topic, partition) in [("orders", 0), ("orders", 1), ("orders", 2), ("prices", 0)] {
            transaction
                .send(&Record::to(topic).partition(partition).key(value).value(value))
                .unwrap();
        }
        transaction.flush_blocking().unwrap();
        checkpoint(&client);
        if is_committed {
            transaction.commit_blocking().unwrap()
        } else {
            std::mem::forget(transaction)
        }
    };
    transact("committed", true);
    transact("open", false);
    let (orders, prices) = (values(&client, "orders"), values(&client, "prices"));
    assert_eq!((orders.len(), prices.len()), (63, 11));
    let offsets = committed_offsets(&client, "billing");
    send_numbered(&client.producer(), "jobs", &mut 3, 1);

    (0..3).for_each(|at| cluster.kill(at));
    ["1", "2", "3"].iter().for_each(|number| fs::remove_dir_all(old.join(number)).unwrap());
    let report = restore(root, "--data a --data b --take-over").unwrap();
    assert!(
        report.contains("  jobs: 3\n") && report.contains("Open transactions that abort: 1."),
        "{report}"
    );

    // A copy of the later records must begin with the open transaction, which the old cluster may have committed.
    let ends = fs::read_to_string(root.join("a/restore.report")).unwrap();
    let ends_of = |start: &str| -> Vec<u64> {
        let rows = ends.lines().filter_map(|line| line.strip_prefix(start));
        rows.map(|row| row.split(' ').next().unwrap().parse().unwrap()).collect()
    };
    let (open, closed) = (ends_of("orders 0 "), ends_of("orders 3 "));
    assert_eq!((open[0] - open[1], closed[0] - closed[1]), (1, 0), "{ends}");

    let mut config = Config { data: vec![root.join("a"), root.join("b")], ..small_config(root) };
    assert!(matches!(Broker::start(config.clone()), Err(StartError::KeyMissing { .. })));
    config.security.key = old.join("cluster.key");
    let broker = Broker::start(config).unwrap();
    profile.addresses = vec![broker.address().to_string()];
    let client = Client::builder().profile(&profile).connect().unwrap();

    eventually(PATIENCE, || match client.admin().list_transactions(true) {
        Ok(unfinished) if unfinished.is_empty() => Ok(()),
        other => Err(other),
    });
    assert_eq!((values(&client, "orders"), values(&client, "prices")), (orders, prices));
    // The group had read three partitions to the end, and continues after their offset jumps.
    let restored = committed_offsets(&client, "billing");
    assert_eq!(restored[..3], offsets[..3]);
    assert!(restored[3..].iter().zip(&offsets[3..]).all(|(new, old)| *new >= old.advance(GAP)));

    let mut worker = client.queue(QueueConfig::new("jobs")).unwrap();
    let jobs = [(); 2].map(|()| worker.recv_blocking(PATIENCE).unwrap().unwrap());
    assert_eq!(BTreeSet::from(jobs.map(|job| job.receipt().offset.0)), [1, 2].into());
    send_numbered(&client.producer(), "jobs", &mut 4, 1);
    let mut offsets = std::iter::from_fn(|| worker.recv_blocking(PATIENCE).unwrap())
        .map(|job| job.receipt().offset.0);
    assert!(
        offsets.find(|offset| *offset > 2).unwrap() >= GAP,
        "the offset of the lost job is not reused"
    );

    let user = profile.login(Some(Login::password("shop", "secret")));
    Client::builder().profile(&user).connect().unwrap().admin().login().unwrap();
    assert_eq!(checkpoint(&client).generation, 2);
    await_status(&client, |status| status.integrity == BucketIntegrity::Intact);
}

#[test]
fn clients_that_outlive_a_restore_commit_no_half_transaction_and_skip_no_record() {
    clients_outlive(|root| _ = restore(root, "--data new --take-over").unwrap());
}

#[test]
fn clients_that_outlive_a_recovery_commit_no_half_transaction_and_skip_no_record() {
    clients_outlive(|root| {
        fs::rename(root.join("survivor"), root.join("new")).unwrap();
        let report = corelogd(root, "recover new --yes").unwrap();
        assert!(
            report.contains("have everything that is in the bucket's restore point"),
            "{report}"
        );
        assert!(report.contains("Open transactions that abort: 1."), "{report}");
    });
}

#[test]
fn loss_is_refused_while_the_bucket_may_have_more_than_the_disks() {
    let Some(root) = real_directory() else { return };
    let root = root.path();
    let (client, broker) = start_shop(root);
    checkpoint(&client);
    copy(&root.join("live"), &root.join("older"));
    send_numbered(&client.producer(), "orders", &mut 20, 20);
    checkpoint(&client);
    broker.stop();

    let refusal = corelogd(root, "recover older --yes").unwrap_err();
    assert!(
        refusal.contains("is older than the point: orders/")
            && refusal.contains("corelogd restore"),
        "{refusal}"
    );

    let careless = Config { accepts_lost_files: true, ..small_config(&root.join("live")) };
    let Err(refusal) = Broker::start(careless.clone()) else {
        panic!("it has not named the bucket")
    };
    assert!(refusal.to_string().contains("--ignore-bucket"), "{refusal}");
    Broker::start(Config { ignores_bucket: true, ..careless }).unwrap().stop();

    fs::remove_dir_all(root.join("live/lanes/1")).unwrap();
    fs::remove_file(root.join("live/manifests/1.manifest")).unwrap();
    let refusal = corelogd(root, "recover live --yes").unwrap_err();
    assert!(refusal.contains("Lane 1 is not on any survivor"), "{refusal}");

    fs::rename(root.join("bucket"), root.join("unmounted")).unwrap();
    assert!(corelogd(root, "recover older --yes").unwrap_err().contains("may have more"));
    corelogd(root, "recover older --yes --ignore-bucket").unwrap();
    assert_eq!(values(&start(root, "older").0, "orders").len(), 20);
}

/// `rescue` creates the directory `new`, from the bucket or from `survivor`. Both contain half of a transaction.
fn clients_outlive(rescue: fn(&Path)) {
    let Some(root) = real_directory() else { return };
    let root = root.path();
    let (client, broker) = start_shop(root);

    // A commit beyond what is restored, as if the last records had not reached the bucket.
    let admin = client.admin();
    let mut plan = admin.plan_reset("ahead", "orders", ResetTo::Position(Position::End)).unwrap();
    plan.truncate(1);
    plan[0].to = Offset(1_000);
    eventually(PATIENCE, || admin.reset_group("ahead", &plan));

    let mut producer = client.transactional(TransactionalConfig::new("shop")).unwrap();
    let mut transaction = producer.begin();
    transaction
        .send(&Record::to("orders").partition(1).value("first half"))
        .unwrap()
        .flush_blocking()
        .unwrap();
    checkpoint(&client);
    copy(&root.join("live"), &root.join("survivor"));
    transaction
        .send(&Record::to("orders").partition(1).value("second half"))
        .unwrap()
        .flush_blocking()
        .unwrap();
    let survivor = client.admin().describe_transaction("shop").unwrap();
    transaction.commit_blocking().unwrap();
    broker.stop();

    rescue(root);
    let (client, broker) = start(root, "new");
    eventually(PATIENCE, || client.admin().describe_transaction("shop"));
    let end = EndTxnRequest {
        transactional_id: "shop".into(),
        producer_id: survivor.producer.0.cast_signed(),
        producer_epoch: survivor.epoch.cast_signed(),
        committed: true,
    };
    let code = ask(broker.kafka_addresses()[0], &end, 5).unwrap().error_code;
    assert!(
        [KafkaError::PRODUCER_FENCED, KafkaError::INVALID_PRODUCER_ID_MAPPING].contains(&code),
        "{code:?}"
    );

    let end = client.admin().offsets("orders", 0, Position::End).unwrap().committed_end;
    assert_eq!(committed_offsets(&client, "ahead"), [end]);
    assert!(end.0 >= GAP);
    let claim = BucketOperate { takes_over: true, ..BucketOperate::attach(&url_in(root)) };
    client.admin().operate_bucket(claim).unwrap();

    // The transactional id works for the next producer. A restore of the restored cluster has the records of both
    // generations.
    let mut producer = client.transactional(TransactionalConfig::new("shop")).unwrap();
    let mut transaction = producer.begin();
    transaction.send(&Record::to("orders").partition(1).value("again")).unwrap();
    transaction.commit_blocking().unwrap();
    checkpoint(&client);

    restore(root, "--data newer --take-over").unwrap();
    let (client, _broker) = start(root, "newer");
    let others = eventually(PATIENCE, || {
        let (numbered, others): (Vec<_>, Vec<_>) =
            values(&client, "orders").into_iter().partition(|it| it.starts_with("record"));
        if numbered.len() == 20 && !others.is_empty() { Ok(others) } else { Err(numbered) }
    });
    assert_eq!(others, ["again"]);
}

#[test]
fn second_recovery_of_the_same_disks_starts_beyond_the_first_and_counts_leave_the_jumps_out() {
    let Some(root) = real_directory() else { return };
    let root = root.path();
    let (client, broker) = start(root, "first");
    client.admin().create_topic("orders", 1).unwrap();
    send_numbered(&client.producer(), "orders", &mut 0, 20);
    broker.stop();
    copy(&root.join("first"), &root.join("second"));

    let [first, second] = ["first", "second"].map(|data| {
        std::thread::sleep(std::time::Duration::from_secs(1));
        corelogd(root, &format!("recover {data} --yes")).unwrap();
        let (client, _broker) = start(root, data);
        let admin = client.admin();
        let start = eventually(PATIENCE, || admin.offsets("orders", 0, Position::End)).found;
        send_numbered(&client.producer(), "orders", &mut 20, 5);

        let bounds = admin.offsets("orders", 0, Position::Beginning).unwrap();
        assert_eq!((bounds.backlog, bounds.count_before(bounds.committed_end)), (25, 25));
        for (target, lag) in [(ResetTo::Position(Position::End), 0), (ResetTo::Shift(-10), 10)] {
            let plan = eventually(PATIENCE, || admin.plan_reset("billing", "orders", target));
            admin.reset_group("billing", &plan).unwrap();
            assert_eq!(admin.group_lag("billing").unwrap()[0].lag, Some(lag));
        }

        // The group loses its ten unread records, which lie on both sides of the jump.
        admin.delete_records("orders", 0, bounds.committed_end).unwrap();
        let mut member = client.join(GroupConfig::new("billing", ["orders"])).unwrap();
        member.recv_blocking(PATIENCE).unwrap_err();
        member.commit().wait().unwrap();
        assert_eq!(admin.group_lag("billing").unwrap()[0].lost, 10);
        start..bounds.committed_end
    });
    // The first cluster could have written 250,000 records in the second between the two recoveries.
    assert!(first.start.0 + 250_000 <= second.start.0, "{first:?} and {second:?}");
}

#[test]
fn drill_finds_a_deleted_topic_and_leaves_the_bucket_to_its_owner() {
    let Some(root) = real_directory() else { return };
    let root = root.path();
    let (live, broker) = start_shop(root);
    let orders = values(&live, "orders");
    let with_topic = checkpoint(&live);
    live.admin().delete_and_purge_topic("orders").unwrap();
    checkpoint(&live);
    broker.stop();
    let objects = files_below(&root.join("bucket"));

    let id = format!("1-{}", with_topic.point_number);
    assert!(restore(root, "--list").unwrap().contains(&format!("\n{id} ")));
    for (options, refusal) in [
        ("--data side", "--read-only|--take-over"),
        ("--data side --take-over --point 1-999", "no such restore point"),
        ("--data side --take-over --point 2001-01-01T00:00:00Z", "no such restore point"),
        ("--data side --read-only --topic other", "has the topic other"),
        ("--data live --take-over", "is not empty"),
        ("--data bucket/data --take-over", "overlaps"),
    ] {
        let text = restore(root, options).unwrap_err();
        assert!(text.contains(refusal), "{options}: {text}");
    }

    let report = restore(root, "--data side --read-only --topic orders").unwrap();
    assert!(report.contains(&format!("Restored point {id} ")), "{report}");
    let time = report.split(' ').nth(4).unwrap().trim_end_matches('.');
    let by_time = restore(root, &format!("--data by-time --read-only --point {time}")).unwrap();
    assert_eq!(by_time.lines().next(), report.lines().next());

    let (side, broker) = start(root, "side");
    assert_eq!(values(&side, "orders"), orders);
    assert_eq!(side.admin().describe_topic("orders").unwrap().settings.retention_ms, None);
    assert_eq!(side.admin().bucket().unwrap().state, BucketState::ReadOnly);
    send_numbered(&side.producer(), "orders", &mut 0, 1);
    broker.stop();
    assert_eq!(files_below(&root.join("bucket")), objects);

    let (live, _broker) = start(root, "live");
    assert_eq!(checkpoint(&live).generation, 1);
}

#[test]
fn restore_names_missing_records_and_is_repeated_after_its_failure() {
    let Some(root) = real_directory() else { return };
    let root = root.path();
    let (client, broker) = start_shop(root);
    checkpoint(&client);
    broker.stop();

    let objects = files_below(&root.join("bucket"));
    let has_record =
        |path: &&PathBuf| fs::read(path).unwrap().windows(9).any(|bytes| bytes == b"record 20");
    let pack = objects.iter().find(has_record).unwrap();
    let content = fs::read(pack).unwrap();
    fs::remove_file(pack).unwrap();

    let refusal = restore(root, "--data new --take-over").unwrap_err();
    assert!(
        refusal.contains(".pack is missing, with orders/") && refusal.contains("from offset 0"),
        "{refusal}"
    );
    assert_eq!(files_below(&root.join("bucket")).len(), objects.len() - 1, "it has made a claim");
    let Err(refusal) = Broker::start(small_config(&root.join("new"))) else {
        panic!("it has no data")
    };
    assert!(matches!(refusal, StartError::RestoreUnfinished { .. }), "{refusal}");

    let report = restore(root, "--data new --take-over --accept-loss").unwrap();
    assert!(report.contains(".pack is missing"), "{report}");

    // A crash before the restore's last step leaves all files, and the marker.
    fs::write(pack, content).unwrap();
    fs::write(root.join("new/restore.unfinished"), "").unwrap();
    restore(root, "--data new --take-over").unwrap();
    assert_eq!(values(&start(root, "new").0, "orders").len(), 20);
}
