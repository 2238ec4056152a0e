//! Names of a lane's objects: `lanes/<lane>/<chain>/<number>-<nonce>.<kind>`. No name is used twice.

use bytes::Bytes;
use corelog_base::codec::{DecodeError, Field, Reader, Writer, fields};
use corelog_base::io::bucket::{BucketError, OBJECT_BYTES_MAX};
use corelog_protocol::ids::LaneId;

use crate::Bucket;

/// Format version of all encoded objects.
pub(crate) const FORMAT: u8 = 1;

/// The folder that holds a lane's objects.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct LaneFolder {
    pub lane: LaneId,
    /// A random id chosen before the lane's first upload. A lane that has lost all its files starts a new chain, and
    /// thus uses a new folder. Otherwise the objects that it uploaded earlier would look unused and be deleted.
    pub chain: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ObjectId {
    /// Number of the root for which the object was written.
    pub number: u64,
    /// A random number. It distinguishes the objects within one upload, and also distinguishes a failed upload's
    /// objects from the retry's objects.
    pub nonce: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ObjectRef {
    pub id: ObjectId,
    pub bytes: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ObjectKind {
    Pack,
    Catalog,
    Root,
    /// A checkpoint of the lane, for a restore point.
    State,
}

fields!(LaneFolder { lane, chain });
fields!(ObjectId { number, nonce });
fields!(ObjectRef { id, bytes } if |object| (1..=OBJECT_BYTES_MAX).contains(&object.bytes));

impl ObjectKind {
    const ALL: [Self; 4] = [Self::Pack, Self::Catalog, Self::Root, Self::State];

    fn suffix(self) -> &'static str {
        match self {
            Self::Pack => "pack",
            Self::Catalog => "catalog",
            Self::Root => "root",
            Self::State => "state",
        }
    }
}

impl LaneFolder {
    pub fn path(self) -> String {
        format!("lanes/{}/{:016x}", self.lane, self.chain)
    }

    pub fn name(self, id: ObjectId, kind: ObjectKind) -> String {
        format!("{}/{}", self.path(), file_name(id, kind))
    }

    /// Reads a whole object.
    ///
    /// # Errors
    /// The object is missing, or shorter than its reference says, or a bucket request fails.
    pub async fn get(
        self,
        bucket: &Bucket,
        object: ObjectRef,
        kind: ObjectKind,
    ) -> Result<Bytes, BucketError> {
        bucket.get(&self.name(object.id, kind), Some(0..object.bytes)).await
    }
}

fn file_name(id: ObjectId, kind: ObjectKind) -> String {
    format!("{:012}-{:016x}.{}", id.number, id.nonce, kind.suffix())
}

/// Returns `None` if this is not a valid name for a lane's object.
pub(crate) fn parse(name: &str) -> Option<(ObjectId, ObjectKind)> {
    let (stem, suffix) = name.split_once('.')?;
    let (number, nonce) = stem.split_once('-')?;

    let id = ObjectId { number: number.parse().ok()?, nonce: u64::from_str_radix(nonce, 16).ok()? };
    let kind = ObjectKind::ALL.into_iter().find(|kind| kind.suffix() == suffix)?;
    (file_name(id, kind) == name).then_some((id, kind))
}

/// Encodes a value with a checksum. `tag` identifies the value's type, and `nonce` identifies the object that the value
/// belongs to.
pub(crate) fn encode(tag: u8, nonce: u64, value: &impl Field) -> Vec<u8> {
    let mut writer = Writer::new(FORMAT, tag);
    writer.u64(nonce);
    writer.put(value);
    writer.finish()
}

/// Decodes the output of [`encode`]. Also rejects intact bytes that belong to another object.
pub(crate) fn decode<T: Field>(tag: u8, nonce: u64, bytes: &[u8]) -> Result<T, DecodeError> {
    let (found, mut reader) = Reader::new(bytes, FORMAT)?;
    if found != tag || reader.u64()? != nonce {
        return Err(DecodeError);
    }
    let value = reader.get()?;
    reader.finish().map(|()| value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_exact_names_are_recognized() {
        let id = ObjectId { number: 7, nonce: 0xab };
        assert_eq!(parse("000000000007-00000000000000ab.pack"), Some((id, ObjectKind::Pack)));

        for other in ["", "7-ab.pack", "000000000007-00000000000000ab.pack.old", "notes.txt"] {
            assert_eq!(parse(other), None, "{other}");
        }
    }
}
