//! Keeps a bulk producer from queuing megabytes ahead of a quiet producer's record.
//!
//! A record is durable only after all earlier entries are, and a lane accepts about 5 MiB before it reports busy. So
//! while a quiet producer is writing to this shard, each lane accepts only a limited window of bulk data, and fsyncs
//! that data before accepting more. Quiet records that arrive in the meantime get their own write group, before the
//! next window. Without a quiet producer, there is no window.

use corelog_api::Caller;
use corelog_base::io::connection::Conn;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_log::Log;
use corelog_protocol::ids::{Lsn, ShardId};

/// Size of the bulk window. An SSD writes this much in about one millisecond. The last batch in a window may exceed the
/// limit.
const WINDOW_BYTES: u64 = 512 << 10;
/// How long to expect another record from a quiet producer.
const EXPECTED_FOR: Nanos = Nanos::from_secs(2);

/// The last two quiet producers that waited for an fsync on this shard. Two are tracked because one of them may turn
/// out to be a bulk producer.
#[derive(Debug, Default)]
pub struct QuietProducers([QuietProducer; 2]);

#[derive(Debug, Default)]
struct QuietProducer {
    origin: Origin,
    expected_until: Monotonic,
}

/// The connection that a batch came from. The shard is `None` for a connection on this shard.
#[derive(PartialEq, Eq, Debug, Default)]
struct Origin {
    shard: Option<ShardId>,
    conn: Option<Conn>,
}

/// A lane's bulk data that may not be durable yet.
#[derive(Debug, Default)]
pub struct BulkWindow {
    bytes: u64,
    /// The LSN after the last bulk batch.
    bulk_end: Lsn,
    /// The LSN that follows the quiet batches that were waiting behind the bulk data. The next window opens once the
    /// log is durable up to here.
    end: Lsn,
}

impl Origin {
    #[inline]
    fn of(caller: Caller) -> Self {
        match caller {
            Caller::Shard { shard, token } => Self { shard: Some(shard), conn: Some(token.conn) },
            _ => Self { shard: None, conn: caller.conn() },
        }
    }
}

impl QuietProducers {
    #[inline]
    pub fn on_quiet_batch(&mut self, now: Monotonic, caller: Caller) {
        let origin = Origin::of(caller);
        if self.0[0].origin != origin && now < self.0[0].expected_until {
            self.0.swap(0, 1);
        }
        self.0[0] = QuietProducer { origin, expected_until: now + EXPECTED_FOR };
    }

    /// Returns whether the batch is subject to the window.
    #[inline]
    pub fn on_bulk_batch(&mut self, now: Monotonic, caller: Caller) -> bool {
        // Stop treating this connection as a quiet producer. Every bulk producer looks quiet during its first batches.
        for quiet in self.0.iter_mut().filter(|quiet| quiet.origin == Origin::of(caller)) {
            quiet.expected_until = now;
        }
        self.is_any_expected(now)
    }

    #[inline]
    pub fn is_any_expected(&self, now: Monotonic) -> bool {
        self.0.iter().any(|quiet| now < quiet.expected_until)
    }
}

impl BulkWindow {
    #[inline]
    pub fn has_room(&self, log: &Log) -> bool {
        self.bytes < WINDOW_BYTES || self.is_flushed(log)
    }

    /// Counts a batch that is about to be appended.
    pub fn add(&mut self, log: &Log, bytes: u32) {
        if self.is_flushed(log) {
            self.bytes = 0;
        }
        self.bytes += u64::from(bytes);
        self.bulk_end = log.next_lsn().next();
        self.end = self.bulk_end;
    }

    /// Called before a quiet batch is appended. Delays the next bulk window, so that the quiet batch does not share a
    /// write group with that window's data.
    #[inline]
    pub fn on_quiet_batch(&mut self, log: &Log) {
        // The log may have refused the last bulk batch, or may have been truncated.
        self.bulk_end = self.bulk_end.min(log.next_lsn());

        // A quiet batch delays the next window only if the batch arrives before the bulk data is durable. Otherwise a
        // steady flow of quiet batches would starve the bulk producer.
        if durable_or_committed_end(log) < self.bulk_end {
            self.end = log.next_lsn().next();
        }
    }

    /// Whether the log is durable up to the end of the window. The log can end before the window does, if the log
    /// refused the last batch or was truncated.
    fn is_flushed(&self, log: &Log) -> bool {
        durable_or_committed_end(log) >= self.end.min(log.next_lsn())
    }
}

/// The end of the entries that this disk or a quorum of followers has fsynced. A quiet record is acknowledged by whichever
/// is faster, so a slow local disk must not hold the window closed.
fn durable_or_committed_end(log: &Log) -> Lsn {
    log.durable_end().max(log.commit_index())
}
