//! A separate file system (ext4 in a file) for one broker's data. A test can fill it up without affecting the machine.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use super::NeedsRoot;
use crate::os::run;

/// Number of attempts to allocate the free space. Each attempt asks for 1 MiB less than the previous one.
const ATTEMPTS: u64 = 16;

/// A mounted file system, which is unmounted on drop.
pub struct Volume {
    root: PathBuf,
}

impl Volume {
    /// Mounts a file system of this size at `root`, from the sparse file `root`.img.
    ///
    /// # Errors
    /// If mounting is not permitted here.
    pub fn mount(root: &Path, bytes: u64) -> Result<Self> {
        let root = root.to_owned();
        let image = root.with_extension("img");
        fs::create_dir_all(&root)?;
        File::create(&image)?.set_len(bytes)?;
        let formatted = run(Command::new("mkfs.ext4").args(["-q", "-m", "0"]).arg(&image));
        let mounted = formatted
            .and_then(|()| run(Command::new("mount").args(["-o", "loop"]).args([&image, &root])));
        mounted.context(NeedsRoot("`mkfs.ext4` and `mount`"))?;
        Ok(Self { root })
    }

    pub fn data(&self) -> PathBuf {
        self.root.join("data")
    }

    /// Allocates all free space except about `leaves` bytes.
    pub fn fill(&self, leaves: u64) -> Result<()> {
        let mut filled = Ok(());
        // The allocation can fail, because the broker keeps writing and the file system needs some space for itself.
        for spared in (0..ATTEMPTS).map(|attempt| attempt << 20) {
            let free = corelog_tuning::free_bytes(&self.root)?;
            let bytes = free.saturating_sub(leaves + spared);
            if bytes == 0 {
                return Ok(());
            }
            let length = bytes.to_string();
            filled = run(Command::new("fallocate").args(["-l", &length]).arg(self.filling()));
            if filled.is_ok() {
                break;
            }
            self.free()?;
        }
        filled
    }

    /// Frees the space that [`Self::fill`] allocated.
    pub fn free(&self) -> Result<()> {
        match fs::remove_file(self.filling()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error.into()),
            _ => Ok(()),
        }
    }

    fn filling(&self) -> PathBuf {
        self.root.join("filling")
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        // A lazy unmount succeeds even while files are open, and completes when the last one is closed.
        let _ = run(Command::new("umount").arg("--lazy").arg(&self.root));
    }
}
