//! Renders all of a program's commands as Markdown, for the book's reference section.

use clap::{Arg, ArgAction, Command};

use crate::page::{about, sentence, visible_commands};
use crate::reference::{prose, table};

pub fn render(program: Command) -> String {
    let mut program = program.disable_help_subcommand(true);
    program.build();
    section(&program, None)
}

/// Describes a command and all its subcommands.
fn section(command: &Command, parent: Option<&Command>) -> String {
    let level = "#".repeat(full_name(command).split(' ').count() + 1);
    let mut text = format!("{level} {}\n\n", full_name(command));
    let description = command.get_long_about().map_or_else(|| about(command), ToString::to_string);
    text += &paragraphs(&sentence(&description));

    let usage = command.clone().render_usage().to_string().replace("Usage:", "");
    let usage: Vec<_> = usage.lines().map(str::trim).collect();
    text += &format!("```text\n{}\n```\n\n", usage.join("\n"));

    // A global option is listed once, under the command that defines it.
    let is_listed = |argument: &&Arg| {
        let mut of_parent = parent.into_iter().flat_map(Command::get_arguments);
        let is_inherited = argument.is_global_set() && of_parent.any(|other| other == *argument);
        let is_built_in = matches!(argument.get_action(), ArgAction::Help | ArgAction::Version);
        !(is_inherited || is_built_in || argument.is_hide_set())
    };
    text += &table(["Argument", "Meaning"], command.get_arguments().filter(is_listed).map(row));

    if let Some(help) = command.get_after_long_help().or(command.get_after_help()) {
        text += &paragraphs(&help.to_string());
    }

    let links = visible_commands(command).map(|below| {
        let anchor = full_name(below).replace(' ', "-");
        [format!("[`{}`](#{anchor})", below.get_name()), sentence(&about(below))]
    });
    text += &table(["Command", "Purpose"], links);
    text.extend(visible_commands(command).map(|below| section(below, Some(command))));
    text
}

fn full_name(command: &Command) -> &str {
    command.get_bin_name().unwrap_or(command.get_name())
}

/// Renders a help text as Markdown. A paragraph with an indented line is an example or a table, and keeps its layout.
fn paragraphs(help: &str) -> String {
    let paragraph = |text: &str| match text.lines().any(|line| line.starts_with(' ')) {
        true => format!("```text\n{text}\n```\n\n"),
        false => format!("{}\n\n", prose(text)),
    };
    help.split("\n\n").map(paragraph).collect()
}

fn row(argument: &Arg) -> [String; 2] {
    let short = argument.get_long().and(argument.get_short());
    let short = short.map(|letter| format!("`-{letter}`, ")).unwrap_or_default();
    let help = argument.get_long_help().or(argument.get_help());
    let mut meaning = help.map(|help| sentence(&help.to_string())).unwrap_or_default();

    if argument.get_action().takes_values() {
        let values =
            argument.get_possible_values().into_iter().filter(|value| !value.is_hide_set());
        let values = values.map(|value| match value.get_help() {
            Some(help) => format!("`{}` ({help})", value.get_name()),
            None => format!("`{}`", value.get_name()),
        });
        meaning += &listed("Values", values);

        let defaults = argument.get_default_values().iter().filter(|value| !value.is_empty());
        meaning += &listed("Default", defaults.map(|value| format!("`{}`", value.display())));
    }
    meaning += &listed("Variable", argument.get_env().map(|name| format!("`{}`", name.display())));
    [format!("{short}`{argument}`"), meaning]
}

fn listed(label: &str, items: impl IntoIterator<Item = String>) -> String {
    let items: Vec<_> = items.into_iter().collect();
    if items.is_empty() { String::new() } else { format!(" {label}: {}.", items.join(", ")) }
}
