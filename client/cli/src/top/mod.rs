//! `corelog top`: a live view of the shards of all brokers. `readings` polls the brokers, `view` turns their figures
//! into lines, and `terminal` displays the lines.

mod columns;
mod detail;
mod readings;
mod terminal;
mod view;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clap::Args;
use columns::Column;
use corelog_admin::units::span;
use crossterm::event::{self, Event, KeyCode, KeyModifiers};
use readings::Readings;
use serde_json::json;
use signal_hook::consts::{SIGINT, SIGTERM};
use terminal::Terminal;
use view::View;

use crate::context::Context;
use crate::failure::{Exit, Failure, Result};
use crate::output::Output;

/// Interval between checks for new readings.
const TICK: Duration = Duration::from_millis(100);
/// Brokers sample their cores every 100 ms, and an interval must contain a sample.
const INTERVAL_MIN: Duration = Duration::from_millis(200);

/// Watch the load and the latencies of all shards, live.
///
/// Keys: left and right sort, up and down select, Enter shows one shard, p pauses, q quits.
#[derive(Args, Debug)]
pub struct Top {
    /// Time between two readings, at least 200ms.
    #[arg(long, value_name = "TIME", value_parser = span, default_value = "1s")]
    interval: Duration,
    /// Column to sort by, in descending order.
    #[arg(long, value_enum, value_name = "COLUMN", default_value_t = Column::Shard)]
    sort: Column,
    /// Print one interval and exit. This is the default with --json, or without a terminal.
    #[arg(long)]
    once: bool,
}

pub fn run(context: &Context, output: &mut Output, command: &Top) -> Result<()> {
    let readings = Readings::start(context, command.interval.max(INTERVAL_MIN))?;
    if command.once || output.json || !output.is_terminal() {
        return print_once(output, &readings, command.sort);
    }
    Ok(interact(&readings, View::new(command.sort))?)
}

fn interact(readings: &Readings, mut view: View) -> io::Result<()> {
    let is_stopped = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM] {
        signal_hook::flag::register(signal, Arc::clone(&is_stopped))?;
    }
    let mut terminal = Terminal::enter()?;
    while !is_stopped.load(Ordering::Relaxed) {
        view.update(&readings.latest());
        terminal.draw(|width, height| view.lines(width, height))?;
        if !event::poll(TICK)? {
            continue;
        }
        match event::read()? {
            Event::Key(key) => match (key.code, key.modifiers) {
                (KeyCode::Char('q'), _) | (KeyCode::Char('c'), KeyModifiers::CONTROL) => break,
                (KeyCode::Char('l'), KeyModifiers::CONTROL) => terminal.invalidate(),
                (code, _) => view.on_key(code),
            },
            Event::Resize(..) => terminal.invalidate(),
            _ => {}
        }
    }
    Ok(())
}

fn print_once(output: &mut Output, readings: &Readings, sorted: Column) -> Result<()> {
    while readings.latest().is_pending() {
        std::thread::sleep(TICK);
    }
    let snapshot = readings.latest().clone();
    snapshot.failures().for_each(|failure| output.warn(failure));
    let shards = sorted.sort(&snapshot);
    if shards.is_empty() {
        return Err(Failure::new(Exit::Unreachable, "no broker has sent its counters"));
    }
    if output.json {
        let uneven_load = Some(&snapshot.uneven_load).filter(|text| !text.is_empty());
        output.json(&json!({ "shards": shards, "uneven_load": uneven_load }))?;
    } else {
        let all = Column::fitting(usize::MAX, sorted);
        output.line(&view::totals(&snapshot))?;
        output.line(&columns::headings(&all, sorted))?;
        shards.iter().try_for_each(|shard| output.line(&columns::row(&all, shard)))?;
    }
    let missing = snapshot.failures().next();
    missing.map_or(Ok(()), |_| Err(Failure::new(Exit::Unreachable, "the result is incomplete")))
}
