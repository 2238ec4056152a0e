//! The command of `corelog` that does the same as an HTTP request, quoted for a shell.

use std::net::SocketAddr;

use serde_json::Value;

use crate::shell::quoted;

#[derive(Clone, Debug, Default)]
pub struct CommandLine {
    /// One line for the command's standard input.
    input: Option<String>,
    subcommand: String,
    arguments: Vec<String>,
    options: Vec<String>,
    broker: String,
}

impl CommandLine {
    /// Names the broker, so that a pasted command cannot change another cluster.
    pub(super) fn new(subcommand: String, broker: SocketAddr) -> Self {
        Self { subcommand, broker: broker.to_string(), ..Self::default() }
    }

    /// Adds the fields of a request. Each has the name of an argument, since both come from one struct.
    pub(super) fn fields(mut self, definition: &clap::Command, fields: &Value) -> Self {
        for argument in definition.get_arguments() {
            let Some(field) = fields.get(argument.get_id().as_str()) else { continue };
            for value in field.as_array().map_or(std::slice::from_ref(field), Vec::as_slice) {
                let text = value.as_str().map_or_else(|| value.to_string(), String::from);
                match argument.get_long() {
                    _ if value.is_null() => {}
                    None => self.arguments.push(quoted(&text)),
                    Some(name) if argument.is_require_equals_set() => {
                        self.options.push(format!("--{name}={}", quoted(&text)));
                    }
                    Some(name) if value.is_boolean() => self = self.flag(name, value == true),
                    Some(name) => self = self.option(name, &text),
                }
            }
        }
        self
    }

    pub(crate) fn option(mut self, name: &str, value: &str) -> Self {
        let separator = if value.starts_with('-') { '=' } else { ' ' };
        self.options.push(format!("--{name}{separator}{}", quoted(value)));
        self
    }

    pub(super) fn flag(mut self, name: &str, is_set: bool) -> Self {
        self.options.extend(is_set.then(|| format!("--{name}")));
        self
    }

    pub(crate) fn input(self, line: &str) -> Self {
        Self { input: Some(quoted(line)), ..self }
    }

    pub(super) fn text(self) -> String {
        let Self { input, subcommand, arguments, mut options, broker } = self;
        options.push(format!("--broker {}", quoted(&broker)));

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
    use clap::Args;

    use super::*;

    #[test]
    fn name_with_a_leading_hyphen_is_no_option() {
        let definition = crate::group::ResetGroup::augment_args(clap::Command::default());
        let fields = serde_json::json!({ "group": "-g x", "topic": "orders", "shift": -5 });
        let command = CommandLine::new("group reset".into(), ([10, 0, 0, 1], 7420).into());
        let expected = "corelog group reset --shift=-5 --broker 10.0.0.1:7420 -- '-g x' orders";
        assert_eq!(command.fields(&definition, &fields).text(), expected);
    }
}
