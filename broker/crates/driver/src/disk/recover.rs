//! `corelogd recover`: turns the data directories of one stopped broker into a broker without a cluster, when the quorum is
//! gone for good.
//!
//! No lane is touched. The metadata is replaced by an image in which each lane has one copy, and the directories get a new
//! cluster id, so no broker of the old cluster can ever talk to this one.
//!
//! | Step | A broker that starts after it | The command, run again |
//! | --- | --- | --- |
//! | 1. The image is written as `recovery.unfinished`. | refuses | goes on with that image |
//! | 2. The identities are replaced, and the old metadata is removed. | refuses | repeats the step |
//! | 3. The image is renamed to `recovery.metadata`. | begins its log with it, then deletes it | repeats all steps |

use std::fmt;
use std::fs::{
    File, {self},
};
use std::io::{
    Write, {self},
};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use corelog_controller::{LaneRecord, State};
use corelog_protocol::ids::{BrokerId, ClusterId, LaneId};

use super::directories::{
    Listed, {self},
};
use super::identity::{
    DirectorySet, Identity, STANDALONE, {self},
};
use super::inspect::Inspection;
use crate::broker::random_u128;
use crate::config::ConfigError;
use crate::process::start_error::StartError;

const UNFINISHED_FILE: &str = "recovery.unfinished";
pub const METADATA_FILE: &str = "recovery.metadata";

/// Partitions that the report names for each lane.
const NAMES_MAX: usize = 20;

/// A recovery that is prepared, and holds the locks of its directories. `Display` says what it keeps and what it lacks.
#[derive(Debug)]
pub struct Recovery {
    paths: Vec<PathBuf>,
    identity: Identity,
    /// The broker's number in the old cluster.
    survivor: BrokerId,
    /// The directory with the metadata.
    holder: PathBuf,
    inspection: Inspection,
    /// The metadata of the new cluster.
    state: State,
    /// Lanes of which the directories have no replica, and those that they were still copying or had given away.
    missing: Vec<LaneId>,
    incomplete: Vec<LaneId>,
}

impl Recovery {
    /// Reads all files of a stopped broker. Changes nothing.
    ///
    /// # Errors
    /// The directories are in use, are not those of one broker, or have no metadata. Or one of the broker's directories
    /// is not among them, unless `accepts_missing_disk` gives it up.
    pub fn prepare(paths: &[PathBuf], accepts_missing_disk: bool) -> Result<Self, StartError> {
        let inspection = Inspection::read(paths)?;
        let listed = directories::read_all(paths)?;
        let no_metadata = || {
            ConfigError(
                "These directories have no metadata, so topics are unknown: name all data \
                directories of one broker."
                    .into(),
            )
        };
        let mut identity = directories::newest(&listed).ok_or_else(no_metadata)?;
        listed.iter().try_for_each(|it| directories::check_directory(it, &identity, 0))?;
        let with_number = |number| {
            listed.iter().find(|it| it.identity.is_some_and(|it| it.directory_index == number))
        };
        let holder =
            with_number(identity.metadata_directory.0).ok_or_else(no_metadata)?.path.to_owned();
        let mut in_use = DirectorySet::default();
        for disk in (0..identity.directory_count).filter(|disk| identity.in_use.contains(*disk)) {
            match with_number(disk) {
                Some(_) => in_use.insert(disk),
                None if accepts_missing_disk => {}
                None => return Err(StartError::DiskNotNamed { disk }),
            }
        }
        identity.in_use = in_use;
        let old = inspection.metadata();
        if old.lanes().is_empty() {
            return Err(no_metadata().into());
        }
        let registered = old.brokers().find(|broker| broker.incarnation == identity.incarnation);
        let survivor = match registered {
            Some(broker) => broker.id,
            None if old.brokers().next().is_none() => BrokerId(1),
            None => {
                return Err(ConfigError(
                    "This broker was removed from its cluster, or never \
                joined it: recover another one."
                        .into(),
                )
                .into());
            }
        };
        let current = |lane: &LaneRecord| {
            let directory = lane.placement(survivor)?.directory;
            (with_number(directory.0).is_some() && inspection.has_lane(lane.id))
                .then_some(directory)
        };
        // The files of a former replica are better than none.
        let found = |lane: &LaneRecord| current(lane).or(inspection.leftover(lane.id));
        let (mut missing, mut incomplete) = (Vec::new(), Vec::new());
        for lane in old.lanes() {
            if found(lane).is_none() {
                missing.push(lane.id);
            } else if current(lane).is_none()
                || lane.adding_replicas().any(|new| new.broker == survivor)
            {
                incomplete.push(lane.id);
            }
        }
        let mut state = old.recovered(|lane| found(lane).unwrap_or(identity.metadata_directory));
        state.give_up_partitions_below(inspection.partition_end());
        Ok(Self {
            paths: paths.to_vec(),
            identity,
            survivor,
            holder,
            inspection,
            state,
            missing,
            incomplete,
        })
    }

    /// Whether a broker with a cluster key has run on the directories. It needs that key again.
    pub fn is_secured(&self) -> bool {
        self.identity.is_secured
    }

    /// Makes the directories those of a new broker without a cluster. Can be repeated after a crash.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn carry_out(self) -> Result<(), StartError> {
        let failed =
            |error| StartError::directory(&self.holder, "write the new metadata to", error);
        let unfinished = self.holder.join(UNFINISHED_FILE);
        write_durably(&unfinished, &self.state.image()).map_err(failed)?;
        let (cluster, generation) =
            (ClusterId(random_u128()), self.identity.generation.saturating_add(1));
        let listed = directories::read_all(&self.paths)?;
        let age = listed.iter().filter_map(|it| Some(it.identity?.age)).max().unwrap_or(1);
        for Listed { path, identity: known } in listed {
            let Some(Identity { directory_index, .. }) = known else { continue };
            let next = Identity {
                cluster,
                generation,
                age,
                number: STANDALONE,
                directory_index,
                ..self.identity
            };
            identity::write(path, known, &next)?;
        }
        let finish = || {
            directories::remove_metadata(&self.holder)?;
            directories::sync_folders(&self.holder)?;
            fs::rename(&unfinished, self.holder.join(METADATA_FILE))?;
            File::open(&self.holder)?.sync_all()
        };
        finish().map_err(failed)
    }

    fn has_unknown_partitions(&self) -> bool {
        self.inspection.partition_end() > self.inspection.metadata().next_partition()
    }

    /// The partitions in a lane, as `topic/number`.
    fn partitions_in(&self, lane: LaneId) -> String {
        let mut names = Vec::new();
        for topic in self.state.topics().values() {
            let numbered = topic
                .partitions()
                .enumerate()
                .filter(|(_, (_, assignment))| assignment.lane == lane);
            names.extend(numbered.map(|(number, _)| format!("{}/{number}", topic.name)));
        }
        let more = names.len().saturating_sub(NAMES_MAX);
        names.truncate(NAMES_MAX);
        match (names.is_empty(), more) {
            (true, _) => "no partitions".into(),
            (false, 0) => names.join(", "),
            (false, more) => format!("{}, and {more} more", names.join(", ")),
        }
    }
}

impl fmt::Display for Recovery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (broker, version) = (self.survivor, self.state.version());
        writeln!(
            f,
            "This is the copy of broker {broker}, with version {version} of the metadata. A copy \
             with a higher version is newer."
        )?;
        writeln!(f, "It has:\n")?;
        self.inspection.write_topics(f)?;
        writeln!(f)?;
        for &lane in &self.missing {
            writeln!(
                f,
                "Lane {lane} is not here. It starts empty, at offset 0: {}.",
                self.partitions_in(lane)
            )?;
        }
        for &lane in &self.incomplete {
            writeln!(
                f,
                "Lane {lane} was being copied here or had left, and may lack its newer records: {}.",
                self.partitions_in(lane)
            )?;
        }
        if self.has_unknown_partitions() {
            writeln!(
                f,
                "Some partitions are newer than this copy's metadata, which has no topic for \
                 them. They count as deleted."
            )?;
        }
        if !self.missing.is_empty() || !self.incomplete.is_empty() {
            writeln!(
                f,
                "Groups whose offsets were in such a lane go back. Reset groups that had read its \
                 partitions, or they skip new records."
            )?;
        }
        match self.inspection.damaged_files() {
            0 if self.missing.is_empty() && self.incomplete.is_empty() => {
                writeln!(f, "No lane is missing, and no file is damaged.")?
            }
            0 => {}
            count => writeln!(
                f,
                "Files with damage: {count}. `corelogd inspect` names them; the first start may \
                 need --accept-lost-files."
            )?,
        }
        write!(
            f,
            "Unknown: whether the other brokers acknowledged records, commits or changes of \
             topics and users that this copy had not got yet.\nThose are lost, and new records \
             get their offsets. Records that were never acknowledged may appear."
        )
    }
}

fn write_durably(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let new = path.with_extension("new");
    let mut file = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(identity::FILE_MODE)
        .open(&new)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&new, path)?;
    path.parent().map_or(Ok(()), |folder| File::open(folder)?.sync_all())
}

fn read_image(path: &Path) -> Result<Option<State>, StartError> {
    let failed = |error| StartError::directory(path, "read", error);
    match fs::read(path) {
        Ok(image) => State::from_image(&image)
            .map(Some)
            .map_err(|_| failed(io::ErrorKind::InvalidData.into())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failed(error)),
    }
}

/// Refuses a directory whose recovery was interrupted.
pub fn check_finished(directory: &Path) -> Result<(), StartError> {
    match directory.join(UNFINISHED_FILE).exists() {
        true => Err(StartError::RecoveryUnfinished { path: directory.to_owned() }),
        false => Ok(()),
    }
}

/// The metadata that a recovery has left for the next start.
pub fn read_metadata(directory: &Path) -> Result<Option<State>, StartError> {
    read_image(&directory.join(METADATA_FILE))
}

/// The metadata that a recovery has written, finished or not.
pub fn read_any_metadata(directory: &Path) -> Result<Option<State>, StartError> {
    Ok(read_image(&directory.join(UNFINISHED_FILE))?.or(read_metadata(directory)?))
}

/// The broker's log has the recovered metadata now: deletes its file, if there is one.
pub fn forget_metadata(directory: &Path) -> Result<(), StartError> {
    let file = directory.join(METADATA_FILE);
    let removed = if file.exists() {
        fs::remove_file(&file).and_then(|()| File::open(directory)?.sync_all())
    } else {
        Ok(())
    };
    removed.map_err(|error| StartError::directory(&file, "remove", error))
}
