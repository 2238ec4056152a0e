//! Fuzz targets. Each accepts any bytes, and must neither panic nor hang (I15).
//!
//! They cover three directions:
//!
//! - from a client to a broker: [`protocol`], [`shard`], [`kafka`], [`login`], `keys`, `gate` and `admin-port`
//! - from a broker to a client: [`client`] and [`unpack`]
//! - from a disk, the bucket or another broker: [`images`], [`metadata`], [`segment`], [`objects`] and [`consensus`]
//!
//! Arbitrary bytes rarely pass a checksum or reach a deep state. Such targets read their input as a [`tape`] of
//! actions.
//!
//! The [`corpus`] of a target contains a minimal set of inputs with the coverage reached so far, and every input
//! that once revealed a bug. A plain `cargo test` replays them. `.ci/fuzz` searches for new ones.

pub mod client;
pub mod consensus;
pub mod corpus;
pub mod images;
pub mod kafka;
#[cfg(feature = "keys")]
pub mod keys;
pub mod login;
pub mod metadata;
pub mod objects;
pub mod protocol;
pub mod segment;
pub mod shard;
pub mod tape;
pub mod unpack;

/// A fuzz target.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// Name of the target, and of its file in the corpus.
    pub name: &'static str,
    /// Runs one input. Panics if it reveals a bug.
    pub run: fn(&[u8]),
    /// Returns the seed inputs.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

/// All fuzz targets.
pub const TARGETS: &[Target] = &[
    Target { name: "frame", run: protocol::frame, seeds: protocol::frame_seeds },
    Target { name: "message", run: protocol::message, seeds: protocol::message_seeds },
    Target { name: "batch", run: protocol::batch, seeds: protocol::batch_seeds },
    Target { name: "entries", run: protocol::entries, seeds: protocol::entries_seeds },
    Target { name: "images", run: images::run, seeds: images::seeds },
    Target { name: "metadata", run: metadata::run, seeds: metadata::seeds },
    Target { name: "consensus", run: consensus::run, seeds: consensus::seeds },
    Target { name: "segment", run: segment::run, seeds: segment::seeds },
    Target { name: "objects", run: objects::run, seeds: objects::seeds },
    Target { name: "shard", run: shard::run, seeds: shard::seeds },
    Target { name: "kafka-message", run: kafka::decode, seeds: kafka::decode_seeds },
    Target { name: "kafka-shard", run: kafka::run, seeds: kafka::seeds },
    Target { name: "login", run: login::run, seeds: login::seeds },
    Target { name: "client", run: client::run, seeds: client::seeds },
    Target { name: "unpack", run: unpack::run, seeds: unpack::seeds },
    #[cfg(feature = "keys")]
    Target { name: "keys", run: keys::run, seeds: keys::seeds },
    #[cfg(feature = "ports")]
    Target {
        name: "gate",
        run: |input| _ = corelog_driver::fuzz_gate::run(input),
        seeds: corelog_driver::fuzz_gate::seeds,
    },
    #[cfg(feature = "ports")]
    Target {
        name: "admin-port",
        run: |input| _ = corelog_broker::fuzz_admin_port::run(input),
        seeds: corelog_broker::fuzz_admin_port::seeds,
    },
];

/// Returns the target with this name.
#[must_use]
pub fn target(name: &str) -> Option<Target> {
    TARGETS.iter().copied().find(|target| target.name == name)
}
