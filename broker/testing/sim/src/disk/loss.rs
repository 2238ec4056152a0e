//! Data directory faults: a file or folder is removed, emptied, or replaced by an old copy.

use std::collections::{BTreeMap, BTreeSet};

use corelog_base::io::disk::DiskPath;

use super::image::folder_of;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Loss {
    Removed,
    /// The file, or each file in the folder, is truncated to zero length.
    Emptied,
    OldCopy,
}

impl Loss {
    pub const ALL: [Self; 3] = [Self::Removed, Self::Emptied, Self::OldCopy];

    /// Applies the fault to the file or folder at `target`. `old` contains all files as of an earlier time.
    pub fn apply<T: Clone + Default>(
        self,
        target: &DiskPath,
        files: &mut BTreeMap<DiskPath, T>,
        old: &BTreeMap<DiskPath, T>,
    ) {
        let is_hit = |path: &DiskPath| paths_to(path).any(|outer| outer == *target);
        if self == Self::Emptied {
            let hit = files.iter_mut().filter(|(path, _)| is_hit(path));
            return hit.for_each(|(_, bytes)| *bytes = T::default());
        }
        files.retain(|path, _| !is_hit(path));
        let copies = old.iter().filter(|(path, _)| self == Self::OldCopy && is_hit(path));
        files.extend(copies.map(|(path, bytes)| (path.clone(), bytes.clone())));
    }
}

/// Every file and folder below the data directories.
pub fn targets<T>(files: &BTreeMap<DiskPath, T>) -> BTreeSet<DiskPath> {
    files.keys().flat_map(paths_to).collect()
}

/// The file and its ancestor folders, excluding the data directory.
fn paths_to(path: &DiskPath) -> impl Iterator<Item = DiskPath> {
    let outwards = std::iter::successors(Some(path.clone()), |path| Some(folder_of(path)));
    outwards.take_while(|path| !path.relative.is_empty())
}
