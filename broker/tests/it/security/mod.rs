//! Tests with brokers that have a cluster key.

mod gate;
