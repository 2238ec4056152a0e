//! Models of a bucket that loses objects. Their rules are in `README.md`.

pub mod ownership;
pub mod repair;
