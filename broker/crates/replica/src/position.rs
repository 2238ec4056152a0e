//! A replica's response to a fence.

use corelog_base::codec::fields;
use corelog_protocol::ids::{Epoch, LaneId, Position};

/// A replica's response to a fence of its lane, sent once its promise of `epoch` is durable. The controller appoints a
/// leader based on these responses (see `controller/src/fence.rs`).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FenceAnswer {
    pub lane: LaneId,
    /// The promised epoch.
    pub epoch: Epoch,
    /// The position up to which every entry is durable and readable.
    pub readable_end: Position,
    /// Upper bound of the entries that this replica has ever acknowledged. Equal to the readable end, unless entries
    /// are unreadable. Its `end` is `u64::MAX` if the bound is unknown.
    pub acked_bound: Position,
    /// The replica is fetching unreadable entries from other replicas, and will respond again.
    pub is_repairing: bool,
    /// The replica has lost files, so its readable end says nothing about the entries that it once had.
    pub has_lost_files: bool,
}

fields!(FenceAnswer { lane, epoch, readable_end, acked_bound, is_repairing, has_lost_files });
