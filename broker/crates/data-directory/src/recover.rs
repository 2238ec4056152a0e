//! `corelogd recover`: builds a new cluster from the data directories of stopped brokers. These surviving brokers come
//! from a backup, or from a cluster that has lost its quorum for good.
//!
//! ```text
//! directories ─▶ Survivor ─▶ Survey ─┐
//!        surveys from other hosts ───┴─▶ Plan ─▶ `convert` on each survivor's host
//! ```
//! Only a few batches are appended to the lanes (`mend`). The metadata is replaced with a snapshot that has one replica
//! of each lane and no addresses. The directories get a new cluster id, so no broker from the old cluster can ever talk
//! to the recovered brokers. A sole survivor becomes a standalone broker.
//!
//! | Step | A broker that starts after it | The command, run again |
//! | --- | --- | --- |
//! | 1. Each survey is stored as `recovery.survey`. | runs as before | starts over |
//! | 2. The snapshot is written as `recovery.unfinished`. | refuses to start | continues with the stored survey |
//! | 3. The lanes are patched, the identities are replaced, and the old metadata is removed. | refuses to start | the same |
//! | 4. The snapshot is renamed to `recovery.metadata`. | begins its log with it, then deletes it | the same |

mod mend;
mod offline_log;
mod plan;
mod survey;
mod survivors;

use std::fmt;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use corelog_controller::State;
use corelog_protocol::command;
use corelog_protocol::ids::ClusterId;
use corelog_remote_log::Bucket;
use corelog_restore::{Mended, OffsetJumps, newest_point};
use plan::Plan;
pub use survey::Survey;
use survivors::Survivor;
pub use survivors::Survivors;

use super::directories::{self, Listed};
use super::identity::{self, Identity, STANDALONE};
use crate::{ConfigError, StartError};

const SURVEY_FILE: &str = "recovery.survey";
const UNFINISHED_FILE: &str = "recovery.unfinished";
pub const METADATA_FILE: &str = "recovery.metadata";

/// A prepared recovery, which holds the locks on its directories. `Display` reports what the recovery keeps and what is
/// missing.
#[derive(Debug)]
pub struct Recovery {
    survivors: Survivors,
    plan: Plan,
    jumps: OffsetJumps,
}

/// A broker of the new cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NewBroker {
    pub number: u32,
    /// The broker's number in the old cluster.
    pub old_number: u32,
    /// The broker's data directories. Empty if the broker is on another host.
    pub directories: Vec<PathBuf>,
}

impl Recovery {
    /// Plans the new cluster without changing anything. `surveys` must contain every survivor's survey. It may be empty
    /// if all survivors are on this host.
    ///
    /// # Errors
    /// If the surveys omit a survivor on this host, are stale, or are not all from the same cluster.
    pub fn prepare(mut survivors: Survivors, mut surveys: Vec<Survey>) -> Result<Self, StartError> {
        if surveys.is_empty() {
            survivors.check_none_is_left_out()?;
            surveys = survivors.iter().map(|survivor| survivor.survey.clone()).collect();
        } else {
            survivors.adopt(&surveys)?;
        }
        let plan = Plan::new(surveys)?;
        Ok(Self { survivors, jumps: OffsetJumps::new(1), plan })
    }

    /// Lets new records reuse the offsets of lost ones.
    pub fn reuse_offsets(&mut self) {
        self.jumps = OffsetJumps::new(0);
    }

    pub fn jumps(&self) -> OffsetJumps {
        self.jumps
    }

    /// The URL of the old cluster's bucket, if it had one.
    pub fn bucket_url(&self) -> Option<&str> {
        let record = self.plan.metadata().bucket().filter(|record| record.generation > 0)?;
        Some(&record.url)
    }

    /// Compares the survivors with the newest usable restore point in their bucket. If the survivors have everything
    /// that it contains, returns a message for the operator. Returns `None` if the cluster had no bucket.
    ///
    /// # Errors
    /// If the bucket has records that the survivors lack, or if that cannot be ruled out.
    pub fn compare_with_bucket(&self) -> Result<Option<String>, ConfigError> {
        let (Some(url), Some(record)) = (self.bucket_url(), self.plan.metadata().bucket()) else {
            return Ok(None);
        };
        let unknown = |cause: String| {
            ConfigError(format!(
                "The bucket {url} may have more than these disks, but {cause}. Nothing was changed. Check its mount, \
                 or the credentials in the environment. If that does not help, add --ignore-bucket."
            ))
        };

        let bucket = Bucket::new(0);
        let point = super::bucket_runner::run(&bucket, newest_point(&bucket, url))
            .map_err(|error| unknown(format!("it cannot be read ({error})")))?
            .ok_or_else(|| unknown("it shows no usable restore point".into()))?;

        let mut shortfalls = self.plan.shortfalls(&point);
        if point.id.generation > record.generation {
            shortfalls.push("  The bucket was claimed again after the time of these disks.".into());
        }
        if shortfalls.is_empty() {
            if let Some((later, cause)) = point.passed_over {
                return Err(unknown(format!("its restore point {later} is unusable ({cause})")));
            }
            return Ok(Some(format!(
                "These disks have everything that is in the bucket's restore point {}.",
                point.id
            )));
        }

        let age_seconds = super::restore::wall_now().0.saturating_sub(point.time.0) / 1_000;
        Err(ConfigError(format!(
            "The bucket has more than these disks, in restore point {} from {age_seconds} s ago:\n{}\n\
             Nothing was changed. Run {command} instead.\n\
             Keep these disks, since they may have records from after that point. To read those, or to continue \
             without the bucket's records, add --ignore-bucket.",
            point.id,
            shortfalls.join("\n"),
            command = command!("corelogd restore {} --take-over --data NEW_DIRECTORY", url)
        )))
    }

    /// Whether a broker with a cluster key has run on the directories. If so, the recovered broker needs that key
    /// again.
    pub fn is_secured(&self) -> bool {
        self.survivors.iter().any(|survivor| survivor.identity.is_secured)
    }

    /// The id of the new cluster, as 32 hexadecimal digits.
    pub fn cluster_id(&self) -> String {
        format!("{:032x}", self.plan.cluster().0)
    }

    /// The brokers of the new cluster, in order.
    pub fn brokers(&self) -> Vec<NewBroker> {
        let new_broker = |(number, survey): (u32, &Survey)| {
            let local = self.survivors.find(survey);
            let directories = local.map(|survivor| survivor.paths.clone()).unwrap_or_default();
            NewBroker { number, old_number: survey.number.0, directories }
        };
        self.plan.members().map(new_broker).collect()
    }

    /// Converts the directories on this host to the new cluster. Can be rerun after a crash.
    ///
    /// # Errors
    /// If a file cannot be written, or if readable records would be discarded without the operator's consent.
    pub fn carry_out(self) -> Result<Mended, StartError> {
        self.plan.check_discards(self.survivors.iter().any(|it| it.accepts_lost_files))?;

        // Store the surveys first. Converting a broker destroys metadata that the plan is based on, so a rerun after a
        // crash needs the stored surveys to compute the same plan.
        for survivor in self.survivors.iter() {
            survivor.survey.write(&survivor.holder.join(SURVEY_FILE))?;
        }

        // Before changing any lane, write the file that prevents a broker from starting. Once batches have been
        // appended to a lane, that lane must never rejoin the old cluster, whose logs lack those batches.
        for Survivor { holder, .. } in self.survivors.iter() {
            write_durably(&holder.join(UNFINISHED_FILE), &self.plan.metadata().image()).map_err(
                |error| StartError::directory(holder, "write the new metadata to", error),
            )?;
        }
        let mended = mend::mend(&self.survivors, &self.plan, self.jumps)?;

        let is_single = self.plan.members().count() == 1;
        for (number, survey) in self.plan.members() {
            let Some(survivor) = self.survivors.find(survey) else { continue };
            let role = Role {
                cluster: self.plan.cluster(),
                number: if is_single { STANDALONE } else { number },
            };
            convert(&survivor.paths, &survivor.holder, survivor.identity, &role)?;
            survivor
                .paths
                .iter()
                .try_for_each(|path| super::ownership::chown_to_broker_user(path))?;
        }
        Ok(mended)
    }
}

impl fmt::Display for Recovery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.survivors, self.plan)
    }
}

/// A broker's role in the new cluster.
struct Role {
    cluster: ClusterId,
    /// The broker's number, or [`STANDALONE`].
    number: u32,
}

/// Converts one broker's locked directories to their new role. `holder` is the metadata directory, and must already
/// have the new snapshot in [`UNFINISHED_FILE`]. `old` is the broker's previous identity.
fn convert(paths: &[PathBuf], holder: &Path, old: Identity, role: &Role) -> Result<(), StartError> {
    let failed = |error| StartError::directory(holder, "write the new metadata to", error);
    let unfinished = holder.join(UNFINISHED_FILE);

    let listed = directories::read_all(paths)?;
    let age = listed.iter().filter_map(|directory| Some(directory.identity?.age)).max();
    for Listed { path, identity: known } in listed {
        let Some(Identity { directory_index, .. }) = known else { continue };
        let next = Identity {
            cluster: role.cluster,
            number: role.number,
            generation: old.generation.saturating_add(1),
            age: age.unwrap_or(1),
            address: 0,
            directory_index,
            ..old
        };
        identity::write(path, known, &next)?;
    }

    let finish = || {
        directories::remove_metadata(holder)?;
        directories::sync_folders(holder)?;
        fs::rename(&unfinished, holder.join(METADATA_FILE))?;
        File::open(holder)?.sync_all()
    };
    finish().map_err(failed)
}

/// True if a recovery has begun in this directory, and no broker has run on it since.
pub fn is_pending(directory: &Path) -> bool {
    [UNFINISHED_FILE, METADATA_FILE].iter().any(|file| directory.join(file).exists())
}

/// The error to return if this directory was recovered but the configuration still names its old cluster.
pub fn left_cluster_error(directory: &Path, identity: &Identity) -> StartError {
    let advice = match identity.number {
        STANDALONE => {
            "a single broker now: remove the table [cluster] from the configuration".into()
        }
        number => format!(
            "broker {number} of a new one: set `cluster.id` to \"{:032x}\", and list only the new \
             brokers in `cluster.brokers`",
            identity.cluster.0
        ),
    };
    StartError::RecoveredFromCluster { path: directory.to_owned(), advice }
}

pub fn write_durably(path: &Path, bytes: &[u8]) -> io::Result<()> {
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

/// Rejects a directory whose recovery or restore was interrupted.
pub fn check_finished(directory: &Path) -> Result<(), StartError> {
    if directory.join(super::restore::UNFINISHED_FILE).exists() {
        return Err(StartError::RestoreUnfinished { path: directory.to_owned() });
    }
    match directory.join(UNFINISHED_FILE).exists() {
        true => Err(StartError::RecoveryUnfinished { path: directory.to_owned() }),
        false => Ok(()),
    }
}

/// The metadata that a recovery has left for the next startup.
pub fn read_metadata(directory: &Path) -> Result<Option<State>, StartError> {
    read_image(&directory.join(METADATA_FILE))
}

/// The metadata that a recovery has written, whether or not the recovery has finished.
pub fn read_any_metadata(directory: &Path) -> Result<Option<State>, StartError> {
    Ok(read_image(&directory.join(UNFINISHED_FILE))?.or(read_metadata(directory)?))
}

/// Deletes the recovery's files, if any. Called once the broker's log contains the recovered metadata.
pub fn forget_metadata(directory: &Path) -> Result<(), StartError> {
    for file in [SURVEY_FILE, METADATA_FILE].map(|name| directory.join(name)) {
        if file.exists() {
            let removed = fs::remove_file(&file).and_then(|()| File::open(directory)?.sync_all());
            removed.map_err(|error| StartError::directory(&file, "remove", error))?;
        }
    }
    Ok(())
}
