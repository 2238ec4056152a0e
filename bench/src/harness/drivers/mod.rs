//! Drivers for other brokers. They are kept out of the rig, so that toggling their features does not recompile the rig.

#[cfg(feature = "kafka")]
pub mod kafka;
#[cfg(feature = "nats")]
pub mod nats;
#[cfg(any(feature = "nats", feature = "redis"))]
mod order;
#[cfg(feature = "redis")]
pub mod redis;
