//! Networking: ports, client and inter-broker connections, and TLS.
//!
//! A connection begins in `accept` or `dial`. With TLS it passes through the `gate`, a thread for handshakes and
//! password checks. Then `serve` reads and writes it on its shard, whenever `readiness` reports it as ready.

pub(crate) mod accept;
pub(crate) mod connections;
pub(crate) mod dial;
pub(crate) mod dial_queue;
pub(crate) mod further_ports;
pub(crate) mod gate;
pub(crate) mod kafka_ports;
pub(crate) mod name_resolution;
pub(crate) mod open_files;
pub(crate) mod port;
pub(crate) mod preambles;
pub(crate) mod readiness;
pub(crate) mod serve;
pub(crate) mod tls;
