//! The threaded driver, against a small in-memory broker on real sockets.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::task::{Context, Wake, Waker};
use std::thread::ThreadId;
use std::time::Duration;

use corelog::{Client, Durability, Error, Offset, Position, Producer, Record};
use futures_lite::future::block_on;

use crate::peer::Peer;

pub const PATIENCE: Duration = Duration::from_secs(20);

/// A local address without a listener. The kernel never chooses this port for the listener of another test.
fn closed_address() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 1))
}

pub fn record(partition: u32, value: &str) -> Record<'_> {
    Record::to("t").partition(partition).value(value).level(Durability::LeaderDurable)
}

#[test]
fn records_go_to_their_shards_and_are_read_in_order() {
    let (peer, address) = Peer::start();
    let client = Client::builder().address(address).connect().unwrap();
    let producer = client.producer();
    let mut deliveries = Vec::new();
    for number in 0..2000u32 {
        let value = format!("value {number}");
        deliveries.push((number, producer.send(&record(number % 2, &value)).unwrap()));
    }
    for (number, delivery) in deliveries {
        let report = delivery.wait().unwrap();
        assert_eq!(report.partition, number % 2);
        assert_eq!(report.offset, Some(Offset(u64::from(number / 2))));
        assert_eq!(report.level, Durability::LeaderDurable);
    }
    let mut consumer = client.consumer();
    for partition in 0..2 {
        consumer.assign("t", partition, Position::Offset(Offset(0)));
    }
    let mut next = [0u32, 1];
    while next != [2000, 2001] {
        let batch = consumer.poll(PATIENCE).unwrap().expect("there is more");
        let at = &mut next[batch.partition as usize];
        for record in batch.records() {
            assert_eq!(record.value, Some(format!("value {at}").as_bytes()));
            assert_eq!(record.offset, Offset(u64::from(*at / 2)));
            *at += 2;
        }
    }
    let mut shards = peer.shards_seen.lock().unwrap().clone();
    shards.sort_unstable();
    assert_eq!(shards, [0, 1]);
    assert_eq!(client.counters().protocol_errors, 0);
}

#[test]
fn delivery_and_consumer_work_as_futures_of_any_runtime() {
    let (_peer, address) = Peer::start();
    let client = Client::builder().address(address).connect().unwrap();
    let producer = client.producer();
    let mut consumer = client.consumer();
    consumer.assign("t", 0, Position::Offset(Offset(0)));
    block_on(async {
        let report = producer.send(&record(0, "a")).unwrap().await.unwrap();
        assert_eq!(report.offset, Some(Offset(0)));
        let batch = consumer.next_batch().await.unwrap();
        assert_eq!(batch.records().next().unwrap().value, Some(&b"a"[..]));
        // The fetch waits in the broker until the record is appended.
        let sending = producer.clone();
        let sender = std::thread::spawn(move || sending.send(&record(0, "b")).unwrap().wait());
        let batch = consumer.next_batch().await.unwrap();
        assert_eq!(batch.first_offset, Offset(1));
        sender.join().unwrap().unwrap();
    });
}

#[test]
fn callbacks_run_in_order_within_a_level_and_flush_waits_for_all() {
    let (_peer, address) = Peer::start();
    let client =
        Client::builder().address(address).linger(Duration::from_millis(5)).connect().unwrap();
    let (sender, results) = std::sync::mpsc::channel();
    let producer = client.producer().on_delivery(move |tag, outcome| {
        sender.send((tag, outcome.map(|report| report.offset).map_err(Clone::clone))).unwrap();
    });
    for tag in 0..1000 {
        let level = if tag < 500 { Durability::LeaderMemory } else { Durability::None };
        producer.send(&record(0, "v").level(level), tag).unwrap();
    }
    producer.flush().unwrap();
    // Records at level `none` complete when they are written, so they may be reported before earlier records at another
    // level. Within a level, reports are in send order.
    let mut next = [0, 500];
    for _ in 0..1000 {
        let (tag, outcome) = results.recv_timeout(PATIENCE).unwrap();
        let unanswered = tag >= 500;
        assert_eq!(tag, next[usize::from(unanswered)]);
        assert_eq!(outcome, Ok((!unanswered).then_some(Offset(tag))));
        next[usize::from(unanswered)] += 1;
    }
    assert_eq!(next, [500, 1000]);
}

#[test]
fn callback_may_send_the_next_record() {
    let (_peer, address) = Peer::start();
    let client = Client::builder().address(address).connect().unwrap();
    let (sender, results) = std::sync::mpsc::channel();
    let next: Arc<Mutex<Option<corelog::CallbackProducer>>> = Arc::default();
    let shared = Arc::clone(&next);
    let producer = client.producer().on_delivery(move |tag, outcome| {
        outcome.unwrap();
        if tag < 200 {
            // Level `none` completes immediately, and must not run the callback from inside the callback.
            let level = if tag % 2 == 0 { Durability::None } else { Durability::LeaderMemory };
            let guard = shared.lock().unwrap();
            guard.as_ref().unwrap().try_send(&record(0, "v").level(level), tag + 1).unwrap();
        } else {
            sender.send(tag).unwrap();
        }
    });
    *next.lock().unwrap() = Some(producer.clone());
    producer.send(&record(0, "v"), 0).unwrap();
    assert_eq!(results.recv_timeout(PATIENCE), Ok(200));
    // Release the callback, because it holds a reference to the client.
    next.lock().unwrap().take();
}

/// Four threads block on one client, and one of them reads the sockets for all. A thread with a short timeout stops
/// reading while the other threads still wait.
#[test]
fn threads_that_block_on_one_client_all_get_their_answers() {
    let (_peer, address) = Peer::start();
    let producer = Client::builder().address(address).connect().unwrap().producer();
    let send = |patience: u64| {
        let delivery = producer.send(&record(0, "v")).unwrap();
        let result = delivery.wait_for(Duration::from_micros(patience));
        result.or_else(|it| it.wait_for(PATIENCE)).unwrap().unwrap().offset.unwrap().0
    };
    let mut offsets: Vec<u64> = std::thread::scope(|scope| {
        let threads = [0, 50, 1_100, 20_000_000]
            .map(|patience| scope.spawn(move || Vec::from_iter((0..500).map(|_| send(patience)))));
        threads.into_iter().flat_map(|it| it.join().unwrap()).collect()
    });
    offsets.sort_unstable();
    assert_eq!(offsets, Vec::from_iter(0..2_000));
}

#[test]
fn blocked_thread_does_not_read_past_a_slow_callback() {
    let (_peer, address) = Peer::start();
    let producer = Client::builder().address(address).connect().unwrap().producer();
    let (gate, (entered, has_entered)) = (Arc::new(Mutex::new(())), std::sync::mpsc::channel());
    let (shared, closed) = (Arc::clone(&gate), gate.lock().unwrap());
    let slow = producer.on_delivery(move |_, _| {
        entered.send(()).unwrap();
        drop(shared.lock());
    });
    slow.send(&record(0, "v"), 0).unwrap();
    has_entered.recv_timeout(PATIENCE).unwrap();
    let result = producer.send(&record(0, "v")).unwrap().wait_for(Duration::from_millis(200));
    drop(closed);
    result.expect_err("only the IO thread may read").wait().unwrap();
}

/// Runs a function when it is woken.
struct OnWake<F>(F);

impl<F: Fn()> Wake for OnWake<F> {
    fn wake(self: Arc<Self>) {
        (self.0)();
    }
}

/// Sends a record, and makes the client's I/O thread run `act` when the record is delivered.
fn run_on_io_thread(producer: &Producer, act: impl Fn() + Send + Sync + 'static) {
    let waker = Waker::from(Arc::new(OnWake(act)));
    let is_pending = || {
        let delivery = pin!(producer.send(&record(0, "v")).unwrap());
        delivery.poll(&mut Context::from_waker(&waker)).is_pending()
    };
    while !is_pending() {}
}

fn producers_of_three_clients(address: SocketAddr) -> Vec<Producer> {
    (0..3).map(|_| Client::builder().address(address).connect().unwrap().producer()).collect()
}

/// Returns the I/O thread of each producer, found by delivering a record through it.
fn io_threads(producers: &[Producer]) -> HashSet<ThreadId> {
    let thread_of = |producer| {
        let (sender, threads) = std::sync::mpsc::channel();
        run_on_io_thread(producer, move || sender.send(std::thread::current().id()).unwrap());
        threads.recv_timeout(PATIENCE).unwrap()
    };
    producers.iter().map(thread_of).collect()
}

#[test]
fn each_client_has_its_own_io_thread() {
    let (_peer, address) = Peer::start();
    assert_eq!(io_threads(&producers_of_three_clients(address)).len(), 3);
}

#[test]
fn slow_callback_holds_up_no_other_client() {
    let (_peer, address) = Peer::start();
    let mut others = producers_of_three_clients(address);
    let slow = others.pop().unwrap();
    let (gate, (entered, has_entered)) = (Arc::new(Mutex::new(())), std::sync::mpsc::channel());
    let (shared, closed) = (Arc::clone(&gate), gate.lock().unwrap());
    let slow = slow.on_delivery(move |_, _| {
        entered.send(std::thread::current().id()).unwrap();
        drop(shared.lock());
    });
    slow.send(&record(0, "v"), 0).unwrap();
    let slow_thread = has_entered.recv_timeout(PATIENCE).unwrap();
    assert!(!io_threads(&others).contains(&slow_thread));
    drop(closed);
}

#[test]
fn code_inside_one_client_may_wait_for_another_client() {
    let (_peer, address) = Peer::start();
    let mut others = producers_of_three_clients(address);
    let (first, (sender, results)) = (others.pop().unwrap(), std::sync::mpsc::channel());
    run_on_io_thread(&first, move || {
        let is_delivered = |it: &Producer| it.send_all(&[record(0, "v")]).wait().is_ok();
        sender.send(others.iter().all(is_delivered)).unwrap();
    });
    assert_eq!(results.recv_timeout(PATIENCE), Ok(true));
}

#[test]
fn code_inside_one_client_may_wait_for_records_that_were_sent_outside_of_it() {
    let (_peer, address) = Peer::start();
    let first = producers_of_three_clients(address).remove(0);
    let linger = Duration::from_secs(3_600);
    let mut second =
        Client::builder().address(address).linger(linger).connect().unwrap().producer();
    let deliveries = Mutex::new(Some(second.send_all(&[record(0, "v")])));
    let (sender, steps) = std::sync::mpsc::channel();
    run_on_io_thread(&first, move || {
        let Some(deliveries) = deliveries.lock().unwrap().take() else { return };
        sender.send("waits").unwrap();
        deliveries.wait().unwrap();
        sender.send("delivered").unwrap();
    });
    assert_eq!(steps.recv_timeout(PATIENCE), Ok("waits"));
    std::thread::spawn(move || second.flush());
    assert_eq!(steps.recv_timeout(PATIENCE), Ok("delivered"));
}

#[test]
fn panic_on_an_io_thread_closes_only_its_own_client() {
    let (_peer, address) = Peer::start();
    let mut others = producers_of_three_clients(address);
    let (victim, (sender, has_run)) = (others.pop().unwrap(), std::sync::mpsc::channel());
    run_on_io_thread(&victim, move || {
        sender.send(()).unwrap();
        panic!("a faulty waker");
    });
    has_run.recv_timeout(PATIENCE).unwrap();
    io_threads(&others);
    assert!(victim.send(&record(0, "v")).and_then(block_on).is_err());
}

#[test]
fn batch_is_resent_after_a_lost_connection() {
    let (peer, address) = Peer::start();
    let client = Client::builder().address(address).connect().unwrap();
    let producer = client.producer();
    producer.send(&record(0, "a")).unwrap().wait().unwrap();
    peer.cuts.store(1, Ordering::Relaxed);
    let report = producer.send(&record(0, "b")).unwrap().wait().unwrap();
    assert_eq!(report.offset, Some(Offset(1)));
    assert_eq!(client.counters().batches_retried, 1);
}

#[test]
fn full_memory_budget_blocks_send_and_refuses_try_send() {
    let (_peer, address) = Peer::start();
    let client = Client::builder().address(address).memory_max(20_000).connect().unwrap();
    let mut producer = client.producer();
    let value = "v".repeat(5000);
    for _ in 0..200 {
        producer.send_and_forget(&record(0, &value)).unwrap();
    }
    let (mut refused, mut deliveries) = (0, Vec::new());
    for _ in 0..2000 {
        match producer.try_send(&record(0, &value)) {
            Ok(delivery) => deliveries.push(delivery),
            Err(error) => {
                assert_eq!(error, Error::Full);
                refused += 1;
            }
        }
    }
    assert!(refused > 0);
    producer.flush().unwrap();
    // These records may reuse the cell of a rejected record.
    deliveries.extend((0..2).map(|_| producer.send(&record(0, &value)).unwrap()));
    for (offset, delivery) in (200..).zip(deliveries) {
        assert_eq!(delivery.wait().unwrap().offset, Some(Offset(offset)));
    }
    assert_eq!(client.counters().records_failed, 0);
}

#[test]
fn unreachable_address_fails_at_the_deadline_and_drop_does_not_hang() {
    let address = closed_address();
    // On a busy machine, a short deadline can pass before the first connection attempt.
    let mut timeout = Duration::from_millis(100);
    loop {
        let client =
            Client::builder().address(address).delivery_timeout(timeout).connect_lazy().unwrap();
        let error = client.producer().send(&record(0, "a")).unwrap().wait().unwrap_err();
        if error.to_string().contains(&format!("{address}: Connection refused")) {
            break;
        }
        timeout *= 4;
        assert!(timeout < PATIENCE, "{error}");
    }
    let client = Client::builder().address(address).connect_lazy().unwrap();
    let delivery = client.producer().send(&record(0, "a")).unwrap();
    drop(client);
    assert_eq!(delivery.wait().unwrap_err(), Error::Closed);
}

#[test]
fn dropping_the_client_delivers_the_last_record() {
    let (_peer, address) = Peer::start();
    let client = Client::builder().address(address).connect().unwrap();
    // The first record of a client waits for metadata.
    client.producer().send_and_forget(&record(0, "last words")).unwrap();
    drop(client);
    let client = Client::builder().address(address).connect().unwrap();
    let mut consumer = client.consumer();
    consumer.assign("t", 0, Position::Offset(Offset(0)));
    let read = consumer.next_record(PATIENCE).unwrap().expect("the record");
    assert_eq!(read.value(), Some(&b"last words"[..]));
}

#[test]
fn unreachable_brokers_are_an_error_and_not_the_end_of_the_data() {
    let address = closed_address();
    let timeout = Duration::from_millis(300);
    let builder = Client::builder().address("no-such-host.invalid:7420").address(address);
    let client = builder.delivery_timeout(timeout).connect_lazy().unwrap();
    let mut consumer = client.consumer();
    consumer.assign("t", 0, Position::Offset(Offset(0)));
    let mut records = consumer.records().until_idle(Duration::from_millis(10));
    assert!(matches!(records.next().unwrap().unwrap_err().error, Error::Unreachable(_)));

    let (_peer, address) = Peer::start();
    let client = Client::builder().address(address).connect().unwrap();
    let mut consumer = client.consumer();
    consumer.assign("t", 0, Position::Offset(Offset(0)));
    assert!(consumer.records().until_idle(Duration::from_millis(10)).next().is_none());
}

#[test]
fn connect_names_each_dead_address_of_a_list_and_finds_the_live_one() {
    let (dead, (_peer, live)) = (closed_address(), Peer::start());
    let named = format!("localhost:{}", dead.port());
    let error =
        Client::builder().address(format!("{dead}, {named}")).connect().unwrap_err().to_string();
    assert!(
        error.contains(&format!("{dead}: Connection refused")) && error.contains(&named),
        "{error}"
    );
    let builder = Client::builder().address(format!("{dead},localhost:{}", live.port()));
    for client in [builder.clone().connect(), builder.connect_lazy()] {
        client.unwrap().producer().send(&record(0, "a")).unwrap().wait().unwrap();
    }
}

#[test]
fn async_send_all_waits_for_room_and_keeps_the_order() {
    let (_peer, address) = Peer::start();
    let reports = block_on(async {
        let client =
            Client::builder().address(address).memory_max(2_000).connect_async().await.unwrap();
        client.producer().send_all(&[record(0, "value"); 500]).await.await.unwrap()
    });
    assert!(reports.iter().map(|it| it.offset).eq((0..500).map(|it| Some(Offset(it)))));
}
