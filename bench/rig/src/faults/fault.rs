//! The faults and planned operations that can be applied to a broker in a cluster.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::time::Duration;

use anyhow::{Result, anyhow};
use corelog::cluster::{ClusterStatusReply, Operation, plan_removal};
use corelog::{Admin, BrokerId};
use corelog_protocol::random::Random;

use crate::brokers::Brokers;
use crate::{PATIENCE, until};

const REQUEST_TIME_MAX: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, strum::Display)]
pub enum Fault {
    /// The broker is stopped with SIGTERM, and started again.
    #[strum(to_string = "stop and start")]
    Restart,
    /// A lane's leadership is transferred to another broker.
    #[strum(to_string = "transfer a lane from")]
    Transfer,
    /// The broker is drained, then undrained.
    #[strum(to_string = "drain")]
    Drain,
    /// A new broker joins and takes over all of this broker's replicas. This broker is then removed and stopped.
    #[strum(to_string = "replace")]
    Replace,
    #[strum(to_string = "kill -9 of")]
    Kill,
    #[strum(to_string = "freeze")]
    Pause,
    /// The broker is cut off from its peers in both directions.
    #[strum(to_string = "cut off")]
    Isolate,
    /// The peers receive nothing from the broker.
    #[strum(to_string = "drop packets from")]
    BlockOutgoing,
    /// The broker receives nothing from its peers.
    #[strum(to_string = "drop packets to")]
    BlockIncoming,
    /// The broker's disk is full, or nearly full.
    #[strum(to_string = "fill the disk of")]
    Fill,
}

impl Fault {
    /// Planned operations must not lose records at any durability level, or cause any send to fail.
    pub const PLANNED: [Self; 4] = [Self::Restart, Self::Transfer, Self::Drain, Self::Replace];
}

/// Injects and heals faults. Any detail that a [`Fault`] does not specify is chosen randomly from the seed.
pub struct Injector {
    pub random: Random,
    /// Ongoing faults, each with the index of its broker.
    active: BTreeSet<(Fault, usize)>,
}

impl Injector {
    pub fn new(seed: u64) -> Self {
        Self { random: Random::new(seed), active: BTreeSet::new() }
    }

    /// Injects a fault, and heals it after a random time. The range of that time depends on the kind of fault.
    pub fn inflict(&mut self, brokers: &mut Brokers, fault: Fault, at: usize) -> Result<()> {
        self.begin(brokers, fault, at)?;
        let millis = match fault {
            Fault::Restart | Fault::Transfer | Fault::Replace => 0..=0,
            Fault::Drain => 0..=1000,
            // Sometimes keep the broker down only briefly, so that it is back before its absence is detected.
            Fault::Kill if self.random.below(3) == 0 => 0..=300,
            Fault::Kill => 0..=3000,
            Fault::Pause => 1000..=3000,
            Fault::Fill => 2000..=8000,
            Fault::Isolate | Fault::BlockOutgoing | Fault::BlockIncoming => 500..=4000,
        };
        self.sleep(millis);
        self.end_all(brokers)
    }

    /// Injects a fault that lasts until [`Self::end_all`].
    pub fn begin(&mut self, brokers: &mut Brokers, fault: Fault, at: usize) -> Result<()> {
        self.active.insert((fault, at));
        let broker = brokers.id(at);
        match fault {
            Fault::Restart => brokers.stop(at),
            Fault::Transfer => transfer(brokers, broker, &mut self.random),
            Fault::Drain => carry_out(brokers, &Operation::Drain { broker }),
            Fault::Replace => replace(brokers, at),
            Fault::Kill => brokers.kill(at),
            Fault::Pause => brokers.freeze(at, true),
            Fault::Fill => {
                // Leave less than 60 MiB free. For comparison, a broker with 4 MiB segments reserves 48 MiB for
                // metadata and for entries that free space.
                brokers.fill_disk(at, Some(self.random.below(60) << 20))?;
                if self.random.below(2) == 0 {
                    // Startup needs a new segment, so the broker may not respond until there is space. Launch it
                    // without waiting.
                    brokers.kill(at)?;
                    brokers.launch(at)?;
                }
                Ok(())
            }
            Fault::Isolate | Fault::BlockOutgoing | Fault::BlockIncoming => {
                cut(brokers, fault, at, true)
            }
        }
    }

    /// Heals all faults, and waits until the stopped or killed brokers respond again.
    pub fn end_all(&mut self, brokers: &mut Brokers) -> Result<()> {
        let mut launched = Vec::new();
        for (fault, at) in std::mem::take(&mut self.active) {
            match fault {
                Fault::Transfer | Fault::Replace => {}
                Fault::Restart | Fault::Kill => {
                    brokers.launch(at)?;
                    launched.push(at);
                }
                Fault::Drain => carry_out(brokers, &Operation::Undrain { broker: brokers.id(at) })?,
                Fault::Pause => brokers.freeze(at, false)?,
                Fault::Fill => brokers.fill_disk(at, None)?,
                Fault::Isolate | Fault::BlockOutgoing | Fault::BlockIncoming => {
                    cut(brokers, fault, at, false)?
                }
            }
        }

        // A broker may need its peers in order to respond, so launch all of them before waiting.
        launched.into_iter().try_for_each(|at| brokers.wait_for_answer(at))
    }

    /// Sleeps for a random time.
    pub fn sleep(&mut self, millis: RangeInclusive<u64>) {
        let added = self.random.below(millis.end() - millis.start() + 1);
        std::thread::sleep(Duration::from_millis(millis.start() + added));
    }
}

/// Starts or stops dropping packets between a broker and its peers, in the directions that the fault specifies.
fn cut(brokers: &Brokers, fault: Fault, at: usize, is_cut: bool) -> Result<()> {
    for peer in brokers.members().into_iter().filter(|peer| *peer != at) {
        if fault != Fault::BlockIncoming {
            brokers.network.cut(at, peer, is_cut)?;
        }
        if fault != Fault::BlockOutgoing {
            brokers.network.cut(peer, at, is_cut)?;
        }
    }
    Ok(())
}

/// If the broker leads any lanes, transfers the leadership of one of them to another replica.
fn transfer(brokers: &Brokers, broker: BrokerId, random: &mut Random) -> Result<()> {
    let mut pick = |count: usize| random.below(count.max(1) as u64) as usize;
    let status = admin(brokers)?.cluster()?;
    let led: Vec<_> = status.led_by(broker).collect();
    let Some(lane) = led.get(pick(led.len())) else { return Ok(()) };
    let mut others: Vec<_> = lane.replicas.iter().map(|replica| replica.broker).collect();
    others.retain(|other| *other != broker);
    let Some(&to) = others.get(pick(others.len())) else { return Ok(()) };
    carry_out(brokers, &Operation::Transfer { lane: lane.lane, to })
}

/// Replaces the broker at this index: adds a new broker, moves all of the old broker's replicas to the new one, and
/// removes the old broker from the cluster.
fn replace(brokers: &mut Brokers, at: usize) -> Result<()> {
    let admin = admin(brokers)?;
    let joined = brokers.add()?;
    let old = brokers.id(at);
    let new = brokers.id(joined);
    let has_joined = |status: ClusterStatusReply| {
        status.broker(new).is_some_and(|broker| broker.is_alive == Some(true))
    };
    until(&format!("broker {new} to join"), || admin.cluster().is_ok_and(has_joined))?;

    let done = admin.carry_out_plan(|status| plan_removal(status, old, &[new]), PATIENCE, |_| {});
    done.map_err(|error| anyhow!("replace {old} by {new}: {error}"))?;
    brokers.retire(at)
}

fn carry_out(brokers: &Brokers, operation: &Operation) -> Result<()> {
    let done = admin(brokers)?.carry_out(operation, PATIENCE, |_, _| {});
    done.map(drop).map_err(|error| anyhow!("{operation:?}: {error}"))
}

fn admin(brokers: &Brokers) -> Result<Admin> {
    Ok(brokers.admin_client()?.admin().timeout(REQUEST_TIME_MAX))
}
