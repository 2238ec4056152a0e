//! The faults and planned operations that a broker of a cluster can suffer.

use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use corelog::BrokerId;
use corelog::cluster::{ClusterStatusReply, Operation, plan_removal};
use corelog_protocol::random::Random;

use crate::brokers::Brokers;
use crate::harness::drivers::corelog::Corelog;
use crate::history::Partition;

const OPERATION_MAX: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Kind {
    /// The broker is stopped with SIGTERM, and started again.
    Restart,
    /// A lane's leadership is transferred to another broker.
    Transfer,
    /// The broker is drained, then undrained.
    Drain,
    /// A new broker joins and takes over all replicas of this one, which is removed and stopped.
    Replace,
    Kill,
    Pause,
    /// No connection between the broker and its peers.
    Isolate,
    /// The peers receive nothing from the broker.
    BlockOutgoing,
    /// The broker receives nothing from its peers.
    BlockIncoming,
    /// The broker's disk is full, or nearly full.
    Fill,
}

impl Kind {
    pub const PLANNED: [Self; 4] = [Self::Restart, Self::Transfer, Self::Drain, Self::Replace];

    /// Planned operations may lose nothing at any level, and no send may fail.
    pub fn is_planned(self) -> bool {
        Self::PLANNED.contains(&self)
    }
}

pub struct Fault {
    pub kind: Kind,
    /// Partitions that the broker led.
    pub led: Vec<Partition>,
    pub from: u64,
    /// When the next fault began.
    pub until: u64,
}

/// Inflicts a fault, and ends it.
pub fn inflict(
    kind: Kind,
    at: usize,
    brokers: &mut Brokers,
    driver: &Corelog,
    random: &mut Random,
) -> Result<()> {
    let id = brokers.id(at);
    match kind {
        Kind::Restart => {
            brokers.stop(at)?;
            brokers.start(at).map(drop)
        }
        Kind::Transfer => transfer(driver, id, random),
        Kind::Drain => {
            carry_out(driver, &Operation::Drain { broker: id })?;
            sleep_between(random, 0, 1000);
            carry_out(driver, &Operation::Undrain { broker: id })
        }
        Kind::Replace => {
            let joined = brokers.add()?;
            replace(driver, id, brokers.id(joined))?;
            brokers.retire(at)
        }
        Kind::Kill => {
            brokers.kill(at)?;
            // Sometimes the broker is back before its absence is detected.
            let longest = if random.below(3) == 0 { 300 } else { 3000 };
            sleep_between(random, 0, longest);
            brokers.start(at).map(drop)
        }
        Kind::Pause => {
            brokers.freeze(at, true)?;
            sleep_between(random, 1000, 3000);
            brokers.freeze(at, false)
        }
        Kind::Fill => {
            // A broker with segments of 4 MiB reserves 48 MiB for the metadata, and for entries that free space.
            brokers.fill_disk(at, Some(random.below(60) << 20))?;
            if random.below(2) == 0 {
                // A start needs a new segment, so the broker may not answer until there is space.
                brokers.kill(at)?;
                brokers.launch(at)?;
            }
            sleep_between(random, 2000, 8000);
            brokers.fill_disk(at, None)
        }
        Kind::Isolate | Kind::BlockOutgoing | Kind::BlockIncoming => {
            let others: Vec<usize> = brokers.members().into_iter().filter(|it| *it != at).collect();
            for is_cut in [true, false] {
                for &other in &others {
                    if kind != Kind::BlockIncoming {
                        brokers.network.cut(at, other, is_cut)?;
                    }
                    if kind != Kind::BlockOutgoing {
                        brokers.network.cut(other, at, is_cut)?;
                    }
                }
                if is_cut {
                    sleep_between(random, 500, 4000);
                }
            }
            Ok(())
        }
    }
}

/// Transfers one of the lanes that the broker leads, if any, to another replica.
fn transfer(driver: &Corelog, broker: BrokerId, random: &mut Random) -> Result<()> {
    let mut pick = |count: usize| random.below(count.max(1) as u64) as usize;
    let status = driver.admin(OPERATION_MAX).cluster()?;
    let led: Vec<_> = status.led_by(broker).collect();
    let Some(lane) = led.get(pick(led.len())) else { return Ok(()) };
    let mut others: Vec<_> = lane.replicas.iter().map(|replica| replica.broker).collect();
    others.retain(|other| *other != broker);
    let Some(&to) = others.get(pick(others.len())) else { return Ok(()) };
    carry_out(driver, &Operation::Transfer { lane: lane.lane, to })
}

/// Waits until `new` has joined, gives it all replicas of `old`, and removes `old` from the cluster.
fn replace(driver: &Corelog, old: BrokerId, new: BrokerId) -> Result<()> {
    let admin = driver.admin(OPERATION_MAX);
    let limit = Instant::now() + OPERATION_MAX;
    let has_joined = |status: &ClusterStatusReply| {
        status.broker(new).is_some_and(|broker| broker.is_alive == Some(true))
    };
    while !admin.cluster().is_ok_and(|status| has_joined(&status)) {
        ensure!(Instant::now() <= limit, "broker {new} has not joined");
        std::thread::sleep(Duration::from_millis(20));
    }
    let done =
        admin.carry_out_plan(|status| plan_removal(status, old, &[new]), OPERATION_MAX, |_| {});
    done.map(drop).map_err(|error| anyhow!("replace {old} by {new}: {error}"))
}

fn carry_out(driver: &Corelog, operation: &Operation) -> Result<()> {
    let done = driver.admin(OPERATION_MAX).carry_out(operation, OPERATION_MAX, |_, _| {});
    done.map(drop).map_err(|error| anyhow!("{operation:?}: {error}"))
}

pub fn sleep_between(random: &mut Random, least: u64, most: u64) {
    std::thread::sleep(Duration::from_millis(least + random.below(most - least + 1)));
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Restart => "stop and start",
            Self::Transfer => "transfer a lane from",
            Self::Drain => "drain",
            Self::Replace => "replace",
            Self::Kill => "kill -9 of",
            Self::Pause => "freeze",
            Self::Isolate => "cut off",
            Self::BlockOutgoing => "drop packets from",
            Self::BlockIncoming => "drop packets to",
            Self::Fill => "fill the disk of",
        })
    }
}
