//! Made by flatc from `protocol/schema`, and committed as it came: see the README there.
//!
//! Only `message/` and the tests of `produce` name anything here. Roots are read by
//! `flatbuffers::root_with_opts` alone; `clippy.toml` bans the rest.

#![allow(
    unsafe_code,
    unused,
    clippy::all,
    clippy::undocumented_unsafe_blocks,
    clippy::disallowed_methods
)]

#[rustfmt::skip]
#[path = "access_generated.rs"]
pub(crate) mod access;
#[rustfmt::skip]
#[path = "cluster_generated.rs"]
pub(crate) mod cluster;
#[rustfmt::skip]
#[path = "data_generated.rs"]
pub(crate) mod data;
#[rustfmt::skip]
#[path = "groups_generated.rs"]
pub(crate) mod groups;
#[rustfmt::skip]
#[path = "health_generated.rs"]
pub(crate) mod health;
#[rustfmt::skip]
#[path = "moves_generated.rs"]
pub(crate) mod moves;
#[cfg(test)]
#[rustfmt::skip]
#[path = "produce_generated.rs"]
pub(crate) mod produce;
#[rustfmt::skip]
#[path = "queues_generated.rs"]
pub(crate) mod queues;
#[rustfmt::skip]
#[path = "session_generated.rs"]
pub(crate) mod session;
#[rustfmt::skip]
#[path = "slow_generated.rs"]
pub(crate) mod slow;
#[rustfmt::skip]
#[path = "space_generated.rs"]
pub(crate) mod space;
#[rustfmt::skip]
#[path = "status_generated.rs"]
pub(crate) mod status;
#[rustfmt::skip]
#[path = "topics_generated.rs"]
pub(crate) mod topics;
#[rustfmt::skip]
#[path = "transactions_generated.rs"]
pub(crate) mod transactions;
