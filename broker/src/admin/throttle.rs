//! Slows down the addresses whose logins fail. It never locks an account, and never delays an open session.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::time::{Duration, Instant};

/// Failures of an address that cause no pause, since people mistype.
const FREE_FAILURES: u32 = 5;
/// Each further failure doubles the pause, up to the maximum.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(4);
/// An address without a failure for this long starts anew. A success does not clear its failures: otherwise a user
/// could guess the passwords of others between its own logins.
const FORGET_AFTER: Duration = Duration::from_secs(60);
const ADDRESSES_MAX: usize = 1024;

#[derive(Default)]
pub struct Throttle {
    by_network: HashMap<IpAddr, Failures>,
}

struct Failures {
    count: u32,
    latest: Instant,
}

impl Throttle {
    /// Whether the address must wait before its next attempt.
    pub fn is_paused(&self, address: IpAddr, now: Instant) -> bool {
        self.by_network.get(&network(address)).is_some_and(|it| now < it.latest + it.pause())
    }

    pub fn on_failure(&mut self, address: IpAddr, now: Instant) {
        self.by_network.retain(|_, failures| now < failures.latest + FORGET_AFTER);
        let network = network(address);
        if self.by_network.len() >= ADDRESSES_MAX && !self.by_network.contains_key(&network) {
            let oldest = self.by_network.iter().min_by_key(|(_, failures)| failures.latest);
            if let Some(oldest) = oldest.map(|(network, _)| *network) {
                self.by_network.remove(&oldest);
            }
        }
        let failures = self.by_network.entry(network).or_insert(Failures { count: 0, latest: now });
        *failures = Failures { count: failures.count.saturating_add(1), latest: now };
    }
}

impl Failures {
    fn pause(&self) -> Duration {
        match self.count.checked_sub(FREE_FAILURES + 1) {
            None => Duration::ZERO,
            Some(doublings) => {
                PAUSE_MIN.saturating_mul(2u32.saturating_pow(doublings)).min(PAUSE_MAX)
            }
        }
    }
}

/// IPv6 counts by /64, since one host has that many addresses.
pub fn network(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => address,
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_failures_pause_only_their_network_for_a_bounded_time() {
        let [guesser, neighbor, other] =
            ["2001:db8::1", "2001:db8::2", "2001:db8:1::1"].map(|it| it.parse().unwrap());
        let (mut throttle, now) = (Throttle::default(), Instant::now());
        (0..FREE_FAILURES).for_each(|_| throttle.on_failure(guesser, now));
        assert!(!throttle.is_paused(guesser, now));
        (0..100).for_each(|_| throttle.on_failure(guesser, now));
        assert!(throttle.is_paused(neighbor, now + PAUSE_MAX / 2));
        assert!(!throttle.is_paused(other, now));
        assert!(!throttle.is_paused(guesser, now + PAUSE_MAX));
        throttle.on_failure(guesser, now + FORGET_AFTER);
        assert!(!throttle.is_paused(guesser, now + FORGET_AFTER));
    }

    #[test]
    fn failures_from_many_addresses_take_bounded_memory() {
        let (mut throttle, now) = (Throttle::default(), Instant::now());
        for number in 0..ADDRESSES_MAX as u32 + 10 {
            throttle.on_failure(IpAddr::from(number.to_be_bytes()), now);
        }
        assert_eq!(throttle.by_network.len(), ADDRESSES_MAX);
    }
}
