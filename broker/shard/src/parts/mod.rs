//! The wiring: passes each event to the owners that it concerns.

pub mod finish_step;
pub mod lifecycle;
pub mod observe;
pub mod receive;
pub mod test_access;
