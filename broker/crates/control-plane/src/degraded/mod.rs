//! Compares this broker with its peers, and detects unfit brokers. They get no leaderships while another broker can take
//! them.
//!
//! - A broker with a **wrong clock**, or without access to the bucket, finds out from its peers' `standings`.
//! - A **slow** broker finds out by itself. Once a second, each broker tells the others the delays of its CPU, disk and
//!   network, and compares its own with theirs (`slowness`).
//! - A **flapping** broker has failed repeatedly, and waits longer each time before it leads again (`failures`). A broker
//!   counts its own slow periods and stalls. Its crashes and silences are counted by the others (`peer`), because a
//!   restart erases its memory.
//!
//! Nothing here is persisted or agreed on. If brokers disagree, a leadership stays where it is or returns early, and either
//! is safe. Only shard 0 runs this code.

mod failures;
mod peer;
mod slowness;
mod standings;

use std::collections::BTreeMap;

use corelog_base::codec::{self, DecodeError, Reader, Writer, fields, variants};
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::limits::{DETECT_MS_DEFAULT, GROUP_TICK_MS};
use corelog_health::report::{Fault, SlowCause};
use corelog_protocol::ids::BrokerId;
use corelog_step::Cx;
use corelog_step::delays::DelaySample;
use corelog_step::fitness::Fitness;

use self::failures::{Flapping, RecentFailures};
use self::peer::Peer;
use self::slowness::{Delays, Diagnosis, Slowness};
use self::standings::{OwnStanding, Standing};

/// Signals share a frame kind with the health reports, whose format numbers start at 1.
const STANDING_FORMAT: u8 = 0x80;
const FORMAT: u8 = 0x81;
/// Ticks of the metadata group between two probes (200 ms), and between two samples (1 s).
const PROBE_TICKS: u64 = 200 / GROUP_TICK_MS;
const SAMPLE_TICKS: u64 = 1_000 / GROUP_TICK_MS;
/// A broker that replicates more bytes per second than this may be congesting its own links. Its network delay is then
/// ignored, because the next leader would have the same.
const BUSY_LINK_BYTES_PER_SECOND: u64 = 8 << 20;
/// An election takes two round trips, and its timeout is 0.6 of `detect_ms`. That setting must be at least this many
/// round trips.
const DETECT_ROUND_TRIPS_MIN: u64 = 3;

/// A message that brokers exchange on shard 0.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Signal {
    /// Asks for an `Echo` with the same timestamp, which is from the prober's monotonic clock.
    Probe {
        sent_at_ns: u64,
    },
    Echo {
        sent_at_ns: u64,
    },
    /// The sender's mean delays over the last ten seconds.
    Delays(Delays),
    /// The sender is shutting down in an orderly way, so its absence is no failure.
    Stopping,
    /// Has a format of its own on the wire, so its tag below is never sent.
    Standing(Standing),
}

variants!(Signal {
    1 => Probe { sent_at_ns },
    2 => Echo { sent_at_ns },
    3 => Delays(delays),
    4 => Stopping,
    5 => Standing(standing),
});
fields!(Delays {
    cpu(read_delay, write_delay),
    disk(read_delay, write_delay),
    network(read_delay, write_delay)
});

fn read_delay(reader: &mut Reader<'_>) -> Result<Option<Nanos>, DecodeError> {
    Ok(reader.optional()?.map(Nanos))
}

fn write_delay(writer: &mut Writer, delay: &Option<Nanos>) {
    writer.optional(delay.map(|delay| delay.0.max(1)));
}

impl Signal {
    pub fn encode(&self) -> Vec<u8> {
        match self {
            Self::Standing(standing) => codec::encode_value(STANDING_FORMAT, standing),
            _ => codec::encode(FORMAT, &0_u8, self),
        }
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        if let Ok((_, mut reader)) = Reader::new(bytes, STANDING_FORMAT) {
            return reader.get().map(Self::Standing);
        }
        codec::decode::<u8, Self>(FORMAT, bytes).map(|(_, signal)| signal)
    }
}

#[derive(Debug, Default)]
pub struct DegradedBrokers {
    ticks: u64,
    peers: BTreeMap<BrokerId, Peer>,
    /// The samples that this broker's shards have sent in the current second.
    shards: DelaySample,
    slowness: Slowness,
    own_failures: RecentFailures,
    pub own_standing: OwnStanding,
    /// The tick at which the next standing is sent.
    standing_due: u64,
}

impl DegradedBrokers {
    pub fn on_shard_sample(&mut self, sample: DelaySample) {
        self.shards.merge(sample);
    }

    /// Returns the reply, if the signal needs one.
    pub fn on_signal(&mut self, from: BrokerId, signal: Signal, now: Monotonic) -> Option<Signal> {
        let peer = self.peers.entry(from).or_default();
        peer.on_message();
        match signal {
            Signal::Probe { sent_at_ns } => return Some(Signal::Echo { sent_at_ns }),
            Signal::Echo { sent_at_ns } => peer.on_round_trip(now - Monotonic(sent_at_ns)),
            Signal::Delays(delays) => peer.on_delays(delays),
            Signal::Stopping => peer.on_stopping(),
            Signal::Standing(standing) => peer.on_standing((standing, now)),
        }
        None
    }

    /// Called when a broker has a new process.
    pub fn on_restarted(&mut self, broker: BrokerId, now: Monotonic) {
        if let Some(peer) = self.peers.get_mut(&broker) {
            peer.on_restarted(now);
        }
    }

    /// Sends this broker's standing without delay. The other broker may have restarted, and cannot expire anything
    /// until it has received its peers' standings.
    pub fn on_link_up(&mut self) {
        self.standing_due = 0;
    }

    /// Called on each tick of the metadata group. Returns the signals to send to all other brokers.
    pub fn on_tick(&mut self, cx: &Cx<'_>) -> (Vec<Signal>, Fitness) {
        let now = cx.now.monotonic;
        let state = cx.view.state();
        self.peers.retain(|broker, _| !state.is_removed(*broker));
        self.ticks += 1;

        // A silence counts once it is long enough to cause a failover.
        let detect_ms = cx.config.detect.as_millis().max(DETECT_MS_DEFAULT);
        let silent_ticks_max = detect_ms / GROUP_TICK_MS + PROBE_TICKS;
        let heard = self.peers.values().filter(|peer| peer.is_heard_within(2 * PROBE_TICKS));
        let has_majority = 2 * (heard.count() + 1) > state.brokers().count();
        for peer in self.peers.values_mut() {
            peer.on_tick(silent_ticks_max, has_majority, now);
        }

        let mut signals = Vec::new();
        if self.ticks.is_multiple_of(PROBE_TICKS) {
            signals.push(Signal::Probe { sent_at_ns: now.0 });
        } else if self.ticks % SAMPLE_TICKS == 1 {
            self.take_sample(now);
            signals.push(Signal::Delays(self.slowness.means()));
        }

        let members = || self.peers.iter().filter(|(broker, _)| cx.view.broker(**broker).is_some());
        let is_degraded = self.own_problem(now).is_some();
        let peers: Vec<_> = members().map(|(_, peer)| peer).collect();
        let (standing, mut fitness) = self.own_standing.on_tick(cx, &peers, is_degraded);
        let unfit = members().filter(|(_, peer)| {
            peer.flapping(now).is_some() || peer.standing().is_some_and(|(it, _)| it.is_unfit)
        });
        fitness.unfit.extend(unfit.map(|(broker, _)| *broker));

        if self.ticks >= self.standing_due {
            self.standing_due = self.ticks + SAMPLE_TICKS;
            signals.push(Signal::Standing(standing));
        }
        (signals, fitness)
    }

    fn take_sample(&mut self, now: Monotonic) {
        let DelaySample { cpu, disk, has_disk_stalled, replicated_bytes } =
            std::mem::take(&mut self.shards);
        // A bad link affects the brokers at both ends. Only the one whose best link is bad is to blame.
        let jitter = self.peers.values_mut().filter_map(Peer::take_jitter).min();
        let network = jitter
            .filter(|_| replicated_bytes < BUSY_LINK_BYTES_PER_SECOND)
            .map(|jitter| jitter.latest);

        let others: Vec<Delays> = self.peers.values().filter_map(Peer::delays).collect();
        let before = self.slowness.diagnosis();
        let sample = Delays { cpu, disk, network };
        if self.slowness.on_sample(sample, has_disk_stalled, &others) {
            self.own_failures.on_failure(now);
        } else if before.is_some() {
            self.own_failures.on_still_failing(now);
        }
    }

    /// Why this broker should not lead, if it is slow or flapping.
    pub fn own_problem(&self, now: Monotonic) -> Option<&'static str> {
        match self.slowness.diagnosis().map(|diagnosis| diagnosis.cause) {
            Some(SlowCause::Cpu) => Some("it gets too little CPU time"),
            Some(SlowCause::Disk) => {
                Some("its disk is much slower than those of the other brokers")
            }
            Some(SlowCause::Network) => {
                Some("its network is much worse than that of the other brokers")
            }
            None => self.own_failures.flapping(now).map(|_| "it has been slow repeatedly"),
        }
    }

    /// The other brokers that have crashed or become unreachable repeatedly.
    fn flapping_peers(&self, now: Monotonic) -> impl Iterator<Item = (BrokerId, Flapping)> {
        self.peers.iter().filter_map(move |(broker, peer)| Some((*broker, peer.flapping(now)?)))
    }

    /// The faults for this broker's health report.
    pub fn faults(&self, cx: &Cx<'_>) -> Vec<Fault> {
        let now = cx.now.monotonic;
        let mut faults = Vec::new();
        if let Some(Diagnosis { cause, delay, majority_delay }) = self.slowness.diagnosis() {
            let (delay_us, majority_delay_us) = (micros(Some(delay)), micros(majority_delay));
            faults.push(Fault::BrokerSlow { cause, delay_us, majority_delay_us });
        }

        let own = self.own_failures.flapping(now).map(|flapping| (cx.config.broker, flapping));
        for (broker, Flapping { failures, wait }) in self.flapping_peers(now).chain(own) {
            let wait_seconds = wait.as_millis().div_ceil(1_000);
            faults.push(Fault::BrokerFlapping { broker, failures, wait_seconds });
        }

        if let Some((round_trip, broker)) = self.farthest_peer()
            && round_trip.0.saturating_mul(DETECT_ROUND_TRIPS_MIN) > cx.config.detect.0
        {
            let (round_trip_ms, detect_ms) = (round_trip.as_millis(), cx.config.detect.as_millis());
            faults.push(Fault::DetectTooShort { broker, round_trip_ms, detect_ms });
        }
        faults
    }

    fn farthest_peer(&self) -> Option<(Nanos, BrokerId)> {
        self.peers.iter().filter_map(|(broker, peer)| Some((peer.round_trip()?, *broker))).max()
    }

    pub fn each_counter(&self, mut visit: impl FnMut(&str, u64)) {
        let Delays { cpu, disk, network } = self.slowness.means();
        visit("cpu_delay_us", micros(cpu));
        visit("disk_delay_us", micros(disk));
        visit("network_delay_us", micros(network));
        visit("round_trip_us", micros(self.farthest_peer().map(|(round_trip, _)| round_trip)));
    }
}

/// Reports and metrics use 0 for a delay that is unknown.
fn micros(delay: Option<Nanos>) -> u64 {
    delay.map_or(0, |delay| delay.0 / 1_000)
}
