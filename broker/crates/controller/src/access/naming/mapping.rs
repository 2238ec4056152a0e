//! Kafka's `ssl.principal.mapping.rules`: a comma-separated list in which each item is `RULE:pattern/replacement/` or
//! `DEFAULT`.
//!
//! The first rule whose pattern matches the whole subject determines the name. `DEFAULT` matches every subject, and
//! leaves it unchanged. An `L` or a `U` after a rule converts the name to lower or upper case.

use std::sync::Arc;

use regex_lite::{Captures, Regex, RegexBuilder};

/// Length limits for the mapping rules and for a subject. They are needed because a shard maps a subject within one
/// step, and the time that this takes is proportional to both lengths.
const TEXT_BYTES_MAX: usize = 4096;
const SUBJECT_BYTES_MAX: usize = 1024;
/// Limits the size of a compiled pattern. With counted repetitions, a compiled pattern can be far larger than its text.
const COMPILED_BYTES_MAX: usize = 64 << 10;

const SYNTAX: &str =
    "write cn, uri, or Kafka's mapping rules, such as DEFAULT or RULE:^CN=([^,]*),.*$/$1/L";

/// The attributes that a subject names by a keyword. Any other attribute appears as `number=#hexadecimal`.
const KEYWORDS: [&str; 9] = ["CN", "C", "L", "ST", "STREET", "O", "OU", "UID", "DC"];

/// Matches part of a subject, starting at an attribute value. In that part, an unescaped `=` can occur only after a `,`
/// or `+` has started the next attribute.
const FROM_VALUE: &str = r"(?:[^=]|\\=)*(?:[,+].*)?";

/// A list of mapping rules. A clone shares them.
#[derive(Clone, Debug)]
pub struct Mapping {
    text: Arc<str>,
    rules: Arc<[MappingRule]>,
}

#[derive(Debug)]
enum MappingRule {
    Default,
    Replace(Box<Replacement>),
}

#[derive(Debug)]
struct Replacement {
    pattern: Regex,
    /// The pattern, anchored at both ends.
    whole: Regex,
    template: Vec<Piece>,
    case: Case,
    /// Matches every name that the template can produce, regardless of the pattern. Used to keep a new naming from
    /// bypassing a Deny rule.
    possible_results: Regex,
    /// Like `possible_results`, but narrowed using the pattern's text. Used to recognize ACL rules that can never
    /// match.
    expected_results: Regex,
}

#[derive(PartialEq, Eq, Debug)]
enum Piece {
    Literal(char),
    Group(usize),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Case {
    Unchanged,
    Lower,
    Upper,
}

impl Mapping {
    /// Parses a list of mapping rules. Returns an error for a rule that cannot be parsed, whereas Kafka skips such a
    /// rule.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        if text.len() > TEXT_BYTES_MAX {
            return Err(format!("the rules may have at most {TEXT_BYTES_MAX} bytes"));
        }

        let is_separator = |character: char| character == ',' || character.is_whitespace();
        let mut rules = Vec::new();
        let mut rest = text.trim_start_matches(is_separator);
        while !rest.is_empty() || rules.is_empty() {
            let (rule, behind) = MappingRule::parse(rest)?;
            if !behind.trim_start().is_empty() && !behind.trim_start().starts_with(',') {
                return Err(SYNTAX.into());
            }
            rules.push(rule);
            rest = behind.trim_start_matches(is_separator);
        }
        Ok(Self { text: text.into(), rules: rules.into() })
    }

    pub(super) fn text(&self) -> &str {
        &self.text
    }

    /// Maps a subject to a name. Returns `None` if no rule matches the subject.
    pub(super) fn name_of(&self, subject: &str) -> Option<String> {
        if subject.len() > SUBJECT_BYTES_MAX {
            return None;
        }
        self.rules.iter().find_map(|rule| match rule {
            MappingRule::Default => Some(subject.into()),
            MappingRule::Replace(replacement) => replacement.apply(subject),
        })
    }

    pub(super) fn may_yield(&self, name: &str) -> bool {
        let is_expected = |replacement: &Replacement| {
            replacement.may_yield(name) && replacement.expected_results.is_match(name)
        };
        self.keeps_subject(name) || self.reachable_replacements().any(is_expected)
    }

    /// Whether this name can come only from a certificate whose subject is exactly this name.
    pub(super) fn yields_only_as_subject(&self, name: &str) -> bool {
        self.keeps_subject(name) && self.last_replacement_for(name).is_none()
    }

    /// Whether every subject that maps to this name is guaranteed to map to it under `next` too.
    pub(super) fn is_kept_by(&self, next: &Self, name: &str) -> bool {
        if self.keeps_subject(name) && !next.keeps_subject(name) {
            return false;
        }
        // The name is a whole subject, and only the new mapping rules produce it. A Deny rule for this name must
        // therefore have been added in preparation for the new mapping, so it must not block the switch.
        if next.keeps_subject(name) && !self.may_yield(name) {
            return true;
        }
        // We cannot tell which subjects a replacement rule maps to this name. So find the last rule that may produce
        // the name, and require that it and all earlier rules are unchanged.
        self.last_replacement_for(name)
            .is_none_or(|last| self.rules.get(..=last) == next.rules.get(..=last))
    }

    /// Whether the name is a subject that the rules leave unchanged.
    fn keeps_subject(&self, name: &str) -> bool {
        is_subject(name) && self.name_of(name).as_deref() == Some(name)
    }

    /// Index of the last rule that may turn a subject into this name.
    fn last_replacement_for(&self, name: &str) -> Option<usize> {
        let reachable = self.reachable_replacements();
        let yielding = reachable.enumerate().filter(|(_, replacement)| replacement.may_yield(name));
        yielding.map(|(index, _)| index).last()
    }

    /// The rules before the first `DEFAULT`.
    fn reachable_replacements(&self) -> impl Iterator<Item = &Replacement> {
        self.rules.iter().map_while(|rule| match rule {
            MappingRule::Default => None,
            MappingRule::Replace(replacement) => Some(&**replacement),
        })
    }
}

impl PartialEq for Mapping {
    fn eq(&self, other: &Self) -> bool {
        self.rules == other.rules
    }
}

impl Eq for Mapping {}

impl MappingRule {
    /// Parses the rule at the start of `text`. Returns the rule together with the remaining text.
    fn parse(text: &str) -> Result<(Self, &str), String> {
        if let Some(rest) = text.strip_prefix("DEFAULT") {
            return Ok((Self::Default, rest));
        }
        let rest = text.strip_prefix("RULE:").ok_or(SYNTAX)?;
        let (pattern, rest) = split_unescaped(rest, '/').ok_or(SYNTAX)?;
        let (template, rest) = split_unescaped(rest, '/').ok_or(SYNTAX)?;
        let (case, rest) = match rest.split_at_checked(1) {
            Some(("L", rest)) => (Case::Lower, rest),
            Some(("U", rest)) => (Case::Upper, rest),
            _ => (Case::Unchanged, rest),
        };
        Ok((Self::Replace(Box::new(Replacement::new(pattern, template, case)?)), rest))
    }
}

impl PartialEq for MappingRule {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Default, Self::Default) => true,
            (Self::Replace(own), Self::Replace(other)) => {
                own.pattern.as_str() == other.pattern.as_str()
                    && own.template == other.template
                    && own.case == other.case
            }
            _ => false,
        }
    }
}

impl Replacement {
    fn new(pattern_text: &str, template: &str, case: Case) -> Result<Self, String> {
        let compile = |text: &str| {
            let compiled = RegexBuilder::new(text).size_limit(COMPILED_BYTES_MAX).build();
            compiled
                .map_err(|error| format!("the pattern {pattern_text} is not supported ({error})"))
        };
        let pattern = compile(pattern_text)?;
        let group_count = pattern.captures_len() - 1;
        let template = parse_template(template, group_count)?;

        let results_with = |group: &str| {
            let mut results = String::from("(?s)^");
            for piece in &template {
                match *piece {
                    Piece::Literal(literal) => {
                        results += &regex_lite::escape(&case.apply(literal.to_string()));
                    }
                    Piece::Group(0) => results += ".*",
                    Piece::Group(_) => results += group,
                }
            }
            results
        };
        let possible_results = compile(&results_with(".*"))?;

        // Narrow down what a group can capture, where possible. If `$1` could be any whole subject, we could never
        // detect an ACL rule that names a subject but cannot match.
        let group = if groups_begin_values(pattern_text, group_count) { FROM_VALUE } else { ".*" };
        // If the match ends before the subject does, the rest of the subject stays in the name.
        let reaches_end = pattern_text.ends_with('$') || pattern_text.ends_with(".*");
        let end = if reaches_end && !pattern_text.contains('|') { "$" } else { "" };
        let expected_results = compile(&(results_with(group) + end))?;

        let whole = compile(&format!("^(?:{pattern_text})$"))?;
        Ok(Self { pattern, whole, template, case, possible_results, expected_results })
    }

    fn apply(&self, subject: &str) -> Option<String> {
        if !self.whole.is_match(subject) {
            return None;
        }
        let expand = |groups: &Captures<'_>| {
            let mut text = String::new();
            for piece in &self.template {
                match *piece {
                    Piece::Literal(literal) => text.push(literal),
                    Piece::Group(index) => {
                        text.extend(groups.get(index).map(|group| group.as_str()))
                    }
                }
            }
            text
        };
        // As in Kafka, no anchors are added to the pattern for the replacement. So a lazy pattern may replace only a
        // part of the subject.
        Some(self.case.apply(self.pattern.replace_all(subject, expand).into_owned()))
    }

    fn may_yield(&self, name: &str) -> bool {
        self.possible_results.is_match(name) && self.case.apply(name.into()) == name
    }
}

impl Case {
    fn apply(self, text: String) -> String {
        match self {
            Self::Unchanged => text,
            Self::Lower => text.to_lowercase(),
            Self::Upper => text.to_uppercase(),
        }
    }
}

/// Whether every group in a pattern directly follows a `=`, and is not repeated.
fn groups_begin_values(pattern: &str, group_count: usize) -> bool {
    let is_plain = !["=(?", ")*", ")+", "){"].iter().any(|text| pattern.contains(text));
    is_plain && pattern.matches("=(").count() == group_count
}

/// Parses a replacement as Java does: `\` escapes a character, and `$` consumes as many digits as still form a valid
/// group number.
fn parse_template(text: &str, group_count: usize) -> Result<Vec<Piece>, String> {
    let digit_of = |character: &char| character.to_digit(10).map(|digit| digit as usize);
    let mut pieces = Vec::new();
    let mut characters = text.chars().peekable();
    while let Some(character) = characters.next() {
        pieces.push(match character {
            '\\' => Piece::Literal(characters.next().ok_or(SYNTAX)?),
            '$' => {
                let first = characters.next().as_ref().and_then(digit_of);
                let Some(mut group) = first.filter(|group| *group <= group_count) else {
                    return Err(format!(
                        "each $ in {text} needs the number of a group of its pattern"
                    ));
                };
                while let Some(digit) = characters.peek().and_then(digit_of)
                    && group * 10 + digit <= group_count
                {
                    group = group * 10 + digit;
                    characters.next();
                }
                Piece::Group(group)
            }
            literal => Piece::Literal(literal),
        });
    }
    Ok(pieces)
}

/// Splits a string at the first separator that is not escaped by `\`.
fn split_unescaped(text: &str, separator: char) -> Option<(&str, &str)> {
    let mut characters = text.char_indices();
    while let Some((at, character)) = characters.next() {
        if character == separator {
            return Some((&text[..at], &text[at + separator.len_utf8()..]));
        }
        if character == '\\' {
            characters.next();
        }
    }
    None
}

/// Whether a broker could print a subject in this form. Other tools print spaces, slashes, and keywords such as
/// `EMAILADDRESS`.
fn is_subject(text: &str) -> bool {
    for separator in [',', '+'] {
        if let Some((first, rest)) = split_unescaped(text, separator) {
            return is_subject(first) && is_subject(rest);
        }
    }
    let Some((key, value)) = text.split_once('=') else { return false };
    let is_number = key.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    let is_known = KEYWORDS.contains(&key) || is_number && value.starts_with('#');
    let is_padded = value.starts_with(' ') || value.ends_with(' ') && !value.ends_with("\\ ");
    is_known && !is_padded && split_unescaped(value, '=').is_none()
}
