//! `corelog.meta`: identifies the cluster, the broker and the disk that a data directory belongs to. The file holds two
//! checksummed copies, one per 4 KiB block. It is replaced as a whole and made durable together with the directory.
//!
//! ```text
//! 0  magic "CRLGMETA"   8  format u32   12  crc32c u32 (of the block with this field 0)
//! 16 cluster u128      32  broker u128  48  incarnation u64
//! 56 place u16         58  places u16   60  age u32    64  number u32    68  secured u8    69  zeros to 4096
//! ```
//!
//! The *age* detects disks that were restored from an old copy. It grows soon after each start and regularly while the
//! broker runs. It is written to all directories before the cluster learns it, and it grows only when the cluster has
//! registered the previous value. A restored disk therefore stays younger than the registered age. The two copies are
//! overwritten in turn, since a full disk has no room for a new file.
//!
//! A directory without an identity is accepted only if it holds no lanes. So data without an identity is never used,
//! and a disk that lost all files is never mistaken for an empty log.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use corelog_protocol::ids::{ClusterId, Incarnation};

use crate::start_error::StartError;

/// The format of data directories that this version supports. Since 2, local entries of a log have no LSN. Since 3,
/// segments contain epochs. Since 4, batches have Kafka's format. Since 5, indexes contain the timestamps of records.
pub const FORMAT: u32 = 5;

pub const FILE: &str = "corelog.meta";

/// The folders of a data directory.
pub const FOLDERS: [&str; 3] = ["lanes", MANIFESTS, "votes"];
/// This folder is made before the identity, so a directory without it has lost something.
pub const MANIFESTS: &str = "manifests";

/// Mode of the files in a data directory. They hold records and the verifiers of passwords.
pub const FILE_MODE: u32 = 0o600;
/// Mode of a data directory and of its folders.
pub const FOLDER_MODE: u32 = 0o700;

const MAGIC: &[u8; 8] = b"CRLGMETA";
const BLOCK_BYTES: usize = 4096;

/// Positions of the two copies.
pub const COPIES: [u64; 2] = [0, BLOCK_BYTES as u64];

/// Identity of a data directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Identity {
    pub cluster: ClusterId,
    /// Random id, the same in all directories of one broker.
    pub broker: u128,
    pub incarnation: Incarnation,
    /// Index of this directory in the broker's list, and the length of the list.
    pub directory_index: u16,
    pub directory_count: u16,
    /// Grows while the broker runs; see the module's documentation. 0: written by a version without ages.
    pub age: u32,
    /// The broker's number in its cluster. Fixed once the cluster has registered the broker; 0 before that. [`STANDALONE`]:
    /// the broker has run without a cluster.
    pub number: u32,
    /// The broker has started with a cluster key, and never starts without one again.
    pub is_secured: bool,
}

/// Stands for a broker without a cluster. Such a broker can later only become broker 1 of a cluster.
const STANDALONE: u32 = u32::MAX;

/// Added to the age when the operator accepts an outdated copy: more than any copy can be behind.
const ACCEPTED_COPY_AGE_STEP: u32 = 1 << 20;

/// Why one of the two copies cannot be used.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Unreadable {
    Damaged,
    Format(u32),
}

impl Identity {
    fn encode(&self) -> [u8; BLOCK_BYTES] {
        let mut block = [0; BLOCK_BYTES];
        block[..8].copy_from_slice(MAGIC);
        block[8..12].copy_from_slice(&FORMAT.to_le_bytes());
        block[16..32].copy_from_slice(&self.cluster.0.to_le_bytes());
        block[32..48].copy_from_slice(&self.broker.to_le_bytes());
        block[48..56].copy_from_slice(&self.incarnation.0.to_le_bytes());
        block[56..58].copy_from_slice(&self.directory_index.to_le_bytes());
        block[58..60].copy_from_slice(&self.directory_count.to_le_bytes());
        block[60..64].copy_from_slice(&self.age.to_le_bytes());
        block[64..68].copy_from_slice(&self.number.to_le_bytes());
        block[68] = u8::from(self.is_secured);
        let crc = crc32c::crc32c(&block);
        block[12..16].copy_from_slice(&crc.to_le_bytes());
        block
    }

    fn decode(block: &[u8; BLOCK_BYTES]) -> Result<Self, Unreadable> {
        fn at<const N: usize>(block: &[u8; BLOCK_BYTES], start: usize) -> [u8; N] {
            std::array::from_fn(|index| block[start + index])
        }
        let mut zeroed = *block;
        zeroed[12..16].fill(0);
        let crc = u32::from_le_bytes(at(block, 12));
        if at::<8>(block, 0) != *MAGIC || crc32c::crc32c(&zeroed) != crc {
            return Err(Unreadable::Damaged);
        }
        let format = u32::from_le_bytes(at(block, 8));
        if format != FORMAT {
            return Err(Unreadable::Format(format));
        }
        Ok(Self {
            cluster: ClusterId(u128::from_le_bytes(at(block, 16))),
            broker: u128::from_le_bytes(at(block, 32)),
            incarnation: Incarnation(u64::from_le_bytes(at(block, 48))),
            directory_index: u16::from_le_bytes(at(block, 56)),
            directory_count: u16::from_le_bytes(at(block, 58)),
            age: u32::from_le_bytes(at(block, 60)),
            number: u32::from_le_bytes(at(block, 64)),
            is_secured: block[68] != 0,
        })
    }
}

/// Reads one of the two copies. An unreadable sector affects only this copy.
fn read_copy(file: &File, at: u64) -> Result<Identity, Unreadable> {
    let mut block = [0; BLOCK_BYTES];
    file.read_exact_at(&mut block, at).map_err(|_| Unreadable::Damaged)?;
    Identity::decode(&block)
}

/// Reads the identity of a directory, or returns `None` if it has none.
pub fn read(directory: &Path) -> Result<Option<Identity>, StartError> {
    let file = match File::open(directory.join(FILE)) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => {
            return Err(StartError::directory(directory, "read the identity of", error));
        }
    };
    let copies = COPIES.map(|at| read_copy(&file, at));
    let sound = copies.iter().filter_map(|copy| copy.as_ref().ok());
    if let Some(newest) = sound.max_by_key(|identity| identity.age) {
        return Ok(Some(*newest));
    }
    let other = copies.iter().find_map(|copy| match copy {
        Err(Unreadable::Format(found)) => Some(*found),
        _ => None,
    });
    Err(match other {
        Some(found) => {
            StartError::UnsupportedFormat { path: directory.to_owned(), found, known: FORMAT }
        }
        None => StartError::IdentityDamaged { path: directory.to_owned() },
    })
}

/// Replaces the identity of a directory; `known` is the current one. Durable when it returns.
fn write(directory: &Path, known: Option<Identity>, identity: &Identity) -> Result<(), StartError> {
    let outcome = (|| -> io::Result<()> {
        let Identity { age, number, is_secured, .. } = *identity;
        if known.is_some_and(|known| Identity { age, number, is_secured, ..known } == *identity) {
            return write_over(directory, identity);
        }
        make_private_folder(&directory.join(MANIFESTS))?;
        File::open(directory)?.sync_all()?;
        let block = identity.encode();
        let new = directory.join("corelog.meta.new");
        let mut file =
            File::options().write(true).create(true).truncate(true).mode(FILE_MODE).open(&new)?;
        file.write_all(&block)?;
        file.write_all(&block)?;
        file.sync_all()?;
        fs::rename(&new, directory.join(FILE))?;
        File::open(directory)?.sync_all()?;
        // Also syncs the entry of the directory itself, which may have been created just now.
        if let Some(parent) = directory.canonicalize()?.parent() {
            File::open(parent)?.sync_all()?;
        }
        Ok(())
    })();
    outcome.map_err(|error| StartError::directory(directory, "write the identity of", error))
}

/// Creates a folder with its parents, for this user only. One that exists keeps its mode.
pub fn make_private_folder(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(FOLDER_MODE).create(path)
}

/// Overwrites both copies in turn. A damaged copy is written first, so that one copy is valid at any time.
fn write_over(directory: &Path, identity: &Identity) -> io::Result<()> {
    let file = File::options().read(true).write(true).open(directory.join(FILE))?;
    let [first, second] = COPIES;
    let is_sound = read_copy(&file, first).is_ok();
    for at in if is_sound { [second, first] } else { [first, second] } {
        file.write_all_at(&identity.encode(), at)?;
        file.sync_all()?;
    }
    Ok(())
}

/// Increases the age of all directories of a running broker, and stores the `number` under which the cluster knows it.
/// Durable when it returns.
pub fn increase_age(
    directories: &[PathBuf],
    identity: &mut Identity,
    number: u32,
) -> Result<(), StartError> {
    let age = identity.age.saturating_add(1);
    for (directory_index, path) in (0u16..).zip(directories) {
        let known = Identity { directory_index, ..*identity };
        write(path, Some(known), &Identity { age, number, ..known })?;
    }
    (identity.age, identity.number) = (age, number);
    Ok(())
}

/// Expectations from the configuration about the data directories.
#[derive(Clone, Copy, Debug, Default)]
pub struct Expected {
    /// The required cluster, if one is configured.
    pub cluster: Option<ClusterId>,
    /// The broker's number in the cluster. 0: no cluster is configured.
    pub number: u32,
    /// The operator accepts the directories although they may be outdated copies.
    pub accepts_outdated_copy: bool,
    /// The broker has a cluster key.
    pub has_key: bool,
}

/// Reads the identities of a broker's directories, or creates them at the first start. The directories must exist and
/// be locked.
pub fn establish(
    directories: &[PathBuf],
    Expected { cluster, number, accepts_outdated_copy, has_key }: Expected,
    mut random: impl FnMut() -> u128,
) -> Result<Identity, StartError> {
    let mut found: Vec<Option<Identity>> =
        directories.iter().map(|path| read(path)).collect::<Result<_, _>>()?;
    let is_secured =
        |identity: &Option<Identity>| identity.is_some_and(|identity| identity.is_secured);
    if let Some(index) = found.iter().position(is_secured).filter(|_| !has_key) {
        return Err(StartError::KeyMissing { path: directories[index].clone() });
    }
    if found[0].is_none() && !directories.iter().any(|path| holds_lanes(path)) {
        // A first start was interrupted between two directories. No data was stored yet, so it starts again.
        found.fill(None);
    }
    let directory_count = directories.len() as u16;
    let newest = found.iter().flatten().map(|identity| identity.age).max().unwrap_or_default();
    let age = if accepts_outdated_copy {
        newest.saturating_add(ACCEPTED_COPY_AGE_STEP)
    } else {
        newest.max(1)
    };
    let first = match found.first().copied().flatten() {
        Some(first) => first,
        None => {
            // The first directory holds the metadata. Without its identity the broker starts only if all directories
            // are new.
            if let Some(index) = found.iter().position(Option::is_some) {
                return Err(foreign(&directories[index], "another broker", "a new one"));
            }
            tracing::info!(directory = %directories[0].display(), "first start: the data directory is empty");
            Identity {
                cluster: cluster.unwrap_or_else(|| ClusterId(random())),
                broker: random(),
                incarnation: Incarnation(random() as u64),
                directory_index: 0,
                directory_count,
                age,
                number: 0,
                is_secured: has_key,
            }
        }
    };
    if let Some(cluster) = cluster
        && cluster != first.cluster
    {
        return Err(foreign(&directories[0], &name(first.cluster), &name(cluster)));
    }
    let number = number_to_store(&directories[0], found[0].is_some(), first.number, number)?;
    // Directories are updated one after the other, so a difference of one is normal.
    let age_min = if accepts_outdated_copy { 0 } else { newest.saturating_sub(1) };
    check_directories(directories, &found, &first, age_min)?;
    if has_lost_metadata(directories) {
        return Err(StartError::MetadataGone { path: directories[0].clone() });
    }
    let first = Identity { is_secured: has_key, ..first };
    // The first directory is written last. Until it has its identity, an interrupted first start begins again.
    for (directory_index, path) in (0..directory_count).zip(directories).rev() {
        let wanted = Identity { directory_index, directory_count, age, number, ..first };
        let known = found[usize::from(directory_index)];
        if known != Some(wanted) {
            write(path, known, &wanted)?;
        }
    }
    Ok(Identity { directory_count, age, number, ..first })
}

/// Returns the broker's number for its identity, from the `stored` and the `configured` one. `has_identity`: the first
/// `directory` had an identity before this start.
fn number_to_store(
    directory: &Path,
    has_identity: bool,
    stored: u32,
    configured: u32,
) -> Result<u32, StartError> {
    let number = match (stored, configured) {
        // The broker may have been in a cluster, and its configuration may be missing by mistake.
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

/// Checks that the directories belong to the broker of `first`, in this order, and that none is missing. A directory
/// with an age below `age_min` is an outdated copy.
fn check_directories(
    directories: &[PathBuf],
    found: &[Option<Identity>],
    first: &Identity,
    age_min: u32,
) -> Result<(), StartError> {
    for (directory_index, (path, identity)) in (0u16..).zip(directories.iter().zip(found)) {
        match identity {
            Some(identity) if identity.cluster != first.cluster => {
                return Err(foreign(path, &name(identity.cluster), &name(first.cluster)));
            }
            Some(identity) if identity.broker != first.broker => {
                return Err(foreign(path, "another broker of the cluster", "this one"));
            }
            Some(identity) if identity.directory_index != directory_index => {
                return Err(foreign(
                    path,
                    &format!("place {} of the list", identity.directory_index),
                    &format!("place {directory_index}"),
                ));
            }
            Some(identity) if identity.age < age_min => {
                return Err(StartError::OutdatedCopy { path: path.clone() });
            }
            Some(_) if !holds_lanes(path) && !path.join(MANIFESTS).exists() => {
                return Err(StartError::DataGone { path: path.clone() });
            }
            Some(_) => {}
            // This directory had an identity before, and has lost it together with its data.
            None if found[0].is_some() && directory_index < first.directory_count => {
                return Err(foreign(path, "no broker (its identity is missing)", "this broker"));
            }
            None => {
                if holds_lanes(path) {
                    return Err(foreign(
                        path,
                        "no broker (it holds data without an identity)",
                        "a broker",
                    ));
                }
            }
        }
    }
    let directory_count = directories.len() as u16;
    if directory_count < first.directory_count {
        return Err(foreign(
            &directories[0],
            &format!("a broker with {} data directories", first.directory_count),
            &format!("one with {directory_count}"),
        ));
    }
    Ok(())
}

/// True if lane 0 has neither a manifest nor a file, although another lane has a manifest. Lane 0 always starts first.
fn has_lost_metadata(directories: &[PathBuf]) -> bool {
    let has_entries =
        |folder: PathBuf| fs::read_dir(folder).is_ok_and(|mut it| it.next().is_some());
    !directories[0].join(MANIFESTS).join("0.manifest").exists()
        && !has_entries(directories[0].join("lanes/0"))
        && directories.iter().any(|directory| has_entries(directory.join(MANIFESTS)))
}

fn holds_lanes(directory: &Path) -> bool {
    let has_entries =
        |folder| fs::read_dir(directory.join(folder)).is_ok_and(|mut it| it.next().is_some());
    ["lanes", MANIFESTS].into_iter().any(has_entries)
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
mod tests {
    use super::*;
    use crate::fatal::FatalReason;

    const SAMPLE: Identity = Identity {
        cluster: ClusterId(7),
        broker: 8,
        incarnation: Incarnation(9),
        directory_index: 0,
        directory_count: 1,
        age: 5,
        number: 3,
        is_secured: true,
    };

    fn numbers() -> impl FnMut() -> u128 {
        let mut last = 0;
        move || {
            last += 1;
            last
        }
    }

    fn folders(count: usize) -> (tempfile::TempDir, Vec<PathBuf>) {
        let root = tempfile::tempdir().expect("a folder");
        let paths: Vec<PathBuf> = (0..count).map(|i| root.path().join(i.to_string())).collect();
        for path in &paths {
            fs::create_dir(path).expect("a folder");
        }
        (root, paths)
    }

    #[test]
    fn identity_is_created_at_first_start_and_kept() {
        let (_root, paths) = folders(2);
        let given = start_as(&paths, 0).expect("new");
        let mut later = numbers();
        later();
        let known = establish(&paths, Expected::default(), later).expect("known");
        assert_eq!(known, given);
    }

    #[test]
    fn outdated_copy_of_a_directory_is_refused_unless_accepted() {
        let (_root, paths) = folders(2);
        let first = Expected { number: 1, ..Expected::default() };
        let mut identity = establish(&paths, first, numbers()).expect("new");
        let copy = fs::read(paths[1].join(FILE)).expect("written");
        increase_age(&paths, &mut identity, 1).expect("older");
        assert_eq!(identity.age, 2);
        // The broker ended between the updates of the two directories, before it reported the new age.
        fs::write(paths[1].join(FILE), &copy).expect("written");
        let known = establish(&paths, first, numbers()).expect("known");
        assert_eq!(known, identity);
        increase_age(&paths, &mut identity, 1).expect("older");
        fs::write(paths[1].join(FILE), &copy).expect("restored");
        let error = establish(&paths, first, numbers()).expect_err("a copy");
        assert!(
            matches!(&error, StartError::OutdatedCopy { path } if *path == paths[1]),
            "{error}"
        );
        let accepted =
            establish(&paths, Expected { accepts_outdated_copy: true, ..first }, numbers())
                .expect("the operator says so");
        assert!(accepted.age > ACCEPTED_COPY_AGE_STEP);
        let known = establish(&paths, first, numbers()).expect("known");
        assert_eq!(known, accepted);
    }

    fn start_as(paths: &[PathBuf], number: u32) -> Result<Identity, StartError> {
        establish(paths, Expected { number, ..Expected::default() }, numbers())
    }

    #[test]
    fn broker_number_is_fixed_once_the_cluster_has_registered_it() {
        let (_root, paths) = folders(2);
        let start = |number| start_as(&paths, number);
        start(3).expect("new, and by mistake");
        start(0).expect("without its settings, by another one");
        let mut identity = start(2).expect("the cluster has not registered the number");
        increase_age(&paths, &mut identity, 2).expect("older");
        assert_eq!(start(2).expect("known"), identity);
        for other in [0, 1, 3] {
            let error = start(other).expect_err("another one's, or without its settings");
            assert!(error.to_string().contains("belongs to broker 2"), "{error}");
        }
    }

    #[test]
    fn standalone_broker_can_only_become_broker_1() {
        let (_root, paths) = folders(1);
        let start = |number| start_as(&paths, number);
        start(0).expect("new");
        start(2).expect_err("there was no second one");
        let mut identity = start(1).expect("the first");
        start(0).expect("nobody knows of that yet");
        increase_age(&paths, &mut identity, 1).expect("older");
        start(0).expect_err("its settings are forgotten");
    }

    #[test]
    fn one_damaged_copy_is_tolerated_and_two_are_refused() {
        let (_root, paths) = folders(1);
        let given = start_as(&paths, 0).expect("new");
        let file = paths[0].join(FILE);
        let mut bytes = fs::read(&file).expect("written");
        bytes[20] ^= 1;
        fs::write(&file, &bytes).expect("damaged");
        let known = start_as(&paths, 0).expect("second copy");
        assert_eq!(known, given);
        bytes[BLOCK_BYTES + 20] ^= 1;
        fs::write(&file, &bytes).expect("damaged");
        let error = start_as(&paths, 0).expect_err("both damaged");
        assert_eq!(error.reason(), FatalReason::IdentityDamaged);
    }

    #[test]
    fn checksum_detects_every_single_bit_flip() {
        let block = SAMPLE.encode();
        for bit in 0..BLOCK_BYTES * 8 {
            let mut flipped = block;
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Identity::decode(&flipped), Err(Unreadable::Damaged), "bit {bit}");
        }
    }

    #[test]
    fn foreign_swapped_missing_and_unsupported_directories_are_refused() {
        let (_root, paths) = folders(2);
        start_as(&paths, 0).expect("new");

        let swapped = vec![paths[1].clone(), paths[0].clone()];
        let reason = |result: Result<Identity, StartError>| result.expect_err("refused").reason();
        assert_eq!(reason(start_as(&swapped, 0)), FatalReason::ForeignDirectory);
        assert_eq!(reason(start_as(&paths[..1], 0)), FatalReason::ForeignDirectory);
        let in_99 = Expected { cluster: Some(ClusterId(99)), ..Expected::default() };
        assert_eq!(reason(establish(&paths, in_99, numbers())), FatalReason::ForeignDirectory);

        let (_other_root, others) = folders(1);
        establish(&others, in_99, numbers()).expect("new");
        let mixed = vec![paths[0].clone(), others[0].clone()];
        assert_eq!(reason(start_as(&mixed, 0)), FatalReason::ForeignDirectory);

        fs::remove_file(paths[1].join(FILE)).expect("lost");
        assert_eq!(reason(start_as(&paths, 0)), FatalReason::ForeignDirectory);

        let mut block = SAMPLE.encode();
        for format in [FORMAT - 1, FORMAT + 1] {
            block[8..12].copy_from_slice(&format.to_le_bytes());
            block[12..16].fill(0);
            let crc = crc32c::crc32c(&block);
            block[12..16].copy_from_slice(&crc.to_le_bytes());
            fs::write(others[0].join(FILE), block).expect("written");
            assert_eq!(reason(start_as(&others, 0)), FatalReason::UnsupportedFormat);
        }
    }

    #[test]
    fn interrupted_first_start_is_repeated() {
        let (_root, paths) = folders(2);
        let given = start_as(&paths, 0).expect("new");
        fs::remove_file(paths[0].join(FILE)).expect("not yet written");
        assert_eq!(start_as(&paths, 0).expect("anew"), given);
        fs::remove_file(paths[0].join(FILE)).expect("lost");
        fs::create_dir_all(paths[1].join("lanes/1")).expect("a lane");
        let error = start_as(&paths, 0).expect_err("not without the metadata");
        assert_eq!(error.reason(), FatalReason::ForeignDirectory);
    }

    #[test]
    fn directory_with_nothing_but_its_identity_is_refused() {
        let (_root, paths) = folders(1);
        start_as(&paths, 0).expect("new");
        fs::remove_dir(paths[0].join(MANIFESTS)).expect("made with the identity");
        let error = start_as(&paths, 0).expect_err("refused");
        assert!(matches!(error, StartError::DataGone { .. }), "{error}");
    }

    #[test]
    fn lanes_without_any_file_of_the_metadata_are_refused() {
        let (_root, paths) = folders(1);
        start_as(&paths, 0).expect("new");
        fs::write(paths[0].join("manifests/1.manifest"), []).expect("written");
        let error = start_as(&paths, 0).expect_err("refused");
        assert!(matches!(error, StartError::MetadataGone { .. }), "{error}");
    }

    #[test]
    fn directory_with_data_but_no_identity_is_refused() {
        let (_root, paths) = folders(1);
        fs::create_dir_all(paths[0].join("lanes/1")).expect("a lane");
        let error = start_as(&paths, 0).expect_err("refused");
        assert_eq!(error.reason(), FatalReason::ForeignDirectory);
    }
}
