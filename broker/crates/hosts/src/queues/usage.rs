//! The total memory used by queues.

use corelog_base::limits::BODY_BYTES_HARD;
use corelog_coordinator::queue::Budget;
use corelog_step::Cx;

/// A record uses more memory in a queue than in its batch. This allowance is enough for the largest batch with one
/// record and 256 headers.
const RECORD_OVERHEAD_BYTES: usize = 16 << 10;
/// Size limit for one queue's state in one partition. A snapshot captures that state in one step, so the limit must not
/// scale with the shard's memory.
const STATE_BYTES_MAX: usize = 32 << 20;

/// The number of loaded queues and their estimated heap bytes, either for one partition or for the whole shard.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    pub queues: usize,
    /// Queues whose dead letters have been waiting a long time for a partition.
    pub stalled_queues: usize,
    /// Number of records that the queues have left unread because they are out of memory.
    pub held_back_records: u64,
    pub state_bytes: usize,
    /// Bytes of cached records, which could be read again.
    pub cached_bytes: usize,
    /// Bytes held by waiting fetches and watches.
    pub request_bytes: usize,
}

impl Usage {
    fn bytes(&self) -> usize {
        self.state_bytes + self.cached_bytes + self.request_bytes
    }

    /// Updates one partition's contribution to this sum and to the shard's held bytes.
    pub(crate) fn update(&mut self, cx: &mut Cx<'_>, part: &mut Self, new: Self) {
        let old = std::mem::replace(part, new);
        cx.hold(new.bytes());
        cx.release(old.bytes());
        self.queues = self.queues + new.queues - old.queues;
        self.stalled_queues = self.stalled_queues + new.stalled_queues - old.stalled_queues;
        self.held_back_records =
            self.held_back_records + new.held_back_records - old.held_back_records;
        self.state_bytes = self.state_bytes + new.state_bytes - old.state_bytes;
        self.cached_bytes = self.cached_bytes + new.cached_bytes - old.cached_bytes;
        self.request_bytes = self.request_bytes + new.request_bytes - old.request_bytes;
    }
}

/// Returns the limits that apply to every queue. A queue's account may lower the window and state limits, see
/// `charges`.
pub fn budget(memory_bytes: usize) -> Budget {
    let record_bytes = (memory_bytes / 8).min(BODY_BYTES_HARD) + RECORD_OVERHEAD_BYTES;
    Budget { window_bytes: usize::MAX, state_bytes: STATE_BYTES_MAX, record_bytes }
}
