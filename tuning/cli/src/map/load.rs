//! The table below the map. For each core of a running cluster, it shows which topics put load on that core.

use crate::cluster::{Observed, Shard};
use crate::layout::Layout;
use crate::probe::Section;
use crate::text::bandwidth;

const TOPICS_SHOWN: usize = 3;

pub fn section(observed: &Observed, layout: Option<&Layout>) -> Section {
    let row = |shard: &Shard| {
        // If the layout has a different number of shards, this broker is not running that layout.
        let shard_count = observed.shards_of(shard.broker).count();
        let layout = layout.filter(|layout| layout.cores.len() == shard_count);
        let core = layout.and_then(|layout| layout.cores.get(shard.shard));
        vec![
            shard.broker.to_string(),
            shard.shard.to_string(),
            core.map_or_else(|| "?".to_owned(), usize::to_string),
            shard.pool.clone().unwrap_or_else(|| "-".to_owned()),
            format!("{} %", shard.busy_percent),
            topics(shard),
        ]
    };
    Section {
        title: if layout.is_some() {
            "Load"
        } else {
            "Load (name the brokers' layout to see their cores)"
        },
        header: ["broker", "shard", "core", "pool", "busy", "topics"].map(String::from).to_vec(),
        rows: observed.shards.iter().map(row).collect(),
    }
}

fn topics(shard: &Shard) -> String {
    let shown = shard.topics.iter().take(TOPICS_SHOWN);
    let mut parts: Vec<String> =
        shown.map(|topic| format!("{} {}", topic.name, bandwidth(topic.rates.bytes()))).collect();
    if shard.topics.len() > TOPICS_SHOWN {
        parts.push(format!("{} more", shard.topics.len() - TOPICS_SHOWN));
    }
    parts.join(", ")
}
