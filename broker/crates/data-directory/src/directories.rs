//! At startup, determines which of the broker's data directories are listed in the configuration, and records the
//! result in their identity files.
//!
//! Each directory keeps its number for life, and the metadata places replicas by that number. The order in the
//! configuration therefore does not matter, except that the first directory holds the metadata. If necessary, the
//! metadata is moved there at startup.
//!
//! A directory without an identity is accepted only if it holds no lanes. It is then assigned a new number. As a
//! result, data without an identity is never used, and a disk that has lost all its files is never mistaken for an
//! empty log.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use corelog_base::io::disk::DirectoryId;
use corelog_base::limits::BLOCK_BYTES;
use corelog_log::format::manifest::Manifest;
use corelog_protocol::ids::{ClusterId, Incarnation, LaneId};
use corelog_protocol::message::DISKS_MAX;

use super::identity::{self, DirectorySet, Identity, MANIFESTS, Origin, STANDALONE};
use super::recover;
use crate::{ConfigError, StartError};

/// The file that stores the automatic Kafka port as text. It exists once the broker has served on that port.
pub const CLAIM_FILE: &str = "kafka.port";

/// The folder for the metadata log, relative to its data directory.
pub const METADATA_FOLDER: &str = "lanes/0";
pub const METADATA_MANIFEST: &str = "manifests/0.manifest";

/// The data directories, indexed by number. `None` marks a directory that the broker no longer has.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Directories(pub Vec<Option<PathBuf>>);

impl Directories {
    /// The number of directories that the broker has ever had.
    pub fn count(&self) -> u16 {
        self.0.len() as u16
    }

    pub fn all_paths(&self) -> impl Iterator<Item = Option<&Path>> {
        self.0.iter().map(Option::as_deref)
    }

    /// The directories that the broker has.
    pub fn iter(&self) -> impl Iterator<Item = (DirectoryId, &Path)> {
        (0..).zip(self.all_paths()).filter_map(|(number, path)| Some((DirectoryId(number), path?)))
    }

    pub fn missing(&self) -> impl Iterator<Item = DirectoryId> {
        (0..)
            .zip(self.all_paths())
            .filter(|(_, path)| path.is_none())
            .map(|(number, _)| DirectoryId(number))
    }

    /// # Panics
    /// If the directory is missing. Shards never issue requests for a missing directory.
    pub fn path(&self, id: DirectoryId) -> &Path {
        self.0[usize::from(id.0)].as_deref().expect("a directory that the broker has")
    }
}

/// The requirements that the configuration places on the data directories.
#[derive(Clone, Copy, Debug, Default)]
pub struct Expected {
    /// The required cluster, if one is configured.
    pub cluster: Option<ClusterId>,
    /// The broker's number in the cluster, or 0 if no cluster is configured.
    pub number: u32,
    /// See [`Identity::address`].
    pub address: u32,
    /// The operator has declared that the broker moved to other disks or another address, and no longer runs at its old
    /// location.
    pub is_moved: bool,
    /// The disks that the operator has declared permanently lost.
    pub lost_disks: DirectorySet,
    /// The operator accepts the loss of any newer state that is missing from a stale directory.
    pub accepts_lost_files: bool,
    /// The other brokers form a quorum, so they can send the metadata.
    pub may_copy_metadata: bool,
    /// The broker has a cluster key.
    pub has_key: bool,
    /// `bucket.restore` is set. The restored cluster has a new id, which a broker that is still empty must accept.
    pub awaits_restore: bool,
}

/// A configured directory, and its identity if it has one.
pub struct Listed<'a> {
    pub path: &'a Path,
    pub identity: Option<Identity>,
}

/// Reads the identities of these directories.
pub fn read_all(paths: &[PathBuf]) -> Result<Vec<Listed<'_>>, StartError> {
    paths.iter().map(|path| Ok(Listed { path, identity: identity::read(path)? })).collect()
}

/// The identity that the broker wrote most recently.
pub fn newest(listed: &[Listed<'_>]) -> Option<Identity> {
    // Iterate in reverse, so that the first directory wins a tie.
    listed
        .iter()
        .rev()
        .filter_map(|directory| directory.identity)
        .max_by_key(|identity| identity.generation)
}

/// Reads the identities of a broker's directories, or creates them on first startup. The directories must exist and be
/// locked.
pub fn establish(
    paths: &[PathBuf],
    expected: Expected,
    random: impl FnMut() -> u128,
) -> Result<(Identity, Directories), StartError> {
    let mut listed = read_all(paths)?;
    paths.iter().try_for_each(|path| recover::check_finished(path))?;
    if let Some(secured) = listed.iter().find(|directory| {
        !expected.has_key && directory.identity.is_some_and(|identity| identity.is_secured)
    }) {
        return Err(StartError::KeyMissing { path: secured.path.to_owned() });
    }
    let is_of_first_start = |directory: &Listed<'_>| {
        directory.identity.is_none_or(|identity| identity.generation == 0)
            && !holds_lanes(directory.path)
    };
    if listed[0].identity.is_none()
        && listed.iter().all(is_of_first_start)
        && newest(&listed).is_none_or(|identity| identity.age <= 1)
    {
        // The first startup was interrupted after it had initialized only some of the directories. No data was stored
        // yet, so start over.
        listed.iter_mut().for_each(|directory| directory.identity = None);
    }
    if expected.awaits_restore && is_unused_by_other_cluster(&listed, expected) {
        for directory in &mut listed {
            // An unused broker has written only its metadata log.
            remove_folders(directory.path)
                .map_err(|error| StartError::directory(directory.path, "prepare", error))?;
            directory.identity = None;
        }
    }
    let known = newest(&listed);
    let last = known.unwrap_or_else(|| first_identity(&paths[0], expected, random));
    if let Some(cluster) = expected.cluster.filter(|cluster| *cluster != last.cluster) {
        if cluster == last.files_cluster {
            return Err(recover::left_cluster_error(&paths[0], &last));
        }
        return Err(foreign(&paths[0], &name(last.cluster), &name(cluster)));
    }
    let number = number_to_store(&paths[0], known.is_some(), last.number, expected.number)?;
    let newest_age = listed
        .iter()
        .filter_map(|directory| Some(directory.identity?.age))
        .max()
        .unwrap_or_default();
    let age = newest_age.max(1);
    // Directories are updated one after the other, so it is normal for their ages to differ by one.
    let age_min = newest_age.saturating_sub(1);
    for directory in &listed {
        // The metadata directory must never be outdated, even if the operator accepts lost files. Otherwise the broker
        // could vote in elections after forgetting its earlier promises.
        let has_metadata =
            directory.identity.is_some_and(|it| it.directory_index == last.metadata_directory.0);
        let may_be_outdated = expected.accepts_lost_files && !has_metadata;
        check_directory(directory, &last, if may_be_outdated { 0 } else { age_min })?;
    }
    // Reject a directory that still has the old cluster id because it was left out of a recovery. Its lanes have since
    // been recreated elsewhere, without their data.
    for Listed { path, identity } in &listed {
        if let Some(old) = identity.filter(|identity| identity.cluster != last.cluster) {
            return Err(foreign(path, &name(old.cluster), &name(last.cluster)));
        }
    }
    check_not_copied(&listed, &last, expected)?;
    let (directories, numbers) = assign_numbers(&listed, &last, expected)?;
    let mut next = Identity {
        directory_index: numbers[0],
        directory_count: directories.count(),
        metadata_directory: DirectoryId(numbers[0]),
        in_use: DirectorySet::default(),
        is_secured: expected.has_key,
        age,
        number,
        address: expected.address,
        origin: Origin::Original,
        ..last
    };
    numbers.iter().for_each(|number| next.in_use.insert(*number));
    if known.is_some() {
        bring_metadata(&directories, &last, &paths[0], expected)?;
        let has_changed =
            (next.in_use, next.metadata_directory) != (last.in_use, last.metadata_directory);
        next.generation += u32::from(has_changed);
    }
    // Write the identities of new directories first, so that an existing identity never lists a directory that lacks an
    // identity. On first startup, the first directory is written last. If startup is interrupted before that, the next
    // startup simply starts over.
    let mut writes: Vec<_> = listed.iter().zip(numbers).rev().collect();
    writes.sort_by_key(|(it, _)| it.identity.is_some());
    for (it, directory_index) in writes {
        // Write an unchanged identity too, because that raises an older format before a redo journal exists.
        identity::write(it.path, it.identity, &Identity { directory_index, ..next })?;
    }
    for path in &paths[1..] {
        remove_metadata(path)
            .map_err(|error| StartError::directory(path, "remove old metadata from", error))?;
    }
    for (id, path) in directories.iter().filter(|_| directories.count() > 1) {
        tracing::info!(disk = id.0, path = %path.display(), "data directory");
    }
    Ok((next, directories))
}

fn first_identity(path: &Path, expected: Expected, mut random: impl FnMut() -> u128) -> Identity {
    tracing::info!(directory = %path.display(), "first start: the data directory is empty");
    let cluster = expected.cluster.unwrap_or_else(|| ClusterId(random()));
    Identity {
        cluster,
        broker: random(),
        incarnation: Incarnation(random() as u64),
        directory_index: 0,
        directory_count: 0,
        age: 0,
        number: 0,
        is_secured: false,
        files_cluster: cluster,
        generation: 0,
        metadata_directory: DirectoryId(0),
        in_use: DirectorySet::default(),
        address: 0,
        origin: Origin::Original,
    }
}

/// Rejects a copy of a cluster member. The copy would connect to the brokers listed in its metadata and impersonate the
/// original.
fn check_not_copied(
    listed: &[Listed<'_>],
    last: &Identity,
    expected: Expected,
) -> Result<(), StartError> {
    // A copy is harmless for a standalone broker, which connects to no other broker. A copy is also allowed after a
    // recovery, because the recovered directories may have to be copied to their hosts.
    let is_member = !matches!(last.number, 0 | STANDALONE);
    let is_recovered = listed.iter().any(|directory| recover::is_pending(directory.path));
    if !is_member || is_recovered || expected.is_moved {
        return Ok(());
    }

    let has_other_address = last.address != 0 && last.address != expected.address;
    for Listed { path, identity } in listed {
        let sign = match identity.map(|identity| identity.origin) {
            Some(Origin::Copy) => "its files were copied",
            Some(_) if has_other_address => "it last ran under another address",
            _ => continue,
        };
        return Err(StartError::CopyOfMember {
            path: path.to_path_buf(),
            broker: last.number,
            sign,
        });
    }
    Ok(())
}

/// Returns the broker number to store in the identity, given the `stored` and `configured` numbers. `has_identity` says
/// whether the first `directory` had an identity before this startup.
fn number_to_store(
    directory: &Path,
    has_identity: bool,
    stored: u32,
    configured: u32,
) -> Result<u32, StartError> {
    let number = match (stored, configured) {
        // Do not mark an existing broker as standalone. It may have been in a cluster, and its cluster settings may be
        // missing by mistake.
        (0, 0) if has_identity => 0,
        (0 | STANDALONE, 0) => STANDALONE,
        // A newly configured number may be a mistake, and is stored only after the cluster has registered the broker.
        (0, _) => 0,
        (STANDALONE, 1) => STANDALONE,
        (known, configured) if known == configured => known,
        (known, configured) => {
            let path = directory.to_owned();
            let found = if known == STANDALONE { 1 } else { known };
            return Err(StartError::BrokerNumberMismatch { path, found, configured });
        }
    };
    Ok(number)
}

/// Checks that a directory is empty or belongs to the same broker as `last`. A directory with an age below `age_min` is
/// a stale copy, unless that directory was drained and removed.
pub fn check_directory(
    &Listed { path, identity }: &Listed<'_>,
    last: &Identity,
    age_min: u32,
) -> Result<(), StartError> {
    match identity {
        // A directory with lane files but no identity is rejected. There is one exception: after the first startup, a
        // directory that has only metadata files is accepted, because those files are left over from an interrupted
        // copy of the metadata.
        None if holds_data_lanes(path) || holds_lanes(path) && last.directory_count == 0 => {
            Err(foreign(path, "no broker (it holds data without an identity)", "a broker"))
        }
        None => Ok(()),
        Some(identity) if identity.broker != last.broker && identity.cluster != last.cluster => {
            Err(foreign(path, &name(identity.cluster), &name(last.cluster)))
        }
        Some(identity)
            if identity.broker != last.broker || identity.files_cluster != last.files_cluster =>
        {
            Err(foreign(path, "another broker of the cluster", "this one"))
        }
        Some(identity)
            if identity.age < age_min
                && (last.in_use.contains(identity.directory_index) || holds_data_lanes(path)) =>
        {
            Err(StartError::OutdatedCopy { path: path.to_owned() })
        }
        Some(_) if !holds_lanes(path) && !path.join(MANIFESTS).exists() => {
            Err(StartError::DataGone { path: path.to_owned() })
        }
        Some(_) => Ok(()),
    }
}

/// Returns the directories, indexed by number, together with the number of each entry in `listed`.
fn assign_numbers(
    listed: &[Listed<'_>],
    last: &Identity,
    expected: Expected,
) -> Result<(Directories, Vec<u16>), StartError> {
    let (mut by_number, mut numbers) = (vec![None; usize::from(last.directory_count)], Vec::new());
    for it in listed {
        let number =
            it.identity.map_or(by_number.len(), |identity| usize::from(identity.directory_index));
        by_number.resize(by_number.len().max(number + 1), None);
        if by_number[number].replace(it.path.to_owned()).is_some() {
            return Err(foreign(
                it.path,
                &format!("disk {number}, like another directory of the list"),
                "a disk of its own",
            ));
        }
        numbers.push(number as u16);
    }
    if by_number.len() > DISKS_MAX {
        let sentence = format!(
            "A broker can have at most {DISKS_MAX} data directories in its lifetime: replace it with a new broker."
        );
        return Err(ConfigError(sentence).into());
    }
    let directories = Directories(by_number);
    let gone = directories
        .missing()
        .find(|id| last.in_use.contains(id.0) && !expected.lost_disks.contains(id.0));
    match (gone, listed.iter().find(|directory| directory.identity.is_none())) {
        (Some(DirectoryId(disk)), Some(empty)) => {
            Err(StartError::DiskReplaced { path: empty.path.to_owned(), disk })
        }
        _ => Ok((directories, numbers)),
    }
}

/// Copies the metadata to the `first` directory, unless it is already there. The identity files are then updated to
/// point to that copy.
fn bring_metadata(
    directories: &Directories,
    last: &Identity,
    first: &Path,
    expected: Expected,
) -> Result<(), StartError> {
    let holder =
        directories.iter().find(|(id, _)| *id == last.metadata_directory).map(|(_, path)| path);
    let brought = match holder {
        Some(holder) if has_lost_metadata(holder, directories) => {
            return Err(StartError::MetadataGone { path: holder.to_owned() });
        }
        Some(holder) if holder == first => return Ok(()),
        Some(holder) => copy_metadata(holder, first),
        None if expected.lost_disks.contains(last.metadata_directory.0)
            && expected.may_copy_metadata =>
        {
            mark_metadata_lost(first, last)
        }
        None => return Err(StartError::MetadataDiskMissing { disk: last.metadata_directory.0 }),
    };
    brought.map_err(|error| StartError::directory(first, "move the metadata to", error))
}

fn copy_metadata(from: &Path, to: &Path) -> io::Result<()> {
    tracing::info!(from = %from.display(), to = %to.display(), "moving the metadata to the first data directory");
    clear_for_metadata(to)?;
    let mut files =
        [METADATA_MANIFEST, recover::METADATA_FILE, CLAIM_FILE].map(PathBuf::from).to_vec();
    for entry in fs::read_dir(from.join(METADATA_FOLDER)).into_iter().flatten() {
        files.push(Path::new(METADATA_FOLDER).join(entry?.file_name()));
    }
    for file in files.iter().filter(|file| from.join(file).exists()) {
        fs::copy(from.join(file), to.join(file))?;
        File::open(to.join(file))?.sync_all()?;
    }
    sync_folders(to)
}

/// Writes a manifest that lists a missing segment. The broker then waits for the other brokers to send it the metadata.
fn mark_metadata_lost(directory: &Path, identity: &Identity) -> io::Result<()> {
    clear_for_metadata(directory)?;
    let mut block = [0; BLOCK_BYTES];
    Manifest::of_vanished_log().encode(LaneId::METADATA, identity.incarnation, &mut block);
    fs::write(directory.join(METADATA_MANIFEST), block)?;
    File::open(directory.join(METADATA_MANIFEST))?.sync_all()?;
    sync_folders(directory)
}

fn clear_for_metadata(directory: &Path) -> io::Result<()> {
    remove_metadata(directory)?;
    [METADATA_FOLDER, MANIFESTS]
        .iter()
        .try_for_each(|it| identity::make_private_folder(&directory.join(it)))
}

/// Removes the metadata log, if the directory has one.
pub fn remove_metadata(directory: &Path) -> io::Result<()> {
    let (folder, manifest) = (directory.join(METADATA_FOLDER), directory.join(METADATA_MANIFEST));
    let recovered = directory.join(recover::METADATA_FILE);
    if folder.exists() {
        fs::remove_dir_all(folder)?;
    }
    [manifest, recovered].iter().filter(|file| file.exists()).try_for_each(fs::remove_file)
}

/// Makes changes to the metadata folders durable.
pub fn sync_folders(directory: &Path) -> io::Result<()> {
    let folders = [METADATA_FOLDER, "lanes", MANIFESTS, ""].map(|it| directory.join(it));
    folders
        .iter()
        .filter(|folder| folder.exists())
        .try_for_each(|folder| File::open(folder)?.sync_all())
}

/// True if another lane has a manifest, but lane 0 has no manifest and no other file. Lane 0 always starts first, so
/// its files must have been lost.
fn has_lost_metadata(holder: &Path, directories: &Directories) -> bool {
    !holder.join(METADATA_MANIFEST).exists()
        && !holder.join(recover::METADATA_FILE).exists()
        && names_in(&holder.join(METADATA_FOLDER)).next().is_none()
        && directories.iter().any(|(_, path)| names_in(&path.join(MANIFESTS)).next().is_some())
}

/// Whether the broker has so far only waited for a cluster with another id, which has never registered it.
fn is_unused_by_other_cluster(listed: &[Listed<'_>], expected: Expected) -> bool {
    let has_other_id = |last: Identity| expected.cluster.is_some_and(|id| id != last.cluster);
    let is_unused = |directory: &Listed<'_>| {
        directory.identity.is_none_or(|identity| identity.number == 0)
            && !holds_data_lanes(directory.path)
    };
    newest(listed).is_some_and(has_other_id) && listed.iter().all(is_unused)
}

/// Durably removes everything that a broker has written, except its identity.
pub(super) fn remove_folders(directory: &Path) -> io::Result<()> {
    for folder in identity::FOLDERS.map(|name| directory.join(name)) {
        if folder.exists() {
            fs::remove_dir_all(folder)?;
        }
    }
    File::open(directory)?.sync_all()
}

/// Whether the directory has files of a data lane. Metadata files do not count, because they may be an unfinished copy.
pub(super) fn holds_data_lanes(directory: &Path) -> bool {
    let mut names =
        ["lanes", MANIFESTS].into_iter().flat_map(|folder| names_in(&directory.join(folder)));
    names.any(|name| name != "0" && name != "0.manifest")
}

fn holds_lanes(directory: &Path) -> bool {
    ["lanes", MANIFESTS]
        .into_iter()
        .any(|folder| names_in(&directory.join(folder)).next().is_some())
}

fn names_in(folder: &Path) -> impl Iterator<Item = std::ffi::OsString> + use<> {
    fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.file_name())
}

fn name(cluster: ClusterId) -> String {
    format!("cluster {:032x}", cluster.0)
}

fn foreign(path: &Path, found: &str, expected: &str) -> StartError {
    StartError::ForeignDirectory {
        path: path.to_owned(),
        found: found.to_owned(),
        expected: expected.to_owned(),
    }
}

#[cfg(test)]
mod tests;
