//! A disk that loses unflushed data.
//!
//! Enter at [`SimDisk`]: it starts a shard's orders and completes them in a second call, so that the caller chooses the
//! time and the order of completions. The file system is modelled in [`files`], one [`step::Step`] at a time; a recorded
//! list of steps is a trace, and each prefix of it can be crashed. A crash leaves an [`image::Image`], from which a new
//! disk starts.

pub mod files;
pub mod image;
pub mod loss;
pub mod orders;
pub mod step;

pub use files::{Files, Loose};
pub use image::Image;
pub use orders::{Fault, SimDisk};
pub use step::{Content, InodeId, Step};

/// The unit that a power loss keeps or drops. Devices promise more; none must be believed.
pub const SECTOR_BYTES: usize = 512;
