//! `corelog.meta`: identifies the cluster, the broker and the disk that a data directory belongs to. The file holds two
//! checksummed copies, one per 4 KiB block. The file is replaced as a whole, and is fsynced together with its
//! directory.
//!
//! ```text
//! 0  magic "CRLGMETA"   8  format u32   12  crc32c u32 (of the block with this field 0)
//! 16 cluster u128      32  broker u128  48  incarnation u64
//! 56 directory u16     58  directories so far u16      60  age u32    64  number u32    68  secured u8
//! 70 directory of the metadata u16      72  generation u32            80  cluster of the files u128
//! 96 directories in use, 256 bits       128 zeros
//! 256 inode u64        264 birth time u64              272 address u32     276 zeros to 4096
//! ```
//!
//! The inode and birth time are those of this file itself, so they reveal a file-by-file copy. A whole-disk snapshot
//! preserves both values, so such a copy is detected by the broker's changed address instead.
//!
//! The age is a counter that detects disks restored from an old copy. It is incremented soon after each startup and
//! periodically while the broker runs. The broker writes a new age to all directories before reporting it to the
//! cluster, and increments the age only once the cluster has registered the previous value. A restored disk therefore
//! always stays below the registered age. To update the age, the two copies are overwritten one after the other,
//! because a full disk has no space for a new file.
//!
//! `directories.rs` compares the identities of a broker's directories at startup.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::time::UNIX_EPOCH;

use corelog_base::io::disk::DirectoryId;
use corelog_protocol::ids::{ClusterId, Incarnation};
use corelog_protocol::message::DISKS_MAX;

use super::directories::Directories;
use crate::StartError;

/// The oldest data directory format, that of releases 0.2.0 to 0.5.0. It differs only in having no redo journals.
const FORMAT_MIN: u32 = 6;
/// The format that is written. Releases before 0.6.0 refuse it, and must, because they would ignore a journal.
pub const FORMAT: u32 = 7;

pub const FILE: &str = "corelog.meta";

/// The folders of a data directory.
pub const FOLDERS: [&str; 4] = ["lanes", MANIFESTS, "votes", corelog_log::format::name::JOURNALS];
/// This folder is created before the identity, so a directory that has an identity but lacks this folder has lost data.
pub const MANIFESTS: &str = "manifests";

/// The mode of files in a data directory. These files hold records and password verifiers, so they are private.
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
    /// This directory's number, and how many directories the broker has ever had. Numbers are never reused.
    pub directory_index: u16,
    pub directory_count: u16,
    /// Increases while the broker runs. See the module documentation.
    pub age: u32,
    /// The broker's number in its cluster. It is 0 until the cluster registers the broker, and fixed after that.
    /// [`STANDALONE`] means that the broker has run without a cluster.
    pub number: u32,
    /// The broker has started with a cluster key, and never starts without one again.
    pub is_secured: bool,
    /// The cluster id in the segment headers. It differs from `cluster` after a recovery, which gives the broker a new
    /// cluster id.
    pub files_cluster: ClusterId,
    /// Increases whenever the set of directories or the cluster changes. The directory with the highest generation is
    /// authoritative.
    pub generation: u32,
    pub metadata_directory: DirectoryId,
    /// The directories in use at the broker's last startup.
    pub in_use: DirectorySet,
    /// A checksum of the `host:port` that the broker advertised at its last startup in a cluster, or 0 if unknown.
    pub address: u32,
    /// Whether the identity file is the original or a copy. This is determined when the file is read. A file that the
    /// broker writes is always an original.
    pub origin: Origin,
}

/// Whether an identity is still in the file that a broker wrote it to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Origin {
    Original,
    Copy,
}

/// The properties of a file that no program can carry over to a copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Stamp {
    inode: u64,
    /// The file's birth time in nanoseconds since the Unix epoch, or 0 if the file system does not report it.
    born_ns: u64,
}

impl Stamp {
    fn of(file: &File) -> io::Result<Self> {
        let metadata = file.metadata()?;
        let born = metadata.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        Ok(Self { inode: metadata.ino(), born_ns: born.map_or(0, |born| born.as_nanos() as u64) })
    }

    /// Compares the stored stamp with the file's `actual` stamp.
    fn origin(self, actual: Self) -> Origin {
        // Prefer the birth time, because inode numbers are unreliable: some file systems renumber inodes on each mount,
        // and a fresh file system may give a copy the same number.
        let is_same = match (self.born_ns, actual.born_ns) {
            // Releases before 0.4.0 stored no stamp, so their copies cannot be told from the original.
            (0, _) if self.inode == 0 => true,
            (0, _) | (_, 0) => self.inode == actual.inode,
            (stored, actual) => stored == actual,
        };
        if is_same { Origin::Original } else { Origin::Copy }
    }
}

/// A set of directory numbers below 256.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DirectorySet([u8; 32]);

impl DirectorySet {
    pub fn contains(&self, number: u16) -> bool {
        self.0.get(usize::from(number / 8)).is_some_and(|byte| byte & 1 << (number % 8) != 0)
    }

    pub fn insert(&mut self, number: u16) {
        self.0[usize::from(number / 8)] |= 1 << (number % 8);
    }
}

impl FromIterator<u8> for DirectorySet {
    fn from_iter<I: IntoIterator<Item = u8>>(numbers: I) -> Self {
        let mut set = Self::default();
        numbers.into_iter().for_each(|number| set.insert(number.into()));
        set
    }
}

/// The number stored by a standalone broker. Such a broker can later join a cluster only as broker 1.
pub const STANDALONE: u32 = u32::MAX;

/// Why one of the two copies cannot be used.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Unreadable {
    Damaged,
    Format(u32),
}

impl Identity {
    fn encode(&self, stamp: Stamp) -> [u8; BLOCK_BYTES] {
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
        block[70..72].copy_from_slice(&self.metadata_directory.0.to_le_bytes());
        block[72..76].copy_from_slice(&self.generation.to_le_bytes());
        block[80..96].copy_from_slice(&self.files_cluster.0.to_le_bytes());
        block[96..128].copy_from_slice(&self.in_use.0);
        block[256..264].copy_from_slice(&stamp.inode.to_le_bytes());
        block[264..272].copy_from_slice(&stamp.born_ns.to_le_bytes());
        block[272..276].copy_from_slice(&self.address.to_le_bytes());
        let crc = crc32c::crc32c(&block);
        block[12..16].copy_from_slice(&crc.to_le_bytes());
        block
    }

    fn decode(block: &[u8; BLOCK_BYTES], actual: Stamp) -> Result<Self, Unreadable> {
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
        if !(FORMAT_MIN..=FORMAT).contains(&format) {
            return Err(Unreadable::Format(format));
        }
        let stored = Stamp {
            inode: u64::from_le_bytes(at(block, 256)),
            born_ns: u64::from_le_bytes(at(block, 264)),
        };
        let identity = Self {
            cluster: ClusterId(u128::from_le_bytes(at(block, 16))),
            broker: u128::from_le_bytes(at(block, 32)),
            incarnation: Incarnation(u64::from_le_bytes(at(block, 48))),
            directory_index: u16::from_le_bytes(at(block, 56)),
            directory_count: u16::from_le_bytes(at(block, 58)),
            age: u32::from_le_bytes(at(block, 60)),
            number: u32::from_le_bytes(at(block, 64)),
            is_secured: block[68] != 0,
            metadata_directory: DirectoryId(u16::from_le_bytes(at(block, 70))),
            generation: u32::from_le_bytes(at(block, 72)),
            files_cluster: ClusterId(u128::from_le_bytes(at(block, 80))),
            in_use: DirectorySet(at(block, 96)),
            address: u32::from_le_bytes(at(block, 272)),
            origin: stored.origin(actual),
        };
        let is_possible = identity.directory_index.max(identity.metadata_directory.0)
            < identity.directory_count
            && usize::from(identity.directory_count) <= DISKS_MAX;
        is_possible.then_some(identity).ok_or(Unreadable::Damaged)
    }
}

/// Reads one of the two copies. An unreadable sector affects only this copy.
fn read_copy(file: &File, at: u64) -> Result<Identity, Unreadable> {
    let mut block = [0; BLOCK_BYTES];
    file.read_exact_at(&mut block, at).map_err(|_| Unreadable::Damaged)?;
    Identity::decode(&block, Stamp::of(file).map_err(|_| Unreadable::Damaged)?)
}

fn newest_copy(file: &File) -> Option<Identity> {
    let sound = COPIES.into_iter().filter_map(|at| read_copy(file, at).ok());
    sound.max_by_key(|identity| (identity.generation, identity.age))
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
    if let Some(newest) = newest_copy(&file) {
        return Ok(Some(newest));
    }
    let other = COPIES.into_iter().find_map(|at| match read_copy(&file, at) {
        Err(Unreadable::Format(found)) => Some(found),
        _ => None,
    });
    Err(match other {
        Some(found @ ..FORMAT_MIN) => StartError::EarlyFormat { path: directory.to_owned(), found },
        Some(found) => {
            StartError::UnsupportedFormat { path: directory.to_owned(), found, known: FORMAT }
        }
        None => StartError::IdentityDamaged { path: directory.to_owned() },
    })
}

/// Replaces a directory's identity. `known` is the current identity. The change is durable when this function returns.
pub fn write(
    directory: &Path,
    known: Option<Identity>,
    identity: &Identity,
) -> Result<(), StartError> {
    let outcome = (|| -> io::Result<()> {
        if known.is_some() {
            return write_over(
                &File::options().read(true).write(true).open(directory.join(FILE))?,
                identity,
            );
        }
        make_private_folder(&directory.join(MANIFESTS))?;
        File::open(directory)?.sync_all()?;
        let new = directory.join("corelog.meta.new");
        let mut file =
            File::options().write(true).create(true).truncate(true).mode(FILE_MODE).open(&new)?;
        let block = identity.encode(Stamp::of(&file)?);
        file.write_all(&block)?;
        file.write_all(&block)?;
        file.sync_all()?;
        fs::rename(&new, directory.join(FILE))?;
        File::open(directory)?.sync_all()?;
        // Also fsync the parent, because the directory itself may have just been created.
        if let Some(parent) = directory.canonicalize()?.parent() {
            File::open(parent)?.sync_all()?;
        }
        Ok(())
    })();
    outcome.map_err(|error| StartError::directory(directory, "write the identity of", error))
}

/// Creates a folder and its parents, accessible only to this user. An existing folder keeps its mode.
pub fn make_private_folder(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(FOLDER_MODE).create(path)
}

/// Overwrites the two copies one after the other. A damaged copy is written first, so that one copy is valid at all
/// times.
fn write_over(file: &File, identity: &Identity) -> io::Result<()> {
    let [first, second] = COPIES;
    let block = identity.encode(Stamp::of(file)?);
    let is_sound = read_copy(file, first).is_ok();
    for at in if is_sound { [second, first] } else { [first, second] } {
        file.write_all_at(&block, at)?;
        file.sync_all()?;
    }
    Ok(())
}

/// Increases the age in all of a running broker's directories, and stores the `number` under which the cluster knows
/// the broker. The change is durable when this function returns.
pub fn increase_age(
    directories: &Directories,
    identity: &mut Identity,
    number: u32,
) -> Result<(), StartError> {
    let age = identity.age.saturating_add(1);
    for (DirectoryId(directory_index), path) in directories.iter() {
        let known = Identity { directory_index, ..*identity };
        write(path, Some(known), &Identity { age, number, ..known })?;
    }
    (identity.age, identity.number) = (age, number);
    Ok(())
}

/// The cluster of a data directory, as 32 hexadecimal digits. `None` if no broker has ever used the directory.
///
/// # Errors
/// If its identity cannot be read.
pub fn cluster_of(directory: &Path) -> Result<Option<String>, StartError> {
    Ok(read(directory)?.map(|identity| format!("{:032x}", identity.cluster.0)))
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
        directory_count: 2,
        age: 5,
        number: 3,
        is_secured: true,
        files_cluster: ClusterId(6),
        generation: 4,
        metadata_directory: DirectoryId(1),
        in_use: DirectorySet([3; 32]),
        address: 11,
        origin: Origin::Original,
    };

    const STAMP: Stamp = Stamp { inode: 12, born_ns: 13 };

    #[test]
    fn checksum_detects_every_single_bit_flip() {
        let block = SAMPLE.encode(STAMP);
        for bit in 0..BLOCK_BYTES * 8 {
            let mut flipped = block;
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Identity::decode(&flipped, STAMP), Err(Unreadable::Damaged), "bit {bit}");
        }
    }

    #[test]
    fn birth_time_tells_a_copy_and_without_it_the_inode() {
        let origin = |inode, born_ns| STAMP.origin(Stamp { inode, born_ns });
        assert_eq!((origin(99, 13), origin(12, 99)), (Origin::Original, Origin::Copy));
        assert_eq!((origin(12, 0), origin(99, 0)), (Origin::Original, Origin::Copy));
    }

    #[test]
    fn identity_without_a_stamp_is_no_copy() {
        let block = SAMPLE.encode(Stamp { inode: 0, born_ns: 0 });
        assert_eq!(Identity::decode(&block, STAMP), Ok(SAMPLE));
    }

    #[test]
    fn identity_round_trips_and_other_formats_are_refused() {
        assert_eq!(Identity::decode(&SAMPLE.encode(STAMP), STAMP), Ok(SAMPLE));
        let root = tempfile::tempdir().expect("a folder");
        let mut block = SAMPLE.encode(STAMP);
        for format in [FORMAT_MIN - 1, FORMAT + 1] {
            block[8..12].copy_from_slice(&format.to_le_bytes());
            block[12..16].fill(0);
            let crc = crc32c::crc32c(&block);
            block[12..16].copy_from_slice(&crc.to_le_bytes());
            fs::write(root.path().join(FILE), block).expect("written");
            assert_eq!(
                read(root.path()).expect_err("refused").reason(),
                FatalReason::UnsupportedFormat
            );
        }
    }
}
