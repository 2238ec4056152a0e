//! Transactions as applications see them: with blocking forms, and without a type parameter for the driver.
//!
//! These types decide nothing. Retries and outcomes are in `engine/transaction/`, where the simulator runs them too.
//! `driver` connects that logic to the client's thread, and `admin` has the requests of operators.

mod admin;
mod atomic;
mod driver;
mod open;
mod outcome;
mod producer;

pub use atomic::AtomicWrite;
pub use open::Transaction;
pub use outcome::{PendingCommit, TransactionError};
pub use producer::TransactionalProducer;
