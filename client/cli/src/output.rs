//! Output on stdout: text and tables, or JSON. Write errors are returned, so that a closed pipe ends a command quietly
//! instead of with a panic.

use std::fs::{File, Permissions};
use std::io::{self, BufWriter, IsTerminal, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;

use comfy_table::{CellAlignment, Table, presets};
use serde::Serialize;

use crate::failure::{Failure, warn};

pub struct Output {
    pub json: bool,
    stdout: BufWriter<io::Stdout>,
}

/// Progress messages on stderr, unless the output is JSON. Repeated messages are dropped.
pub struct Progress {
    is_quiet: bool,
    last_line: String,
}

/// How a column of a table is aligned.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Column {
    Text,
    Number,
}

impl Output {
    pub fn new(json: bool) -> Self {
        Self { json, stdout: BufWriter::with_capacity(64 << 10, io::stdout()) }
    }

    pub fn is_terminal(&self) -> bool {
        io::stdout().is_terminal()
    }

    /// Gives the output mode 0600 if it is a file, before a secret is written to it.
    pub fn make_private(&self) {
        let Ok(file) = io::stdout().as_fd().try_clone_to_owned().map(File::from) else { return };
        if file.metadata().is_ok_and(|metadata| metadata.is_file())
            && let Err(error) = file.set_permissions(Permissions::from_mode(0o600))
        {
            warn(self.json, &format!("other users may be able to read the output file: {error}"));
        }
    }

    pub fn line(&mut self, text: &str) -> Result<(), Failure> {
        Ok(writeln!(self.stdout, "{text}")?)
    }

    pub fn bytes(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        Ok(self.stdout.write_all(bytes)?)
    }

    /// Writes a value as one line of JSON.
    pub fn json(&mut self, value: &impl Serialize) -> Result<(), Failure> {
        serde_json::to_writer(&mut self.stdout, value).map_err(io::Error::from)?;
        Ok(self.stdout.write_all(b"\n")?)
    }

    pub fn table(
        &mut self,
        columns: &[(&str, Column)],
        rows: impl IntoIterator<Item = Vec<String>>,
    ) -> Result<(), Failure> {
        table_lines(columns, rows).iter().try_for_each(|line| self.line(line))
    }

    pub fn progress(&self) -> Progress {
        Progress { is_quiet: self.json, last_line: String::new() }
    }

    pub fn flush(&mut self) -> Result<(), Failure> {
        Ok(self.stdout.flush()?)
    }
}

impl Progress {
    pub fn say(&mut self, line: String) {
        if !self.is_quiet && line != self.last_line {
            // The work continues even if stderr is closed.
            let _ = writeln!(io::stderr(), "{line}");
            self.last_line = line;
        }
    }
}

/// Formats a table: the headings, then one line per row.
pub fn table_lines(
    columns: &[(&str, Column)],
    rows: impl IntoIterator<Item = Vec<String>>,
) -> Vec<String> {
    let mut table = Table::new();
    table.load_preset(presets::NOTHING);
    table.set_header(columns.iter().map(|(name, _)| *name));
    for row in rows {
        table.add_row(row);
    }
    for (column, (_, kind)) in table.column_iter_mut().zip(columns) {
        column.set_padding((0, 2));
        if *kind == Column::Number {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table.lines().map(|line| line.trim_end().to_owned()).collect()
}
