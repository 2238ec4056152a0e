//! Repeatedly creates, fills and deletes topics, so that segments expire on all replicas at the same time, whichever
//! broker is the leader. A deleted topic is purged at once, purged later, left to its grace period, or undeleted. An
//! undeleted topic stays until the end of the run, where all its records are read back.

use corelog::engine::{AdminReply, AdminRequest, RequestId};
use corelog::{Durability, Error, ErrorCode};
use corelog_protocol::ids::TopicId;
use corelog_protocol::message::{
    AdminAnswer, TopicCreate, TopicDelete, TopicPurge, TopicSettings, TopicUndelete,
};

use super::records::Sender;
use super::{Role, topic_name};
use crate::world::Cx;

const PARTITIONS: u32 = 2;
const BURST: u32 = 20;
/// At most this many topics are undeleted or left in their grace period, because they keep their disk space.
const KEPT_MAX: u32 = 3;

#[derive(Debug)]
pub struct Churn {
    sender: Sender,
    topic: Option<usize>,
    request: Option<RequestId>,
    step: ChurnStep,
    kept_count: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ChurnStep {
    Create,
    /// The number of records still to be written.
    Fill(u32),
    Delete {
        purge: bool,
        /// Whether an earlier request may still arrive, and would delete the topic again after an undelete.
        is_retry: bool,
    },
    Undelete(TopicId),
    Purge(TopicId),
    /// Writes to an undeleted topic once more.
    Refill,
}

impl Churn {
    pub fn new(cx: &mut Cx) -> Self {
        let producer = cx.checks_mut().history.add_producer();
        let client = cx.add_client(Role::Churn, |_| {});
        let sender = Sender { client, producer, delivery: None };
        Self { sender, topic: None, request: None, step: ChurnStep::Create, kept_count: 0 }
    }

    pub fn work(&mut self, cx: &mut Cx) {
        let Self { sender, topic, request: None, step, .. } = *self else { return };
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
                    _ => ChurnStep::Delete { purge: cx.below(4) == 0, is_retry: false },
                };
                let pause = 1 + cx.below(200_000_000);
                cx.plan_work(client, pause);
            }
            ChurnStep::Refill => {
                cx.produce(sender, topic, None, value_bytes, Durability::QuorumDurable);
                (self.topic, self.step) = (None, ChurnStep::Create);
                return cx.plan_work(client, 1);
            }
            ChurnStep::Undelete(id) => {
                asked = Some(AdminRequest::call(TopicUndelete { id, name, force: false }))
            }
            ChurnStep::Purge(id) => asked = Some(AdminRequest::call(TopicPurge { ids: vec![id] })),
            ChurnStep::Delete { purge, .. } => {
                cx.checks_mut().history.on_deleting(topic);
                asked = Some(AdminRequest::call(TopicDelete { name, timeout_ms: 0, purge }));
            }
        }
        let asked = asked.map(|request| cx.ask(client, request));
        (self.topic, self.request, self.step) = (Some(topic), asked, next);
    }

    /// Handles the response to a request. All requests except creations are retried until their effect is certain.
    pub fn on_answered(&mut self, cx: &mut Cx, answer: &Result<AdminReply, Error>) {
        let is_done = match answer {
            Ok(_) | Err(Error::UnknownTopic(_)) => true,
            Err(Error::Refused(refusal)) => refusal.code == ErrorCode::UnknownTopic,
            Err(_) => false,
        };
        let records = if cx.plan().brokers == 1 { BURST } else { 3 * BURST };

        self.request = None;
        self.step = match self.step {
            ChurnStep::Create => ChurnStep::Fill(records),
            ChurnStep::Delete { purge, .. } if !is_done => {
                ChurnStep::Delete { purge, is_retry: true }
            }
            ChurnStep::Delete { purge, is_retry } => {
                cx.count("topics deleted");
                self.after_deletion(cx, purge, is_retry, answer)
            }
            ChurnStep::Undelete(id) if is_done => self.after_undelete(cx, id),
            ChurnStep::Purge(_) if is_done => {
                cx.count("topics purged");
                ChurnStep::Create
            }
            step => step,
        };
        if self.step == ChurnStep::Create {
            self.topic = None;
        }

        let pause = 1 + cx.below(500_000_000);
        cx.plan_work(self.sender.client, pause);
    }

    fn after_deletion(
        &mut self,
        cx: &mut Cx,
        purge: bool,
        is_retry: bool,
        answer: &Result<AdminReply, Error>,
    ) -> ChurnStep {
        let Ok(AdminReply::Call(AdminAnswer::TopicDelete(deleted))) = answer else {
            return ChurnStep::Create;
        };
        if purge {
            return ChurnStep::Create;
        }

        let may_keep = self.kept_count < KEPT_MAX && cx.plan().has_roomy_disks();
        let step = match cx.below(4) {
            0 | 1 if may_keep && !is_retry => ChurnStep::Undelete(deleted.id),
            2 if may_keep => ChurnStep::Create,
            _ => return ChurnStep::Purge(deleted.id),
        };
        self.kept_count += 1;
        step
    }

    /// A retry gets the same refusal whether the first attempt has succeeded or the grace period has ended, so the
    /// committed metadata decides.
    fn after_undelete(&self, cx: &mut Cx, id: TopicId) -> ChurnStep {
        let is_live = cx.checks().commits.expired.state().topic_with_id(id).is_some();
        let Some(topic) = self.topic.filter(|_| is_live) else { return ChurnStep::Create };

        cx.checks_mut().history.on_undeleted(topic);
        cx.count("topics undeleted");
        ChurnStep::Refill
    }
}
