//! Checks that need the metadata and must run before startup or recovery writes to the directories.

use std::path::PathBuf;

use corelog_controller::raft::{LogReplay, Payload};
use corelog_controller::{Command, State};
use corelog_protocol::ids::LaneId;
use corelog_protocol::message::TRANSACTIONS_TOPIC;

use super::lane::{Lane, LaneFiles};
use super::read_manifest;
use crate::directories::{self, Listed};
use crate::offline::Overlay;
use crate::{ConfigError, StartError, recover};

/// Checks the locked directories of one broker. Missing or unreadable metadata passes the check, because later steps
/// report or repair that problem.
pub fn check_reserved_topic(paths: &[PathBuf]) -> Result<(), StartError> {
    let Some((path, state)) = find_metadata(paths)? else { return Ok(()) };

    // Before transactions existed, a user's topic could have this name. Its records would be read as their state.
    if state.settings().version < 2 && state.topic(TRANSACTIONS_TOPIC).is_some() {
        return Err(ConfigError(format!(
            "Data directory {} has a topic named {TRANSACTIONS_TOPIC}, which is now reserved, and was left \
             unchanged: copy its records and delete it under release 0.2.0.",
            path.display()
        )).into());
    }
    Ok(())
}

/// Refuses to abandon lost files while the bucket has a restore point, because the restore point may contain their
/// records.
pub fn check_no_restore_point(paths: &[PathBuf]) -> Result<(), StartError> {
    let found = find_metadata(paths)?;
    let record = found.as_ref().and_then(|(_, state)| state.bucket());
    let Some(record) = record.filter(|record| record.has_own_point()) else { return Ok(()) };

    Err(ConfigError(format!(
        "The bucket {} may have the records that --accept-loss gives up. `corelogd recover DIRECTORY... \
         --dry-run` compares stopped brokers with it, and `corelogd restore` brings its records back. \
         To give them up anyway, add --ignore-bucket.",
        record.url
    )).into())
}

/// The broker's metadata, with its directory.
fn find_metadata(paths: &[PathBuf]) -> Result<Option<(PathBuf, State)>, StartError> {
    let listed = directories::read_all(paths)?;
    let Some(newest) = directories::newest(&listed) else { return Ok(None) };

    Ok(listed.into_iter().find_map(|Listed { path, identity }| {
        let identity = identity.filter(|own| own.directory_index == newest.metadata_directory.0)?;
        // The metadata lane never uses a redo journal.
        let replayed = &Overlay::new();
        let state = read_metadata(&LaneFiles {
            directory: path,
            lane: LaneId::METADATA,
            identity,
            replayed,
        })?;
        Some((path.to_owned(), state))
    }))
}

/// Reads the metadata. Commands that are not known to be committed are included, because the last of them may be the
/// cluster upgrade.
fn read_metadata(files: &LaneFiles<'_>) -> Option<State> {
    if let Some(recovered) = recover::read_any_metadata(files.directory).ok()? {
        return Some(recovered);
    }

    let manifest = read_manifest(files).unwrap_or_default();
    let lane = Lane::read(files, &manifest, &State::default()).ok()?;
    // Treat damaged metadata as unreadable. One of the lost commands may have raised the cluster version, so an
    // upgraded cluster could look like an old one.
    if lane.segments.iter().any(|segment| segment.is_damaged()) {
        return None;
    }

    let mut replay = LogReplay::default();
    lane.consensus.values().for_each(|record| replay.on_record(record));

    let (snapshot, entries) = replay.salvage();
    let snapshot = snapshot?;
    let mut state = State::from_image(&snapshot.image).ok()?;
    for (index, entry) in (snapshot.index + 1..).zip(entries) {
        if entry.index != index {
            return None;
        }
        if let Payload::Command(command) = &entry.payload {
            state.apply(&Command::decode(command).ok()?);
        }
    }
    Some(state)
}
