//! Many groups with a member each, all coordinated by one broker: memory, the cost of heartbeats, and a failover.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use corelog::cluster::Operation;
use corelog::group::{GroupConfig, GroupConsumer};
use corelog::{Client, Offset};
use corelog_protocol::message::GROUPS_TOPIC;

use super::PATIENCE;
use super::TOPIC;
use super::connect;
use super::until;
use corelog_rig::brokers::Brokers;
use corelog_rig::os;
use corelog_rig::report::Bounds;
use corelog_rig::report::thousands;

const MEMBERS_PER_CLIENT: usize = 100;
const MEASURED: Duration = Duration::from_secs(15);

pub fn run(
    groups: usize,
    brokers: &mut Brokers,
    client: &Client,
    bounds: &mut Bounds,
) -> Result<()> {
    let (admin, to) = (client.admin(), brokers.id(0));
    while let Some(place) =
        admin.describe_topic(GROUPS_TOPIC)?.places.iter().find(|it| it.broker != to)
    {
        admin.carry_out(&Operation::Transfer { lane: place.lane, to }, PATIENCE, |_, _| {})?;
    }
    let before = brokers.resident_bytes(0);
    let mut members = Vec::new();
    for first in (0..groups).step_by(MEMBERS_PER_CLIENT) {
        let client = connect(&brokers.addresses())?;
        for number in first..groups.min(first + MEMBERS_PER_CLIENT) {
            let config = GroupConfig::new(&format!("group-{number:05}"), [TOPIC]);
            members.push(client.join(GroupConfig { processing_max: Duration::MAX, ..config })?);
            // Spreads the heartbeats over their interval, as those of independent programs are.
            std::thread::sleep(Duration::from_secs(5) / groups as u32);
        }
        // Paused partitions are not fetched, so the broker has only the heartbeats to do.
        until("assignments", || members[first..].iter().all(|it| it.pause(TOPIC, 0).is_ok()))?;
    }
    commit_all(&members, "before")?;
    let resident = brokers.resident_bytes(0).saturating_sub(before);

    let coordinator = connect(&brokers.addresses()[..1])?.admin();
    let counter =
        |name: &str| anyhow::Ok(coordinator.status(name)?.total(name).unwrap_or(0) as f64);
    let process = brokers.process(0).context("the broker does not run")?;
    let (heartbeats, cpu) = (counter("group_heartbeats")?, os::cpu_seconds_of(process));
    std::thread::sleep(MEASURED);
    let share = (os::cpu_seconds_of(process) - cpu) / MEASURED.as_secs_f64();
    let rate = (counter("group_heartbeats")? - heartbeats) / MEASURED.as_secs_f64();
    println!(
        "{} groups on one broker: {} B each by its budget, {} B resident with connections and log buffers\n\
         {} heartbeats per second, one per member every {:.1} s",
        thousands(counter("groups")?),
        thousands(counter("group_bytes")? / groups as f64),
        thousands(resident as f64 / groups as f64),
        thousands(rate),
        groups as f64 / rate,
    );
    bounds
        .at_most("processor of the coordinator", share, 0.15, |it| format!("{:.1} %", 100.0 * it));

    let ids: Vec<_> = members.iter().map(|it| it.member_id()).collect();
    let killed_at = Instant::now();
    brokers.kill(0)?;
    commit_all(&members, "after")?;
    println!("every group has committed again {:.2?} after the kill", killed_at.elapsed());
    let rejoined = members.iter().zip(ids).filter(|(member, id)| member.member_id() != *id);
    bounds.at_most("members lost by the failover", rejoined.count(), 0, |it| it.to_string());
    Ok(())
}

fn commit_all(members: &[GroupConsumer], text: &str) -> Result<()> {
    let commits: Vec<_> =
        members.iter().map(|it| it.commit_offset(TOPIC, 0, Offset(0), text)).collect();
    Ok(commits.into_iter().try_for_each(|commit| commit.wait())?)
}
