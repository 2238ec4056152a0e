//! Formats a result for the terminal. The output first says whether the machine was quiet, and ends by saying whether
//! every record was verified.

use corelog_rig::latency::show;
use corelog_rig::report::{Table, megabytes, thousands, with_two_digits};
use corelog_rig::results::STAGES;
use corelog_rig::run::CatchUp;
use corelog_rig::scenario::Fault;

use super::outcome::{Outcome, Ratio, Spread, Stages};

/// The label for read amplification in all reports.
pub const DISK_READ: &str = "bytes read from the disk per byte delivered";

/// The note that every closed-loop report includes.
pub const CLOSED: &str = "Closed loop: each answer triggers the next record, so a slow broker \
    gets less load. A pause is one slow answer, however many users would have waited for it. \
    Service time is not latency, and no latency is reported.";

/// The note that a report includes if the scenario has a backlog and the brokers' processes are unknown.
pub const PERHAPS_CACHED: &str =
    "Reads from the disk are unknown, so the backlog may have come from memory.";

pub const OUTSIDE: &str = "Outside is the client, the network, and the wait until a busy or frozen broker reads its socket.";

pub fn render(outcome: &Outcome) -> String {
    let kind = if outcome.is_open_loop { "open loop" } else { "CLOSED LOOP" };
    let mut text = format!("{}\n\n{} ({kind})\n", outcome.first_line, outcome.scenario.title);
    text += &format!("{} {}, {}\n", outcome.about.name, outcome.about.version, outcome.brokers);
    text += &format!("an acknowledgment means {}\n", outcome.about.ack);
    text += &format!("{}\n\n{}\n{}\n", outcome.host.describe(), times(outcome), rates(outcome));
    pauses(outcome)
        .iter()
        .chain(&warnings(outcome))
        .chain(&outcome.notes)
        .for_each(|sentence| text += &format!("{sentence}\n"));
    if !outcome.is_open_loop {
        text += &format!("\n{CLOSED}\n");
    }
    if !outcome.ratios.is_empty() {
        text += &format!("\n{}{}\n", ratios(outcome), baseline(outcome));
    }
    if !outcome.resources.is_empty() {
        text += &format!("\n{}", resources(outcome));
    }
    let slowest = outcome.stages.iter().max_by_key(|core| core.service_mean_ns as u64);
    if let Some(sentence) = slowest.and_then(longest_stage) {
        let choice = if outcome.stages.len() > 1 { "The slowest is " } else { "" };
        text += &format!("\n{}{OUTSIDE}\n{choice}{sentence}\n", stages(&outcome.stages));
    }
    readers(outcome).iter().for_each(|sentence| text += &format!("\n{sentence}"));
    text += &format!("\n{}\n", verification(outcome));
    outcome.checks.iter().fold(text, |text, check| text + &check.sentence + "\n")
}

/// All latency distributions of the run.
pub fn times(outcome: &Outcome) -> Table {
    let figures = &outcome.figures;
    let rows = [
        ("response, from the intended time", figures.response.as_ref()),
        ("service, from the send", (figures.service.count > 0).then_some(&figures.service)),
        ("producer to reader, from the intended time", figures.end_to_end.as_ref()),
        ("part of the response: the sender was late", figures.lag.as_ref()),
    ];
    let mut table = Table::new("time | count | p50 | p90 | p99 | p99.9 | max");
    for (name, spread) in rows {
        let Some(&Spread { count, p50, p90, p99, p999, max, .. }) = spread else { continue };
        let [p50, p90, p99, p999, max] = [p50, p90, p99, p999, max].map(show);
        table.row([name.into(), thousands(count as f64), p50, p90, p99, p999, max]);
    }
    table
}

/// The run's results alongside the baseline's.
pub fn ratios(outcome: &Outcome) -> Table {
    let mut table = Table::new("compared with the baseline | result | baseline | ratio");
    for Ratio { what, value, baseline, ratio, .. } in outcome.ratios.iter().cloned() {
        let shown = if ratio < 0.1 { with_two_digits(ratio) } else { format!("{ratio:.2}") };
        table.row([what, value, baseline, shown]);
    }
    table
}

/// Says what the baseline in the table of [`ratios`] is.
pub fn baseline(outcome: &Outcome) -> String {
    let Some(baseline) = &outcome.baseline else { return String::new() };
    let load = &baseline.same_load.load;
    let mut text = format!("The baseline is a bare server, measured just before the run: {load}.");
    if let Some(again) = &baseline.after_run {
        let (p50, p99) = (show(again.latency.p50), show(again.latency.p99));
        let rate = thousands(again.per_second);
        text +=
            &format!(" After the run, it had {rate} records/s, a p50 of {p50} and a p99 of {p99}.");
    }
    if outcome.scenario.limits_disks() {
        text += " Its disk had no limit.";
    }
    if baseline.is_remote {
        text += " It ran on the bench's machine, not on the brokers'.";
    }
    if baseline.same_load.is_overloaded {
        text += " It could not sustain that rate with such small batches.";
    }
    text
}

/// The peak values across all brokers in each period of a long run.
pub fn resources(outcome: &Outcome) -> Table {
    let mut table = Table::new("most of any broker, until | memory | open files | disk");
    for most in &outcome.resources {
        let (until, open_files) =
            (format!("{:.0} s", most.until_seconds), thousands(most.open_files as f64));
        table.row([until, megabytes(most.resident_bytes), open_files, megabytes(most.disk_bytes)]);
    }
    table
}

/// Describes the run's throughput, cost and failures.
pub fn rates(outcome: &Outcome) -> String {
    let figures = &outcome.figures;
    let mut text = format!(
        "{} acknowledged per second, {} MB/s",
        with_two_digits(figures.per_second),
        with_two_digits(figures.megabytes_per_second)
    );
    if let Some(cpu) = figures.cpu_seconds_per_million {
        text += &format!(", {cpu:.2} s of the broker's CPU time per million records");
    }
    text += ".";
    if figures.failed > 0 {
        let why = figures.first_failure.as_deref().unwrap_or_default();
        text += &format!(" {} failed, the first: {why}.", thousands(figures.failed as f64));
    }
    text
}

/// The pause that each fault has caused.
pub fn pauses(outcome: &Outcome) -> Vec<String> {
    let sentence = |fault: &Fault| {
        let (what, at, pause) = (fault.what.label(), fault.at_seconds, show(outcome.pause(fault)?));
        Some(format!("Fault at {at} s ({what}): records waited up to {pause} for their answer."))
    };
    outcome.scenario.faults.iter().filter_map(sentence).collect()
}

/// Reasons not to take the results at face value.
pub fn warnings(outcome: &Outcome) -> Vec<String> {
    [outcome.conditions.bench_limit(), unsent(outcome), unmeasured(outcome)]
        .into_iter()
        .flatten()
        .collect()
}

fn unsent(outcome: &Outcome) -> Option<String> {
    let (unsent, due) = (outcome.figures.unsent as f64, outcome.figures.due as f64);
    let slowest = if outcome.conditions.bench_limit().is_some() { "bench" } else { "broker" };
    (unsent > 0.0).then(|| {
        format!(
            "The {slowest} did not keep up: {} of {} records that were due were never sent. Their waiting time counts.",
            thousands(unsent),
            thousands(due)
        )
    })
}

/// Returns a warning if the results contain no acknowledged record.
pub fn unmeasured(outcome: &Outcome) -> Option<String> {
    let warning = "No record after the warm-up was acknowledged, so this run has measured no \
        latency of the broker's writes.";
    (outcome.figures.acknowledged == 0).then(|| warning.to_owned())
}

/// The stages of all cores combined. Percentiles cannot be summed, so the table shows the maximum of each percentile
/// across the cores.
fn stages(cores: &[Stages]) -> Table {
    let mut table = Table::new(match cores {
        [_] => "stage | mean | p50 | p99 | share",
        _ => "stage, of all shards | mean | highest p50 | highest p99 | share",
    });
    let records: f64 = cores.iter().map(|core| core.records as f64).sum();
    let service_ns: f64 = cores.iter().map(|core| core.service_mean_ns * core.records as f64).sum();

    for name in STAGES {
        let (mut total_ns, mut p50, mut p99) = (0.0, 0, 0);
        for core in cores {
            let Some(stage) = core.stages.iter().find(|stage| stage.name == name) else { continue };
            total_ns += stage.mean_ns * core.records as f64;
            p50 = stage.p50.max(p50);
            p99 = stage.p99.max(p99);
        }

        if total_ns > 0.0 {
            let share = format!("{:.0} %", total_ns * 100.0 / service_ns.max(1.0));
            table.row([
                name.into(),
                show((total_ns / records) as u64),
                show(p50),
                show(p99),
                share,
            ]);
        }
    }
    table
}

/// The broker's longest stage on each core.
pub fn longest_stages(outcome: &Outcome) -> Vec<String> {
    outcome.stages.iter().filter_map(longest_stage).collect()
}

fn longest_stage(of: &Stages) -> Option<String> {
    let stage = of.longest()?;
    Some(format!(
        "{}: mean service time {}, the broker's longest stage is {}, {} ({:.0} %).",
        of.core,
        show(of.service_mean_ns as u64),
        stage.name,
        show(stage.mean_ns as u64),
        stage.mean_ns * 100.0 / of.service_mean_ns.max(1.0)
    ))
}

/// The results of the additional readers, and the cost of reading.
pub fn readers(outcome: &Outcome) -> Vec<String> {
    let speed = |reader: &CatchUp| {
        format!(
            "{} records in {:.2} s, {:.0} MB/s",
            thousands(reader.records as f64),
            reader.seconds,
            reader.bytes as f64 / reader.seconds.max(1e-9) / 1e6
        )
    };

    let mut sentences = Vec::new();
    for (number, reader) in (1_u32..).zip(&outcome.catch_up) {
        sentences.push(format!("Reader {number} from the beginning: {}.", speed(reader)));
    }
    if !outcome.fan_out.is_empty() {
        let records: u64 = outcome.fan_out.iter().map(|reader| reader.records).sum();
        sentences.push(format!("Fan-out: {} further deliveries.", thousands(records as f64)));
    }
    if let Some(reader) = &outcome.backlog {
        sentences.push(format!("Backlog: {}.", speed(reader)));
    }

    match outcome.figures.disk_read_per_byte {
        Some(ratio) => sentences.push(format!("{ratio:.2} {DISK_READ}.")),
        None if outcome.backlog.is_some() => sentences.push(PERHAPS_CACHED.to_owned()),
        None => {}
    }
    sentences
}

pub fn verification(outcome: &Outcome) -> String {
    let checked = &outcome.verdict;
    let count = |count: u64| thousands(count as f64);
    if checked.is_clean {
        let order = if outcome.scenario.readers.shared.is_some() {
            "each at least once"
        } else {
            "each once, in order"
        };
        return format!(
            "Verified: all {} acknowledged of {} sent were read back, byte for byte, {order} and at the offset of its \
             acknowledgment ({} refused, {} without an answer).",
            count(checked.acknowledged),
            count(checked.sent),
            count(checked.refused),
            count(checked.open)
        );
    }
    let first: String = checked.anomalies.iter().map(|anomaly| format!("\n  {anomaly}")).collect();
    format!("FAILED: {} anomalies. The first:{first}", count(checked.anomalies_found))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::outcome::Stage;

    #[test]
    fn stage_of_two_cores_is_one_row_that_weighs_them_by_their_records() {
        let core = |records, mean_ns: f64, p50, p99| Stages {
            records,
            service_mean_ns: 2.0 * mean_ns,
            stages: vec![Stage { name: "flush".into(), mean_ns, p50, p99 }],
            ..Stages::default()
        };
        let table = stages(&[core(3, 100e3, 90_000, 900_000), core(1, 500e3, 400_000, 700_000)]);

        let text = table.to_string().split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(text.ends_with("-- flush 200 µs 400 µs 900 µs 50 %"), "{text}");
    }
}
