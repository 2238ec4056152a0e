//! The confirmed view, together with the brokers that are alive. Shard 0 answers, since it has a link to every broker.

use std::sync::Arc;

use corelog_api::{LiveView, Reply};

use crate::Cx;
use crate::observe::health::HealthExchange;
use crate::wire::Connections;

/// Builds the reply. Another broker is alive if either holds:
/// - Its link is up, and its health reports have not ceased. The link of a paused or cut-off broker stays up for a minute.
/// - It leads a replicated lane. The controller would have fenced it otherwise, and clients may reach it although this
///   broker does not.
pub(crate) fn reply(cx: &Cx<'_>, connections: &Connections, health: &HealthExchange) -> Reply {
    let mut live_brokers = connections.links().brokers_up();
    live_brokers.retain(|broker| !health.has_fallen_silent(*broker, cx.now.monotonic));
    let replicated = cx.view.state().lanes().iter().filter(|lane| lane.is_replicated());
    live_brokers.extend(replicated.filter_map(|lane| lane.leader_id()));
    live_brokers.push(cx.config.broker);
    live_brokers.sort_unstable();
    live_brokers.dedup();
    Reply::LiveView(LiveView { view: Arc::clone(cx.view), live_brokers })
}
