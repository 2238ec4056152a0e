//! Routes a request to the shards that own its subject, and brings the replies back. A client that knows the cluster
//! connects to the right shard, and needs routing only for metadata changes and for reports.
//!
//! | file | subject |
//! | --- | --- |
//! | `owner` | which shard serves a partition |
//! | `forward` | one request to one other shard |
//! | `fan_out` | a request with parts on several shards; `merge` joins their replies |
//! | `relay` | one request to another broker |

mod caller_index;
mod fan_out;
mod forward;
mod merge;
mod owner;
mod relay;

pub use caller_index::CallerIndex;
pub use fan_out::{FanOuts, Merged, Part};
pub use forward::{Forwards, held_bytes};
pub use merge::refused_offsets;
pub use owner::{partition_owner, reading_shard, unknown_partition};
pub use relay::Relays;
