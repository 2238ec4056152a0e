//! The table of shards. Columns have fixed widths, so that changing figures do not shift the layout.

use std::cmp::Reverse;

use clap::ValueEnum;
use corelog_admin::figures::{ShardFigures, percent};
use corelog_admin::units::{bytes, count};

use super::readings::Snapshot;
use crate::status::micros;

#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum Column {
    Shard,
    Busy,
    Stolen,
    Queue,
    Records,
    In,
    Out,
    Commits,
    P50,
    P99,
    Flush,
    Lanes,
    Memory,
    Topics,
}

/// Width in characters for a shard's pool and busiest topics.
const TOPICS_WIDTH: usize = 26;

/// On a narrow terminal, columns are dropped in this order.
const DISPENSABLE: [Column; 10] = {
    use Column::*;
    [Commits, P50, Stolen, Out, In, Topics, Lanes, Flush, Memory, Queue]
};

impl Column {
    /// The columns that fit this width. The sort column is always included.
    pub fn fitting(width: usize, sorted: Self) -> Vec<Self> {
        let mut columns = Self::value_variants().to_vec();
        for dropped in DISPENSABLE.into_iter().filter(|it| *it != sorted) {
            if columns.iter().map(|it| it.heading().1).sum::<usize>() > width {
                columns.retain(|it| *it != dropped);
            }
        }
        columns
    }

    /// The column that is `by` positions to the right of this one, wrapping around at the end.
    pub fn moved(self, by: isize) -> Self {
        let all = Self::value_variants();
        all[(self as isize + by).rem_euclid(all.len() as isize) as usize]
    }

    /// All shards, with the largest value of this column first.
    pub fn sort(self, snapshot: &Snapshot) -> Vec<&ShardFigures> {
        let mut shards: Vec<_> = snapshot.shards().collect();
        shards.sort_by_key(|shard| (Reverse(self.value(shard)), shard.id()));
        shards
    }

    /// Title and width.
    fn heading(self) -> (&'static str, usize) {
        match self {
            Self::Shard => ("SHARD", 6),
            Self::Busy => ("BUSY", 12),
            Self::Stolen => ("STOLEN", 8),
            Self::Queue => ("QUEUE", 7),
            Self::Records => ("RECORDS/S", 11),
            Self::In => ("IN/S", 11),
            Self::Out => ("OUT/S", 11),
            Self::Commits => ("COMMITS/S", 11),
            Self::P50 => ("P50", 9),
            Self::P99 => ("P99", 9),
            Self::Flush => ("FLUSH P99", 11),
            Self::Lanes => ("LEADS", 7),
            Self::Memory => ("MEM", 6),
            Self::Topics => ("[POOL] TOPICS", 2 + TOPICS_WIDTH),
        }
    }

    fn value(self, shard: &ShardFigures) -> u64 {
        match self {
            Self::Shard => 0,
            Self::Busy => shard.busy_percent,
            Self::Stolen => shard.stolen_percent,
            Self::Queue => shard.queue,
            Self::Records => shard.per_second.records_in,
            Self::In => shard.per_second.bytes_in,
            Self::Out => shard.per_second.bytes_out,
            Self::Commits => shard.per_second.commits,
            Self::P50 => shard.produce.p50_us,
            Self::P99 => shard.produce.p99_us,
            Self::Flush => shard.commits.flush_p99_us,
            Self::Lanes => shard.lanes_led,
            Self::Topics => shard.topics.len() as u64,
            Self::Memory => percent(shard.memory_used_bytes, shard.memory_budget_bytes),
        }
    }

    fn text(self, shard: &ShardFigures) -> String {
        let value = self.value(shard);
        match self {
            Self::Shard => format!("{}/{}", shard.broker, shard.shard),
            Self::Busy => format!("{} {value:>3}%", bar(value, 5)),
            Self::Stolen | Self::Memory => format!("{value}%"),
            Self::Queue | Self::Records | Self::Commits => count(value),
            Self::In | Self::Out => bytes(value),
            Self::P50 | Self::P99 | Self::Flush => micros(value),
            Self::Topics => topics_text(shard),
            Self::Lanes => format!("{value}/{}", shard.lanes),
        }
    }
}

pub fn headings(columns: &[Column], sorted: Column) -> String {
    line(columns, |it| format!("{}{}", if it == sorted { "▼" } else { "" }, it.heading().0))
}

pub fn row(columns: &[Column], shard: &ShardFigures) -> String {
    line(columns, |it| it.text(shard))
}

fn line(columns: &[Column], text: impl Fn(Column) -> String) -> String {
    let cell = |&column: &Column| match column {
        Column::Topics => format!("  {}", text(column)),
        _ => format!("{:>1$}", text(column), column.heading().1),
    };
    columns.iter().map(cell).collect()
}

/// Returns `[fast] ticks quotes`, truncated to the width of the column.
fn topics_text(shard: &ShardFigures) -> String {
    let pool = shard.pool.iter().map(|pool| format!("[{pool}]"));
    let words: Vec<String> =
        pool.chain(shard.topics.iter().map(|load| load.topic.clone())).collect();
    match words.join(" ") {
        text if text.is_empty() => "-".into(),
        text if text.len() <= TOPICS_WIDTH => text,
        text => text.chars().take(TOPICS_WIDTH - 1).chain(['…']).collect(),
    }
}

/// Draws a percentage of at most 100 as a bar that is this many cells wide.
pub fn bar(percent: u64, cells: usize) -> String {
    let filled = (percent as usize * cells + 50) / 100;
    "■".repeat(filled) + &"·".repeat(cells - filled)
}
