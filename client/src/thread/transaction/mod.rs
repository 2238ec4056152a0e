//! Transactions, as futures over the engine's admin requests.
//!
//! `producer` has the transactional id and its epochs, `open` one transaction, and `atomic` the write within one lane.
//! `parts` collects their contents, `frames` cuts those into requests, and `requests` repeats a request until it is answered.
//! `offsets` connects a transaction to a group's member, and `outcome` says what the application may conclude.

mod admin;
#[path = "../../engine/transaction/atomic.rs"]
mod atomic;
#[path = "../../engine/transaction/frames.rs"]
mod frames;
#[path = "../../engine/transaction/offsets.rs"]
mod offsets;
#[path = "../../engine/transaction/open.rs"]
mod open;
#[path = "../../engine/transaction/outcome.rs"]
mod outcome;
#[path = "../../engine/transaction/parts.rs"]
mod parts;
#[path = "../../engine/transaction/producer.rs"]
mod producer;
#[path = "../../engine/transaction/requests.rs"]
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
