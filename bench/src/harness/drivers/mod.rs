//! Drivers for other brokers. They are not in the rig, so that their features do not make cargo compile the rig again.

#[cfg(feature = "kafka")]
pub mod kafka;
#[cfg(feature = "nats")]
pub mod nats;
#[cfg(any(feature = "nats", feature = "redis"))]
mod order;
#[cfg(feature = "redis")]
pub mod redis;
