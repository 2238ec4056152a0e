//! Schedules the gate's work round-robin by address, so that a flood from one address mostly delays only that address.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;

use corelog_api::address::Network;

/// The most broker hosts that are remembered. At the limit, a new host replaces a known one.
const BROKER_HOSTS_MAX: usize = 1024;

/// When the gate is full, it drops a job from the address that has the most jobs. For a broker's host, this many jobs
/// are left out of the count. A broker opens many links at once, so the gate would otherwise drop the broker's jobs
/// during a flood from many addresses.
const BROKER_ITEMS_FREE: usize = 128;

/// The party that work is accounted to.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Source {
    /// This broker's own connections to other brokers.
    Dials,
    /// The remote side of a connection.
    Address(Network),
}

impl Source {
    pub fn of(address: IpAddr) -> Self {
        Self::Address(address.into())
    }
}

/// Numbered items, grouped by their source. Items with lower numbers are older.
#[derive(Debug, Default)]
pub struct BySource(BTreeMap<Source, BTreeSet<u64>>);

impl BySource {
    /// Adds an item. Returns true if the source had no items before.
    pub fn insert(&mut self, source: Source, number: u64) -> bool {
        let numbers = self.0.entry(source).or_default();
        numbers.insert(number) && numbers.len() == 1
    }

    pub fn remove(&mut self, source: Source, number: u64) {
        if let Some(numbers) = self.0.get_mut(&source) {
            numbers.remove(&number);
            if numbers.is_empty() {
                self.0.remove(&source);
            }
        }
    }

    fn oldest(&self, source: Source) -> Option<u64> {
        self.0.get(&source)?.first().copied()
    }

    pub fn count(&self, source: Source) -> usize {
        self.0.get(&source).map_or(0, BTreeSet::len)
    }

    /// The oldest item of the address that has the most items. If several addresses tie, returns the oldest item among
    /// them.
    pub fn oldest_of_the_largest(&self, broker_hosts: &BTreeSet<Source>) -> Option<u64> {
        let addresses = self.0.iter().filter(|(source, _)| **source != Source::Dials);
        let ranked = addresses.filter_map(|(source, numbers)| {
            let free = if broker_hosts.contains(source) { BROKER_ITEMS_FREE } else { 0 };
            Some((Reverse(numbers.len().saturating_sub(free)), *numbers.first()?))
        });
        ranked.min().map(|(_, oldest)| oldest)
    }
}

/// The items that have work to do.
///
/// Brokers and clients are served alternately, so a broker can still connect during a flood from many addresses, and a
/// flood from a broker's host does not lock out the clients.
#[derive(Debug, Default)]
pub struct Turns {
    ready: BySource,
    /// Each source with a ready item is in exactly one of these two queues.
    brokers: VecDeque<Source>,
    clients: VecDeque<Source>,
    was_broker_last: bool,
    broker_hosts: BTreeSet<Source>,
}

impl Turns {
    /// Notes that a broker runs at this address.
    pub fn add_broker_host(&mut self, address: IpAddr) {
        let source = Source::of(address);
        if self.broker_hosts.len() >= BROKER_HOSTS_MAX && !self.broker_hosts.contains(&source) {
            self.broker_hosts.pop_first();
        }
        self.broker_hosts.insert(source);
    }

    pub fn broker_hosts(&self) -> &BTreeSet<Source> {
        &self.broker_hosts
    }

    /// Queues an item, unless it is queued already.
    pub fn push(&mut self, source: Source, number: u64) {
        if self.ready.insert(source, number) {
            self.queue_of(source).push_back(source);
        }
    }

    /// Removes an item, if it is queued.
    pub fn remove(&mut self, source: Source, number: u64) {
        let was_queued = self.ready.oldest(source).is_some();
        self.ready.remove(source, number);
        if was_queued && self.ready.oldest(source).is_none() {
            self.brokers.retain(|other| *other != source);
            self.clients.retain(|other| *other != source);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.brokers.is_empty() && self.clients.is_empty()
    }

    /// Takes the oldest item of the next source in round-robin order.
    pub fn pop(&mut self) -> Option<u64> {
        let is_broker =
            self.clients.is_empty() || !self.was_broker_last && !self.brokers.is_empty();
        let source = if is_broker { self.brokers.pop_front() } else { self.clients.pop_front() }?;
        self.was_broker_last = is_broker;
        let number = self.ready.oldest(source)?;
        self.ready.remove(source, number);
        if self.ready.oldest(source).is_some() {
            self.queue_of(source).push_back(source);
        }
        Some(number)
    }

    fn queue_of(&mut self, source: Source) -> &mut VecDeque<Source> {
        if source == Source::Dials || self.broker_hosts.contains(&source) {
            &mut self.brokers
        } else {
            &mut self.clients
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(address: &str) -> Source {
        Source::of(address.parse().unwrap())
    }

    fn drain(turns: &mut Turns) -> Vec<u64> {
        std::iter::from_fn(|| turns.pop()).collect()
    }

    #[test]
    fn address_with_many_items_gets_one_turn_per_round() {
        let mut turns = Turns::default();
        for number in [1, 2, 3, 2] {
            turns.push(source("10.0.0.1"), number);
        }
        turns.push(source("10.0.0.2"), 4);
        turns.push(source("10.0.0.3"), 5);
        turns.remove(source("10.0.0.3"), 5);
        turns.push(source("10.0.0.3"), 6);
        assert_eq!(drain(&mut turns), [1, 4, 6, 2, 3]);
        assert!(turns.is_empty());
    }

    #[test]
    fn brokers_get_every_second_turn_among_many_clients() {
        let mut turns = Turns::default();
        turns.add_broker_host("10.0.1.1".parse().unwrap());
        for number in 1..=4 {
            turns.push(source(&format!("10.0.0.{number}")), number);
        }
        turns.push(source("10.0.1.1"), 11);
        turns.push(source("10.0.1.1"), 12);
        turns.push(Source::Dials, 13);
        assert_eq!(drain(&mut turns), [11, 1, 13, 2, 12, 3, 4]);
    }

    #[test]
    fn oldest_item_of_the_largest_address_is_dropped_and_never_a_dial() {
        let mut items = BySource::default();
        for number in 0..4 {
            items.insert(Source::Dials, number);
        }
        assert_eq!(items.oldest_of_the_largest(&BTreeSet::new()), None);
        items.insert(source("10.0.0.9"), 4);
        items.insert(source("10.0.0.1"), 5);
        assert_eq!(items.oldest_of_the_largest(&BTreeSet::new()), Some(4));
        items.insert(source("10.0.0.1"), 6);
        assert_eq!(items.oldest_of_the_largest(&BTreeSet::new()), Some(5));
        let broker_hosts = BTreeSet::from([source("10.0.0.1")]);
        assert_eq!(items.oldest_of_the_largest(&broker_hosts), Some(4));
    }
}
