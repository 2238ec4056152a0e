//! Renders the report as a single self-contained HTML file without scripts.

pub mod axis;
mod chart;
mod stages;

use std::cmp::Reverse;
use std::fmt::Write;
use std::time::{Duration, UNIX_EPOCH};

use axis::{Axis, nines};
use chart::Band;
pub use chart::{Chart, Line};
use corelog_rig::drivers::About;
use corelog_rig::latency::{Quantiles, show};
use corelog_rig::report::{Table, thousands, with_two_digits};
use corelog_rig::schedule::Plan;

use super::gate::Status;
use super::outcome::{Interval, Outcome};
use super::text;

const STYLE: &str = include_str!("style.css");

/// Wraps the body in a complete page.
pub fn document(title: &str, body: &str) -> String {
    format!(
        "<!doctype html>\n<html lang=\"en\">\n<head><meta charset=\"utf-8\"><meta \
         name=\"viewport\" content=\"width=device-width, \
         initial-scale=1\"><title>{}</title>\n<style>\n{STYLE}</style></head>\n\
         <body><main>\n{body}\n</main></body>\n</html>\n",
        escape(title)
    )
}

/// A table. In a narrow window each row becomes a list with one value per line.
pub fn table(table: &Table) -> String {
    let (headings, rows) = (&table.rows[0], &table.rows[1..]);
    let mut html = String::from("<div class=\"table\"><table class=\"stack\"><thead><tr>");
    for heading in headings {
        let _ = write!(html, "<th>{}</th>", escape(heading));
    }
    html += "</tr></thead>\n";
    for row in rows {
        html += "<tr>";
        for (heading, cell) in headings.iter().zip(row) {
            let _ = write!(html, "<td data-label=\"{}\">{}</td>", escape(heading), escape(cell));
        }
        html += "</tr>\n";
    }
    html + "</table></div>\n"
}

pub fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

/// A highlighted sentence about the conditions of a measurement, which is colored if it is a warning.
pub fn banner(text: &str, is_warning: bool) -> String {
    let class = if is_warning { "banner warning" } else { "banner" };
    format!("<p class=\"{class}\">{}</p>\n", escape(text))
}

/// The box at the top of every report: the status that the exit code has too, and below it one reason per line.
pub fn verdict(status: Status, reasons: &str) -> String {
    let word = status.word();
    let class = word.to_lowercase();
    let mut html = format!("<div class=\"verdict {class}\"><b>{word}</b>\n");
    for reason in reasons.lines() {
        // A reason that has the overall status need not repeat it.
        let reason = reason.strip_prefix(&format!("{word}: ")).unwrap_or(reason);
        let _ = writeln!(html, "<p>{}</p>", escape(reason));
    }
    html + "</div>\n"
}

/// The report of a run.
pub fn render(outcome: &Outcome) -> String {
    // List the reasons for the verdict first.
    let verification = (Status::passed_if(outcome.is_clean()), text::verification(outcome));
    let checks = outcome.checks.iter().map(|check| (check.status, check.sentence.clone()));
    let mut reasons: Vec<_> = checks.chain([verification]).collect();
    reasons.sort_by_key(|(status, _)| Reverse(*status));

    let mut reasons: Vec<_> = reasons.into_iter().map(|(_, sentence)| sentence).collect();
    match outcome.status() {
        Status::Passed if outcome.checks.is_empty() => {
            reasons.push("No objective was set, so latency and throughput were not judged.".into());
        }
        Status::Unknown => reasons.push("Repeat the run, if possible on a quieter machine.".into()),
        Status::Passed | Status::Failed => {}
    }
    let html = verdict(outcome.status(), &reasons.join("\n")) + &body(outcome);
    document(&outcome.scenario.title, &html)
}

/// The report without its verdict, header and style.
pub fn body(outcome: &Outcome) -> String {
    let mut body = head(outcome);
    body += &format!("<h2>Times</h2>{}", table(&text::times(outcome)));
    body = paragraphs(body, &[text::rates(outcome)]);
    body = paragraphs(body, &text::pauses(outcome));
    body = paragraphs(body, &text::readers(outcome));
    body += "<h2>Curves</h2>\n<div class=\"charts\">\n";
    body += &percentiles(outcome).render();
    body += &over_time(outcome).render_with(&faults(outcome));
    body += &rates(outcome).render_with(&faults(outcome));
    // Draw this chart only if the rate varies, because at a steady rate it would show a single point.
    if matches!(
        outcome.scenario.schedule,
        Plan::Step { .. } | Plan::Spike { .. } | Plan::Trace { .. }
    ) {
        body += &offered(outcome.complete_intervals()).render();
    }
    if !outcome.stages.is_empty() {
        body += &stages::render(&outcome.stages);
    }
    body += "</div>\n";
    body = paragraphs(body, &text::longest_stages(outcome));
    body += &baseline(outcome);
    body += &cores(outcome);
    if !outcome.resources.is_empty() {
        body += &format!("<h2>Resources</h2>{}", table(&text::resources(outcome)));
    }
    body + &facts(outcome)
}

fn head(outcome: &Outcome) -> String {
    let kind = if outcome.is_open_loop { "open loop" } else { "closed loop" };
    let Outcome { scenario, about: About { name, version, ack }, brokers, .. } = outcome;
    let (title, purpose) = (escape(&scenario.title), escape(&scenario.about));
    let mut html = format!("<h1>{title} <span class=\"soft\">({kind})</span></h1>\n");
    html += &format!("{}<p>{purpose}</p>\n", headline(outcome));
    let broker = format!("{name} {version}, {brokers}. An acknowledgment means {ack}.");
    html += &format!("<p class=\"soft\">{}</p>\n", escape(&broker));
    html += &banner(&outcome.first_line, outcome.is_noisy);
    let closed = (!outcome.is_open_loop).then(|| text::CLOSED.to_owned());
    for warning in closed.into_iter().chain(text::warnings(outcome)) {
        html += &banner(&warning, true);
    }
    paragraphs(html, &outcome.notes)
}

/// The numbers that a reader looks for first.
fn headline(outcome: &Outcome) -> String {
    let figures = &outcome.figures;
    let (kind, times) = match &figures.response {
        Some(response) => ("response", response),
        None => ("service", &figures.service),
    };
    let time = |nanos: u64| if figures.acknowledged > 0 { show(nanos) } else { "–".to_owned() };
    let tiles = [
        (with_two_digits(figures.per_second), "acknowledged per second".to_owned()),
        (time(times.p50), format!("{kind} time, median")),
        (time(times.p99), format!("{kind} time, p99")),
    ];
    let pause = outcome.scenario.faults.iter().filter_map(|fault| outcome.pause(fault)).max();
    let tiles = tiles
        .into_iter()
        .chain(pause.map(|nanos| (show(nanos), "longest pause at a fault".to_owned())));
    let tiles: String =
        tiles.map(|(value, name)| format!("<div><b>{value}</b>{name}</div>")).collect();
    format!("<div class=\"headline\">{tiles}</div>\n")
}

fn faults(outcome: &Outcome) -> Vec<Band> {
    // A point is drawn at the start of its interval, so the band begins there too.
    let interval = |at: f64| {
        outcome.intervals.iter().map(|it| it.at_seconds).rfind(|start| *start <= at).unwrap_or(at)
    };
    let bands = outcome.scenario.faults.iter().map(|fault| Band {
        name: fault.what.label(),
        from: interval(fault.at_seconds),
        to: fault.at_seconds + fault.for_seconds,
    });
    bands.collect()
}

/// An axis that covers the times of all lines.
fn time_axis(lines: &[Line]) -> Axis {
    let times = lines.iter().flat_map(|line| &line.points).map(|point| point.1);
    let low = times.clone().filter(|time| *time > 0.0).reduce(f64::min);
    Axis::log("time", low.unwrap_or(1e3), times.fold(1.0, f64::max), power)
}

/// Label of a power of ten, in nanoseconds.
fn power(nanos: f64) -> String {
    let (value, unit) = match nanos {
        ..1e3 => (nanos, "ns"),
        ..1e6 => (nanos / 1e3, "µs"),
        ..1e9 => (nanos / 1e6, "ms"),
        _ => (nanos / 1e9, "s"),
    };
    format!("{value:.0} {unit}")
}

fn line(name: impl Into<String>, color: usize, points: Vec<(f64, f64)>) -> Line {
    Line { name: name.into(), color, is_dashed: false, points }
}

fn dashed(name: impl Into<String>, color: usize, points: Vec<(f64, f64)>) -> Line {
    Line { is_dashed: true, ..line(name, color, points) }
}

fn percentiles(outcome: &Outcome) -> Chart {
    let figures = &outcome.figures;
    let baseline = outcome.baseline.as_ref().map(|baseline| &baseline.same_load.curve);
    let count = figures.response.as_ref().map_or(figures.service.count, |spread| spread.count);
    let most = nines_max(count);
    let points = |curve: &[(f64, u64)]| percentile_points(curve, most);
    let lines = [
        figures.response.as_ref().map(|it| line("response", 0, points(&it.curve))),
        Some(line("service", 2, points(&figures.service.curve))),
        figures.end_to_end.as_ref().map(|it| line("producer to reader", 3, points(&it.curve))),
        baseline.map(|curve| dashed("baseline", 7, points(curve))),
    ];
    let lines: Vec<Line> = lines.into_iter().flatten().collect();
    Chart {
        title: "Percentiles".into(),
        note: "Time within which 90 %, 99 %, 99.9 % of the records were answered.".into(),
        x: Axis::quantiles(most),
        y: time_axis(&lines),
        lines,
    }
}

/// Plots the percentiles of several brokers in one chart. `count` is the number of records in the longest curve.
pub fn percentiles_of_sides<'a>(
    time_name: &str,
    count: u64,
    curves: impl Iterator<Item = (&'a str, &'a [(f64, u64)])>,
) -> Chart {
    let most = nines_max(count);
    let lines: Vec<Line> = curves
        .enumerate()
        .map(|(color, (name, curve))| line(name, color, percentile_points(curve, most)))
        .collect();
    Chart {
        title: format!("Percentiles of the {time_name}"),
        note: "In the last round of each side.".into(),
        x: Axis::quantiles(most),
        y: time_axis(&lines),
        lines,
    }
}

/// Number of nines in the highest percentile that `count` records can resolve.
fn nines_max(count: u64) -> u32 {
    (count.max(10) as f64).log10().ceil() as u32
}

fn percentile_points(curve: &[(f64, u64)], nines_max: u32) -> Vec<(f64, f64)> {
    // The slowest record is at the right end.
    let across = |at: f64| if at < 1.0 { nines(at) } else { f64::from(nines_max) };
    curve.iter().map(|(at, nanos)| (across(*at), *nanos as f64)).collect()
}

fn over_time(outcome: &Outcome) -> Chart {
    let (title, times): (_, fn(&Interval) -> Option<Quantiles>) = match outcome.is_open_loop {
        true => ("Response time over time", |it| it.response),
        false => ("Service time over time (not latency)", |it| it.service),
    };
    let of = |pick: fn(Quantiles) -> u64| {
        let point = |it: &Interval| Some((it.at_seconds, pick(times(it)?) as f64));
        outcome.complete_intervals().iter().filter_map(point).collect()
    };
    let lines = vec![
        line("max", 1, of(|times| times.max)),
        line("p99", 4, of(|times| times.p99)),
        line("p50", 0, of(|times| times.p50)),
    ];
    Chart {
        title: title.into(),
        note: "By the time at which a record was meant to be sent.".into(),
        x: seconds_axis(outcome),
        y: time_axis(&lines),
        lines,
    }
}

fn seconds_axis(outcome: &Outcome) -> Axis {
    let last = outcome.complete_intervals().last().map_or(1.0, |it| it.at_seconds.max(0.5));
    Axis::linear("seconds", last, |value| format!("{value}"))
}

fn rates(outcome: &Outcome) -> Chart {
    let of = |pick: fn(&Interval) -> f64| {
        outcome.complete_intervals().iter().map(|it| (it.at_seconds, pick(it))).collect::<Vec<_>>()
    };
    let (due, done) = (of(|it| it.due_per_second), of(|it| it.acknowledged_per_second));
    let high = due.iter().chain(&done).map(|point| point.1).fold(1.0, f64::max);
    let mut lines = vec![line("acknowledged per second", 0, done)];
    if outcome.is_open_loop {
        lines.insert(0, dashed("due per second", 7, due));
    }
    Chart {
        title: "Throughput over time".into(),
        note: "Records that the schedule wanted sent, and acknowledged ones.".into(),
        x: seconds_axis(outcome),
        y: Axis::linear("per second", high, short_number),
        lines,
    }
}

/// Builds the chart of results against offered load. All intervals with the same rate become one point.
fn offered(intervals: &[Interval]) -> Chart {
    let mut by_rate: std::collections::BTreeMap<u64, Vec<f64>> = std::collections::BTreeMap::new();
    for interval in intervals.iter().filter(|interval| interval.due_per_second > 0.0) {
        // Round the rate to two digits, because it varies slightly with random arrivals.
        let digits = 10_f64.powf(interval.due_per_second.log10().floor() - 1.0);
        let rate = ((interval.due_per_second / digits).round() * digits) as u64;
        by_rate.entry(rate).or_default().push(interval.acknowledged_per_second);
    }
    let points = by_rate
        .into_iter()
        .map(|(rate, done)| (rate as f64, done.iter().sum::<f64>() / done.len() as f64));
    throughput(points.collect())
}

/// Throughput against offered load, both per second.
pub fn throughput(points: Vec<(f64, f64)>) -> Chart {
    let high = points.iter().map(|point| point.0).fold(1.0, f64::max);
    let highest = points.iter().map(|point| point.1).fold(high, f64::max);
    Chart {
        title: "Throughput against offered load".into(),
        note: "The broker keeps up where the line is on the diagonal.".into(),
        x: Axis::linear("offered per second", high, short_number),
        y: Axis::linear("acknowledged per second", highest, short_number),
        lines: vec![
            dashed("offered", 7, vec![(0.0, 0.0), (high, high)]),
            line("acknowledged", 0, points),
        ],
    }
}

/// Response times against offered load.
pub fn latency_by_load(p50: Vec<(f64, f64)>, p99: Vec<(f64, f64)>) -> Chart {
    let high = p99.iter().map(|point| point.0).fold(1.0, f64::max);
    let lines = vec![line("p99", 4, p99), line("p50", 0, p50)];
    Chart {
        title: "Response time against offered load".into(),
        note: "From the intended time.".into(),
        x: Axis::linear("offered per second", high, short_number),
        y: time_axis(&lines),
        lines,
    }
}

fn short_number(value: f64) -> String {
    match value {
        1e6.. => format!("{}M", (value / 1e5).round() / 10.0),
        1e3.. => format!("{}k", (value / 1e2).round() / 10.0),
        _ => format!("{}", (value * 100.0).round() / 100.0),
    }
}

fn baseline(outcome: &Outcome) -> String {
    let Some(baseline) = &outcome.baseline else { return String::new() };
    let mut html = String::from("<h2>Compared with the baseline</h2>");
    html += &table(&text::ratios(outcome));
    let purpose = "Ratios can be compared between quiet machines, but absolute figures cannot. \
        On their own, the disk and the network of this machine were this fast:";
    html = paragraphs(html, &[format!("{} {purpose}", text::baseline(outcome))]);
    html += "<dl>";
    let gigabytes = |rate: f64| format!("{:.2} GB/s", rate / 1e9);
    let pair = |times: Quantiles| format!("{} p50, {} p99", show(times.p50), show(times.p99));
    for (name, value) in [
        ("4 KiB written and fsynced", pair(baseline.commit)),
        ("sequential writes", gigabytes(baseline.sequential_write)),
        ("1 B over the loopback and back", pair(baseline.round_trip)),
    ] {
        let _ = write!(html, "<dt>{name}</dt><dd>{value}</dd>");
    }
    html + "</dl>\n"
}

fn cores(outcome: &Outcome) -> String {
    if outcome.shards.is_empty() {
        return String::new();
    }
    let mut cores = Table::new("| records/s | MB/s | records per write group");
    for shard in &outcome.shards {
        cores.row([
            shard.name.clone(),
            thousands(shard.records_per_second),
            with_two_digits(shard.megabytes_per_second),
            format!("{:.1}", shard.records_per_commit),
        ]);
    }
    format!("<h2>The broker's cores</h2>{}", table(&cores))
}

/// Adds a paragraph for each sentence.
pub fn paragraphs(html: String, sentences: &[String]) -> String {
    sentences.iter().fold(html, |html, sentence| html + &format!("<p>{}</p>\n", escape(sentence)))
}

fn facts(outcome: &Outcome) -> String {
    let (host, machine) = (&outcome.host, &outcome.conditions);
    let mut html = String::from("<h2>Machine and settings</h2><dl>");
    let others = machine.others_percent.map(|percent| format!("{percent:.0} % of the processors"));
    let others = others.unwrap_or_else(|| "unknown".into());
    let yes = |is: bool| if is { "yes" } else { "no" };
    let kind = if host.hypervisor { ", virtual" } else { "" };
    let (p99, max) = (show(machine.jitter_p99_ns), show(machine.jitter_max_ns));
    for (name, value) in [
        ("processor", format!("{} x {}{kind}", host.cores, host.processor)),
        ("memory", format!("{} GiB", host.memory_gib)),
        ("kernel", host.kernel.clone()),
        ("governor", host.governor.clone()),
        ("mitigations", format!("{}, listed in result.json", host.mitigations.len())),
        ("disk", format!("{}, {}", host.disk, host.disk_blocks)),
        ("file system", host.file_system.clone()),
        ("steal during the run", format!("{:.1} %", machine.steal_percent)),
        ("other programs during the run", others),
        ("delay of wake-ups", format!("{p99} p99, {max} max")),
        ("processors busy, load", format!("{:.0} %, {:.2}", machine.busy_percent, machine.load)),
        ("client spins", yes(outcome.client_spins).into()),
        ("commit", host.commit.clone()),
        ("build", host.flags.clone()),
        ("settings' fingerprint", outcome.fingerprint.clone()),
        (
            "began",
            humantime::format_rfc3339(UNIX_EPOCH + Duration::from_secs(outcome.began_unix_seconds))
                .to_string(),
        ),
    ] {
        let _ = write!(html, "<dt>{name}</dt><dd>{}</dd>", escape(&value));
    }
    let scenario = toml::to_string(&outcome.scenario).unwrap_or_default();
    let _ = write!(html, "</dl>\n<h2>Scenario</h2><pre>{}</pre>\n", escape(&scenario));
    html
}
