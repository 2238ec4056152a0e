//! Transactions, as futures over the engine's admin requests. Applications use them through [`crate::transaction`],
//! which describes their promises.
//!
//! The futures read no clock and need no runtime. They take requests, time and random numbers from a [`Driver`].
//! The client's thread is one driver and the simulator another, so both run the same retries and draw the same conclusions.
//!
//! `producer` has the transactional id and its epochs, `open` one transaction, and `atomic` the write within one lane.
//! `parts` collects their contents, `frames` cuts those into requests, and `requests` repeats a request until it is answered.
//! `offsets` connects a transaction to a group's member, and `outcome` says what the application may conclude.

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
