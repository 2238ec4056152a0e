//! [`Loan`]: memory that a connection holds on behalf of its account. [`Permits`]: a table with a bounded length.

use std::cell::Cell;
use std::rc::Rc;

use corelog_api::Refusal;
use corelog_base::account::{Account, Charge, Ledger, Use};
use corelog_protocol::ErrorCode;

/// A connection holding at most this many bytes counts as quiet. That is enough for a heartbeat, a commit or a few
/// small records.
pub const QUIET_BYTES: usize = 16 << 10;

const NO_PLACE: Refusal = Refusal::retry_soon(
    ErrorCode::Overloaded,
    "the client's account has too many waiting requests of this kind: wait for their replies",
);

/// Bytes charged to an account and to one of its connections, until the loan is dropped.
///
/// A loan only identifies the holder. The pool or `Cx::hold` counts the same bytes against the budget.
#[derive(Debug)]
pub struct Loan {
    charge: Charge,
    /// The sum of the connection's loans. `None` if the connection is on another shard, in which case that shard
    /// enforces the connection's limit.
    connection_bytes: Option<Rc<Cell<usize>>>,
    priority: Priority,
}

/// The reserve that a request may use beyond the share of its account.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Priority {
    Ordinary,
    Heartbeat,
    /// A batch whose receive buffer has already been granted memory. Copying the batch needs extra memory only briefly,
    /// because the copy replaces that buffer.
    GrantedBatch,
    Admin,
}

impl Loan {
    /// Creates an empty loan that belongs to no connection on this shard.
    pub fn of_account(ledger: &Ledger, account: &Account, purpose: Use) -> Self {
        let charge = ledger.charge(account, purpose);
        Self { charge, connection_bytes: None, priority: Priority::Ordinary }
    }

    /// The first loan of a new connection.
    pub fn of_connection(ledger: &Ledger) -> Self {
        let charge = ledger.charge(&Account::Unknown, Use::Requests);
        Self { charge, connection_bytes: Some(Rc::default()), priority: Priority::Ordinary }
    }

    /// Creates another empty loan for the same holder, without a lookup or an allocation.
    pub fn sibling(&self, purpose: Use) -> Self {
        Self {
            charge: self.charge.sibling(purpose),
            connection_bytes: self.connection_bytes.clone(),
            priority: self.priority,
        }
    }

    pub fn with_priority(mut self, priority: Priority) -> Self {
        self.priority = priority;
        self
    }

    pub fn priority(&self) -> Priority {
        self.priority
    }

    pub fn charge(&self) -> &Charge {
        &self.charge
    }

    pub fn account(&self) -> &Account {
        self.charge.account()
    }

    #[inline]
    pub fn bytes(&self) -> usize {
        self.charge.amount()
    }

    pub fn connection_bytes(&self) -> usize {
        self.connection_bytes.as_ref().map_or(self.bytes(), |sum| sum.get())
    }

    pub fn is_quiet(&self) -> bool {
        self.connection_bytes() <= QUIET_BYTES
    }

    #[inline]
    pub fn set(&mut self, bytes: usize) {
        if bytes == self.bytes() {
            return;
        }
        if let Some(sum) = &self.connection_bytes {
            sum.set(sum.get() - self.bytes() + bytes);
        }
        self.charge.set(bytes);
    }

    pub fn transfer(&mut self, account: &Account) {
        self.charge.transfer(account);
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// Divides a table's capacity among accounts. If steps have to scan a table, its length must be limited too, in
/// addition to its memory.
#[derive(Debug)]
pub struct Permits<const COUNT: usize>(Ledger);

impl<const COUNT: usize> Default for Permits<COUNT> {
    fn default() -> Self {
        Self(Ledger::new(COUNT))
    }
}

impl<const COUNT: usize> Permits<COUNT> {
    /// Reserves a table entry for the holder of this loan. The reservation lasts until the returned value is dropped.
    pub fn take(&self, holder: &Loan) -> Result<Charge, Refusal> {
        let mut permit = self.0.charge(holder.account(), Use::Requests);

        // A quiet connection may have the same account as a misbehaving one. The quiet connection may therefore exceed
        // the account's share, as long as the table is less than three quarters full.
        let is_spared = holder.is_quiet() && self.0.held() < COUNT - COUNT / 4;
        if permit.room() == 0 && !is_spared {
            return Err(NO_PLACE);
        }
        permit.set(1);
        Ok(permit)
    }
}
