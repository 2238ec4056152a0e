//! Anomalies, and the readers that observe them.

use std::fmt;

use super::{Partition, RecordId};

/// Where a record is stored.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Location {
    pub partition: Partition,
    pub offset: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, strum::Display)]
pub enum Reader {
    /// The consumer that reads while the run is in progress.
    #[strum(to_string = "the consumer")]
    Consumer,
    /// The final reader, which reads everything through the leaders after the run. The checker treats the result as the
    /// true contents of the cluster.
    #[strum(to_string = "the last reader")]
    Last,
    /// The log on the disk of a stopped broker.
    #[strum(to_string = "the disk of broker {0}")]
    Disk(u32),
}

/// A violated rule. Converting it to a `&str` yields the name of its kind. Anomalies are counted by that name.
#[derive(Clone, PartialEq, Eq, Debug, strum::IntoStaticStr, thiserror::Error)]
#[strum(serialize_all = "kebab-case")]
pub enum Anomaly {
    /// The record is missing, although it was acknowledged at a level that must survive every fault of the run.
    #[error("lost: {id}, acknowledged at {}", or_unknown(.acknowledged, "offset"))]
    Lost { id: RecordId, acknowledged: Option<Location> },
    /// The record is missing, although only planned operations took place. It was acknowledged at a level that need not
    /// survive faults.
    #[error("dropped: {id}, acknowledged at {}", or_unknown(.acknowledged, "offset"))]
    Dropped { id: RecordId, acknowledged: Option<Location> },
    /// The record was not acknowledged, although only planned operations took place.
    #[error("disturbed: {id} was not acknowledged during planned operations")]
    Disturbed { id: RecordId },
    /// The record is stored twice. In streaming mode, the first location is no longer known.
    #[error("duplicate: {id} at {second}, and before at {}", or_unknown(.first, "offset, or refused"))]
    Duplicate { id: RecordId, first: Option<Location>, second: Location },
    /// The record is stored after a later record of the same stream, in the same partition.
    #[error("reordered: {id} at {location}, after record {after} of its stream")]
    Reordered { id: RecordId, location: Location, after: u64 },
    /// The record is stored before the record `other`, although `other` had already been acknowledged when this record
    /// was sent.
    #[error("overtook: {id} at {location} was sent after the ack of {other} at {other_location}")]
    Overtook { id: RecordId, location: Location, other: RecordId, other_location: Location },
    /// The record is damaged, has the wrong key, or was read from a topic before it had been sent to that topic.
    #[error("phantom: {reader} read {} at {location}: damaged, or not sent there", or_unknown(.id, "record"))]
    Phantom { id: Option<RecordId>, location: Location, reader: Reader },
    /// The record is visible, although the attempt to send it definitely failed.
    #[error("refused, yet there: {id} at {location}")]
    Refused { id: RecordId, location: Location },
    /// The record is stored at a different location than its acknowledgment reported.
    #[error("misplaced: {id}, acknowledged at {acknowledged}, found at {found}")]
    Misplaced { id: RecordId, acknowledged: Location, found: Location },
    /// Two records were acknowledged with the same offset.
    #[error("offset acknowledged twice: {id} and {other} at {location}")]
    OffsetConflict { id: RecordId, other: RecordId, location: Location },
    /// Records with the same key are in two partitions of a topic.
    #[error("key in two partitions: {id} at {location}, its key was in partition {other} before")]
    KeySplit { id: RecordId, location: Location, other: u32 },
    /// Only part of a batch was stored or acknowledged.
    #[error("split batch: {records} records from {location}, read by {reader}")]
    SplitBatch { location: Location, records: u64, reader: Reader },
    /// Offsets are missing.
    #[error("gap: {expected} expected, offset {found} found by {reader}")]
    Gap { expected: Location, found: u64, reader: Reader },
    /// The consumer read a record that the cluster does not hold at this offset.
    #[error("vanished: {id} at {location}, once read by {reader}")]
    Vanished { location: Location, id: RecordId, reader: Reader },
    /// A disk and the cluster have different records at this offset.
    #[error("divergence: {location}, on {reader}")]
    Divergence { location: Location, reader: Reader },
    /// A disk's entry at this LSN differs from the corresponding entry in the log that has the latest epoch. The entry
    /// is not part of a former leader's uncommitted tail.
    #[error("forked: lane {lane}, LSN {lsn}, on {reader}")]
    Forked { lane: u32, lsn: u64, reader: Reader },
    /// The record was acknowledged as durable on a quorum, but the disks that hold it do not form a quorum.
    #[error("too few copies: {id} at {location} is on {copies} disks")]
    TooFewCopies { id: RecordId, location: Location, copies: u64 },
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { partition: (topic, partition), offset } = self;
        write!(f, "topic {topic}, partition {partition}, offset {offset}")
    }
}

fn or_unknown(value: &Option<impl ToString>, what: &str) -> String {
    value.as_ref().map_or_else(|| format!("an unknown {what}"), ToString::to_string)
}
