//! One inspected fact with its grade, reason, fix and cost.

use serde::Serialize;

/// The grade of a fact. The variants are ordered worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Grade {
    /// The broker does not start.
    Blocker,
    /// The fact puts data at risk, or can cause stalls of milliseconds.
    Warning,
    /// The fact costs some speed or headroom.
    Advice,
    Good,
    /// Neither good nor bad.
    Info,
    /// The kernel does not report the fact.
    Unknown,
}

#[derive(Serialize)]
pub struct Fact {
    /// Stable name for scripts, such as `disk.scheduler`.
    pub id: &'static str,
    /// The directory, disk or network card.
    pub subject: Option<String>,
    pub value: Option<String>,
    pub grade: Grade,
    pub why: &'static str,
    /// A shell command to run as root. A fix that is not a command is written as a shell comment.
    pub cure: Option<String>,
    /// The related measurement from `probe`.
    pub cost: Option<String>,
}

/// Collects facts.
#[derive(Default)]
pub struct Facts {
    pub list: Vec<Fact>,
    /// Subject of the facts that are added next.
    pub subject: Option<String>,
}

impl Facts {
    pub fn add(&mut self, id: &'static str, value: Option<impl ToString>) -> &mut Fact {
        let grade = if value.is_some() { Grade::Info } else { Grade::Unknown };
        let (subject, value) = (self.subject.clone(), value.map(|it| it.to_string()));
        self.list.push_mut(Fact { id, subject, value, grade, why: "", cure: None, cost: None })
    }
}

impl Fact {
    pub fn why(&mut self, why: &'static str) -> &mut Self {
        self.why = why;
        self
    }

    /// If `is_bad`, gives the fact this `grade` and `cure`, and otherwise grades it as good. A fact whose value is
    /// unknown is left unchanged. With several calls, the worst grade wins.
    pub fn flag(&mut self, is_bad: bool, grade: Grade, cure: impl Into<String>) -> &mut Self {
        if self.value.is_some() {
            self.grade = self.grade.min(Grade::Good);
            if is_bad && grade < self.grade {
                (self.grade, self.cure) = (grade, Some(cure.into()));
            }
        }
        self
    }

    /// Flags the fact unless it has one of the `good` values.
    pub fn flag_unless(
        &mut self,
        good: &[&str],
        grade: Grade,
        cure: impl Into<String>,
    ) -> &mut Self {
        let is_bad = self.value.as_deref().is_some_and(|value| !good.contains(&value));
        self.flag(is_bad, grade, cure)
    }

    pub fn cost(&mut self, cost: Option<String>) {
        self.cost = cost;
    }

    pub fn is_finding(&self) -> bool {
        self.grade < Grade::Good
    }

    /// Formats `disk.scheduler (sda): bfq`.
    pub fn headline(&self) -> String {
        let subject = self.subject.as_ref().map(|it| format!(" ({it})")).unwrap_or_default();
        format!("{}{subject}: {}", self.id, self.value.as_deref().unwrap_or("not reported"))
    }
}

impl Grade {
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

pub fn yes_no(value: bool) -> &'static str {
    if value { "yes" } else { "no" }
}

pub fn percent(share: f64) -> String {
    format!("{:.1} %", share * 100.0)
}

/// Joins the parts with commas. Returns `None` if there are none.
pub fn joined(parts: impl IntoIterator<Item = String>) -> Option<String> {
    parts.into_iter().reduce(|all, part| format!("{all}, {part}"))
}
