//! Dispatches commands, frames and timers to the parts of the engine. Only this folder sees the whole `Engine`.
//!
//! Start reading at `links`, which matches each reply to its request.

pub(crate) mod admin;
pub(crate) mod links;
pub(crate) mod login;
pub(crate) mod members;
pub(crate) mod metadata_update;
mod scouts;
pub(crate) mod silence;
pub(crate) mod subscribe;
pub(crate) mod suspect;
pub(crate) mod timers;
pub(crate) mod workers;
