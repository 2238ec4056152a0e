//! Models of a bucket that loses objects. `BUCKET.md` has their rules.

pub mod ownership;
pub mod repair;
