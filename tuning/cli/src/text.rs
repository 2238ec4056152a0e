//! Human-readable text: units, wrapped paragraphs, tables and progress.

use std::io::Write;

use comfy_table::{Table, presets};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

/// Prints to stdout, and ignores a closed pipe.
pub fn say(text: &str) {
    _ = writeln!(std::io::stdout(), "{text}");
}

/// Prints a paragraph at the width of the terminal.
pub fn say_wrapped(text: &str) {
    say(&wrap(text, width(), "", ""));
}

/// Prints to stderr, and ignores a closed pipe.
pub fn warn(text: &str) {
    _ = writeln!(std::io::stderr(), "{text}");
}

/// Output width in columns, from 40 to 160. Taken from `COLUMNS`, then from the terminal, and otherwise 100.
pub fn width() -> usize {
    let given = std::env::var("COLUMNS").ok().and_then(|text| text.parse().ok());
    let terminal = || console::Term::stdout().size_checked().map(|(_, columns)| columns.into());
    given.or_else(terminal).unwrap_or(100).clamp(40, 160)
}

/// Wraps `text`, prefixing the first line with `first` and all other lines with `rest`.
pub fn wrap(text: &str, width: usize, first: &str, rest: &str) -> String {
    let options = textwrap::Options::new(width).initial_indent(first).subsequent_indent(rest);
    textwrap::fill(text, options.word_splitter(textwrap::WordSplitter::NoHyphenation))
}

pub fn table(header: &[impl ToString], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    Table::new()
        .load_style(presets::NOTHING)
        .set_header(header.iter().map(ToString::to_string))
        .add_rows(rows)
        .trim_fmt()
}

pub fn bytes(bytes: u64) -> String {
    bytesize::ByteSize(bytes).display().iec().to_string().replace(".0 ", " ")
}

pub fn bandwidth(bytes_per_second: u64) -> String {
    format!("{}/s", bytesize::ByteSize(bytes_per_second).display().si())
}

pub fn time(nanos: u64) -> String {
    match nanos {
        ..1_000 => format!("{nanos} ns"),
        1_000..10_000 => format!("{:.1} µs", nanos as f64 / 1e3),
        10_000..1_000_000 => format!("{:.0} µs", nanos as f64 / 1e3),
        _ => format!("{:.2} ms", nanos as f64 / 1e6),
    }
}

/// Formats `12,345`.
pub fn count(value: f64) -> String {
    indicatif::HumanCount(value as u64).to_string()
}

/// Formats `1 core` or `2 cores`.
pub fn plural(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Formats cores as `0-3,8`, or `none`. The input may be in any order.
pub fn cores(cores: &[usize]) -> String {
    match cores {
        [] => "none".into(),
        _ => corelog_tuning::core_list(&crate::host::distinct(cores.iter().copied())),
    }
}

/// A progress bar on stderr, hidden if there is no terminal. It has no background thread that could disturb a
/// measurement.
pub fn progress(steps: u64) -> ProgressBar {
    let style = ProgressStyle::with_template("{bar:24} {pos}/{len} {elapsed} {msg}");
    let style = style.expect("the template is valid");
    ProgressBar::new(steps).with_style(style).with_finish(ProgressFinish::AndClear)
}

/// Returns a parser for an option that is a number from `low` to `high`.
pub fn number_within(low: f64, high: f64) -> impl Fn(&str) -> Result<f64, String> + Clone {
    move |text| {
        let number = text.parse().ok().filter(|number| (low..=high).contains(number));
        number.ok_or_else(|| format!("choose a number from {low} to {high}"))
    }
}
