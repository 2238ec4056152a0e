//! `corelog bucket` as a real binary, against a real broker with a directory as its bucket.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use corelog::Record;
use serde_json::{Value, json};

use crate::single::Single;
use crate::support::PATIENCE;

impl Single {
    fn bucket_path(&self) -> PathBuf {
        self.directory.path().join("bucket")
    }

    fn attach_command(&self) -> String {
        fs::create_dir_all(self.bucket_path()).unwrap();
        format!("bucket attach file://{}", self.bucket_path().display())
    }

    /// Returns the first status that meets the condition.
    fn bucket_when(&self, is_reached: impl Fn(&Value) -> bool) -> Value {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let status = self.json("bucket status");
            if is_reached(&status) {
                return status;
            }
            assert!(Instant::now() < deadline, "{status}");
            std::thread::sleep(Duration::from_millis(200));
        }
    }
}

fn packs(folder: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let found = paths.flat_map(|path| if path.is_dir() { packs(&path) } else { vec![path] });
    found.filter(|path| path.extension().is_some_and(|kind| kind == "pack")).collect()
}

#[test]
fn mistakes_are_refused_with_the_next_step() {
    let Some(broker) = Single::start() else { return };
    assert_eq!(broker.json("bucket status")["state"], "none");
    broker.refused("bucket checkpoint", 1, "corelog bucket attach");
    broker.refused("bucket attach ftp://host/a --yes", 2, "s3://BUCKET");

    let printed = broker.refused("bucket attach s3://key:hunter2@company --yes", 2, "credentials");
    assert!(!printed.contains("hunter2"), "{printed}");

    let attach = broker.attach_command();
    broker.refused(&format!("{attach} --point-interval 1ms --yes"), 1, "from a second to a day");
    broker.json(&format!("{attach} --yes"));
    broker.refused("bucket attach file:///another --yes", 1, "corelog bucket detach");
    broker.refused("bucket verify --accept-loss --yes", 1, "no loss is known");
}

#[test]
fn attach_names_the_topics_that_leave_the_disks_and_puts_their_configs_in_force() {
    let Some(broker) = Single::start() else { return };
    let tiered = "--config remote.storage.enable=true --config local.retention.ms=3600000";
    for (topic, options) in [
        ("orders", tiered),
        ("prices", "--policy compact"),
        ("hot", "--config remote.storage.enable=false"),
    ] {
        broker.json(&format!("topic create {topic} {options}"));
        broker
            .client
            .producer()
            .send(&Record::to(topic).key("k").value("v"))
            .unwrap()
            .wait()
            .unwrap();
    }
    let without_effect = || {
        broker.json("topic describe orders")["configs_without_effect"].as_object().unwrap().len()
    };
    assert_eq!(without_effect(), 2);

    let attach = broker.attach_command();
    let printed = broker.refused(&attach, 2, "the disks keep 1h");
    assert!(
        printed.contains("orders") && !printed.contains("prices") && !printed.contains("hot:"),
        "{printed}"
    );
    assert_eq!(broker.json("bucket status")["state"], "none");

    assert_eq!(broker.json(&format!("{attach} --yes"))["state"], "owner");
    assert_eq!(without_effect(), 0);

    // Changing one setting leaves the others as they are, and needs no confirmation unless it removes something.
    broker.json(&format!("{attach} --local-retention 3d"));
    let status = broker.json(&format!("{attach} --point-interval 1m"));
    assert_eq!(
        [&status["local_retention_ms"], &status["point_interval_ms"]],
        [259_200_000, 60_000]
    );

    assert_eq!(broker.json("bucket hold")["held"], true);
    assert_eq!(broker.json("bucket hold --release")["held"], false);

    broker.refused("bucket detach", 2, "Do not delete");
    assert_eq!(broker.json("bucket detach --yes")["state"], "read_only");
    broker.refused("bucket checkpoint", 1, "does not write to a bucket");
    assert_eq!(without_effect(), 2);

    broker.refused("cluster erase --no-wait --yes", 1, "is not erased");
}

#[test]
fn verify_names_the_topic_of_a_missing_pack_until_it_is_back_or_given_up() {
    let Some(broker) = Single::start() else { return };
    broker.json("topic create orders --config local.retention.ms=1");
    broker.json(&format!("{} --yes", broker.attach_command()));
    for number in 1..=60 {
        let value = vec![number; 100_000];
        broker.client.producer().send(&Record::to("orders").value(&value)).unwrap().wait().unwrap();
    }

    let point = broker.json("bucket checkpoint --wait 60s");
    assert!(point["number"].as_u64() > Some(0), "{point}");
    let status = broker.bucket_when(|status| status["activity"]["evicted_partitions"] == 1);
    assert!(status["activity"]["history_bytes"].as_u64() > Some(2_000_000), "{status}");
    assert!(status["activity"]["puts"].as_u64() > Some(0), "{status}");
    assert_eq!(broker.json("bucket verify --wait 60s")["problems"], json!([]));

    // The first record is evicted for certain. A missing pack whose records are still on the disk is simply uploaded again.
    let has_first_record =
        |pack: &PathBuf| fs::read(pack).unwrap().windows(1_000).any(|bytes| bytes == [1; 1_000]);
    let pack = packs(&broker.bucket_path()).into_iter().find(has_first_record).unwrap();
    let content = fs::read(&pack).unwrap();
    fs::remove_file(&pack).unwrap();
    broker.refused("bucket verify --wait 60s", 1, "topic orders");

    fs::write(&pack, content).unwrap();
    broker.refused("bucket verify --accept-loss --yes", 1, "no loss is known");
    assert_eq!(broker.json("bucket verify --wait 60s")["integrity"], "intact");
    assert_eq!(broker.client.read_to_end("orders").unwrap().map(Result::unwrap).count(), 60);

    fs::remove_file(&pack).unwrap();
    broker.refused("bucket verify --wait 60s", 1, "topic orders");
    broker.refused("bucket verify --accept-loss", 2, "records are unreadable");
    let accepted = broker.json("bucket verify --accept-loss --yes");
    assert_eq!(accepted["integrity"], "intact");
    assert!(accepted["summary"].as_str().unwrap().contains("of topic orders"), "{accepted}");
}

#[test]
fn topics_are_listed_by_their_bytes_in_the_bucket() {
    let Some(broker) = Single::start() else { return };
    broker.refused("bucket topics", 1, "has no bucket");
    broker.json("topic create small --policy compact");
    broker.json("topic create large --partitions 2");
    for (topic, partition) in [("small", 0), ("large", 0), ("large", 1)] {
        let record = Record::to(topic).partition(partition).key("k").value(&[7; 10_000]);
        broker.client.producer().send(&record).unwrap().wait().unwrap();
    }
    broker.json(&format!("{} --yes", broker.attach_command()));
    broker.json("bucket checkpoint");

    let topics = broker.json("bucket topics");
    let bytes: u64 =
        packs(&broker.bucket_path()).iter().map(|pack| pack.metadata().unwrap().len()).sum();
    assert_eq!(
        topics,
        json!([{ "topic": "large", "bytes": bytes / 3 * 2 }, { "topic": "small", "bytes": bytes / 3 }])
    );
}
