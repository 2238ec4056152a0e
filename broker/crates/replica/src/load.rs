//! The load of leading a lane: smoothed traffic rates, and one number derived from them. The balancer compares brokers
//! by that number (`controller/src/balance.rs`).
//!
//! ```text
//! bytes produced × followers  each byte is sent to every follower, which also has to store it
//! bytes fetched  × 1          from the leader's memory or disk to a consumer
//! requests       × 4 KiB      fixed cost of a request, in bytes that could be moved in its place
//! ```
//! The result is in bytes per second. It counts only work that moves to another broker with the leadership.

use corelog_base::codec::fields;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::limits::{LOAD_SMOOTHING_NS, LOAD_WARMUP_NS};
use corelog_protocol::ids::{Epoch, LaneId};

/// Fixed cost of a request, in bytes.
const REQUEST_BYTES: u64 = 4 << 10;

/// Rates are kept in units of 1/1024, so that rounding does not lose small ones.
const RATE_SCALE: u128 = 1 << 10;
const SECOND_NS: u128 = 1_000_000_000;

/// Totals of a lane's traffic on this broker since the lane was opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Traffic {
    pub bytes_in: u64,
    pub records_in: u64,
    pub bytes_out: u64,
    /// The number of batches appended, plus the number of partitions that had data in fetch responses.
    pub requests: u64,
}

impl Traffic {
    #[inline]
    pub fn on_taken(&mut self, bytes: u64, records: u64) {
        self.bytes_in += bytes;
        self.records_in += records;
        self.requests += 1;
    }

    #[inline]
    pub fn on_served(&mut self, bytes: u64) {
        self.bytes_out += bytes;
        self.requests += 1;
    }

    /// Divides the counts by the time over which they were collected.
    pub fn per_second(self, elapsed: Nanos) -> Self {
        let ms = elapsed.as_millis().max(1);
        let [bytes_in, records_in, bytes_out, requests] =
            self.to_array().map(|count| (count * 1_000 + ms / 2) / ms);
        Self { bytes_in, records_in, bytes_out, requests }
    }

    fn to_array(self) -> [u64; 4] {
        [self.bytes_in, self.records_in, self.bytes_out, self.requests]
    }
}

impl std::ops::AddAssign for Traffic {
    fn add_assign(&mut self, other: Self) {
        self.bytes_in = self.bytes_in.saturating_add(other.bytes_in);
        self.records_in = self.records_in.saturating_add(other.records_in);
        self.bytes_out = self.bytes_out.saturating_add(other.bytes_out);
        self.requests = self.requests.saturating_add(other.requests);
    }
}

/// Traffic per second, smoothed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Rates {
    pub bytes_in: u64,
    pub records_in: u64,
    pub bytes_out: u64,
    pub requests: u64,
}

impl Rates {
    /// A leader's load in bytes per second, given this many followers. The formula is at the top of this file.
    pub fn load(&self, followers: usize) -> u64 {
        let replicated = self.bytes_in.saturating_mul(followers as u64);
        let request_cost = self.requests.saturating_mul(REQUEST_BYTES);
        replicated.saturating_add(self.bytes_out).saturating_add(request_cost)
    }
}

/// Traffic of a lane, as its leader reports it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LaneLoad {
    pub lane: LaneId,
    pub epoch: Epoch,
    pub rates: Rates,
}

fields!(Traffic { bytes_in, records_in, bytes_out, requests });
fields!(Rates { bytes_in, records_in, bytes_out, requests });
fields!(LaneLoad { lane, epoch, rates });

/// Turns totals, sampled at any interval, into smoothed rates. During the first `LOAD_SMOOTHING_NS` a rate is the mean
/// since the start. After that, older traffic loses weight exponentially.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Meter {
    started_at: Monotonic,
    updated_at: Monotonic,
    total: Traffic,
    /// The smoothed rates, in units of 1/1024.
    means: [u128; 4],
}

impl Meter {
    /// Starts measuring. `total` is the traffic so far, which does not count towards the rates.
    pub fn new(total: Traffic, now: Monotonic) -> Self {
        Self { started_at: now, updated_at: now, total, means: [0; 4] }
    }

    /// Takes a sample of the totals.
    pub fn update(&mut self, total: Traffic, now: Monotonic) {
        let passed = u128::from(now.0.saturating_sub(self.updated_at.0));
        if passed == 0 {
            return;
        }
        let age = self.updated_at.0.saturating_sub(self.started_at.0);
        let weight = u128::from(age.min(LOAD_SMOOTHING_NS));
        let before = self.total.to_array();
        for ((mean, now), before) in self.means.iter_mut().zip(total.to_array()).zip(before) {
            let more = u128::from(now.saturating_sub(before)) * RATE_SCALE * SECOND_NS;
            *mean = (*mean * weight + more) / (weight + passed);
        }
        self.updated_at = now;
        self.total = total;
    }

    /// The smoothed rates. Returns `None` until traffic has been measured for `LOAD_WARMUP_NS`.
    pub fn rates(&self) -> Option<Rates> {
        let age = self.updated_at.0.saturating_sub(self.started_at.0);
        if age < LOAD_WARMUP_NS {
            return None;
        }
        // Round to nearest.
        let rate =
            |mean: u128| u64::try_from((mean + RATE_SCALE / 2) / RATE_SCALE).unwrap_or(u64::MAX);
        let [bytes_in, records_in, bytes_out, requests] = self.means.map(rate);
        Some(Rates { bytes_in, records_in, bytes_out, requests })
    }
}

#[cfg(test)]
mod tests {
    use corelog_base::io::time::Nanos;

    use super::*;

    const BEGAN: Monotonic = Monotonic(77);

    /// Samples once a second for `seconds`. In each second, `bytes` bytes and 3 records are produced. Returns the
    /// totals.
    fn measure(meter: &mut Meter, mut total: Traffic, seconds: u64, bytes: u64) -> Traffic {
        for _ in 0..seconds {
            total.on_taken(bytes, 3);
            let now = meter.updated_at + Nanos::from_secs(1);
            meter.update(total, now);
        }
        total
    }

    #[test]
    fn steady_traffic_gives_exact_rates_from_the_first_measurement() {
        let before = Traffic { bytes_in: 9_999, records_in: 4, bytes_out: 7, requests: 8 };
        let mut meter = Meter::new(before, BEGAN);
        let total = measure(&mut meter, before, 2, 1_000);
        assert_eq!(meter.rates(), None, "two seconds tell nothing");
        let steady = Rates { bytes_in: 1_000, records_in: 3, bytes_out: 0, requests: 1 };
        let total = measure(&mut meter, total, 1, 1_000);
        assert_eq!(meter.rates(), Some(steady));
        measure(&mut meter, total, 200, 1_000);
        assert_eq!(meter.rates(), Some(steady));
        let now = meter.updated_at;
        meter.update(Traffic::default(), now);
        assert_eq!(meter.rates(), Some(steady), "no time has passed");
    }

    #[test]
    fn rate_halves_when_traffic_stops_for_the_smoothing_time() {
        let mut meter = Meter::new(Traffic::default(), BEGAN);
        let total = measure(&mut meter, Traffic::default(), 60, 900_000);
        let idle = |meter: &mut Meter, seconds: u64| {
            let now = meter.updated_at + Nanos::from_secs(seconds);
            meter.update(total, now);
            meter.rates().expect("measured").bytes_in
        };
        // The mean so far has a weight of 30 s, so 30 s without traffic halve the rate.
        assert_eq!(idle(&mut meter, 30), 450_000);
        let mut left = 450_000;
        for _ in 0..600 {
            let now = idle(&mut meter, 1);
            assert!(now <= left);
            left = now;
        }
        assert_eq!(left, 0);
        assert_eq!(meter.rates(), Some(Rates::default()));
    }

    #[test]
    fn peak_of_one_second_counts_as_a_thirtieth() {
        let mut meter = Meter::new(Traffic::default(), BEGAN);
        let total = measure(&mut meter, Traffic::default(), 100, 1_000);
        measure(&mut meter, total, 1, 32_000);
        assert_eq!(meter.rates().map(|rates| rates.bytes_in), Some(2_000));
    }

    #[test]
    fn load_formula_counts_followers_and_saturates_instead_of_overflowing() {
        let rates = Rates { bytes_in: 1_000, records_in: 50, bytes_out: 300, requests: 2 };
        assert_eq!(rates.load(2), 2_000 + 300 + 2 * 4_096);
        assert_eq!(rates.load(0), 300 + 2 * 4_096);
        let all = Traffic {
            bytes_in: u64::MAX,
            records_in: u64::MAX,
            bytes_out: u64::MAX,
            requests: u64::MAX,
        };
        let mut meter = Meter::new(Traffic::default(), Monotonic(0));
        meter.update(all, Monotonic(1));
        meter.update(all, Monotonic(LOAD_WARMUP_NS));
        assert!(meter.rates().expect("measured").load(6) == u64::MAX);
        // Totals that decrease count as no traffic.
        meter.update(Traffic::default(), Monotonic(u64::MAX));
        assert!(meter.rates().is_some());
    }
}
