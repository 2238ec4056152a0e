//! The audit log writer: a thread that writes each line as JSON to the broker's log and to the `__audit` topic.
//!
//! It writes to the topic as an ordinary producer, using the cluster key. It never blocks on the topic, so the lines
//! reach the broker's log even if there is no quorum or the disk is full. `corelog_driver::audit` collects the lines.
//!
//! An administrative change waits until the topic has the line of its request, but only while the topic responds.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender, TryRecvError};
use std::time::{Duration, Instant, UNIX_EPOCH};
use std::{io, thread};

use corelog::{Client, Delivery, Error, ErrorCode, Record};
use corelog_controller::topic::AUDIT_TOPIC;
use corelog_driver::audit::{
    AuditEvent, AuditLine, AuditLog, ChangeDescription, Flush, LineQueue, WINDOW,
};
use corelog_driver::keys::{KeyHolder, Keyring};
use corelog_protocol::ids::BrokerId;
use serde::Serialize;

use crate::own_client;

/// Interval at which the writer polls for new lines.
const INTERVAL: Duration = Duration::from_millis(100);
/// Backoff after a line could not be written to the topic.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// How long a change or a shutdown waits for a reply from the topic.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// The polling interval during that wait.
const WAIT_INTERVAL: Duration = Duration::from_micros(500);
const IN_FLIGHT_BYTES_MAX: usize = 1 << 20;

/// The audit log writer. Dropping it stops the thread, and writes the remaining lines only to the broker's log.
#[derive(Debug)]
pub struct AuditWriter {
    broker: BrokerId,
    log: Arc<AuditLog>,
    /// Asks the thread to finish. The thread drops the enclosed sender when it is done.
    finish: Sender<Sender<()>>,
}

impl AuditWriter {
    /// `address` is the address on which the broker listens for clients.
    pub fn start(
        broker: BrokerId,
        address: SocketAddr,
        keyring: Arc<Keyring>,
        log: Arc<AuditLog>,
    ) -> io::Result<Self> {
        let (finish, finish_requests) = mpsc::channel();
        let store = Store {
            broker,
            address,
            key_version: keyring.key_version(),
            keyring,
            log: Arc::clone(&log),
            waiting: LineQueue::default(),
            in_flight: Vec::new(),
            sent_at: Instant::now(),
            flushes_waiting: Vec::new(),
            flushes_in_flight: Vec::new(),
            client: None,
            paused_until: Instant::now(),
        };
        thread::Builder::new()
            .name("corelog-audit".into())
            .spawn(move || run(store, &finish_requests))?;
        Ok(Self { broker, log, finish })
    }

    /// Gives pending lines a moment to reach the topic, and stops the thread.
    pub fn finish(&self) {
        let (done, finished) = mpsc::channel();
        if self.finish.send(done).is_ok() {
            self.log.wake_writer();
            _ = finished.recv_timeout(2 * WAIT_MAX);
        }
    }
}

impl Drop for AuditWriter {
    fn drop(&mut self) {
        write_to_log(self.broker, &self.log, true);
    }
}

fn run(mut store: Store, finish_requests: &Receiver<Sender<()>>) {
    // If the key was changed while the broker was stopped, this audit line shows a different fingerprint and so reveals
    // the change.
    let mut audited_key_version = store.audit_key("load cluster key");

    store.log.register_writer();
    let mut window_start = Instant::now();
    let _done = loop {
        let is_awaited = !store.flushes_waiting.is_empty() || !store.flushes_in_flight.is_empty();
        thread::park_timeout(if is_awaited { WAIT_INTERVAL } else { INTERVAL });
        match finish_requests.try_recv() {
            Ok(done) => break done,
            Err(TryRecvError::Disconnected) => return,
            Err(TryRecvError::Empty) => {}
        }
        if store.keyring.key_version() != audited_key_version {
            audited_key_version = store.audit_key("rotate cluster key");
        }

        let ends_window = window_start.elapsed() >= WINDOW;
        if ends_window {
            window_start = Instant::now();
        }
        for flush in store.log.take_flushes() {
            // The topic may be back, so try it again for this change.
            store.paused_until = Instant::now();
            store.flushes_waiting.push(flush);
        }
        store.add(write_to_log(store.broker, &store.log, ends_window));
        store.advance();

        // If nothing is in flight, then either all lines are stored or the topic has just failed.
        if store.in_flight.is_empty() || store.sent_at.elapsed() > WAIT_MAX {
            store.flushes_in_flight.clear();
            store.flushes_waiting.clear();
        }
    };
    store.add(write_to_log(store.broker, &store.log, true));
    let deadline = Instant::now() + WAIT_MAX;
    store.advance();
    while !store.in_flight.is_empty() && Instant::now() < deadline {
        thread::sleep(WAIT_INTERVAL);
        store.advance();
    }
}

/// Takes the pending lines, writes them to the broker's log, and returns them.
fn write_to_log(broker: BrokerId, log: &AuditLog, ends_window: bool) -> Vec<AuditLine> {
    let mut lines = log.take_lines();
    if ends_window {
        lines.extend(log.end_window());
    }
    for line in &lines {
        tracing::info!(target: "audit", "{}", to_json(broker, line));
    }
    lines
}

/// The lines that are still to be written to the topic.
struct Store {
    broker: BrokerId,
    address: SocketAddr,
    keyring: Arc<Keyring>,
    log: Arc<AuditLog>,
    waiting: LineQueue,
    in_flight: Vec<(AuditLine, Delivery)>,
    sent_at: Instant,
    /// The changes whose lines may still be in `waiting`, and those whose lines have all been sent.
    flushes_waiting: Vec<Flush>,
    flushes_in_flight: Vec<Flush>,
    /// The client that writes to the topic. `None` before the first line, and reset to `None` after a failure or a
    /// change of the cluster key.
    client: Option<Client>,
    /// The version of the cluster key at the last check. The client's certificate is at least as new.
    key_version: u64,
    paused_until: Instant,
}

impl Store {
    /// Records the cluster key that is in use, and returns its version.
    fn audit_key(&self, operation: &'static str) -> u64 {
        let version = self.keyring.key_version();
        let change = ChangeDescription::of_cluster(operation)
            .with("fingerprint", self.keyring.key().fingerprint());
        self.log.record(AuditEvent::on_host(change));
        version
    }

    fn add(&mut self, lines: impl IntoIterator<Item = AuditLine>) {
        let dropped = lines.into_iter().map(|line| self.waiting.push(line)).sum();
        self.log.count_unstored(dropped);
    }

    /// Sends the next lines once the results of the previous lines have arrived. Never blocks.
    fn advance(&mut self) {
        if !self.in_flight.iter().all(|(_, delivery)| delivery.is_done()) {
            return;
        }
        for (line, delivery) in std::mem::take(&mut self.in_flight) {
            if let Err(error) = delivery.wait() {
                // If the outcome is unknown, resending may write the line to the topic twice. A duplicate is better
                // than a lost line.
                self.add([line]);
                // A new client gets a new certificate, which helps after a key rotation.
                let is_disk_full = matches!(&error, Error::Refused(refusal) if refusal.code == ErrorCode::StorageFull);
                if !is_disk_full {
                    self.close_client();
                }
                self.pause(&error);
            }
        }
        self.flushes_in_flight.clear();

        // Replace the client whenever the key changes. After two rotation steps, the old client's certificate would no
        // longer be accepted.
        let key_version = self.keyring.key_version();
        if std::mem::replace(&mut self.key_version, key_version) != key_version {
            self.close_client();
        }
        let mut bytes = 0;
        while bytes < IN_FLIGHT_BYTES_MAX
            && Instant::now() >= self.paused_until
            && let Some(line) = self.waiting.pop()
        {
            bytes += line.event.bytes();
            match self.send(&line) {
                Ok(delivery) => self.in_flight.push((line, delivery)),
                Err(error) => {
                    self.add([line]);
                    self.pause(&error);
                }
            }
        }
        self.sent_at = Instant::now();
        if self.waiting.is_empty() {
            self.flushes_in_flight.append(&mut self.flushes_waiting);
        }
    }

    fn send(&mut self, line: &AuditLine) -> io::Result<Delivery> {
        let client = match &mut self.client {
            Some(client) => client,
            none => {
                let builder = own_client::builder(&self.keyring, KeyHolder::Superuser, None)?;
                let address = own_client::dialable(self.address);
                none.insert(builder.name("corelog-audit").address(address).connect_lazy()?)
            }
        };
        let json = to_json(self.broker, line);
        let since_epoch = line.time.duration_since(UNIX_EPOCH).unwrap_or_default();
        let mut record = Record::to(AUDIT_TOPIC).value(&json).partition(0);
        record.timestamp_ms = i64::try_from(since_epoch.as_millis()).ok();
        client.producer().try_send(&record).map_err(io::Error::other)
    }

    /// Closes the client. Its failures need not be reported, because the affected lines are in the broker's log and are
    /// resent if there is time.
    fn close_client(&mut self) {
        _ = self.client.take().map(Client::close);
    }

    fn pause(&mut self, error: &dyn std::error::Error) {
        if Instant::now() >= self.paused_until {
            tracing::debug!(%error, "cannot store audit lines in {AUDIT_TOPIC}: trying again");
        }
        self.paused_until = Instant::now() + RETRY_PAUSE;
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        self.close_client();
    }
}

/// The fields of a line, in output order. Their names are part of the public interface.
#[derive(Serialize)]
struct Fields<'a> {
    time: String,
    broker: u32,
    port: &'a str,
    address: IpAddr,
    principal: &'a str,
    mechanism: &'a str,
    operation: &'a str,
    resource: &'a str,
    details: &'a BTreeMap<String, String>,
    result: &'a str,
    rule: &'a str,
    reason: &'a str,
    count: u64,
}

fn to_json(broker: BrokerId, line: &AuditLine) -> String {
    let AuditEvent { actor, operation, resource, details, result, rule, reason } = &line.event;
    let fields = Fields {
        time: humantime::format_rfc3339_millis(line.time.max(UNIX_EPOCH)).to_string(),
        broker: broker.0,
        port: actor.port,
        address: actor.address,
        principal: &actor.principal,
        mechanism: actor.mechanism,
        operation,
        resource,
        details,
        result: result.name(),
        rule,
        reason,
        count: line.count,
    };
    serde_json::to_string(&fields).expect("texts and numbers are valid JSON")
}
