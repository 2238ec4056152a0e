//! [`Backlog`]: decides whose requests wait while a home's journal is long.
//!
//! One commit may write a thousand records. Its account then waits for the log, and the other accounts go on.

use std::collections::BTreeMap;

use corelog_base::account::Account;

use super::Journal;

/// A journal with so many records is long. They make one batch.
const LONG_RECORDS: usize = 1_024;
/// Records that each account may add to a long journal.
const RECORDS_PER_ACCOUNT: usize = 256;
/// No account adds to a journal with so many records. The log has stalled then.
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

    /// Counts the records of a request, which has found `before` records in the journal.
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
