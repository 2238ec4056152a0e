//! Limits on logins by the client's address. No limit depends on a user's name, so an attacker cannot lock an account.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;

use corelog_base::io::connection::Conn;
use corelog_base::io::time::{Monotonic, Nanos};

/// Sessions of a shard that have not logged in yet.
const STRANGERS_MAX: usize = 1_024;

/// A shard with a small budget has at most one stranger for this many bytes. A stranger holds a frame of up to 16 KiB,
/// and an attempt of up to 12 KiB.
const BUDGET_BYTES_PER_STRANGER: usize = 128 << 10;

/// An address may fail this often before its logins are slowed down.
const FREE_FAILURES: u32 = 10;

/// The failures of an address are forgotten after this time without another.
const FAILURES_KEPT_FOR: Nanos = Nanos::from_secs(60);

/// Time between two checks of a slowed address, on one shard.
const CHECK_INTERVAL: Nanos = Nanos::from_millis(100);

/// A check that would wait longer is refused. The wait must fit into the 5 s that a login may take.
const DELAY_MAX: Nanos = Nanos::from_secs(3);

/// Addresses whose failures a shard remembers.
const FAILING_MAX: usize = 4_096;

/// An IPv4 address, or the first 64 bits of an IPv6 address, since one host can use all addresses behind them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Network {
    V4(u32),
    V6(u64),
}

impl From<IpAddr> for Network {
    fn from(address: IpAddr) -> Self {
        match address.to_canonical() {
            IpAddr::V4(address) => Self::V4(address.to_bits()),
            IpAddr::V6(address) => Self::V6((address.to_bits() >> 64) as u64),
        }
    }
}

/// The sessions that have not logged in yet.
#[derive(Debug, Default)]
pub(super) struct Strangers {
    /// Oldest first. No list is empty.
    by_network: BTreeMap<Network, VecDeque<Conn>>,
    count: usize,
}

impl Strangers {
    /// Adds a session. If there are too many, returns the one to close: the oldest of the address that has the most. So
    /// a flood from some addresses displaces only its own sessions.
    pub fn insert(&mut self, address: IpAddr, conn: Conn, memory_bytes: usize) -> Option<Conn> {
        let mut evicted = None;
        if self.count >= STRANGERS_MAX.min(memory_bytes / BUDGET_BYTES_PER_STRANGER)
            && let Some((&network, conns)) =
                self.by_network.iter().max_by_key(|(_, conns)| conns.len())
            && let Some(&oldest) = conns.front()
        {
            self.remove_from(network, oldest);
            evicted = Some(oldest);
        }
        self.by_network.entry(address.into()).or_default().push_back(conn);
        self.count += 1;
        evicted
    }

    /// Removes a session, if it is here.
    pub fn remove(&mut self, address: IpAddr, conn: Conn) {
        self.remove_from(address.into(), conn);
    }

    fn remove_from(&mut self, network: Network, conn: Conn) {
        let Some(conns) = self.by_network.get_mut(&network) else { return };
        if let Some(position) = conns.iter().position(|other| *other == conn) {
            conns.remove(position);
            self.count -= 1;
        }
        if conns.is_empty() {
            self.by_network.remove(&network);
        }
    }
}

/// The addresses from which logins have failed lately.
#[derive(Debug, Default)]
pub(super) struct Failures {
    by_network: BTreeMap<Network, Failing>,
    /// The keys of `by_network`, in the order of their first failure. A full table forgets the first.
    order: VecDeque<Network>,
}

#[derive(Debug, Default)]
struct Failing {
    count: u32,
    last_failure_at: Monotonic,
    /// Earliest time of the next check, once the address is slowed.
    next_check_at: Monotonic,
}

impl Failing {
    fn count_at(&self, now: Monotonic) -> u32 {
        if now - self.last_failure_at < FAILURES_KEPT_FOR { self.count } else { 0 }
    }
}

impl Failures {
    /// Counts a failure. A success does not clear the count: a guesser may have one valid account.
    pub fn add(&mut self, address: IpAddr, now: Monotonic) {
        let network = Network::from(address);
        if !self.by_network.contains_key(&network) {
            if self.order.len() == FAILING_MAX
                && let Some(oldest) = self.order.pop_front()
            {
                self.by_network.remove(&oldest);
            }
            self.order.push_back(network);
        }
        let failing = self.by_network.entry(network).or_default();
        failing.count = failing.count_at(now).saturating_add(1);
        failing.last_failure_at = now;
    }

    /// Reserves the time at which a secret from this address may be checked. `None` if that is too far away.
    pub fn take_turn(&mut self, address: IpAddr, now: Monotonic) -> Option<Monotonic> {
        let failing = self.by_network.get_mut(&address.into());
        let Some(failing) = failing.filter(|failing| failing.count_at(now) >= FREE_FAILURES) else {
            return Some(now);
        };
        let at = failing.next_check_at.max(now);
        if at - now > DELAY_MAX {
            return None;
        }
        failing.next_check_at = at + CHECK_INTERVAL;
        Some(at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Monotonic = Monotonic(1_000_000_000);

    fn address(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn failing_network_gets_spaced_turns_until_it_is_forgotten() {
        let mut failures = Failures::default();
        for host in 0..FREE_FAILURES {
            let address = address(&format!("2001:db8::{host}"));
            assert_eq!(failures.take_turn(address, NOW), Some(NOW));
            failures.add(address, NOW);
        }
        let guesser = address("2001:db8::ffff");
        let turns: Vec<_> =
            std::iter::from_fn(|| failures.take_turn(guesser, NOW)).take(99).collect();
        assert_eq!(turns.len(), 31);
        assert_eq!(turns.last(), Some(&(NOW + DELAY_MAX)));
        assert_eq!(failures.take_turn(address("2001:db8:0:1::1"), NOW), Some(NOW));

        let later = NOW + FAILURES_KEPT_FOR;
        assert_eq!([0; 2].map(|_| failures.take_turn(guesser, later)), [Some(later); 2]);
    }

    #[test]
    fn failures_of_countless_addresses_take_bounded_memory() {
        let mut failures = Failures::default();
        for host in 0..2 * FAILING_MAX as u32 {
            failures.add(IpAddr::V4(host.into()), NOW);
        }
        assert_eq!((failures.by_network.len(), failures.order.len()), (FAILING_MAX, FAILING_MAX));
    }
}
