//! Feeds arbitrary bytes with valid checksums to the decoder of each segment structure other than entries. Whatever a
//! decoder accepts must survive a round trip, and no input may make it panic (I15).

use corelog_log::format::checkpoint::{self, CheckpointImage, EpochImage, PartitionImage};
use corelog_log::format::footer::{self, IndexEntry, IndexPartition, SegmentIndex, Trailer};
use corelog_log::format::housekeeping::{ClockStep, CompactionOffset, HousekeepingImage};
use corelog_log::format::producers::{ForgottenImage, KnownBatch, Pair, ProducersImage};
use corelog_log::format::segment_header::SegmentHeader;
use corelog_log::format::write_group_header::WriteGroupHeader;
use corelog_log::format::{log_start, pages};
use corelog_protocol::checksum::crc32c;
use corelog_protocol::ids::{Offset, PartitionId, ProducerId};
use corelog_testkit::sealed;

const PAGES_BYTES: u32 = 1 << 19;

/// Decodes `image` as a serialized footer, using a matching trailer.
///
/// # Panics
/// If an accepted index does not survive a round trip.
pub fn footer(image: &[u8]) -> bool {
    let trailer = |image: &[u8]| {
        let image_bytes = image.len() as u64;
        let image_crc = crc32c(image);
        Trailer {
            nonce: 1,
            sequence: 2,
            image_position: 8192,
            image_bytes,
            image_crc,
            pages_bytes: PAGES_BYTES,
        }
    };
    let file_bytes = 1 << 20;
    pages::is_intact(image, 1, 0, file_bytes);
    let Some(index) = footer::decode(&trailer(image), image, file_bytes) else { return false };
    for partition in &index.partitions {
        let index_entry_end = partition.index_entry_first + partition.index_entry_count;
        assert!(pages::start_of(index.partitions.len(), index_entry_end) < PAGES_BYTES as usize);
        let found = index.find(partition.partition).expect("the list is sorted");
        assert!(found == partition);
    }

    // A stored footer image has no index entries. If this one has any, they serve as input for the pages.
    let has_index_entries = |part: &IndexPartition| {
        index.index_entries_of(part).len() == part.index_entry_count as usize
    };
    if index.partitions.iter().all(has_index_entries) {
        let (table, pages) = footer::lay_out(&index, 1);
        let paged = Trailer { pages_bytes: pages.len() as u32, ..trailer(&table) };
        let whole = footer::decode_whole(&paged, &[&table[..], &pages].concat(), file_bytes);
        assert!(whole.is_some_and(|whole| index.index_entries.starts_with(&whole.index_entries)));
    }

    let again = footer::encode(&index);
    assert!(footer::decode(&trailer(&again), &again, file_bytes) == Some(index));
    true
}

/// Decodes the last block of a file.
///
/// # Panics
/// If an accepted trailer points outside its file.
pub fn trailer(block: &[u8], file_bytes: u64) -> bool {
    let Some(trailer) = Trailer::decode(block, file_bytes) else { return false };
    assert!(trailer.image_position + trailer.index_bytes() <= file_bytes);
    true
}

/// Decodes the body of a log's own checkpoint.
///
/// # Panics
/// If an accepted checkpoint does not survive a round trip.
pub fn checkpoint(body: &[u8]) -> bool {
    let Some(image) = checkpoint::decode(&sealed(body)) else { return false };
    assert!(checkpoint::decode(&checkpoint::encode(&image)) == Some(image));
    true
}

/// Decodes the body of a log start entry.
///
/// # Panics
/// If accepted log start offsets do not survive a round trip.
pub fn log_starts(body: &[u8]) -> bool {
    let body = sealed(body);
    let Some(starts) = log_start::decode(&body) else { return false };
    let starts: Vec<_> = starts.collect();
    let again = log_start::encode(starts.iter().copied());
    assert!(log_start::decode(&again).expect("just written").eq(starts));
    true
}

/// Decodes the bytes as the two header blocks of a segment, and as a write group header.
///
/// # Panics
/// If an accepted header does not survive a round trip.
pub fn headers(bytes: &[u8]) -> bool {
    let segment = SegmentHeader::decode_blocks(bytes);
    if let Ok(header) = segment {
        assert!(SegmentHeader::decode_blocks(&header.encode()) == Ok(header));
    }
    let commit = WriteGroupHeader::decode(bytes);
    if let Some(header) = commit {
        assert!(WriteGroupHeader::decode(&header.encode()) == Some(header));
        assert!(header.end_lsn() >= header.first_lsn);
    }
    segment.is_ok() || commit.is_some()
}

/// Returns valid samples of a serialized footer, a checkpoint and a log start entry.
pub fn samples() -> [Vec<u8>; 3] {
    let state = |partition| PartitionImage { partition, deleted: 0, log_start: 1, next_offset: 9 };
    let states: Vec<_> = (1..4).map(state).collect();
    let index_entry = |number: u64| IndexEntry {
        offset: 1 + number,
        lsn: 10 + number,
        position: 8192 + 64 * number as u32,
        length: 0,
        time: 70,
        timestamp_max: 60,
    };
    let partition = |number: u32| IndexPartition {
        partition: 1 + number,
        index_entry_first: 2 * number,
        index_entry_count: 2,
        first_offset: 1,
        next_offset: 9,
        bytes: 300,
        time_max: 77,
        timestamp_max: 60,
    };
    let epoch = |epoch: u64| EpochImage { epoch, first_lsn: 9 * epoch };
    let epochs: Vec<_> = (1..4).map(epoch).collect();
    let index = SegmentIndex {
        first_lsn: 10,
        end_lsn: 30,
        epoch_last: 2,
        time_last: 77,
        write_groups_end: 20_480,
        replay_end: 12,
        partitions: (0..2).map(partition).collect(),
        index_entries: (0..4).map(index_entry).collect(),
        states: states.clone(),
        epochs: epochs.clone(),
    };
    let batch = KnownBatch { record_count: 2, sequence: 4, ..KnownBatch::default() };
    let mut pair = Pair::new(PartitionId(2), ProducerId(77), 1, batch);
    pair.push(1, KnownBatch { sequence: 6, ..batch });
    let mut producers = ProducersImage::of([pair].iter());
    producers.lost_time = Some(60);
    producers.forgotten = vec![ForgottenImage { ranges: vec![[3, 9]], ..Default::default() }];
    let starts = [(PartitionId(1), Offset(5)), (PartitionId(2), Offset(7))];
    [
        footer::encode(&index).to_vec(),
        checkpoint::encode(&CheckpointImage {
            partitions: states,
            producers,
            epochs,
            housekeeping: HousekeepingImage {
                checkpoint_end: 3,
                clock_steps: vec![ClockStep { lsn: 2, time: 70, jump_ms: -9_000 }],
                compactions: vec![CompactionOffset::default()],
                tier: None,
                jumps: Default::default(),
            },
            transactions: Default::default(),
        }),
        log_start::encode(starts.into_iter()),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intact_samples_are_accepted_and_truncated_ones_are_not() {
        let [index, image, starts] = samples();
        assert!(footer(&index) && checkpoint(&image) && log_starts(&starts));
        assert!(!footer(&index[..index.len() - 1]));
        assert!(!checkpoint(&image[..image.len() - 1]));
        assert!(!log_starts(&starts[..starts.len() - 1]));
        assert!(!headers(&[0; 8192]) && !trailer(&[0; 4096], 1 << 20));
    }
}
