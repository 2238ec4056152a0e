//! One broker with default settings serves the topics, groups and connections for which Corelog is sized. The broker is
//! then killed, and must serve the same members again.
//!
//! Each group has one member with its own connection. All members share one account, which is the hardest case for the
//! broker's per-account shares. In each round, every member checks its committed offsets, reads one new record from
//! each of its topics, and commits.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use corelog::Offset;
use corelog::cluster::Operation;
use corelog::group::GroupConfig;
use corelog_kafka::message::*;
use corelog_protocol::message::GROUPS_TOPIC;
use corelog_rig::brokers::{Brokers, all_cores, base_config};
use corelog_rig::kafka::Connection;
use corelog_rig::load::admin::Admin;
use corelog_rig::report::{Bounds, megabytes};
use corelog_rig::{PATIENCE, kafka, os, until};

use crate::support::{corelogd, in_folder, scaled};

const THREADS: usize = 16;
const MEMBERS_PER_CLIENT: usize = 100;
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
const TOPIC_PATTERN: &str = r"department\..*";
/// Maximum number of topics in one Produce request.
const WRITTEN_TOPICS_MAX: usize = 250;

struct Size {
    /// Topics, with one partition each.
    topics: usize,
    /// Groups that subscribe to some topics by name.
    groups: usize,
    /// Number of topics per such group.
    group_topics: usize,
    /// Groups that subscribe to all topics by a pattern.
    wide_groups: usize,
}

#[test]
fn groups_have_their_members_and_offsets_after_a_kill() -> Result<()> {
    let size = Size {
        topics: scaled(40, 10_000, 10_000),
        groups: scaled(20, 1_000, 5_000),
        group_topics: scaled(10, 200, 200),
        wide_groups: scaled(2, 10, 50),
    };
    in_folder(|folder| serve_through_a_kill(&size, folder))
}

/// In a cluster, other brokers take over the groups. These members use Corelog's client, which follows its coordinator.
#[test]
fn groups_keep_their_members_through_a_failover() -> Result<()> {
    in_folder(|folder| {
        let mut config = base_config(1);
        config.cluster.balance_leaders = false;
        let mut brokers = Brokers::running(corelogd(), folder, 3, &config)?;
        let admin = brokers.admin_client()?.admin();
        until("the topic", || admin.create_topic_if_missing("work", 1).is_ok())?;
        until("the coordinators", || admin.list_groups().is_ok())?;

        // The broker that will be killed coordinates all groups.
        let to = brokers.id(0);
        while let Some(place) =
            admin.describe_topic(GROUPS_TOPIC)?.places.iter().find(|place| place.broker != to)
        {
            admin.carry_out(
                &Operation::Transfer { lane: place.lane, to },
                corelog_rig::PATIENCE,
                |_, _| {},
            )?;
        }

        let mut members = Vec::new();
        for first in (0..scaled(100, 10_000, 10_000)).step_by(MEMBERS_PER_CLIENT) {
            let client = brokers.admin_client()?;
            for number in first..first + MEMBERS_PER_CLIENT {
                let config = GroupConfig::new(&format!("group-{number:05}"), ["work"]);
                members.push(client.join(config.processing_max(Duration::MAX))?);
                // Spreads the heartbeats over their interval, as they would be with independent programs.
                std::thread::sleep(HEARTBEAT_INTERVAL / 10_000);
            }
            // Paused partitions are not fetched, so the broker only has to handle heartbeats.
            until("assignments", || {
                members[first..].iter().all(|member| member.pause("work", 0).is_ok())
            })?;
        }
        let commit_all = |text| {
            let commits =
                members.iter().map(|member| member.commit_offset("work", 0, Offset(0), text));
            commits.collect::<Vec<_>>().into_iter().try_for_each(|commit| commit.wait())
        };
        let ids = || members.iter().map(|member| member.member_id()).collect::<Vec<_>>();
        commit_all("before")?;
        let ids_before = ids();

        let killed_at = Instant::now();
        brokers.kill(0)?;
        commit_all("after")?;
        println!("every group has committed again {:.2?} after the kill", killed_at.elapsed());
        ensure!(ids() == ids_before, "members had to join again after the failover");
        Ok(())
    })
}

/// A rejection, a closed connection, or a wrong offset is an error.
fn serve_through_a_kill(size: &Size, folder: &Path) -> Result<()> {
    os::demand_open_files((size.groups + size.wide_groups + 200).try_into()?)?;
    let mut brokers = Brokers::new(corelogd(), folder, 1, &base_config(all_cores().len().min(2)))?;
    brokers.open_kafka_ports()?;
    brokers.start_all()?;
    let address = brokers.kafka_addresses()[0];
    let budget = Admin::connect(brokers.addresses()[0])?.counter("memory_budget_bytes")?;
    let bytes_max = brokers.resident_bytes(0) + budget + budget / 4;

    let topics: Vec<String> = (0..size.topics).map(kafka::topic_name).collect();
    let mut setup = Connection::open(address, "setup")?;
    setup.call(&FindCoordinatorRequest { key: "setup".into(), ..Default::default() })?;
    setup.create_topics(&topics, 1, &[])?;

    let mut members = members_of(size, &topics);
    let mut bounds = Bounds::default();
    for (round, name) in (0..).zip(["at first", "after a kill"]) {
        if round > 0 {
            brokers.kill(0)?;
            println!("the broker was killed, and has started in {:.1?}", brokers.start(0)?);
        }
        let begin = Instant::now();
        write_to_all(address, &topics, round)?;
        serve_all(address, &mut members, round)?;
        brokers.check()?;

        let count = members.iter().map(Vec::len).sum::<usize>();
        println!("{name}: {count} groups have read and committed in {:.1?}", begin.elapsed());
        bounds.at_most(&format!("{name}: memory"), brokers.resident_bytes(0), bytes_max, megabytes);
    }
    bounds.require()
}

/// The members of each thread.
fn members_of<'a>(size: &Size, topics: &'a [String]) -> Vec<Vec<Member<'a>>> {
    let mut by_thread: Vec<Vec<Member>> = (0..THREADS).map(|_| Vec::new()).collect();
    for number in 0..size.groups + size.wide_groups {
        let mut heartbeat = kafka::join(&format!("team-{number}"));
        let own_topics = if number < size.groups {
            let first = number * 7 % (topics.len() - size.group_topics + 1);
            let named = &topics[first..first + size.group_topics];
            heartbeat.subscribed_topic_names = Some(named.to_vec());
            named
        } else {
            heartbeat.subscribed_topic_regex = Some(TOPIC_PATTERN.into());
            topics
        };
        let member = Member { heartbeat, topics: own_topics, owned_count: 0, connection: None };
        by_thread[number % THREADS].push(member);
    }
    by_thread
}

fn write_to_all(address: SocketAddr, topics: &[String], round: u64) -> Result<()> {
    let mut connection = Connection::open(address, "writer")?;
    let mut builder = kafka::batch_of(1, &round.to_le_bytes(), &[])?;
    let batch = builder.finish();
    for names in topics.chunks(WRITTEN_TOPICS_MAX) {
        let topic_data =
            names.iter().flat_map(|name| kafka::produce(name, 0..1, batch).topic_data).collect();
        connection.call(&ProduceRequest { topic_data, ..kafka::produce("", 0..0, batch) })?;
    }
    Ok(())
}

fn serve_all(address: SocketAddr, members: &mut [Vec<Member>], round: u64) -> Result<()> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = members
            .iter_mut()
            .map(|members| scope.spawn(move || serve(address, members, round)))
            .collect();
        threads.into_iter().try_for_each(os::join)
    })
}

/// All members connect first, so that each reads while the broker has all connections and groups.
fn serve(address: SocketAddr, members: &mut [Member], round: u64) -> Result<()> {
    for member in members.iter_mut() {
        member.connection = Some(Connection::open(address, "consumer-team-1")?);
    }

    let mut heartbeat_at = Instant::now();
    for at in 0..members.len() {
        if heartbeat_at <= Instant::now() {
            members.iter_mut().try_for_each(Member::beat)?;
            heartbeat_at = Instant::now() + HEARTBEAT_INTERVAL;
        }
        let member = &mut members[at];
        member.read_and_commit(round).with_context(|| member.heartbeat.group_id.clone())?;
    }
    Ok(())
}

struct Member<'a> {
    /// The next heartbeat. It has only the fields that have changed.
    heartbeat: ConsumerGroupHeartbeatRequest,
    topics: &'a [String],
    owned_count: usize,
    connection: Option<Connection>,
}

impl Member<'_> {
    fn call<R: kafka::Call>(&mut self, request: &R) -> Result<R::Response> {
        self.connection.as_mut().context("the member is not connected")?.call(request)
    }

    fn beat(&mut self) -> Result<()> {
        let sent = std::mem::take(&mut self.heartbeat);
        let response = self.call(&sent).with_context(|| sent.group_id.clone())?;

        let owned = response.assignment.map(|assignment| {
            self.owned_count = assignment.topic_partitions.len();
            let topics = assignment.topic_partitions.into_iter();
            let owned = topics.map(|topic| TopicIdPartitions {
                topic_id: topic.topic_id,
                partitions: topic.partitions,
            });
            owned.collect()
        });
        self.heartbeat = ConsumerGroupHeartbeatRequest {
            group_id: sent.group_id,
            member_id: sent.member_id,
            member_epoch: response.member_epoch,
            topic_partitions: owned,
            ..Default::default()
        };
        Ok(())
    }

    fn read_and_commit(&mut self, round: u64) -> Result<()> {
        let begin = Instant::now();
        while self.owned_count < self.topics.len() {
            ensure!(begin.elapsed() < PATIENCE, "it owns only {} topics", self.owned_count);
            std::thread::sleep(Duration::from_millis(5));
            self.beat()?;
        }

        let offset = round as i64;
        self.require_committed(if round == 0 { -1 } else { offset })?;
        self.read(round)?;

        let group_id = self.heartbeat.group_id.clone();
        let commits = self.topics.iter().map(|name| kafka::commit(&group_id, name, 1, offset + 1));
        let commit = OffsetCommitRequest {
            topics: commits.flat_map(|commit| commit.topics).collect(),
            member_id: self.heartbeat.member_id.clone(),
            generation_id_or_member_epoch: self.heartbeat.member_epoch,
            group_id,
            ..Default::default()
        };
        self.call(&commit).map(drop)
    }

    fn require_committed(&mut self, offset: i64) -> Result<()> {
        let topic =
            |name: &String| NamedPartitions { name: name.clone(), partition_indexes: vec![0] };
        let response = self.call(&OffsetFetchRequest {
            group_id: self.heartbeat.group_id.clone(),
            topics: Some(self.topics.iter().map(topic).collect()),
            ..Default::default()
        })?;

        let partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
        let count = partitions.filter(|partition| partition.committed_offset == offset).count();
        ensure!(count == self.topics.len(), "only {count} topics have the offset {offset}");
        Ok(())
    }

    /// Fetches until each topic has returned its record for this round. The record's number and offset both equal the
    /// round number.
    fn read(&mut self, round: u64) -> Result<()> {
        let begin = Instant::now();
        let mut unread: BTreeSet<&str> = self.topics.iter().map(String::as_str).collect();
        while !unread.is_empty() {
            ensure!(begin.elapsed() < PATIENCE, "{} topics have given no record", unread.len());
            let topics = unread.iter().map(|name| kafka::fetched_topic(name, 0..1, round as i64));
            let response = self.call(&FetchRequest {
                topics: topics.collect(),
                max_wait_ms: 500,
                min_bytes: 1,
                ..Default::default()
            })?;

            for topic in &response.responses {
                for partition in &topic.partitions {
                    for record in kafka::numbered_records(&partition.records)? {
                        ensure!(record.number == Some(round), "{} has a wrong record", topic.topic);
                        unread.remove(topic.topic.as_str());
                    }
                }
            }
        }
        Ok(())
    }
}
