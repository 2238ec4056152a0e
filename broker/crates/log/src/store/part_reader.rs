//! Reads parts of a segment file for recovery and repairs. Tolerates a failing device.

use corelog_base::io::disk::FileId;
use corelog_base::limits::BLOCK_BYTES;

use crate::step::Disk;

/// Bytes that one step of a scan reads and checks. Their CRC takes 25 µs.
pub const SCAN_BYTES: u64 = 256 << 10;

/// A range of a file, as far as it could be read.
#[derive(Debug)]
pub struct Part {
    pub position: u64,
    pub bytes: Vec<u8>,
    /// File positions of the blocks that the device could not read. They are zeros in `bytes`.
    pub bad_blocks: Vec<u64>,
}

/// Reads a part. If that fails twice, reads it block by block, so that a bad sector loses only one block.
pub async fn read_part(disk: &Disk, file: FileId, position: u64, len: u64) -> Part {
    let mut part = Part { position, bytes: Vec::new(), bad_blocks: Vec::new() };
    if let Ok(bytes) = disk.read(file, position, len, 2).await {
        return Part { bytes, ..part };
    }
    for at in (position..position + len).step_by(BLOCK_BYTES) {
        let block = disk.read(file, at, BLOCK_BYTES as u64, 1).await;
        part.bad_blocks.extend(block.is_err().then_some(at));
        part.bytes.extend(block.unwrap_or_else(|_| vec![0; BLOCK_BYTES]));
    }
    part
}
