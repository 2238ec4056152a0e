//! The command line on a link so slow that one record takes longer than the command's timeout.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

use corelog_broker::Broker;

use crate::support::{command, feed, small_broker};

/// Forwards connections to the broker. Replies pass at 400 kbit/s.
fn forward_slowly(listener: &TcpListener, broker: SocketAddr) -> io::Result<()> {
    loop {
        let (mut to_client, _) = listener.accept()?;
        let mut from_broker = TcpStream::connect(broker)?;
        let (mut from_client, mut to_broker) = (to_client.try_clone()?, from_broker.try_clone()?);
        thread::spawn(move || {
            _ = io::copy(&mut from_client, &mut to_broker);
            to_broker.shutdown(Shutdown::Both)
        });
        thread::spawn(move || {
            let mut chunk = [0; 1_000];
            while let count @ 1.. = from_broker.read(&mut chunk)? {
                to_client.write_all(&chunk[..count])?;
                thread::sleep(Duration::from_millis(20));
            }
            to_client.shutdown(Shutdown::Both)
        });
    }
}

#[test]
fn consume_waits_for_a_record_that_is_still_arriving() {
    let Some((_directory, mut config)) = small_broker() else { return };
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let link = listener.local_addr().unwrap().to_string();
    config.cluster.advertise.clone_from(&link);
    let broker = Broker::start(config).unwrap();
    let address = broker.address();
    thread::spawn(move || forward_slowly(&listener, address));

    let run = |line: &str, stdin: &str| {
        let mut command = command(&line.split(' ').collect::<Vec<_>>());
        command.env("CORELOG_BROKER", &link);
        let ran = feed(command, stdin.as_bytes());
        assert_eq!(ran.code, Some(0), "{line}: {}", ran.stderr);
        ran.stdout
    };
    // This record takes 12 s.
    let record = "r".repeat(600_000);
    run("topic create orders --partitions 1", "");
    run("produce orders", &record);
    assert!(run("consume orders --timeout 5s", "").contains(&record));
}
