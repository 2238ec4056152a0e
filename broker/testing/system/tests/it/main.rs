//! Tests of real brokers under load and faults, built on the harness in `bench/rig`. Each module is part of `.ci/long`.
//!
//! The tests assert safety, and only print rates and times. `../../README.md` explains how to run them.

mod application;
mod backends;
mod bucket;
mod faults;
mod growth;
mod moves;
mod neighbours;
mod ports;
mod queues;
mod soak;
mod support;
mod upgrade;
