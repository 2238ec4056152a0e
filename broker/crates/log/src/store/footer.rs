//! Writes a sealed segment's footer in the background, once all of the segment's write groups are durable. Until the
//! footer is durable, the index stays in memory. If recovery finds no footer, it scans the segment.
//!
//! A footer is the segment's on-disk index. It consists of a summary, a page of index entries for each partition, and a
//! trailer. The trailer occupies the file's last bytes and locates the summary and the pages.
//!
//! Startup checks the summary but reads no pages, so the trailer is written only after the pages are durable. Otherwise
//! a power failure could leave a valid footer with torn pages, and every read that needs those pages would have to scan
//! the segment instead.

use std::collections::VecDeque;

use corelog_base::io::disk::{DiskDone, DiskRequest};
use corelog_base::io::memory::{Memory, Slot};
use corelog_base::limits::BLOCK_BYTES;
use corelog_protocol::checksum::crc32c;

use super::segment::{IndexLocation, SealedSegment};
use crate::format::footer;
use crate::format::footer::{TRAILER_BYTES, Trailer};
use crate::step::{Common, Disk, Io, LogFailure, LogJob, Purpose};

/// Writes one footer at a time.
#[derive(Debug, Default)]
pub struct FooterWriter {
    job: LogJob<Trailer>,
    /// The segment that the job writes to.
    sequence: u64,
    /// False if no sealed segment needs a footer. Avoids searching thousands of segments in every step.
    may_have_work: bool,
}

impl FooterWriter {
    pub fn on_sealed(&mut self) {
        self.may_have_work = true;
    }

    pub fn is_writing(&self, sequence: u64) -> bool {
        self.job.is_running() && self.sequence == sequence
    }

    /// Starts writing the footer for the oldest durable segment that has none.
    pub fn advance(
        &mut self,
        common: &mut Common,
        io: &mut Io<'_>,
        segments: &mut VecDeque<SealedSegment>,
        is_durable: impl Fn(&SealedSegment) -> bool,
    ) {
        if self.job.is_running() || !self.may_have_work {
            return;
        }
        let lacks_footer = |sealed: &&mut SealedSegment| {
            matches!(sealed.index_location, IndexLocation::Memory) && !sealed.is_empty()
        };
        let mut lacking = segments.iter_mut().filter(lacks_footer).peekable();
        self.may_have_work = lacking.peek().is_some();

        // The segment's write groups must be durable first, because recovery trusts a footer without checking the write
        // groups.
        let Some(sealed) = lacking.find(|sealed| is_durable(sealed)) else { return };
        let Some((trailer, slot, len)) = footer_blocks(io.memory, sealed) else {
            sealed.index_location = IndexLocation::MemoryForGood;
            return;
        };

        // The first write has zeros in place of the trailer. The metadata lane has no batches, so its only page is empty
        // and one write is enough.
        let last_block = common.config.has_topics().then(|| {
            let block = &mut io.memory.bytes_mut(slot)[len as usize - BLOCK_BYTES..len as usize];
            let with_trailer = block.to_vec();
            block[BLOCK_BYTES - TRAILER_BYTES..].fill(0);
            with_trailer
        });
        let last_block_bytes = last_block.as_ref().map_or(0, Vec::len);
        common.counters.bytes_footer += u64::from(len) + last_block_bytes as u64;

        let SealedSegment { sequence, file, file_bytes, .. } = *sealed;
        self.sequence = sequence;
        self.job.start(common, io, Purpose::Footer, async move |disk: Disk| {
            disk.run(DiskRequest::Write { file, position: trailer.image_position, slot, len })
                .await?;
            disk.fsync(file).await.or(Err(LogFailure::Flush))?;
            if let Some(block) = last_block {
                disk.write(file, file_bytes - BLOCK_BYTES as u64, block).await?;
                disk.fsync(file).await.or(Err(LogFailure::Flush))?;
            }
            Ok(trailer)
        });
    }

    /// Called when the disk request in flight completes.
    pub fn on_done(
        &mut self,
        common: &mut Common,
        io: &mut Io<'_>,
        segments: &mut VecDeque<SealedSegment>,
        done: DiskDone,
    ) {
        let Some(trailer) = self.job.on_done(common, io, done) else { return };

        // Readers can now find the index on disk, so drop it from memory.
        if let Some(sealed) = segments.iter_mut().find(|sealed| sealed.sequence == self.sequence) {
            sealed.index_location = IndexLocation::Footer(trailer);
            sealed.index = None;
        }
        common.counters.footers_written += 1;
    }
}

/// Lays out the footer of a segment whose index is in memory. Returns the trailer, the footer's slot, and the footer's
/// size in bytes. Returns `None` if the footer does not fit.
pub fn footer_blocks(
    memory: &mut dyn Memory,
    sealed: &SealedSegment,
) -> Option<(Trailer, Slot, u32)> {
    let (image, pages) = footer::lay_out(sealed.index.as_ref()?, sealed.nonce);
    let index_bytes = image.len() + pages.len();
    let disk_bytes = footer::disk_bytes(index_bytes as u64);

    // The footer is aligned to the end of the file, so that startup finds the trailer without a search.
    let image_position = sealed.file_bytes.checked_sub(disk_bytes)?;
    if image_position < sealed.write_groups_end || disk_bytes > footer::FOOTER_BYTES_MAX {
        return None;
    }
    let trailer = Trailer {
        nonce: sealed.nonce,
        sequence: sealed.sequence,
        image_position,
        image_bytes: image.len() as u64,
        image_crc: crc32c(&image),
        pages_bytes: pages.len() as u32,
    };

    let slot = memory.allocate(disk_bytes as usize);
    let bytes = &mut memory.bytes_mut(slot)[..disk_bytes as usize];
    let trailer_start = bytes.len() - TRAILER_BYTES;
    bytes[..image.len()].copy_from_slice(&image);
    bytes[image.len()..index_bytes].copy_from_slice(&pages);
    bytes[index_bytes..trailer_start].fill(0);
    bytes[trailer_start..].copy_from_slice(&trailer.encode());
    Some((trailer, slot, disk_bytes as u32))
}
