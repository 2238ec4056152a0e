//! `corelog top` and `corelog why-slow` as real binaries, against real brokers under load.

#[path = "../it/support.rs"]
mod support;
mod top;
mod why_slow;

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use corelog::{Client, Record};
use corelog_broker::config::Config;
use corelog_broker::{Broker, LocalCluster};
use serde_json::Value;
use support::{PATIENCE, Ran, command, feed, small_broker};

/// Brokers with one lane each, and the topic `orders` with one partition.
struct Scene {
    client: Client,
    cluster: LocalCluster,
    addresses: String,
    directory: tempfile::TempDir,
}

impl Scene {
    /// Returns `None` if the file system has no direct I/O.
    fn start(brokers: usize, adjust: impl FnOnce(&mut Config)) -> Option<Self> {
        let (directory, mut config) = small_broker()?;
        (config.log.lanes_per_shard, config.log.scrub_bytes_per_second) = (1, 0);
        // The expected output depends on the leaders, so a pause of a busy host must not move them.
        config.cluster.detect_ms = 3_000;
        adjust(&mut config);

        let cluster = LocalCluster::start(directory.path(), brokers, &config).expect("it starts");
        let addresses: Vec<_> = cluster.addresses().iter().map(ToString::to_string).collect();
        let addresses = addresses.join(",");
        let client = Client::builder().address(&addresses).connect().expect("connected");
        until("the topic", || client.admin().create_topic_if_missing("orders", 1).is_ok());
        let scene = Self { client, cluster, addresses, directory };
        scene.produce(100);
        Some(scene)
    }

    /// Index of the broker that leads `orders`.
    fn leader(&self) -> usize {
        self.client.admin().describe_topic("orders").expect("described").places[0].broker.0 as usize
            - 1
    }

    fn broker(&self, at: usize) -> &Broker {
        self.cluster.brokers()[at].as_ref().expect("it runs")
    }

    fn produce(&self, bytes: usize) {
        self.produce_to("orders", bytes);
    }

    fn produce_to(&self, topic: &str, bytes: usize) {
        let delivery = self.client.producer().send(&Record::to(topic).value(&vec![7; bytes]));
        delivery.and_then(|it| it.wait()).expect("stored");
    }

    fn run(&self, arguments: &[&str]) -> Ran {
        feed(command(&[&["--broker", &self.addresses], arguments].concat()), b"")
    }

    fn json(&self, arguments: &[&str]) -> Value {
        let ran = self.run(&[arguments, &["--json"]].concat());
        assert_eq!(ran.code, Some(0), "{}", ran.stderr);
        serde_json::from_str(&ran.stdout).expect("JSON")
    }
}

/// Blocks the other tests, because their load would show up as a separate cause.
fn alone() -> MutexGuard<'static, ()> {
    static MACHINE: Mutex<()> = Mutex::new(());
    MACHINE.lock().unwrap_or_else(PoisonError::into_inner)
}

fn until(awaited: &str, mut is_reached: impl FnMut() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !is_reached() {
        assert!(Instant::now() < deadline, "timed out waiting for {awaited}");
        std::thread::sleep(Duration::from_millis(2));
    }
}
