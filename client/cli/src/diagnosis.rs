//! Tells the user why a command is waiting, long before the command times out. The cause may be a lost quorum, a
//! refusal, or an advertised address that does not respond. The command keeps running, because the cause may be
//! temporary. Quick commands finish before the first check.

use std::net::TcpStream;
use std::thread;
use std::time::Duration;

use corelog::cluster::ClusterStatusReply;
use corelog::{Admin, Error, ErrorCode, FailedAttempt};

use crate::context::Context;
use crate::failure::{QUORUM_FIX, warn};

/// Interval between checks. A problem is reported only if two consecutive checks find it, so that an ordinary election,
/// which finishes sooner, is not reported.
const INTERVAL: Duration = Duration::from_millis(800);

/// Timeout for a response.
const PATIENCE: Duration = Duration::from_millis(500);

/// Watches the cluster on a separate thread until the process exits.
pub fn start(context: Context, json: bool) {
    // Ignore a failure to spawn, because the command works without the diagnosis thread.
    let _ = thread::Builder::new().spawn(move || watch(&context, json));
}

fn watch(context: &Context, json: bool) {
    thread::sleep(INTERVAL);
    let Ok(client) = context.builder().connect() else {
        return;
    };
    let admin = client.admin().timeout(PATIENCE);
    let (mut looks, mut are_addresses_proven) = (0u64, false);
    loop {
        let problem = match admin.cluster() {
            Ok(status) if status.brokers.len() == 1 => return,
            // This broker may just be cut off from a working quorum.
            Ok(status)
                if status.metadata_leader.is_none() && has_leader_elsewhere(context, &admin) =>
            {
                None
            }
            Ok(status) => lost_quorum(&status).or_else(|| {
                let wrong = (!are_addresses_proven).then(|| wrong_address(&status)).flatten();
                are_addresses_proven = wrong.is_none();
                wrong
            }),
            // The user may be allowed to run the command but not to describe the cluster.
            Err(Error::Refused(refusal))
                if matches!(
                    refusal.code,
                    ErrorCode::AccessDenied | ErrorCode::AuthFailed | ErrorCode::AuthRequired
                ) =>
            {
                return;
            }
            Err(Error::Tls { .. } | Error::Login { .. }) => return,
            Err(Error::Refused(_)) if has_leader_elsewhere(context, &admin) => None,
            Err(Error::Refused(refusal)) => Some(refusal.message.into()),
            // The command reports these errors itself.
            Err(_) => None,
        };
        looks = if problem.is_some() { looks + 1 } else { 0 };
        if let Some(problem) = problem.filter(|_| looks == 2) {
            warn(json, &problem);
        }
        thread::sleep(INTERVAL);
    }
}

/// Whether any other broker knows of a metadata leader. The broker that `admin` is connected to is excluded.
fn has_leader_elsewhere(context: &Context, admin: &Admin) -> bool {
    let knows_leader = |address: &str| {
        let client = context.at(address).builder().connect_timeout(PATIENCE).connect().ok()?;
        client.admin().timeout(PATIENCE).cluster().ok()?.metadata_leader
    };
    let peers = admin.health().map(|health| health.peers).unwrap_or_default();
    peers.iter().any(|peer| knows_leader(&peer.address).is_some())
}

fn lost_quorum(status: &ClusterStatusReply) -> Option<String> {
    if status.metadata_leader.is_none() {
        let (me, voters) = (status.me, status.voters.len());
        return Some(format!(
            "no quorum: broker {me} reaches no majority of the {voters} voting brokers; {QUORUM_FIX}"
        ));
    }
    let is_down = |id| status.brokers.iter().any(|it| it.id == id && it.is_alive == Some(false));
    status.lanes.iter().find_map(|lane| {
        let (id, all) = (lane.lane, lane.replicas.len());
        let down = lane.replicas.iter().filter(|it| is_down(it.broker)).count();
        (2 * down >= all).then(|| {
            format!("no quorum: {down} of the {all} replicas of lane {id} are down; {QUORUM_FIX}")
        })
    })
}

/// A running broker that cannot be reached from here at the address that it advertises.
fn wrong_address(status: &ClusterStatusReply) -> Option<String> {
    status.brokers.iter().filter(|it| it.is_alive == Some(true)).find_map(|broker| {
        let cause = TcpStream::connect_timeout(&broker.address, PATIENCE).err()?.to_string();
        let address = broker.address.to_string();
        Some(FailedAttempt::of_running_broker(broker.id, address, cause).to_string())
    })
}
