//! Decides which requests a lane accepts for a partition whose move is sealed.
//!
//! ```text
//! open ─ the view has the seal ─▶ draining ─ no transaction is left in the move ─▶ closed
//! ```
//! While a move is draining, no further transaction may enter its partitions. Once it is closed, nothing is appended to
//! them, and the lane no longer says where they end, because the target lane may already have taken over (I39).
//!
//! The stage is derived from the view and the log, so a new leader needs no other state.

use corelog_base::planted::{Bug, is_planted};
use corelog_controller::View;
use corelog_controller::moves::Route;
use corelog_log::LaneTransaction;
use corelog_protocol::ids::{PartitionId, ProducerId};

use super::lane::Lane;

/// The route of the partition's move, if that move is sealed.
#[inline]
pub fn sealed_route(view: &View, partition: PartitionId) -> Option<&Route> {
    let running = view.state().moves().started_for(partition)?;
    running.is_sealed().then_some(&running.route)
}

impl Lane {
    /// Returns a transaction that has records or staged jobs in a move's partitions, and has not ended there.
    pub fn transaction_in(&self, route: &Route) -> Option<&LaneTransaction> {
        self.log.transactions().unfinished().find(|transaction| is_in(transaction, route))
    }

    /// Whether the partition's move is closed.
    #[inline]
    pub fn is_closed_for_move(&self, view: &View, partition: PartitionId) -> bool {
        sealed_route(view, partition).is_some_and(|route| self.transaction_in(route).is_none())
            && !is_planted(Bug::SealedPartitionWritten)
    }

    /// Whether this producer's transaction may write to the partition.
    pub fn admits_transaction(
        &self,
        view: &View,
        partition: PartitionId,
        producer: ProducerId,
    ) -> bool {
        let open = self.log.transactions().get(producer);
        sealed_route(view, partition).is_none_or(|route| open.is_some_and(|it| is_in(it, route)))
    }
}

fn is_in(transaction: &LaneTransaction, route: &Route) -> bool {
    let written = transaction.spans.iter().map(|(partition, _)| partition);
    written.chain(&transaction.states).any(|partition| route.contains(*partition))
}
