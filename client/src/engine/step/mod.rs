//! The input and the output of a step of the engine: settings, time, events and effects.

pub mod config;
pub mod event;
pub mod time;
