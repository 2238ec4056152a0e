//! Messages about disk space: deleting the oldest records of a partition, and a broker's disk usage.

use flatbuffers::{FlatBufferBuilder, UnionWIPOffset, WIPOffset};

use super::fields::{Field, Mirror, messages, tables};
use super::{DISKS_MAX, TABLES_MAX, check, message, read_root, read_root_within, sealed};
use crate::generated::space as wire;
use crate::ids::{Offset, PartitionId, TopicId};
use crate::malformed::MalformedError;

tables! {
    /// Asks a partition's leader to advance the log start offset. Idempotent.
    #[derive(Copy)]
    DeleteRecords, DeleteRecordsArgs {
        /// Id of the partition.
        partition: PartitionId,
        /// Records below this offset are deleted. At most the high watermark.
        before: Offset,
        /// Timeout on the broker. With 0, the broker decides.
        timeout_ms: u32,
    };

    /// Confirms that the new log start offset is committed.
    #[derive(Copy)]
    DeleteRecordsReply, DeleteRecordsReplyArgs {
        /// The lowest offset that can be read now: the requested one, or a higher one.
        log_start: Offset,
    };

    /// Request for the responding broker's disk usage.
    #[derive(Copy)]
    Space, SpaceArgs {
        /// Pauses or resumes the broker's cleaner first. `None` leaves it unchanged.
        pause_cleaner: Option<bool>,
        /// Lists a page of topics starting at this id. With `None`, no topics are listed.
        topics_from: Option<TopicId>,
        /// Lists the topics with their sizes in the bucket, for the lanes that this broker leads.
        in_bucket: bool,
    };

    /// A data directory as its file system sees it.
    DirectoryFiles, DirectoryFilesArgs {
        /// Path on the broker's host. Empty if the broker no longer has the directory.
        path: String,
        /// Size of all files in the directory, including those that belong to no replica. May be up to a few minutes
        /// old in a large directory.
        bytes: u64,
    };
}

messages! {
    DeleteRecords,
    DeleteRecordsReply,
    Space,
}

/// One broker's disk usage.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SpaceReply {
    /// Whether an operator has paused the cleaner, which rewrites segments to remove dead records.
    pub is_cleaner_paused: bool,
    /// The data directories, indexed by their numbers, which start at 0.
    pub directories: Vec<DirectorySpace>,
    /// The files of the data directories, in the same order. Empty if unknown.
    pub files: Vec<DirectoryFiles>,
    /// Topics with data on this broker, ordered by id.
    pub topics: Vec<TopicSpace>,
    /// If more topics follow, request them by passing this id as [`Space::topics_from`].
    pub topics_next: Option<TopicId>,
    /// Number of lanes included in the topic sizes, if the request set [`Space::in_bucket`]. The first request only
    /// starts measuring a lane's size in the bucket, so repeat the request until all lanes are included.
    pub lanes_counted: u32,
}

/// Disk usage of one data directory by category, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DirectorySpace {
    /// Records that can be read.
    pub live: u64,
    /// Space that has not been reclaimed yet from expired records, deleted records and padding.
    pub dead: u64,
    /// Space that is preallocated for future records.
    pub reserved: u64,
    /// Size of the files that are waiting for the cleaner. Also counted in `live` and `dead`.
    pub cleanable: u64,
    /// Free file system space that is available for batches, measured at most a few seconds ago.
    pub free: u64,
    /// Change of `live` plus `dead`, averaged over the last 5 to 10 minutes.
    pub growth_per_hour: i64,
    /// The longest retention of the stored topics, which bounds how long the growth can last. Topics that together have
    /// less than 1 % of the data are ignored. `u64::MAX` if it is unlimited or the cleaner is paused, and 0 if it is
    /// unknown.
    pub retention_ms: u64,
}

impl DirectorySpace {
    /// Adds another part of the same directory, such as one lane or one shard.
    pub fn add(&mut self, part: Self) {
        self.live += part.live;
        self.dead += part.dead;
        self.reserved += part.reserved;
        self.cleanable += part.cleanable;
        self.growth_per_hour += part.growth_per_hour;
        self.retention_ms = self.retention_ms.max(part.retention_ms);
        // All parts share one file system.
        self.free = self.free.min(part.free);
    }

    /// Seconds until `free` is used up at the current growth rate. Returns `None` if the data is not growing, or if
    /// retention ends the growth before that.
    #[must_use]
    pub fn seconds_until_full(&self) -> Option<u64> {
        let growth = u64::try_from(self.growth_per_hour).ok()?;
        let seconds = self.free.saturating_mul(3600).checked_div(growth)?;
        (self.retention_ms == 0 || seconds <= self.retention_ms / 1_000).then_some(seconds)
    }
}

/// Disk usage of one topic on one broker, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TopicSpace {
    /// Id of the topic.
    pub topic: TopicId,
    /// Batches that can be read.
    pub live: u64,
    /// Batches that are below the log start offset but whose space has not been reclaimed yet.
    pub dead: u64,
}

impl SpaceReply {
    /// Reads a control part.
    pub fn decode(control: &[u8]) -> Result<Self, MalformedError> {
        let table = read_root::<wire::SpaceReply>(control, TABLES_MAX + DISKS_MAX)?;
        let retentions = table.retention_ms().into_iter().flatten().chain(std::iter::repeat(0));
        let directory = |(it, retention_ms): (&wire::DirectorySpace, u64)| DirectorySpace {
            live: it.live(),
            dead: it.dead(),
            reserved: it.reserved(),
            cleanable: it.cleanable(),
            free: it.free(),
            growth_per_hour: it.growth_per_hour(),
            retention_ms,
        };
        let topic = |it: &wire::TopicSpace| {
            check(it.reserved() == 0, "space reply: reserved field not zero")?;
            Ok(TopicSpace { topic: TopicId(it.topic()), live: it.live(), dead: it.dead() })
        };
        Ok(Self {
            files: Field::read(table.files())?,
            is_cleaner_paused: table.is_cleaner_paused(),
            directories: table
                .directories()
                .into_iter()
                .flatten()
                .zip(retentions)
                .map(directory)
                .collect(),
            topics: table.topics().into_iter().flatten().map(topic).collect::<Result<_, _>>()?,
            topics_next: table.topics_next().map(TopicId),
            lanes_counted: table.lanes_counted(),
        })
    }
}

impl sealed::Table for SpaceReply {
    fn build(&self, builder: &mut FlatBufferBuilder<'_>) -> WIPOffset<UnionWIPOffset> {
        let directories = self.directories.iter().map(|it| {
            wire::DirectorySpace::new(
                it.live,
                it.dead,
                it.reserved,
                it.cleanable,
                it.free,
                it.growth_per_hour,
            )
        });
        let topics =
            self.topics.iter().map(|it| wire::TopicSpace::new(it.live, it.dead, it.topic.0, 0));
        let retentions = self.directories.iter().map(|it| it.retention_ms);
        let has_retention = retentions.clone().any(|ms| ms > 0);
        let args = wire::SpaceReplyArgs {
            retention_ms: has_retention.then(|| builder.create_vector_from_iter(retentions)),
            files: if self.files.is_empty() { None } else { self.files.write(builder) },
            is_cleaner_paused: self.is_cleaner_paused,
            directories: Some(builder.create_vector_from_iter(directories)),
            topics: Some(builder.create_vector_from_iter(topics)),
            topics_next: self.topics_next.map(|id| id.0),
            lanes_counted: self.lanes_counted,
        };
        wire::SpaceReply::create(builder, &args).as_union_value()
    }
}

message!(SpaceReply);
