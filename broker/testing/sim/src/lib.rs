//! The simulator: brokers and their clients on one thread, on a virtual clock, from one seed.
//!
//! Enter at [`world::run`]: a seed's plan, one broker or several, from the start to the comparison of all records and disks.
//! `workload/` has the applications, [`check`] the invariants, [`disk`] the disks, which lose unflushed data. The
//! simulator carries out the effects of shards as the driver does, and delivers events at the times and with the faults of the plan.
//!
//! The rest works without chance. [`sweep`] crashes small logs after each step. [`scene`] is a broker for tests and fuzz targets,
//! [`cluster`] several of them with a network, and [`stories`] are scenarios in them.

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
