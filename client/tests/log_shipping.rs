//! A `tracing` subscriber that sends all log lines through the client, including the client's own lines. The subscriber
//! is global, so this test is a separate binary.

#[path = "it/peer.rs"]
mod peer;

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use corelog::{Client, Error, Producer, Record};
use peer::Peer;
use tracing::span::{Attributes, Id, Record as Fields};
use tracing::{Event, Metadata, Subscriber};

static PRODUCER: OnceLock<Producer> = OnceLock::new();
static SENT: AtomicU64 = AtomicU64::new(0);
static REFUSED: AtomicU64 = AtomicU64::new(0);
/// Whether the subscriber waits for the delivery of the next line.
static WAITS: AtomicBool = AtomicBool::new(false);
static AWAITED: AtomicU64 = AtomicU64::new(0);

struct Shipper;

impl Subscriber for Shipper {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Fields<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn event(&self, event: &Event<'_>) {
        let Some(producer) = PRODUCER.get() else { return };
        let line = Record::to("t").partition(0).value(event.metadata().name());
        if WAITS.swap(false, Ordering::Relaxed) {
            producer.send_all(&[line]).wait().unwrap();
            AWAITED.fetch_add(1, Ordering::Relaxed);
        }
        match producer.try_send(&line) {
            Ok(_) => SENT.fetch_add(1, Ordering::Relaxed),
            Err(Error::Full) => REFUSED.fetch_add(1, Ordering::Relaxed),
            Err(error) => panic!("{error}"),
        };
    }

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

#[test]
fn log_lines_of_clients_do_not_deadlock() {
    tracing::subscriber::set_global_default(Shipper).unwrap();
    let (_peer, address) = Peer::start();
    let client = Client::builder().address(address).connect().unwrap();
    assert!(PRODUCER.set(client.producer()).is_ok());
    tracing::info!("a line of another library");
    client.producer().flush().unwrap();
    assert_eq!(SENT.load(Ordering::Relaxed), 1);
    assert!(
        REFUSED.load(Ordering::Relaxed) > 0,
        "the connect event was logged inside an engine step"
    );
    assert_eq!(client.counters().records_failed, 0);

    // A second client logs from inside its engine, and the subscriber waits for the first client.
    WAITS.store(true, Ordering::Relaxed);
    let other = Client::builder().address(address).connect().unwrap();
    other.producer().send(&Record::to("t").value("v")).unwrap().wait().unwrap();
    assert!(AWAITED.load(Ordering::Relaxed) > 0);
}
