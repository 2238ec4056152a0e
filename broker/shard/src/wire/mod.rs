//! Connections, and the frames on them.

pub mod connections;
pub mod hello;
pub mod links;
pub mod replies;
pub mod session;
pub mod warnings;
