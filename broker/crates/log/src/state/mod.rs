//! The state of the lane that follows from its entries.

pub mod clock;
pub mod epochs;
pub mod owners;
pub mod partitions;
pub mod producers;
pub mod snapshot;
pub mod tail;
pub mod transactions;
