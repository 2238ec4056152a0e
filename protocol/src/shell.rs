//! Shell quoting for the commands that are shown to an operator.

use std::fmt::Write;

/// Formats a command for an operator to paste, in backticks. Each argument becomes one quoted word.
///
/// The template cannot capture variables, so no name gets into the command unquoted.
#[macro_export]
macro_rules! command {
    ($template:literal $(, $word:expr)* $(,)?) => {
        $crate::shell::fill($template, &[$(format!("{}", $word)),*])
    };
}

/// Implements [`command!`]. A word with a leading hyphen would be read as an option, so it is joined to its option by
/// `=`, or else the positional arguments move behind `--`. The template must have its options last.
#[doc(hidden)]
pub fn fill(template: &str, words: &[String]) -> String {
    let (mut words, mut tokens) = (words.iter(), Vec::<String>::new());
    let (mut positional, mut needs_separator) = (0..0, false);
    for (index, token) in template.split(' ').enumerate() {
        let is_hyphenated = token.starts_with("{}")
            && words.as_slice().first().is_some_and(|word| word.starts_with('-'));
        let filled = token
            .split("{}")
            .map(String::from)
            .reduce(|done, rest| done + &quoted(words.next().map_or("", String::as_str)) + &rest);
        let filled = filled.unwrap_or_default();

        if positional.end == index && !token.starts_with('-') {
            let is_subcommand = positional.is_empty() && token.starts_with(char::is_lowercase);
            positional = positional.start + usize::from(is_subcommand)..index + 1;
            needs_separator |= is_hyphenated;
        } else if let Some(option) = tokens.last_mut().filter(|_| is_hyphenated) {
            *option += &format!("={filled}");
            continue;
        }
        tokens.push(filled);
    }
    if needs_separator {
        let moved: Vec<_> = tokens.drain(positional).collect();
        tokens.extend(["--".into()].into_iter().chain(moved));
    }
    format!("`{}`", tokens.join(" "))
}

/// Replaces the characters of a message that [`is_deceptive`] rejects. Further lines are marked, so that a line break
/// in a name cannot forge another message.
pub fn printable(message: &str) -> String {
    let lines: Vec<_> = message.lines().map(|line| line.replace(is_deceptive, "?")).collect();
    lines.join("\n  | ")
}

/// Whether a character can control a terminal, reverse the text after it, or make two names look the same.
pub fn is_deceptive(letter: char) -> bool {
    let changes_direction =
        matches!(letter, '\u{61c}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    let is_invisible = matches!(
        letter,
        '\u{200b}'..='\u{200f}' | '\u{2028}' | '\u{2029}' | '\u{2060}' | '\u{feff}'
    );
    letter.is_control() || changes_direction || is_invisible
}

/// Quotes a word for a shell, if necessary.
///
/// Group and member names are chosen by clients, so they may contain characters that control a terminal or hide part of
/// the command. Such a word is written with `$'…'` escapes.
pub fn quoted(word: &str) -> String {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "._-/:,+=@".contains(letter);
    let is_visible =
        |letter: char| letter.is_ascii_graphic() || letter == ' ' || letter.is_alphanumeric();
    // A leading = is special in zsh.
    if !word.is_empty() && !word.starts_with('=') && word.chars().all(is_plain) {
        return word.into();
    }
    if word.chars().all(is_visible) {
        return format!("'{}'", word.replace('\'', r"'\''"));
    }
    let mut escaped = String::from("$'");
    for letter in word.chars() {
        if is_visible(letter) && !matches!(letter, '\'' | '\\' | '!') {
            escaped.push(letter);
        } else if letter == '\0' {
            // An argument cannot contain this byte. The shell would truncate the word here, so the word would name
            // something else.
            escaped.push_str("<NUL>");
        } else {
            for byte in letter.to_string().bytes() {
                _ = write!(escaped, "\\x{byte:02x}");
            }
        }
    }
    escaped + "'"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn word_with_a_zero_byte_does_not_become_its_prefix() {
        assert_eq!(quoted("g\0x"), "$'g<NUL>x'");
    }

    #[test]
    fn name_with_a_leading_hyphen_does_not_become_an_option() {
        let advice = |group: &str, queue: &str| {
            command!("corelog group reset {} TOPIC --queue {} --to offset:{}", group, queue, 7)
        };
        assert_eq!(advice("a b", "q"), "`corelog group reset 'a b' TOPIC --queue q --to offset:7`");
        assert_eq!(
            advice("--yes", "-q"),
            "`corelog group reset --queue=-q --to offset:7 -- --yes TOPIC`"
        );
    }

    #[test]
    fn line_break_in_a_name_does_not_start_a_line_of_advice() {
        assert_eq!(printable("no group a\n  fix: x\x1b"), "no group a\n  |   fix: x?");
    }

    #[test]
    fn shell_reads_every_word_back_unchanged() {
        for word in [
            "",
            "plain",
            "a b",
            "it's",
            "$(id) `id` \\ \"!",
            "line\nend\x1b[201~'",
            "\u{202e}größe",
            "*",
        ] {
            let script = format!("printf %s {}", quoted(word));
            assert!(!script.contains(|letter: char| letter.is_control() || letter == '\u{202e}'));
            let output = std::process::Command::new("bash").args(["-c", &script]).output().unwrap();
            assert_eq!(String::from_utf8(output.stdout).unwrap(), word);
        }
    }
}
