//! Moves partitions to another lane, and thus to another core, while clients keep using them.
//!
//! A partition keeps its offsets, timestamps, group offsets, queues and producer state. Aborted records are left behind.
//! Each move covers up to 64 partitions of one lane, which pause together for about as long as a leadership transfer.
//!
//! ```no_run
//! use corelog::moves::{MoveOutcome, MovePlan};
//!
//! # let admin = corelog::Client::builder().address("127.0.0.1:7420").connect()?.admin();
//! let plan = MovePlan { topics: vec!["ticks".into()], pool: "fast".into(), ..MovePlan::default() };
//! for planned in admin.plan_moves(plan)?.moves {
//!     let outcome = admin.run_move(&planned, None, |progress| println!("{progress:?}"))?;
//!     assert_eq!(outcome, MoveOutcome::Moved);
//! }
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

pub use corelog_protocol::message::{
    LaneAddress, MoveListReply, MovePhase, MovePlan, MovePlanReply, MovingPartition, PartitionMove,
};

pub use crate::engine::moves::{MoveOutcome, MoveProgress};

/// What a move would involve.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct MoveEstimate {
    /// The size of the retained records, including those that are only in the bucket.
    pub bytes: u64,
    /// Whether atomic writes may have used the partitions. After the move, such a write can combine them only with
    /// partitions in the target lane.
    pub has_atomic_writes: bool,
}
