//! Reads the slow and flapping brokers from the health checks.

use corelog::cluster::Finding;
use corelog::{Admin, BrokerId};

/// The slow and flapping brokers, each with its most important problem. The result only adds to a command's output, so it
/// is empty if the health is unavailable.
pub fn degraded_brokers(admin: &Admin) -> Vec<(BrokerId, Finding)> {
    let mut degraded: Vec<(BrokerId, Finding)> = Vec::new();
    for finding in admin.health().map(|health| health.findings).unwrap_or_default() {
        if matches!(finding.condition.as_str(), "broker_slow" | "broker_flapping")
            && let Ok(id) = finding.subject.parse().map(BrokerId)
            && degraded.iter().all(|(known, _)| *known != id)
        {
            degraded.push((id, finding));
        }
    }
    degraded
}
