//! Exports metrics for the resources that are shared among accounts, and for the largest holders of each resource.
//!
//! Clients choose the account names, so only a few accounts get their own series.

use corelog_driver::monitor::Results;
use corelog_protocol::message::AccountUse;

use super::exposition::Exposition;
use super::families;

const ACCOUNTS_MAX: usize = 20;

pub fn write(page: &mut Exposition, results: &Results, count_max: usize) {
    page.family(families::RESOURCE_FILL_RATIO);
    for used in &results.reporter.resources {
        page.sample(
            &[("shard", &used.shard), ("resource", &used.resource.name())],
            ratio(used.fill_percent()),
        );
    }

    let parts = results.reporter.inventories.iter().flat_map(|inventory| &inventory.accounts);
    let mut accounts = AccountUse::join(parts.cloned());
    accounts.truncate(count_max.min(ACCOUNTS_MAX));

    page.family(families::ACCOUNT_SHARE_RATIO);
    for used in &accounts {
        page.sample(&[("account", &used.account)], ratio(used.share_percent));
    }

    page.family(families::ACCOUNT_WORK_CORES);
    for used in &accounts {
        page.sample(&[("account", &used.account)], ratio(used.work_percent));
    }

    page.family(families::ACCOUNT_CONNECTIONS);
    for used in &accounts {
        page.sample(&[("account", &used.account)], used.connections);
    }

    page.family(families::ACCOUNT_MEMORY_BYTES);
    for used in &accounts {
        for (purpose, bytes) in used.memory_by_use() {
            page.sample(&[("account", &used.account), ("use", &purpose)], bytes);
        }
    }
}

fn ratio(percent: impl Into<f64>) -> f64 {
    percent.into() / 100.0
}
