//! Writes a sealed segment's footer in the background, once all its write groups are durable. Until the footer is
//! durable, the index stays in memory. If recovery finds no footer, it scans the segment.
//!
//! A footer is the segment's on-disk index. It has a summary, a page of index entries for each partition, and a trailer
//! in the file's last bytes that locates them.
//!
//! Startup checks the summary but reads no pages, so the trailer is written only after the pages are durable. Otherwise
//! a power failure could leave a valid footer with torn pages, and every read that needs those pages would have to scan
//! the segment instead.
//!
//! ```text
//! write all but the trailer ─ fsync ─ write the last block, with the trailer ─ fsync
//! ```

use std::collections::VecDeque;

use corelog_base::io::disk::{DiskDone, DiskRequest, FileId};
use corelog_base::io::memory::{Memory, Piece, Slot};
use corelog_base::limits::BLOCK_BYTES;
use corelog_protocol::checksum::crc32c;

use super::segment::{IndexLocation, SealedSegment};
use crate::format::footer;
use crate::format::footer::{TRAILER_BYTES, Trailer};
use crate::step::{Common, Io, LogFailure, Purpose};

/// Writes one footer at a time.
#[derive(Debug, Default)]
pub struct FooterWriter {
    job: Option<FooterJob>,
    /// False if no sealed segment needs a footer. Avoids searching thousands of segments in every step.
    may_have_work: bool,
}

#[derive(Debug)]
struct FooterJob {
    sequence: u64,
    file: FileId,
    trailer: Trailer,
    step: Step,
}

/// The disk request in flight.
#[derive(Debug)]
enum Step {
    WritingPages(LastBlock),
    FlushingPages(LastBlock),
    WritingTrailer,
    FlushingTrailer,
}

/// The last block of a file, with the trailer.
#[derive(Debug)]
struct LastBlock {
    position: u64,
    bytes: Vec<u8>,
}

impl FooterWriter {
    pub fn on_sealed(&mut self) {
        self.may_have_work = true;
    }

    pub fn is_writing(&self, sequence: u64) -> bool {
        self.job.as_ref().is_some_and(|job| job.sequence == sequence)
    }

    /// Starts writing the footer for the oldest durable segment that has none.
    pub fn advance(
        &mut self,
        common: &mut Common,
        io: &mut Io<'_>,
        segments: &mut VecDeque<SealedSegment>,
        is_durable: impl Fn(&SealedSegment) -> bool,
    ) {
        if self.job.is_some() || !self.may_have_work {
            return;
        }
        let lacks_footer = |sealed: &&mut SealedSegment| {
            matches!(sealed.index_location, IndexLocation::Memory) && !sealed.is_empty()
        };
        let mut lacking = segments.iter_mut().filter(lacks_footer).peekable();
        self.may_have_work = lacking.peek().is_some();

        // The segment's write groups must be durable first, because recovery trusts a footer without checking them.
        let Some(sealed) = lacking.find(|sealed| is_durable(sealed)) else { return };
        let Some((trailer, slot, len)) = footer_blocks(io.memory, sealed) else {
            sealed.index_location = IndexLocation::MemoryForGood;
            return;
        };

        let step = if common.config.has_topics() {
            // The first write has zeros in place of the trailer.
            let block = &mut io.memory.bytes_mut(slot)[len as usize - BLOCK_BYTES..len as usize];
            let bytes = block.to_vec();
            block[BLOCK_BYTES - TRAILER_BYTES..].fill(0);
            Step::WritingPages(LastBlock {
                position: sealed.file_bytes - BLOCK_BYTES as u64,
                bytes,
            })
        } else {
            // The metadata lane has no batches. Its only page is empty, so one write is enough.
            Step::WritingTrailer
        };

        let file = sealed.file;
        self.job = Some(FooterJob { sequence: sealed.sequence, file, trailer, step });
        common.counters.bytes_footer += u64::from(len);
        let request = DiskRequest::Write { file, position: trailer.image_position, slot, len };
        common.request(io, Purpose::Footer, request);
    }

    /// Handles the completion of the request in flight, and issues the next one.
    pub fn on_done(
        &mut self,
        common: &mut Common,
        io: &mut Io<'_>,
        segments: &mut VecDeque<SealedSegment>,
        done: &DiskDone,
    ) {
        let Some(job) = self.job.take() else { return };
        if matches!(done, DiskDone::Failed(_)) {
            return common.fail(match job.step {
                Step::WritingPages(_) | Step::WritingTrailer => LogFailure::Write,
                Step::FlushingPages(_) | Step::FlushingTrailer => LogFailure::Flush,
            });
        }

        let file = job.file;
        let (step, request) = match job.step {
            Step::WritingPages(block) => (Step::FlushingPages(block), DiskRequest::Flush { file }),
            // A failed log writes nothing more.
            Step::FlushingPages(_) if common.failure.is_some() => return,
            Step::FlushingPages(LastBlock { position, bytes }) => {
                let Piece { slot, len, .. } = io.memory.copy_in(&bytes);
                common.counters.bytes_footer += u64::from(len);
                (Step::WritingTrailer, DiskRequest::Write { file, position, slot, len })
            }
            Step::WritingTrailer => (Step::FlushingTrailer, DiskRequest::Flush { file }),
            Step::FlushingTrailer => {
                // Readers can now find the index on disk, so drop it from memory.
                let sealed = segments.iter_mut().find(|sealed| sealed.sequence == job.sequence);
                if let Some(sealed) = sealed {
                    sealed.index_location = IndexLocation::Footer(job.trailer);
                    sealed.index = None;
                }
                common.counters.footers_written += 1;
                return;
            }
        };
        common.request(io, Purpose::Footer, request);
        self.job = Some(FooterJob { step, ..job });
    }
}

/// Lays out the footer of a segment whose index is in memory. Returns the trailer, the slot that holds the footer, and
/// the footer's size in bytes. Returns `None` if the footer does not fit.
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
