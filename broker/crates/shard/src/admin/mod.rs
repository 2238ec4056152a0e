//! Requests about topics, users, the cluster and this broker.

pub mod access;
pub mod bucket;
pub mod freshness;
pub mod live_view;
pub mod moves;
pub mod space;
pub mod status;
pub mod topics;
pub mod unconfirmed;
