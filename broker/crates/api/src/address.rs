//! Per-address limits on clients, for all ports. The limits do not depend on user names, so an attacker cannot lock a
//! user out.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, Ipv6Addr};

use corelog_base::io::time::{Monotonic, Nanos};

/// Logins from an address are throttled after this many failures.
const FREE_FAILURES: u32 = 10;

/// An address's failures are forgotten if it has no further failure for this long.
const FAILURES_KEPT_FOR: Nanos = Nanos::from_secs(60);

/// Maximum number of addresses whose failures are tracked.
const FAILING_MAX: usize = 4_096;

/// An IPv4 address, or the first 64 bits of an IPv6 address, because one host can use every address with that prefix.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Network(IpAddr);

impl From<IpAddr> for Network {
    fn from(address: IpAddr) -> Self {
        Self(match address.to_canonical() {
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            address => address,
        })
    }
}

/// How a port throttles logins from an address that has had many failures.
#[derive(Clone, Copy, Debug)]
pub struct Slowdown {
    /// Time between two checks of a secret.
    pub interval: Nanos,
    /// A check that would have to wait longer than this is rejected.
    pub delay_max: Nanos,
}

/// The addresses with recent failed logins.
#[derive(Debug, Default)]
pub struct FailedLogins {
    by_network: BTreeMap<Network, Failing>,
    /// The keys of `by_network`, in order of first failure. When the table is full, the oldest is evicted.
    order: VecDeque<Network>,
}

#[derive(Debug, Default)]
struct Failing {
    count: u32,
    last_failure_at: Monotonic,
    /// Earliest time of the next check, once the address is throttled.
    next_check_at: Monotonic,
}

impl Failing {
    fn count_at(&self, now: Monotonic) -> u32 {
        if now - self.last_failure_at < FAILURES_KEPT_FOR { self.count } else { 0 }
    }
}

impl FailedLogins {
    /// Counts a failed login. A successful login does not reset the count, because an attacker with one valid account
    /// could then reset it between guesses.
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

    /// Reserves a time at which a secret from this address may be checked. Returns `None` if that time would be too far
    /// in the future.
    pub fn take_turn(
        &mut self,
        address: IpAddr,
        now: Monotonic,
        slowdown: Slowdown,
    ) -> Option<Monotonic> {
        let failing = self.by_network.get_mut(&address.into());
        let Some(failing) = failing.filter(|failing| failing.count_at(now) >= FREE_FAILURES) else {
            return Some(now);
        };
        let at = failing.next_check_at.max(now);
        if at - now > slowdown.delay_max {
            return None;
        }
        failing.next_check_at = at + slowdown.interval;
        Some(at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Monotonic = Monotonic(1_000_000_000);
    const SLOWDOWN: Slowdown =
        Slowdown { interval: Nanos::from_millis(100), delay_max: Nanos::from_secs(3) };

    fn address(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn ipv6_counts_by_network_and_mapped_ipv4_by_address() {
        let network = |text| Network::from(address(text));
        assert_eq!(network("2001:db8:0:1::1"), network("2001:db8:0:1:ffff::2"));
        assert_ne!(network("2001:db8:0:1::1"), network("2001:db8:0:2::1"));
        assert_eq!(network("::ffff:10.0.0.1"), network("10.0.0.1"));
        assert_ne!(network("::ffff:10.0.0.1"), network("::ffff:10.0.0.2"));
    }

    #[test]
    fn failing_network_gets_spaced_turns_until_it_is_forgotten() {
        let mut failures = FailedLogins::default();
        for host in 0..FREE_FAILURES {
            let address = address(&format!("2001:db8::{host}"));
            assert_eq!(failures.take_turn(address, NOW, SLOWDOWN), Some(NOW));
            failures.add(address, NOW);
        }
        let guesser = address("2001:db8::ffff");
        let turns: Vec<_> =
            std::iter::from_fn(|| failures.take_turn(guesser, NOW, SLOWDOWN)).take(99).collect();
        assert_eq!(turns.len(), 31);
        assert_eq!(turns.last(), Some(&(NOW + SLOWDOWN.delay_max)));
        assert_eq!(failures.take_turn(address("2001:db8:0:1::1"), NOW, SLOWDOWN), Some(NOW));

        let later = NOW + FAILURES_KEPT_FOR;
        assert_eq!([0; 2].map(|_| failures.take_turn(guesser, later, SLOWDOWN)), [Some(later); 2]);
    }

    #[test]
    fn failures_of_countless_addresses_take_bounded_memory() {
        let mut failures = FailedLogins::default();
        for host in 0..2 * FAILING_MAX as u32 {
            failures.add(IpAddr::V4(host.into()), NOW);
        }
        assert_eq!((failures.by_network.len(), failures.order.len()), (FAILING_MAX, FAILING_MAX));
    }
}
