//! The command of `corelog` that does the same as an action, quoted for a shell.

use std::net::SocketAddr;

use corelog_admin::shell::quoted;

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
        let Self { input, subcommand, arguments, options } =
            self.option("broker", &broker.to_string());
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_with_a_leading_hyphen_is_no_option() {
        let command = CommandLine::new("group reset", &["-g x", "orders"]).option("shift", "-5");
        let expected = "corelog group reset --shift=-5 --broker 10.0.0.1:7420 -- '-g x' orders";
        assert_eq!(command.text(([10, 0, 0, 1], 7420).into()), expected);
    }
}
