//! Connects the parts of the log.

pub mod background;
pub mod lane_log;
pub mod reads;
pub mod replica;
pub mod upkeep;

pub mod repair;
