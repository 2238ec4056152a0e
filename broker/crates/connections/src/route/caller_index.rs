//! Finds the jobs of a caller, or of all callers on a connection.

use std::collections::BTreeSet;

use corelog_api::{Caller, Callers};
use corelog_base::io::jobs::JobId;

/// Maps callers to their jobs. A client may use one correlation id twice, so a caller can have several jobs.
#[derive(Debug, Default)]
pub struct CallerIndex(BTreeSet<(Caller, JobId)>);

impl CallerIndex {
    pub fn insert(&mut self, caller: Caller, id: JobId) {
        self.0.insert((caller, id));
    }

    pub fn remove(&mut self, caller: Caller, id: JobId) {
        self.0.remove(&(caller, id));
    }

    pub fn jobs_of(&self, callers: Callers) -> Vec<JobId> {
        let (first, last) = callers.range().into_inner();
        let jobs = self.0.range((first, JobId::MIN)..=(last, JobId::MAX));
        jobs.map(|&(_, id)| id).collect()
    }
}
