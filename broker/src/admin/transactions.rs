//! The console's list of open transactions.

use corelog::access::Operation;
use corelog::transaction::TRANSACTIONS_TOPIC;
use corelog_controller::topic::is_internal_name;
use corelog_protocol::ids::PartitionId;
use serde_json::{Value, json};

use super::actions::{self, Target};
use super::http::{HttpError, Request};
use super::viewer::Viewer;
use super::{Site, unix_ms};

/// The unfinished transactions, oldest first.
pub fn list(site: &Site, request: &Request, viewer: &Viewer) -> Result<Value, HttpError> {
    site.require_quorum()?;
    let view = site.view()?;
    // A question would create the internal topic.
    let mut all = match view.topic(TRANSACTIONS_TOPIC) {
        Some(_) => site.clients.open_for(viewer)?.admin.list_transactions(true)?,
        None => Vec::new(),
    };
    all.retain(|status| status.id.contains(request.text("filter")));
    all.sort_by_key(|status| status.began_ms);
    let rows = request.page(&all)?.iter().map(|status| {
        // The status names one partition for each lane.
        let topics = status.partitions.iter().filter_map(|id| view.state().topic_of(PartitionId(*id)));
        let mut topics: Vec<&str> = topics.map(|topic| &*topic.name).collect();
        topics.retain(|topic| !is_internal_name(topic) && viewer.rights().on_topic(Operation::Describe, topic));
        topics.sort_unstable();
        topics.dedup();
        json!({
            "id": status.id, "state": status.state.name(), "timeout_ms": status.timeout_ms, "topics": topics,
            "open_ms": (status.began_ms > 0).then(|| unix_ms().saturating_sub(status.began_ms as u64)),
            "lanes": status.partitions.len(), "actions": actions::allowed(site, viewer, Target::Transaction(&status.id)),
        })
    });
    Ok(json!({ "total": all.len(), "rows": rows.collect::<Value>() }))
}
