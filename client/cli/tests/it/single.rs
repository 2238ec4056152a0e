//! One real broker, and the real binary as its client.

use std::io::{Read, Write};
use std::net::TcpStream;

use corelog::Client;
use corelog_broker::Broker;
use corelog_broker::config::Config;
use corelog_kafka::message::{Api, encode_request};
use tempfile::TempDir;

use crate::support::{Ran, command, feed, small_broker, small_config};

/// A small running broker, with a client.
pub struct Single {
    pub client: Client,
    pub address: String,
    broker: Broker,
    pub directory: TempDir,
}

impl Single {
    /// Prints a message and returns `None` if the file system has no direct I/O.
    pub fn start() -> Option<Self> {
        let (directory, config) = small_broker()?;
        Some(Self::with(directory, &config))
    }

    /// Starts a broker in a separate cluster. It shares this test's slot among the tests with real brokers.
    pub fn another(&self) -> Self {
        let directory = tempfile::tempdir_in(self.directory.path()).expect("a directory");
        let config = small_config(&directory);
        Self::with(directory, &config)
    }

    pub fn with(directory: TempDir, config: &Config) -> Self {
        let broker = Broker::start(config.clone()).expect("it starts");
        let address = broker.address().to_string();
        let client = Client::builder().address(&address).connect().expect("it connects");
        Self { client, address, broker, directory }
    }

    /// Sends a request to the Kafka port, and waits until its response begins.
    pub fn ask_kafka(&self, request: &impl Api, version: i16) {
        let mut stream = TcpStream::connect(self.broker.kafka_addresses()[0]).unwrap();
        stream.write_all(&encode_request(request, version, 1, "test")).unwrap();
        stream.read_exact(&mut [0; 4]).unwrap();
    }

    /// Runs a command, whose arguments are separated by spaces.
    pub fn run(&self, line: &str) -> Ran {
        let mut command = command(&line.split(' ').collect::<Vec<_>>());
        command.env("CORELOG_BROKER", &self.address);
        feed(command, b"")
    }

    /// Runs a command that must succeed, and returns its JSON.
    pub fn json(&self, line: &str) -> serde_json::Value {
        let ran = self.run(&format!("{line} --json"));
        assert_eq!(ran.code, Some(0), "{line}: {}{}", ran.stdout, ran.stderr);
        serde_json::from_str(&ran.stdout).expect("JSON")
    }

    /// Checks that a command fails with this exit code and message. Returns all of its output.
    pub fn refused(&self, line: &str, code: i32, message: &str) -> String {
        let ran = self.run(line);
        let printed = ran.stdout + &ran.stderr;
        assert_eq!(ran.code, Some(code), "{line}: {printed}");
        assert!(printed.contains(message), "{line}: {printed}");
        printed
    }
}
