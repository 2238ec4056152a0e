//! Tests the driver's handling of invalid input over real sockets, while a normal client is served. Invalid input that
//! concerns only the shard is tested there.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use corelog::{Client, Record};
use corelog_broker::Broker;
use corelog_broker::config::Config;
use corelog_protocol::ErrorCode;
use corelog_protocol::frame::{FrameHeader, FrameKind};
use corelog_protocol::message::ErrorReply;

use crate::support::{
    PATIENCE, connect, greet, preamble, read_frame, real_directory, small_config,
};

/// Starts a broker with one shard. Without direct I/O, prints why the test is skipped and returns `None`.
fn start(change: impl Fn(&mut Config)) -> Option<(tempfile::TempDir, Broker)> {
    let directory = real_directory()?;
    let mut config = small_config(directory.path());
    change(&mut config);
    Some((directory, Broker::start(config).expect("it starts")))
}

/// Waits for the connection to close. A reset counts as closed, but a read timeout does not.
fn is_ended(stream: &mut TcpStream) -> bool {
    match stream.read(&mut [0; 64]) {
        Ok(count) => count == 0,
        Err(error) => error.kind() != ErrorKind::WouldBlock,
    }
}

#[test]
fn invalid_connections_are_closed_before_any_deadline_while_clients_are_served() {
    const PREAMBLE_MS_MAX: u64 = 60_000;
    let Some((_directory, broker)) =
        start(|config| config.network.preamble_ms_max = PREAMBLE_MS_MAX)
    else {
        return;
    };
    let address = broker.address();
    let client = Client::builder().address(address).connect().expect("a client");
    client.admin().create_topic("orders", 1).expect("created");
    let producer = client.producer();
    let header = |payload: usize| FrameHeader::new(FrameKind::Status, 7, &[], payload).encode();
    let mut flipped = header(0);
    flipped[20] ^= 1;
    let http = b"GET / HTTP/1.1\r\nHost: example.org\r\n\r\n";
    let tls = [&[0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3][..], &[7; 200]].concat();
    // Description, bytes sent, and the expected error code if there is a response.
    let table: [(&str, Vec<u8>, Option<ErrorCode>); 8] = [
        ("HTTP instead of a preamble", http.to_vec(), None),
        ("TLS instead of a preamble", tls.clone(), None),
        ("zeros", vec![0; 16], None),
        ("HTTP behind a preamble", [&preamble()[..], http].concat(), None),
        ("TLS behind a preamble", [preamble(), tls].concat(), None),
        ("a header with a flipped bit", [&preamble()[..], &flipped].concat(), None),
        (
            "a frame of 4 GiB",
            [&preamble()[..], &header(u32::MAX as usize)].concat(),
            Some(ErrorCode::FrameTooLarge),
        ),
        (
            "a request before hello",
            [&preamble()[..], &header(0)].concat(),
            Some(ErrorCode::HelloRequired),
        ),
    ];
    for (what, bytes, code) in table {
        // The two read timeouts together are shorter than the preamble deadline.
        let mut stream = connect(address);
        let read_time_max = Duration::from_millis(PREAMBLE_MS_MAX / 3);
        stream.set_read_timeout(Some(read_time_max)).expect("a socket");

        stream.write_all(&bytes).expect("sent");
        let answer = read_frame(&mut stream);
        let answered = answer.map(|(_, control)| ErrorReply::decode(&control).expect("an error"));
        assert_eq!(answered.map(|error| error.code), code, "{what}");
        assert!(is_ended(&mut stream), "{what}");
        assert_eq!(broker.counters().total("connections_timed_out"), 0, "{what}");

        let record = Record::to("orders").value(what);
        let delivery = producer.send(&record).expect("accepted");
        delivery.wait().expect("served");
    }
    drop((producer, client));
    broker.stop();
}

#[test]
fn connections_per_address_are_limited_and_slots_are_freed() {
    let Some((_directory, broker)) = start(|config| config.network.connections_per_address_max = 3)
    else {
        return;
    };
    let address = broker.address();
    let mut welcome: Vec<TcpStream> = (0..3).map(|_| greet(address)).collect();
    for _ in 0..5 {
        let mut one_more = connect(address);
        let mut bytes = preamble().to_vec();
        corelog_protocol::message::Hello::new("one more").encode(1, &mut bytes);
        one_more.write_all(&bytes).expect("sent");
        one_more.read_to_end(&mut bytes).expect("an answer, then the end");
        assert!(String::from_utf8_lossy(&bytes).contains("too many connections from 127.0.0.1"));
    }
    assert_eq!(broker.counters().total("connections_refused"), 5);
    drop(welcome.pop());
    crate::support::eventually(PATIENCE, || {
        (broker.counters().total("connections_closed") > 5).then_some(()).ok_or("open")
    });
    drop(greet(address));
    broker.stop();
}

#[test]
fn connections_without_a_preamble_are_limited_and_closed_at_their_deadline() {
    let Some((_directory, broker)) = start(|config| {
        config.network.preambles_per_address_max = 4;
        config.network.preamble_ms_max = 1_000;
    }) else {
        return;
    };
    let address = broker.address();
    let begin = Instant::now();
    let mut silent: Vec<TcpStream> = (0..4).map(|_| connect(address)).collect();
    // A client from the same address evicts the oldest silent connection.
    drop(greet(address));
    silent.iter_mut().for_each(|stream| assert!(is_ended(stream)));
    assert!(begin.elapsed() > Duration::from_millis(500));
    crate::support::eventually(PATIENCE, || {
        let refused = broker.counters().total("driver_preambles_refused");
        (refused >= 4).then_some(()).ok_or(refused)
    });
    drop(greet(address));
    broker.stop();
}
