//! Writes Prometheus's text format.

use std::fmt::{Display, Write};

use corelog_admin::shell::is_deceptive;

pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

pub type Labels<'a> = [(&'a str, &'a dyn Display)];

#[derive(Debug, Default)]
pub struct Exposition {
    pub text: String,
    /// Name of the family to which the next samples belong.
    family: String,
}

impl Exposition {
    /// Begins a family: a counter if the name ends in `_total`, else a gauge.
    pub fn family(&mut self, name: &str, help: &str) -> &mut Self {
        self.begin(name, if name.ends_with("_total") { "counter" } else { "gauge" }, help)
    }

    /// Writes how many of `count` subjects, such as "topics", get no series.
    pub fn omitted(&mut self, subjects: &str, count: usize, count_max: usize) {
        let help =
            format!("Number of {subjects} that have no series, because of admin.series_max.");
        self.family(&format!("{subjects}_omitted"), &help)
            .sample(&[], count.saturating_sub(count_max));
    }

    pub fn histogram(&mut self, name: &str, help: &str) -> &mut Self {
        self.begin(name, "histogram", help)
    }

    fn begin(&mut self, name: &str, kind: &str, help: &str) -> &mut Self {
        self.family = format!("corelog_{name}");
        _ = writeln!(self.text, "# HELP {0} {help}\n# TYPE {0} {kind}", self.family);
        self
    }

    pub fn sample(&mut self, labels: &Labels<'_>, value: impl Display) {
        self.part("", labels, value);
    }

    /// Adds a sample with a suffix, such as a histogram's `_bucket`.
    pub fn part(&mut self, suffix: &str, labels: &Labels<'_>, value: impl Display) {
        _ = write!(self.text, "{}{suffix}", self.family);
        for (at, (name, text)) in labels.iter().enumerate() {
            let text = label_value(&text.to_string());
            _ = write!(self.text, "{}{name}=\"{text}\"", if at == 0 { '{' } else { ',' });
        }
        _ = writeln!(self.text, "{} {value}", if labels.is_empty() { "" } else { "}" });
    }
}

/// Escapes a name from a client. The format has only three escapes, so other deceptive characters are spelled out.
fn label_value(text: &str) -> String {
    let mut value = String::with_capacity(text.len());
    for letter in text.chars() {
        match letter {
            '\\' | '"' | '\n' => value.extend(letter.escape_default()),
            _ if is_deceptive(letter) => _ = write!(value, "\\{}", letter.escape_unicode()),
            _ => value.push(letter),
        }
    }
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_has_no_character_that_controls_a_terminal() {
        assert_eq!(label_value("ä\"\n\\\u{1b}\u{202e}"), r#"ä\"\n\\\\u{1b}\\u{202e}"#);
    }
}
