//! Appends a host's batches to the host's lane, and backs off after the log refuses a batch.

use corelog_api::Refusal;
use corelog_api::refusal::OVERLOADED;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_coordinator::journal::{Journal, JournalRecord};
use corelog_lanes::lane::Lane;
use corelog_lanes::own_batch::{self, Contents, append_refusal};
use corelog_log::AppendError;
use corelog_protocol::entry::entry_bytes;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_step::Cx;

/// Requests are refused while this many records are waiting for the log.
const BACKLOG_MAX: usize = 1_024;
/// Backoff after a failed append.
const RETRY: Nanos = Nanos::from_millis(200);

const RESERVE_SPENT: &str = "the disk is full, and so is the part of `free_bytes_min` that groups and queues may use: \
     free disk space, or resume the cleaner if it is paused";

#[derive(Debug, Default)]
pub struct Appender {
    failure: Option<Failure>,
}

/// Records that the log has refused a batch, for example because the disk reserve is exhausted.
#[derive(Clone, Copy, Debug)]
struct Failure {
    refusal: Refusal,
    retry_at: Monotonic,
}

impl Appender {
    /// The reason why the journal must not grow right now, if any.
    pub fn refusal(&self, journal: &Journal<impl JournalRecord>) -> Option<Refusal> {
        self.failure().or((journal.backlog() >= BACKLOG_MAX).then_some(OVERLOADED))
    }

    /// If the last append was refused, returns that refusal until the backoff has elapsed.
    pub fn failure(&self) -> Option<Refusal> {
        self.failure.map(|failure| failure.refusal)
    }

    /// Whether [`Self::append`] may be called.
    pub fn is_ready(&self, lane: &Lane) -> bool {
        !self.has_failed() && !own_batch::must_wait(lane)
    }

    /// Appends a batch. Returns its offset, or `None` if the batch has to wait or the log has refused it.
    pub fn append(
        &mut self,
        cx: &mut Cx<'_>,
        lane: &mut Lane,
        partition: PartitionId,
        contents: Contents,
        record_count: u32,
        batch: &[u8],
    ) -> Option<Offset> {
        let appended = match own_batch::append(cx, lane, partition, contents, record_count, batch) {
            Ok(appended) => appended?,
            Err(error) => {
                let retry_at = cx.now.monotonic + RETRY;
                let mut refusal = append_refusal(error);
                if error == AppendError::Full {
                    refusal.message = RESERVE_SPENT;
                }
                self.failure = Some(Failure { refusal, retry_at });
                return None;
            }
        };

        lane.push_own_batch(
            partition,
            &appended,
            record_count,
            entry_bytes(batch.len()) as u32,
            cx.now.monotonic,
        );
        Some(appended.base_offset)
    }

    pub fn has_failed(&self) -> bool {
        self.failure.is_some()
    }

    /// Allows the next attempt if the backoff after a failure has elapsed.
    pub(crate) fn forget_old_failure(&mut self, now: Monotonic) {
        self.failure.take_if(|failure| failure.retry_at <= now);
    }
}
