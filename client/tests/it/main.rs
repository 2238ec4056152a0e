//! The client's integration tests. They form a single binary, since each binary is linked separately. Only
//! `log_shipping.rs` is separate, because it sets the global `tracing` subscriber.

mod kafka_partitions;
mod peer;
mod polled;
mod thread_driver;
#[cfg(feature = "tls")]
mod tls;
mod waits_in_callbacks;
