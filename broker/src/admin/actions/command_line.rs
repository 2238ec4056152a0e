//! The command of `corelog` that does the same as an action, quoted for a shell.

use std::fmt::Write;
use std::net::SocketAddr;

/// Without `--broker`, the command line asks this address.
const DEFAULT_BROKER: &str = "127.0.0.1:7420";

#[derive(Clone, Debug, Default)]
pub struct CommandLine {
    /// One line for the command's standard input.
    input: Option<String>,
    subcommand: &'static str,
    arguments: Vec<String>,
    options: Vec<String>,
}

impl CommandLine {
    pub fn new(subcommand: &'static str, arguments: &[&str]) -> Self {
        Self {
            subcommand,
            arguments: arguments.iter().map(|argument| quoted(argument)).collect(),
            ..Self::default()
        }
    }

    /// Adds an option, unless its value is empty.
    pub fn option(mut self, name: &str, value: &str) -> Self {
        if !value.is_empty() {
            let separator = if value.starts_with('-') { '=' } else { ' ' };
            self.options.push(format!("--{name}{separator}{}", quoted(value)));
        }
        self
    }

    pub fn flag(mut self, name: &str, is_set: bool) -> Self {
        self.options.extend(is_set.then(|| format!("--{name}")));
        self
    }

    pub fn input(self, line: &str) -> Self {
        Self { input: Some(quoted(line)), ..self }
    }

    /// Names the broker, so that a pasted command cannot change another cluster.
    pub fn text(self, broker: SocketAddr) -> String {
        let broker =
            Some(broker.to_string()).filter(|broker| broker != DEFAULT_BROKER).unwrap_or_default();
        let Self { input, subcommand, arguments, options } = self.option("broker", &broker);
        let looks_like_option =
            arguments.iter().any(|word| word.trim_start_matches(['$', '\'']).starts_with('-'));
        let words = match looks_like_option {
            true => [options, vec!["--".into()], arguments].concat(),
            false => [arguments, options].concat(),
        };
        let pipe = input.map(|line| format!("printf '%s\\n' {line} | ")).unwrap_or_default();
        format!("{pipe}corelog {subcommand} {}", words.join(" "))
    }
}

/// Clients choose the names of groups and members. So a word with characters that could control a terminal, or hide a
/// part of the command, is written with the escapes of `$'…'`.
fn quoted(word: &str) -> String {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "._-/:,+=".contains(letter);
    let is_visible =
        |letter: char| letter.is_ascii_graphic() || letter == ' ' || letter.is_alphanumeric();
    // In zsh, a leading = has a meaning.
    if !word.is_empty() && !word.starts_with('=') && word.chars().all(is_plain) {
        return word.into();
    }
    if word.chars().all(is_visible) {
        return format!("'{}'", word.replace('\'', r"'\''"));
    }
    let mut escaped = String::from("$'");
    for letter in word.chars() {
        if is_visible(letter) && !matches!(letter, '\'' | '\\' | '!') {
            escaped.push(letter);
        } else {
            for byte in letter.to_string().bytes() {
                _ = write!(escaped, "\\x{byte:02x}");
            }
        }
    }
    escaped + "'"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shell_reads_every_word_back_unchanged() {
        for word in [
            "",
            "plain",
            "a b",
            "it's",
            "$(id) `id` \\ \"!",
            "line\nend\x1b[201~'",
            "\u{202e}größe",
            "*",
        ] {
            let script = format!("printf %s {}", quoted(word));
            assert!(!script.contains(|letter: char| letter.is_control() || letter == '\u{202e}'));
            let output = std::process::Command::new("bash").args(["-c", &script]).output().unwrap();
            assert_eq!(String::from_utf8(output.stdout).unwrap(), word);
        }
    }

    #[test]
    fn name_with_a_leading_hyphen_is_no_option() {
        let command = CommandLine::new("group reset", &["-g x", "orders"]).option("shift", "-5");
        let expected = "corelog group reset --shift=-5 --broker 10.0.0.1:7420 -- '-g x' orders";
        assert_eq!(command.text(([10, 0, 0, 1], 7420).into()), expected);
    }
}
