//! The workload of consumer groups. Members join, process, stall, leave, crash and are cut off. An auditor reads the
//! committed offsets, removes members, and sends old requests of members again, as a slow network might.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use corelog::Error;
use corelog::engine::{
    AdminRequest, Commits, ConsumerId, GroupConfig, GroupError, GroupEvent, Member, Position,
    Rebalance,
};
use corelog_coordinator::group::GroupSettings;
use corelog_protocol::frame::FrameHeader;
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::{
    GROUPS_TOPIC, GroupDescribe, GroupMember, GroupOffsets, GroupPartition, GroupRemoveMember,
    GroupReply, GroupRequest,
};
use corelog_shard::Shard;

use super::World;
use super::clients::{Role, topic_name, topic_number};
use super::plan::{CutWay, FaultKind, Plan, RACKS, Theme, rack_name};
use crate::check::groups::{Asked, GroupCheck};
use crate::check::history::PartitionRef;
use crate::check::record::RecordId;
use crate::trace::{Checked, Violation};

const MILLIS: u64 = 1_000_000;
const SESSION: u64 = 600 * MILLIS;
const GRACE: u64 = 300 * MILLIS;
/// Time in which a coordinator notices a closed connection: one tick, and some delay.
const NOTICED_WITHIN: u64 = 300 * MILLIS;
/// Short times and small snapshots, so that a run of seconds has many of each.
pub const SETTINGS: GroupSettings = GroupSettings {
    heartbeat_interval_ms: 100,
    reconnect_grace_ms: (GRACE / MILLIS) as u32,
    member_timeout_ms_min: 100,
    member_timeout_ms_max: 10_000,
    session_timeout_ms: (SESSION / MILLIS) as u32,
    first_rebalance_delay_ms: 100,
    offsets_retention_ms: 1 << 50,
    snapshot_bytes: 1 << 10,
};
/// The first two share a home.
const NAMES: [&str; 3] = ["billing", "audit-26", "search"];
/// The members of this group start at the end.
const FROM_END: &str = NAMES[2];
const MEMBERS_MAX: usize = 8;
/// Time after the faults in which every group must have processed and committed everything.
const RECOVERY: u64 = 30_000 * MILLIS;

#[derive(Debug, Default)]
pub struct Groups {
    /// The members that have neither left nor crashed, by client.
    members: BTreeMap<usize, Application>,
    checks: BTreeMap<String, GroupCheck>,
    /// Requests without an answer, by stream and correlation id.
    asked: BTreeMap<(usize, u64), Asked>,
    /// The requests of members so far.
    past_requests: Vec<GroupRequest>,
    /// The latest answer about each group's offsets, and its time.
    audits: BTreeMap<String, (u64, Vec<GroupPartition>)>,
    /// The clients' wall clock at the first answer to a member of each group, ms. The group has begun by then.
    begun_by: BTreeMap<String, i64>,
    /// The latest answered heartbeat of each member.
    last_heartbeats: BTreeMap<String, Heartbeat>,
    /// Members that have had two heartbeats in flight. The coordinator may have executed these in either order.
    overlapping: BTreeSet<String>,
    /// A coordinator has reported records of groups that no replica can read.
    has_lost_state: bool,
}

#[derive(Clone, Copy, Debug)]
struct Heartbeat {
    coordinator: CoordinatorRun,
    stream: usize,
    /// When the broker learned that the stream has closed.
    closed_at: Option<u64>,
}

/// Changes when a coordinator is replaced, which forgets the connections of its members.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct CoordinatorRun {
    broker: usize,
    life: Option<u64>,
    homes_loaded: u64,
}

#[derive(Debug)]
struct Application {
    id: ConsumerId,
    group: &'static str,
    commits: Commits,
    /// Records that the client has returned, and that a crash would leave unprocessed.
    in_progress: Option<(PartitionRef, Range<u64>)>,
    /// The offset that each partition must continue at, while the member owns it.
    next_offsets: BTreeMap<PartitionRef, u64>,
}

impl World {
    fn group_names(&self) -> &'static [&'static str] {
        &NAMES[..self.plan.groups]
    }

    pub(super) fn auditor_work(&mut self, client: usize) {
        for group in self.group_names() {
            if self.groups.members.values().all(|it| it.group != *group) {
                self.add_member(group);
            }
        }
        let group = NAMES[self.random.below(self.plan.groups as u64) as usize];
        let mut request =
            GroupRequest::Offsets(GroupOffsets { group: group.into(), first: PartitionId(0) });
        if !self.ending.has_begun() {
            self.disturb_group(client, group);
            let reach = 4 << self.random.below(8);
            let age = self.random.below(reach) as usize;
            if let Some(old) = self.groups.past_requests.iter().rev().nth(age) {
                self.counts.one("group requests repeated");
                let old = std::mem::replace(&mut request, old.clone());
                self.ask(client, AdminRequest::Group(Box::new(old)));
            }
        }
        self.ask(client, AdminRequest::Group(Box::new(request)));
        if !self.ending.has_begun() {
            let describe = GroupRequest::Describe(GroupDescribe { group: group.into() });
            self.ask(client, AdminRequest::Group(Box::new(describe)));
        }
        let pause = 1 + self.random.below(if self.ending.has_begun() { 600 } else { 120 } * MILLIS);
        self.plan_work(client, pause);
    }

    fn disturb_group(&mut self, auditor: usize, group: &'static str) {
        let count = self.groups.members.len();
        let chosen = self.random.below(count as u64) as usize;
        let Some(&client) = self.groups.members.keys().nth(chosen) else { return };
        // Some seeds leave their groups alone for long, so that no later rebalance hides a missing one.
        match self.random.below(16 << (2 * (self.plan.seed / 3 % 3))) {
            0..=3 if count < MEMBERS_MAX => self.add_member(group),
            4 => {
                self.counts.one("members left");
                self.with_member(client, |member| member.leave());
                self.groups.members.remove(&client);
            }
            5 => {
                self.counts.one("members crashed");
                self.with_client(client, |engine, now, effects| engine.close(now, effects));
                self.groups.members.remove(&client);
            }
            roll @ (6 | 7) => {
                self.counts.one("members cut off");
                let broker = self.random.below(self.plan.brokers as u64) as usize;
                let ways = Self::ways_between(
                    self.host_of_client(client),
                    broker..self.plan.brokers,
                    CutWay::Both,
                    false,
                );
                let length = 1 + self.random.below(3 * SESSION);
                self.cut(ways, length);
                if roll == 7 {
                    self.reset_connections_of(client);
                }
            }
            8 => self.reset_connections_of(client),
            9 => {
                self.counts.one("members removed by an operator");
                let member = self.with_member(client, |member| member.id().to_owned());
                let group = self.groups.members[&client].group.into();
                let removal = GroupRemoveMember { group, member: member.expect("it has not left") };
                self.ask(
                    auditor,
                    AdminRequest::Group(Box::new(GroupRequest::RemoveMember(removal))),
                );
            }
            _ => {}
        }
    }

    fn reset_connections_of(&mut self, client: usize) {
        self.counts.one("members disconnected");
        for stream in self.clients[client].links.values().copied().collect::<Vec<_>>() {
            self.reset_stream(stream);
        }
    }

    fn add_member(&mut self, group: &'static str) {
        self.counts.one("members joined");
        let topics: Vec<_> = (0..self.plan.topics.len()).map(topic_name).collect();
        let mut config = match self.random.chance(1, 3) {
            true => GroupConfig::matching(group, &topics.join("|")),
            false => GroupConfig::new(group, topics),
        };
        let interval = Duration::from_millis(20 << self.random.below(5));
        let commits =
            if self.random.chance(1, 4) { Commits::Manual } else { Commits::Every(interval) };
        config.commits = commits;
        config.instance =
            self.random.chance(1, 3).then(|| format!("host-{}", self.random.below(2)));
        config.processing_max = Duration::from_nanos(SESSION);
        config.session_timeout =
            self.random.chance(1, 3).then_some(Duration::from_nanos(2 * SESSION));
        config.reconnect_grace =
            self.random.chance(1, 4).then_some(Duration::from_nanos(GRACE + 100 * MILLIS));
        if group == FROM_END {
            config.start = Position::End;
        }
        config.consumer.rack =
            self.random.chance(1, 2).then(|| rack_name(self.random.below(RACKS)));
        let client = self.add_client(Role::Member, |_| {});
        let joined =
            self.with_client(client, |engine, now, effects| engine.join(now, config, effects));
        let id = joined.expect("the settings are valid");
        self.groups.members.insert(
            client,
            Application { id, group, commits, in_progress: None, next_offsets: BTreeMap::new() },
        );
    }

    fn with_member<R>(
        &mut self,
        client: usize,
        act: impl FnOnce(&mut Member<'_, RecordId>) -> R,
    ) -> Option<R> {
        let id = self.groups.members.get(&client)?.id;
        self.with_client(client, |engine, now, effects| engine.member(now, id, effects, act))
    }

    /// Finishes the records in progress, and asks for the next event.
    pub(super) fn member_work(&mut self, client: usize) {
        let Some(application) = self.groups.members.get_mut(&client) else { return };
        let (group, commits) = (application.group, application.commits);
        if let Some((place, offsets)) = application.in_progress.take() {
            self.on_processed(group, place, offsets);
            if commits == Commits::Manual {
                self.with_member(client, |member| member.commit());
            }
        }
        let wants_batch = self.random.chance(1, 2);
        let event =
            self.with_member(client, |member| match wants_batch {
                true => Some(member.next_batch()?.map(|it| {
                    (place_of(&it.topic, it.partition), it.first_offset.0..it.end_offset.0)
                })),
                false => Some(member.next_record()?.map(|it| {
                    (place_of(it.topic(), it.partition()), it.offset().0..it.offset().0 + 1)
                })),
            });
        let Some(event) = event.flatten() else { return };
        self.line(|| format!("client {client} of {group}: {event:?}"));
        if let GroupEvent::Rebalance(Rebalance::Assigned(gained)) = &event
            && let Some(application) = self.groups.members.get_mut(&client)
        {
            for name in gained {
                application.next_offsets.remove(&place_of(&name.topic, name.partition));
            }
        }
        match event {
            GroupEvent::Data((place, offsets)) => self.on_group_read(client, group, place, offsets),
            GroupEvent::Rebalance(Rebalance::Assigned(_)) => self.counts.one("assignments"),
            GroupEvent::Rebalance(Rebalance::Revoked(_)) => self.counts.one("revocations"),
            GroupEvent::Rebalance(Rebalance::Lost(_)) => self.counts.one("memberships lost"),
            GroupEvent::Error(error) => self.on_group_error(client, group, error),
        }
        let stalls = !self.ending.has_begun() && self.random.chance(1, 300);
        let pause =
            if stalls { 1 + self.random.below(3 * SESSION) } else { self.draw_delay(4 * MILLIS) };
        self.plan_work(client, pause);
    }

    fn on_group_read(
        &mut self,
        client: usize,
        group: &str,
        place: PartitionRef,
        offsets: Range<u64>,
    ) {
        self.check_continues(client, place, offsets.clone());
        self.groups.members.entry(client).and_modify(|it| it.in_progress = Some((place, offsets)));
        let member = self.with_member(client, |member| member.id().to_owned()).unwrap_or_default();
        if !self
            .groups
            .checks
            .get(group)
            .is_some_and(|check| check.leases.is_excused(&member, self.now))
        {
            self.counts.one("checked group reads by owners");
            self.check_group(group, place, |check, id| check.owners.on_read(&member, id));
        }
    }

    /// A member gets every offset of its partitions, as a record or in an error. That also holds under retention.
    fn check_continues(&mut self, client: usize, place: PartitionRef, offsets: Range<u64>) {
        let Some(application) = self.groups.members.get_mut(&client) else { return };
        let Some(expected) = application.next_offsets.insert(place, offsets.end) else { return };
        let may_have_gaps = self
            .plan
            .topics
            .get(place.topic)
            .is_none_or(|topic| topic.kept.cleanup != Default::default());
        if offsets.start > expected && !may_have_gaps {
            let text = format!(
                "client {client} was at {expected} of {place:?}, and got {offsets:?} without an error"
            );
            self.check_unless_lost(Err(Violation::new("no skip", text)));
        }
    }

    fn on_processed(&mut self, group: &str, place: PartitionRef, mut offsets: Range<u64>) {
        if !self.may_expire(place) {
            self.counts.add("checked group records not skipped", offsets.end - offsets.start);
            if group == FROM_END && self.may_precede_group(group, place, offsets.start) {
                offsets.start = 0;
            }
            self.check_group(group, place, |check, id| check.processing.on_processed(id, offsets));
        }
    }

    /// Whether the records below this offset may have existed when the group began, as far as the brokers' clocks can tell.
    fn may_precede_group(&self, group: &str, place: PartitionRef, end: u64) -> bool {
        let clocks = || self.machines.iter().map(|machine| machine.wall_offset_ms);
        let skew_ms = clocks().max().unwrap_or(0) - clocks().min().unwrap_or(0);
        let clocks_jump =
            self.plan.faults.iter().any(|(_, fault)| matches!(fault, FaultKind::WallJump { .. }));
        let sent_at = end.checked_sub(1).and_then(|last| self.checks.history.sent_at(place, last));
        let times = sent_at.zip(self.groups.begun_by.get(group));
        clocks_jump || times.is_none_or(|(sent_at, begun_by)| sent_at <= begun_by + skew_ms)
    }

    fn on_group_error(&mut self, client: usize, group: &str, error: GroupError) {
        match (&error.partition, &error.error) {
            (Some(at), &Error::RecordsLost { first, end }) => {
                self.counts.one("group losses reported");
                let place = place_of(&at.topic, at.partition);
                self.groups
                    .members
                    .entry(client)
                    .and_modify(|it| _ = it.next_offsets.insert(place, end.0));
                self.on_processed(group, place, first.0..first.0);
                let removed =
                    Error::OffsetOutOfRange { offset: first, log_start: end, committed_end: end };
                let checked = self.check_out_of_range(place, &removed);
                self.check(checked);
            }
            (Some(at), cause @ Error::OffsetOutOfRange { .. }) => {
                let place = place_of(&at.topic, at.partition);
                self.groups
                    .members
                    .entry(client)
                    .and_modify(|it| _ = it.next_offsets.remove(&place));
                let checked = self.check_out_of_range(place, cause);
                self.check_unless_lost(checked);
            }
            // Members may join before their topics are created.
            (None, Error::UnknownTopic(_)) => self.counts.one("missing topics reported"),
            (Some(at), &Error::RangeCorrupt { first, end }) => {
                let place = place_of(&at.topic, at.partition);
                self.groups
                    .members
                    .entry(client)
                    .and_modify(|it| _ = it.next_offsets.insert(place, end.0));
                self.on_processed(group, place, first.0..end.0);
                self.with_member(client, |member| {
                    member.commit_offset(&at.topic, at.partition, end, "corrupt");
                    member.seek(&at.topic, at.partition, Position::Offset(end))
                });
            }
            (None, Error::Refused(it)) if it.code == corelog::ErrorCode::FencedInstance => {
                self.with_member(client, |member| member.leave());
                self.groups.members.remove(&client);
            }
            (_, cause) if cause.may_retry() || self.checks.disks.is_damaged => {}
            _ => self.violated(Violation::new("groups", error.to_string())),
        }
    }

    fn check_group(
        &mut self,
        group: &str,
        place: PartitionRef,
        check: impl FnOnce(&mut GroupCheck, PartitionId) -> Checked,
    ) {
        let checks = self.groups.checks.entry(group.into()).or_default();
        let id = checks.ids[&(topic_name(place.topic), place.partition)];
        let checked = check(checks, id);
        self.check_unless_lost(checked);
    }

    fn check_unless_lost(&mut self, checked: Checked) {
        if !self.checks.disks.is_damaged && !self.groups.has_lost_state {
            self.check(checked);
        }
    }

    pub(super) fn overhear_group_request(
        &mut self,
        stream: usize,
        header: &FrameHeader,
        frame: &[u8],
    ) {
        let Ok(request) =
            GroupRequest::decode(header.kind, header.control(frame).unwrap_or_default())
        else {
            return;
        };
        if !request.is_read_only() && !self.ending.has_begun() {
            self.groups.past_requests.push(request.clone());
        }
        if let GroupRequest::Heartbeat(heartbeat) = &request {
            // The coordinator may or may not accept this heartbeat, so the member's connection is unknown until the answer.
            self.groups.last_heartbeats.remove(&heartbeat.member);
            let is_of_member = |asked: &Asked| matches!(&asked.request, GroupRequest::Heartbeat(other) if other.member == heartbeat.member);
            if self.groups.asked.values().any(is_of_member) {
                self.groups.overlapping.insert(heartbeat.member.clone());
            }
        }
        let asked = self
            .groups
            .checks
            .entry(request.group().into())
            .or_default()
            .on_request(self.now, request);
        self.groups.asked.insert((stream, header.correlation), asked);
    }

    pub(super) fn overhear_group_answer(
        &mut self,
        stream: usize,
        (broker, shard): (usize, usize),
        header: &FrameHeader,
        control: &[u8],
    ) {
        let Some(asked) = self.groups.asked.remove(&(stream, header.correlation)) else { return };
        let Ok(reply) = GroupReply::decode(header.kind, control) else { return };
        self.line(|| format!("broker {broker} answers {:?} with {reply:?}", asked.request));
        let home_epoch = |shard: &Shard| {
            let home = shard.view().topic(GROUPS_TOPIC)?.assignments[asked.request.home() as usize];
            Some(shard.view().lane(home.lane)?.epoch)
        };
        let processes = self.machines.iter().filter_map(|machine| machine.process.as_ref());
        let shards = processes.flat_map(|process| &process.shards).map(|sim| &sim.shard);
        let own = self.machines[broker]
            .process
            .as_ref()
            .and_then(|it| home_epoch(&it.shards[shard].shard));
        let is_deposed = shards.clone().any(|other| home_epoch(other) > own);
        self.groups.has_lost_state |= self.plan.theme == Theme::Decay
            && shards.clone().any(|it| it.counters().group_losses > 0);
        let group = asked.request.group().to_owned();
        let checked = self
            .groups
            .checks
            .entry(group.clone())
            .or_default()
            .on_reply(self.now, &asked, &reply, is_deposed);
        self.check_unless_lost(checked);
        let asked_at = asked.at;
        let own_shards = self.machines[broker].process.iter().flat_map(|process| &process.shards);
        let homes_loaded = own_shards.map(|sim| sim.shard.counters().group_loads).sum();
        let coordinator =
            CoordinatorRun { broker, life: self.machines[broker].life(), homes_loaded };
        match (asked.request, reply) {
            (GroupRequest::Heartbeat(heartbeat), GroupReply::Heartbeat(reply))
                if reply.epoch > 0 =>
            {
                let wall_ms = self.client_now().wall.0;
                self.groups.begun_by.entry(group).or_insert(wall_ms);
                // A held answer may follow the close of its stream.
                if reply.assignment.is_none()
                    && !self.groups.overlapping.contains(&heartbeat.member)
                {
                    self.groups.last_heartbeats.insert(
                        heartbeat.member,
                        Heartbeat { coordinator, stream, closed_at: None },
                    );
                }
            }
            (_, GroupReply::Describe(reply)) => {
                self.check_disconnected(coordinator, asked_at, &reply.members)
            }
            (GroupRequest::Commit(_), _) => self.counts.one("checked I11 commits"),
            (_, GroupReply::Offsets(reply)) => {
                for it in &reply.partitions {
                    // A committed offset beyond the processed ones would make a successor skip records.
                    let offset = it.committed.as_ref().map_or(0, |committed| committed.offset.0);
                    self.on_processed(&group, place_of(&it.topic, it.index), offset..offset);
                }
                self.groups.audits.insert(group, (self.now, reply.partitions));
            }
            _ => {}
        }
    }

    pub(super) fn on_group_stream_closed(&mut self, stream: usize) {
        for heartbeat in
            self.groups.last_heartbeats.values_mut().filter(|heartbeat| heartbeat.stream == stream)
        {
            heartbeat.closed_at = Some(self.now);
        }
    }

    /// A paused process may describe a group before its overdue tick has seen the closed connections.
    pub(super) fn forget_group_streams(&mut self) {
        self.groups.last_heartbeats.clear();
    }

    /// Checks that a coordinator has noticed the closed connections of the members that it has answered.
    fn check_disconnected(
        &mut self,
        coordinator: CoordinatorRun,
        asked_at: u64,
        members: &[GroupMember],
    ) {
        for member in members {
            let closed_at = self
                .groups
                .last_heartbeats
                .get(&member.id)
                .filter(|heartbeat| heartbeat.coordinator == coordinator)
                .and_then(|heartbeat| heartbeat.closed_at);
            if closed_at.is_some_and(|at| at + NOTICED_WITHIN < asked_at) {
                self.counts.one("checked closed connections of members");
                if !member.is_disconnected {
                    self.violated(Violation::new(
                        "grace",
                        format!("the connection of {member:?} has closed unnoticed"),
                    ));
                }
            }
        }
    }

    /// Whether audits of the last `waited` ns show every partition with a living owner and committed to its end. It is a
    /// violation if that takes too long.
    pub(super) fn have_groups_recovered(&mut self, waited: u64) -> bool {
        let clients: Vec<_> = self.groups.members.keys().copied().collect();
        let id = |client| self.with_member(client, |member| member.id().to_owned());
        let living: Vec<_> = clients.into_iter().filter_map(id).collect();
        let is_done = |it: &GroupPartition| {
            let place = place_of(&it.topic, it.index);
            let offset = it.committed.as_ref().map_or(0, |committed| committed.offset.0);
            let is_excused = self.checks.disks.is_damaged || self.may_expire(place);
            living.contains(&it.owner)
                && (is_excused || offset >= self.checks.history.end_at_least(place))
        };
        let has_recovered = |(at, partitions): &(u64, Vec<GroupPartition>)| {
            at + waited > self.now
                && partitions.len() == self.places().len()
                && partitions.iter().all(is_done)
        };
        let mut audits =
            self.group_names().iter().map(|group| (group, self.groups.audits.get(*group)));
        let Some((group, audit)) = audits.find(|(_, audit)| !audit.is_some_and(has_recovered))
        else {
            if self.plan.groups > 0 {
                self.counts.add("checked groups not stuck", self.plan.groups as u64);
            }
            return true;
        };
        if waited > RECOVERY {
            let text = format!("group {group} has not recovered: {audit:?}; living: {living:?}");
            self.violated(Violation::new("stuck", text));
        }
        false
    }
}

fn place_of(topic: &str, partition: u32) -> PartitionRef {
    PartitionRef { topic: topic_number(topic).expect("members read the plan's topics"), partition }
}

impl Plan {
    /// Adds consumer groups to the workload.
    #[must_use]
    pub fn with_groups(self) -> Self {
        Self { groups: 1 + self.seed as usize % NAMES.len(), ..self.with_full_disks() }
    }
}
