//! Reads the files of the surviving brokers whose data directories are on this host, and builds their surveys.

use std::fmt;
use std::path::{Path, PathBuf};

use corelog_base::io::disk::DirectoryId;
use corelog_controller::LaneRecord;
use corelog_protocol::ids::{BrokerId, ClusterId, Position};

use super::survey::{LaneCopy, PartitionCopy, Survey};
use super::{SURVEY_FILE, is_pending};
use crate::identity::{self, DirectorySet, Identity, STANDALONE};
use crate::inspect::{Inspection, check_reserved_topic};
use crate::{ConfigError, StartError, directories, random_u128};

/// Stopped brokers on this host. This value holds the locks on their directories. `Display` lists their topics.
#[derive(Debug)]
pub struct Survivors(Vec<Survivor>);

#[derive(Debug)]
pub(super) struct Survivor {
    pub paths: Vec<PathBuf>,
    /// The directory with the metadata.
    pub holder: PathBuf,
    /// The broker's newest identity, with `in_use` reduced to the directories that the operator has named.
    pub identity: Identity,
    pub survey: Survey,
    pub accepts_lost_files: bool,
    inspection: Inspection,
}

impl Survivors {
    /// Reads all files in the directories, which may belong to several brokers. Changes nothing.
    ///
    /// # Errors
    /// If a directory is in use or a broker has no metadata. Unless `accepts_lost_files` is set, it is also an error to
    /// leave one of a broker's directories out of the list.
    pub fn read(paths: &[PathBuf], accepts_lost_files: bool) -> Result<Self, StartError> {
        let mut brokers: Vec<(Option<u128>, Vec<PathBuf>)> = Vec::new();
        for path in paths {
            let broker = identity::read(path)?.map(|identity| identity.broker);
            match brokers.iter_mut().find(|(known, _)| *known == broker) {
                Some((_, paths)) => paths.push(path.clone()),
                None => brokers.push((broker, vec![path.clone()])),
            }
        }

        let read = |(_, paths)| Survivor::read(paths, accepts_lost_files);
        brokers.into_iter().map(read).collect::<Result<_, _>>().map(Self)
    }

    /// Writes the survey of each broker into `folder`, and returns the files.
    ///
    /// # Errors
    /// If a file cannot be written.
    pub fn write_surveys(&self, folder: &Path) -> Result<Vec<PathBuf>, StartError> {
        identity::make_private_folder(folder)
            .map_err(|error| StartError::directory(folder, "make", error))?;

        let mut files = Vec::new();
        for Survivor { survey, .. } in &self.0 {
            // The name includes the incarnation, because a broker whose disk was replaced may appear twice among the
            // survivors.
            let name = format!("broker-{}-{:016x}.survey", survey.number, survey.incarnation.0);
            let file = folder.join(name);
            survey.write(&file)?;
            files.push(file);
        }
        Ok(files)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Survivor> {
        self.0.iter()
    }

    /// Refuses to rerun a recovery with fewer brokers than it began with, because the recovered brokers would wait
    /// forever for the missing ones.
    pub(super) fn check_none_is_left_out(&self) -> Result<(), ConfigError> {
        for Survivor { holder, inspection, .. } in &self.0 {
            let planned = inspection.metadata().brokers().count();
            if is_pending(holder) && planned > self.0.len() {
                return Err(ConfigError(format!(
                    "The recovery in {} has begun with {planned} brokers: name the same \
                     directories and --surveys again.",
                    holder.display()
                )));
            }
        }
        Ok(())
    }

    /// The survivor that this survey describes, if it is on this host.
    pub(super) fn find(&self, survey: &Survey) -> Option<&Survivor> {
        self.0.iter().find(|survivor| survivor.survey.incarnation == survey.incarnation)
    }

    /// Replaces each survivor's survey with the equivalent survey that all hosts share. This is necessary because the
    /// new cluster's id is derived from the nonces in the shared surveys.
    pub(super) fn adopt(&mut self, surveys: &[Survey]) -> Result<(), StartError> {
        for survivor in &mut self.0 {
            let own = surveys.iter().find(|survey| survey.has_same_findings(&survivor.survey));
            let Some(own) = own else {
                let sentence = format!(
                    "No survey describes {} as it is now: write its survey again, and give every \
                     host the surveys of all survivors.",
                    survivor.holder.display()
                );
                return Err(ConfigError(sentence).into());
            };
            survivor.survey = own.clone();
        }
        Ok(())
    }
}

impl Survivor {
    fn read(paths: Vec<PathBuf>, accepts_lost_files: bool) -> Result<Self, StartError> {
        let inspection = Inspection::read(&paths)?;
        check_reserved_topic(&paths)?;
        let listed = directories::read_all(&paths)?;
        let no_metadata = || {
            let named: Vec<String> = paths.iter().map(|path| path.display().to_string()).collect();
            ConfigError(format!(
                "The broker of {} has no metadata there, so topics are unknown: name all its data \
                 directories.",
                named.join(", ")
            ))
        };
        let mut identity = directories::newest(&listed).ok_or_else(no_metadata)?;

        let mut named = DirectorySet::default();
        let mut holder = None;
        for directory in &listed {
            directories::check_directory(directory, &identity, 0)?;
            let Some(Identity { directory_index, .. }) = directory.identity else { continue };
            if named.contains(directory_index) {
                let sentence = format!(
                    "{} is a second copy of a named directory: name only the newer one.",
                    directory.path.display()
                );
                return Err(ConfigError(sentence).into());
            }

            named.insert(directory_index);
            if directory_index == identity.metadata_directory.0 {
                holder = Some(directory.path.to_owned());
            }
        }
        let holder = holder.filter(|_| !inspection.metadata().lanes().is_empty());
        let holder = holder.ok_or_else(no_metadata)?;

        let is_unnamed = |disk: &u16| identity.in_use.contains(*disk) && !named.contains(*disk);
        let unnamed = (0..identity.directory_count).find(is_unnamed);
        if let Some(disk) = unnamed.filter(|_| !accepts_lost_files) {
            let broker = old_number(&identity, &inspection).0;
            return Err(StartError::DiskNotNamed { broker, disk });
        }
        identity.in_use = named;

        // An earlier run may have replaced the metadata and appended to the lanes. Reuse the survey that it stored, so
        // that the plan stays the same.
        let mut survey = survey_of(&identity, &inspection);
        let stored = holder.join(SURVEY_FILE);
        if is_pending(&holder) && stored.exists() {
            let directories = std::mem::replace(&mut survey, Survey::read(&stored)?).directories;
            if directories != survey.directories {
                let sentence = format!(
                    "The recovery in {} has begun with other directories: name the same ones again.",
                    holder.display()
                );
                return Err(ConfigError(sentence).into());
            }
        }
        Ok(Self { paths, holder, identity, survey, accepts_lost_files, inspection })
    }
}

/// The broker's number in the old cluster.
fn old_number(identity: &Identity, inspection: &Inspection) -> BrokerId {
    let mut brokers = inspection.metadata().brokers();
    match brokers.find(|broker| broker.incarnation == identity.incarnation) {
        Some(broker) => broker.id,
        None if matches!(identity.number, 0 | STANDALONE) => BrokerId(1),
        None => BrokerId(identity.number),
    }
}

fn survey_of(identity: &Identity, inspection: &Inspection) -> Survey {
    let number = old_number(identity, inspection);
    let copy_of = |lane: &LaneRecord| {
        let Some(found) = inspection.lane(lane.id) else {
            // The files of a former replica are better than none.
            return inspection.leftover(lane.id).map(|directory| LaneCopy {
                lane: lane.id,
                directory,
                position: Position::default(),
                is_complete: false,
                is_damaged: false,
            });
        };
        Some(LaneCopy {
            lane: lane.id,
            directory: found.directory,
            position: found.position,
            is_complete: lane.placement(number).is_some()
                && lane.adding_replicas().all(|new| new.broker != number),
            is_damaged: found.is_damaged,
        })
    };

    let lengths = inspection.partition_lengths().into_iter();
    let disks = (0..identity.directory_count).filter(|disk| identity.in_use.contains(*disk));
    Survey {
        nonce: ClusterId(random_u128()),
        cluster: identity.cluster,
        number,
        incarnation: identity.incarnation,
        directories: disks.map(DirectoryId).collect(),
        metadata_directory: identity.metadata_directory,
        metadata: inspection.metadata().clone(),
        partition_end: inspection.partition_end(),
        append_time: inspection.append_time,
        lanes: inspection.metadata().lanes().iter().filter_map(copy_of).collect(),
        partitions: lengths
            .map(|((lane, partition), length)| PartitionCopy { partition, lane, length })
            .collect(),
    }
}

impl fmt::Display for Survivors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Survivor { survey, inspection, .. } in &self.0 {
            let (broker, version) = (survey.number, survey.metadata.version());
            writeln!(
                f,
                "The replica on broker {broker} has version {version} of the metadata, and:\n"
            )?;
            inspection.write_topics(f)?;
            writeln!(f)?;
        }
        Ok(())
    }
}
