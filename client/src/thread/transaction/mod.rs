//! Transactions, as futures over the engine's admin requests.
//!
//! `producer` has the transactional id and its epochs, `open` one transaction, and `atomic` the write within one lane.
//! `parts` collects their contents, `frames` cuts those into requests, and `requests` repeats a request until it is answered.
//! `offsets` connects a transaction to a group's member, and `outcome` says what the application may conclude.

mod admin;
mod atomic;
mod frames;
mod offsets;
mod open;
mod outcome;
mod parts;
mod producer;
mod requests;

pub(super) use atomic::AtomicIds;
pub use atomic::AtomicWrite;
use corelog_protocol::ids::ProducerId;
pub use open::Transaction;
pub use outcome::{PendingCommit, TransactionError};
pub use producer::{TransactionalConfig, TransactionalProducer};

/// The producer id and epoch of one transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Identity {
    producer: ProducerId,
    epoch: u16,
}
