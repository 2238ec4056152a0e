//! A disk that loses data that was not fsynced.
//!
//! Start reading at [`SimDisk`]. It starts a shard's disk requests in one call and completes them in another, so that
//! the caller controls the timing and order of completions. The file system is modeled in [`files`], one [`step::Step`]
//! at a time. A recorded list of steps is a trace, and a crash can be simulated after any prefix of it. A crash leaves
//! an [`image::Image`], from which a new disk starts.

pub mod files;
pub mod image;
pub mod loss;
pub mod requests;
pub mod step;

pub use files::{Files, Loose};
pub use image::Image;
pub use requests::{Fault, SimDisk};
pub use step::{InodeId, Step};

/// The unit that a power loss keeps or drops. Devices promise more, but none can be trusted to deliver it.
pub const SECTOR_BYTES: usize = 512;
