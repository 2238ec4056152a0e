//! Prepares the surviving lanes for the old cluster's clients. Like a restore, this module adds offset jumps, fences
//! producers, and removes group members. See the `restore` crate for the reasons.

use std::collections::BTreeMap;
use std::path::PathBuf;

use corelog_controller::State;
use corelog_log::{LogConfig, LogSettings};
use corelog_protocol::batch::RECORDS_PER_BATCH_MAX;
use corelog_protocol::ids::{LaneId, PartitionId};
use corelog_protocol::message::is_state_topic;
use corelog_restore::{Journals, Mended, OffsetJumps};

use super::offline_log::{OfflineError, OfflineLog};
use super::plan::Plan;
use super::survivors::Survivors;
use crate::restore::wall_now;
use crate::{StartError, directories};

/// A lane that the new cluster keeps on this host.
struct LocalLane {
    directory: PathBuf,
    config: LogConfig,
}

/// Appends the offset jumps and the journal changes to the lanes on this host.
///
/// Rerunning this only adds more offset jumps. The ends of lanes on other hosts are unknown, so a group's offsets in
/// those lanes are left alone. If such an offset is beyond the end of its partition, it falls within the offset jump.
pub(super) fn mend(
    survivors: &Survivors,
    plan: &Plan,
    jumps: OffsetJumps,
) -> Result<Mended, StartError> {
    let metadata = plan.metadata();

    // A group's offsets may refer to any lane, so all ends must be known before the first journal is patched.
    let mut bounds = BTreeMap::new();
    let mut ranges = BTreeMap::new();
    let mut homes = Vec::new();
    for lane in local_lanes(survivors, plan)? {
        let mut log = match lane.open() {
            // Skip the unreadable lane, because the broker will not serve it either.
            Err(OfflineError::Unreadable) if lane.config.accepts_lost_files => continue,
            opened => opened.map_err(|error| lane.failed(&error))?,
        };
        let mut partitions = partitions_in(metadata, lane.config.lane);
        bounds.extend(partitions.iter().filter_map(|id| Some((*id, log.open_partition(*id)?))));

        let size = if plan.starts_empty(lane.config.lane) {
            // The lane has no time of its own.
            jumps.for_lost_lane().aged(plan.append_time(), wall_now())
        } else {
            jumps.aged(log.recovered_append_time(), wall_now())
        };
        let end_of = |partition| bounds.get(&partition).map(|bounds| bounds.next_offset);
        let lane_jumps = size.in_lane(metadata, lane.config.lane, end_of);
        log.append_jumps(&lane_jumps)
            .and_then(|()| log.finish(&[]))
            .map_err(|error| lane.failed(&error))?;
        ranges.extend(lane_jumps.ranges);

        partitions
            .retain(|id| metadata.topic_of(*id).is_some_and(|topic| is_state_topic(&topic.name)));
        if !partitions.is_empty() {
            homes.push((lane, partitions));
        }
    }

    let mut journals = Journals::new(metadata, &bounds, &ranges, wall_now());
    for (lane, partitions) in homes {
        let failed = |error| lane.failed(&error);
        let mut log = lane.open().map_err(failed)?;
        for partition in partitions {
            match log.replay(partition, |header, body| journals.replay(header, body)) {
                Err(OfflineError::Unreadable) if lane.config.accepts_lost_files => {
                    journals.forget(partition)
                }
                replayed => replayed.map_err(failed)?,
            }
        }
        let batches =
            journals.mend().map_err(|error| StartError::Runtime { sentence: error.to_string() })?;
        log.finish(&batches).map_err(failed)?;
    }
    Ok(journals.mended())
}

fn local_lanes(survivors: &Survivors, plan: &Plan) -> Result<Vec<LocalLane>, StartError> {
    let settings = LogSettings { scrub_bytes_per_second: 0, ..LogSettings::default() };
    let mut lanes = Vec::new();
    for (number, survey) in plan.members() {
        let Some(survivor) = survivors.find(survey) else { continue };
        let (cluster, incarnation) =
            (survivor.identity.files_cluster, survivor.identity.incarnation);

        for listed in directories::read_all(&survivor.paths)? {
            let index = listed.identity.map(|identity| identity.directory_index);
            for (lane, replica) in plan.places() {
                if replica.broker.0 == number && Some(replica.directory.0) == index {
                    let mut config =
                        LogConfig::new(&settings, lane, replica.directory, cluster, incarnation, 0);
                    config.accepts_lost_files = survivor.accepts_lost_files;
                    config.records_per_entry_max = RECORDS_PER_BATCH_MAX;
                    lanes.push(LocalLane { directory: listed.path.to_owned(), config });
                }
            }
        }
    }
    Ok(lanes)
}

fn partitions_in(metadata: &State, lane: LaneId) -> Vec<PartitionId> {
    let all = metadata.stored_topics().flat_map(|topic| topic.partitions());
    all.filter(|(_, place)| place.lane == lane).map(|(id, _)| id).collect()
}

impl LocalLane {
    fn open(&self) -> Result<OfflineLog, OfflineError> {
        OfflineLog::open(&self.directory, self.config.clone(), wall_now())
    }

    fn failed(&self, error: &OfflineError) -> StartError {
        let advice = match error {
            OfflineError::Unwritable => "Free some space or repair the disk, and run this again.",
            OfflineError::LostFile | OfflineError::Unreadable => {
                "Put the files back and run this again, or give them up with --accept-loss."
            }
        };
        let (lane, directory) = (self.config.lane, self.directory.display());
        StartError::Runtime {
            sentence: format!("Cannot recover lane {lane} in {directory}: {error}. {advice}"),
        }
    }
}
