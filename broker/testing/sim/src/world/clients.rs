//! The clients: real engines, whose effects the world executes.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use corelog::engine::{
    AdminReply, Config, Effect, Effects, Engine, Event, Failed, LinkId, Monotonic, Now, RequestId,
    Wall,
};
use corelog::{Durability, Error, Resolution};

use super::machine::address;
use super::network::host_name;
use super::plan::{QUIET_START, Theme};
use super::streams::{Owner, Protocol};
use super::{Action, WALL_START_MS, World};
use crate::check::history::PartitionRef;
use crate::check::record::RecordId;
use crate::trace::Violation;
use crate::users::Password;
use crate::workload::kafka::StreamEvent;
use crate::workload::{Role, topic_number};

/// The response to a client's request, to be passed to its workload.
#[derive(Debug)]
pub struct Notice {
    client: usize,
    request: RequestId,
    answer: Result<AdminReply, Error>,
}

pub struct Client {
    /// Shared with the transactions' futures.
    pub engine: Rc<RefCell<Engine<RecordId>>>,
    effects: Effects<RecordId>,
    pub links: BTreeMap<LinkId, usize>,
    wake_at: Option<u64>,
    pub role: Role,
    work_planned: bool,
}

impl World {
    pub(super) fn add_client(&mut self, role: Role, adjust: impl FnOnce(&mut Config)) -> usize {
        // Each client gets the addresses in a different order. Some clients know only one address, that of a broker
        // that has existed from the start. Clients that connect in the final phase know all addresses, because the
        // operator may have removed some brokers. That includes the supervisor, which only connects then.
        let brokers = self.plan.brokers;
        let connects_at_end = self.ending.has_begun() || matches!(role, Role::Supervisor);
        // So do clients that join a running cluster with a spare broker, because their one broker might be removed.
        let may_miss_broker = brokers > self.plan.replicas && self.now > QUIET_START;
        let needs_all = connects_at_end || may_miss_broker;
        let known = if self.random.chance(1, 4) && !needs_all { 1 } else { brokers };
        let first_of = if known == 1 { self.plan.first() } else { brokers };
        let first = self.random.below(first_of as u64) as usize;
        let known = (0..known).map(|step| (first + step) % brokers);
        let mut config = Config::new(Vec::new());
        match self.plan.theme {
            Theme::Silence => config.names = known.map(host_name).collect(),
            _ => config.addresses = known.map(address).collect(),
        }
        config.request_nanos_max = 5_000_000_000;
        config.reconnect_nanos_max = 500_000_000;
        config.topic_nanos_max = 100_000_000 << self.random.below(6);
        config.producer.durability = Durability::QuorumDurable;
        config.credentials = self.plan.is_secured.then(|| self.credentials_for(role));
        // Simulated consumers have few partitions, and would otherwise never use watches.
        if self.plan.seed % 4 == 3 {
            config.long_poll_partitions_max = 0;
        }
        adjust(&mut config);
        let mut engine = Engine::new(config, self.random.next_u64());
        if self.plan.is_secured {
            engine.set_salted_password(Password::First.salted());
        }
        self.clients.push(Client {
            engine: Rc::new(RefCell::new(engine)),
            effects: Vec::new(),
            links: BTreeMap::new(),
            wake_at: None,
            role,
            work_planned: false,
        });
        self.clients.len() - 1
    }

    pub(super) fn plan_work(&mut self, client: usize, delay: u64) {
        if !std::mem::replace(&mut self.clients[client].work_planned, true) {
            self.after(delay, Action::ClientWork { client });
        }
    }

    pub(super) fn plan_reading(&mut self, client: usize) {
        let slowness = match self.clients[client].role {
            Role::Consumer(index) => self.plan.consumers[index].slowness,
            _ => 0,
        };
        let delay = if slowness == 0 { 1 } else { 1 + self.random.below(slowness) };
        self.plan_work(client, delay);
    }

    pub(super) fn client_now(&self) -> Now {
        let wall_ms = WALL_START_MS + (self.now / 1_000_000) as i64;
        Now { monotonic: Monotonic(self.now), wall: Wall(wall_ms) }
    }

    /// Calls the engine, then executes its effects.
    pub(super) fn with_client<R>(
        &mut self,
        client: usize,
        call: impl FnOnce(&mut Engine<RecordId>, Now, &mut Effects<RecordId>) -> R,
    ) -> R {
        let now = self.client_now();
        let state = &mut self.clients[client];
        let result = call(&mut state.engine.borrow_mut(), now, &mut state.effects);
        self.after_client(client);
        result
    }

    fn after_client(&mut self, client: usize) {
        let mut effects = std::mem::take(&mut self.clients[client].effects);

        // A workload may react to a result with another request, whose bytes must not overtake the earlier ones.
        effects.sort_by_key(|effect| {
            !matches!(effect, Effect::Connect { .. } | Effect::Send { .. } | Effect::Close { .. })
        });
        for effect in effects.drain(..) {
            self.client_effect(client, effect);
        }
        let state = &mut self.clients[client];
        if state.effects.is_empty() {
            state.effects = effects;
        }
        let wake_at = state.engine.borrow().next_wake().map(|at| at.0.max(self.now));
        if let Some(at) = wake_at
            && state.wake_at.is_none_or(|planned| at < planned)
        {
            state.wake_at = Some(at);
            self.queue.at(at, Action::ClientTimer { client, at });
        }
    }

    fn client_event(&mut self, client: usize, event: Event<'_>) {
        self.with_client(client, |engine, now, effects| engine.on_event(now, event, effects));
    }

    pub(super) fn client_timer(&mut self, client: usize, at: u64) {
        if self.clients[client].wake_at == Some(at) {
            self.clients[client].wake_at = None;
            self.trace.mix(&[self.now, 40, client as u64]);
            self.client_event(client, Event::Timer);
        }
    }

    pub(super) fn client_resolved(&mut self, client: usize, name: &str) {
        let named = (0..self.plan.brokers).filter(|broker| host_name(*broker) == name);
        let found = Ok(named.map(|broker| self.address_of(broker)).collect());
        self.client_event(client, Event::Resolved { name, found });
    }

    /// Returns the client that dialed a stream.
    fn client_of(&self, stream: usize) -> Option<(usize, LinkId)> {
        let state = &self.streams[stream];
        match state.ends[0].owner {
            Owner::Client { client, id } if state.protocol == Protocol::Native => {
                Some((client, id))
            }
            _ => None,
        }
    }

    pub(super) fn client_connected(&mut self, stream: usize) {
        if self.engineless_client_of(stream).is_some() {
            // The client's requests have been waiting for the connection.
            return self.pump_soon(stream, 0);
        }
        if self.streams[stream].protocol == Protocol::Hostile {
            return self.with_workloads(|workloads, cx| workloads.hostile.on_connected(cx, stream));
        }
        let Some((client, link)) = self.client_of(stream) else { return };
        self.client_event(client, Event::Connected { link });
    }

    /// Returns the client of a stream whose bytes a workload reads directly.
    fn engineless_client_of(&self, stream: usize) -> Option<usize> {
        let state = &self.streams[stream];
        match (state.ends[0].owner, state.protocol) {
            (Owner::Client { client, .. }, Protocol::Kafka { .. } | Protocol::Intruder) => {
                Some(client)
            }
            _ => None,
        }
    }

    fn tell_workload(&mut self, client: usize, stream: usize, event: StreamEvent) {
        let role = self.clients[client].role;
        self.with_workloads(|workloads, cx| {
            workloads.on_stream_event(cx, client, role, stream, event)
        });
    }

    pub(super) fn client_disconnected(&mut self, stream: usize) {
        if let Some(client) = self.engineless_client_of(stream) {
            self.checks.order.on_given_up(stream as u64, self.now);
            return self.tell_workload(client, stream, StreamEvent::Closed);
        }
        let Some((client, link)) = self.client_of(stream) else { return };
        self.line(|| format!("client {client} loses {link:?}"));
        self.checks.order.on_given_up(stream as u64, self.now);
        self.clients[client].links.remove(&link);
        self.client_event(client, Event::Closed { link });
    }

    pub(super) fn client_sent(&mut self, stream: usize, bytes: u64) {
        let Some((client, link)) = self.client_of(stream) else { return };
        if !self.streams[stream].ends[0].is_over {
            self.client_event(client, Event::Sent { link, bytes });
        }
    }

    pub(super) fn client_received(&mut self, stream: usize, bytes: &[u8]) {
        if let Some(client) = self.engineless_client_of(stream) {
            return self.tell_workload(client, stream, StreamEvent::Received(bytes.to_vec()));
        }
        let Some((client, link)) = self.client_of(stream) else { return };
        self.trace.mix(&[self.now, 41, client as u64, bytes.len() as u64]);
        self.client_event(client, Event::Received { link, bytes });
    }

    fn client_effect(&mut self, client: usize, effect: Effect<RecordId>) {
        match effect {
            Effect::Connect { link, address, .. } => {
                let host = self.host_of_client(client);
                let owner = Owner::Client { client, id: link };
                let stream = self.open_stream(host, owner, address, None);
                self.clients[client].links.insert(link, stream);
            }
            Effect::Send { link, bytes } => {
                if let Some(stream) = self.clients[client].links.get(&link).copied() {
                    self.client_sends(stream, bytes.pieces());
                }
            }
            Effect::Close { link } => {
                if let Some(stream) = self.clients[client].links.remove(&link) {
                    self.client_closes(stream);
                }
            }
            Effect::Resolve { name } => {
                let delay = self.draw_delay(50_000_000);
                self.after(delay, Action::Resolved { client, name });
            }
            Effect::Delivered(delivered) => {
                let Some(topic) = topic_number(&delivered.topic) else { return };
                let place = PartitionRef { topic, partition: delivered.partition };
                let count = delivered.tokens.len() as u64;
                self.line(|| {
                    let (first, offset) = (delivered.tokens.first(), delivered.base_offset);
                    let level = delivered.level;
                    format!("client {client}: {count} records from {first:?} are {level} at {place:?} {offset:?}")
                });
                self.counts.add("records delivered", count);
                let durable = self.must_survive(delivered.level);
                if durable {
                    self.counts.add("acked records", count);
                }
                if durable && delivered.level != Durability::QuorumDurable {
                    self.counts.add("records of weaker levels that must stay", count);
                }
                for (index, id) in delivered.tokens.iter().enumerate() {
                    let checked = self.checks.deadlines.on_result(*id, false, self.now);
                    self.check(checked);
                    let checked = self.checks.deliveries.on_finished(*id, self.now);
                    self.check(checked);
                    let offset = delivered.base_offset.map(|base| base.0 + index as u64);
                    self.on_stored(*id, place, offset, durable);
                }
                if let (Durability::QuorumDurable, Some(base)) =
                    (delivered.level, delivered.base_offset)
                {
                    self.checks.history.on_committed(place, base.0 + count);
                }
                self.on_probe_delivered(client, place);
            }
            Effect::Failed(failed) => self.on_records_failed(client, &failed),
            Effect::OutcomeResolved { batch, resolution } => {
                for (position, id) in self.checks.outcomes.on_resolved(client, batch) {
                    self.line(|| {
                        format!("client {client}: {id:?} at {position} is resolved: {resolution:?}")
                    });
                    self.on_resolved(id, position, &resolution);
                }
            }
            Effect::Answered { request, answer } => {
                self.line(|| format!("client {client}: {request:?} is answered {answer:?}"));
                self.notify(Notice { client, request, answer });
            }
            Effect::Readable { .. } => self.plan_reading(client),
            Effect::Flushed { .. } | Effect::Objective(_) | Effect::ConnectionChanged(_) => {}
        }
    }

    fn on_records_failed(&mut self, client: usize, failed: &Failed<RecordId>) {
        let definite = failed.error.is_definite();
        self.line(|| {
            let count = failed.tokens.len();
            format!("client {client}: {count} records fail: {}", failed.error)
        });
        let name = if definite { "records failed for certain" } else { "records of unknown fate" };
        self.counts.add(name, failed.tokens.len() as u64);
        let may_be_forgotten = self.plan.may_forget_producers();
        for id in &failed.tokens {
            let checked = self.checks.deadlines.on_result(*id, !definite, self.now);
            self.check(checked);
            let checked = match definite || may_be_forgotten {
                true => self.checks.deliveries.on_finished(*id, self.now),
                false => self.checks.deliveries.on_outcome_unknown(*id, self.now),
            };
            self.check(checked);
            let checked = self.checks.history.on_failed(*id, definite);
            self.check(checked);
        }
        if let Some(unresolved) = &failed.unresolved {
            self.checks.outcomes.on_unknown(client, unresolved, &failed.tokens);
        }
        if let Error::OffsetMismatch { topic, partition, end, .. } = &failed.error
            && let Some(topic) = topic_number(topic)
        {
            self.on_mismatch(
                failed.tokens[0],
                PartitionRef { topic, partition: *partition },
                end.0,
            );
        }
        self.on_probe_failed(client);
    }

    fn must_survive(&self, level: Durability) -> bool {
        // In a run without faults, records of every level survive all operations.
        let is_calm = self.plan.theme == Theme::Calm;
        match level {
            Durability::QuorumDurable => true,
            Durability::LeaderDurable => is_calm || self.plan.brokers == 1,
            Durability::None => false,
            _ => is_calm,
        }
    }

    fn on_stored(&mut self, id: RecordId, place: PartitionRef, offset: Option<u64>, durable: bool) {
        match self.checks.outcomes.on_stored(id, offset) {
            Ok(is_conditional) => {
                self.counts.add("conditional appends stored", is_conditional.into())
            }
            Err(violation) => self.violated(violation),
        }
        let checked = self.checks.history.on_delivered(id, place, offset, durable);
        self.check(checked);
    }

    fn on_mismatch(&mut self, id: RecordId, place: PartitionRef, end: u64) {
        self.counts.one("conditional appends refused");
        let may_shrink = self.cx().is_damaged();
        let checked = self.checks.outcomes.on_mismatch(id, end, may_shrink);
        self.check(checked);

        // The refusal promises that this end is committed, so no later answer may name a lower one.
        if !may_shrink {
            self.checks.history.on_committed(place, end);
        }
    }

    fn on_resolved(&mut self, id: RecordId, position: u32, resolution: &Resolution) {
        match resolution {
            Resolution::Stored(report) => {
                self.counts.one("records resolved as stored");
                let Some(topic) = topic_number(&report.topic) else { return };
                let checked = self.checks.history.on_resolving(id);
                self.check(checked);
                let offset = report.offset.map(|first| first.0 + u64::from(position));
                let place = PartitionRef { topic, partition: report.partition };
                self.on_stored(id, place, offset, self.must_survive(report.level));
            }
            Resolution::NeverStored => {
                self.counts.one("records resolved as never stored");
                let history = &mut self.checks.history;
                let checked = history.on_resolving(id).and_then(|()| history.on_failed(id, true));
                self.check(checked);
            }
            Resolution::Indeterminate(cause) => {
                self.counts.one("records whose outcome cannot be known");
                let is_excused = self.plan.may_forget_producers()
                    || self.checks.history.is_topic_of_record_deleted(id);
                if !is_excused {
                    self.violated(Violation::new(
                        "I37",
                        format!("{id:?} cannot be resolved: {cause}"),
                    ));
                }
            }
        }
    }

    pub(super) fn client_work(&mut self, client: usize) {
        self.clients[client].work_planned = false;
        self.trace.mix(&[self.now, 42, client as u64]);
        match self.clients[client].role {
            Role::Probe => self.probe_work(),
            Role::Verifier => self.verifier_work(client),
            role => self.with_workloads(|workloads, cx| workloads.work(cx, client, role)),
        }
    }

    /// Passes a result to the client's workload, either immediately or once the currently running workload has
    /// returned.
    pub(super) fn notify(&mut self, notice: Notice) {
        if self.workloads.is_none() {
            return self.notices.push_back(notice);
        }
        let Notice { client, request, answer } = notice;
        match self.clients[client].role {
            Role::Admin if self.ending.has_asked(request) => self.on_bounds(request, answer),
            role => self.with_workloads(|workloads, cx| {
                workloads.on_answered(cx, client, role, request, answer)
            }),
        }
    }
}
