//! The connection through which operations reach the cluster, with the permissions of one user.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use corelog::{Admin, BrokerId, Builder, Client};

use crate::{Error, ErrorKind, Result};

/// Maximum time by which a dead host can delay a query to all brokers.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(5);

pub struct Session {
    pub client: Client,
    pub admin: Admin,
    /// Timeout for one request.
    pub timeout: Duration,
    /// The user's credentials, without an address.
    credentials: Builder,
    warnings: Mutex<Vec<String>>,
    deadline: Option<Instant>,
    show_progress: fn(&str),
}

/// The replies of the brokers that responded, and the error from one that did not.
pub struct Answers<T> {
    pub replies: Vec<(BrokerId, T)>,
    pub failure: Option<Error>,
}

impl Session {
    pub fn new(client: Client, credentials: Builder, timeout: Duration) -> Self {
        let admin = client.admin().timeout(timeout);
        Self {
            client,
            admin,
            timeout,
            credentials,
            warnings: Mutex::default(),
            deadline: None,
            show_progress: |_| {},
        }
    }

    /// Sets a time limit for operations that send one request per partition or job. By default they take as long as
    /// they need.
    pub fn with_time_max(self, time_max: Duration) -> Self {
        Self { deadline: Instant::now().checked_add(time_max), ..self }
    }

    /// Lets long operations report their progress, line by line. By default they are silent.
    pub fn with_progress(self, show_progress: fn(&str)) -> Self {
        Self { show_progress, ..self }
    }

    pub(crate) fn show_progress(&self, line: &str) {
        (self.show_progress)(line);
    }

    pub(crate) fn time_left(&self) -> Duration {
        self.deadline
            .map_or(Duration::MAX, |deadline| deadline.saturating_duration_since(Instant::now()))
    }

    /// Runs one of many steps, unless the time limit has passed. `steps_done` counts the earlier steps that changed
    /// something.
    pub(crate) fn step<T>(
        &self,
        steps_done: usize,
        step: impl FnOnce(&Admin) -> Result<T, corelog::Error>,
    ) -> Result<T> {
        if self.time_left().is_zero() {
            let message = format!("the time for one operation is over, after {steps_done} changes");
            return Err(ErrorKind::Unreachable
                .error(message, "name fewer partitions or jobs, or use the command line"));
        }
        step(&self.admin).map_err(if steps_done == 0 { Error::Cluster } else { Error::PartlyDone })
    }

    /// Connects to one particular broker.
    pub(crate) fn admin_at(&self, address: &str, timeout: Duration) -> Result<Admin> {
        let builder = self.credentials.clone().address(address);
        match builder.connect_timeout(timeout.min(CONNECT_TIME_MAX)).connect() {
            Ok(client) => Ok(client.admin().timeout(timeout)),
            Err(error) => Err(ErrorKind::Unreachable.error(error, "see `corelog cluster status`")),
        }
    }

    /// Queries the brokers one by one, to collect information that is local to each broker.
    ///
    /// Each broker that fails causes a warning. If all fail, the last error is returned.
    pub fn ask_each<T>(
        &self,
        ask: impl Fn(&Admin) -> Result<T, corelog::Error>,
    ) -> Result<Answers<T>> {
        let brokers = self.admin.cluster()?.brokers;
        // A single broker may be behind a proxy, and not know its address.
        if let [only] = &brokers[..] {
            return Ok(Answers { replies: vec![(only.id, ask(&self.admin)?)], failure: None });
        }

        let mut replies = Vec::new();
        let mut failure = None;
        for broker in &brokers {
            let admin = self.admin_at(&broker.address.to_string(), self.timeout);
            match admin.and_then(|admin| Ok(ask(&admin)?)) {
                Ok(reply) => replies.push((broker.id, reply)),
                Err(error) => {
                    self.warn(format!("the result lacks broker {}: {error}", broker.id));
                    failure = Some(error);
                }
            }
        }

        match failure {
            Some(error) if replies.is_empty() => Err(error),
            _ => Ok(Answers { replies, failure }),
        }
    }

    /// Records a problem that does not abort the operation.
    pub(crate) fn warn(&self, text: String) {
        let mut warnings = self.warnings.lock().unwrap_or_else(PoisonError::into_inner);
        // Skip duplicate warnings, because the preview of a change and the change itself find the same problems.
        if !warnings.contains(&text) {
            warnings.push(text);
        }
    }

    pub fn take_warnings(&self) -> Vec<String> {
        std::mem::take(&mut self.warnings.lock().unwrap_or_else(PoisonError::into_inner))
    }
}
