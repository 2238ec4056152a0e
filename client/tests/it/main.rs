//! The integration tests of the client, as one program, since each program is linked by itself.
//! Only `log_shipping.rs` stands apart: it sets the global `tracing` subscriber.

mod kafka_partitions;
mod peer;
mod polled;
mod thread_driver;
#[cfg(feature = "tls")]
mod tls;
mod waits_in_callbacks;
