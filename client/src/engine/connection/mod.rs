//! One TCP connection, called a link: its frames, its login, and its requests in flight.
//!
//! A link knows nothing about other links, brokers or topics. Start reading at `link`.

pub(crate) mod link;
pub(crate) mod liveness;
pub(crate) mod login;
pub(crate) mod request_table;
pub(crate) mod watches;
pub(crate) mod wire;
