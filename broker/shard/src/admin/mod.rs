//! Requests about topics, the cluster and this broker.

pub mod cluster;
pub mod freshness;
pub mod space;
pub mod status;
pub mod topic_info;
pub mod topics;
