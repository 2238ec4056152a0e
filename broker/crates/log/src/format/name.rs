//! Log file names. A segment's name is 20 digits plus `.seg`, or `.new` while it is being prepared or is waiting for
//! reuse.

use corelog_base::io::disk::{DirectoryId, DiskPath};
use corelog_protocol::ids::{LaneId, ShardId};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Name {
    /// A segment. Its header was durable before the file got this name.
    Segment(u64),
    /// A file in preparation, or a spare one. It contains no acknowledged data.
    Preparation,
    /// An unrelated file, which is left alone.
    Other,
}

pub fn parse(name: &str) -> Name {
    let Some((digits, kind)) = name.split_once('.') else { return Name::Other };
    if digits.len() != 20 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return Name::Other;
    }
    match (kind, digits.parse()) {
        ("seg", Ok(sequence)) => Name::Segment(sequence),
        ("new", Ok(_)) => Name::Preparation,
        _ => Name::Other,
    }
}

pub fn folder(directory: DirectoryId, lane: LaneId) -> DiskPath {
    DiskPath { directory, relative: format!("lanes/{lane}").into() }
}

pub fn segment(directory: DirectoryId, lane: LaneId, sequence: u64) -> DiskPath {
    DiskPath { directory, relative: format!("lanes/{lane}/{sequence:020}.seg").into() }
}

pub fn preparation(directory: DirectoryId, lane: LaneId, sequence: u64) -> DiskPath {
    DiskPath { directory, relative: format!("lanes/{lane}/{sequence:020}.new").into() }
}

/// The new name for a file that is named like a segment but does not have a segment header of this log. The log never
/// touches the renamed file again.
pub fn unusable(directory: DirectoryId, lane: LaneId, sequence: u64) -> DiskPath {
    DiskPath { directory, relative: format!("lanes/{lane}/{sequence:020}.unusable").into() }
}

/// The folder with the manifests of all lanes in a data directory.
pub fn manifests(directory: DirectoryId) -> DiskPath {
    DiskPath { directory, relative: "manifests".into() }
}

pub fn manifest(directory: DirectoryId, lane: LaneId) -> DiskPath {
    DiskPath { directory, relative: format!("manifests/{lane}.manifest").into() }
}

/// The name of the folder that holds a data directory's redo journals.
pub const JOURNALS: &str = "redo";

pub fn journals(directory: DirectoryId) -> DiskPath {
    DiskPath { directory, relative: JOURNALS.into() }
}

pub fn journal(directory: DirectoryId, shard: ShardId) -> DiskPath {
    journals(directory).join(&format!("{}-{shard}.redo", directory.0))
}

/// Whether a file in [`JOURNALS`] is named like a journal of this data directory. Other files there are left alone, so a
/// journal that was put back into the wrong directory is not removed.
pub fn is_journal(directory: DirectoryId, name: &str) -> bool {
    let shard =
        name.strip_prefix(&format!("{}-", directory.0)).and_then(|rest| rest.strip_suffix(".redo"));
    shard.is_some_and(|shard| shard.parse::<u16>().is_ok())
}

/// The lane whose manifest has this file name.
pub fn lane_of_manifest(name: &str) -> Option<LaneId> {
    name.strip_suffix(".manifest")?.parse().ok().map(LaneId)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_exact_segment_names_are_recognized() {
        assert_eq!(parse("00000000000000000017.seg"), Name::Segment(17));
        assert_eq!(parse("00000000000000000017.new"), Name::Preparation);
        for other in [
            "",
            ".",
            "17.seg",
            "0000000000000000001x.seg",
            "99999999999999999999.seg",
            "00000000000000000017.seg.old",
            "00000000000000000017",
            "lost+found",
        ] {
            assert_eq!(parse(other), Name::Other, "{other}");
        }
        let path = segment(DirectoryId(0), LaneId(4), 17);
        assert_eq!(&*path.relative, "lanes/4/00000000000000000017.seg");
    }
}
