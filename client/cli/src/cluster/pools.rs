//! `corelog cluster pools`: the pools of reserved cores.

use corelog_admin::cluster::{Pool, PoolOnBroker};

use crate::output::lines;

pub fn text(pools: &[Pool]) -> String {
    if pools.is_empty() {
        return "no pools: the brokers' setting `pools` reserves cores for some topics".into();
    }

    let mut text = Vec::new();
    for Pool { name, brokers, lanes, topics } in pools {
        text.push(format!("pool {name}"));
        for PoolOnBroker { broker, shards, disk } in brokers {
            let disk = disk.map(|disk| format!("; disk {disk}")).unwrap_or_default();
            text.push(format!("  shards on broker {broker}: {}{disk}", listed(shards)));
        }
        text.push(format!("  lanes: {}", listed(lanes)));
        text.push(format!("  topics: {}", listed(topics)));
    }
    lines(text)
}

fn listed(items: impl IntoIterator<Item: ToString>) -> String {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    if items.is_empty() { "none".into() } else { items.join(", ") }
}
