//! The threadless producer. All its work runs on the test's thread, so the test can count it.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::time::Duration;

use corelog::{Client, ConnectionState, PolledProducer};
use tracing::span::{Attributes, Id};
use tracing::{Event, Level, Metadata};

use crate::peer::Peer;
use crate::thread_driver::{PATIENCE, record};

thread_local! {
    static ALLOCATIONS: Cell<u64> = const { Cell::new(0) };
    static WARNINGS: Cell<u64> = const { Cell::new(0) };
}

/// Counts the allocations and the warnings of each thread.
struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

// SAFETY: the system allocator does all the work.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.set(ALLOCATIONS.get() + 1);
        // SAFETY: the caller upholds the same contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: `alloc` got this pointer from the system allocator.
        unsafe { System.dealloc(pointer, layout) }
    }
}

impl tracing::Subscriber for Counting {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() <= Level::WARN
    }

    fn event(&self, _: &Event<'_>) {
        WARNINGS.set(WARNINGS.get() + 1);
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &tracing::span::Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

/// Stores 1,000 records in bursts of ten. Half of them have a deadline.
fn store_records(producer: &mut PolledProducer) {
    for tag in 1..=1_000 {
        let mut record = record(tag as u32 % 2, "101.5");
        record.deadline = (tag % 4 < 2).then_some(PATIENCE);
        producer.send(&record, tag).unwrap();
        while tag % 10 == 0 && producer.records_queued() > 0 {
            producer.wait(PATIENCE, |_, result| assert!(result.is_ok())).unwrap();
        }
    }
}

#[test]
fn warm_producer_allocates_nothing_for_a_thousand_records() {
    let (_peer, address) = Peer::start();
    let mut producer = Client::builder().address(address).polled().unwrap();
    // The sizes of the batches depend on the host's timing, and so does the round in which the last buffer grows.
    let mut rounds = (0..20).map(|_| {
        ALLOCATIONS.set(0);
        store_records(&mut producer);
        ALLOCATIONS.get()
    });
    assert!(rounds.next() > Some(0));
    assert!(rounds.any(|allocations| allocations == 0));
}

#[test]
fn outage_logs_one_warning_however_often_the_client_connects() {
    tracing::subscriber::set_global_default(Counting).unwrap();
    let mut producer = Client::builder().address("127.0.0.1:1").polled().unwrap();
    producer.send(&record(0, "101.5"), 7).unwrap();
    while producer.metrics().counters.connects < 5 {
        producer.wait(PATIENCE, |_, result| panic!("{result:?}")).unwrap();
    }
    assert_eq!(WARNINGS.get(), 1);
    assert!(matches!(producer.connections()[0].state, ConnectionState::Failed(_)));

    let mut results = Vec::new();
    producer.close_within(Duration::ZERO, |tag, result| {
        results.push((tag, result.unwrap_err().is_definite()))
    });
    assert_eq!(results, [(7, true)]);
}
