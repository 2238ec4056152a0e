//! `produce --expect-offset` and `produce --resolve`.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::thread;

use corelog_broker::Broker;
use serde_json::Value;

use super::Host;
use crate::support::{command, feed, small_broker};

#[test]
fn conditional_lines_stop_at_the_first_mismatch() {
    let Some(host) = Host::start() else { return };
    host.ok(&["topic", "create", "t", "--partitions", "2"], "");
    let produce = |offset: &str, lines: &str| {
        let arguments = ["produce", "t", "--partition", "1", "--json", "--expect-offset", offset];
        host.feed(&arguments, lines.as_bytes())
    };
    assert_eq!(produce("0", "a\nb\n").code, Some(0));

    // On its own, the second line would get the offset that it expects.
    let refused = produce("1", "c\nd\n");
    assert_eq!(refused.code, Some(11), "{}", refused.stderr);
    assert_eq!(serde_json::from_str::<Value>(&refused.stdout).unwrap()["end_offset"], 2);
    assert_eq!(host.ok(&["consume", "t"], ""), "a\nb\n");

    let unplaced = host.feed(&["produce", "t", "--expect-offset", "2"], b"c\n");
    assert_eq!(unplaced.code, Some(2), "{}", unplaced.stderr);
}

/// Forwards connections to the broker. From the value `swallowed` on, a connection's requests go nowhere.
fn forward(listener: &TcpListener, broker: SocketAddr) -> io::Result<()> {
    loop {
        let (mut to_client, _) = listener.accept()?;
        let mut from_broker = TcpStream::connect(broker)?;
        let (mut from_client, mut to_broker) = (to_client.try_clone()?, from_broker.try_clone()?);
        thread::spawn(move || io::copy(&mut from_broker, &mut to_client));
        thread::spawn(move || {
            let mut chunk = [0; 4_096];
            while let count @ 1.. = from_client.read(&mut chunk)? {
                if chunk[..count].windows(9).any(|bytes| bytes == b"swallowed") {
                    break;
                }
                to_broker.write_all(&chunk[..count])?;
            }
            io::copy(&mut from_client, &mut io::sink())
        });
    }
}

#[test]
fn line_without_an_answer_is_resolved_as_not_stored() {
    let Some((_directory, mut config)) = small_broker() else { return };
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let link = listener.local_addr().unwrap().to_string();
    config.cluster.advertise.clone_from(&link);
    let broker = Broker::start(config).unwrap();
    let address = broker.address();
    thread::spawn(move || forward(&listener, address));

    let run = |line: &str| {
        let mut command = command(&line.split(' ').collect::<Vec<_>>());
        command.env("CORELOG_BROKER", &link);
        feed(command, b"swallowed\n")
    };
    assert_eq!(run("topic create t --partitions 1").code, Some(0));
    let resolved = run("produce t --timeout 3s --resolve 60s");
    assert_eq!(resolved.code, Some(6), "{}", resolved.stderr);
}
