//! Generates the book's error reference, with the next steps that this program prints.

use corelog::{Error, ErrorCode, Refusal};
use corelog_manual::reference::{assert_exit_codes, assert_part, table};

use crate::failure::{EXIT_CODES, Failure};

/// Returns the comment above the definition of a code.
fn meaning(code: ErrorCode) -> String {
    let source = include_str!("../../../protocol/src/error_code.rs");
    let (above, _) = source.split_once(&format!("\n    {code} = ")).unwrap();
    let mut lines: Vec<_> =
        above.lines().rev().map_while(|line| line.trim().strip_prefix("/// ")).collect();
    assert!(!lines.is_empty(), "{code} has no comment");

    lines.reverse();
    lines.join(" ")
}

#[test]
fn reference_of_errors_is_current() {
    let row = |&code: &ErrorCode| {
        let kind = match (code.is_definite(), code.may_retry()) {
            (false, _) => "unknown",
            (true, true) => "retriable",
            (true, false) => "final",
        };
        let refusal = Refusal::new(code);
        let fix = Failure::from(Error::Refused(refusal)).fix;
        let next = fix.map(|fix| format!(" Next: {fix}.")).unwrap_or_default();
        [format!("`{code}`"), code.to_wire().to_string(), kind.into(), meaning(code) + &next]
    };
    let rows = ErrorCode::ALL.iter().map(row);
    assert_part("errors.md", "codes", &table(["Error", "Number", "Kind", "Meaning"], rows));
    assert_exit_codes("corelog", EXIT_CODES);
}
