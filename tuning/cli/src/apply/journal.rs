//! Applies changes so that they can be undone. The old values are saved before the first write, so `revert` works even
//! if `apply` was killed. The journal is in `/run`, because a reboot resets the values too.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::changes::Change;
use crate::error::{Error, Result};
use crate::{files, text};

pub struct Journal {
    root: PathBuf,
    path: PathBuf,
    saved: Saved,
    /// A lock that keeps a second process from using the journal.
    _lock: File,
}

#[derive(Serialize, Deserialize)]
struct Saved {
    boot_id: String,
    /// The saved changes, oldest first. They are undone in reverse, so a setting that was changed twice ends up at its
    /// original value.
    changes: Vec<Change>,
}

impl Journal {
    pub fn open(root: &Path) -> Result<Self> {
        let folder = root.join("run/corelog-tune");
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&folder)
            .map_err(Error::file("create", &folder))?;
        let lock = File::open(&folder).map_err(Error::file("open", &folder))?;
        match lock.try_lock() {
            Err(TryLockError::WouldBlock) => {
                return Err(Error::content(&folder, "another corelog-tune is changing this host."));
            }
            locked => locked.map_err(Error::file("lock", &folder))?,
        }
        let path = folder.join("journal.toml");
        let boot_id = files::read(&root.join("proc/sys/kernel/random/boot_id")).unwrap_or_default();
        let saved = path.exists().then(|| files::read_toml::<Saved>(&path)).transpose()?;
        // If /run survived a reboot, the saved interrupt numbers and process ids now refer to something else.
        let changes =
            saved.filter(|it| it.boot_id == boot_id).map(|it| it.changes).unwrap_or_default();
        Ok(Self { root: root.to_owned(), path, saved: Saved { boot_id, changes }, _lock: lock })
    }

    pub fn require_empty(&self) -> Result<()> {
        match self.saved.changes.is_empty() {
            true => Ok(()),
            false => Err(Error::content(
                &self.path,
                "a layout is applied. Run `corelog-tune revert` first.",
            )),
        }
    }

    /// Applies all changes, or rolls them back and fails. Returns the interrupts that the kernel refused to move.
    pub fn apply<'a>(&mut self, changes: &'a [Change]) -> Result<Vec<&'a Change>> {
        let earlier = self.saved.changes.len();
        self.saved.changes.extend_from_slice(changes);
        self.save()?;
        let mut refused = Vec::new();
        for change in changes {
            let Some(value) = &change.after else { continue };
            let Err(error) = change.setting.write(&self.root, value) else { continue };
            // The kernel may refuse to move an interrupt, which is not fatal. The interrupt may be a managed one from a
            // driver that this tool does not know, or the core may have used up its roughly 200 interrupt vectors.
            if change.setting.is_interrupt()
                && matches!(
                    Errno::from_io_error(&error),
                    Some(Errno::IO | Errno::PERM | Errno::NOSPC)
                )
            {
                refused.push(change);
                continue;
            }
            let error = Error::File {
                action: "set",
                path: change.setting.to_string().into(),
                source: error,
            };
            self.undo(earlier).inspect_err(|_| text::warn(&error.to_string()))?;
            return Err(Error::RolledBack(Box::new(error)));
        }
        Ok(refused)
    }

    /// Restores all saved values, and returns a line for each value that differed.
    pub fn revert(&mut self) -> Result<Vec<String>> {
        self.undo(0)
    }

    /// Undoes all changes except the first `kept` ones. A change that cannot be undone is skipped, and stays in the
    /// journal.
    fn undo(&mut self, kept: usize) -> Result<Vec<String>> {
        let (mut lines, mut failed) = (Vec::new(), Vec::new());
        let undone = self.saved.changes.split_off(kept);
        for Change { setting, before, .. } in undone.iter().rev() {
            failed.retain(|other| *other != setting);
            match setting
                .read(&self.root)
                .and_then(|now| setting.write(&self.root, before).map(|()| now))
            {
                Ok(now) if now == *before => {}
                Ok(now) => lines.push(format!("{setting}: {now} -> {before}")),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    lines.push(format!("{setting} no longer exists"))
                }
                Err(error) => {
                    text::warn(&format!("Cannot restore {setting} to {before}: {error}."));
                    failed.push(setting);
                }
            }
        }
        if !failed.is_empty() {
            // Keep the failed changes in the journal, along with the settings that were saved only because of side
            // effects. Retrying the revert may make the kernel reset those settings again.
            let open =
                undone.iter().filter(|it| it.after.is_none() || failed.contains(&&it.setting));
            self.saved.changes.extend(open.cloned());
        }
        self.save()?;
        match failed.len() {
            0 => Ok(lines),
            count => Err(Error::NotRestored { count, journal: self.path.clone() }),
        }
    }

    fn save(&self) -> Result<()> {
        let new = self.path.with_extension("new");
        files::write_toml(&new, "Values that `corelog-tune revert` restores.", &self.saved)?;
        fs::rename(&new, &self.path).map_err(Error::file("write", &self.path))
    }
}
