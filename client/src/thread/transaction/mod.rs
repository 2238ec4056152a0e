//! The application-facing transaction API, with blocking forms and without a type parameter for the driver.
//!
//! These types contain no logic. Retries and outcomes are handled in `engine/transaction/`, so the simulator runs them
//! too. `driver` connects that logic to the client's thread, and `admin` has the operator requests.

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
