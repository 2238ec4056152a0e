//! A healthy client runs alongside malformed frames, and then alongside idle connections and connections that send one
//! byte per second. The broker must serve the client, stay within its memory bounds, and close the right connections.
//!
//! [`frames`] generates the malformed frames, and [`senders`] sends them. [`connections`] holds the idle and slow
//! connections.

pub mod connections;
mod frames;
mod senders;

use std::time::Duration;

use anyhow::Result;
use connections::{QuietConnections, SLOW_SECONDS_MAX};
use corelog_rig::baseline::Options;
use corelog_rig::brokers::{Brokers, base_config};
use corelog_rig::latency::Latencies;
use corelog_rig::load::Shape;
use corelog_rig::load::admin::Admin;
use corelog_rig::os;
use corelog_rig::report::{Bounds, Table, megabytes, thousands};
use corelog_rig::rounds::{Sample, Subject, counters, sampled};

use crate::support::{corelogd, in_folder, scaled};

/// Connections that are idle after their hello.
const IDLE: usize = 10_000;
/// Connections that send a byte per second.
const SLOW: usize = 1_000;
/// Maximum broker memory per idle or slow connection.
const CONNECTION_BYTES_MAX: f64 = 65_536.0;

/// The healthy client's load for measuring latency.
const STEADY: Shape = Shape::open("open loop, 2,000/s over 4 connections, 100 B", 4, 2_000.0);

/// Counters of malformed frames.
const COUNTERS: [&str; 7] = [
    "frames_garbled",
    "frames_too_large",
    "frames_unsupported",
    "frames_malformed",
    "batches_invalid",
    "errors_out",
    "connections_timed_out",
];

/// A broker with its healthy client.
struct HostileTest {
    subject: Subject,
    options: Options,
    bounds: Bounds,
}

#[test]
fn hostile_clients_take_bounded_memory() -> Result<()> {
    in_folder(|folder| {
        // The broker needs half a minute to time out a slow connection, which is too long for the short scale.
        let connections = scaled(0, IDLE + SLOW, IDLE + SLOW);
        // One file descriptor per connection. The broker inherits the limit, and needs just as many.
        os::demand_open_files(connections as u64 + 5_000)?;

        let mut config = base_config(1);
        config.network.connections_max = config.network.connections_max.max(2 * connections as u32);
        // The test uses the budget as a bound, so it must not grow with the host's memory.
        config.memory.shard_bytes = 256 << 20;
        let brokers = Brokers::running(corelogd(), folder, 1, &config)?;
        let mut test = HostileTest {
            subject: Subject::new(brokers, 16)?,
            options: Options::seconds(scaled(0.5, 2.0, 10.0)),
            bounds: Bounds::default(),
        };

        test.malformed_frames(scaled(10_000, 200_000, 1_000_000))?;
        if connections > 0 {
            test.connections()?;
        }
        test.bounds.require()
    })
}

impl HostileTest {
    fn measure(&self, shape: &Shape) -> Result<Sample> {
        self.subject.measure(shape, &self.options)
    }

    fn malformed_frames(&mut self, frames: u64) -> Result<()> {
        let address = self.subject.target.address;
        let mut without = self.measure(&STEADY)?.outcome.latencies;
        let before = counters(&[address])?;
        let resident = self.subject.brokers.resident_bytes(0);
        let (mut used_max, mut resident_max) = (0, 0);
        let mut beside = Latencies::default();
        let mut admin = Admin::connect(address)?;
        let look = || {
            // Each response proves that the broker still works.
            used_max = used_max.max(admin.counter("memory_used_bytes")?);
            resident_max = resident_max.max(self.subject.brokers.resident_bytes(0));
            Ok(())
        };
        let sent = std::thread::scope(|scope| {
            let sending = scope.spawn(|| senders::run(address, frames));
            sampled(Duration::from_millis(100), look, || {
                loop {
                    let latencies = self.measure(&STEADY)?.outcome.latencies;
                    // The frames ran out during the last measurement, so it only counts if it is the only one.
                    if !sending.is_finished() || beside.count() == 0 {
                        beside.add(&latencies);
                    }
                    if sending.is_finished() {
                        return os::join(sending);
                    }
                }
            })
        })?;
        let after = counters(&[address])?;
        without.add(&self.measure(&STEADY)?.outcome.latencies);

        println!(
            "\n{} malformed frames on {} connections in {:.0} s:",
            thousands(sent.frames as f64),
            thousands(sent.connections as f64),
            sent.seconds
        );
        for (defect, count) in sent.by_defect() {
            println!("  {:>9}  {defect}", thousands(count as f64));
        }
        println!("the broker counted:");
        for name in COUNTERS {
            println!("  {:>9}  {name}", thousands((after[name] - before[name]) as f64));
        }
        println!("healthy client ({}):", STEADY.name);
        let mut table = Table::new("| batches | p50 | p99 | p99.9 | max");
        for (name, latencies) in [("without", &without), ("beside them", &beside)] {
            let [p50, p99, p999, max] = latencies.summary().cells();
            table.row([name.into(), thousands(latencies.count() as f64), p50, p99, p999, max]);
        }
        print!("{table}");

        let bounds = &mut self.bounds;
        bounds.at_least("frames sent", sent.frames as f64, frames as f64, thousands);
        bounds.at_most("connections left open", sent.left_open as f64, 0.0, thousands);
        let budget = after["memory_budget_bytes"];
        bounds.at_most("shard memory, max", used_max, budget, megabytes);
        let grown = resident_max.saturating_sub(resident);
        bounds.at_most("process memory, growth", grown, budget, megabytes);
        Ok(())
    }

    fn connections(&mut self) -> Result<()> {
        let throughput = || anyhow::Ok(self.measure(&Shape::SINGLES)?.outcome.records_per_second());
        let first = throughput()?;
        let mut quiet = QuietConnections::new(self.subject.target.address);
        // The process's resident memory, and the part of it that counts toward the shard's budget.
        let memory = || {
            let resident = self.subject.brokers.resident_bytes(0);
            anyhow::Ok([resident, self.subject.counter("memory_used_bytes")?])
        };
        let before = memory()?;
        quiet.add_idle(IDLE)?;
        let with_idle = memory()?;
        quiet.add_slow(SLOW)?;
        let with_slow = memory()?;
        println!();
        let each = |kind: &str, after: [u64; 2], before: [u64; 2], count: usize| {
            let grown =
                |at: usize| after[at].saturating_sub(before[at]) as f64 / count.max(1) as f64;
            let [count, all, pool] = [count as f64, grown(0), grown(1)].map(thousands);
            println!("{count} {kind} connections: {all} B each, {pool} B of them in the budget");
            grown(0)
        };
        let idle = each("idle", with_idle, before, IDLE);
        let slow = each("slow", with_slow, with_idle, SLOW);
        let beside = throughput()?;
        let idle_lost = quiet.lost_idle();
        let slow_left = quiet.wait_for_slow()?;
        quiet.close();
        let last = throughput()?;
        println!(
            "healthy client ({}): {}/s and {}/s without, {}/s beside them",
            Shape::SINGLES.name,
            thousands(first),
            thousands(last),
            thousands(beside)
        );
        let bounds = &mut self.bounds;
        bounds.at_most("bytes per idle connection", idle, CONNECTION_BYTES_MAX, thousands);
        bounds.at_most("bytes per slow connection", slow, CONNECTION_BYTES_MAX, thousands);
        bounds.at_most("idle connections lost", idle_lost as f64, 0.0, thousands);
        let left = format!("slow ones left after {SLOW_SECONDS_MAX} s");
        bounds.at_most(&left, slow_left as f64, 0.0, thousands);
        Ok(())
    }
}
