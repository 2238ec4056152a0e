//! The full-screen terminal. Only changed lines are sent, which keeps a slow connection usable.

use std::io::{self, Write};

use crossterm::cursor::{Hide, MoveTo, Show};
use crossterm::style::{PrintStyledContent, Stylize};
use crossterm::terminal::{self, Clear, ClearType, EnterAlternateScreen, LeaveAlternateScreen};
use crossterm::{execute, queue};

/// The terminal in full-screen mode. Dropping this value restores the screen and the terminal modes.
pub struct Terminal {
    shown: Vec<Line>,
}

#[derive(Clone, PartialEq, Eq, Default)]
pub struct Line {
    style: Style,
    text: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub enum Style {
    #[default]
    Plain,
    Heading,
    Selected,
    Alarm,
    Faint,
}

impl Style {
    pub fn of(self, text: impl Into<String>) -> Line {
        Line { style: self, text: text.into() }
    }
}

impl Terminal {
    pub fn enter() -> io::Result<Self> {
        terminal::enable_raw_mode()?;
        let entered = Self { shown: Vec::new() };
        execute!(io::stdout(), EnterAlternateScreen, Hide)?;
        Ok(entered)
    }

    /// Makes the next frame draw all lines.
    pub fn invalidate(&mut self) {
        self.shown.clear();
    }

    /// Draws the lines that `frame` returns for the terminal's width and height.
    pub fn draw(&mut self, frame: impl FnOnce(usize, usize) -> Vec<Line>) -> io::Result<()> {
        // A serial line or a new container reports no size.
        let (width, height) = terminal::size().ok().filter(|size| size.0 > 0).unwrap_or((80, 24));
        let (lines, mut bytes) = (frame(width.into(), height.into()), Vec::new());
        for (row, line) in (0..height).zip(&lines) {
            if self.shown.get(usize::from(row)) == Some(line) {
                continue;
            }
            let text: String = line
                .text
                .chars()
                .filter(|letter| !corelog_protocol::shell::is_deceptive(*letter))
                .take(width.into())
                .collect();
            let styled = match line.style {
                Style::Plain => text.stylize(),
                Style::Heading => text.bold(),
                Style::Selected => text.reverse(),
                Style::Alarm => text.red(),
                Style::Faint => text.dim(),
            };
            queue!(
                bytes,
                MoveTo(0, row),
                Clear(ClearType::CurrentLine),
                PrintStyledContent(styled)
            )?;
        }
        self.shown = lines;
        io::stdout().write_all(&bytes)?;
        io::stdout().flush()
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // Ignore errors, because both calls fail only if the terminal is gone.
        _ = execute!(io::stdout(), Show, LeaveAlternateScreen);
        _ = terminal::disable_raw_mode();
    }
}
