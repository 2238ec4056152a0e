//! Restore points: `points/<generation>-<number>`. Each is a small object that references every lane's state and
//! contains the metadata.

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use corelog_base::codec::{DecodeError, fields};
use corelog_base::io::bucket::BucketError;
use corelog_base::io::time::Wall;

use crate::damage::confirmed;
use crate::names::{decode, encode};
use crate::{Bucket, LaneFolder, ObjectRef};

const FOLDER: &str = "points";
const POINT_TAG: u8 = 5;

/// Identifies a restore point. Within a generation, a restore point with a higher number has later roots.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct PointId {
    pub generation: u64,
    pub number: u64,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RestorePoint {
    pub id: PointId,
    /// When the cut began. The restore point contains everything acknowledged as durable before then.
    pub time: Wall,
    /// One entry per lane, in lane order.
    pub lanes: Vec<LanePoint>,
    /// A metadata snapshot taken after the cut.
    pub metadata: Bytes,
}

/// A lane at the cut of a restore point.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LanePoint {
    pub folder: LaneFolder,
    pub root: ObjectRef,
    /// The lane's checkpoint.
    pub state: ObjectRef,
    /// Number of the last erasure completed in this root, or 0 if there is none.
    pub erased: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ListedPoint {
    pub id: PointId,
    /// When the restore point's object was written, by the bucket's clock. Copying the bucket changes this time.
    pub written_at: Wall,
}

fields!(PointId { generation, number });
fields!(LanePoint { folder, root, state, erased });
fields!(RestorePoint { id, time, lanes, metadata });

impl PointId {
    /// The name of the restore point's object.
    pub fn name(self) -> String {
        format!("{FOLDER}/{:08}-{:012}", self.generation, self.number)
    }

    fn parse(name: &str) -> Option<Self> {
        let id: Self = name.parse().ok()?;
        (id.name() == format!("{FOLDER}/{name}")).then_some(id)
    }
}

/// Formats the id for operators, as `GENERATION-NUMBER`.
impl fmt::Display for PointId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.generation, self.number)
    }
}

impl FromStr for PointId {
    type Err = DecodeError;

    fn from_str(text: &str) -> Result<Self, DecodeError> {
        let (generation, number) = text.split_once('-').ok_or(DecodeError)?;
        let parse = |digits: &str| digits.parse().map_err(|_| DecodeError);
        Ok(Self { generation: parse(generation)?, number: parse(number)? })
    }
}

impl RestorePoint {
    /// # Errors
    /// The bytes are not a valid encoding of this restore point.
    pub fn decode(id: PointId, bytes: &[u8]) -> Result<Self, DecodeError> {
        let point: Self = decode(POINT_TAG, id.number, bytes)?;
        if point.id == id { Ok(point) } else { Err(DecodeError) }
    }

    /// Stores the restore point. Returns false if another writer has already stored one with this id.
    ///
    /// # Errors
    /// A bucket request fails. The restore point may still have been stored.
    pub async fn create(&self, bucket: &Bucket) -> Result<bool, BucketError> {
        let content = encode(POINT_TAG, self.id.number, self);
        bucket.create_or_compare(&self.id.name(), content.into()).await
    }
}

/// # Errors
/// The restore point is missing or damaged, or a bucket request fails.
pub async fn read(bucket: &Bucket, id: PointId) -> Result<RestorePoint, BucketError> {
    let name = id.name();
    let bytes = bucket.get(&name, None).await?;
    RestorePoint::decode(id, &bytes).map_err(|_| BucketError::damaged(&name))
}

/// Returns `None` if the restore point is missing or damaged.
///
/// # Errors
/// A bucket request fails.
pub async fn find(bucket: &Bucket, id: PointId) -> Result<Option<RestorePoint>, BucketError> {
    Ok(confirmed(async || read(bucket, id).await).await?.ok())
}

/// Lists all restore points, oldest first.
///
/// # Errors
/// A bucket request fails.
pub async fn list(bucket: &Bucket) -> Result<Vec<ListedPoint>, BucketError> {
    let mut points = Vec::new();
    for object in bucket.list(FOLDER).await? {
        let written_at = Wall(object.written_at);
        points.extend(PointId::parse(&object.name).map(|id| ListedPoint { id, written_at }));
    }

    points.sort_by_key(|point| point.id);
    Ok(points)
}
