//! Tests of real brokers under load and faults, on the kit in `bench/rig`. Each module is a part of `.ci/long`.
//!
//! The tests judge safety, and only print rates and times. `../../README.md` says how to run them.

mod application;
mod backends;
mod bucket;
mod faults;
mod growth;
mod neighbours;
mod ports;
mod queues;
mod soak;
mod support;
mod upgrade;
