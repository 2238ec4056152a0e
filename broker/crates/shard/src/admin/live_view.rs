//! The confirmed view, together with the brokers that are alive. Shard 0 handles this request, since it has a link to
//! every broker.

use std::sync::Arc;

use corelog_api::{LiveView, Reply};
use corelog_base::io::time::Nanos;
use corelog_connections::Links;
use corelog_step::Cx;

use crate::observe::health::HealthExchange;

/// A broker that is not alive counts as recently seen until it has been silent for this long. This is also the time
/// after which librdkafka forgets an unused coordinator. `without_topics` in the Kafka Metadata handler explains why
/// that matters.
const RECENT: Nanos = Nanos::from_secs(15 * 60);

/// Builds the reply. Another broker counts as alive if either condition holds:
/// - Its link is up, and its health reports have not stopped. The link alone proves little, because the link of a
///   paused or cut-off broker stays up for a minute.
/// - It leads a replicated lane. The controller would have fenced a dead leader, and clients may be able to reach a
///   broker that is unreachable from here.
pub(crate) fn reply(cx: &Cx<'_>, links: &Links, health: &mut HealthExchange) -> Reply {
    let mut live_brokers = links.brokers_up();
    live_brokers.retain(|broker| !health.has_fallen_silent(*broker, cx.now.monotonic));
    let replicated = cx.view.state().lanes().iter().filter(|lane| lane.is_replicated());
    live_brokers.extend(replicated.filter_map(|lane| lane.leader_id()));
    live_brokers.push(cx.config.broker);
    live_brokers.sort_unstable();
    live_brokers.dedup();

    let all_brokers = cx.view.state().brokers().map(|broker| broker.id);
    let recent_brokers = all_brokers
        .filter(|broker| !live_brokers.contains(broker))
        .filter(|broker| health.silence_of(*broker, cx.now.monotonic) < RECENT)
        .collect();

    let (view, out_of_sync) = (Arc::clone(cx.view), Arc::clone(health.out_of_sync()));
    let unfit_brokers = cx.fitness.unfit.clone();
    Reply::LiveView(LiveView { view, live_brokers, recent_brokers, unfit_brokers, out_of_sync })
}
