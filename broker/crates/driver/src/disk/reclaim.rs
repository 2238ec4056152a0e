//! Frees the blocks of removed files in small steps, on a dedicated thread.
//!
//! The last close of a removed file frees all its blocks at once. If the file system discards freed blocks, log writes
//! must then wait for the device: 0.8 ms per MiB on a virtual disk, or 200 ms for one segment.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Instant;
use std::{io, thread};

/// Bytes that one step frees.
const STEP_BYTES: u64 = 1 << 20;
/// Length of the pause after a step, as a multiple of the step's time.
const PAUSE_FACTOR: u32 = 7;
/// How many files may be queued. Any additional files are freed immediately, so that space is reclaimed as fast as
/// files are removed.
const WAITING_MAX: usize = 4;

/// A handle to the thread, which exits once the last handle is dropped and the last file is freed.
#[derive(Clone, Debug)]
pub struct Reclaimer {
    /// Removed files, each with its former folder.
    files: SyncSender<(File, PathBuf)>,
}

impl Reclaimer {
    pub fn start() -> Self {
        let (files, waiting) = sync_channel::<(File, PathBuf)>(WAITING_MAX);
        // After any error, including a failure to spawn the thread, closing the file still frees its blocks.
        let work = move || waiting.iter().for_each(|(file, folder)| _ = shrink(&file, &folder));
        _ = thread::Builder::new().name("reclaim".into()).spawn(work);
        Self { files }
    }

    /// Removes a file, if it exists. This call blocks.
    pub fn remove(&self, path: &Path) -> io::Result<()> {
        let file = File::options().write(true).open(path);
        match std::fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => _ = file.map(|file| self.close(file, path)),
        }
        Ok(())
    }

    /// Closes a file that is or was at `path`. If the file still has a link, it is left intact. This call blocks.
    pub fn close(&self, file: File, path: &Path) {
        if file.metadata().is_ok_and(|it| it.nlink() == 0 && it.len() > STEP_BYTES)
            && let Some(folder) = path.parent()
        {
            _ = self.files.try_send((file, folder.to_owned()));
        }
    }
}

fn shrink(file: &File, folder: &Path) -> io::Result<()> {
    // Make the removal durable before truncating the file. Otherwise a crash could bring the file back with only half
    // of its segment.
    File::open(folder)?.sync_all()?;
    for steps in (0..file.metadata()?.len().div_ceil(STEP_BYTES)).rev() {
        let began = Instant::now();
        file.set_len(steps * STEP_BYTES)?;
        thread::sleep(began.elapsed() * PAUSE_FACTOR);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_is_shrunk_only_after_its_last_name_is_removed() {
        let folder = tempfile::tempdir().unwrap();
        let [segment, backup] = ["segment", "backup"].map(|name| folder.path().join(name));
        File::create(&segment).unwrap().set_len(3 * STEP_BYTES + 1).unwrap();
        std::fs::hard_link(&segment, &backup).unwrap();
        let (files, waiting) = sync_channel(2);
        let reclaimer = Reclaimer { files };

        reclaimer.remove(&segment).unwrap();
        assert!(!segment.exists() && waiting.try_recv().is_err());
        reclaimer.remove(&backup).unwrap();
        let (file, folder) = waiting.try_recv().unwrap();
        shrink(&file, &folder).unwrap();
        assert_eq!(file.metadata().unwrap().len(), 0);
        reclaimer.remove(&backup).expect("a missing file is no error");
    }
}
