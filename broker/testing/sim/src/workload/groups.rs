//! The consumer group workload. Members join, process records, stall, leave, crash and get cut off. An auditor reads
//! the committed offsets, removes members, and replays old member requests, as a slow network might.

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

use super::{Role, topic_name, topic_number};
use crate::check::groups::{Asked, GroupCheck};
use crate::check::history::PartitionRef;
use crate::check::record::RecordId;
use crate::trace::{Checked, Violation};
use crate::world::Cx;
use crate::world::plan::{Plan, RACKS, Theme, rack_name};

const MILLIS: u64 = 1_000_000;
const SESSION: u64 = 600 * MILLIS;
const GRACE: u64 = 300 * MILLIS;
/// Time for a coordinator to notice a closed connection: one tick plus some delay.
const NOTICED_WITHIN: u64 = 300 * MILLIS;
/// Short timeouts and small snapshots, so that a run of a few seconds has many of each.
pub const SETTINGS: GroupSettings = GroupSettings {
    heartbeat_interval_ms: 100,
    reconnect_grace_ms: (GRACE / MILLIS) as u32,
    member_timeout_ms_min: 100,
    member_timeout_ms_max: 10_000,
    session_timeout_ms: (SESSION / MILLIS) as u32,
    first_rebalance_delay_ms: 100,
    offsets_retention_ms: 1 << 50,
    transactional_id_retention_ms: 7 * 24 * 3_600_000,
    snapshot_bytes: 1 << 10,
};
/// The first two groups share a coordinator partition.
const NAMES: [&str; 3] = ["billing", "audit-26", "search"];
/// The members of this group start at the end of each partition.
const FROM_END: &str = NAMES[2];
const MEMBERS_MAX: usize = 8;
/// Time limit after the faults for every group to process and commit everything.
const RECOVERY: u64 = 30_000 * MILLIS;

#[derive(Debug, Default)]
pub struct Groups {
    /// The members that have neither left nor crashed, by client.
    members: BTreeMap<usize, Application>,
    checks: BTreeMap<String, GroupCheck>,
    /// Pending requests, by stream and correlation id.
    asked: BTreeMap<(usize, u64), Asked>,
    /// The requests that members have sent so far.
    past_requests: Vec<GroupRequest>,
    /// The latest response with each group's offsets, and its time.
    audits: BTreeMap<String, (u64, Vec<GroupPartition>)>,
    /// The clients' wall clock (ms) when a member of each group first got a response. The group has started by then.
    begun_by: BTreeMap<String, i64>,
    /// Each member's latest heartbeat that got a response.
    last_heartbeats: BTreeMap<String, Heartbeat>,
    /// Members that have had two heartbeats in flight. The coordinator may have executed these in either order.
    overlapping: BTreeSet<String>,
    /// Whether a coordinator has reported group records that no replica can read.
    has_lost_state: bool,
}

#[derive(Clone, Copy, Debug)]
struct Heartbeat {
    coordinator: CoordinatorRun,
    stream: usize,
    /// When the broker learned that the stream had closed.
    closed_at: Option<u64>,
}

/// Identifies a coordinator instance. A replacement coordinator does not know the connections of its members.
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
    /// The next expected offset of each partition, while the member owns it.
    next_offsets: BTreeMap<PartitionRef, u64>,
}

impl Groups {
    fn group_names(&self, cx: &Cx) -> &'static [&'static str] {
        &NAMES[..cx.plan().groups]
    }

    pub fn auditor_work(&mut self, cx: &mut Cx, client: usize) {
        for group in self.group_names(cx) {
            if self.members.values().all(|it| it.group != *group) {
                self.add_member(cx, group);
            }
        }
        let group = NAMES[cx.below(cx.plan().groups as u64) as usize];
        let mut request =
            GroupRequest::Offsets(GroupOffsets { group: group.into(), first: PartitionId(0) });
        if !cx.is_ending() {
            self.disturb_group(cx, client, group);
            let reach = 4 << cx.below(8);
            let age = cx.below(reach) as usize;
            if let Some(old) = self.past_requests.iter().rev().nth(age) {
                cx.count("group requests repeated");
                let old = std::mem::replace(&mut request, old.clone());
                cx.ask(client, AdminRequest::Group(Box::new(old)));
            }
        }
        cx.ask(client, AdminRequest::Group(Box::new(request)));
        if !cx.is_ending() {
            let describe = GroupRequest::Describe(GroupDescribe { group: group.into() });
            cx.ask(client, AdminRequest::Group(Box::new(describe)));
        }
        let pause = 1 + cx.below(if cx.is_ending() { 600 } else { 120 } * MILLIS);
        cx.plan_work(client, pause);
    }

    fn disturb_group(&mut self, cx: &mut Cx, auditor: usize, group: &'static str) {
        let count = self.members.len();
        let chosen = cx.below(count as u64) as usize;
        let Some(&client) = self.members.keys().nth(chosen) else { return };
        // Some seeds leave their groups alone for a long time, so that a later rebalance cannot hide a missing one.
        match cx.below(16 << (2 * (cx.plan().seed / 3 % 3))) {
            0..=3 if count < MEMBERS_MAX => self.add_member(cx, group),
            4 => {
                cx.count("members left");
                self.with_member(cx, client, |member| member.leave());
                self.members.remove(&client);
            }
            5 => {
                cx.count("members crashed");
                cx.with_client(client, |engine, now, effects| engine.close(now, effects));
                self.members.remove(&client);
            }
            roll @ (6 | 7) => {
                cx.count("members cut off");
                let broker = cx.below(cx.plan().brokers as u64) as usize;
                let length = 1 + cx.below(3 * SESSION);
                cx.cut_off(client, broker..cx.plan().brokers, length);
                if roll == 7 {
                    self.reset_connections_of(cx, client);
                }
            }
            8 => self.reset_connections_of(cx, client),
            9 => {
                cx.count("members removed by an operator");
                let member = self.with_member(cx, client, |member| member.id().to_owned());
                let group = self.members[&client].group.into();
                let removal = GroupRemoveMember { group, member: member.expect("it has not left") };
                cx.ask(auditor, AdminRequest::Group(Box::new(GroupRequest::RemoveMember(removal))));
            }
            _ => {}
        }
    }

    fn reset_connections_of(&mut self, cx: &mut Cx, client: usize) {
        cx.count("members disconnected");
        cx.reset_connections(client);
    }

    fn add_member(&mut self, cx: &mut Cx, group: &'static str) {
        cx.count("members joined");
        let topics: Vec<_> = (0..cx.plan().topics.len()).map(topic_name).collect();
        let mut config = match cx.chance(1, 3) {
            true => GroupConfig::matching(group, &topics.join("|")),
            false => GroupConfig::new(group, topics),
        };
        let interval = Duration::from_millis(20 << cx.below(5));
        let commits = if cx.chance(1, 4) { Commits::Manual } else { Commits::Every(interval) };
        config.commits = commits;
        config.instance = cx.chance(1, 3).then(|| format!("host-{}", cx.below(2)));
        config.processing_max = Duration::from_nanos(SESSION);
        config.session_timeout = cx.chance(1, 3).then_some(Duration::from_nanos(2 * SESSION));
        config.reconnect_grace =
            cx.chance(1, 4).then_some(Duration::from_nanos(GRACE + 100 * MILLIS));
        if group == FROM_END {
            config.start = Position::End;
        }
        config.consumer.rack = cx.chance(1, 2).then(|| rack_name(cx.below(RACKS)));
        let client = cx.add_client(Role::Member, |_| {});
        let joined =
            cx.with_client(client, |engine, now, effects| engine.join(now, config, effects));
        let id = joined.expect("the settings are valid");
        self.members.insert(
            client,
            Application { id, group, commits, in_progress: None, next_offsets: BTreeMap::new() },
        );
    }

    fn with_member<R>(
        &mut self,
        cx: &mut Cx,
        client: usize,
        act: impl FnOnce(&mut Member<'_, RecordId>) -> R,
    ) -> Option<R> {
        let id = self.members.get(&client)?.id;
        cx.with_client(client, |engine, now, effects| engine.member(now, id, effects, act))
    }

    /// Finishes the records in progress, and asks for the next event.
    pub fn member_work(&mut self, cx: &mut Cx, client: usize) {
        let Some(application) = self.members.get_mut(&client) else { return };
        let (group, commits) = (application.group, application.commits);
        if let Some((place, offsets)) = application.in_progress.take() {
            self.on_processed(cx, group, place, offsets);
            if commits == Commits::Manual {
                self.with_member(cx, client, |member| member.commit());
            }
        }
        let wants_batch = cx.chance(1, 2);
        let event =
            self.with_member(cx, client, |member| match wants_batch {
                true => Some(member.next_batch()?.map(|it| {
                    (place_of(&it.topic, it.partition), it.first_offset.0..it.end_offset.0)
                })),
                false => Some(member.next_record()?.map(|it| {
                    (place_of(it.topic(), it.partition()), it.offset().0..it.offset().0 + 1)
                })),
            });
        let Some(event) = event.flatten() else { return };
        cx.line(|| format!("client {client} of {group}: {event:?}"));
        if let GroupEvent::Rebalance(Rebalance::Assigned(gained)) = &event
            && let Some(application) = self.members.get_mut(&client)
        {
            for name in gained {
                application.next_offsets.remove(&place_of(&name.topic, name.partition));
            }
        }
        match event {
            GroupEvent::Data((place, offsets)) => {
                self.on_group_read(cx, client, group, place, offsets)
            }
            GroupEvent::Rebalance(Rebalance::Assigned(_)) => cx.count("assignments"),
            GroupEvent::Rebalance(Rebalance::Revoked(_)) => cx.count("revocations"),
            GroupEvent::Rebalance(Rebalance::Lost(_)) => cx.count("memberships lost"),
            GroupEvent::Rebalance(other) => unreachable!("the workload does not know {other:?}"),
            GroupEvent::Error(error) => self.on_group_error(cx, client, group, error),
        }
        let stalls = !cx.is_ending() && cx.chance(1, 300);
        let pause = if stalls { 1 + cx.below(3 * SESSION) } else { cx.draw_delay(4 * MILLIS) };
        cx.plan_work(client, pause);
    }

    fn on_group_read(
        &mut self,
        cx: &mut Cx,
        client: usize,
        group: &str,
        place: PartitionRef,
        offsets: Range<u64>,
    ) {
        self.check_continues(cx, client, place, offsets.clone());
        self.members.entry(client).and_modify(|it| it.in_progress = Some((place, offsets)));
        let member =
            self.with_member(cx, client, |member| member.id().to_owned()).unwrap_or_default();
        if !self.checks.get(group).is_some_and(|check| check.leases.is_excused(&member, cx.now())) {
            cx.count("checked group reads by owners");
            self.check_group(cx, group, place, |check, id| check.owners.on_read(&member, id));
        }
    }

    /// Checks that a member sees every offset of its partitions, either as a record or in an error. This also holds
    /// under retention.
    fn check_continues(
        &mut self,
        cx: &mut Cx,
        client: usize,
        place: PartitionRef,
        offsets: Range<u64>,
    ) {
        let Some(application) = self.members.get_mut(&client) else { return };
        let Some(expected) = application.next_offsets.insert(place, offsets.end) else { return };
        let may_have_gaps = cx
            .plan()
            .topics
            .get(place.topic)
            .is_none_or(|topic| topic.kept.cleanup != Default::default());
        if offsets.start > expected && !may_have_gaps {
            let text = format!(
                "client {client} was at {expected} of {place:?}, and got {offsets:?} without an error"
            );
            self.check_unless_lost(cx, Err(Violation::new("no skip", text)));
        }
    }

    fn on_processed(
        &mut self,
        cx: &mut Cx,
        group: &str,
        place: PartitionRef,
        mut offsets: Range<u64>,
    ) {
        if !cx.may_expire(place) {
            cx.count_many("checked group records not skipped", offsets.end - offsets.start);
            if group == FROM_END && self.may_precede_group(cx, group, place, offsets.start) {
                offsets.start = 0;
            }
            self.check_group(cx, group, place, |check, id| {
                check.processing.on_processed(id, offsets)
            });
        }
    }

    /// Whether the records below this offset may have existed when the group started, given the accuracy of the
    /// brokers' clocks.
    fn may_precede_group(&self, cx: &Cx, group: &str, place: PartitionRef, end: u64) -> bool {
        let skew_ms = cx.clock_skew_ms();
        let clocks_jump = cx.plan().has_clock_jumps();
        let sent_at = end.checked_sub(1).and_then(|last| cx.checks().history.sent_at(place, last));
        let times = sent_at.zip(self.begun_by.get(group));
        clocks_jump || times.is_none_or(|(sent_at, begun_by)| sent_at <= begun_by + skew_ms)
    }

    fn on_group_error(&mut self, cx: &mut Cx, client: usize, group: &str, error: GroupError) {
        match (&error.partition, &error.error) {
            (Some(at), &Error::RecordsLost { first, end }) => {
                cx.count("group losses reported");
                let place = place_of(&at.topic, at.partition);
                self.members
                    .entry(client)
                    .and_modify(|it| _ = it.next_offsets.insert(place, end.0));
                self.on_processed(cx, group, place, first.0..first.0);
                let removed =
                    Error::OffsetOutOfRange { offset: first, log_start: end, committed_end: end };
                let checked = cx.check_out_of_range(place, &removed);
                cx.check(checked);
            }
            (Some(at), cause @ Error::OffsetOutOfRange { .. }) => {
                let place = place_of(&at.topic, at.partition);
                self.members.entry(client).and_modify(|it| _ = it.next_offsets.remove(&place));
                let checked = cx.check_out_of_range(place, cause);
                self.check_unless_lost(cx, checked);
            }
            // Members may join before their topics are created.
            (None, Error::UnknownTopic(_)) => cx.count("missing topics reported"),
            (Some(at), &Error::RangeCorrupt { first, end }) => {
                let place = place_of(&at.topic, at.partition);
                self.members
                    .entry(client)
                    .and_modify(|it| _ = it.next_offsets.insert(place, end.0));
                self.on_processed(cx, group, place, first.0..end.0);
                self.with_member(cx, client, |member| {
                    member.commit_offset(&at.topic, at.partition, end, "corrupt");
                    member.seek(&at.topic, at.partition, Position::Offset(end))
                });
            }
            (None, Error::Refused(it)) if it.code == corelog::ErrorCode::FencedInstance => {
                self.with_member(cx, client, |member| member.leave());
                self.members.remove(&client);
            }
            (_, cause) if cause.may_retry() || cx.is_damaged() => {}
            _ => cx.violated(Violation::new("groups", error.to_string())),
        }
    }

    fn check_group(
        &mut self,
        cx: &mut Cx,
        group: &str,
        place: PartitionRef,
        check: impl FnOnce(&mut GroupCheck, PartitionId) -> Checked,
    ) {
        let checks = self.checks.entry(group.into()).or_default();
        let checked = match checks.ids.get(&(topic_name(place.topic), place.partition)) {
            Some(&id) => check(checks, id),
            None => Err(Violation::new("groups", format!("{group} was never assigned {place:?}"))),
        };
        self.check_unless_lost(cx, checked);
    }

    fn check_unless_lost(&mut self, cx: &mut Cx, checked: Checked) {
        if !cx.is_damaged() && !self.has_lost_state {
            cx.check(checked);
        }
    }

    pub fn overhear_request(
        &mut self,
        cx: &mut Cx,
        stream: usize,
        header: &FrameHeader,
        frame: &[u8],
    ) {
        let Ok(request) =
            GroupRequest::decode(header.kind, header.control(frame).unwrap_or_default())
        else {
            return;
        };
        if !request.is_read_only() && !cx.is_ending() {
            self.past_requests.push(request.clone());
        }
        if let GroupRequest::Heartbeat(heartbeat) = &request {
            // The coordinator may or may not accept this heartbeat, so the member's connection is unknown until the
            // response arrives.
            self.last_heartbeats.remove(&heartbeat.member);
            let is_of_member = |asked: &Asked| match &asked.request {
                GroupRequest::Heartbeat(other) => other.member == heartbeat.member,
                _ => false,
            };
            if self.asked.values().any(is_of_member) {
                self.overlapping.insert(heartbeat.member.clone());
            }
        }
        let asked =
            self.checks.entry(request.group().into()).or_default().on_request(cx.now(), request);
        self.asked.insert((stream, header.correlation), asked);
    }

    pub fn overhear_answer(
        &mut self,
        cx: &mut Cx,
        stream: usize,
        (broker, shard): (usize, usize),
        header: &FrameHeader,
        control: &[u8],
    ) {
        let Some(asked) = self.asked.remove(&(stream, header.correlation)) else { return };
        let Ok(reply) = GroupReply::decode(header.kind, control) else { return };
        cx.line(|| format!("broker {broker} answers {:?} with {reply:?}", asked.request));
        if super::transactions::GROUPS.contains(&asked.request.group()) {
            // Transactions move the offsets of these groups, and the transaction checker verifies them.
            return;
        }
        let home_epoch = |shard: &Shard| {
            let home = shard.view().topic(GROUPS_TOPIC)?.assignments[asked.request.home() as usize];
            Some(shard.view().lane(home.lane)?.epoch)
        };
        let own = cx.shards_of(broker).nth(shard).and_then(home_epoch);
        let is_deposed = cx.shards().any(|other| home_epoch(other) > own);
        self.has_lost_state |= cx.plan().theme == Theme::Decay
            && cx.shards().any(|shard| shard.counters().group_losses > 0);
        let group = asked.request.group().to_owned();
        let checked = self.checks.entry(group.clone()).or_default().on_reply(
            cx.now(),
            &asked,
            &reply,
            is_deposed,
        );
        self.check_unless_lost(cx, checked);
        let asked_at = asked.at;
        let homes_loaded = cx.shards_of(broker).map(|shard| shard.counters().group_loads).sum();
        let coordinator = CoordinatorRun { broker, life: cx.life(broker), homes_loaded };
        match (asked.request, reply) {
            (GroupRequest::Heartbeat(heartbeat), GroupReply::Heartbeat(reply))
                if reply.epoch > 0 =>
            {
                let wall_ms = cx.wall_ms();
                self.begun_by.entry(group).or_insert(wall_ms);
                // A response that the coordinator held back may be sent after its stream has closed.
                if reply.assignment.is_none() && !self.overlapping.contains(&heartbeat.member) {
                    self.last_heartbeats.insert(
                        heartbeat.member,
                        Heartbeat { coordinator, stream, closed_at: None },
                    );
                }
            }
            (_, GroupReply::Describe(reply)) => {
                self.check_disconnected(cx, coordinator, asked_at, &reply.members)
            }
            (GroupRequest::Commit(_), _) => cx.count("checked I11 commits"),
            (_, GroupReply::Offsets(reply)) => {
                for it in &reply.partitions {
                    // A committed offset beyond the processed ones would make a successor skip records.
                    let offset = it.committed.as_ref().map_or(0, |committed| committed.offset.0);
                    self.on_processed(cx, &group, place_of(&it.topic, it.index), offset..offset);
                }
                self.audits.insert(group, (cx.now(), reply.partitions));
            }
            _ => {}
        }
    }

    pub fn on_stream_closed(&mut self, cx: &mut Cx, stream: usize) {
        for heartbeat in
            self.last_heartbeats.values_mut().filter(|heartbeat| heartbeat.stream == stream)
        {
            heartbeat.closed_at = Some(cx.now());
        }
    }

    /// Forgets the members' streams, because a paused process may describe a group before its overdue tick has seen the
    /// closed connections.
    pub fn forget_streams(&mut self) {
        self.last_heartbeats.clear();
    }

    /// Checks that a coordinator has noticed the closed connections of the members that it has responded to.
    fn check_disconnected(
        &mut self,
        cx: &mut Cx,
        coordinator: CoordinatorRun,
        asked_at: u64,
        members: &[GroupMember],
    ) {
        for member in members {
            let closed_at = self
                .last_heartbeats
                .get(&member.id)
                .filter(|heartbeat| heartbeat.coordinator == coordinator)
                .and_then(|heartbeat| heartbeat.closed_at);
            if closed_at.is_some_and(|at| at + NOTICED_WITHIN < asked_at) {
                cx.count("checked closed connections of members");
                if !member.is_disconnected {
                    cx.violated(Violation::new(
                        "grace",
                        format!("the connection of {member:?} has closed unnoticed"),
                    ));
                }
            }
        }
    }

    /// Whether audits within the last `waited` ns show that every partition has a live owner and is committed to its
    /// end. Reports a violation if that takes too long.
    pub fn have_recovered(&mut self, cx: &mut Cx, waited: u64) -> bool {
        let clients: Vec<_> = self.members.keys().copied().collect();
        let id = |client| self.with_member(cx, client, |member| member.id().to_owned());
        let living: Vec<_> = clients.into_iter().filter_map(id).collect();
        let is_done = |it: &GroupPartition| {
            let place = place_of(&it.topic, it.index);
            let offset = it.committed.as_ref().map_or(0, |committed| committed.offset.0);
            let is_excused = cx.is_damaged() || cx.may_expire(place);
            living.contains(&it.owner)
                && (is_excused || offset >= cx.checks().history.end_at_least(place))
        };
        let has_recovered = |(at, partitions): &(u64, Vec<GroupPartition>)| {
            at + waited > cx.now()
                && partitions.len() == cx.places().len()
                && partitions.iter().all(is_done)
        };
        let mut audits = self.group_names(cx).iter().map(|group| (group, self.audits.get(*group)));
        let Some((group, audit)) = audits.find(|(_, audit)| !audit.is_some_and(has_recovered))
        else {
            if cx.plan().groups > 0 {
                cx.count_many("checked groups not stuck", cx.plan().groups as u64);
            }
            return true;
        };
        if waited > RECOVERY {
            let text = format!("group {group} has not recovered: {audit:?}; living: {living:?}");
            cx.violated(Violation::new("stuck", text));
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
