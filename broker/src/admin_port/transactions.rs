//! The console's list of open transactions.

use std::sync::Arc;

use corelog::access::Operation;
use corelog::transaction::TRANSACTIONS_TOPIC;
use corelog_admin::results;
use corelog_admin::transaction::Transaction;
use corelog_controller::topic::is_internal_name;
use corelog_protocol::ids::PartitionId;

use super::Site;
use super::actions::{self, Actions, Target};
use super::api::{ListQuery, Page};
use super::http::HttpError;
use super::viewer::Viewer;

results! {
    struct TransactionRow(transaction: Transaction, topics: Vec<String>, actions: Actions) {
        #[serde(flatten)]
        transaction: Transaction,
        /// The transaction's first topic in each lane.
        topics: Vec<String>,
        /// The changes that the user may make.
        actions: Actions,
    }
}

/// The unfinished transactions, oldest first.
pub fn list(
    site: &Arc<Site>,
    viewer: &Viewer,
    ListQuery { filter, skip }: ListQuery,
) -> Result<Page<TransactionRow>, HttpError> {
    site.require_quorum()?;
    let view = site.view()?;
    // Skip the query if the internal transactions topic does not exist, because the query would create it.
    let mut all = match view.topic(TRANSACTIONS_TOPIC) {
        Some(_) => site.clients.open_for(viewer)?.admin.list_transactions(true)?,
        None => Vec::new(),
    };
    all.retain(|status| status.id.contains(&filter));
    all.sort_by_key(|status| status.began_ms);
    Ok(Page::of(&all, skip, |status| {
        // The status names one partition for each lane.
        let topics =
            status.partitions.iter().filter_map(|id| view.state().topic_of(PartitionId(*id)));
        let mut topics: Vec<_> = topics.map(|topic| topic.name.to_string()).collect();
        topics.retain(|topic| {
            !is_internal_name(topic) && viewer.rights().on_topic(Operation::Describe, topic)
        });
        topics.sort_unstable();
        topics.dedup();
        let actions = actions::allowed(site, viewer, Target::Transaction(&status.id));
        TransactionRow::of(Transaction::of(status), topics, actions)
    }))
}
