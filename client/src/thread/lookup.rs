//! Blocking work that runs on its own threads: name lookups, and the search for an address that accepts connections.

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use super::core::Shared;
use crate::engine::{Config, Event};
use crate::{FailedAttempt, Unreachable, net};

fn spawn(work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    std::thread::Builder::new().name("corelog-lookup".into()).spawn(work).map(drop)
}

/// Looks up a name, and reports the result to the engine.
pub(super) fn resolve(shared: &Arc<Shared>, name: &str) {
    let (client, owned) = (Arc::downgrade(shared), name.to_owned());
    let started = spawn(move || {
        let found = net::resolve(&owned);
        if let Some(shared) = client.upgrade() {
            report(&shared, &owned, found);
        }
    });
    if let Err(error) = started {
        report(shared, name, Err(error.to_string()));
    }
}

pub(super) fn report(shared: &Shared, name: &str, found: Result<Vec<SocketAddr>, String>) {
    let mut step = shared.step();
    let core = &mut *step.core;
    core.engine.on_event(step.now, Event::Resolved { name, found }, &mut core.effects);
    step.finish();
}

/// Head start that each bootstrap address gets over the next one. If several addresses respond, the earlier one
/// therefore wins.
const HEAD_START: Duration = Duration::from_millis(50);

/// Returns a bootstrap address that accepts connections, in both its configured and its resolved form.
pub(super) fn find_listener(
    config: &Config,
    timeout: Duration,
) -> io::Result<(String, SocketAddr)> {
    let begun = Instant::now();
    let names = config.addresses.iter().map(ToString::to_string).chain(config.names.clone());
    let silent = |address| FailedAttempt {
        address,
        advertised_by: None,
        is_address_doubtful: false,
        cause: format!("no answer within {timeout:?}"),
    };
    let mut attempts: Vec<FailedAttempt> = names.map(silent).collect();
    let (sender, results) = mpsc::channel();
    let (mut started, mut failed, mut kind) = (0, 0, ErrorKind::TimedOut);
    while failed < attempts.len()
        && let Some(mut wait) = timeout.checked_sub(begun.elapsed())
    {
        if let Some(next) = attempts.get(started) {
            let (name, sender) = (next.address.clone(), sender.clone());
            spawn(move || _ = sender.send((started, probe(&name, wait))))?;
            started += 1;
            wait = wait.min(HEAD_START);
        }
        match results.recv_timeout(wait) {
            Ok((at, Ok(address))) => return Ok((attempts.swap_remove(at).address, address)),
            Ok((at, Err(error))) => {
                (attempts[at].cause, kind) = (error.to_string(), error.kind());
                failed += 1;
            }
            Err(_) => {}
        }
    }
    Err(io::Error::new(kind, Unreachable { attempts }))
}

/// Tries each address of a host name in turn. All attempts share the timeout.
fn probe(name: &str, timeout: Duration) -> io::Result<SocketAddr> {
    let found = net::resolve(name).map_err(|why| io::Error::new(ErrorKind::NotFound, why))?;
    let mut last = io::Error::new(ErrorKind::NotFound, "the name has no address");
    for address in &found {
        match TcpStream::connect_timeout(address, timeout / found.len() as u32) {
            Ok(_) => return Ok(*address),
            Err(error) => last = error,
        }
    }
    Err(last)
}
