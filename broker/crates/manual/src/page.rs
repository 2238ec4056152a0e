//! One manual page for each command: `corelog topic create` has corelog-topic-create(1).
//!
//! clap_mangen renders the synopsis, the description and the options. This file adds the other sections.

use std::io::{self, Write};

use clap::{Arg, Command};
use clap_mangen::Man;
use clap_mangen::roff::{Roff, bold, roman};

const PROGRAMS: [&str; 4] = ["corelog", "corelogd", "corelog-bench", "corelog-tune"];

pub struct Page {
    command: Command,
    /// Names of the pages under SEE ALSO.
    related: Vec<String>,
    date: String,
}

/// Returns the program's page, and the pages of all its visible subcommands at any depth.
pub fn pages(program: Command, date: &str) -> Vec<Page> {
    let mut program = program.disable_help_subcommand(true).mut_args(|argument| {
        if argument.is_global_set() { argument.help_heading("Global options") } else { argument }
    });
    // Propagates names and global options to the subcommands.
    program.build();
    let others = PROGRAMS.into_iter().filter(|name| *name != program.get_name());
    let related = others.map(String::from).collect();
    let mut pages = vec![Page { command: program, related, date: date.to_owned() }];
    add_pages_below(&pages[0].command.clone(), &[], date, &mut pages);
    pages
}

fn add_pages_below(parent: &Command, ancestors: &[String], date: &str, pages: &mut Vec<Page>) {
    let related = [ancestors, &[page_name(parent).to_owned()]].concat();
    for command in visible_commands(parent) {
        pages.push(Page { command: command.clone(), related: related.clone(), date: date.into() });
        add_pages_below(command, &related, date, pages);
    }
}

impl Page {
    pub fn name(&self) -> &str {
        page_name(&self.command)
    }

    pub fn render(&self, output: &mut dyn Write) -> io::Result<()> {
        let man =
            Man::new(with_whole_sentences(self.command.clone()).mut_args(set_positional_apart));
        self.head().to_writer(output)?;
        man.render_synopsis_section(output)?;
        man.render_description_section(output)?;
        man.render_options_section(output)?;
        self.tail().to_writer(output)
    }

    fn head(&self) -> Roff {
        let title = self.name().to_uppercase();
        let source = concat!("Corelog ", env!("CARGO_PKG_VERSION"));
        let about = about(&self.command);
        let summary = about.split(". ").next().unwrap_or_default();
        let mut roff = Roff::new();
        roff.control("TH", [&title, "1", &self.date, source, "Corelog Manual"]);
        // Turn off hyphenation and justification, because both garble options and paths.
        roff.control("nh", []).control("ad", ["l"]);
        roff.control("SH", ["NAME"]).text([roman(format!("{} - {summary}", self.name()))]);
        roff
    }

    fn tail(&self) -> Roff {
        let mut roff = Roff::new();
        if self.command.has_subcommands() {
            roff.control("SH", ["COMMANDS"]);
        }
        for command in visible_commands(&self.command) {
            roff.control("TP", []).text([bold(page_name(command)), roman("(1)")]);
            roff.text([roman(sentence(&about(command)))]);
        }
        if let Some(text) = self.command.get_after_long_help().or(self.command.get_after_help()) {
            text.to_string().split("\n\n").for_each(|paragraph| add_section(&mut roff, paragraph));
        }
        roff.control("SH", ["SEE ALSO"]);
        for (index, name) in self.related.iter().enumerate() {
            let is_last = index + 1 == self.related.len();
            roff.text([bold(name), roman(if is_last { "(1)" } else { "(1)," })]);
        }
        roff
    }
}

/// Adds a section, built from a paragraph at the end of a help text. A first line such as "Exit codes:" becomes the
/// heading. Each following line consists of a term, two spaces and the term's meaning.
fn add_section(roff: &mut Roff, paragraph: &str) {
    let Some((heading, table)) = paragraph.split_once(":\n") else {
        roff.control("SH", ["NOTES"]).text([roman(paragraph)]);
        return;
    };
    roff.control("SH", [heading.to_uppercase().as_str()]);
    for line in table.lines().map(str::trim) {
        let (term, meaning) = line.split_once("  ").unwrap_or((line, ""));
        roff.control("TP", []).text([bold(term)]).text([roman(meaning.trim())]);
    }
}

/// Restores the periods that clap drops from short help texts. Also uses clap's own usage line as the synopsis, because
/// the synopsis from clap_mangen lists every option but none of their values.
fn with_whole_sentences(mut command: Command) -> Command {
    let usage = command.render_usage().to_string().replace("Usage:", "");
    let description = command.get_long_about().map_or_else(|| about(&command), ToString::to_string);
    command.override_usage(usage).long_about(sentence(&description)).mut_args(|argument: Arg| {
        match argument.get_long_help().or(argument.get_help()).map(ToString::to_string) {
            Some(help) => argument.long_help(sentence(&help)),
            None => argument,
        }
    })
}

fn set_positional_apart(argument: Arg) -> Arg {
    if argument.is_positional() { argument.help_heading("Arguments") } else { argument }
}

/// Adds a final period to a text. A text with several paragraphs is left unchanged, because clap keeps its period, and
/// because it may end with an example.
pub fn sentence(text: &str) -> String {
    if text.ends_with('.') || text.contains('\n') { text.to_owned() } else { format!("{text}.") }
}

pub fn about(command: &Command) -> String {
    command.get_about().map(ToString::to_string).unwrap_or_default()
}

fn page_name(command: &Command) -> &str {
    command.get_display_name().unwrap_or(command.get_name())
}

pub fn visible_commands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|command| !command.is_hide_set())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn program() -> Command {
        let create = Command::new("create")
            .about("Create a topic. It starts empty")
            .arg(Arg::new("TOPIC").required(true).help("Name of the topic"));
        Command::new("corelog")
            .arg(Arg::new("broker").long("broker").global(true))
            .after_help("Exit codes:\n  0  success\n 10  critical")
            .subcommand(Command::new("topic").subcommand(create))
            .subcommand(Command::new("internal").hide(true))
    }

    fn text_of(name: &str) -> String {
        let pages = pages(program(), "2026-01-31");
        let mut text = Vec::new();
        pages.iter().find(|page| page.name() == name).unwrap().render(&mut text).unwrap();
        String::from_utf8(text).unwrap().replace("\\-", "-")
    }

    #[test]
    fn visible_commands_have_pages_at_any_depth() {
        let pages = pages(program(), "2026-01-31");
        let names: Vec<&str> = pages.iter().map(Page::name).collect();
        assert_eq!(names, ["corelog", "corelog-topic", "corelog-topic-create"]);
        assert!(!text_of("corelog").contains("internal"));
    }

    #[test]
    fn page_of_a_command_has_its_usage_the_global_options_and_its_parents() {
        let text = text_of("corelog-topic-create");
        for expected in [
            "corelog-topic-create - Create a topic\n",
            "\\fBcorelog topic create\\fR [OPTIONS] <TOPIC>\n",
            "Name of the topic.\n",
            ".SH \"GLOBAL OPTIONS\"\n.TP\n\\fB--broker\\fR",
            "\\fBcorelog\\fR(1),\n\\fBcorelog-topic\\fR(1)\n",
        ] {
            assert!(text.contains(expected), "{expected} is not in:\n{text}");
        }
    }

    #[test]
    fn table_at_the_end_of_the_help_becomes_a_section() {
        let expected = ".SH \"EXIT CODES\"\n.TP\n\\fB0\\fR\nsuccess\n.TP\n\\fB10\\fR\ncritical\n";
        let text = text_of("corelog");
        assert!(text.contains(expected), "{text}");
    }
}
