//! `corelogd inspect --export`: reads the records of one topic from the files of a stopped broker.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::PathBuf;

use corelog_protocol::batch::{BatchView, Record};
use corelog_protocol::compression::Codec;
use corelog_protocol::entry::{ENTRY_HEADER_BYTES, EntryHeader, EntryKind};
use corelog_protocol::ids::Offset;

use super::Inspection;
use super::lane::{StoredEntry, ValidSegment};
use crate::{ConfigError, StartError};

/// A record and its original position.
#[derive(Debug)]
pub struct ExportedRecord<'a> {
    pub partition: u32,
    pub offset: Offset,
    pub record: Record<'a>,
}

/// Passes a topic's records to `write`, in offset order within each partition. Returns the reasons why records may be
/// missing, one sentence per reason.
///
/// # Errors
/// If a directory is in use or cannot be read, the topic is unknown, or `write` fails.
pub fn export(
    directories: &[PathBuf],
    name: &str,
    mut write: impl FnMut(ExportedRecord<'_>) -> io::Result<()>,
) -> Result<Vec<String>, StartError> {
    let inspection = Inspection::read(directories)?;
    let topic = inspection.metadata.topic(name).ok_or_else(|| {
        ConfigError(format!(
            "These directories contain no topic {name}: name all directories of one broker, and \
            see `corelogd inspect` for its topics."
        ))
    })?;
    let lanes: BTreeSet<_> = topic.assignments.iter().map(|assignment| assignment.lane).collect();
    let mut problems = Vec::new();
    for (number, (_, assignment)) in topic.partitions().enumerate() {
        if inspection.lane(assignment.lane).is_none() {
            problems.push(format!(
                "Partition {number} is in lane {}, which this broker does not have.",
                assignment.lane
            ));
        }
    }
    for lane in lanes
        .iter()
        .filter(|lane| inspection.lane(**lane).is_some_and(|found| found.has_lost_journal))
    {
        problems.push(format!(
            "Lane {lane} has lost its redo journal, and with it its latest records."
        ));
    }
    let mut codec = Codec::default();
    for segment in &inspection.segments {
        let is_of_topic = lanes.iter().any(|lane| {
            segment.path.parent().is_some_and(|it| it.ends_with(format!("lanes/{lane}")))
        });
        if is_of_topic && segment.is_damaged() {
            problems.push(format!("{} is damaged or missing.", segment.path.display()));
        }
        let Some(valid) = segment.valid.filter(|_| is_of_topic) else { continue };
        let ValidSegment { header, void_from, durable_end } = valid;
        let starts = &inspection.lanes[&header.lane].log_starts;
        let start_of =
            |entry: &EntryHeader| starts.get(&entry.partition).copied().unwrap_or_default();
        // The scan yields only the beginning of each batch.
        let mut batches = Vec::new();
        let scanned = segment.scan(
            &header,
            durable_end,
            |&StoredEntry { header: entry, position, .. }| {
                if entry.kind == EntryKind::Batch
                    && entry.next_lsn() <= void_from
                    && entry.next_offset() > start_of(&entry)
                    && let Some(partition) = topic.index_of(entry.partition)
                {
                    batches.push((partition, entry, position + ENTRY_HEADER_BYTES as u64));
                }
            },
        );
        batches.sort_by_key(|(_, _, position)| *position);
        // A file that cannot be read to the end is already listed as damaged.
        let (_, Ok(file)) = (scanned, File::open(&segment.path)) else { continue };
        for (partition, entry, position) in batches {
            let mut body = vec![0; entry.body_len as usize];
            let plain = segment
                .replayed
                .read(&file, &mut body, position)
                .ok()
                .and_then(|()| codec.unpack(&body).ok());
            let Some(batch) =
                plain.as_deref().and_then(|plain| BatchView::parse_stored(plain).ok())
            else {
                let (first, end) = (entry.base_offset, entry.next_offset());
                problems.push(format!(
                    "Partition {partition} has unreadable records from offset {first} up to {end}."
                ));
                continue;
            };
            for record in batch.records().map_while(Result::ok) {
                let offset = Offset(entry.base_offset.0 + u64::from(record.offset_delta));
                if offset >= start_of(&entry) {
                    write(ExportedRecord { partition, offset, record }).map_err(|error| {
                        StartError::Runtime {
                            sentence: format!("Cannot write the records ({error})."),
                        }
                    })?;
                }
            }
        }
    }
    Ok(problems)
}
