//! Tests with brokers that have a cluster key.

mod admin_port;
mod gate;
mod users;
