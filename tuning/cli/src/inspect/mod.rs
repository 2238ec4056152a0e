//! `inspect`: grades the facts of a host. It changes nothing, and takes costs from the capacity file instead of
//! measuring.

mod fact;
mod network;
mod processor;
mod storage;
mod system;

use std::process::ExitCode;

use console::{Color, style};
pub use fact::{Fact, Grade};
pub use processor::{IDLE_EXIT_US_MAX, WORKER_MASK};
pub use storage::flush_doubt;
pub use system::{HUGE_PAGES, OPEN_FILES_MIN};

use crate::capacity::{Capacity, CapacityFile};
use crate::error::Result;
use crate::host::{Host, Source};
use crate::text::{self, say, say_wrapped};

/// Number of lines available for explaining problems. The surrounding summary fills the rest of a 30-line screen.
const FINDING_LINES_MAX: usize = 21;

#[derive(clap::Args)]
pub struct Arguments {
    #[command(flatten)]
    source: Source,
    #[command(flatten)]
    capacity: CapacityFile,
    /// Explain every fact, including the good ones
    #[arg(long)]
    all: bool,
    /// Print every fact as JSON
    #[arg(long)]
    json: bool,
}

pub fn run(arguments: &Arguments) -> Result<ExitCode> {
    let host = arguments.source.read()?;
    let capacity = arguments.capacity.read(&host)?;
    let facts = facts(&host, capacity.as_ref());
    if arguments.json {
        say(&format!("{:#}", serde_json::json!({ "host": host.title(), "facts": facts })));
    } else {
        say_wrapped(&format!("{}. {}\n", host.title(), summary(&facts)));
        match arguments.all {
            true => facts.iter().for_each(|fact| say(&explain(fact))),
            false => print_findings(&facts),
        }
        if capacity.is_none() {
            say_wrapped(
                "Next: `corelog-tune probe` measures this host, and adds costs to these facts.",
            );
        }
    }
    Ok(ExitCode::from(u8::from(is_blocked(&facts))))
}

/// Returns all facts, worst first.
pub fn facts(host: &Host, capacity: Option<&Capacity>) -> Vec<Fact> {
    let mut facts = fact::Facts::default();
    processor::add(&mut facts, host, capacity.map(|it| &it.processor));
    storage::add(&mut facts, host, capacity.map(|it| &it.disk));
    system::add(&mut facts, host, capacity.map(|it| &it.processor));
    network::add(&mut facts, host, capacity.and_then(|it| it.peer.as_ref()));
    facts.list.sort_by_key(|fact| fact.grade);
    facts.list
}

pub fn summary(facts: &[Fact]) -> String {
    let findings = text::plural(facts.iter().filter(|it| it.is_finding()).count(), "finding");
    let verb = if is_blocked(facts) { "cannot" } else { "can" };
    format!("The broker {verb} run here. {findings} in {} facts.", facts.len())
}

fn is_blocked(facts: &[Fact]) -> bool {
    facts.iter().any(|fact| fact.grade == Grade::Blocker)
}

fn print_findings(facts: &[Fact]) {
    let (mut lines, mut further) = (0, Vec::new());
    for fact in facts.iter().filter(|fact| fact.is_finding()) {
        let explained = explain(fact);
        lines += explained.lines().count();
        match lines <= FINDING_LINES_MAX || fact.grade == Grade::Blocker {
            true => say(&explained),
            false => further.push(fact.id.to_owned()),
        }
    }
    let further = fact::joined(further).map(|ids| format!("Further findings: {ids}. "));
    say_wrapped(&format!("\n{}--all explains every fact.", further.unwrap_or_default()));
}

fn explain(fact: &Fact) -> String {
    const INDENT: &str = "         ";
    let color = match fact.grade {
        Grade::Blocker => Color::Red,
        Grade::Warning => Color::Yellow,
        Grade::Advice => Color::Cyan,
        Grade::Good => Color::Green,
        Grade::Info | Grade::Unknown => Color::Blue,
    };
    let wrap = |line: &str| text::wrap(line, text::width(), INDENT, INDENT);
    let (grade, headline) = (style(fact.grade.name()).fg(color), wrap(&fact.headline()));
    let mut lines =
        vec![format!("{grade:<9}{}", style(headline.trim_start()).bold()), wrap(fact.why)];
    lines.extend(fact.cost.iter().map(|cost| wrap(&format!("measured: {cost}"))));
    // Do not wrap this line, so that the command can be copied.
    lines.extend(fact.cure.iter().map(|cure| format!("{INDENT}cure: {cure}")));
    lines.join("\n")
}
