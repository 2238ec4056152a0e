//! Exports the resources that accounts share, and their largest holders.
//!
//! Clients choose the names of accounts, so only a few of them get series.

use corelog_driver::monitor::Results;
use corelog_protocol::message::AccountUse;

use super::exposition::Exposition;

const ACCOUNTS_MAX: usize = 20;

pub fn write(page: &mut Exposition, results: &Results, count_max: usize) {
    page.family(
        "resource_fill_ratio",
        "Nearness of a shared resource to its first refusal, from 0 to 1.",
    );
    for used in &results.reporter.resources {
        page.sample(
            &[("shard", &used.shard), ("resource", &used.resource.name())],
            ratio(used.fill_percent()),
        );
    }

    let parts = results.reporter.inventories.iter().flat_map(|inventory| &inventory.accounts);
    let mut accounts = AccountUse::join(parts.cloned());
    accounts.truncate(count_max.min(ACCOUNTS_MAX));

    page.family(
        "account_share_ratio",
        "Used part of an account's share, in its fullest resource and shard.",
    );
    for used in &accounts {
        page.sample(&[("account", &used.account)], ratio(used.share_percent));
    }

    page.family(
        "account_work_cores",
        "Estimated processor time per second that an account has lately caused.",
    );
    for used in &accounts {
        page.sample(&[("account", &used.account)], ratio(used.work_percent));
    }

    page.family("account_connections", "Open connections of an account.");
    for used in &accounts {
        page.sample(&[("account", &used.account)], used.connections);
    }

    page.family("account_memory_bytes", "Memory that an account holds.");
    for used in &accounts {
        for (purpose, bytes) in used.memory_by_use() {
            page.sample(&[("account", &used.account), ("use", &purpose)], bytes);
        }
    }
}

fn ratio(percent: impl Into<f64>) -> f64 {
    percent.into() / 100.0
}
