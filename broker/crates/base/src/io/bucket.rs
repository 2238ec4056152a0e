//! Requests from a shard to the bucket (an object store), and their results. This module only defines the types.
//!
//! Every request completes exactly once. It times out only if it makes no progress. A failed request may still have taken
//! effect, or may take effect later.

use std::fmt;
use std::ops::Range;

use bytes::Bytes;

use crate::codec::fields;

/// The longest time for which a request waits without progress.
pub const REQUEST_SECONDS_MAX: u64 = 60;
/// The same for a read. It is shorter because a client is waiting, and Kafka clients time out after 30 s.
pub const READ_SECONDS_MAX: u64 = 10;
/// Largest object that is written or read, in bytes.
pub const OBJECT_BYTES_MAX: u32 = 128 << 20;

/// A request to the bucket. Names are relative to the bucket's URL, with `/` between folders.
#[derive(Clone, PartialEq, Eq)]
pub enum BucketRequest {
    /// Durably stores the concatenated parts as one object.
    Put { name: Box<str>, parts: Vec<Bytes> },
    /// Like `Put`, but fails with [`BucketErrorKind::Exists`] if the name is taken.
    Create { name: Box<str>, content: Bytes },
    /// Reads a range of an object, or all of it.
    Get { name: Box<str>, range: Option<Range<u32>> },
    /// Lists the objects and subfolders directly in a folder, in any order. A folder that does not exist is empty.
    /// `page` is `None` at first, and then the `next_page` of the previous result.
    List { folder: Box<str>, page: Option<Box<str>> },
    /// Deletes objects. A missing object is not an error.
    Delete { names: Vec<Box<str>> },
}

#[derive(Clone, PartialEq, Eq)]
pub enum BucketDone {
    Done,
    Read(Bytes),
    Listed { objects: Vec<ListedObject>, next_page: Option<Box<str>> },
}

pub type BucketResult = Result<BucketDone, BucketError>;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ListedObject {
    /// The name without the folder. A subfolder's name ends with `/`, and its other fields are 0.
    pub name: Box<str>,
    pub bytes: u64,
    /// When the object was written, by the bucket's clock, in ms since the Unix epoch.
    pub written_at: i64,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BucketError {
    pub kind: BucketErrorKind,
    /// Name of the object or folder for which the request failed.
    pub name: Box<str>,
    /// One line for the operator, without credentials. May be empty.
    pub cause: Box<str>,
    pub answer: Answer,
}

/// How the store has answered a failed request, which tells whether waiting can help.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Answer {
    Final,
    /// The store is throttling requests, or has a temporary fault.
    Busy,
    /// The store or the network is down, or the endpoint is wrong.
    Unreachable,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BucketErrorKind {
    Missing,
    Exists,
    /// The bytes fail their checksum, or are not the expected ones.
    Damaged,
    /// The bucket is unreachable, is too slow, or rejected the request. This error says nothing about the state of the
    /// object.
    Unavailable,
}

/// The numbers of bucket requests since the broker started, not counting the driver's retries.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RequestCounts {
    pub puts: u64,
    pub gets: u64,
    pub lists: u64,
    pub deleted_objects: u64,
    pub put_bytes: u64,
    pub get_bytes: u64,
    pub failures: u64,
}

impl RequestCounts {
    pub fn add(&mut self, other: Self) {
        self.puts = self.puts.saturating_add(other.puts);
        self.gets = self.gets.saturating_add(other.gets);
        self.lists = self.lists.saturating_add(other.lists);
        self.deleted_objects = self.deleted_objects.saturating_add(other.deleted_objects);
        self.put_bytes = self.put_bytes.saturating_add(other.put_bytes);
        self.get_bytes = self.get_bytes.saturating_add(other.get_bytes);
        self.failures = self.failures.saturating_add(other.failures);
    }
}

fields!(RequestCounts { puts, gets, lists, deleted_objects, put_bytes, get_bytes, failures });

impl BucketRequest {
    /// The object or folder that an error names.
    pub fn name(&self) -> &str {
        match self {
            Self::Put { name, .. } | Self::Create { name, .. } | Self::Get { name, .. } => name,
            Self::List { folder, .. } => folder,
            Self::Delete { names } => names.first().map_or("", |name| name),
        }
    }
}

impl BucketError {
    pub fn new(kind: BucketErrorKind, name: &str, cause: impl fmt::Display) -> Self {
        Self { kind, name: name.into(), cause: cause.to_string().into(), answer: Answer::Final }
    }

    pub fn damaged(name: &str) -> Self {
        Self::new(BucketErrorKind::Damaged, name, "")
    }
}

impl fmt::Display for BucketError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = &self.name;
        match self.kind {
            BucketErrorKind::Missing => write!(f, "the object {name} is missing")?,
            BucketErrorKind::Exists => write!(f, "the object {name} already exists")?,
            BucketErrorKind::Damaged => write!(f, "the object {name} is damaged")?,
            BucketErrorKind::Unavailable => write!(f, "the request for {name} has failed")?,
        }
        if self.cause.is_empty() { Ok(()) } else { write!(f, ": {}", self.cause) }
    }
}

impl std::error::Error for BucketError {}

/// Leaves out the contents, which are users' records.
impl fmt::Debug for BucketRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Put { name, .. } => write!(f, "Put {name}"),
            Self::Create { name, .. } => write!(f, "Create {name}"),
            Self::Get { name, range } => write!(f, "Get {name} {range:?}"),
            Self::List { folder, .. } => write!(f, "List {folder}"),
            Self::Delete { names } => write!(f, "Delete {names:?}"),
        }
    }
}

impl fmt::Debug for BucketDone {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Done => write!(f, "Done"),
            Self::Read(bytes) => write!(f, "Read {} bytes", bytes.len()),
            Self::Listed { objects, .. } => write!(f, "Listed {} objects", objects.len()),
        }
    }
}
