//! Models of a bucket that loses objects. Their rules are in `BUCKET.md`.

pub mod ownership;
pub mod repair;
