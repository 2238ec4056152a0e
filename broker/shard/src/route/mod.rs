//! Takes a request to the shards that own its subject, and brings the replies back.

pub mod fan_out;
pub mod forward;
