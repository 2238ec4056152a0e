//! A replica's response to a fence.

use corelog_base::codec::{fields, variants};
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
    pub loss: Loss,
}

/// Whether a replica has lost durable entries above its readable end, with their files or to corruption.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Loss {
    /// Any unreadable entries may be a torn tail, which was never acknowledged.
    None,
    Unaccepted,
    /// The operator has given the entries up. Sent from cluster version 6 on.
    Accepted,
}

fields!(FenceAnswer { lane, epoch, readable_end, acked_bound, is_repairing, loss });
variants!(Loss {
    0 => None,
    1 => Unaccepted,
    2 => Accepted,
});
