//! Reads and writes the small files that hold keys and certificates.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use corelog_protocol::secret::SecretSlice;
use corelog_protocol::text_file;

use crate::{KeyError, hex, random_bytes};

/// Reads a whole text file. Its content may be secret.
pub(crate) fn read(path: &Path) -> Result<SecretSlice<u8>, KeyError> {
    match text_file::read(path) {
        Ok(text) => Ok(text.into_bytes().into()),
        Err(error)
            if matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::FileTooLarge) =>
        {
            Err(KeyError::content(
                path,
                format!("cannot be used, because {error}, or convert it from DER to PEM"),
            ))
        }
        Err(error) => Err(KeyError::file(path, "read", error)),
    }
}

/// Writes a file durably and atomically: a reader sees either the old or the new content, never a partial file.
///
/// An existing file keeps its owner and mode. A new file is readable only by its owner.
///
/// # Errors
/// If the file cannot be written in its directory.
pub fn replace_file(path: &Path, content: &[u8]) -> Result<(), KeyError> {
    // If the path is a symbolic link, keep the link and replace its target.
    let target = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let temporary = target.with_added_extension(hex(&random_bytes::<4>()));
    let write = || -> io::Result<()> {
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(&temporary)?;
        if let Ok(old) = fs::metadata(&target) {
            std::os::unix::fs::fchown(&file, Some(old.uid()), Some(old.gid()))?;
            file.set_permissions(old.permissions())?;
        }
        file.write_all(content)?;
        file.sync_all()?;
        fs::rename(&temporary, &target)?;
        let folder = target.parent().filter(|folder| !folder.as_os_str().is_empty());
        File::open(folder.unwrap_or(Path::new(".")))?.sync_all()
    };
    write().map_err(|error| {
        _ = fs::remove_file(&temporary);
        KeyError::file(path, "write", error)
    })
}
