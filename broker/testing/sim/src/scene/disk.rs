//! The simulated disk. It completes requests immediately, unless it is held, full or broken.

use corelog_base::io::disk::{DiskDone, DiskError, DiskPath, DiskRequest, ListedFile, OpId};
use corelog_base::io::memory::Memory;
use corelog_log::format::journal::Table;
use corelog_shard::event::Event;

use super::World;

impl World {
    pub fn free_bytes(&self) -> u64 {
        let used: usize = self.files.values().map(Vec::len).sum();
        self.disk_bytes_max.saturating_sub(used as u64)
    }

    /// Corrupts the byte after each occurrence of `needle` on the disk. Returns the number of occurrences.
    pub fn corrupt(&mut self, needle: &[u8]) -> usize {
        let mut count = 0;
        for bytes in self.files.values_mut() {
            let paths = bytes.windows(needle.len()).enumerate();
            let paths: Vec<usize> =
                paths.filter(|(_, found)| *found == needle).map(|(at, _)| at).collect();
            for at in paths {
                if let Some(byte) = bytes.get_mut(at + needle.len()) {
                    *byte ^= 0x55;
                    count += 1;
                }
            }
        }
        count
    }

    /// Returns the bytes of a file, so that a test can damage them.
    pub fn file_mut(&mut self, path: &str) -> Option<&mut Vec<u8>> {
        self.files.iter_mut().find(|(known, _)| *known.relative == *path).map(|(_, bytes)| bytes)
    }

    /// Removes a file. No process may have it open.
    pub fn remove_file(&mut self, path: &str) {
        self.files.retain(|known, _| *known.relative != *path);
    }

    pub(super) fn is_held(&self, shard: usize, request: &DiskRequest) -> bool {
        let Some(lane) = self.held_lane else { return true };
        let file = match request {
            DiskRequest::Write { file, slot, .. } => {
                if let Some(table) = Table::decode_first(self.nodes[shard].memory.bytes(*slot)) {
                    return table.rows.iter().any(|row| row.lane == lane);
                }
                *file
            }
            DiskRequest::Flush { file } | DiskRequest::Read { file, .. } => *file,
            _ => return false,
        };
        let folder = format!("lanes/{lane}/");
        let file = self.nodes[shard].files.get(&file);
        file.is_some_and(|path| path.relative.starts_with(&folder))
    }

    /// Completes the requests that the disk has held back.
    pub fn release_disk(&mut self) {
        self.is_disk_held = false;
        while let Some((shard, op, request)) = self.held.pop_front() {
            self.complete(shard, op, request);
        }
        self.run();
    }

    pub(super) fn complete(&mut self, shard: usize, op: OpId, request: DiskRequest) {
        let done = self.carry_out_request(shard, request).unwrap_or_else(DiskDone::Failed);
        self.events.push_back((shard, Event::Disk { op, done }));
    }

    fn carry_out_request(
        &mut self,
        shard: usize,
        request: DiskRequest,
    ) -> Result<DiskDone, DiskError> {
        let free_bytes = match request {
            DiskRequest::Create { .. } | DiskRequest::Space { .. } => self.free_bytes(),
            _ => 0,
        };
        let node = &mut self.nodes[shard];
        match request {
            DiskRequest::MakeFolder { .. }
            | DiskRequest::Flush { .. }
            | DiskRequest::SyncFolder { .. } => {}
            DiskRequest::List { path } => {
                let folder = format!("{}/", path.relative);
                let inside = self.files.iter().filter(|(DiskPath { directory, relative }, _)| {
                    *directory == path.directory && relative.starts_with(&folder)
                });
                let files = inside
                    .map(|(DiskPath { relative, .. }, bytes)| ListedFile {
                        name: relative[folder.len()..].into(),
                        bytes: bytes.len() as u64,
                    })
                    .collect();
                return Ok(DiskDone::Listed { files });
            }
            DiskRequest::Open { file, path } => {
                let bytes = self.files.get(&path).ok_or(DiskError::Missing)?.len() as u64;
                node.files.insert(file, path.clone());
                return Ok(DiskDone::Opened { bytes });
            }
            DiskRequest::Create { file, path, bytes } => {
                if free_bytes < bytes {
                    return Err(DiskError::Full);
                }
                if self.files.contains_key(&path) {
                    return Err(DiskError::Exists);
                }
                self.files.insert(path.clone(), vec![0; bytes as usize]);
                node.files.insert(file, path.clone());
            }
            DiskRequest::Read { file, position, slot, len } => {
                let bytes = &self.files[&node.files[&file]];
                let range = position as usize..position as usize + len as usize;
                let bytes = bytes.get(range).ok_or(DiskError::Io)?;
                node.memory.deliver_read(slot, bytes);
            }
            DiskRequest::Write { file, position, slot, len } => {
                let key = &node.files[&file];
                if self.fail_writes {
                    node.memory.release(slot);
                    return Err(DiskError::Io);
                }
                let bytes = self.files.get_mut(key).ok_or(DiskError::Io)?;
                let range = position as usize..position as usize + len as usize;
                bytes[range].copy_from_slice(&node.memory.bytes(slot)[..len as usize]);
                node.memory.release(slot);
            }
            DiskRequest::Rename { file, to } => {
                let from = node.files[&file].clone();
                let bytes = self.files.remove(&from).ok_or(DiskError::Missing)?;
                self.files.insert(to.clone(), bytes);
                node.files.insert(file, to.clone());
            }
            DiskRequest::Close { file } => _ = node.files.remove(&file),
            DiskRequest::Remove { path } => _ = self.files.remove(&path),
            DiskRequest::Space { .. } => {
                return Ok(DiskDone::Space { free_bytes });
            }
        }
        Ok(DiskDone::Done)
    }
}
