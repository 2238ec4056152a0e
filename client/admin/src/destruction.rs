//! The rule for destructive changes: if a change removes records, jobs, committed offsets or replicas, it reports how
//! many it removes, and runs only with consent.
//!
//! The rule applies even if the count is 0, because records may arrive a moment later, and a script that works on an
//! empty cluster should also work on a full one.

use std::fmt;
use std::io::{self, IsTerminal, Write};

use schemars::JsonSchema;
use serde::Serialize;

use crate::group::OffsetChange;
use crate::{Error, ErrorKind, Result};

/// The consequences that a change would have now.
#[derive(Clone, Debug, Default, Serialize, JsonSchema)]
pub struct Preview {
    /// If this list is not empty, the change needs a confirmation.
    pub destroys: Vec<Loss>,
    /// Descriptions of other consequences.
    pub notes: Vec<String>,
    /// The reason why the cluster would currently refuse the change.
    pub refusal: Option<String>,
    /// The topic that loses records or jobs.
    pub topic: Option<String>,
    /// The offset changes that a reset would make, by partition.
    pub offsets: Vec<OffsetChange>,
    /// Upper bound of the bytes that an erasure rewrites on each replica.
    pub rewritten_bytes: u64,
}

/// Data or progress that cannot be recovered.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Loss {
    /// Upper bound of the loss at this moment. Null if it is unknown.
    pub count: Option<u64>,
    /// The unit of the count, such as `records`, `jobs` or `copies`.
    pub unit: &'static str,
    /// A one-sentence description of the loss.
    pub text: String,
}

/// Whether the user has agreed to destroy data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Consent {
    Given,
    /// Treated as no consent if there is no terminal.
    AskAtTerminal,
    Missing,
}

impl Consent {
    /// Succeeds if the change may run.
    pub fn check(self, preview: impl FnOnce() -> Result<Preview>) -> Result<()> {
        // Skip the preview, because it needs responses from all leaders. An operator who deletes data during an outage
        // must not have to wait for them.
        if self == Self::Given {
            return Ok(());
        }

        let preview = preview()?;
        if let Some(refusal) = preview.refusal {
            return Err(ErrorKind::Refused.error("nothing was changed", refusal));
        }

        // Typing the topic's name makes the operator double-check it.
        let word = preview.topic.as_deref().unwrap_or("yes");
        let may_run = preview.destroys.is_empty()
            || (self == Self::AskAtTerminal && ask_at_terminal(&preview, word));
        if may_run { Ok(()) } else { Err(Error::Unconfirmed(preview.into())) }
    }
}

/// Shows the consequences on stderr, and returns whether the operator has entered `word`. Returns false if there is no
/// terminal.
pub fn ask_at_terminal(consequences: impl fmt::Display, word: &str) -> bool {
    let mut answer = String::new();
    io::stdin().is_terminal()
        && write!(io::stderr(), "{consequences}\nEnter \"{word}\" to confirm: ").is_ok()
        && io::stdin().read_line(&mut answer).is_ok()
        && answer.trim() == word
}

impl Preview {
    pub fn of_topic(topic: &str) -> Self {
        Self { topic: Some(topic.into()), ..Self::default() }
    }

    pub fn loss(mut self, count: impl Into<Option<u64>>, unit: &'static str, text: String) -> Self {
        self.destroys.push(Loss { count: count.into(), unit, text });
        self
    }

    pub fn note(mut self, text: impl Into<String>) -> Self {
        self.notes.push(text.into());
        self
    }
}

crate::results! {
    struct DryRun(preview: Preview) {
        /// Always true, because nothing was changed.
        #[serde(rename = "dry-run")]
        is_dry_run: bool = true,
        #[serde(flatten)]
        preview: Preview,
    }
}

/// One line for each consequence.
impl fmt::Display for Preview {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let losses = self.destroys.iter().map(|loss| &loss.text);
        let sentences = self.refusal.iter().chain(losses).chain(&self.notes);
        // Clients choose the names, and must not be able to use a name to send control sequences to the operator's
        // terminal.
        let lines: Vec<_> = sentences
            .map(|text| text.replace(corelog_protocol::shell::is_deceptive, "?"))
            .collect();
        formatter.write_str(&lines.join("\n"))
    }
}
