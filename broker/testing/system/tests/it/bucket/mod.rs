//! Brokers with a bucket on a real MinIO.

mod costs;
mod orders;
mod restore;
mod scale;
