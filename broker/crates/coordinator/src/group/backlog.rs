//! [`Backlog`] decides whose requests must wait while a coordinator partition's journal is long.
//!
//! One offset commit may write a thousand records. Further requests from the same account then wait until the log has
//! caught up, while other accounts continue.

use std::collections::BTreeMap;

use corelog_base::account::Account;

use super::Journal;

/// A journal counts as long once it holds this many records, which is one full batch.
const LONG_RECORDS: usize = 1_024;
/// Records that each account may add to a long journal.
const RECORDS_PER_ACCOUNT: usize = 256;
/// If a journal reaches this many records, the log has stalled, so no account may add more.
const RECORDS_MAX: usize = 131_072;

/// The records that each account has written since the journal was last short.
#[derive(Debug, Default)]
pub struct Backlog {
    records: BTreeMap<Account, usize>,
}

impl Backlog {
    pub fn admits(&self, journal: &Journal, account: &Account) -> bool {
        if journal.backlog() < LONG_RECORDS {
            return true;
        }
        let own = self.records.get(account).copied().unwrap_or(0);
        own < RECORDS_PER_ACCOUNT && journal.backlog() < RECORDS_MAX
    }

    /// Counts the records that a request wrote. `before` is the journal's length before the request.
    pub fn on_request(&mut self, journal: &Journal, account: Account, before: usize) {
        if before < LONG_RECORDS {
            self.records.clear();
        }
        let added = journal.backlog() - before;
        if added > 0 && journal.backlog() >= LONG_RECORDS {
            *self.records.entry(account).or_default() += added;
        }
    }
}
