//! The view state, which key presses change, and the lines to display. Does no I/O.

use corelog_admin::figures::Rates;
use corelog_admin::units::{count, rate};
use crossterm::event::KeyCode;

use super::columns::{Column, headings, row};
use super::detail;
use super::readings::Snapshot;
use super::terminal::{Line, Style};

pub struct View {
    snapshot: Snapshot,
    is_paused: bool,
    sorted: Column,
    /// The broker and shard under the cursor. `None` means the first row.
    selected: Option<(u32, u16)>,
    page: Page,
}

#[derive(Clone, Copy)]
enum Page {
    Shards,
    Detail { id: (u32, u16), scrolled: usize },
}

impl View {
    pub fn new(sorted: Column) -> Self {
        Self {
            snapshot: Snapshot::default(),
            is_paused: false,
            sorted,
            selected: None,
            page: Page::Shards,
        }
    }

    pub fn update(&mut self, latest: &Snapshot) {
        if !self.is_paused {
            self.snapshot.clone_from(latest);
        }
    }

    pub fn on_key(&mut self, key: KeyCode) {
        match (key, self.page) {
            (KeyCode::Char('p' | ' '), _) => self.is_paused = !self.is_paused,
            (KeyCode::Up | KeyCode::Char('k'), _) => self.move_by(-1),
            (KeyCode::Down | KeyCode::Char('j'), _) => self.move_by(1),
            (KeyCode::PageUp, _) => self.move_by(-10),
            (KeyCode::PageDown, _) => self.move_by(10),
            (KeyCode::Left | KeyCode::Char('<'), Page::Shards) => {
                self.sorted = self.sorted.moved(-1)
            }
            (KeyCode::Right | KeyCode::Char('>'), Page::Shards) => {
                self.sorted = self.sorted.moved(1)
            }
            (KeyCode::Enter, Page::Shards) => {
                self.move_by(0);
                self.page =
                    self.selected.map_or(Page::Shards, |id| Page::Detail { id, scrolled: 0 });
            }
            (KeyCode::Esc | KeyCode::Enter | KeyCode::Left, _) => self.page = Page::Shards,
            _ => {}
        }
    }

    fn move_by(&mut self, rows: isize) {
        if let Page::Detail { scrolled, .. } = &mut self.page {
            *scrolled = scrolled.saturating_add_signed(rows);
            return;
        }
        let shards = self.sorted.sort(&self.snapshot);
        let next = shards.get(self.cursor().saturating_add_signed(rows)).or(shards.last());
        self.selected = next.map(|shard| shard.id());
    }

    fn cursor(&self) -> usize {
        self.sorted
            .sort(&self.snapshot)
            .iter()
            .position(|shard| Some(shard.id()) == self.selected)
            .unwrap_or(0)
    }

    pub fn lines(&mut self, width: usize, height: usize) -> Vec<Line> {
        let state = if self.is_paused { "PAUSED" } else { "corelog top" };
        let mut lines = vec![Style::Heading.of(format!("{state}: {}", totals(&self.snapshot)))];
        lines.extend(self.snapshot.failures().map(|text| Style::Alarm.of(text)));
        lines.push(Line::default());
        let room = height.saturating_sub(lines.len() + 1);
        let keys = match &mut self.page {
            Page::Shards => {
                lines.extend(self.table(width, room.saturating_sub(1)));
                "q quit   p pause   ←→ sort   ↑↓ select   Enter details"
            }
            Page::Detail { id, scrolled } => {
                let page = detail::lines(&self.snapshot, *id).unwrap_or_default();
                *scrolled = page.len().saturating_sub(room).min(*scrolled);
                lines.extend(page.into_iter().skip(*scrolled));
                "q quit   p pause   ↑↓ scroll   Esc back"
            }
        };
        lines.resize(height.saturating_sub(1), Line::default());
        lines.push(Style::Faint.of(keys));
        lines
    }

    /// The headings, followed by the shards on the page that contains the cursor.
    fn table(&self, width: usize, rows: usize) -> Vec<Line> {
        let (columns, cursor) = (Column::fitting(width, self.sorted), self.cursor());
        let mut lines = vec![Style::Heading.of(headings(&columns, self.sorted))];
        let shards = self.sorted.sort(&self.snapshot);
        for (at, shard) in shards.iter().enumerate().skip(cursor - cursor % rows.max(1)) {
            let style = if at == cursor { Style::Selected } else { Style::Plain };
            lines.push(style.of(row(&columns, shard)));
        }
        lines
    }
}

/// The totals over all shards, in one line.
pub fn totals(snapshot: &Snapshot) -> String {
    if snapshot.is_pending() {
        return "measuring".into();
    }
    let sum = |of: fn(&Rates) -> u64| {
        snapshot.shards().map(|shard| of(&shard.per_second)).fold(0, u64::saturating_add)
    };
    let all = snapshot.brokers.len();
    format!(
        "{} of {all} brokers, {} records/s, in {}, out {}",
        all - snapshot.failures().count(),
        count(sum(|rates| rates.records_in)),
        rate(sum(|rates| rates.bytes_in)),
        rate(sum(|rates| rates.bytes_out))
    )
}
