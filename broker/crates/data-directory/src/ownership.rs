//! Gives the files that a command has written as root to the user that the broker runs as.

use std::ffi::CStr;
use std::fs;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{CWD, Dir, FileType, Gid, Mode, OFlags, Uid, fchown, fstat, openat};
use rustix::io::Errno;

use crate::StartError;

/// The broker's user can replace any entry with a symbolic link at any time. So the walk never follows a link, and
/// checks and changes each file through one descriptor.
const OPEN_FLAGS: OFlags = OFlags::NOFOLLOW.union(OFlags::NONBLOCK).union(OFlags::CLOEXEC);
const LOST_AND_FOUND: &CStr = c"lost+found";

/// Gives root's files in a data directory to the owner of that directory. If root has just created the directory, they
/// go to the owner of its parent, such as `/var/lib/corelog`. Does nothing if root owns both.
pub fn chown_to_broker_user(directory: &Path) -> Result<(), StartError> {
    let owner_of = |path: &Path| fs::metadata(path).ok().map(|it| (it.uid(), it.gid()));
    let mut owners = directory.ancestors().take(2).filter_map(owner_of);
    let owner = owners.find(|(user, _)| *user != 0);
    let Some((user, group)) = owner.filter(|_| rustix::process::geteuid().is_root()) else {
        return Ok(());
    };

    chown_tree(CWD, directory, (Uid::from_raw(user), Gid::from_raw(group))).map_err(|error| {
        StartError::directory(directory, "change the owner of the files in", error.into())
    })
}

fn chown_tree(
    parent: impl AsFd,
    name: impl rustix::path::Arg,
    owner: (Uid, Gid),
) -> rustix::io::Result<()> {
    match openat(parent, name, OPEN_FLAGS, Mode::empty()) {
        Ok(file) => chown_opened(&file, owner),
        // A symbolic link, or a socket.
        Err(Errno::LOOP | Errno::NXIO) => Ok(()),
        Err(error) => Err(error),
    }
}

fn chown_opened(file: &OwnedFd, owner: (Uid, Gid)) -> rustix::io::Result<()> {
    let status = fstat(file)?;
    let is_directory = FileType::from_raw_mode(status.st_mode).is_dir();
    if is_directory {
        for entry in Dir::read_from(file)? {
            let entry = entry?;
            if ![c".", c"..", LOST_AND_FOUND].contains(&entry.file_name()) {
                chown_tree(file, entry.file_name(), owner)?;
            }
        }
    }

    // A file with several links may also be a file of root's elsewhere, which must not change hands.
    if status.st_uid == 0 && (is_directory || status.st_nlink == 1) {
        fchown(file, Some(owner.0), Some(owner.1))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{chown, symlink};

    use super::*;

    #[test]
    fn restored_files_go_to_the_owner_of_the_parent_but_linked_files_do_not() {
        if !rustix::process::geteuid().is_root() {
            return eprintln!("skipped: only root can change the owner of a file");
        }
        let root = tempfile::tempdir().unwrap();
        let [home, data, secret] = ["home", "home/data", "secret"].map(|it| root.path().join(it));
        fs::create_dir_all(data.join("lanes")).unwrap();
        chown(&home, Some(1234), Some(1234)).unwrap();
        fs::write(data.join("lanes/segment"), "").unwrap();
        fs::write(&secret, "").unwrap();
        symlink(&secret, data.join("symbolic")).unwrap();
        fs::hard_link(&secret, data.join("hard")).unwrap();

        chown_to_broker_user(&data).unwrap();
        let owners = [&data, &data.join("lanes/segment"), &secret];
        assert_eq!(owners.map(|path| fs::metadata(path).unwrap().uid()), [1234, 1234, 0]);
    }
}
