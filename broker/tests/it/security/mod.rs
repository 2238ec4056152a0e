//! Tests with brokers that have a cluster key.

mod admin_port;
mod certificates;
mod gate;
mod users;
