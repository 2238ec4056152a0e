//! A copy-on-write disk without latency or faults. Its images share their bytes, so a sweep can recover from a million
//! images that differ in a few sectors without copying any of them.
//!
//! A file consists of a shared base and the blocks that differ from it. [`CowDisk`] executes a request when the request
//! completes, and treats all its contents as durable. Crashes are modeled by `crate::disk`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use corelog_base::io::disk::{
    DiskDone, DiskError, DiskPath, DiskRequest, FileId, ListedFile, OpId,
};
use corelog_base::io::memory::Memory;
use corelog_base::limits::BLOCK_BYTES;
use corelog_testkit::SimMemory;

use crate::disk::Image;
use crate::disk::image::{folder_of, name_of};
use crate::sweep::rig::Device;

#[derive(Clone, Debug)]
struct CowFile {
    bytes: u64,
    /// May be shorter than the file, in which case the rest is zeros.
    base: Arc<Vec<u8>>,
    /// Changed blocks by number.
    blocks: BTreeMap<u32, Box<[u8; BLOCK_BYTES]>>,
}

impl CowFile {
    fn block(&self, number: u32, target: &mut [u8]) {
        let start = number as usize * BLOCK_BYTES;
        match (self.blocks.get(&number), self.base.get(start..start + BLOCK_BYTES)) {
            (Some(bytes), _) => target.copy_from_slice(&bytes[..]),
            (None, Some(base)) => target.copy_from_slice(base),
            (None, None) => target.fill(0),
        }
    }
}

/// A disk image whose clones share all unchanged blocks.
#[derive(Clone, Default, Debug)]
pub struct CowImage {
    folders: Arc<BTreeSet<DiskPath>>,
    files: BTreeMap<DiskPath, CowFile>,
}

impl From<Image> for CowImage {
    fn from(image: Image) -> Self {
        let share = |bytes: Arc<Vec<u8>>| CowFile {
            bytes: bytes.len() as u64,
            base: bytes,
            blocks: BTreeMap::new(),
        };
        let files = image.files.into_iter().map(|(path, bytes)| (path, share(bytes)));
        Self { folders: Arc::new(image.folders), files: files.collect() }
    }
}

impl CowImage {
    /// Flips one bit of a file; `bit` counts from the file's start.
    ///
    /// # Panics
    /// If there is no such file or bit.
    pub fn flip_bit(&mut self, path: &DiskPath, bit: u64) {
        let file = self.files.get_mut(path).expect("a file of this name");
        assert!(bit / 8 < file.bytes);
        let (number, at) = ((bit / 8) as usize / BLOCK_BYTES, (bit / 8) as usize % BLOCK_BYTES);
        let mut block = Box::new([0; BLOCK_BYTES]);
        file.block(number as u32, &mut block[..]);
        block[at] ^= 1 << (bit % 8);
        file.blocks.insert(number as u32, block);
    }

    /// Returns a plain image with the same bytes.
    pub fn to_image(&self) -> Image {
        let whole = |file: &CowFile| {
            let mut bytes = vec![0; file.bytes as usize];
            for (number, target) in bytes.as_chunks_mut::<BLOCK_BYTES>().0.iter_mut().enumerate() {
                file.block(number as u32, target);
            }
            Arc::new(bytes)
        };
        let files = self.files.iter().map(|(path, file)| (path.clone(), whole(file)));
        Image { folders: (*self.folders).clone(), files: files.collect(), ..Image::default() }
    }
}

/// A disk backed by a `CowImage`.
#[derive(Debug, Default)]
pub struct CowDisk {
    folders: Arc<BTreeSet<DiskPath>>,
    names: BTreeMap<DiskPath, usize>,
    /// Never shrinks, because an unlinked file may still be open.
    files: Vec<CowFile>,
    handles: Vec<(FileId, usize)>,
    started: Vec<(OpId, DiskRequest)>,
}

impl CowDisk {
    pub fn load(image: &CowImage) -> Self {
        let files = image.files.values().cloned().collect();
        let names = image.files.keys().cloned().enumerate().map(|(index, path)| (path, index));
        Self { folders: image.folders.clone(), names: names.collect(), files, ..Self::default() }
    }

    /// Returns the current contents of the disk.
    pub fn image(&self) -> CowImage {
        let files =
            self.names.iter().map(|(path, index)| (path.clone(), self.files[*index].clone()));
        CowImage { folders: self.folders.clone(), files: files.collect() }
    }

    fn handle(&self, file: FileId) -> usize {
        let handle = self.handles.iter().find(|(id, _)| *id == file);
        handle.unwrap_or_else(|| panic!("{file:?} is not open")).1
    }

    fn blocks(&self, index: usize, position: u64, len: u32) -> Option<std::ops::Range<u32>> {
        let block = BLOCK_BYTES as u64;
        let end = position + u64::from(len);
        assert!(len > 0 && position.is_multiple_of(block) && end.is_multiple_of(block));
        (end <= self.files[index].bytes).then(|| (position / block) as u32..(end / block) as u32)
    }

    fn create(&mut self, file: FileId, path: DiskPath, bytes: u64) -> DiskDone {
        if self.names.contains_key(&path) {
            return DiskDone::Failed(DiskError::Exists);
        }
        let folder = folder_of(&path);
        if !folder.relative.is_empty() && !self.folders.contains(&folder) {
            return DiskDone::Failed(DiskError::Missing);
        }
        self.files.push(CowFile { bytes, base: Arc::default(), blocks: BTreeMap::new() });
        let index = self.files.len() - 1;
        self.names.insert(path, index);
        self.handles.push((file, index));
        DiskDone::Done
    }

    fn carry_out(&mut self, request: DiskRequest, memory: &mut SimMemory) -> DiskDone {
        match request {
            DiskRequest::MakeFolder { mut path } => {
                let folders = Arc::make_mut(&mut self.folders);
                while !path.relative.is_empty() {
                    let parent = folder_of(&path);
                    folders.insert(path);
                    path = parent;
                }
            }
            DiskRequest::List { path } => {
                let names = self.names.iter().filter(|(name, _)| folder_of(name) == path);
                let listed = names.map(|(name, index)| ListedFile {
                    name: name_of(name).into(),
                    bytes: self.files[*index].bytes,
                });
                return DiskDone::Listed { files: listed.collect() };
            }
            DiskRequest::Open { file, path } => {
                let Some(index) = self.names.get(&path).copied() else {
                    return DiskDone::Failed(DiskError::Missing);
                };
                self.handles.push((file, index));
                return DiskDone::Opened { bytes: self.files[index].bytes };
            }
            DiskRequest::Create { file, path, bytes } => return self.create(file, path, bytes),
            DiskRequest::Read { file, position, slot, len } => {
                let index = self.handle(file);
                let Some(blocks) = self.blocks(index, position, len) else {
                    return DiskDone::Failed(DiskError::Io);
                };
                let mut bytes = vec![0; len as usize];
                for (number, target) in blocks.zip(bytes.as_chunks_mut::<BLOCK_BYTES>().0) {
                    self.files[index].block(number, target);
                }
                memory.deliver_read(slot, &bytes);
            }
            DiskRequest::Write { file, position, slot, len } => {
                let index = self.handle(file);
                let blocks = self.blocks(index, position, len).expect("a write within its file");
                let (sources, _) = memory.bytes(slot)[..len as usize].as_chunks();
                for (number, source) in blocks.zip(sources) {
                    self.files[index].blocks.insert(number, Box::new(*source));
                }
                memory.unpin(slot);
                memory.release(slot);
            }
            DiskRequest::Flush { file } => {
                self.handle(file);
            }
            DiskRequest::SyncFolder { .. } => {}
            DiskRequest::Rename { file, to } => {
                let index = self.handle(file);
                let from = self.names.iter().find(|(_, of)| **of == index);
                let Some(from) = from.map(|(path, _)| path.clone()) else {
                    return DiskDone::Failed(DiskError::Missing);
                };
                self.names.remove(&from);
                self.names.insert(to, index);
            }
            DiskRequest::Close { file } => {
                self.handle(file);
                self.handles.retain(|(id, _)| *id != file);
            }
            DiskRequest::Remove { path } => {
                self.names.remove(&path);
            }
            DiskRequest::Space { .. } => return DiskDone::Space { free_bytes: 1 << 40 },
        }
        DiskDone::Done
    }
}

impl Device for CowDisk {
    fn start(&mut self, op: OpId, request: DiskRequest, memory: &mut SimMemory) {
        if let DiskRequest::Write { slot, .. } = &request {
            memory.pin(*slot);
        }
        self.started.push((op, request));
    }

    fn finish(&mut self, op: OpId, refused: Option<DiskError>, memory: &mut SimMemory) -> DiskDone {
        let index = self.started.iter().position(|(id, _)| *id == op).expect("an order in flight");
        let (_, request) = self.started.remove(index);
        assert!(refused.is_none(), "this disk has no faults");
        self.carry_out(request, memory)
    }

    fn steps(&self) -> usize {
        0
    }
}

#[cfg(test)]
mod tests {
    use corelog_base::io::disk::DirectoryId;

    use super::*;
    use crate::disk::image::disk_path;

    #[test]
    fn images_share_their_bytes_until_one_is_written_or_flipped() {
        let name = disk_path(DirectoryId(0), "a");
        let mut image = Image::default();
        image.files.insert(name.clone(), Arc::new(vec![7; 3 * BLOCK_BYTES]));
        let first = CowImage::from(image.clone());
        let mut second = first.clone();
        second.flip_bit(&name, 8 * BLOCK_BYTES as u64 + 1);
        assert_eq!(first.to_image(), image);
        image.flip_bit(&name, 8 * BLOCK_BYTES + 1);
        assert_eq!(second.to_image(), image);

        let mut memory = SimMemory::new(1);
        let mut disk = CowDisk::load(&first);
        let (file, slot) = (FileId(1), memory.allocate(BLOCK_BYTES));
        memory.bytes_mut(slot).fill(0);
        let mut carry_out = |request| {
            disk.start(OpId(1), request, &mut memory);
            disk.finish(OpId(1), None, &mut memory)
        };
        carry_out(DiskRequest::Open { file, path: name.clone() });
        carry_out(DiskRequest::Write { file, position: 4096, slot, len: 4096 });
        let bytes = &disk.image().to_image().files[&name];
        assert_eq!((bytes[4095], bytes[4096], bytes[8191], bytes[8192]), (7, 0, 0, 7));
        assert_eq!(*first.to_image().files[&name], [7; 3 * BLOCK_BYTES]);
    }
}
