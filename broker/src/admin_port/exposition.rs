//! Writes Prometheus's text format.

use std::fmt::{Display, Write};

use corelog_protocol::shell::is_deceptive;

use super::families::Family;

pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

pub type Labels<'a> = [(&'a str, &'a dyn Display)];

#[derive(Debug, Default)]
pub struct Exposition {
    pub text: String,
    /// Name of the family to which the next samples belong.
    family: String,
    declared_labels: &'static [&'static str],
}

impl Exposition {
    /// Begins a family.
    pub fn family(&mut self, family: Family) -> &mut Self {
        self.family = family.name();
        self.declared_labels = family.labels();
        _ = writeln!(self.text, "# HELP {} {}", self.family, family.help());
        _ = writeln!(self.text, "# TYPE {} {}", self.family, family.kind());
        self
    }

    /// Writes the number of subjects, such as topics, that are omitted from the series. `count` is the total number of
    /// subjects.
    pub fn omitted(&mut self, family: Family, count: usize, count_max: usize) {
        self.family(family).sample(&[], count.saturating_sub(count_max));
    }

    pub fn sample(&mut self, labels: &Labels<'_>, value: impl Display) {
        self.part("", labels, value);
    }

    /// Adds a sample with a suffix, such as a histogram's `_bucket`.
    pub fn part(&mut self, suffix: &str, labels: &Labels<'_>, value: impl Display) {
        let names = labels.iter().map(|(name, _)| name).filter(|name| **name != "le");
        corelog_base::invariant!(
            names.eq(self.declared_labels),
            "{} declares other labels",
            self.family
        );

        _ = write!(self.text, "{}{suffix}", self.family);
        for (at, (name, text)) in labels.iter().enumerate() {
            let text = label_value(&text.to_string());
            _ = write!(self.text, "{}{name}=\"{text}\"", if at == 0 { '{' } else { ',' });
        }
        _ = writeln!(self.text, "{} {value}", if labels.is_empty() { "" } else { "}" });
    }
}

/// Escapes a client-supplied name. The format has only three escapes, so other misleading characters are spelled out.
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
