//! The stored result of a run. It contains everything that a report shows, but no host or folder names.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use corelog_protocol::checksum;
use corelog_rig::drivers::About;
use corelog_rig::latency::{Latencies, Quantiles, show};
use corelog_rig::report::{thousands, with_two_digits};
use corelog_rig::results::{Samples, ShardStages};
use corelog_rig::run::{CatchUp, Machine, Measured, Resources};
use corelog_rig::scenario::{Fault, Payload, Scenario};
use corelog_rig::schedule::Plan;
use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

use super::baselines;
use super::baselines::Baseline;
use super::gate::{Check, Status};
use super::host::Host;
use super::merge::Membership;
use super::target::{Origin, Session};

/// Version of the file format. Other versions are rejected.
const FORMAT: u32 = 1;

/// The start of every [`Ratio::of`].
const BARE_LOOP: &str = "the bare loop, ";

/// The result of a run. This struct has more than fifteen fields because they are the keys of `result.json`. Programs
/// and stored results rely on those keys.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Outcome {
    pub format: u32,
    /// First line of the terminal report: whether the machine was noisy, and in what way.
    pub first_line: String,
    #[serde(rename = "is_disturbed")]
    pub is_noisy: bool,
    /// Whether Ctrl-C stopped the run. If so, its overdue records were never sent, and the highest latencies may be
    /// missing.
    #[serde(default)]
    pub is_interrupted: bool,
    pub is_open_loop: bool,
    pub scenario: Scenario,
    pub about: About,
    pub brokers: String,
    #[serde(default)]
    pub origin: Origin,
    /// Hash of the scenario and the brokers' settings: equal for runs with the same setup.
    pub fingerprint: String,
    pub client_spins: bool,
    pub began_unix_seconds: u64,
    pub host: Host,
    pub conditions: Machine,
    pub verdict: Checked,
    pub figures: Figures,
    pub intervals: Vec<Interval>,
    pub stages: Vec<Stages>,
    pub shards: Vec<Shard>,
    pub catch_up: Vec<CatchUp>,
    #[serde(default)]
    pub fan_out: Vec<CatchUp>,
    pub backlog: Option<CatchUp>,
    #[serde(default)]
    pub resources: Vec<Resources>,
    #[serde(rename = "floor")]
    pub baseline: Option<Baseline>,
    pub ratios: Vec<Ratio>,
    #[serde(default)]
    pub checks: Vec<Check>,
    /// Notes on how this result was produced, for example that the run was interrupted or the result was merged.
    #[serde(default)]
    pub notes: Vec<String>,
    pub membership: Option<Membership>,
}

/// Result of the verification.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Checked {
    pub is_clean: bool,
    pub sent: u64,
    pub acknowledged: u64,
    pub refused: u64,
    /// Records that were neither acknowledged nor refused.
    pub open: u64,
    pub read: u64,
    pub anomalies_found: u64,
    /// The first few anomalies.
    pub anomalies: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Figures {
    pub due: u64,
    pub acknowledged: u64,
    pub failed: u64,
    /// Records that were due but never sent, because the broker did not keep up. Their wait is included in the response
    /// time.
    pub unsent: u64,
    pub first_failure: Option<String>,
    pub per_second: f64,
    pub megabytes_per_second: f64,
    /// The brokers' CPU time per million records.
    pub cpu_seconds_per_million: Option<f64>,
    /// See [`Measured::disk_read_per_byte`].
    pub disk_read_per_byte: Option<f64>,
    /// Time from the intended send to the acknowledgment. `None` in a closed loop, which has no intended send times.
    pub response: Option<Spread>,
    /// Time from the actual send to the acknowledgment.
    pub service: Spread,
    /// Time from the intended send until the consumer received the record.
    pub end_to_end: Option<Spread>,
    /// How long after its due time each record was sent.
    pub lag: Option<Spread>,
}

/// A distribution, in nanoseconds.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Spread {
    pub count: u64,
    pub mean: f64,
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    pub p999: u64,
    pub max: u64,
    /// Pairs of quantile and latency in ns.
    pub curve: Vec<(f64, u64)>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Interval {
    pub at_seconds: f64,
    pub due_per_second: f64,
    pub acknowledged_per_second: f64,
    pub failed: u64,
    /// Response times; none in a closed loop.
    pub response: Option<Quantiles>,
    pub service: Option<Quantiles>,
    pub end_to_end: Option<Quantiles>,
}

/// The service time of the records that one core acknowledged, broken down by stage.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Stages {
    pub core: String,
    #[serde(alias = "messages")]
    pub records: u64,
    pub service_mean_ns: f64,
    pub stages: Vec<Stage>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Stage {
    pub name: String,
    pub mean_ns: f64,
    pub p50: u64,
    pub p99: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Shard {
    pub name: String,
    pub records_per_second: f64,
    pub megabytes_per_second: f64,
    pub records_per_commit: f64,
}

/// A metric of the run and its ratio to the baseline.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Ratio {
    pub what: String,
    pub value: String,
    #[serde(rename = "floor")]
    pub baseline: String,
    /// Description of the baseline.
    pub of: String,
    pub ratio: f64,
}

impl Checked {
    fn add(&mut self, other: Self) {
        self.is_clean &= other.is_clean;
        self.sent += other.sent;
        self.acknowledged += other.acknowledged;
        self.refused += other.refused;
        self.open += other.open;
        self.read += other.read;
        self.anomalies_found += other.anomalies_found;
        self.anomalies.extend(other.anomalies);
    }
}

impl Stages {
    /// The broker's longest stage.
    pub fn longest(&self) -> Option<&Stage> {
        let inside = self.stages.iter().filter(|stage| stage.name != "outside");
        inside.max_by(|a, b| a.mean_ns.total_cmp(&b.mean_ns)).filter(|stage| stage.mean_ns > 0.0)
    }
}

impl Spread {
    fn of(latencies: &Latencies) -> Option<Self> {
        let summary = latencies.summary();
        (latencies.count() > 0).then(|| Self {
            count: latencies.count(),
            mean: latencies.mean(),
            p50: summary.p50,
            p90: latencies.at(0.9),
            p99: summary.p99,
            p999: summary.p999,
            max: summary.max,
            curve: baselines::curve(latencies),
        })
    }
}

fn quantiles(histogram: &Histogram<u64>) -> Option<Quantiles> {
    (!histogram.is_empty()).then(|| Quantiles::of(histogram))
}

impl Outcome {
    pub fn new(
        session: &Session,
        scenario: &Scenario,
        measured: &Measured,
        baseline: Baseline,
    ) -> Result<Self> {
        let (brokers, machine) = (&session.label, measured.conditions);
        let is_open_loop = scenario.schedule.is_open();
        let millions = measured.checked.total().sent as f64 / 1e6;
        let cpu_seconds = measured.broker_cpu_seconds.filter(|_| millions > 0.0);
        let figures = Figures {
            cpu_seconds_per_million: cpu_seconds.map(|seconds| seconds / millions),
            disk_read_per_byte: measured.disk_read_per_byte,
            ..figures(scenario, &measured.samples)
        };
        Ok(Self {
            format: FORMAT,
            first_line: first_line(scenario, &machine),
            is_noisy: is_noisy(scenario, &machine),
            is_interrupted: measured.interrupted_at_seconds.is_some(),
            is_open_loop,
            scenario: scenario.clone(),
            about: measured.about.clone(),
            brokers: brokers.text.clone(),
            origin: brokers.origin,
            fingerprint: fingerprint(scenario, &brokers.settings),
            client_spins: scenario.records.spin_us > 0,
            began_unix_seconds: measured.began,
            host: Host::look(session.folder()),
            conditions: machine,
            verdict: checked(measured),
            intervals: intervals(&measured.samples, is_open_loop),
            stages: stages(&measured.samples),
            shards: shards(measured),
            catch_up: measured.catch_up.clone(),
            fan_out: measured.fan_out.clone(),
            backlog: measured.backlog,
            resources: measured.resources.clone(),
            ratios: ratios(scenario, &figures, &baseline),
            figures,
            baseline: Some(baseline),
            checks: Vec::new(),
            notes: Vec::new(),
            membership: None,
        })
    }

    /// Merges in the result of another machine. `sum` holds the samples of both.
    pub fn add(&mut self, other: Self, sum: &Samples) {
        self.figures = figures(&self.scenario, sum);
        self.intervals = intervals(sum, self.is_open_loop);
        self.stages = stages(sum);
        self.verdict.add(other.verdict);
        self.catch_up.extend(other.catch_up);
        self.fan_out.extend(other.fan_out);

        // One noisy or saturated bench spoils the merged result.
        let own = self.conditions;
        if other.is_noisy && !self.is_noisy {
            self.is_noisy = true;
            self.first_line = other.first_line;
            self.conditions = other.conditions;
        }
        self.conditions.jitter_max_ns = own.jitter_max_ns.max(other.conditions.jitter_max_ns);
        self.conditions.bench_percent = own.bench_percent.max(other.conditions.bench_percent);
        self.conditions.busiest_thread_percent =
            own.busiest_thread_percent.max(other.conditions.busiest_thread_percent);

        // Clear the fields that describe only a single bench. The shards' rates are kept, because they already include
        // the load from all benches.
        self.baseline = None;
        self.ratios.clear();
        self.backlog = None;
        self.membership = None;
    }

    pub fn status(&self) -> Status {
        let checks = self.checks.iter().map(|check| check.status);
        checks.fold(Status::passed_if(self.is_clean()), Status::max)
    }

    /// Whether every record was verified, at least half of the records were acknowledged, and every reader finished.
    pub fn is_clean(&self) -> bool {
        self.verdict.is_clean
    }

    pub fn interval_seconds(&self) -> f64 {
        // An interrupted run keeps the interval length that was chosen for its planned duration.
        self.intervals.get(1).map_or(self.scenario.interval_seconds(), |second| second.at_seconds)
    }

    /// The intervals that the schedule covered completely. Later ones contain only the final responses.
    pub fn complete_intervals(&self) -> &[Interval] {
        let count = (self.scenario.seconds / self.interval_seconds()) as usize;
        &self.intervals[..count.max(1).min(self.intervals.len())]
    }

    /// The longest wait, in ns, of any record that was due during a fault. The intervals in which the fault started and
    /// ended count as part of the fault.
    pub fn pause(&self, fault: &Fault) -> Option<u64> {
        let starts =
            fault.at_seconds - self.interval_seconds()..=fault.at_seconds + fault.for_seconds;
        let during = self.intervals.iter().filter(|interval| starts.contains(&interval.at_seconds));
        let pause = during
            .filter_map(|interval| Some(interval.response.or(interval.service)?.max))
            .max()?;
        // The per-interval histograms are less precise and round up further, so cap the pause at the maximum of the
        // whole run.
        Some(pause.min(self.figures.response.as_ref().unwrap_or(&self.figures.service).max))
    }

    pub fn read(folder: &Path) -> Result<Self> {
        let path = folder.join("result.json");
        let name = || path.display().to_string();
        let text = fs::read_to_string(&path).with_context(name)?;
        let mut outcome @ Self { format, .. } = serde_json::from_str(&text).with_context(name)?;
        ensure!(format == FORMAT, "{} has format {format}, and this bench reads {FORMAT}", name());

        // Release 0.5.0 also stored ratios to other baselines, which reports no longer explain.
        outcome.ratios.retain(|row| row.of.starts_with(BARE_LOOP));
        Ok(outcome)
    }
}

/// Whether the machine exceeded the scenario's noise limits.
pub fn is_noisy(scenario: &Scenario, machine: &Machine) -> bool {
    machine.disturbance(&scenario.bounds).is_some()
}

/// The first line of the terminal report, which says whether the run was noisy.
fn first_line(scenario: &Scenario, machine: &Machine) -> String {
    let &Machine { steal_percent: steal, others_percent: others, jitter_p99_ns: jitter, .. } =
        machine;
    let bounds = &scenario.bounds;
    let others_text = others.map_or("unknown".to_owned(), |percent| {
        format!("{percent:.0} % of the processors (bound {} %)", bounds.others_percent)
    });
    let jitter_bound = if machine.delays_itself() {
        "under the run's own load".to_owned()
    } else {
        format!("bound {} µs", bounds.jitter_us)
    };
    let facts = format!(
        "steal {steal:.1} % (bound {} %), other programs {others_text}, wake-ups up to {} µs late at p99 ({jitter_bound})",
        bounds.steal_percent,
        jitter / 1_000
    );
    match is_noisy(scenario, machine) {
        true => format!("NOISY machine: {facts}. The noise may have raised the tail latencies."),
        false => format!("Quiet machine: {facts}."),
    }
}

fn fingerprint(scenario: &Scenario, settings: &str) -> String {
    let mut named = scenario.clone();
    if let Plan::Trace { file } = &mut named.schedule {
        // Hash the trace's times, so that the file's location does not matter.
        let times = scenario.trace.iter().flat_map(|time| time.to_le_bytes());
        *file = format!("{:08x}", checksum::crc32c(&times.collect::<Vec<u8>>()));
    }
    if let Some(Payload::File { file }) = &mut named.records.payload {
        *file = format!("{:08x}", checksum::crc32c(&scenario.payload));
    }
    let text = format!("{}\n{settings}", toml::to_string(&named).unwrap_or_default());
    format!("{:08x}", checksum::crc32c(text.as_bytes()))
}

/// The metrics that can be derived from the samples alone.
fn figures(scenario: &Scenario, samples: &Samples) -> Figures {
    let totals = &samples.totals;
    let is_open = scenario.schedule.is_open();
    let seconds = samples.seconds_of(scenario);
    Figures {
        due: totals.due,
        acknowledged: totals.acknowledged,
        failed: totals.failed,
        unsent: totals.unsent,
        first_failure: totals.failures.first().map(|(text, _)| text.to_string()),
        per_second: totals.acknowledged as f64 / seconds,
        megabytes_per_second: totals.bytes as f64 / seconds / 1e6,
        cpu_seconds_per_million: None,
        disk_read_per_byte: None,
        response: Spread::of(&totals.response).filter(|_| is_open),
        service: Spread::of(&totals.service).unwrap_or_default(),
        end_to_end: Spread::of(&totals.end_to_end).filter(|_| is_open),
        lag: Spread::of(&totals.lag).filter(|_| is_open),
    }
}

fn checked(measured: &Measured) -> Checked {
    let (result, counts) = (&measured.checked, measured.checked.total());
    let mut anomalies: Vec<String> = result.anomalies.iter().map(ToString::to_string).collect();
    anomalies.extend(result.unread.iter().map(|reason| format!("not verified: {reason}")));
    let mut found = result.anomalies_found() + result.unread.len() as u64;
    if let Some(crash) = &measured.crash {
        found += 1;
        anomalies.push(crash.clone());
    }
    for (number, reader) in (1..).zip(measured.further_readers()) {
        if !reader.is_clean() {
            found += reader.anomalies.max(1);
            anomalies.push(format!(
                "reader {number} from the beginning: {} records damaged or out of order, {}",
                reader.anomalies,
                if reader.is_complete { "complete" } else { "incomplete" }
            ));
        }
    }
    if let Some(anomaly) = too_few_acknowledged(counts.acknowledged, counts.sent) {
        found += 1;
        anomalies.push(anomaly);
    }
    Checked {
        is_clean: found == 0,
        sent: counts.sent,
        acknowledged: counts.acknowledged,
        refused: counts.refused,
        open: counts.unknown,
        read: result.held,
        anomalies_found: found,
        anomalies,
    }
}

/// Returns a description if most of the sent records failed. Records that an overloaded run never sent do not count.
///
/// This counts acknowledgments rather than rejections, because the drivers for other protocols report a rejection as an
/// unknown outcome.
fn too_few_acknowledged(acknowledged: u64, sent: u64) -> Option<String> {
    if acknowledged == 0 {
        return Some("nothing was acknowledged, so nothing was verified".into());
    }

    (acknowledged * 2 < sent).then(|| {
        format!(
            "most records were refused or got no answer: only {} of {} sent were acknowledged",
            thousands(acknowledged as f64),
            thousands(sent as f64)
        )
    })
}

fn intervals(samples: &Samples, is_open: bool) -> Vec<Interval> {
    let length = samples.series.length() as f64 / 1e9;
    let list = samples.series.intervals().enumerate().map(|(at, interval)| Interval {
        at_seconds: at as f64 * length,
        due_per_second: interval.due as f64 / length,
        acknowledged_per_second: interval.acknowledged as f64 / length,
        failed: interval.failed,
        response: quantiles(&interval.response).filter(|_| is_open),
        service: quantiles(&interval.service),
        end_to_end: quantiles(&interval.end_to_end).filter(|_| is_open),
    });
    list.collect()
}

fn stages(samples: &Samples) -> Vec<Stages> {
    let stage = |(name, times): (&str, &Latencies)| Stage {
        name: name.into(),
        mean_ns: times.mean(),
        p50: times.at(0.5),
        p99: times.at(0.99),
    };
    let of = |(core, of): &(String, ShardStages)| Stages {
        core: core.clone(),
        records: of.service.count(),
        service_mean_ns: of.service.mean(),
        stages: of.each().map(stage).collect(),
    };
    samples.stages.iter().map(of).collect()
}

fn shards(measured: &Measured) -> Vec<Shard> {
    let list = measured.shards.iter().map(|work| Shard {
        name: work.name.clone(),
        records_per_second: work.records as f64 / measured.seconds,
        megabytes_per_second: work.bytes as f64 / measured.seconds / 1e6,
        records_per_commit: work.records as f64 / (work.commits.max(1) as f64),
    });
    list.collect()
}

/// Compares the run with the bare loop under the same load. All rows use that one baseline, so that they agree.
fn ratios(scenario: &Scenario, figures: &Figures, baseline: &Baseline) -> Vec<Ratio> {
    // Report no ratios if nothing was acknowledged. A rejection needs no fsync, so a broker that rejects every record
    // would beat the baseline.
    if figures.acknowledged == 0 {
        return Vec::new();
    }

    let bare = &baseline.same_load;
    let row = |what: String, value: f64, of_baseline: f64, show: fn(f64) -> String| Ratio {
        what,
        value: show(value),
        baseline: show(of_baseline),
        of: format!("{BARE_LOOP}{}", bare.load),
        ratio: value / of_baseline.max(1e-9),
    };

    let Some(response) = &figures.response else {
        let show_rate = |rate| format!("{} /s", with_two_digits(rate));
        return vec![row("throughput".into(), figures.per_second, bare.per_second, show_rate)];
    };
    let mut quantiles = vec![("p50", response.p50, bare.latency.p50)];
    // In a run with faults, the tail latency includes the pauses that the faults cause. The baseline has no such pauses.
    if scenario.faults.is_empty() {
        quantiles.push(("p99", response.p99, bare.latency.p99));
        quantiles.push(("p99.9", response.p999, bare.latency.p999));
    }
    let time = |(name, nanos, bare_nanos): (&str, u64, u64)| {
        let what = format!("response time {name}");
        row(what, nanos as f64, bare_nanos.max(1) as f64, |nanos| show(nanos as u64))
    };
    quantiles.into_iter().map(time).collect()
}

#[cfg(test)]
mod tests {
    use corelog_rig::scenario::FaultKind;

    use super::*;
    use crate::harness::{page, text};

    /// A 12 s run at a fixed rate, made to look as if it had three brokers and one of them was killed.
    fn run_with_a_kill() -> Outcome {
        let stored = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/stored");
        let mut outcome = Outcome::read(Path::new(stored)).unwrap();
        outcome.scenario.broker.count = 3;
        outcome.scenario.faults.push(Fault {
            what: FaultKind::Kill,
            at_seconds: 5.1,
            for_seconds: 2.0,
            write_iops: None,
        });
        outcome
    }

    #[test]
    fn pause_is_the_longest_wait_during_the_fault() {
        let mut outcome = run_with_a_kill();
        for (interval, max) in [(20, 700_000_000), (40, 900_000_000)] {
            outcome.intervals[interval].response = Some(Quantiles { max, ..Quantiles::default() });
        }
        outcome.figures.response.as_mut().unwrap().max = 900_000_000;
        assert_eq!(outcome.pause(&outcome.scenario.faults[0]), Some(700_000_000));
        assert!(text::render(&outcome).contains("Fault at 5.1 s (leader killed)"));
    }

    #[test]
    fn run_without_acknowledgments_warns_and_has_no_service_time_or_ratio() {
        let mut outcome = run_with_a_kill();
        assert_eq!(text::unmeasured(&outcome), None);

        outcome.figures.acknowledged = 0;
        outcome.figures.service = Spread::default();
        let baseline = outcome.baseline.as_ref().unwrap();
        assert!(ratios(&outcome.scenario, &outcome.figures, baseline).is_empty());
        assert!(!text::times(&outcome).to_string().contains("service"));

        let html = page::render(&outcome);
        assert!(html.contains("<b>–</b>response time, median"), "{html}");
        for report in [text::render(&outcome), html] {
            assert!(report.contains("No record after the warm-up"), "{report}");
        }
    }

    #[test]
    fn run_needs_acknowledgments_for_half_of_its_records() {
        assert_eq!(too_few_acknowledged(500, 1_000), None);
        assert!(too_few_acknowledged(499, 1_000).unwrap().contains("only 499 of 1,000 sent"));
        assert!(too_few_acknowledged(0, 0).unwrap().contains("nothing was acknowledged"));
    }

    #[test]
    fn curves_end_with_the_schedule() {
        let mut outcome = run_with_a_kill();
        outcome.intervals.push(Interval { at_seconds: 12.0, ..Interval::default() });
        assert_eq!(outcome.complete_intervals().last().unwrap().at_seconds, 11.75);
    }

    #[test]
    fn run_with_a_fault_is_compared_with_the_baseline_only_by_its_median() {
        let Outcome { scenario, figures, baseline, .. } = run_with_a_kill();
        let rows = ratios(&scenario, &figures, &baseline.unwrap());
        assert_eq!(Vec::from_iter(rows.iter().map(|row| &row.what)), ["response time p50"]);
        assert_eq!([0.003_41, 0.4, 12.3].map(with_two_digits), ["0.0034", "0.40", "12"]);
    }

    #[test]
    fn ratios_agree_with_each_other_when_a_busy_host_slows_broker_and_baseline_alike() {
        let Outcome { mut scenario, mut figures, baseline, .. } = run_with_a_kill();
        scenario.faults.clear();
        let mut baseline = baseline.unwrap();
        let [bare, broker] = [12_000_000, 24_000_000];
        baseline.same_load.latency = Quantiles { p50: bare, p99: bare, p999: bare, max: bare };
        figures.service = Spread { p50: broker, p99: broker, p999: broker, ..Spread::default() };
        figures.response = Some(figures.service.clone());
        figures.end_to_end = Some(figures.service.clone());

        let rows = ratios(&scenario, &figures, &baseline);
        assert_eq!(Vec::from_iter(rows.iter().map(|row| row.ratio)), [2.0; 3]);
    }
}
