//! The Kafka client workload, which uses the same topics as the native clients. No real client runs in virtual time, so
//! these imitate the Java client: they retry what it retries, and any error that it would throw is a violation.
//!
//! | file | subject |
//! | --- | --- |
//! | `client.rs`, `metadata.rs` | connections, versions, the order of responses; leaders and their epochs |
//! | `producer.rs` | pipelined producers, most of them idempotent |
//! | `reader.rs`, `lookups.rs` | positions and fetches; end offsets, and searches by timestamp |
//! | `member.rs` | the coordinator and the offsets of a group |
//! | `classic.rs`, `incremental.rs` | membership in the classic and KIP-848 protocols |
//! | `share.rs` | the members of a share group, in runs with queues |
//!
//! The records go through the same checkers as native ones. After the faults, consumers and groups must reach the end
//! of each partition. After the last power cut, new ones must do so again.

mod classic;
mod client;
mod fetch_session;
mod incremental;
mod lookups;
mod member;
mod metadata;
mod producer;
mod reader;
mod share;

use std::collections::BTreeMap;

use client::{Age, Client};
use corelog_controller::nodes::NodeLayout;
use lookups::Lookups;
use member::{GroupKind, Member};
use producer::Producer;
use reader::Reader;
use share::{ShareMember, share_topics};

use super::Role;
use crate::check::history::PartitionRef;
use crate::check::kafka_groups::KafkaGroupCheck;
use crate::check::share_groups::ShareCheck;
use crate::trace::Violation;
use crate::world::Cx;
use crate::world::plan::Plan;

const MILLIS: u64 = 1_000_000;
/// Interval at which each client checks its timers.
const TICK: u64 = 20 * MILLIS;
/// The backoff before a retry.
const BACKOFF: u64 = 30 * MILLIS;
/// Time limit after the faults for every consumer and group to reach the end of each partition.
const RECOVERY: u64 = 30_000 * MILLIS;
pub const PRODUCERS: usize = 2;
const MEMBERS_MAX: usize = 6;
const SHARE_MEMBERS: usize = 3;

#[derive(Debug, Default)]
pub struct Kafka {
    phase: Phase,
    /// The running applications, by client number.
    applications: BTreeMap<usize, Application>,
    groups: BTreeMap<GroupKind, KafkaGroupCheck>,
    share_group: ShareCheck,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Phase {
    /// The topics do not exist yet.
    #[default]
    Waiting,
    Running,
    /// The applications have recovered, and were closed.
    Closed,
}

#[derive(Debug)]
struct Application {
    client: Client,
    work: Work,
}

#[derive(Debug)]
enum Work {
    Producer(Producer),
    /// Reads every partition, without a group.
    Consumer(Reader, Lookups),
    Member(Box<Member>),
    ShareMember(ShareMember),
}

/// An event on a connection that is not handled by a client engine.
#[derive(Debug)]
pub enum StreamEvent {
    Received(Vec<u8>),
    Closed,
}

impl Kafka {
    /// Starts the applications, and disrupts the groups.
    pub fn director_work(&mut self, cx: &mut Cx, director: usize) {
        if self.phase == Phase::Waiting {
            self.phase = Phase::Running;
            for index in 0..PRODUCERS {
                let producer = Producer::new(cx, index);
                let age = Age::draw(cx);
                self.add(cx, age, Work::Producer(producer));
            }
            self.add_consumer(cx);
        }
        if self.phase == Phase::Running {
            for kind in GroupKind::ALL {
                if self.members().all(|member| member.kind() != kind) {
                    self.add_member(cx, kind);
                }
            }
            if self.share_members().count() < SHARE_MEMBERS && !share_topics(cx).is_empty() {
                let age = if cx.chance(1, 2) { Age::Latest } else { Age::Mixed };
                let member = ShareMember::new(cx);
                self.add(cx, age, Work::ShareMember(member));
            }
        }
        if !cx.is_ending() {
            self.disturb(cx);
        }
        let pause = 1 + cx.below(150 * MILLIS);
        cx.plan_work(director, pause);
    }

    fn add(&mut self, cx: &mut Cx, age: Age, work: Work) {
        let client = cx.add_client(Role::KafkaClient, |_| {});
        self.applications
            .insert(client, Application { client: Client::new(cx, client, age), work });
        cx.plan_work(client, 1);
    }

    fn add_consumer(&mut self, cx: &mut Cx) {
        let mut reader = Reader::new(cx);
        reader.assign(&cx.places().into_iter().collect());
        for place in cx.places() {
            reader.start_at(place, None);
        }
        let age = Age::draw(cx);
        self.add(cx, age, Work::Consumer(reader, Lookups::default()));
    }

    fn add_member(&mut self, cx: &mut Cx, kind: GroupKind) {
        let age = match Age::draw(cx) {
            Age::BeforeTopicIds if kind == GroupKind::Incremental => Age::Latest,
            age => age,
        };
        let member = Member::new(cx, kind, age);
        self.add(cx, age, Work::Member(Box::new(member)));
    }

    fn members(&self) -> impl Iterator<Item = &Member> {
        self.applications.values().filter_map(|application| match &application.work {
            Work::Member(member) => Some(&**member),
            _ => None,
        })
    }

    fn share_members(&self) -> impl Iterator<Item = &ShareMember> {
        self.applications.values().filter_map(|application| match &application.work {
            Work::ShareMember(member) => Some(member),
            _ => None,
        })
    }

    fn disturb(&mut self, cx: &mut Cx) {
        let has_room = self.members().count() < MEMBERS_MAX;
        let chosen = cx.below(self.applications.len() as u64) as usize;
        let Some((&number, application)) = self.applications.iter_mut().nth(chosen) else { return };
        // Some seeds leave their groups alone for a long time, so that a later rebalance cannot hide a missing one.
        match (cx.below(12 << (2 * (cx.plan().seed / 3 % 2))), &mut application.work) {
            (roll @ 0..=3, _) if has_room => self.add_member(cx, GroupKind::ALL[roll as usize % 2]),
            (4 | 5, Work::Member(member)) => member.leave(),
            (6, Work::Member(_) | Work::ShareMember(_)) => {
                cx.count("Kafka members crashed");
                application.client.close_all(cx);
                self.applications.remove(&number);
            }
            (7, _) => application.client.close_all(cx),
            (8, _) => {
                let brokers = cx.below(cx.plan().brokers as u64) as usize..cx.plan().brokers;
                let length = 1 + cx.below(1_500 * MILLIS);
                cx.cut_off(number, brokers, length);
            }
            _ => {}
        }
    }

    pub fn client_work(&mut self, cx: &mut Cx, client: usize) {
        if self.applications.contains_key(&client) {
            cx.plan_work(client, TICK);
            self.advance(cx, client);
        }
    }

    pub fn on_stream_event(
        &mut self,
        cx: &mut Cx,
        client: usize,
        stream: usize,
        event: StreamEvent,
    ) {
        let Some(application) = self.applications.get_mut(&client) else { return };
        match event {
            StreamEvent::Received(bytes) => application.client.on_received(cx, stream, &bytes),
            StreamEvent::Closed => application.client.on_closed(stream),
        }
        self.advance(cx, client);
    }

    /// Delivers an application's replies, and lets it send any requests that are due.
    fn advance(&mut self, cx: &mut Cx, number: usize) {
        let Some(Application { client, work }) = self.applications.get_mut(&number) else { return };
        let replies = client.take_replies(cx);
        match work {
            Work::Producer(producer) => {
                replies.iter().for_each(|reply| producer.on_reply(cx, client, reply));
                producer.send_due(cx, client);
            }
            Work::Consumer(reader, lookups) => {
                for reply in &replies {
                    lookups.on_reply(cx, client, reply);
                    reader.on_reply(cx, client, reply);
                }
                lookups.send_due(cx, client);
                reader.send_due(cx, client);
            }
            Work::Member(member) => {
                let check = self.groups.entry(member.kind()).or_default();
                replies.iter().for_each(|reply| member.on_reply(cx, client, check, reply));
                if member.has_ended() {
                    client.close_all(cx);
                    self.applications.remove(&number);
                    return;
                }
                member.send_due(cx, client, check);
            }
            Work::ShareMember(member) => {
                let check = &mut self.share_group;
                replies.iter().for_each(|reply| member.on_reply(cx, client, check, reply));
                member.send_due(cx, client, check);
            }
        }
        client.refresh_metadata_if_due(cx);
    }

    /// Whether the consumer has read everything, and each group has committed everything. Reports a violation if that
    /// takes too long. Once they have recovered, the applications are closed, and the next call starts new ones.
    pub fn have_recovered(&mut self, cx: &mut Cx, waited: u64) -> bool {
        if cx.plan().kafka.is_none() {
            return true;
        }
        if self.phase == Phase::Closed {
            self.phase = Phase::Running;
            self.add_consumer(cx);
        }
        if let Some(late) = cx.places().into_iter().find_map(|place| self.find_late(cx, place)) {
            if waited > RECOVERY {
                cx.violated(Violation::new("stuck", format!("{late}: {:?}", self.applications)));
            }
            return false;
        }
        cx.count("checked Kafka clients not stuck");
        cx.count_many("checked share groups not stuck", (!share_topics(cx).is_empty()).into());
        for mut application in std::mem::take(&mut self.applications).into_values() {
            application.client.close_all(cx);
        }
        self.phase = Phase::Closed;
        true
    }

    /// Names a consumer or a group that has not reached the end of this partition.
    fn find_late(&self, cx: &Cx, place: PartitionRef) -> Option<String> {
        let end = if cx.is_damaged() { 0 } else { cx.checks().history.end_at_least(place) };
        let has_read = self.applications.values().any(|application| {
            matches!(&application.work, Work::Consumer(reader, _) if reader.has_reached(place, end))
        });
        if !has_read {
            return Some(format!("the Kafka consumer has not read {place:?} up to {end}"));
        }
        if share_topics(cx).contains(&place.topic)
            && !self.share_members().any(|member| member.has_finished(place, end))
        {
            return Some(format!("the share group has not finished {place:?} up to {end}"));
        }
        let has_finished = |kind: GroupKind| {
            self.members().any(|member| member.kind() == kind && member.has_finished(place, end))
        };
        let late = GroupKind::ALL.into_iter().find(|kind| !has_finished(*kind))?;
        Some(format!("{} has not committed {place:?} up to {end}", late.name()))
    }
}

impl Plan {
    /// Adds Kafka clients to the workload.
    #[must_use]
    pub fn with_kafka(self) -> Self {
        let layout = if self.seed / 2 % 3 == 2 { NodeLayout::Shards } else { NodeLayout::Brokers };
        Self { kafka: Some(layout), ..self }
    }
}
