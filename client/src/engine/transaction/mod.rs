//! Transactions, implemented as futures on top of the engine's admin requests. Applications use them through
//! [`crate::transaction`], which describes their guarantees.
//!
//! The futures read no clock and need no runtime. They get requests, time and random numbers from a [`Driver`]. The
//! client's thread is one driver and the simulator is another, so both run the same retries and reach the same
//! conclusions.
//!
//! `producer` has the transactional id and its epochs, `open` a single transaction, and `atomic` the single-lane atomic
//! write. `parts` collects their contents, `frames` splits those into requests, and `requests` retries a request until
//! it gets a reply. `offsets` connects a transaction to a group member, and `outcome` defines what the application may
//! conclude.

mod atomic;
mod driver;
mod frames;
mod offsets;
mod open;
mod outcome;
mod parts;
mod producer;
mod requests;
#[cfg(test)]
mod tests;

pub(super) use atomic::AtomicIds;
pub use atomic::AtomicWrite;
use corelog_protocol::ids::ProducerId;
pub use driver::{Driver, HeldJob};
pub use open::Transaction;
pub use outcome::{Outcome, PendingCommit};
pub(crate) use producer::check_id;
pub use producer::{TransactionalConfig, TransactionalProducer};
pub(crate) use requests::{Requests, Route};

/// The producer id and epoch of one transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Identity {
    producer: ProducerId,
    epoch: u16,
}
