//! Transactions in a cluster. `broker/docs/architecture.md` has the properties T1 to T5, and
//! `broker/testing/model/README.md` the numbered rules.
//!
//! `scene`, `producer` and `reader` contain the helpers. `planted` names the scenario that catches each planted bug.

mod atomic;
mod basics;
mod cleaning;
mod corruption;
mod failures;
mod flushes;
pub mod groups;
mod kafka;
mod planted;
pub mod producer;
pub mod queues;
pub mod reader;
mod refusals;
pub mod scene;
