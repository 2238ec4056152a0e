//! Writes the footer of a sealed segment in the background, once all its commits are durable. Until the footer is
//! durable, the index stays in memory. A recovery that finds no footer scans the segment.
//!
//! A start checks the image, but reads no page. So the trailer is written only when the pages are durable. Otherwise a
//! power cut could leave a valid footer with torn pages, and their readers would walk the segment for ever.

use corelog_base::io::disk::{DiskDone, DiskOrder, FileId};
use corelog_base::io::memory::{Memory, Piece, Slot};
use corelog_base::limits::BLOCK_BYTES;
use corelog_protocol::checksum::crc32c;
use corelog_protocol::ids::Lsn;

use super::segment::{IndexLocation, SealedSegment};
use super::segments::Segments;
use crate::format::footer;
use crate::format::footer::{TRAILER_BYTES, Trailer};
use crate::step::{Common, Io, LogFailure, Purpose};
use crate::write::flush::Pipeline;

/// A footer that is being written, then flushed.
#[derive(Debug)]
pub struct FooterJob {
    sequence: u64,
    file: FileId,
    trailer: Trailer,
    /// The latest write is complete, and its flush is in flight.
    is_written: bool,
    /// The second write of the footer, until it is ordered.
    last_block: Option<LastBlock>,
}

/// The last block of a file, with the trailer.
#[derive(Debug)]
struct LastBlock {
    position: u64,
    bytes: Vec<u8>,
}

impl Segments {
    /// True while the footer of this segment is being written.
    pub fn is_writing_footer(&self, sequence: u64) -> bool {
        self.footer.as_ref().is_some_and(|job| job.sequence == sequence)
    }

    /// Begins the next footer if one is due. One at a time.
    pub fn advance_footer(
        &mut self,
        common: &mut Common,
        io: &mut Io<'_>,
        durable_end: Lsn,
        pipeline: &Pipeline,
    ) {
        if self.footer.is_some() || !self.may_lack_footers {
            return;
        }
        let lacks_footer = |sealed: &&mut SealedSegment| {
            matches!(sealed.index_location, IndexLocation::Memory) && !sealed.is_empty()
        };
        let mut lacking = self.sealed.iter_mut().filter(lacks_footer).peekable();
        self.may_lack_footers = lacking.peek().is_some();
        let due = lacking
            .find(|sealed| sealed.end_lsn <= durable_end && !pipeline.is_in_flight(sealed.file));
        let Some(sealed) = due else { return };
        let Some((trailer, slot, len)) = footer_blocks(io.memory, sealed) else {
            sealed.index_location = IndexLocation::MemoryForGood;
            return;
        };

        // The metadata lane has no batches. Its only page is empty, so one write is enough.
        let last_block = common.config.has_topics().then(|| {
            let block = &mut io.memory.bytes_mut(slot)[len as usize - BLOCK_BYTES..len as usize];
            let bytes = block.to_vec();
            block[BLOCK_BYTES - TRAILER_BYTES..].fill(0);
            LastBlock { position: sealed.file_bytes - BLOCK_BYTES as u64, bytes }
        });

        let file = sealed.file;
        self.footer = Some(FooterJob {
            sequence: sealed.sequence,
            file,
            trailer,
            is_written: false,
            last_block,
        });
        common.counters.bytes_footer += u64::from(len);
        let order = DiskOrder::Write { file, position: trailer.image_position, slot, len };
        common.order(io, Purpose::Footer, order);
    }

    /// An order for the footer is complete.
    pub fn on_footer_done(&mut self, common: &mut Common, io: &mut Io<'_>, done: &DiskDone) {
        let Some(job) = self.footer.take() else { return };
        if matches!(done, DiskDone::Failed(_)) {
            common.fail(if job.is_written { LogFailure::Flush } else { LogFailure::Write });
            return;
        }
        if !job.is_written {
            common.order(io, Purpose::Footer, DiskOrder::Flush { file: job.file });
            self.footer = Some(FooterJob { is_written: true, ..job });
            return;
        }

        if let Some(LastBlock { position, bytes }) = job.last_block {
            if common.failure.is_none() {
                let Piece { slot, len, .. } = io.memory.copy_in(&bytes);
                common.counters.bytes_footer += u64::from(len);
                common.order(
                    io,
                    Purpose::Footer,
                    DiskOrder::Write { file: job.file, position, slot, len },
                );
                self.footer = Some(FooterJob { is_written: false, last_block: None, ..job });
            }
            return;
        }

        common.counters.footers_written += 1;
        if let Some(sealed) = self.sealed.iter_mut().find(|sealed| sealed.sequence == job.sequence)
        {
            sealed.index_location = IndexLocation::Footer(job.trailer);
            sealed.index = None;
        }
    }
}

/// Lays out the footer of a segment whose index is in memory. Returns its slot and bytes, or `None` if it has no room.
pub fn footer_blocks(
    memory: &mut dyn Memory,
    sealed: &SealedSegment,
) -> Option<(Trailer, Slot, u32)> {
    let (image, pages) = footer::lay_out(sealed.index.as_ref()?, sealed.nonce);
    let index_bytes = image.len() + pages.len();
    let disk_bytes = footer::disk_bytes(index_bytes as u64);
    let image_position = sealed.file_bytes.checked_sub(disk_bytes)?;
    if image_position < sealed.commits_end || disk_bytes > footer::FOOTER_BYTES_MAX {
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
