//! Model of Corelog's lane replication, checked exhaustively: one lane, its replicas, the controller, and the faults.

pub mod action;
mod authority;
pub mod bucket;
pub mod cleaning;
pub mod config;
pub mod explorations;
mod faults;
mod incarnations;
mod leader;
pub mod log;
pub mod model;
pub mod moves;
pub mod planted;
pub mod properties;
mod repair;
mod replica;
pub mod search;
pub mod state;
pub mod transactions;
