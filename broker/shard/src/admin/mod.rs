//! Requests about topics, the cluster and this broker.

pub mod freshness;
pub mod live_view;
pub mod space;
pub mod status;
pub mod topics;
pub mod unconfirmed;
