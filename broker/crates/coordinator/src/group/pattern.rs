//! [`Pattern`] is a regular expression that matches whole topic names, together with an estimate of its cost.

use regex_lite::{Regex, RegexBuilder};

use super::budget::WorkBudget;

/// The regex library does not expose a compiled program's size. To estimate it, the pattern is compiled with each of
/// these size limits in turn until one succeeds. The last limit allows about 8,000 characters or 4,000 character
/// classes, with `x{64}` counting as 64 characters.
const PROGRAM_BYTES_LIMITS: [usize; 6] =
    [1 << 10, 3 << 10, 12 << 10, 32 << 10, 96 << 10, 256 << 10];
/// The largest program that is compiled even if the step's work budget is spent.
const SMALL_PROGRAM_BYTES_MAX: usize = 12 << 10;
const HEAP_BYTES_MAX: usize = 2 << 20;
/// The cost of compiling one byte of program and one byte of pattern text, respectively.
const PROGRAM_BYTE_UNITS: usize = 4;
const TEXT_BYTE_UNITS: usize = 100;

#[derive(Debug)]
pub struct Pattern {
    regex: Regex,
    /// An upper bound on the program size.
    program_bytes: usize,
}

impl Pattern {
    /// Compiles a pattern. Returns `None` if the text is invalid or the compiled program would be too large.
    pub fn compile(text: &str, budget: &WorkBudget) -> Option<Self> {
        let text = without_captures(text);
        let pattern = PROGRAM_BYTES_LIMITS.into_iter().find_map(|program_bytes| {
            budget.spend(text.len() * TEXT_BYTE_UNITS + program_bytes * PROGRAM_BYTE_UNITS);
            build(&text, program_bytes).map(|regex| Self { regex, program_bytes })
        });
        pattern.filter(|pattern| pattern.heap_bytes() <= HEAP_BYTES_MAX)
    }

    /// Whether the text is valid, and cheap to compile.
    pub fn is_small(text: &str, budget: &WorkBudget) -> bool {
        budget.spend(text.len() * TEXT_BYTE_UNITS + SMALL_PROGRAM_BYTES_MAX * PROGRAM_BYTE_UNITS);
        build(text, SMALL_PROGRAM_BYTES_MAX).is_some()
    }

    pub fn matches(&self, name: &str, budget: &WorkBudget) -> bool {
        // In the worst case, each character visits each state of the program. A state takes about 40 bytes, and a visit
        // takes 20 ns.
        budget.spend((name.len() + 1) * self.program_bytes / 2);
        budget.count_match();
        self.regex.is_match(name)
    }

    /// For each capturing group, a search keeps a table as large as the program. The whole match counts as one such
    /// group.
    pub fn heap_bytes(&self) -> usize {
        self.program_bytes * (1 + self.regex.captures_len())
    }
}

fn build(text: &str, program_bytes_max: usize) -> Option<Regex> {
    let build = |text: &str| RegexBuilder::new(text).size_limit(program_bytes_max).build().ok();
    // The enclosing parentheses would make `a)(b` valid, so also compile the text without them.
    build(text).and_then(|_| build(&format!("^(?:{text})$")))
}

/// Makes groups non-capturing, because such groups need far less memory. librdkafka joins its patterns as `(a)|(b)`,
/// and this becomes `(?:a)|(?:b)`.
///
/// A `(` inside a character class such as `[(a]` is rewritten too. That only adds `?` and `:` to the class, and no
/// topic name contains either character. The range `[(-z]` stays as it is.
fn without_captures(text: &str) -> String {
    let may_follow = |next: &char| !matches!(next, '?' | '-' | '#') && !next.is_whitespace();
    let mut rewritten = String::new();
    let mut characters = text.chars().peekable();
    while let Some(character) = characters.next() {
        rewritten.push(character);
        match character {
            '\\' => rewritten.extend(characters.next()),
            '(' if characters.peek().is_some_and(may_follow) => rewritten.push_str("?:"),
            _ => {}
        }
    }
    rewritten
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removing_captures_changes_no_match() {
        let budget = WorkBudget::default();
        for text in ["(a)|(^b+)", r"\(?a", "[(-9]+", "[^(a]", "(?i)(A)()", "a(-1)?", "(?P<x>b)b"] {
            let pattern = Pattern::compile(text, &budget).unwrap();
            let plain = build(text, SMALL_PROGRAM_BYTES_MAX).unwrap();
            for name in ["a", "b", "bb", "1.2", "a-1"] {
                assert_eq!(pattern.matches(name, &budget), plain.is_match(name), "{text} {name}");
            }
        }
    }

    #[test]
    fn program_and_search_tables_are_bounded() {
        let compile = |text: &str| Pattern::compile(text, &WorkBudget::default());
        assert!(compile(&"(a)".repeat(1_000)).is_some());
        assert!(compile(&"(-)".repeat(1_000)).is_none());
        assert!(compile("a{999}{999}").is_none());
    }
}
