//! Parses a program's command line, with the rules that hold for all programs.

use std::any::TypeId;
use std::path::PathBuf;

use clap::builder::{PathBufValueParser, TypedValueParser};
use clap::{Arg, Command, Parser};

/// Parses the arguments of this process.
///
/// # Errors
/// As [`Parser::try_parse`], and if a path begins with `~`. A shell leaves that unexpanded in `--dir=~/x` and in quotes,
/// so the program would create a folder named `~`.
pub fn parse_arguments<T: Parser>() -> Result<T, clap::Error> {
    let mut command = refusing_tildes(T::command());
    let mut matches = command.try_get_matches_from_mut(std::env::args_os())?;
    T::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut command))
}

fn refusing_tildes(command: Command) -> Command {
    let without_tilde = |path: PathBuf| match path.starts_with("~") {
        true => Err("write the full path instead of ~"),
        false => Ok(path),
    };
    let check =
        |argument: Arg| match argument.get_value_parser().type_id() == TypeId::of::<PathBuf>() {
            true => argument.value_parser(PathBufValueParser::new().try_map(without_tilde)),
            false => argument,
        };
    command.mut_args(check).mut_subcommands(refusing_tildes)
}
