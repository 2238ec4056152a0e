//! All forms of transactions, running alongside read-committed consumers. `check/transactions.rs` verifies them. The
//! producers share a few transactional ids, and so fence each other.
//!
//! | file | subject |
//! | --- | --- |
//! | `application.rs` | applications built on the real client library. They write records, accept jobs, and move offsets |
//! | `script.rs` | the calls that make one of their transactions |
//! | `driver.rs` | requests, time and random numbers for the client's futures |
//! | `transport.rs` | delays those requests, and drops their responses |
//! | `producer.rs` | an imitation of Kafka's producer, since no real one runs in virtual time |
//! | `calls.rs` | its requests, in versions 1 and 2 of Kafka's transactions |
//! | `auditor.rs` | creates the topics, reads them from any replica, and compares everything after the faults |
//! | `wire.rs` | connections to the Kafka port, on which a request may be delivered much later |

mod application;
mod auditor;
mod calls;
pub(super) mod driver;
mod producer;
mod script;
mod transport;
mod wire;

use std::collections::BTreeMap;

use application::Application;
use auditor::Auditor;
use corelog::Error;
use corelog::engine::AdminReply;
use corelog_protocol::ids::PartitionId;
use producer::{Dialect, Producer};

use super::Role;
use super::kafka::StreamEvent;
use crate::check::transactions::TransactionCheck;
use crate::trace::Checked;
use crate::world::Cx;
use crate::world::plan::Theme;

const MILLIS: u64 = 1_000_000;
/// This topic keeps everything, and its records are the jobs of `QUEUE`.
pub(super) const PLAIN: &str = "ledger";
/// A compacted topic, used in addition to `PLAIN`.
pub(super) const KEYED: &str = "accounts";
const PARTITIONS: u32 = 3;
const QUEUE: &str = "transfers";
/// Consumer groups: the first for the native applications, then one for each transactional id of the Kafka producers.
pub(super) const GROUPS: [&str; 4] = ["copiers", "id-0", "id-1", "id-2"];

#[derive(Debug, Default)]
pub struct Transactions {
    pub check: TransactionCheck,
    auditor: Option<Auditor>,
    applications: BTreeMap<usize, Application>,
    producers: BTreeMap<usize, Producer>,
}

/// A record that the checker knows.
#[derive(Debug)]
struct DrawnRecord {
    key: [u8; 8],
    value: Vec<u8>,
}

impl Transactions {
    pub fn work(&mut self, cx: &mut Cx, client: usize) {
        if let Some(application) = self.applications.get_mut(&client) {
            return application.work(cx, &mut self.check);
        }
        if let Some(producer) = self.producers.get_mut(&client) {
            return producer.work(cx, &mut self.check);
        }
        let auditor = self.auditor.get_or_insert_with(|| Auditor::new(client));
        auditor.work(cx);
        if auditor.is_prepared() && self.producers.is_empty() {
            self.add_producers(cx);
        }
    }

    /// Adds a producer of each kind, a second member of the group, and one more of any kind.
    fn add_producers(&mut self, cx: &mut Cx) {
        let mut are_atomic = vec![false, false, true];
        let mut dialects = vec![Dialect::KafkaOne, Dialect::KafkaTwo];
        match cx.chance(1, 2) {
            true => are_atomic.push(cx.chance(1, 2)),
            false => dialects.push(dialects[cx.below(2) as usize]),
        }

        for is_atomic in are_atomic {
            let (client, application) = Application::new(cx, is_atomic);
            self.applications.insert(client, application);
            cx.plan_work(client, 1);
        }
        for dialect in dialects {
            let client = cx.add_client(Role::Transactions, |_| {});
            self.producers.insert(client, Producer::new(cx, client, dialect));
            cx.plan_work(client, 1);
        }
    }

    pub fn on_answered(
        &mut self,
        cx: &mut Cx,
        client: usize,
        id: corelog::engine::RequestId,
        answer: Result<AdminReply, Error>,
    ) {
        if let Some(application) = self.applications.get_mut(&client) {
            return application.on_answered(cx, &mut self.check, id, answer);
        }
        match (self.producers.get_mut(&client), &mut self.auditor) {
            (Some(producer), _) => producer.on_offsets(answer),
            (None, Some(auditor)) => auditor.on_answered(answer),
            (None, None) => {}
        }
    }

    pub fn on_stream_event(
        &mut self,
        cx: &mut Cx,
        client: usize,
        stream: usize,
        event: StreamEvent,
    ) {
        match (self.producers.get_mut(&client), &mut self.auditor) {
            (Some(producer), _) => producer.on_stream_event(cx, &mut self.check, stream, event),
            (None, Some(auditor)) => auditor.on_stream_event(cx, &mut self.check, stream, event),
            (None, None) => {}
        }
    }

    /// Whether all transactions have ended, and the auditor has confirmed that the state matches their outcomes.
    pub fn have_recovered(&mut self, cx: &mut Cx, waited: u64) -> bool {
        let Some(auditor) = &mut self.auditor else { return true };
        let application = self.applications.values().find(|application| !application.is_idle());
        let producer = self.producers.values().find(|producer| !producer.is_idle());
        let busy = application
            .map(|application| format!("{application:?}"))
            .or_else(|| producer.map(|producer| format!("{producer:?}")));
        is_beyond_promises(cx) || auditor.audit(cx, &self.check, waited, busy)
    }
}

/// Whether entries were lost on every replica. They may include a transaction's outcome, in which case only an operator
/// can end the transaction.
fn is_beyond_promises(cx: &Cx) -> bool {
    cx.is_damaged() || cx.plan().theme == Theme::Decay
}

fn judge(cx: &mut Cx, checked: Checked) {
    if !is_beyond_promises(cx) {
        cx.check(checked);
    }
}

fn draw_timeout_ms(cx: &mut Cx) -> u32 {
    [150, 600, 2_000][cx.below(3) as usize]
}

/// Draws the records of transaction `number` for one batch.
fn draw_records(
    cx: &mut Cx,
    check: &mut TransactionCheck,
    number: u32,
    topic: &str,
    index: u32,
) -> Vec<DrawnRecord> {
    let partition = partition_id(cx, topic, index);
    let count = 1 + cx.below(3);
    let draw = |_| DrawnRecord {
        // The key range advances with the transactions, so the last record of an old key is never replaced.
        key: (cx.below(4) + u64::from(number / 8)).to_le_bytes(),
        value: check.add_record(number, partition, topic == KEYED).value(),
    };
    (0..count).map(draw).collect()
}

fn partition_id(cx: &Cx, topic: &str, index: u32) -> PartitionId {
    cx.latest_metadata()
        .topic(topic)
        .and_then(|topic| topic.partition(index))
        .expect("the auditor has created it")
}

/// Returns the leader of a partition, or any broker while the partition has no leader.
fn leader_of(cx: &mut Cx, topic: &str, index: u32) -> usize {
    let state = cx.latest_metadata();
    let leader = state
        .topic(topic)
        .and_then(|topic| state.lane(topic.assignments[index as usize].lane)?.leader_id());
    leader
        .map_or_else(|| cx.below(cx.plan().brokers as u64) as usize, |leader| leader.0 as usize - 1)
}
