//! The administrator's first job: it creates the planned topics, and adds partitions while the topics are in use.

use corelog::engine::{AdminReply, AdminRequest, RequestId};
use corelog::{Error, ErrorCode};
use corelog_protocol::message::{
    TopicAlter, TopicChanges, TopicConfig, TopicCreate, TopicSettings,
};

use super::{ADMIN, topic_name};
use crate::world::Cx;
use crate::world::plan::Plan;
use crate::world::pools::TOPIC_POOL;

#[derive(Debug, Default)]
pub struct Topics {
    /// Number of topics that exist.
    created: usize,
    /// Number of topics that have all their partitions.
    grown: usize,
    request: Option<RequestId>,
    /// Set if no broker had the pool, in which case the remaining topics are created without one.
    lacks_pool: bool,
}

impl Topics {
    pub fn are_created(&self, plan: &Plan) -> bool {
        self.created == plan.topics.len()
    }

    pub fn are_grown(&self, plan: &Plan) -> bool {
        self.grown == plan.topics.len()
    }

    /// Number of partitions that a topic is known to have.
    pub fn partitions_of(&self, cx: &Cx, topic: usize) -> u32 {
        let plan = cx.plan().topics[topic];
        if topic < self.grown { plan.partitions } else { plan.begins }
    }

    pub fn work(&mut self, cx: &mut Cx) {
        if self.request.is_some() {
            return;
        }
        let request = if let Some(topic) = cx.plan().topics.get(self.created) {
            let settings = TopicSettings {
                partitions: topic.begins,
                replicas: 0,
                retention_ms: topic.kept.age_ms,
                retention_bytes: topic.kept.bytes,
                cleanup: topic.kept.cleanup,
            };
            let is_pooled =
                cx.plan().has_pools && !self.lacks_pool && self.created.is_multiple_of(2);
            AdminRequest::call(TopicCreate {
                name: topic_name(self.created),
                settings,
                configs: Vec::from_iter(is_pooled.then(|| TopicConfig::pool(TOPIC_POOL))),
                timeout_ms: 0,
            })
        } else {
            let partitions = Some(cx.plan().topics[self.grown].partitions);
            let changes = TopicChanges { partitions, force: true, ..TopicChanges::default() };
            AdminRequest::call(TopicAlter {
                name: topic_name(self.grown),
                changes,
                configs: Vec::new(),
                timeout_ms: 0,
            })
        };
        self.request = Some(cx.ask(ADMIN, request));
    }

    pub fn on_answered(&mut self, cx: &mut Cx, id: RequestId, answer: &Result<AdminReply, Error>) {
        if self.request.take_if(|request| *request == id).is_none() {
            return;
        }
        self.lacks_pool |=
            matches!(answer, Err(error) if error.code() == Some(ErrorCode::InvalidConfig));
        // An earlier request whose response was lost may have created the topic.
        let exists = matches!(answer, Err(Error::Refused(refusal)) if refusal.code == ErrorCode::TopicExists);
        if !self.are_created(cx.plan()) && (answer.is_ok() || exists) {
            self.created += 1;
            cx.count("topics created");
        } else if self.are_created(cx.plan()) && answer.is_ok() {
            let topic = cx.plan().topics[self.grown];
            self.grown += 1;
            cx.count_many("partitions added", u64::from(topic.partitions - topic.begins));
        }
        let are_created = self.are_created(cx.plan());
        if are_created {
            for other in 1..cx.client_count() {
                let delay = 1 + cx.below(5_000_000);
                cx.plan_work(other, delay);
            }
        }
        // Topics grow while they are in use.
        let most = if are_created && !cx.is_ending() { 1_000_000_000 } else { 10_000_000 };
        let pause = 1 + cx.below(most);
        cx.plan_work(ADMIN, pause);
    }
}
