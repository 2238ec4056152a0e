//! The extra handling that a bucket in a local directory needs on top of `object_store`. All functions block.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::time::Duration;

/// The folder of the first object in every bucket, see `remote-log/src/probe.rs`.
const FIRST_FOLDER: &str = "probes";
/// Permissions for the bucket's folders. Access is restricted because the objects contain records and password
/// verifiers.
const FOLDER_MODE: u32 = 0o700;
/// A temporary file this old cannot belong to a running upload, even if the hosts' clocks differ.
const ABANDONED_AFTER: Duration = Duration::from_secs(24 * 3_600);

/// Rejects an empty or missing directory, because the bucket's file system may not be mounted there. Objects written to
/// the bare mount point would vanish at the next mount, and existing objects would wrongly appear to be lost.
pub fn check_mounted(root: &Path) -> io::Result<()> {
    match fs::read_dir(root).map(|mut entries| entries.next()) {
        Ok(Some(_)) => Ok(()),
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Err(io::Error::other(
            "the bucket's directory is empty or missing: check that it is mounted",
        )),
    }
}

/// Durably creates the outermost folder of a new object. The folder is accessible only to this user.
pub fn prepare_write(root: &Path, name: &str) -> io::Result<()> {
    let Some((outermost, _)) = name.split_once('/') else { return check_mounted(root) };
    let folder = root.join(outermost);
    let missing_count = folder.ancestors().take_while(|path| !path.exists()).count();
    if missing_count == 0 {
        return Ok(());
    }
    if outermost != FIRST_FOLDER {
        check_mounted(root)?;
    }

    DirBuilder::new().recursive(true).mode(FOLDER_MODE).create(&folder)?;
    folder.ancestors().take(missing_count + 1).try_for_each(|path| File::open(path)?.sync_all())
}

/// Makes the deletions in a folder durable. Also removes unfinished files, such as `name#1`, which a broker leaves
/// behind when it is killed. Listings do not show those files, so nothing else would delete them, and erased records
/// would survive in them forever.
pub fn finish_deletions(folder: &Path) -> io::Result<()> {
    if !folder.exists() {
        return Ok(());
    }

    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let name = entry.file_name();
        let suffix = name.to_str().and_then(|name| name.split_once('#'));
        if suffix.is_none_or(|(_, number)| number.parse::<u32>().is_err()) {
            continue;
        }

        // The writer of the file, or another broker, may remove the file at any time.
        let age =
            entry.metadata().and_then(|file| file.modified()).ok().and_then(|at| at.elapsed().ok());
        if age.is_some_and(|age| age > ABANDONED_AFTER) {
            _ = fs::remove_file(entry.path());
        }
    }
    File::open(folder)?.sync_all()
}
