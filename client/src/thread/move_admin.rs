//! Admin requests that move partitions to another lane.

use corelog_protocol::message::{MoveAction, MoveAdvance, MoveList, MoveListReply};

use super::AsyncAdmin;
use crate::engine::moves::Mover;
use crate::moves::{
    MoveEstimate, MoveOutcome, MovePlan, MovePlanReply, MoveProgress, PartitionMove,
};
use crate::{Error, LaneId};

impl AsyncAdmin {
    /// Chooses target lanes for some partitions, and records the resulting moves unless `check_only` is set. Nothing is
    /// copied until [`Self::run_move`] is called.
    ///
    /// Unlike `corelog topic move`, this does not check whether the moves separate a queue from its dead-letter topic, or
    /// the partitions of an atomic write from each other.
    ///
    /// # Errors
    /// Fails if a topic is unknown, internal or already moving, or if the destination cannot take its partitions.
    pub async fn plan_moves(&self, plan: MovePlan) -> Result<MovePlanReply, Error> {
        plan.check().map_err(|error| Error::InvalidArgument(error.reason))?;
        self.call(plan).await
    }

    /// Lists the unfinished moves.
    ///
    /// # Errors
    /// Fails if the broker refuses the request, or no broker can be reached.
    pub async fn list_moves(&self) -> Result<MoveListReply, Error> {
        self.call(MoveList::default()).await
    }

    /// Lists the lanes that a topic's partitions have left or been copied to. An erasure of the topic must include them.
    ///
    /// # Errors
    /// Fails if the broker refuses the request, or no broker can be reached.
    pub async fn other_lanes(&self, topic: &str) -> Result<Vec<LaneId>, Error> {
        let listed = self.call(MoveList { id: 0, topic: topic.into() }).await?;
        Ok(listed.other_lanes.into_iter().map(LaneId).collect())
    }

    /// Estimates what a move still has to copy. The move may come from a dry run.
    ///
    /// # Errors
    /// Fails if the lanes' leaders cannot be reached, or if the source's leader has changed since a dry run.
    pub async fn estimate_move(&self, planned: &PartitionMove) -> Result<MoveEstimate, Error> {
        let measured = Mover::new(&self.inner, planned.clone(), None).measure().await?;
        Ok(MoveEstimate {
            bytes: measured.stored_bytes,
            has_atomic_writes: measured.has_atomic_writes,
        })
    }

    /// Copies a move's partitions and switches their lane, or resumes an interrupted move. The records travel through
    /// this client, at `bytes_per_second` or else at the cluster's copy rate. The rate is raised while producers are
    /// faster. Dropping the future interrupts the move.
    ///
    /// # Errors
    /// Fails if a partition is damaged, the target's disks are full, or requests have failed for two minutes.
    pub async fn run_move(
        &self,
        planned: &PartitionMove,
        bytes_per_second: Option<u64>,
        on_progress: impl FnMut(MoveProgress),
    ) -> Result<MoveOutcome, Error> {
        Mover::new(&self.inner, planned.clone(), bytes_per_second).run(on_progress).await
    }

    /// Ends a move and leaves its partitions where they are. Has no effect if the move has already ended.
    ///
    /// # Errors
    /// Fails if the broker refuses the request, or no broker can be reached.
    pub async fn cancel_move(&self, id: u64) -> Result<(), Error> {
        self.call(MoveAdvance { id, action: MoveAction::Cancel, ..Default::default() })
            .await
            .map(drop)
    }
}
