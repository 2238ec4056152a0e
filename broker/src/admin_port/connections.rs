//! The console's list of accounts and connected clients.

use std::sync::Arc;

use corelog_admin::clients::{Account, Connection, busiest_first, largest_accounts};
use corelog_admin::results;

use super::Site;
use super::api::{ListQuery, Page};
use super::http::HttpError;
use super::viewer::Viewer;

/// Maximum number of accounts in the list. The filter can be used to find others.
const ACCOUNTS_SHOWN: usize = 10;

results! {
    struct ClientsView(page: Page<Connection>, omitted: usize, unreachable: Vec<u32>, accounts: Vec<Account>) {
        #[serde(flatten)]
        page: Page<Connection>,
        /// Number of less active connections that were omitted from the list. They can be found only with a filter.
        omitted: usize,
        /// The brokers that did not respond.
        unreachable: Vec<u32>,
        /// The ten largest accounts that match the filter.
        accounts: Vec<Account>,
    }
}

/// Queries each reachable broker directly, so no quorum is needed.
pub fn list(
    site: &Arc<Site>,
    viewer: &Viewer,
    ListQuery { filter, skip }: ListQuery,
) -> Result<ClientsView, HttpError> {
    viewer.require_cluster()?;
    let mut replies = Vec::new();
    let mut unreachable = Vec::new();
    for (broker, reply) in site.ask_brokers(|admin| admin.list_clients(&filter))? {
        match reply {
            Ok(reply) => replies.push((broker, reply)),
            Err(error) if error.status() == 400 => return Err(error),
            Err(_) => unreachable.push(broker.0),
        }
    }

    let mut accounts = largest_accounts(&replies);
    accounts.truncate(ACCOUNTS_SHOWN);

    let total: usize = replies.iter().map(|(_, reply)| reply.total as usize).sum();
    let all = busiest_first(replies);
    Ok(ClientsView::of(
        Page::of(&all, skip, Clone::clone),
        total.saturating_sub(all.len()),
        unreachable,
        accounts,
    ))
}
