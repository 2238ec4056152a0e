//! Tests of real brokers under load and faults, on the kit in `bench/rig`. Each module is a part of `.ci/long`.
//!
//! The tests judge safety, and only print rates and times. `../../README.md` says how to run them.

mod application;
mod bucket;
mod faults;
mod neighbours;
mod queues;
mod support;
