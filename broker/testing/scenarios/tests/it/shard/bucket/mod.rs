//! Tests a cluster with tiered storage (I27 to I31). `scene` contains the helpers. `planted` names the scenario that
//! catches each planted bug.

mod claims;
mod compaction;
mod deletion;
mod every_object;
mod forgery;
mod last_copy;
mod offset_jumps;
mod outage;
mod planted;
mod points;
mod public_reports;
mod read_back;
mod reading;
mod repair;
mod salvage;
pub mod scene;
mod trims;
mod unfit_brokers;
