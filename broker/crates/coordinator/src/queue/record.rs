//! The records in a state partition. See `log/FORMAT.md` for their encoding.

use std::ops::Range;

use corelog_api::Subject;
use corelog_base::codec::{
    self, DecodeError, OFFSET_MAX, Reader, fields, read_offset, values, variants,
};
use corelog_base::io::time::Wall;
use corelog_base::removed_jobs::{FORMAT, RemovedJobs};
use corelog_protocol::ids::{Offset, ProducerId};
use corelog_protocol::message::{LeaseEnd, QUEUE_RECORDS_MAX, QueueSettings};

use crate::journal::JournalRecord;

/// The most ranges or words in one journal record. The next constant limits the attempts in the same way. Both limits
/// keep a list under 8 KiB.
pub const RANGES_MAX: usize = 500;
pub const ATTEMPTS_MAX: usize = 32;

/// One change to a queue. Losing a record can cause redeliveries, but never causes an offset to count as finished.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Record {
    /// Creates the queue, or changes its settings.
    Settings(QueueSettings),
    /// Removes every trace of the queue.
    Forgotten,
    /// A no-op that is written when a reply has no other record to wait for. Committing it proves that this broker is
    /// still the leader.
    Barrier,
    Attempts {
        attempts: Vec<(Offset, Attempt)>,
    },
    Finished {
        outcome: Outcome,
        ranges: Vec<Range<Offset>>,
    },
    /// Scattered finished offsets in a snapshot, stored as the index and bitmask of each 64-offset word.
    FinishedWords {
        words: Vec<(u64, u64)>,
    },
    /// The counts of finished records. Written in snapshots.
    Totals(Totals),
    /// Like `Settings`, but for a cluster with a cluster key. Dead letters are written with the permissions of the
    /// `owner`.
    OwnedSettings {
        settings: QueueSettings,
        owner: Subject,
    },
    /// Counts one more delivery of each offset, under this lease.
    Granted {
        lease: Lease,
        ranges: Vec<Range<Offset>>,
    },
    /// The new states of records whose leases ended without an acknowledgment.
    Revoked {
        cause: LeaseEnd,
        attempts: Vec<(Offset, Attempt)>,
    },
    /// The new states of many records. Within a 64-offset word, records with equal states share one entry.
    AttemptWords {
        words: Vec<AttemptWord>,
    },
    /// The list of revoked leases. Written in snapshots and for a new queue.
    Revocations {
        horizon: u64,
        list: Vec<Revocation>,
    },
    /// Deletes the queue, and keeps its finished offsets for a later queue of the same name.
    Deleted,
    /// The number of canceled records. Written in snapshots.
    CanceledTotal(u64),
    /// The jobs that may be removed from the partition. This record belongs to no particular queue. The log layer reads
    /// this record too, and recognizes it by its key and tag.
    Removed(RemovedJobs),
}

/// The delivery count and stage of an unfinished record that was leased at least once or is oversized.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Attempt {
    pub deliveries: u32,
    pub stage: Stage,
}

/// The attempt shared by the offsets `64 * index + b`, where `b` is the position of each set bit.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AttemptWord {
    pub index: u64,
    pub bits: u64,
    pub attempt: Attempt,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Stage {
    Released {
        at: Wall,
        delay_ms: u32,
    },
    /// The record will never be delivered again, and is waiting to be dead-lettered.
    Rejecting {
        reason: String,
    },
    Held(Lease),
    /// The record may have killed its workers. It is due immediately, and is delivered alone.
    Isolated,
    /// The record's acceptance is staged in this producer's transaction, and takes effect if the transaction commits.
    /// The lease is over, so this stage has no deadline.
    Staged(ProducerId),
}

/// Why a record is in [`Stage::Rejecting`]. The journal stores this in [`Attempt::deliveries`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rejection {
    /// A worker has rejected the record, or its last delivery has failed. `deliveries` includes that delivery, so it is
    /// at least 1.
    Delivered { deliveries: u32 },
    /// The queue cannot hold the record's contents.
    Oversized,
}

/// The durable part of a lease. The deadline is not stored, because the next leader has a different clock.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Lease {
    pub id: u64,
    /// `None` for a detached lease, which is not tied to a worker.
    pub worker: Option<u64>,
    /// The number that the worker assigned to the fetch in which this lease was granted.
    pub fetch: u64,
    /// The longest duration that a leader has granted in a single grant or renewal. A new leader grants this duration
    /// again.
    pub length_ms: u32,
    pub is_isolated: bool,
}

/// Records whose lease ended without an acknowledgment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Revocation {
    pub lease: u64,
    pub offsets: Range<Offset>,
    pub cause: LeaseEnd,
}

/// How a queue has finished a record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The record is older than the queue, or meant for another queue. Snapshots use this for all outcomes.
    Uncounted,
    Accepted,
    Rejected,
    Expired,
    Unreadable,
    Canceled,
}

/// Finished records by outcome.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Totals {
    pub accepted: u64,
    pub rejected: u64,
    pub expired: u64,
    pub unreadable: u64,
}

impl Attempt {
    /// The lease, if a worker holds the record.
    pub fn lease(&self) -> Option<Lease> {
        if let Stage::Held(lease) = self.stage { Some(lease) } else { None }
    }
}

impl Rejection {
    pub fn from_deliveries(deliveries: u32) -> Self {
        match deliveries {
            0 => Self::Oversized,
            _ => Self::Delivered { deliveries },
        }
    }

    /// The delivery count to store in the journal and in the dead letter.
    pub fn deliveries(self) -> u32 {
        match self {
            Self::Delivered { deliveries } => deliveries,
            Self::Oversized => 0,
        }
    }
}

impl Record {
    pub(super) fn settings(settings: QueueSettings, owner: Subject) -> Self {
        match owner {
            Subject::Unsecured(_) => Self::Settings(settings),
            owner => Self::OwnedSettings { settings, owner },
        }
    }
}

impl JournalRecord for Record {
    fn encode(&self) -> Vec<u8> {
        codec::encode(FORMAT, &(), self)
    }

    fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::decode(FORMAT, bytes).map(|((), record)| record)
    }
}

/// Adds offsets to a list of ranges. Extends the last range if the offsets directly follow it.
pub fn push_range(ranges: &mut Vec<Range<Offset>>, offsets: Range<Offset>) {
    match ranges.last_mut() {
        Some(last) if last.end == offsets.start => last.end = offsets.end,
        _ => ranges.push(offsets),
    }
}

variants!(Record {
    1 => Settings(settings),
    2 => Forgotten,
    4 => Barrier,
    5 => Attempts { attempts(read_attempts) },
    6 => Finished { outcome, ranges },
    7 => FinishedWords { words(read_words) },
    8 => Totals(totals),
    9 => OwnedSettings { settings, owner },
    10 => Granted { lease, ranges(read_leased) },
    11 => Revoked { cause, attempts(read_attempts) },
    12 => AttemptWords { words },
    13 => Revocations { horizon, list },
    14 => Deleted,
    15 => CanceledTotal(count),
    16 => Removed(jobs),
});
variants!(Stage {
    1 => Released { at, delay_ms },
    2 => Rejecting { reason },
    3 => Held(lease),
    4 => Isolated,
5 => Staged(producer),
});
fields!(Lease { id, worker, fetch, length_ms, is_isolated });
fields!(Revocation { lease, offsets, cause });
fields!(AttemptWord { index, bits, attempt } if |word| word.index <= OFFSET_MAX / 64);
fields!(Attempt { deliveries, stage });
fields!(Totals { accepted, rejected, expired, unreadable });
values! {
Outcome: |writer, outcome| writer.u8(*outcome as u8), |reader| {
    let all = [Self::Uncounted, Self::Accepted, Self::Rejected, Self::Expired, Self::Unreadable, Self::Canceled];
    all.get(usize::from(reader.u8()?)).copied().ok_or(DecodeError)
};
}

/// Reads the offset ranges of a lease. Rejects ranges with too many offsets, because each leased offset takes memory
/// and the ranges could be forged.
fn read_leased(reader: &mut Reader<'_>) -> Result<Vec<Range<Offset>>, DecodeError> {
    reader.get_if(|ranges: &Vec<Range<Offset>>| {
        ranges.iter().map(|range| range.end.0 - range.start.0).fold(0, u64::saturating_add)
            <= u64::from(QUEUE_RECORDS_MAX)
    })
}

fn read_attempts(reader: &mut Reader<'_>) -> Result<Vec<(Offset, Attempt)>, DecodeError> {
    reader.list(|reader| Ok((read_offset(reader)?, reader.get()?)))
}

fn read_words(reader: &mut Reader<'_>) -> Result<Vec<(u64, u64)>, DecodeError> {
    reader.list(|reader| reader.get_if(|&(index, _): &(u64, u64)| index <= OFFSET_MAX / 64))
}
