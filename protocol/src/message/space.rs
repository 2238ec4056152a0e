//! Messages about disk space: deleting the oldest records of a partition, and the use of a broker's disks.

use flatbuffers::{FlatBufferBuilder, UnionWIPOffset, WIPOffset};

use super::{DISKS_MAX, TABLES_MAX, check, message, read_root, sealed};
use crate::generated::space as wire;
use crate::ids::{Offset, PartitionId, TopicId};
use crate::malformed::MalformedError;

/// Request to a partition's leader to move the log start forward. Repeating it changes nothing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DeleteRecords {
    /// Id of the partition.
    pub partition: PartitionId,
    /// Records below this offset are deleted. At most the high watermark.
    pub before: Offset,
    /// Time limit for the broker. 0: the broker decides.
    pub timeout_ms: u32,
}

impl DeleteRecords {
    /// Reads a control part.
    pub fn decode(control: &[u8]) -> Result<Self, MalformedError> {
        let table = read_root::<wire::DeleteRecords>(control, TABLES_MAX)?;
        let (partition, before) = (PartitionId(table.partition()), Offset(table.before()));
        Ok(Self { partition, before, timeout_ms: table.timeout_ms() })
    }
}

impl sealed::Table for DeleteRecords {
    fn build(&self, builder: &mut FlatBufferBuilder<'_>) -> WIPOffset<UnionWIPOffset> {
        let Self { partition: PartitionId(partition), before: Offset(before), timeout_ms } = *self;
        let args = wire::DeleteRecordsArgs { partition, before, timeout_ms };
        wire::DeleteRecords::create(builder, &args).as_union_value()
    }
}

/// Confirms that the new log start is committed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DeleteRecordsReply {
    /// The lowest offset that can be read now: the requested one, or a higher one.
    pub log_start: Offset,
}

impl DeleteRecordsReply {
    /// Reads a control part.
    pub fn decode(control: &[u8]) -> Result<Self, MalformedError> {
        let table = read_root::<wire::DeleteRecordsReply>(control, TABLES_MAX)?;
        Ok(Self { log_start: Offset(table.log_start()) })
    }
}

impl sealed::Table for DeleteRecordsReply {
    fn build(&self, builder: &mut FlatBufferBuilder<'_>) -> WIPOffset<UnionWIPOffset> {
        let args = wire::DeleteRecordsReplyArgs { log_start: self.log_start.0 };
        wire::DeleteRecordsReply::create(builder, &args).as_union_value()
    }
}

/// Request for the use of the answering broker's disks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Space {
    /// Pauses or resumes the broker's cleaner first. `None`: no change.
    pub pause_cleaner: Option<bool>,
    /// Lists a page of topics from this id on. `None`: no topics.
    pub topics_from: Option<TopicId>,
}

impl Space {
    /// Reads a control part.
    pub fn decode(control: &[u8]) -> Result<Self, MalformedError> {
        let table = read_root::<wire::Space>(control, TABLES_MAX)?;
        Ok(Self {
            pause_cleaner: table.pause_cleaner(),
            topics_from: table.topics_from().map(TopicId),
        })
    }
}

impl sealed::Table for Space {
    fn build(&self, builder: &mut FlatBufferBuilder<'_>) -> WIPOffset<UnionWIPOffset> {
        let topics_from = self.topics_from.map(|id| id.0);
        let args = wire::SpaceArgs { pause_cleaner: self.pause_cleaner, topics_from };
        wire::Space::create(builder, &args).as_union_value()
    }
}

/// The use of one broker's disks.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SpaceReply {
    /// An operator has paused the cleaner, which rewrites segments without their dead records.
    pub is_cleaner_paused: bool,
    /// The data directories, by their numbers from 0.
    pub directories: Vec<DirectorySpace>,
    /// The files of the data directories, in the same order. Empty: unknown.
    pub files: Vec<DirectoryFiles>,
    /// Topics with data on this broker, ordered by id.
    pub topics: Vec<TopicSpace>,
    /// More topics follow: request them with this id as [`Space::topics_from`].
    pub topics_next: Option<TopicId>,
}

/// A data directory as its file system sees it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DirectoryFiles {
    /// Where it is on the broker's host. Empty: the broker no longer has it.
    pub path: String,
    /// Size of all files in it, also of those that belong to no replica. Up to a few minutes old in a large directory.
    pub bytes: u64,
}

/// Space of one data directory by cause, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DirectorySpace {
    /// Records that can be read.
    pub live: u64,
    /// Expired and deleted records, and padding, whose space is not given back yet.
    pub dead: u64,
    /// Allocated in advance for future records.
    pub reserved: u64,
    /// Size of the files that wait for the cleaner. Counted in `live` and `dead`, too.
    pub cleanable: u64,
    /// Free space of the file system that batches may use, measured a few seconds ago at most.
    pub free: u64,
    /// Change of `live` plus `dead`, averaged over the last 5 to 10 minutes.
    pub growth_per_hour: i64,
}

impl DirectorySpace {
    /// Adds another part of the same directory, such as one lane or one shard.
    pub fn add(&mut self, part: Self) {
        self.live += part.live;
        self.dead += part.dead;
        self.reserved += part.reserved;
        self.cleanable += part.cleanable;
        self.growth_per_hour += part.growth_per_hour;
        // All parts share one file system.
        self.free = self.free.min(part.free);
    }

    /// Seconds until `free` is used up at the present growth. `None` if the data does not grow.
    #[must_use]
    pub fn seconds_until_full(&self) -> Option<u64> {
        self.free.saturating_mul(3600).checked_div(u64::try_from(self.growth_per_hour).ok()?)
    }
}

/// Bytes of one topic on one broker.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TopicSpace {
    /// Id of the topic.
    pub topic: TopicId,
    /// Batches that can be read.
    pub live: u64,
    /// Batches below the log start, whose space is not given back yet.
    pub dead: u64,
}

impl SpaceReply {
    /// Reads a control part.
    pub fn decode(control: &[u8]) -> Result<Self, MalformedError> {
        let table = read_root::<wire::SpaceReply>(control, TABLES_MAX + DISKS_MAX)?;
        let directory = |it: &wire::DirectorySpace| DirectorySpace {
            live: it.live(),
            dead: it.dead(),
            reserved: it.reserved(),
            cleanable: it.cleanable(),
            free: it.free(),
            growth_per_hour: it.growth_per_hour(),
        };
        let topic = |it: &wire::TopicSpace| {
            check(it.reserved() == 0, "space reply: reserved field not zero")?;
            Ok(TopicSpace { topic: TopicId(it.topic()), live: it.live(), dead: it.dead() })
        };
        let files = |it: wire::DirectoryFiles<'_>| DirectoryFiles {
            path: it.path().unwrap_or_default().to_owned(),
            bytes: it.bytes(),
        };
        Ok(Self {
            files: table.files().into_iter().flatten().map(files).collect(),
            is_cleaner_paused: table.is_cleaner_paused(),
            directories: table.directories().into_iter().flatten().map(directory).collect(),
            topics: table.topics().into_iter().flatten().map(topic).collect::<Result<_, _>>()?,
            topics_next: table.topics_next().map(TopicId),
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
        let mut files = Vec::new();
        for DirectoryFiles { path, bytes } in &self.files {
            let path = (!path.is_empty()).then(|| builder.create_string(path));
            let args = wire::DirectoryFilesArgs { path, bytes: *bytes };
            files.push(wire::DirectoryFiles::create(builder, &args));
        }
        let args = wire::SpaceReplyArgs {
            files: (!files.is_empty()).then(|| builder.create_vector(&files)),
            is_cleaner_paused: self.is_cleaner_paused,
            directories: Some(builder.create_vector_from_iter(directories)),
            topics: Some(builder.create_vector_from_iter(topics)),
            topics_next: self.topics_next.map(|id| id.0),
        };
        wire::SpaceReply::create(builder, &args).as_union_value()
    }
}

message!(DeleteRecords);
message!(DeleteRecordsReply);
message!(Space);
message!(SpaceReply);
