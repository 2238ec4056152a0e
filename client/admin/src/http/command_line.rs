//! Builds the shell-quoted `corelog` command that is equivalent to an HTTP request.

use corelog_protocol::shell::quoted;
use serde_json::Value;

/// Returns the arguments for a request's fields, followed by `last_options`, which are already quoted.
///
/// Each field has the same name as an argument, because both are derived from one struct.
pub(super) fn arguments(
    definition: &clap::Command,
    fields: &Value,
    last_options: String,
) -> String {
    let mut positional = Vec::new();
    let mut options = Vec::new();
    for argument in definition.get_arguments() {
        let field = &fields[argument.get_id().as_str()];
        for value in field.as_array().map_or(std::slice::from_ref(field), Vec::as_slice) {
            let text = value.as_str().map_or_else(|| value.to_string(), String::from);
            let word = quoted(&text);
            match argument.get_long() {
                _ if value.is_null() => {}
                None => positional.push(word),
                Some(name) if argument.is_require_equals_set() || text.starts_with('-') => {
                    options.push(format!("--{name}={word}"));
                }
                Some(name) if value == true => options.push(format!("--{name}")),
                Some(_) if value == false => {}
                Some(name) => options.push(format!("--{name} {word}")),
            }
        }
    }
    options.push(last_options);

    let looks_like_option =
        positional.iter().any(|word| word.trim_start_matches(['$', '\'']).starts_with('-'));
    let words = match looks_like_option {
        true => [options, vec!["--".into()], positional].concat(),
        false => [positional, options].concat(),
    };
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use clap::Args;

    use super::*;

    #[test]
    fn name_with_a_leading_hyphen_is_no_option() {
        let definition = crate::group::ResetGroup::augment_args(clap::Command::default());
        let fields = serde_json::json!({ "group": "-g x", "topic": "orders", "shift": -5 });
        let text = arguments(&definition, &fields, "--broker 10.0.0.1:7420".into());
        assert_eq!(text, "--shift=-5 --broker 10.0.0.1:7420 -- '-g x' orders");
    }
}
