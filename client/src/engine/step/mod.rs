//! The input and the output of a step of the engine: settings, time, events and effects.

pub mod config;
pub(crate) mod credentials;
pub mod event;
pub(crate) mod ids;
pub(crate) mod objective_report;
pub mod time;
