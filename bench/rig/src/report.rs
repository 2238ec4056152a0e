//! Formats tables and numbers as text.

use std::fmt;

/// A text table with headings. All columns except the first are right-aligned.
pub struct Table {
    /// The first row holds the headings.
    pub rows: Vec<Vec<String>>,
}

impl Table {
    /// `headings` are separated by `|`.
    pub fn new(headings: &str) -> Self {
        Self { rows: vec![headings.split('|').map(|heading| heading.trim().to_owned()).collect()] }
    }

    pub fn row(&mut self, cells: impl IntoIterator<Item = String>) {
        let row: Vec<_> = cells.into_iter().collect();
        assert_eq!(row.len(), self.rows[0].len(), "a row has as many cells as there are headings");
        self.rows.push(row);
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let width = |column: usize| self.rows.iter().map(|row| row[column].chars().count()).max();
        let widths: Vec<usize> = (0..self.rows[0].len()).filter_map(width).collect();
        for (index, row) in self.rows.iter().enumerate() {
            let mut line = format!("{:<1$}", row[0], widths[0]);
            for (cell, width) in row.iter().zip(&widths).skip(1) {
                line += &format!("  {cell:>width$}");
            }
            writeln!(f, "{}", line.trim_end())?;
            if index == 0 {
                writeln!(f, "{}", "-".repeat(line.chars().count()))?;
            }
        }
        Ok(())
    }
}

/// Figures that must stay within bounds on any host: counts and memory, but no rates or times.
pub struct Bounds {
    table: Table,
    are_all_met: bool,
}

impl Default for Bounds {
    fn default() -> Self {
        Self { table: Table::new("| figure | bound | met"), are_all_met: true }
    }
}

impl Bounds {
    pub fn at_most<T: PartialOrd>(&mut self, name: &str, figure: T, max: T, show: fn(T) -> String) {
        self.add(name, figure <= max, show(figure), format!("<= {}", show(max)));
    }

    pub fn at_least(&mut self, name: &str, figure: f64, min: f64, show: fn(f64) -> String) {
        self.add(name, figure >= min, show(figure), format!(">= {}", show(min)));
    }

    fn add(&mut self, name: &str, is_met: bool, figure: String, bound: String) {
        self.are_all_met &= is_met;
        self.table.row([name.into(), figure, bound, if is_met { "yes" } else { "NO" }.into()]);
    }

    /// Prints all figures. Returns whether every bound is met.
    pub fn report(&self) -> bool {
        print!("{}", self.table);
        self.are_all_met
    }

    /// Prints all figures, and fails unless every bound is met.
    pub fn require(&self) -> anyhow::Result<()> {
        anyhow::ensure!(self.report(), "a bound is not met: see the table above");
        Ok(())
    }
}

/// Formats a size as `1,284 MB`, where 1 MB is 10^6 bytes.
pub fn megabytes(bytes: u64) -> String {
    format!("{} MB", thousands(bytes as f64 / 1e6))
}

/// Formats a number with thousands separators: `1,284,000`.
pub fn thousands(number: f64) -> String {
    format!("{:.0}", indicatif::HumanFloatCount(number.abs()))
}

/// Like [`thousands`], but a number below 10 keeps two significant digits: `0.0034`.
pub fn with_two_digits(value: f64) -> String {
    match value > 0.0 && value < 10.0 {
        true => format!("{value:.*}", (1.0 - value.log10().floor()) as usize),
        false => thousands(value),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_line_up() {
        let mut table = Table::new("load | p50");
        table.row(["one".into(), "153 µs".into()]);
        table.row(["sixteen".into(), "9 µs".into()]);
        assert_eq!(
            table.to_string(),
            "load        p50\n---------------\none      153 µs\nsixteen    9 µs\n"
        );
    }

    #[test]
    fn thousands_have_commas() {
        assert_eq!(thousands(1_284_000.0), "1,284,000");
        assert_eq!(thousands(999.4), "999");
        assert_eq!(thousands(100_000.0), "100,000");
    }
}
