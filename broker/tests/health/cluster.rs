//! Brokers as processes, with their logs.

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};

use corelog::{Client, Record};
use tempfile::TempDir;

use crate::http::{self, Answer};
use crate::{TestProcess, free_address, until};

pub struct Broker {
    pub address: SocketAddr,
    pub admin: SocketAddr,
    pub data: PathBuf,
    /// Settings, as environment variables.
    pub command: Command,
    process: Option<TestProcess>,
    log: Arc<Mutex<String>>,
    pub folder: TempDir,
}

pub fn program(name: &str) -> PathBuf {
    corelog_testhost::programs_directory().join(name)
}

/// Prepares brokers 1 to `N`. A single broker runs without a cluster.
pub fn prepared<const N: usize>() -> [Broker; N] {
    let addresses = [(); N].map(|()| free_address());
    let list: Vec<_> =
        (1..).zip(addresses).map(|(id, address)| format!("{id}@{address}")).collect();
    let cores = corelog_tuning::allowed_cores();
    std::array::from_fn(|at| {
        let (address, admin, folder) =
            (addresses[at], free_address(), tempfile::tempdir().unwrap());
        let data = folder.path().join("data");
        let mut command = Command::new("sh");
        // Ignores the signal, so that a file size limit makes writes fail.
        command
            .args(["-c", "trap '' XFSZ; ulimit -n ${OPEN_FILES:-$(ulimit -Hn)}; exec \"$0\""])
            .arg(std::env::var_os("CORELOGD").map_or_else(|| program("corelogd"), PathBuf::from));
        command.env("CORELOG_DATA", &data).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut broker =
            Broker { address, admin, data, command, process: None, log: Arc::default(), folder };
        broker
            .set("LISTEN", address)
            .set("ADMIN_LISTEN", admin)
            .set("CORES", cores[usize::from(address.port()) % cores.len()]);
        broker.set("FREE_BYTES_MIN", 32 << 20).set("MEMORY_IO_BYTES", 1 << 20);
        broker
            .set("LOG_SEGMENT_BYTES", 1 << 20)
            .set("LOG_LANES_PER_SHARD", 1)
            .set("RUNTIME_WATCHDOG_MS", 600_000);
        if N > 1 {
            broker.set("CLUSTER_ID", format!("{:032x}", addresses[0].port()));
            broker.set("CLUSTER_BROKER", at + 1).set("CLUSTER_BROKERS", list.join(","));
        }
        broker
    })
}

/// Starts the brokers, creates the topic `orders`, and returns when all brokers report the cluster as healthy.
pub fn start(brokers: &mut [Broker]) -> Client {
    brokers.iter_mut().for_each(Broker::start);
    brokers.iter().for_each(Broker::await_health);
    let client = Client::builder().address(brokers[0].address).connect().unwrap();
    client.admin().create_topic("orders", 3).unwrap();
    write_orders(&client, b"first");
    for broker in brokers {
        until(
            || broker.get("/api/health").json(),
            |it| it["state"] == "healthy" && it["topics"] == 1 && it["reachable"] == it["brokers"],
        );
    }
    client
}

/// Writes one record to each partition, and so to each lane.
pub fn write_orders(client: &Client, value: &[u8]) {
    for partition in 0..3 {
        client
            .producer()
            .send(&Record::to("orders").partition(partition).value(value))
            .unwrap()
            .wait()
            .unwrap();
    }
}

impl Broker {
    /// Changes a setting for the next startup.
    pub fn set(&mut self, name: &str, value: impl ToString) -> &mut Self {
        self.command.env(format!("CORELOG_{name}"), value.to_string());
        self
    }

    /// Takes effect at the next startup.
    pub fn set_open_files_max(&mut self, count: u32) {
        self.command.env("OPEN_FILES", count.to_string());
    }

    pub fn start(&mut self) {
        let mut process = TestProcess::start(&mut self.command);
        let (lines, log) =
            (BufReader::new(process.stderr.take().unwrap()).lines(), Arc::clone(&self.log));
        std::thread::spawn(move || {
            lines.map_while(Result::ok).for_each(|line| *log.lock().unwrap() += &(line + "\n"))
        });
        self.process = Some(process);
    }

    pub fn kill(&mut self) {
        self.process = None;
    }

    pub fn pid(&self) -> u32 {
        self.process.as_ref().unwrap().id()
    }

    pub fn log(&self) -> String {
        self.log.lock().unwrap().clone()
    }

    pub fn get(&self, path: &str) -> Answer {
        http::get(self.admin, path)
    }

    /// Returns the value of a series, given with its labels, or -1 if it is absent.
    pub fn metric(&self, series: &str) -> f64 {
        let (page, prefix) = (self.get("/metrics").body, format!("corelog_{series} "));
        page.lines().find_map(|line| line.strip_prefix(&prefix)?.parse().ok()).unwrap_or(-1.0)
    }

    pub fn await_health(&self) {
        until(|| self.get("/healthz"), |it| it.status == 200);
    }

    /// The output of a `corelog` command, run with `--json`.
    pub fn json(&self, words: &[&str]) -> serde_json::Value {
        let output = self.run(words);
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"))
    }

    /// Runs a `corelog` command with `--json`.
    pub fn run(&self, words: &[&str]) -> std::process::Output {
        let mut command = Command::new(program("corelog"));
        command.args(["--broker", &self.address.to_string(), "--json"]).args(words);
        command.output().expect("`cargo build` has built corelog")
    }

    /// Exit code and output of `corelog cluster status`, as in `0 healthy`.
    pub fn status(&self, options: &[&str]) -> String {
        let mut command = Command::new(program("corelog"));
        command.args(["--broker", &self.address.to_string(), "cluster", "status"]).args(options);
        let output = command.output().expect("`cargo build` has built corelog");
        format!("{} {}", output.status.code().unwrap(), String::from_utf8_lossy(&output.stdout))
    }
}

impl Drop for Broker {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("log of {}:\n{}", self.address, self.log());
        }
    }
}
