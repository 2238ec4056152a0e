//! Lets tests compare the generated parts of `broker/docs` with their sources. With `UPDATE_DOCS=1`, the tests rewrite
//! those parts instead.
//!
//! A page has handwritten text around its generated parts. Each part is enclosed by `<!-- generated: NAME -->` and
//! `<!-- end -->`.

use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::{env, fs};

use clap::Command;

use crate::commands;

/// Checks one part of a page in `reference/`.
pub fn assert_part(page: &str, part: &str, text: &str) {
    assert_unchanged(&format!("reference/{page}"), |stored| {
        with_part(stored, part, text)
            .unwrap_or_else(|| panic!("{page} lacks the markers of {part}"))
    });
}

/// Checks a file that is generated as a whole.
pub fn assert_file(file: &str, text: &str) {
    assert_unchanged(file, |_| text.to_owned());
}

/// Checks a program's part of the commands page.
pub fn assert_commands(program: Command) {
    let name = program.get_name().to_owned();
    assert_part("commands.md", &name, &commands::render(program));
}

/// Checks a program's part of the errors page. `help` ends with a line for each exit code.
pub fn assert_exit_codes(program: &str, help: &str) {
    let (_, codes) = help.split_once("Exit codes:\n").expect("a list of exit codes");
    let rows = codes.lines().map(|line| {
        let (code, meaning) = line.trim().split_once("  ").expect("a code and its meaning");
        [code.to_owned(), meaning.to_owned()]
    });
    assert_part("errors.md", program, &table(["Exit code", "Meaning"], rows));
}

fn assert_unchanged(file: &str, generate: impl FnOnce(&str) -> String) {
    // Several tests of one program may write parts of the same page.
    static FILES: Mutex<()> = Mutex::new(());
    let _files = FILES.lock().unwrap_or_else(PoisonError::into_inner);

    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs").join(file);
    let stored = fs::read_to_string(&path).expect(file);
    let wanted = generate(&stored);
    if wanted != stored {
        assert!(
            env::var_os("UPDATE_DOCS").is_some(),
            "broker/docs/{file} is out of date: run `UPDATE_DOCS=1 cargo test --lib --bins reference_`"
        );
        fs::write(&path, wanted).expect(file);
    }
}

fn with_part(page: &str, part: &str, text: &str) -> Option<String> {
    const END: &str = "<!-- end -->";
    let start = format!("<!-- generated: {part} -->");
    let (before, rest) = page.split_once(&start)?;
    let (_, after) = rest.split_once(END)?;
    Some(format!("{before}{start}\n\n{}\n\n{END}{after}", text.trim()))
}

/// Returns a table of a struct's fields or an enum's variants, with their doc comments. `source` is the text of the file
/// that defines the type. Names are in snake case, and fields that serde skips are left out.
pub fn key_table(
    source: &str,
    type_name: &str,
    default_of: impl Fn(&str) -> Option<String>,
) -> String {
    let heads = [format!("pub struct {type_name} {{"), format!("pub enum {type_name} {{")];
    let head = heads.iter().find(|head| source.contains(head.as_str())).expect(type_name);
    let body = source.lines().skip_while(|line| *line != head.as_str()).skip(1);

    let (mut rows, mut comment, mut is_skipped) = (Vec::new(), String::new(), false);
    for line in body.take_while(|line| *line != "}") {
        // The fields of a variant are indented further, and so match none of the cases below.
        let line = line.strip_prefix("    ").unwrap_or_default();
        if let Some(words) = line.strip_prefix("///") {
            comment += words;
        } else if line == "#[serde(skip)]" {
            is_skipped = true;
        } else if line.starts_with(char::is_alphabetic) {
            let name = line.trim_start_matches("pub ").split([':', ' ', ',']).next();
            let key = snake_case(name.unwrap_or_default());
            assert!(!comment.is_empty(), "`{key}` in {type_name} needs a doc comment");
            if !is_skipped {
                let default = default_of(&key).unwrap_or_default();
                rows.push([format!("`{key}`"), comment.clone(), default]);
            }
            comment.clear();
            is_skipped = false;
        }
    }
    table(["Name", "Meaning", "Default"], rows)
}

fn snake_case(name: &str) -> String {
    let mut snake = String::new();
    for letter in name.chars() {
        if letter.is_uppercase() && !snake.is_empty() {
            snake.push('_');
        }
        snake.push(letter.to_ascii_lowercase());
    }
    snake
}

/// Returns a table followed by an empty line, or nothing if there are no rows. A column without any text is left out.
pub fn table<const N: usize>(
    headings: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    let rows: Vec<_> = rows.into_iter().collect();
    if rows.is_empty() {
        return String::new();
    }

    let has_text = |column: &usize| rows.iter().any(|row| !row[*column].is_empty());
    let head = [headings.map(String::from), ["---"; N].map(String::from)];
    let mut text = String::new();
    for row in head.iter().chain(&rows) {
        for column in (0..N).filter(has_text) {
            let words: Vec<_> = row[column].split_whitespace().collect();
            text += &format!("| {} ", prose(&words.join(" ")).replace('|', "\\|"));
        }
        text += "|\n";
    }
    text + "\n"
}

/// Escapes the characters that Markdown would interpret as a tag, emphasis or an escape. Text between backticks is left
/// alone.
pub fn prose(text: &str) -> String {
    let mut escaped = String::new();
    let mut is_code = false;
    for letter in text.chars() {
        is_code ^= letter == '`';
        if !is_code && matches!(letter, '<' | '*' | '\\') {
            escaped.push('\\');
        }
        escaped.push(letter);
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_named_part_of_a_page_is_replaced() {
        let page = |text| {
            format!("<!-- generated: a -->1<!-- end -->2<!-- generated: b -->{text}<!-- end -->3")
        };
        assert_eq!(with_part(&page("old"), "b", "new"), Some(page("\n\nnew\n\n")));
        assert_eq!(with_part(&page("old"), "c", "new"), None);
    }

    #[test]
    fn key_table_has_the_documented_names_that_serde_reads() {
        let source = [
            "pub enum Fault {",
            "    /// Slows",
            "    /// a disk.",
            "    SlowDisk {",
            "        iops: u32,",
            "    },",
            "    /// Internal.",
            "    #[serde(skip)]",
            "    Other,",
            "}",
        ];
        assert_eq!(
            key_table(&source.join("\n"), "Fault", |_| None),
            "| Name | Meaning |\n| --- | --- |\n| `slow_disk` | Slows a disk. |\n\n"
        );
    }

    #[test]
    fn cell_cannot_break_its_table() {
        let text = table(["A", "Empty"], [["<a>|\n`<b>`".into(), String::new()]]);
        assert_eq!(text, "| A |\n| --- |\n| \\<a>\\| `<b>` |\n\n");
    }
}
