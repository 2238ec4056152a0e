//! First phase of recovery: finds the segments, and reads their headers and footers.

use corelog_base::io::disk::DiskError;
use corelog_base::limits::BLOCK_BYTES;

use super::FoundSegment;
use super::survey::Survey;
use crate::format::footer::Trailer;
use crate::format::manifest::Manifest;
use crate::format::name::Name;
use crate::format::segment_header::{SegmentHeader, SegmentHeaderError};
use crate::format::{WRITE_GROUPS_START, blocks, footer, name};
use crate::step::{Disk, LogConfig, LogFailure, LossKind, LostFile};
use crate::store::part_reader::read_part;

impl Survey {
    pub async fn open_segments(
        &mut self,
        disk: &Disk,
        config: &LogConfig,
    ) -> Result<(), LogFailure> {
        let sequences = list_segments(disk, config).await.or(Err(LogFailure::Recovery))?;
        self.report.segments = sequences.len() as u64;

        // If the log has existed here before (`must_exist`) but has neither segments nor a manifest, both were lost. A
        // replica writes its manifest before its first segment. So if a replica's manifest lists no segment, the
        // manifest is treated as missing.
        let lists_nothing = if config.replicated {
            self.manifest.newest_sequence().is_none()
        } else {
            self.manifest == Manifest::default()
        };
        if config.must_exist && sequences.is_empty() && lists_nothing {
            self.manifest = Manifest::of_vanished_log();
        }

        for sequence in sequences {
            let path = name::segment(config.directory, config.lane, sequence);
            let (file, bytes) = disk.open(path).await.or(Err(LogFailure::Recovery))?;
            let mut segment = FoundSegment {
                sequence,
                file,
                // Reads need whole blocks. The incomplete last block of a truncated file is useless.
                file_bytes: bytes - bytes % BLOCK_BYTES as u64,
                header: None,
                trailer: None,
                index: None,
                expected: None,
                has_unreadable_tail: false,
            };
            if let Some(kind) = self.read_header(disk, config, &mut segment).await? {
                self.lost_file.get_or_insert(LostFile { sequence, kind });
                self.unusable.push(segment);
                continue;
            }

            // A segment whose footer is unreadable is scanned instead, which gives the same result.
            let footer = self.read_footer(disk, config, &mut segment).await;
            let is_corrupt = segment.trailer.is_some() && segment.index.is_none();
            self.footers_unreadable += u64::from(footer.is_err() || is_corrupt);
            self.segments.push(segment);
        }
        Ok(())
    }

    /// Reads a segment's header. Returns `None` if the header is valid. If the file has no header of this log,
    /// the segment counts as lost, and the result says how.
    async fn read_header(
        &mut self,
        disk: &Disk,
        config: &LogConfig,
        segment: &mut FoundSegment,
    ) -> Result<Option<LossKind>, LogFailure> {
        if segment.file_bytes < WRITE_GROUPS_START {
            return Ok(Some(LossKind::Headless));
        }
        self.report.bytes_read += WRITE_GROUPS_START;
        let part = read_part(disk, segment.file, 0, WRITE_GROUPS_START).await;
        self.warn_of_bad_blocks(config, segment.sequence, &part);

        let header = match SegmentHeader::decode_blocks(&part.bytes) {
            Ok(header) => header,
            Err(SegmentHeaderError::Version(_)) => return Err(LogFailure::NewerFormat),
            // The device reported a read error, which may be temporary. Fail now instead of declaring the segment lost,
            // and try again at the next startup.
            Err(SegmentHeaderError::Garbage) if !part.bad_blocks.is_empty() => {
                return Err(LogFailure::Recovery);
            }
            // A file gets its name only after its header is durable, so both copies of the header must be damaged.
            Err(SegmentHeaderError::Garbage) => return Ok(Some(LossKind::Headless)),
        };
        let is_ours = header.lane == config.lane
            && header.cluster == config.cluster
            && header.incarnation == config.incarnation
            && header.sequence == segment.sequence;
        if !is_ours {
            return Ok(Some(LossKind::Foreign));
        }

        self.epoch_seen = self.epoch_seen.max(header.epoch.0);
        self.report.accepted = self.report.accepted.max(header.epoch);
        segment.header = Some(header);
        Ok(None)
    }

    /// Reads the trailer in the file's last block, and then the index that it points to.
    async fn read_footer(
        &mut self,
        disk: &Disk,
        config: &LogConfig,
        segment: &mut FoundSegment,
    ) -> Result<(), DiskError> {
        let FoundSegment { sequence, file, file_bytes, .. } = *segment;
        let mut read = async |position, len| {
            self.report.bytes_read += len;
            disk.read(file, position, len, 2).await
        };

        let block = read(file_bytes - BLOCK_BYTES as u64, BLOCK_BYTES as u64).await?;
        // A reused file may still end with the trailer of its previous segment.
        let is_current =
            |trailer: &Trailer| trailer.sequence == sequence && trailer.nonce == segment.nonce();
        let Some(trailer) = Trailer::decode(&block, file_bytes).filter(is_current) else {
            return Ok(());
        };
        let image = read(trailer.image_position, blocks(trailer.image_bytes)).await?;
        segment.trailer = Some(trailer);
        segment.index =
            footer::decode(&trailer, &image[..trailer.image_bytes as usize], file_bytes);
        let Some(index) = &mut segment.index else { return Ok(()) };

        // Drop the index entries, because recovery holds all footers in memory at the same time, and the entries for a
        // terabyte of data would take half a gigabyte. Readers reload them when needed.
        index.index_entries = Vec::new();

        // `states` holds the offsets that all partitions had when the footer was written. If the cleaner rewrote the
        // segment while the lane still had a single replica, those offsets reflect entries in later segments. A replica
        // may have to truncate those entries, so it ignores `states`.
        let is_rewritten = segment.header.is_some_and(|header| header.replaces_through.is_some());
        if is_rewritten && config.replicated {
            index.states = Vec::new();
        }
        Ok(())
    }
}

/// Returns the sequence numbers of the lane's segments in ascending order. Removes spare and half-prepared files.
async fn list_segments(disk: &Disk, config: &LogConfig) -> Result<Vec<u64>, DiskError> {
    let folder = name::folder(config.directory, config.lane);
    disk.make_folder(folder.clone()).await?;

    let mut sequences = Vec::new();
    for file in disk.list(folder.clone()).await? {
        match name::parse(&file.name) {
            Name::Segment(sequence) => sequences.push(sequence),
            // If the removal fails, the next startup tries again.
            Name::Preparation => _ = disk.remove(folder.join(&file.name)).await,
            Name::Other => {}
        }
    }
    sequences.sort_unstable();
    Ok(sequences)
}
