//! The work of producers and administrators.

use corelog::engine::{AdminReply, AdminRequest, Monotonic, RequestId};
use corelog::{Durability, Error, Record};
use corelog_protocol::ErrorCode;
use corelog_protocol::message::{TopicChanges, TopicSettings};

use super::World;
use super::clients::{Role, topic_name};
use super::plan::{ProducerPlan, Theme};
use crate::check::record::{VALUE_BYTES_MIN, key_of, write_value};

impl World {
    pub(super) fn ask(&mut self, client: usize, request: AdminRequest) -> RequestId {
        let deadline = Monotonic(self.now + 3_000_000_000);
        self.with_client(client, |engine, now, effects| {
            engine.request(now, request, deadline, effects)
        })
    }

    pub(super) fn admin_work(&mut self, client: usize) {
        let Role::Admin { created, grown, request: None } = self.clients[client].role else {
            return;
        };
        if client != 0 {
            return;
        }
        if grown == self.plan.topics.len() {
            return self.sample_end();
        }
        let request = if created < self.plan.topics.len() {
            let settings = TopicSettings {
                partitions: self.plan.topics[created].begins,
                replicas: 0,
                retention_ms: self.plan.topics[created].kept.age_ms,
                retention_bytes: self.plan.topics[created].kept.bytes,
                cleanup: self.plan.topics[created].kept.cleanup,
            };
            AdminRequest::CreateTopic { name: topic_name(created), settings, configs: Vec::new() }
        } else {
            let partitions = Some(self.plan.topics[grown].partitions);
            let changes = TopicChanges { partitions, force: true, ..TopicChanges::default() };
            AdminRequest::AlterTopic { name: topic_name(grown), changes, configs: Vec::new() }
        };
        let id = self.ask(client, request);
        if let Role::Admin { request, .. } = &mut self.clients[client].role {
            *request = Some(id);
        }
    }

    pub(super) fn on_answered(
        &mut self,
        client: usize,
        id: RequestId,
        answer: Result<AdminReply, Error>,
    ) {
        self.line(|| format!("client {client}: {id:?} is answered {answer:?}"));
        if self.on_sample(client, id, &answer) {
            return;
        }
        if self.is_of_operator(client, id) {
            return self.on_operated(client, answer);
        }
        if let Role::Worker = self.clients[client].role {
            return self.on_answer_ended(client, id, answer.is_ok());
        }
        if let Role::Churn { .. } = self.clients[client].role {
            let is_gone = match &answer {
                Err(Error::UnknownTopic(_)) => true,
                Err(Error::Refused(refusal)) => refusal.code == ErrorCode::UnknownTopic,
                _ => false,
            };
            return self.on_churned(client, answer.is_ok() || is_gone);
        }
        let exists = matches!(&answer, Err(Error::Refused(refusal)) if refusal.code == ErrorCode::TopicExists);
        let all = self.plan.topics.len();
        let Role::Admin { created, grown, request } = &mut self.clients[client].role else {
            return;
        };
        if *request != Some(id) {
            return self.on_bounds(id, answer);
        }
        *request = None;
        // A first answer that was lost may have made it.
        if *created < all && (answer.is_ok() || exists) {
            *created += 1;
            self.counts.one("topics created");
        } else if *created == all && answer.is_ok() {
            let topic = self.plan.topics[*grown];
            let added = topic.partitions - topic.begins;
            *grown += 1;
            self.counts.add("partitions added", u64::from(added));
        }
        let are_there = *created == all;
        if are_there {
            for other in 1..self.clients.len() {
                let delay = 1 + self.random.below(5_000_000);
                self.plan_work(other, delay);
            }
        }
        // Topics grow while they are used.
        let most = if are_there && !self.ending.has_begun() { 1_000_000_000 } else { 10_000_000 };
        let pause = 1 + self.random.below(most);
        self.plan_work(client, pause);
    }

    pub(super) fn are_topics_there(&self) -> bool {
        let Some(admin) = self.clients.first() else { return false };
        matches!(admin.role, Role::Admin { created, .. } if created == self.plan.topics.len())
    }

    /// Whether all topics have all their partitions.
    pub(super) fn are_topics_made(&self) -> bool {
        let Some(admin) = self.clients.first() else { return false };
        matches!(admin.role, Role::Admin { grown, .. } if grown == self.plan.topics.len())
    }

    /// How many partitions one can know of that a topic has.
    fn partitions_of(&self, topic: usize) -> u32 {
        match self.clients[0].role {
            Role::Admin { grown, .. } if topic < grown => self.plan.topics[topic].partitions,
            _ => self.plan.topics[topic].begins,
        }
    }

    pub(super) fn producer_work(&mut self, client: usize) {
        let Role::Producer { plan, number, left } = self.clients[client].role else { return };
        if left == 0 || self.ending.has_begun() {
            return;
        }
        let burst = (1 + self.random.below(plan.burst)).min(u64::from(left));
        for _ in 0..burst {
            let topic = self.random.below(self.plan.topics.len() as u64) as usize;
            // Now and then a producer writes to a partition that is still to be added.
            let is_early = self.plan.theme != Theme::Calm && self.random.chance(1, 32);
            let all = match is_early {
                true => self.plan.topics[topic].partitions,
                false => self.partitions_of(topic),
            };
            let partition = self.random.below(u64::from(all)) as u32;
            let partition = self.random.chance(3, 4).then_some(partition);
            let most = (plan.value_bytes_max - VALUE_BYTES_MIN) as u64;
            let bytes = VALUE_BYTES_MIN + self.random.below(most) as usize;
            let level = self.draw_level(&plan);
            self.produce(client, number, topic, partition, bytes, level);
        }
        if let Role::Producer { left, .. } = &mut self.clients[client].role {
            *left -= burst as u32;
        }
        let pause = 1 + self.random.below(plan.pause.max(1));
        self.plan_work(client, pause);
    }

    fn draw_level(&mut self, plan: &ProducerPlan) -> Durability {
        const LEVELS: [Durability; 4] = [
            Durability::None,
            Durability::LeaderMemory,
            Durability::LeaderDurable,
            Durability::QuorumMemory,
        ];
        let mut drawn = self.random.below(100);
        for (share, level) in plan.levels.iter().zip(LEVELS) {
            if drawn < *share {
                return level;
            }
            drawn -= share;
        }
        Durability::QuorumDurable
    }

    pub(super) fn produce(
        &mut self,
        client: usize,
        producer: u32,
        topic: usize,
        partition: Option<u32>,
        bytes: usize,
        level: Durability,
    ) {
        let wall_ms = self.client_now().wall.0;
        let id = self.checks.history.on_send(producer, topic, bytes, wall_ms);
        let (mut value, name, key) = (Vec::new(), topic_name(topic), key_of(id));
        write_value(id, bytes, &mut value);
        let mut record = Record::to(&name).value(&value).level(level);
        record.partition = partition;
        let is_compacted =
            self.plan.topics.get(topic).is_some_and(|it| it.kept.cleanup.policy.compacts());
        record.key = (is_compacted || id.sequence.is_multiple_of(2)).then_some(&key);
        let due = self.draw_due();
        let due =
            due.as_ref().map(|(name, text)| corelog::Header { name, value: Some(text.as_bytes()) });
        record.headers = due.as_slice();
        // A tombstone has its identity in a header.
        let identity = [corelog::Header { name: "id", value: Some(&value) }];
        if is_compacted && bytes.is_multiple_of(3) {
            (record.value, record.headers) = (None, &identity);
        }
        self.counts.one("records sent");
        if let Role::Producer { plan, .. } = self.clients[client].role
            && level.is_acknowledged()
        {
            self.checks.deliveries.on_accepted(id, self.now, plan.delivery);
        }
        let refused = self.with_client(client, |engine, now, effects| {
            engine.produce(now, &record, id, effects).err()
        });
        if let Some((error, id)) = refused {
            self.counts.one("records refused by the client");
            let checked = self.checks.deliveries.on_finished(id, self.now);
            self.check(checked);
            let definite = error.is_definite();
            let checked = self.checks.history.on_failed(id, definite);
            self.check(checked);
        }
    }
}
