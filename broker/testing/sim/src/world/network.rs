//! Tracks which network paths between hosts are up and which are cut.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};

use corelog_shard::event::Event;

use super::machine::{address, number};
use super::plan::{CutWay, Theme};
use super::streams::Owner;
use super::{Action, World};

/// The directed paths between hosts. Brokers are numbered first, followed by clients.
#[derive(Debug, Default)]
pub struct Network {
    /// Number of faults that currently cut each path.
    cuts: BTreeMap<(usize, usize), u32>,
    /// Number of times that all paths were healed together.
    heals: u32,
    /// For each broker, the time until which half of the connection attempts to it fail.
    pub dials_fail_until: BTreeMap<usize, u64>,
    /// Current addresses of the brokers that have moved.
    moved: BTreeMap<usize, SocketAddr>,
}

pub fn host_name(broker: usize) -> String {
    format!("broker-{broker}:7420")
}

impl World {
    pub(super) fn address_of(&self, broker: usize) -> SocketAddr {
        self.network.moved.get(&broker).copied().unwrap_or(address(broker))
    }

    /// Moves a running broker. Its connections to clients go silent, and those to brokers break.
    pub(super) fn change_address(&mut self, broker: usize) {
        let old = self.address_of(broker);
        let new = SocketAddr::new(old.ip(), old.port() + 1);
        self.network.moved.insert(broker, new);
        self.checks.deliveries.on_silent_death(self.now);
        for stream in 0..self.streams.len() {
            let state = &mut self.streams[stream];
            match state.ends[0].owner {
                _ if state.is_over() || state.ends[1].host != broker => {}
                Owner::Client { .. } => state.faults.silence([true, true]),
                _ => self.reset_stream(stream),
            }
        }
        for other in 0..self.plan.brokers {
            for shard in 0..self.machines[other].process.as_ref().map_or(0, |it| it.shards.len()) {
                self.step(
                    other,
                    shard,
                    Event::AddressesResolved { brokers: vec![(number(broker), new)] },
                );
            }
        }
    }

    pub(super) fn host_of_client(&self, client: usize) -> usize {
        self.plan.brokers + client
    }

    /// The source address of a host's connections.
    pub(super) fn source_address(&self, host: usize) -> Ipv4Addr {
        match host < self.plan.brokers {
            true => Ipv4Addr::new(10, 0, 0, host as u8 + 1),
            // When they share one address, well-behaved clients share an account with the flood. Only then are they
            // rejected rather than just throttled.
            false if self.plan.theme == Theme::Flood && self.plan.seed % 2 == 1 => {
                Ipv4Addr::new(10, 0, 1, 1)
            }
            false => Ipv4Addr::new(10, 0, 1, host as u8),
        }
    }

    /// Whether traffic passes between two hosts. A machine without power is also cut off.
    pub(super) fn passes(&self, from: usize, to: usize) -> bool {
        let is_on = |host: usize| self.machines.get(host).is_none_or(|machine| machine.is_on);
        !self.network.cuts.contains_key(&(from, to)) && is_on(from) && is_on(to)
    }

    pub(super) fn cut(&mut self, ways: Vec<(usize, usize)>, length: u64) {
        for way in &ways {
            *self.network.cuts.entry(*way).or_default() += 1;
        }
        self.after(length, Action::Heal { ways, heals: self.network.heals });
    }

    pub(super) fn heal_ways(&mut self, ways: &[(usize, usize)], heals: u32) {
        if heals != self.network.heals {
            // These paths were already healed along with all others.
            return;
        }
        for way in ways {
            let Some(count) = self.network.cuts.get_mut(way) else { continue };
            *count -= 1;
            if *count == 0 {
                self.network.cuts.remove(way);
            }
        }
        self.pump_everything();
    }

    pub(super) fn heal_network(&mut self) {
        self.network.cuts.clear();
        self.network.heals += 1;
        self.network.dials_fail_until.clear();
        self.pump_everything();
    }

    /// Returns the paths between a host and some other hosts.
    pub(super) fn ways_between(
        host: usize,
        others: impl Iterator<Item = usize>,
        way: CutWay,
        is_inward: bool,
    ) -> Vec<(usize, usize)> {
        let mut ways = Vec::new();
        for other in others.filter(|other| *other != host) {
            if way == CutWay::Both || !is_inward {
                ways.push((host, other));
            }
            if way == CutWay::Both || is_inward {
                ways.push((other, host));
            }
        }
        ways
    }
}
