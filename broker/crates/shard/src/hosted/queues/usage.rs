//! The memory that queues use, and the share that each of them gets.

use corelog_base::limits::BODY_BYTES_HARD;
use corelog_coordinator::queue::Budget;

use crate::Cx;

/// A copy of a record counts more bytes than its batch has. This covers the largest batch with one record and 256 headers.
const RECORD_OVERHEAD_BYTES: usize = 16 << 10;

/// The number of loaded queues, and estimates of their heap bytes. For one partition, or for the whole shard.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    pub queues: usize,
    /// Queues whose dead letters have waited long for a partition.
    pub stalled_queues: usize,
    pub state_bytes: usize,
    /// Records that could be read again.
    pub cached_bytes: usize,
    /// Fetches and watches that wait.
    pub request_bytes: usize,
}

impl Usage {
    fn bytes(&self) -> usize {
        self.state_bytes + self.cached_bytes + self.request_bytes
    }

    /// Replaces one partition's part of this sum, and of the shard's held bytes.
    pub fn update(&mut self, cx: &mut Cx<'_>, part: &mut Self, new: Self) {
        let old = std::mem::replace(part, new);
        cx.hold(new.bytes());
        cx.release(old.bytes());
        self.queues = self.queues + new.queues - old.queues;
        self.stalled_queues = self.stalled_queues + new.stalled_queues - old.stalled_queues;
        self.state_bytes = self.state_bytes + new.state_bytes - old.state_bytes;
        self.cached_bytes = self.cached_bytes + new.cached_bytes - old.cached_bytes;
        self.request_bytes = self.request_bytes + new.request_bytes - old.request_bytes;
    }

    /// The waiting requests of all connections together get an eighth of the shard's memory.
    pub fn has_room_for_watches(&self, cx: &Cx<'_>) -> bool {
        self.request_bytes < cx.config.memory_bytes / 8
    }

    /// Windows share an eighth of the shard's memory. Once states have filled another eighth, only those below half their
    /// share may grow.
    pub fn budget(&self, memory_bytes: usize) -> Budget {
        let eighth = memory_bytes / 8;
        let share = eighth / self.queues.max(1);
        let state_bytes = if self.state_bytes < eighth { eighth } else { share / 2 };
        let record_bytes = eighth.min(BODY_BYTES_HARD) + RECORD_OVERHEAD_BYTES;
        Budget { window_bytes: share, state_bytes, record_bytes }
    }
}
