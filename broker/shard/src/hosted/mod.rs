//! State machines that live on a partition: consumer groups and work queues.

pub mod groups;
pub mod queues;
mod reader;
