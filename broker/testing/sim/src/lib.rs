//! The simulator: brokers and their clients on one thread, with a virtual clock, driven by one seed.
//!
//! Start reading at [`world::run`], which runs a seed's plan on one or more brokers, from startup to the final
//! comparison of all records and disks. `workload/` has the applications, [`check`] the invariants, and [`disk`] the
//! disks, which lose data that was not fsynced. The simulator executes the shards' effects as the driver does, and
//! delivers events with the timing and faults that the plan specifies.
//!
//! The rest of the crate uses no randomness. [`sweep`] crashes small logs after each step. [`scene`] is a broker for
//! tests and fuzz targets, [`cluster`] connects several of them with a network, and [`stories`] are scenarios built on
//! both.

#![forbid(unsafe_code)]

pub mod bucket;
pub mod check;
pub mod cluster;
pub mod counts;
pub mod disk;
pub mod kafka;
pub mod lost_acks;
pub mod queue;
pub mod restore;
pub mod scene;
mod steps;
pub mod stories;
pub mod sweep;
pub mod threads;
pub mod trace;
pub mod users;
pub mod wiretap;
mod workload;
pub mod world;
