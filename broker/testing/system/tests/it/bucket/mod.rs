//! Brokers with a bucket on a real MinIO.

mod costs;
