//! Parses a program's command line, and generates its man pages and shell completions from the same definition.
//!
//! `broker/deploy/package` runs each program with `--write-manual FOLDER DATE`. The option is not part of that
//! definition, so help texts and completions do not offer it.
//!
//! Tests use [`mod@reference`] to keep the book's reference pages up to date.

mod arguments;
mod commands;
mod page;
pub mod reference;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::exit;
use std::{env, fs, io};

pub use arguments::parse_arguments;
use clap::Command;
use clap_complete::Shell;

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("usage: --write-manual FOLDER YYYY-MM-DD")]
    Usage,
    #[error("cannot write {}: {error}", path.display())]
    Write { path: PathBuf, error: io::Error },
}

/// If the first argument of the process is `--write-manual`, writes the files and exits. Call it before parsing the arguments.
///
/// The folder gets the layout of `/usr/share`. The date appears at the foot of each page.
pub fn write_if_asked(program: fn() -> Command) {
    let mut arguments = env::args_os().skip(1);
    if arguments.next().is_none_or(|first| first != "--write-manual") {
        return;
    }
    let written = match &arguments.collect::<Vec<_>>()[..] {
        [folder, date] => write(program(), Path::new(folder), &date.to_string_lossy()),
        _ => Err(Error::Usage),
    };
    if let Err(error) = written {
        eprintln!("{error}");
        exit(1);
    }
    exit(0);
}

fn write(program: Command, folder: &Path, date: &str) -> Result<(), Error> {
    let name = program.get_name().to_owned();
    for (shell, file) in [
        (Shell::Bash, format!("bash-completion/completions/{name}")),
        (Shell::Zsh, format!("zsh/site-functions/_{name}")),
        (Shell::Fish, format!("fish/vendor_completions.d/{name}.fish")),
    ] {
        write_file(&folder.join(file), |text| {
            text.write_all(completion(&program, shell).as_bytes())
        })?;
    }
    for page in page::pages(program, date) {
        let file = format!("man/man1/{}.1", page.name());
        write_file(&folder.join(file), |text| page.render(text))?;
    }
    Ok(())
}

fn completion(program: &Command, shell: Shell) -> String {
    let name = program.get_name();
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut without_hidden_commands(program), name, &mut script);
    let script = String::from_utf8_lossy(&script);
    // The bash script from clap_complete 4.6 encodes a hyphen in the program's name in two different ways, so the
    // script fails to recognize subcommands. This replacement makes both encodings the same.
    match shell {
        Shell::Bash => script.replace(&name.replace('-', "__subcmd__"), &name.replace('-', "__")),
        _ => script.into_owned(),
    }
}

/// Rebuilds the program's command without its hidden subcommands. This is needed because clap_complete would otherwise
/// offer them, and clap has no way to remove a subcommand. Only the top level has hidden subcommands.
fn without_hidden_commands(program: &Command) -> Command {
    Command::new("program")
        .version(env!("CARGO_PKG_VERSION"))
        .args(program.get_arguments())
        .subcommands(program.get_subcommands().filter(|command| !command.is_hide_set()))
}

fn write_file(
    path: &Path,
    render: impl FnOnce(&mut Vec<u8>) -> io::Result<()>,
) -> Result<(), Error> {
    let mut content = Vec::new();
    render(&mut content)
        .and_then(|()| path.parent().map_or(Ok(()), fs::create_dir_all))
        .and_then(|()| fs::write(path, content))
        .map_err(|error| Error::Write { path: path.to_owned(), error })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bash_completes_the_visible_commands_of_a_program_with_a_hyphen() {
        let program = Command::new("corelog-bench")
            .subcommand(Command::new("check").subcommand(Command::new("kill-cycles")))
            .subcommand(Command::new("child").hide(true));
        let script = completion(&program, Shell::Bash);
        for (line, expected) in [("ch", "check\n"), ("check k", "kill-cycles\n")] {
            let last_word = line.rsplit(' ').next().unwrap();
            let run = format!(
                "{script}
                COMP_WORDS=(corelog-bench {line}); COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1))
                _corelog__bench corelog-bench {last_word}; echo ${{COMPREPLY[*]}}"
            );
            let output = std::process::Command::new("bash").args(["-c", &run]).output().unwrap();
            assert_eq!(String::from_utf8_lossy(&output.stdout), expected);
        }
    }
}
