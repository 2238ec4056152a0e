//! The console's list of connected clients.

use std::cmp::Reverse;

use corelog_admin::clients::connection_json;
use serde_json::{Value, json};

use super::Site;
use super::http::{HttpError, Request};
use super::viewer::Viewer;

/// Asks each reachable broker, which needs no quorum.
pub fn list(site: &Site, request: &Request, viewer: &Viewer) -> Result<Value, HttpError> {
    viewer.require_cluster()?;
    let (mut all, mut total, mut unreachable) = (Vec::new(), 0u64, Vec::new());
    for (broker, reply) in site.ask_brokers(|admin| admin.list_clients(request.text("filter")))? {
        match reply {
            Ok(reply) => {
                total += u64::from(reply.total);
                all.extend(reply.connections.into_iter().map(|connection| (broker, connection)));
            }
            Err(error @ HttpError::Cluster(corelog::Error::InvalidArgument(_))) => {
                return Err(error);
            }
            Err(_) => unreachable.push(broker.0),
        }
    }
    all.sort_by_key(|(_, connection)| Reverse(connection.traffic()));
    let rows =
        request.page(&all)?.iter().map(|(broker, connection)| connection_json(*broker, connection));
    Ok(
        json!({ "total": all.len(), "omitted": total.saturating_sub(all.len() as u64), "unreachable": unreachable, "rows": rows.collect::<Value>() }),
    )
}
