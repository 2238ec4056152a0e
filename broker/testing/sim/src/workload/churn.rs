//! Repeatedly creates, fills and deletes topics, so that segments expire on all replicas at the same time, whichever
//! broker is the leader.

use corelog::engine::{AdminReply, AdminRequest, RequestId};
use corelog::{Durability, Error, ErrorCode};
use corelog_protocol::message::{TopicCreate, TopicDelete, TopicSettings};

use super::records::Sender;
use super::{Role, topic_name};
use crate::world::Cx;

const PARTITIONS: u32 = 2;
const BURST: u32 = 20;

#[derive(Debug)]
pub struct Churn {
    sender: Sender,
    topic: Option<usize>,
    request: Option<RequestId>,
    step: ChurnStep,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ChurnStep {
    Create,
    /// The number of records still to be written.
    Fill(u32),
    Delete,
}

impl Churn {
    pub fn new(cx: &mut Cx) -> Self {
        let producer = cx.checks_mut().history.add_producer();
        let client = cx.add_client(Role::Churn, |_| {});
        let sender = Sender { client, producer, delivery: None };
        Self { sender, topic: None, request: None, step: ChurnStep::Create }
    }

    pub fn work(&mut self, cx: &mut Cx) {
        let Self { sender, topic, request: None, step } = *self else { return };
        let client = sender.client;
        if cx.is_ending() {
            return;
        }
        let topic = topic.unwrap_or_else(|| cx.checks_mut().history.add_topic(Default::default()));
        let name = topic_name(topic);
        // In a cluster, the values are large enough to fill segments.
        let value_bytes = if cx.plan().brokers == 1 { 100 } else { 4_000 };
        let (mut asked, mut next) = (None, step);
        match step {
            ChurnStep::Create => {
                let settings = TopicSettings::unlimited(PARTITIONS);
                asked = Some(AdminRequest::call(TopicCreate {
                    name,
                    settings,
                    configs: Vec::new(),
                    timeout_ms: 0,
                }));
            }
            ChurnStep::Fill(left) => {
                for _ in 0..BURST {
                    cx.produce(sender, topic, None, value_bytes, Durability::QuorumDurable);
                }
                next = match left.checked_sub(BURST) {
                    Some(left @ 1..) => ChurnStep::Fill(left),
                    _ => ChurnStep::Delete,
                };
                let pause = 1 + cx.below(200_000_000);
                cx.plan_work(client, pause);
            }
            ChurnStep::Delete => {
                cx.checks_mut().history.on_deleting(topic);
                asked = Some(AdminRequest::call(TopicDelete { name, timeout_ms: 0 }));
            }
        }
        let asked = asked.map(|request| cx.ask(client, request));
        (self.topic, self.request, self.step) = (Some(topic), asked, next);
    }

    /// Handles the response to a topic creation or deletion. Only deletions are retried, until the topic is known to be
    /// gone.
    pub fn on_answered(&mut self, cx: &mut Cx, answer: &Result<AdminReply, Error>) {
        let is_done = match answer {
            Ok(_) | Err(Error::UnknownTopic(_)) => true,
            Err(Error::Refused(refusal)) => refusal.code == ErrorCode::UnknownTopic,
            Err(_) => false,
        };
        let records = if cx.plan().brokers == 1 { BURST } else { 3 * BURST };
        let Self { topic, request, step, .. } = self;
        *request = None;
        match step {
            ChurnStep::Create => *step = ChurnStep::Fill(records),
            ChurnStep::Delete if is_done => {
                (*topic, *step) = (None, ChurnStep::Create);
                cx.count("topics deleted");
            }
            _ => {}
        }
        let pause = 1 + cx.below(500_000_000);
        cx.plan_work(self.sender.client, pause);
    }
}
