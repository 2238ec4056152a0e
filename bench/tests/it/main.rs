//! Tests that run the bench binary. `page.rs` and `slow_down.rs` in the parent directory are separate test programs,
//! since one needs chromium and the other a quiet machine.

mod brokers;
mod compare;
mod demo;
mod disks;
mod freeze;
mod front_page;
mod idle_topics;
#[cfg(feature = "kafka")]
mod kafka;
mod machine;
mod merge;
mod neighbours;
mod one_line;
mod report;
mod stages;
#[path = "../support/mod.rs"]
mod support;
