//! The text of a layout. A key can only be added together with its reason.

use toml::Value;

use crate::text;

const WIDTH: usize = 100;

#[derive(Default)]
pub struct Document {
    pub text: String,
    /// Sentences that are also shown on the terminal.
    pub summary: Vec<String>,
}

impl Document {
    pub fn comment(&mut self, comment: &str) {
        self.text += &(text::wrap(comment, WIDTH, "# ", "# ") + "\n");
    }

    pub fn section(&mut self, name: &str) {
        self.text += &format!("\n[{name}]\n");
    }

    pub fn set(&mut self, key: &str, value: impl Into<Value>, reason: &str) {
        self.comment(reason);
        self.text += &format!("{key} = {}\n", value.into());
    }

    pub fn number(&mut self, key: &str, value: u64, reason: &str) {
        self.set(key, i64::try_from(value).unwrap_or(i64::MAX), reason);
    }

    pub fn cores(&mut self, key: &str, cores: &[usize], reason: &str) {
        self.comment(reason);
        self.text += &(text::wrap(&format!("{key} = {cores:?}"), WIDTH, "", "    ") + "\n");
    }

    /// Adds a note to both the file and the terminal output.
    pub fn note(&mut self, sentence: &str) {
        self.comment(sentence);
        self.summary.push(sentence.to_owned());
    }

    /// Reports a requirement that the host does not meet.
    pub fn warn(&mut self, sentence: &str) {
        self.note(&format!("WARNING: {sentence}"));
    }
}
