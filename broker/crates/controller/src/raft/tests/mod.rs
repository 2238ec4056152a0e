//! Tests of a whole group in memory. Disks lose everything that is not durable yet. The network drops, delays,
//! duplicates and reorders messages, and cuts connections. Invariants are checked after every step.

mod bytes;
mod chaos;
mod replay;
mod rig;
mod scenarios;
