//! Output on stdout: text and tables, or JSON. Write errors are returned, so that a closed pipe ends a command quietly
//! instead of with a panic.

use std::fmt;
use std::fs::{File, Permissions};
use std::io::{self, BufWriter, IsTerminal, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;

use comfy_table::{CellAlignment, Table, presets};
use corelog_protocol::shell::is_deceptive;
use serde::Serialize;
use serde_json::{Value, json};

use crate::failure::{Result, warn};

pub struct Output {
    pub json: bool,
    stdout: BufWriter<io::Stdout>,
}

/// Progress messages on stderr, unless the output is JSON. Repeated messages are dropped.
pub struct Progress {
    is_quiet: bool,
    last_line: String,
}

impl Output {
    pub fn new(json: bool) -> Self {
        Self { json, stdout: BufWriter::with_capacity(64 << 10, io::stdout()) }
    }

    pub fn is_terminal(&self) -> bool {
        io::stdout().is_terminal()
    }

    /// If the output is a file, sets its mode to 0600 before a secret is written to it.
    pub fn make_private(&self) {
        let Ok(file) = io::stdout().as_fd().try_clone_to_owned().map(File::from) else { return };
        if file.metadata().is_ok_and(|metadata| metadata.is_file())
            && let Err(error) = file.set_permissions(Permissions::from_mode(0o600))
        {
            warn(self.json, &format!("other users may be able to read the output file: {error}"));
        }
    }

    pub fn line(&mut self, text: &str) -> Result<()> {
        Ok(writeln!(self.stdout, "{text}")?)
    }

    /// Lets `writeln!` write to the output.
    pub fn write_fmt(&mut self, text: fmt::Arguments<'_>) -> Result<()> {
        Ok(self.stdout.write_fmt(text)?)
    }

    /// Prints a non-fatal problem on stderr.
    pub fn warn(&self, message: impl AsRef<str>) {
        warn(self.json, message.as_ref());
    }

    pub fn bytes(&mut self, bytes: &[u8]) -> Result<()> {
        Ok(self.stdout.write_all(bytes)?)
    }

    /// Writes a value as one line of JSON.
    pub fn json(&mut self, value: &impl Serialize) -> Result<()> {
        serde_json::to_writer(&mut self.stdout, value).map_err(io::Error::from)?;
        Ok(self.stdout.write_all(b"\n")?)
    }

    /// Writes a result as JSON or as text. An empty text is not printed.
    pub fn result<T: Serialize>(
        &mut self,
        value: &T,
        text: impl FnOnce(&T) -> String,
    ) -> Result<()> {
        if self.json {
            return self.json(value);
        }
        text(value).lines().try_for_each(|line| self.line(&line.replace(is_deceptive, "?")))
    }

    pub fn table(
        &mut self,
        columns: &[impl AsRef<str>],
        rows: impl IntoIterator<Item = Vec<String>>,
    ) -> Result<()> {
        self.line(&table(columns, rows))
    }

    pub fn progress(&self) -> Progress {
        Progress { is_quiet: self.json, last_line: String::new() }
    }

    pub fn flush(&mut self) -> Result<()> {
        Ok(self.stdout.flush()?)
    }
}

impl Progress {
    pub fn say(&mut self, line: String) {
        if !self.is_quiet && line != self.last_line {
            show_progress(&line);
            self.last_line = line;
        }
    }
}

/// Prints a line on stderr. The work continues even if stderr is closed.
pub fn show_progress(line: &str) {
    let _ = writeln!(io::stderr(), "{}", line.replace(is_deceptive, "?"));
}

/// Builds the cells of one table row from displayable values of any type.
macro_rules! row {
    ($($cell:expr),* $(,)?) => { vec![$($cell.to_string()),*] };
}
pub(crate) use row;

/// Formats a table: the headings, then one line per row.
///
/// As in `format!`, a `>` aligns to the right: `["TOPIC", ">PARTITIONS"]`.
pub fn table(columns: &[impl AsRef<str>], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_header(columns.iter().map(|heading| heading.as_ref().trim_start_matches('>')));
    for row in rows {
        table.add_row(row.iter().map(|text| shown(text)));
    }
    for (column, heading) in table.column_iter_mut().zip(columns) {
        column.set_padding((0, 2));
        if heading.as_ref().starts_with('>') {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table.trim_fmt()
}

/// Formats results as a table. `fields` has the JSON names of the table's columns, separated by spaces. Returns an
/// empty string if there are no rows.
pub fn table_of(fields: &str, rows: &[impl Serialize]) -> String {
    if rows.is_empty() {
        return String::new();
    }
    let rows: Vec<Value> = rows.iter().map(|row| json!(row)).collect();
    let heading = |field: &str| {
        let has_numbers = rows.iter().any(|row| row[field].is_number());
        format!("{}{}", if has_numbers { ">" } else { "" }, field.to_uppercase())
    };

    let columns: Vec<_> = fields.split(' ').map(heading).collect();
    let cells = rows.iter().map(|row| fields.split(' ').map(|field| cell(&row[field])).collect());
    table(&columns, cells)
}

/// Replaces deceptive characters with `?`, because names and texts come from other clients and could otherwise mislead
/// the operator. An empty text is shown as `-`.
pub fn shown(text: &str) -> String {
    if text.is_empty() { "-".into() } else { text.replace(is_deceptive, "?") }
}

pub fn cell(value: &Value) -> String {
    match value {
        Value::String(text) => shown(text),
        Value::Array(items) => items.iter().map(cell).collect::<Vec<_>>().join(","),
        Value::Number(number) => number.to_string(),
        _ => String::new(),
    }
}

/// Joins texts with newlines, skipping empty ones.
pub fn lines(texts: impl IntoIterator<Item = String>) -> String {
    texts.into_iter().filter(|text| !text.is_empty()).collect::<Vec<_>>().join("\n")
}
