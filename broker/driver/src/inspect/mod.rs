//! `corelogd inspect`: verifies the data directories of a stopped broker, and reports their use. Never writes to them.

mod lane;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::{fmt, fs};

use corelog_controller::metadata::Metadata;
use corelog_controller::raft::LogReplay;
use corelog_protocol::ids::{BrokerId, LaneId};
use lane::{Condition, Lane, Segment, Usage};

use super::{StartError, start};

/// Segments and topics of a broker's data directories. `Display` gives the report.
#[derive(Debug, Default)]
pub struct Inspection {
    segments: Vec<Segment>,
    topics: BTreeMap<String, Usage>,
}

impl Inspection {
    /// Reads every segment. Topics have their names if the directory with the metadata is among `directories`.
    ///
    /// # Errors
    /// A directory is in use, cannot be read, or is no data directory. Damage is no error.
    pub fn read(directories: &[PathBuf]) -> Result<Self, StartError> {
        let _locks = directories.iter().map(start::lock).collect::<Result<Vec<_>, _>>()?;
        let mut folders = Vec::new();
        for lanes in directories.iter().map(|directory| directory.join("lanes")) {
            let entries = fs::read_dir(&lanes).and_then(Iterator::collect::<Result<Vec<_>, _>>);
            for entry in entries.map_err(|error| StartError::directory(&lanes, "read", error))? {
                let lane = entry.file_name().to_string_lossy().parse().map(LaneId);
                folders.extend(lane.map(|lane| (lane, entry.path())));
            }
        }
        // The metadata comes first.
        folders.sort();
        let (mut inspection, mut metadata) = (Self::default(), Metadata::new(BrokerId(0)));
        for (id, folder) in folders {
            let lane = Lane::read(&folder, metadata.state())
                .map_err(|error| StartError::directory(&folder, "read", error))?;
            if id == LaneId::METADATA {
                let mut replay = LogReplay::default();
                lane.consensus.values().for_each(|record| replay.on_record(record));
                metadata.salvage(&replay);
            }
            for (partition, usage) in lane.partitions {
                let name = match metadata.state().topic_of(partition) {
                    Some(topic) => topic.name.to_string(),
                    None if metadata.state().is_deleted(partition) => "(deleted topics)".to_owned(),
                    None if partition == partition.queue_state() => "(state of queues)".to_owned(),
                    None => format!("(partition id {partition})"),
                };
                let sum = inspection.topics.entry(name).or_default();
                sum.records += usage.records;
                sum.live_bytes += usage.live_bytes;
                sum.dead_bytes += usage.dead_bytes;
            }
            inspection.segments.extend(lane.segments);
        }
        Ok(inspection)
    }

    /// Number of files in which durable data is corrupt or missing.
    pub fn damaged_files(&self) -> usize {
        self.segments.iter().filter(|it| matches!(it.condition, Condition::Damaged(_))).count()
    }
}

impl fmt::Display for Inspection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{:>14} {:>14} {:>14}  SEGMENT", "BYTES", "LIVE BYTES", "LIVE SHARE")?;
        for Segment { path, file_bytes, live_bytes, condition } in &self.segments {
            let percent = (100 * live_bytes).checked_div(*file_bytes).unwrap_or(0);
            write!(f, "{file_bytes:>14} {live_bytes:>14} {percent:>13}%  {}: ", path.display())?;
            match condition {
                Condition::Intact => writeln!(f, "intact"),
                Condition::Unused => writeln!(f, "unused"),
                Condition::Torn(position) => {
                    writeln!(f, "torn write at byte {position}, as after a crash")
                }
                Condition::Damaged(reason) => writeln!(f, "damaged: {reason}"),
            }?;
        }
        writeln!(f, "\n{:>14} {:>14} {:>14}  TOPIC", "RECORDS", "LIVE BYTES", "DEAD BYTES")?;
        for (name, Usage { records, live_bytes, dead_bytes }) in &self.topics {
            writeln!(f, "{records:>14} {live_bytes:>14} {dead_bytes:>14}  {name}")?;
        }
        let bytes: u64 = self.segments.iter().map(|it| it.file_bytes).sum();
        write!(
            f,
            "\n{} files, {bytes} bytes, {} with damage.",
            self.segments.len(),
            self.damaged_files()
        )
    }
}
