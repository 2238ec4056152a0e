//! Stores scans between their steps. Their number is bounded, and an abandoned scan soon releases its client.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use corelog::TopicId;
use corelog::access::Principal;
use corelog_driver::keys::random_bytes;

use super::{Reader, Throttle};
use crate::admin_port::clients::{Clients, OpenClient};
use crate::admin_port::lock;
use crate::admin_port::viewer::Viewer;

/// Maximum number of stored scans. At this limit, a new scan evicts the scan that has been idle longest.
const SCANS_MAX: usize = 32;
/// Keeps one user from evicting the scans of all other users. Without a cluster key, all visitors count as one user.
const SCANS_PER_USER_MAX: usize = 8;
/// Idle time after which a scan releases its client. A tail cannot continue without its client.
const CLIENT_IDLE_MAX: Duration = Duration::from_secs(5);
const IDLE_MAX: Duration = Duration::from_secs(30 * 60);

pub struct Scans {
    /// The idle scans, longest idle first. A scan is removed from this list while its step runs.
    idle: Mutex<Vec<Scan>>,
    pub(super) clients: Clients,
    pub(super) throttle: Throttle,
}

pub(super) struct Scan {
    /// The id that the next request must pass. It is `None` before the first step, and changes after each step. A
    /// retried request therefore fails instead of skipping the records of a lost response.
    id: Option<u64>,
    /// The user who started the scan. `None` in a cluster without a key.
    owner: Option<Principal>,
    topic: TopicId,
    used_at: Instant,
    pub reader: Reader,
    pub session: Option<OpenClient>,
}

impl Scan {
    pub fn new(viewer: &Viewer, topic: TopicId, reader: Reader) -> Self {
        let owner = viewer.principal().cloned();
        Self { id: None, owner, topic, used_at: Instant::now(), reader, session: None }
    }
}

impl Scans {
    /// Scans get their own clients, so that open tails cannot block the other pages from loading.
    pub fn new(clients: &Clients) -> Self {
        Self {
            idle: Mutex::default(),
            clients: clients.with_own_limit(2 * SCANS_PER_USER_MAX),
            throttle: Throttle::default(),
        }
    }

    pub(super) fn take(&self, id: u64, viewer: &Viewer, topic: TopicId) -> Option<Scan> {
        let is_wanted = |scan: &mut Scan| {
            scan.id == Some(id) && scan.topic == topic && scan.owner.as_ref() == viewer.principal()
        };
        lock(&self.idle).extract_if(.., is_wanted).next()
    }

    /// Returns the id for the next step.
    pub(super) fn store_with_new_id(&self, scan: Scan) -> u64 {
        let id = u64::from_ne_bytes(random_bytes());
        self.store(Scan { id: Some(id), ..scan });
        id
    }

    /// Stores a scan under its current id. A scan without an id is dropped, because no request could refer to it.
    pub(super) fn store(&self, scan: Scan) {
        if scan.id.is_none() {
            return;
        }
        let mut idle = lock(&self.idle);
        let own: Vec<usize> = (0..idle.len()).filter(|at| idle[*at].owner == scan.owner).collect();
        let ended = match own.len() >= SCANS_PER_USER_MAX {
            true => Some(idle.remove(own[0])),
            false => (idle.len() >= SCANS_MAX).then(|| idle.remove(0)),
        };
        idle.push(Scan { used_at: Instant::now(), ..scan });
        // Dropping a client waits for its thread, so release the lock first.
        drop(idle);
        drop(ended);
    }

    pub fn expire(&self) {
        let is_idle = |scan: &Scan| scan.used_at.elapsed() > CLIENT_IDLE_MAX;
        let has_ended = |scan: &mut Scan| match scan.reader {
            Reader::Search(_) => scan.used_at.elapsed() > IDLE_MAX,
            Reader::Tail(_) => is_idle(scan),
        };
        let mut idle = lock(&self.idle);
        let ended: Vec<Scan> = idle.extract_if(.., has_ended).collect();
        let sessions: Vec<_> =
            idle.iter_mut().filter(|scan| is_idle(scan)).map(|scan| scan.session.take()).collect();
        drop(idle);
        drop((ended, sessions));
    }
}
