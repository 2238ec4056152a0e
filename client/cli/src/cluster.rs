//! `corelog cluster`: shows brokers and lanes, and runs cluster operations.

pub mod erase;
mod erased_copies;
pub mod healing;
mod health;
mod plan;
mod pools;
mod progress;
mod restart;
mod safe_to_stop;

use std::time::Duration;

use corelog::cluster::{
    BrokerStatus, ClusterStatusReply, DiskStatus, LaneLoad, LaneStatus, Operation, PlannedTransfer,
    ReplicaStatus, Standing, planned_transfers, standing,
};
use corelog::{Admin, BrokerId, Error, ErrorCode, LaneId};
use corelog_admin::Session;
use corelog_admin::cluster::{ClusterStatus, Healing, Survey, load_of_broker, survey};
use corelog_admin::units::{bytes, count, listed, rate};
use corelog_protocol::message::COPY_BYTES_PER_SECOND_MIN;
use serde_json::{Value, json};

use crate::arguments::{ClusterCommand, LaneSelector, OperationOptions};
use crate::context::Context;
use crate::degraded::degraded_brokers;
use crate::failure::{Exit, Failure, Result, of_topic};
use crate::operation::Runner;
use crate::output::{Output, row};

/// The connection and the output of one command. `plan` and `erase` add their commands to this type.
struct Cluster<'a> {
    output: &'a mut Output,
    admin: &'a Admin,
}

pub fn run(context: &Context, output: &mut Output, command: ClusterCommand) -> Result<()> {
    if let ClusterCommand::Healing(command) = &command {
        return healing::run(Runner { context, output }, command);
    }
    if let ClusterCommand::Pools(list) = &command {
        return Runner { context, output }.report(list, Failure::from, |all| pools::text(all));
    }
    let session = context.session()?;
    let mut cluster = Cluster { output, admin: &session.admin };
    let (operation, how) = match command {
        ClusterCommand::Status { all } => return status(context, output, &session, all),
        ClusterCommand::Transfer { which, to, how } => {
            let lane = cluster.lane(&which)?;
            (Operation::Transfer { lane, to: BrokerId(to) }, how)
        }
        ClusterCommand::Move { which, disk: Some((broker, disk)), how, .. } => {
            let lane = cluster.lane(&which)?;
            let operation = Operation::MoveReplica { lane, broker: BrokerId(broker), disk };
            let status = cluster.admin.cluster()?;
            if standing(&operation, &status) == Standing::Done {
                let result = json!({ "done": true, "version": status.version, "moved": [] });
                return cluster
                    .output
                    .result(&result, |_| format!("{} already", effect(&operation)));
            }
            (operation, how)
        }
        ClusterCommand::Move { which, replicas, disk: None, how, yes } => {
            let lane = cluster.lane(&which)?;
            let replicas: Vec<BrokerId> = replicas.into_iter().map(BrokerId).collect();
            return cluster.move_lane(lane, replicas, &how, yes);
        }
        ClusterCommand::Replicas { count, how, yes } => {
            return cluster.set_replicas(count, &how, yes);
        }
        ClusterCommand::CopyRate { rate: None, .. } => return cluster.copy_rate(),
        ClusterCommand::CopyRate { rate: Some(low), .. } if low.0 < COPY_BYTES_PER_SECOND_MIN => {
            let failure =
                Failure::new(Exit::Input, format!("{} is too slow for a copy", rate(low.0)));
            return Err(failure.fix(format!("choose at least {}", rate(COPY_BYTES_PER_SECOND_MIN))));
        }
        ClusterCommand::CopyRate { rate: Some(rate), how } => {
            (Operation::SetCopyRate { bytes_per_second: rate.0 }, how)
        }
        ClusterCommand::Erase { lanes, how, yes } => {
            let lanes = lanes.into_iter().map(LaneId).collect();
            return cluster.erase_lanes(&session, lanes, &how, yes);
        }
        ClusterCommand::Upgrade { how } => {
            let status = cluster.admin.cluster()?;
            let newest = status.brokers.iter().map(|broker| broker.cluster_version).max();
            let version = newest.unwrap_or(status.cluster_version);
            if how.dry_run && !cluster.output.json && version == status.cluster_version {
                return writeln!(
                    cluster.output,
                    "nothing would change: no broker supports more than cluster version {version}"
                );
            }
            (Operation::Upgrade { version }, how)
        }
        ClusterCommand::Drain { number, disk: Some(disk), how } => {
            return cluster.drain_disk(BrokerId(number), disk, &how.into());
        }
        ClusterCommand::Drain { number, disk: None, how } => {
            (Operation::Drain { broker: BrokerId(number) }, how)
        }
        ClusterCommand::Undrain { number, how } => {
            (Operation::Undrain { broker: BrokerId(number) }, how)
        }
        ClusterCommand::Remove { number, onto, how, yes } => {
            return cluster.remove(BrokerId(number), &onto, &how, yes);
        }
        ClusterCommand::Restart { numbers, run, how } => {
            return restart::restart(context, cluster, &numbers, run.as_deref(), &how);
        }
        ClusterCommand::SafeToStop { number, patience } => {
            return cluster.await_safe_stop(BrokerId(number), patience);
        }
        ClusterCommand::Healing(_) | ClusterCommand::Pools(_) => {
            unreachable!("it has its own session, above")
        }
        ClusterCommand::Balance { how } => return cluster.balance(&how),
    };
    cluster.operate(&operation, &how)
}

impl Cluster<'_> {
    /// Begins an operation, and shows its progress until it is done.
    fn carry_out(&self, operation: &Operation, patience: Duration) -> Result<ClusterStatusReply> {
        let mut meter = progress::Meter::new(self.output);
        let after = self.admin.carry_out(operation, patience, |status, standing| {
            meter.show(std::slice::from_ref(operation), standing, status)
        });
        Ok(after?)
    }

    fn copy_rate(&mut self) -> Result<()> {
        let bytes_per_second = self.admin.cluster()?.copy_bytes_per_second;
        let result = json!({ "bytes_per_second": bytes_per_second });
        self.output.result(&result, |_| effect(&Operation::SetCopyRate { bytes_per_second }))
    }

    /// The lane given by number, or the lane of the given partition.
    fn lane(&self, which: &LaneSelector) -> Result<LaneId> {
        let Some((topic, number)) = &which.partition else {
            return Ok(LaneId(which.lane.unwrap_or_default()));
        };
        let info = self.admin.describe_topic(topic).map_err(of_topic(topic))?;
        let unknown = Error::UnknownPartition { topic: topic.as_str().into(), partition: *number };
        let place = info.places.get(*number as usize).ok_or(unknown)?;
        Ok(place.lane)
    }

    fn operate(&mut self, operation: &Operation, how: &OperationOptions) -> Result<()> {
        let before = self.admin.cluster()?;
        let moves = planned_transfers(operation, &before);
        if let Operation::Transfer { to, .. } = operation
            && let Some((_, finding)) = degraded_brokers(self.admin).iter().find(|(id, _)| id == to)
        {
            self.output.warn(format!("the lane may not stay on broker {to}: {}", finding.summary));
        }
        if how.dry_run {
            self.admin.check(operation)?;
            return print_plan(self.output, operation, &moves, "would change", "dry-run");
        }
        if how.no_wait {
            self.admin.operate(operation)?;
            return print_plan(self.output, operation, &moves, "begun", "begun");
        }
        let after = self.carry_out(operation, how.patience)?;
        if self.output.json {
            return self.output.json(&json!({
                "done": true, "version": after.version, "moved": moves_json(&moves, Some(&after)),
            }));
        }
        for planned in &moves {
            let leader = after.lane(planned.lane).and_then(|lane| lane.leader);
            // Print only the lanes whose leader has already changed. An undrained broker gets its lanes back later.
            if leader.is_some() && leader != planned.from {
                self.output.line(&moved(planned, leader))?;
            }
        }
        self.output.line(&done(operation, &moves))
    }
}

fn done(operation: &Operation, moves: &[PlannedTransfer]) -> String {
    match operation {
        Operation::Transfer { lane, to } => format!("broker {to} leads lane {lane}"),
        Operation::Drain { broker } => {
            format!(
                "broker {broker} is drained; `corelog cluster undrain {broker}` lets it lead again"
            )
        }
        Operation::Undrain { broker } if !moves.is_empty() => {
            let lanes = listed("lane", moves.iter().map(|planned| planned.lane));
            format!(
                "broker {broker} may lead again; {lanes} return to it once it has been caught up for 5 s"
            )
        }
        _ => effect(operation),
    }
}

/// The state of the cluster after an operation.
fn effect(operation: &Operation) -> String {
    match operation {
        Operation::Transfer { lane, to } => {
            format!("broker {to} becomes leader and preferred leader of lane {lane}")
        }
        Operation::Replace { lane, replicas } => {
            format!("lane {lane} is on {}", brokers_text(replicas))
        }
        Operation::Drain { broker } => format!("broker {broker} is drained"),
        Operation::Undrain { broker } => format!("broker {broker} may lead again"),
        Operation::Remove { broker } => format!("broker {broker} is removed permanently"),
        Operation::AddLanes { broker, up_to } => {
            format!("there are {up_to} lanes, and broker {broker} leads the new ones")
        }
        Operation::SetReplicas { count } => format!("the replication factor is set to {count}"),
        Operation::MoveReplica { lane, broker, disk } => {
            format!("lane {lane} is on disk {disk} of broker {broker}")
        }
        Operation::Erase { lanes } if lanes.is_empty() => {
            "deleted topics are erased from all lanes".into()
        }
        Operation::Erase { lanes } => {
            format!("deleted topics are erased from {}", listed("lane", lanes))
        }
        Operation::SetCopyRate { bytes_per_second } => {
            format!(
                "each lane is copied at up to {}, in addition to its new records",
                rate(*bytes_per_second)
            )
        }
        Operation::PauseHealing { is_paused: true } => "healing is paused".into(),
        Operation::PauseHealing { is_paused: false } => "healing is resumed".into(),
        Operation::Upgrade { version } => {
            format!("the cluster version is {version}, the newest that its brokers support")
        }
    }
}

fn print_plan(
    output: &mut Output,
    operation: &Operation,
    moves: &[PlannedTransfer],
    prefix: &str,
    key: &str,
) -> Result<()> {
    if output.json {
        return output.json(&json!({ key: true, "moves": moves_json(moves, None) }));
    }
    writeln!(output, "{prefix}: {}", effect(operation))?;
    moves.iter().try_for_each(|planned| writeln!(output, "  {}", moved(planned, planned.to)))
}

fn moved(planned: &PlannedTransfer, to: Option<BrokerId>) -> String {
    let name = |id: Option<BrokerId>, nobody: &str| match id {
        Some(id) => format!("broker {id}"),
        None => nobody.into(),
    };
    let to = name(to, "the first replica that is caught up");
    format!("lane {}: from {} to {to}", planned.lane, name(planned.from, "no leader"))
}

fn moves_json(moves: &[PlannedTransfer], after: Option<&ClusterStatusReply>) -> Vec<Value> {
    let leader = |planned: &PlannedTransfer| match after {
        Some(after) => after.lane(planned.lane).and_then(|lane| lane.leader),
        None => planned.to,
    };
    let move_json = |planned: &PlannedTransfer| {
        json!({
            "lane": planned.lane.0,
            "from": planned.from.map(|id| id.0),
            "to": leader(planned).map(|id| id.0),
        })
    };
    moves.iter().map(move_json).collect()
}

fn brokers_text(brokers: &[BrokerId]) -> String {
    listed("broker", brokers)
}

const LOGIN_WITHOUT_QUORUM_FIX: &str = "a broker checks passwords only after it has reached a \
    quorum: add `--cluster-key FILE`, which needs none, or start the missing brokers";

fn status(context: &Context, output: &mut Output, session: &Session, all: bool) -> Result<()> {
    let survey = survey(session, &context.broker).map_err(|error| {
        let is_unready = matches!(&error, corelog_admin::Error::Cluster(error)
            if matches!(error.code(), Some(ErrorCode::Recovering | ErrorCode::NoQuorum)));
        // If the broker is not ready, replace the usual advice, because that advice tells the user to run this very
        // command.
        let failure = Failure::from(error);
        if is_unready { failure.fix(LOGIN_WITHOUT_QUORUM_FIX) } else { failure }
    })?;
    let Survey { health, silent, .. } = &survey;
    health::warn_if_insecure(context, output, health);

    let status = if all || output.json { survey.layout(session)? } else { None };
    session.take_warnings().iter().for_each(|text| output.warn(text));
    let printed = if output.json {
        output.json(&ClusterStatus::of(&survey, status.as_ref()))
    } else {
        health::print(output, health, silent)
            .and_then(|()| status.iter().try_for_each(|it| print_tables(output, it)))
    };
    // A closed pipe must not hide the exit code.
    health::outcome(health).and(printed).and(output.flush())
}

fn print_tables(output: &mut Output, status: &ClusterStatusReply) -> Result<()> {
    output.line("")?;
    let leader = match status.metadata_leader {
        Some(leader) => format!("led by broker {leader}"),
        None => "leader unknown, so the state of brokers and replicas is unknown".into(),
    };
    writeln!(
        output,
        "metadata version {}, {leader}; reported by broker {}",
        count(status.version),
        status.me
    )?;
    writeln!(
        output,
        "cluster version {}; replicas wanted: {}",
        status.cluster_version, status.replicas_wanted
    )?;
    if !status.voters.is_empty() {
        let replicated = match &status.learners[..] {
            [] => String::new(),
            learners => format!(", replicated to {}", brokers_text(learners)),
        };
        writeln!(output, "voters: {}{replicated}", brokers_text(&status.voters))?;
    }
    if let Some(healing) = status.healing {
        output.line(&Healing::of(healing, status).summary)?;
    }
    let mut columns = vec![
        ">BROKER",
        "ADDRESS",
        "KAFKA",
        "RACK",
        ">SHARDS",
        ">VERSION",
        "FREE BY DISK",
        "STATE",
        ">LEADS",
        ">REPLICAS",
    ];
    columns.extend(LOAD_COLUMNS);
    let rows = status.brokers.iter().map(|broker| {
        let has = |lane: &&LaneStatus| lane.replica(broker.id).is_some();
        let mut row = row![
            broker.id,
            broker.address,
            broker.kafka,
            broker.rack,
            broker.shards,
            broker.cluster_version,
            disks_text(broker),
            broker_state(broker),
            count(status.led_by(broker.id).count() as u64),
            count(status.lanes.iter().filter(has).count() as u64),
        ];
        row.extend(load_cells(load_of_broker(status, broker.id)));
        row
    });
    output.table(&columns, rows)?;
    print_lanes(output, status)
}

fn print_lanes(output: &mut Output, status: &ClusterStatusReply) -> Result<()> {
    output.line(
        "LOAD is the work of leading, in bytes: incoming bytes once per follower, outgoing bytes, \
         and 4 KiB per request; averaged over about 30 s; ? if unknown",
    )?;
    output.line(
        "the number of entries that a replica is behind is in parentheses; ? if unknown; \
            2/1 is disk 1 of broker 2",
    )?;
    let mut columns = vec![">LANE", ">EPOCH", ">LEADER", ">SIZE", "STATE"];
    columns.extend(LOAD_COLUMNS);
    columns.push("REPLICAS, PREFERRED LEADER FIRST");
    let rows = status.lanes.iter().map(|lane| {
        let mut row = row![
            lane.lane,
            lane.epoch,
            lane.leader.map_or("-".into(), |leader| leader.to_string()),
            lane.bytes().map_or("?".into(), bytes),
            lane_state(lane),
        ];
        row.extend(load_cells(lane.load));
        row.push(replicas_text(lane, status));
        row
    });
    output.table(&columns, rows)
}

/// Headings for the columns of [`load_cells`].
const LOAD_COLUMNS: [&str; 4] = [">LOAD", ">IN", ">RECORDS/S", ">OUT"];

fn load_cells(load: Option<LaneLoad>) -> [String; 4] {
    match load {
        None => ["?"; 4].map(String::from),
        Some(it) => [rate(it.load), rate(it.bytes_in), count(it.records_in), rate(it.bytes_out)],
    }
}

/// Formats the free space of each disk: `0: 1.8 GiB, 2: failed`.
fn disks_text(broker: &BrokerStatus) -> String {
    let text = |disk: &DiskStatus| match disk.free_bytes {
        _ if disk.has_failed => format!("{}: failed", disk.disk),
        None => format!("{}: ?", disk.disk),
        Some(free_bytes) => format!("{}: {}", disk.disk, bytes(free_bytes)),
    };
    broker.disks.iter().map(text).collect::<Vec<_>>().join(", ")
}

fn broker_state(broker: &BrokerStatus) -> String {
    let alive = match broker.is_alive {
        Some(true) => "alive",
        Some(false) => "silent",
        None => "?",
    };
    if broker.is_draining { format!("{alive}, draining") } else { alive.into() }
}

fn lane_state(lane: &LaneStatus) -> String {
    let mut state = match (lane.leader, lane.is_serving) {
        (None, _) => String::from("no leader"),
        (Some(_), true) => "serving".into(),
        (Some(_), false) => "elected, not serving yet".into(),
    };
    if let Some(to) = lane.moving_to {
        state += &match lane.is_reassigning() {
            true => ", reassigning replicas".into(),
            false => format!(", transferring to {to}"),
        };
    }
    if !lane.adding.is_empty() {
        state +=
            &format!(", copying to {}", listed("broker", lane.adding.iter().map(|it| it.broker)));
    }
    for replica in &lane.replicas {
        state.extend(
            replica
                .files
                .moving_to_disk
                .map(|disk| format!(", moving to disk {}/{disk}", replica.broker)),
        );
    }
    if lane.is_erasing {
        state += ", erasing";
    }
    if !lane.before.is_empty() {
        state += &format!(", replacing {}", brokers_text(&lane.before));
    }
    state
}

/// Formats replicas with their lag: `3  1 (0)  2 (1,200)`. The leader has no brackets.
fn replicas_text(lane: &LaneStatus, status: &ClusterStatusReply) -> String {
    let text = |replica: &ReplicaStatus| {
        let (broker, disk) = (replica.broker, replica.files.disk);
        let has_choice = disk > 0 || status.broker(broker).is_some_and(|it| it.disks.len() > 1);
        let place = if has_choice { format!("{broker}/{disk}") } else { broker.to_string() };
        match replica.behind {
            _ if lane.leader == Some(broker) => place,
            None => format!("{place} (?)"),
            Some(behind) => format!("{place} ({})", count(behind)),
        }
    };
    lane.replicas.iter().map(text).collect::<Vec<_>>().join("  ")
}
