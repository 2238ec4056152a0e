//! Transactions in all their forms, beside readers of committed records. `check/transactions.rs` judges them.
//!
//! | file | subject |
//! | --- | --- |
//! | `producer.rs` | producers that share a few transactional ids, and so fence each other. They write records, accept jobs, and move offsets |
//! | `calls.rs` | their requests: native, atomic, and Kafka's in versions 1 and 2 |
//! | `auditor.rs` | creates the topics, reads them from any replica, and compares everything after the faults |
//! | `wire.rs` | connections to Kafka's port, on which a request may be delivered much later |

mod auditor;
mod calls;
mod producer;
mod wire;

use std::collections::BTreeMap;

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
const PLAIN: &str = "ledger";
/// A compacted topic beside it.
const KEYED: &str = "accounts";
const PARTITIONS: u32 = 3;
const QUEUE: &str = "transfers";
/// Native producers are members of the first group. Each transactional id of Kafka's producers has one of the others to itself.
pub(super) const GROUPS: [&str; 4] = ["copiers", "id-0", "id-1", "id-2"];

#[derive(Debug, Default)]
pub struct Transactions {
    check: TransactionCheck,
    auditor: Option<Auditor>,
    producers: BTreeMap<usize, Producer>,
}

impl Transactions {
    pub fn work(&mut self, cx: &mut Cx, client: usize) {
        if let Some(producer) = self.producers.get_mut(&client) {
            return producer.work(cx, &mut self.check);
        }
        let auditor = self.auditor.get_or_insert_with(|| Auditor::new(client));
        auditor.work(cx);
        if auditor.is_prepared() && self.producers.is_empty() {
            let others = [Dialect::Native, Dialect::Atomic, Dialect::KafkaOne, Dialect::KafkaTwo];
            for dialect in others.into_iter().chain([Dialect::Native, others[cx.below(4) as usize]])
            {
                let client = cx.add_client(Role::Transactions, |_| {});
                self.producers.insert(client, Producer::new(cx, client, dialect));
                cx.plan_work(client, 1);
            }
        }
    }

    pub fn on_answered(
        &mut self,
        cx: &mut Cx,
        client: usize,
        id: corelog::engine::RequestId,
        answer: Result<AdminReply, Error>,
    ) {
        match (self.producers.get_mut(&client), &mut self.auditor) {
            (Some(producer), _) => producer.on_answered(cx, &mut self.check, id, answer),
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

    /// Whether all transactions have ended, and the auditor has found everything as they left it.
    pub fn have_recovered(&mut self, cx: &mut Cx, waited: u64) -> bool {
        let Some(auditor) = &mut self.auditor else { return true };
        let busy = self.producers.values().find(|producer| !producer.is_idle());
        is_beyond_promises(cx)
            || auditor.audit(cx, &self.check, waited, busy.map(|producer| format!("{producer:?}")))
    }
}

/// Whether entries are lost on every replica. An outcome may be among them, and then only an operator can end the transaction.
fn is_beyond_promises(cx: &Cx) -> bool {
    cx.is_damaged() || cx.plan().theme == Theme::Decay
}

fn judge(cx: &mut Cx, checked: Checked) {
    if !is_beyond_promises(cx) {
        cx.check(checked);
    }
}

fn partition_id(cx: &Cx, topic: &str, index: u32) -> PartitionId {
    cx.latest_metadata()
        .topic(topic)
        .and_then(|topic| topic.partition(index))
        .expect("the auditor has created it")
}

/// The broker that leads a partition, or any broker while none does.
fn leader_of(cx: &mut Cx, topic: &str, index: u32) -> usize {
    let state = cx.latest_metadata();
    let leader = state
        .topic(topic)
        .and_then(|topic| state.lane(topic.assignments[index as usize].lane)?.leader_id());
    leader
        .map_or_else(|| cx.below(cx.plan().brokers as u64) as usize, |leader| leader.0 as usize - 1)
}
