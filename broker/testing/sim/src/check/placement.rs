//! I16 for moved replicas and erased topics: a broker keeps no files for a replica that has moved away, and no file
//! contains a purged topic's batch once its lane's erasure is complete.

use std::collections::BTreeMap;

use corelog_base::io::disk::DiskPath;
use corelog_base::limits::BLOCK_BYTES;
use corelog_controller::State;
use corelog_protocol::entry::EntryKind;
use corelog_protocol::ids::{BrokerId, LaneId};

use super::journal::{entry_headers, is_journal};
use super::logs::entries_of_write_group;
use crate::disk::Files;
use crate::trace::{Checked, Violation};

/// The data lane of a segment, manifest or vote.
pub fn lane_of(file: &DiskPath) -> Option<LaneId> {
    let number = file.relative.split(['/', '.']).nth(1)?.parse().ok();
    number.map(LaneId).filter(|lane| *lane != LaneId::METADATA && !is_journal(file))
}

/// Whether the metadata places the file's lane in this directory of the broker.
pub fn is_placed(state: &State, broker: BrokerId, file: &DiskPath) -> bool {
    let Some(lane) = lane_of(file).and_then(|lane| state.lane(lane)) else { return true };
    lane.placement(broker).is_some_and(|placement| placement.directory == file.directory)
}

/// Checks that a broker has files only for its own replicas. A removed broker is exempt.
pub fn check_freed(state: &State, broker: BrokerId, files: &Files) -> Checked {
    match files.names().keys().find(|file| !is_placed(state, broker, file)) {
        Some(file) if !state.is_removed(broker) => {
            Err(Violation::new("I16", format!("broker {broker} keeps {file:?}")))
        }
        _ => Ok(()),
    }
}

#[derive(Debug, Default)]
pub struct ErasureCheck {
    /// The latest metadata of any broker.
    latest: State,
    /// For each running erasure, the metadata from before it started. The topics that were already purged by then must
    /// disappear.
    running: BTreeMap<LaneId, (u64, State)>,
    pub looked: u64,
}

impl ErasureCheck {
    pub fn on_view<'a>(&mut self, state: &State, files: impl Fn(usize) -> &'a Files) -> Checked {
        if state.version() <= self.latest.version() {
            return Ok(());
        }
        let previous = std::mem::replace(&mut self.latest, state.clone());
        for lane in state.lanes() {
            if let Some(number) = lane.erasure {
                if self.running.get(&lane.id).is_none_or(|(known, _)| *known != number) {
                    self.running.insert(lane.id, (number, previous.clone()));
                }
            } else if let Some((_, before)) = self.running.remove(&lane.id) {
                self.looked += 1;
                for replica in lane.replicas.iter() {
                    check_erased(
                        &before,
                        lane.id,
                        replica.broker,
                        files(replica.broker.0 as usize - 1),
                    )?;
                }
            }
        }
        Ok(())
    }
}

/// Checks every block of the lane's files in all directories, even past the end of the log, and all journals.
fn check_erased(before: &State, lane: LaneId, broker: BrokerId, files: &Files) -> Checked {
    for (file, inode) in files.names() {
        let headers: Vec<_> = if is_journal(file) {
            entry_headers(files.durable(*inode)).filter(|header| header.lane == lane).collect()
        } else if lane_of(file) == Some(lane) {
            let bytes = files.live(*inode);
            let blocks = (0..bytes.len()).step_by(BLOCK_BYTES);
            blocks
                .flat_map(|block| entries_of_write_group(&bytes[block..]))
                .map(|(header, _)| header)
                .collect()
        } else {
            continue;
        };
        let mut batches = headers.into_iter().filter(|header| header.kind == EntryKind::Batch);
        if let Some(header) = batches.find(|header| before.is_purged(header.partition)) {
            let text = format!(
                "the erasure of lane {lane} is over, and {file:?} of broker {broker} has {header:?}"
            );
            return Err(Violation::new("I16", text));
        }
    }
    Ok(())
}
