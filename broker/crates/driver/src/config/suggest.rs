//! Suggests the nearest valid key for a misspelled one.

use strsim::levenshtein;
use toml::{Table, Value};

/// Returns an error message for the first key of `given` that is not in `known`, or `None` if all keys are valid.
pub fn unknown_key(given: &Table, known: &Table) -> Option<String> {
    let unknown = first_unknown(given, known, "")?;
    let mut candidates = Vec::new();
    paths(known, "", &mut candidates);
    // A key in the wrong table still has the right last component, so it counts as a close match.
    let last = |path: &str| path.rsplit('.').next().unwrap_or_default().to_owned();
    let nearest = candidates
        .into_iter()
        .map(|path| {
            let by_path = levenshtein(&unknown, &path);
            let by_last = levenshtein(&last(&unknown), &last(&path)) + 1;
            (by_path.min(by_last), path)
        })
        .min()?;
    if is_near(nearest.0, &last(&unknown)) {
        Some(format!("Unknown setting `{unknown}`: did you mean `{}`?", nearest.1))
    } else {
        Some(format!(
            "Unknown setting `{unknown}`: `corelogd --print-config` lists the known ones."
        ))
    }
}

/// Whether a name with this many wrong letters is close enough for a suggestion. The limit is a third of the name's
/// length, plus one.
pub fn is_near(letters: usize, name: &str) -> bool {
    letters <= 1 + name.chars().count() / 3
}

fn first_unknown(given: &Table, known: &Table, prefix: &str) -> Option<String> {
    given.iter().find_map(|(key, value)| match (value, known.get(key)) {
        (_, None) => Some(format!("{prefix}{key}")),
        (Value::Table(inner), Some(Value::Table(known))) => {
            first_unknown(inner, known, &format!("{prefix}{key}."))
        }
        _ => None,
    })
}

fn paths(known: &Table, prefix: &str, into: &mut Vec<String>) {
    for (key, value) in known {
        let path = format!("{prefix}{key}");
        if let Value::Table(inner) = value {
            paths(inner, &format!("{path}."), into);
        }
        into.push(path);
    }
}
