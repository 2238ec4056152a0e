//! Tests the demo, the cluster that `--keep` leaves running, and shutdown on Ctrl-C.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, ChildStdout, Stdio};

use corelog::queue::headers;
use corelog::{Client, ConsumedRecord, Position};
use corelog_rig::{PATIENCE, until};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::machine;
use crate::support::bench;

struct Demo {
    child: Child,
    output: BufReader<ChildStdout>,
    printed: String,
}

impl Demo {
    fn start(folder: &Path) -> Self {
        let mut command = bench(&["demo", "--quick", "--keep", "--dir", folder.to_str().unwrap()]);
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        Self { child, output, printed: String::new() }
    }

    /// Reads up to the next line that contains `text`, and returns the word after it.
    fn word_after(&mut self, text: &str) -> String {
        loop {
            let mut line = String::new();
            assert_ne!(
                self.output.read_line(&mut line).unwrap(),
                0,
                "no {text}:\n{}",
                self.printed
            );
            self.printed += &line;
            if let Some((_, rest)) = line.split_once(text) {
                return rest.split([' ', '/', '\n']).next().unwrap().to_owned();
            }
        }
    }

    /// Returns the exit code.
    fn press_ctrl_c(&mut self) -> Option<i32> {
        kill_process(Pid::from_child(&self.child), Signal::INT).unwrap();
        self.child.wait().unwrap().code()
    }
}

impl Drop for Demo {
    fn drop(&mut self) {
        _ = self.child.kill();
        _ = self.child.wait();
    }
}

fn first_record(client: &Client, topic: &str) -> ConsumedRecord {
    until(topic, || client.admin().describe_topic(topic).is_ok()).unwrap();
    let mut consumer = client.consumer();
    consumer.subscribe(topic, Position::Beginning);
    consumer.next_record(PATIENCE).unwrap().unwrap_or_else(|| panic!("{topic} stays empty"))
}

#[test]
fn demo_fits_a_screen_and_keeps_a_cluster_with_traffic_until_ctrl_c() {
    let Some((_machine, folder)) = machine::shared() else { return };
    let mut demo = Demo::start(folder.path());

    demo.word_after("in order and at its offset");
    let lines: Vec<&str> = demo.printed.lines().collect();
    assert!(lines.len() <= 30, "{}", demo.printed);
    // Skip the first line, because the CPU model in it may be long.
    assert!(lines[1..].iter().all(|line| line.chars().count() <= 80), "{}", demo.printed);
    let none = lines.iter().find(|line| line.starts_with("   none ")).unwrap();
    assert_eq!(none.split_whitespace().nth(2), Some("-"), "level none acknowledges nothing");

    let console = demo.word_after("http://");
    let kafka = demo.word_after("kcat -b ");
    let native = demo.word_after("CORELOG_BROKER=");
    let mut browser = TcpStream::connect(&console).unwrap();
    write!(browser, "GET / HTTP/1.1\r\nHost: {console}\r\nConnection: close\r\n\r\n").unwrap();
    let mut status = [0; 12];
    browser.read_exact(&mut status).unwrap();
    assert_eq!(&status, b"HTTP/1.1 200");
    TcpStream::connect(&kafka).unwrap();

    let client = Client::builder().address(&native).connect().unwrap();
    for topic in ["page-views", "orders", "stock", "payments", "mails.dead"] {
        let record = first_record(&client, topic);
        assert!(serde_json::from_slice::<Value>(record.value().unwrap()).unwrap().is_object());
        assert!(record.key().is_some(), "{topic}");
        let has_header = |name| record.headers().any(|header| header.name == name);
        assert!(has_header("trace-id"), "{topic}");
        assert_eq!(has_header(headers::REASON), topic == "mails.dead");
    }
    let admin = client.admin();
    until("a commit of billing", || {
        let partitions = admin.group_lag("billing").unwrap_or_default();
        partitions.iter().any(|lag| lag.partition.committed.is_some())
    })
    .unwrap();
    assert!(admin.list_topics().unwrap().iter().all(|topic| !topic.name.starts_with("bench-")));
    drop((admin, client));

    assert_eq!(demo.press_ctrl_c(), Some(0));
    assert_eq!(folder.path().read_dir().unwrap().count(), 0, "the data is removed");
    assert!(TcpStream::connect(&native).is_err(), "the brokers have stopped");
}

#[test]
fn ctrl_c_during_a_measurement_removes_the_data() {
    let Some((_machine, folder)) = machine::shared() else { return };
    let mut demo = Demo::start(folder.path());
    let entries = || folder.path().read_dir().unwrap().flatten();
    demo.word_after("the busiest leader");
    assert_eq!(entries().count(), 1);
    assert_eq!(demo.press_ctrl_c(), Some(130));
    assert_eq!(entries().count(), 0);
}
