//! The file and bucket I/O for `corelogd restore`. The `restore` crate makes all the decisions.
//!
//! Each directory contains the file `restore.unfinished` until everything is durable. A broker rejects such a
//! directory, and a rerun of the restore empties the directory. The result is the same as for `corelogd recover`: a
//! standalone broker, with a metadata snapshot for its first startup.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use corelog_base::io::disk::DirectoryId;
use corelog_base::io::time::Wall;
use corelog_object_store::Location;
use corelog_protocol::ids::{ClusterId, Incarnation, Offset, TopicId};
use corelog_protocol::message::DISKS_MAX;
pub use corelog_remote_log::point::{ListedPoint, PointId};
use corelog_remote_log::{Bucket, point};
pub use corelog_restore::{
    DEFECTS_MAX, FoundTopic, Loss, Mended, Mode, OffsetJumps, PointChoice, Progress, Restored,
    describe_defects,
};
use corelog_restore::{Output, Request, RestoreError, RestoredFile};

use super::bucket_runner::run;
use super::directories::holds_data_lanes;
use super::identity::{self, Identity, Origin, STANDALONE};
use super::ownership;
use super::recover::{METADATA_FILE, write_durably};
use crate::access::{lock, make_directory};
use crate::{ConfigError, StartError, random_u128};

pub const UNFINISHED_FILE: &str = "restore.unfinished";
/// A report for the operator. It lists every partition's end and all losses. No broker reads this file.
pub const REPORT_FILE: &str = "restore.report";

/// The operator's options for a restore. [`Request`] explains them.
#[derive(Clone, Debug)]
pub struct Restore {
    pub url: String,
    /// The data directories to fill. The metadata is written to the first one.
    pub directories: Vec<PathBuf>,
    /// The new cluster's id. If `None`, it is chosen at random.
    pub cluster: Option<ClusterId>,
    pub point: PointChoice,
    pub topic: Option<String>,
    pub topic_id: Option<TopicId>,
    pub mode: Mode,
    pub accepts_loss: bool,
    pub reuses_offsets: bool,
}

struct Files<'a> {
    directories: &'a [PathBuf],
    on_progress: &'a mut dyn FnMut(Progress),
}

impl Restore {
    /// Fills the directories. Can be rerun after a crash or an error.
    ///
    /// # Errors
    /// If a directory is not empty or cannot be written, or if the restore is refused or fails.
    pub fn run(&self, mut on_progress: impl FnMut(Progress)) -> Result<Restored, StartError> {
        check_url(&self.url, &self.directories)?;
        if !(1..=DISKS_MAX).contains(&self.directories.len()) {
            return Err(
                ConfigError(format!("Name 1 to {DISKS_MAX} empty data directories.")).into()
            );
        }

        let directories = self.directories.iter().map(|path| make_directory(path));
        let directories = directories.collect::<Result<Vec<_>, _>>()?;
        let _locks = directories.iter().map(lock).collect::<Result<Vec<_>, _>>()?;
        begin(&directories, &self.marker())?;

        let request = Request {
            url: self.url.as_str().into(),
            point: self.point,
            topic: self.topic.clone(),
            topic_id: self.topic_id,
            mode: self.mode,
            accepts_loss: self.accepts_loss,
            reuses_offsets: self.reuses_offsets,
            cluster: self.cluster.unwrap_or_else(|| ClusterId(random_u128())),
            incarnation: Incarnation(random_u128() as u64),
            directory_count: directories.len() as u16,
            now: wall_now(),
            seed: random_u128() as u64,
        };
        let mut files = Files { directories: &directories, on_progress: &mut on_progress };
        let bucket = Bucket::new(0);
        let restored = run(&bucket, corelog_restore::restore(&bucket, &request, &mut files));
        let restored =
            restored.map_err(|error| StartError::Runtime { sentence: error.to_string() })?;

        finish(&directories, &request, &restored)?;
        directories.iter().try_for_each(|directory| ownership::chown_to_broker_user(directory))?;
        Ok(restored)
    }

    /// Lets [`Self::run`] replace the files of a stopped broker that has never been part of a cluster.
    pub fn discard_empty_broker(&self) -> Result<(), StartError> {
        let has_data =
            |directory: &&PathBuf| holds_data_lanes(directory) && !self.has_marked(directory);
        if let Some(directory) = self.directories.iter().find(has_data) {
            return Err(not_empty(directory));
        }
        self.directories.iter().try_for_each(|directory| mark_unfinished(directory, &self.marker()))
    }

    /// Whether an earlier attempt at a restore with this cluster id was interrupted.
    pub fn is_interrupted(&self) -> bool {
        self.directories.iter().any(|directory| self.has_marked(directory))
    }

    /// Removes the files of an interrupted attempt.
    pub fn abandon(&self) -> Result<(), StartError> {
        for directory in self.directories.iter().filter(|directory| self.has_marked(directory)) {
            let _lock = lock(directory)?;
            let cleared =
                clear(directory).and_then(|()| fs::remove_file(directory.join(UNFINISHED_FILE)));
            cleared.map_err(|error| StartError::directory(directory, "prepare", error))?;
        }
        Ok(())
    }

    fn has_marked(&self, directory: &Path) -> bool {
        fs::read_to_string(directory.join(UNFINISHED_FILE)).is_ok_and(|text| text == self.marker())
    }

    /// The content of [`UNFINISHED_FILE`]. It tells a restore from the settings apart from one by `corelogd restore`.
    fn marker(&self) -> String {
        self.cluster.map(|cluster| format!("{:032x}", cluster.0)).unwrap_or_default()
    }
}

/// The restore points in a bucket, oldest first.
///
/// # Errors
/// If the URL is invalid, the bucket has no restore point, or a request to the bucket fails.
pub fn list_points(url: &str) -> Result<Vec<ListedPoint>, StartError> {
    check_url(url, &[])?;
    let bucket = Bucket::new(0).at(url);

    let listed = run(&bucket, point::list(&bucket));
    let points = listed.map_err(|error| StartError::Runtime {
        sentence: format!("Cannot list the restore points: {error}."),
    })?;
    if points.is_empty() {
        return Err(StartError::Runtime { sentence: RestoreError::NoPoints.to_string() });
    }
    Ok(points)
}

pub fn wall_now() -> Wall {
    Wall(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as i64)
}

fn check_url(url: &str, directories: &[PathBuf]) -> Result<(), ConfigError> {
    let checked = Location::parse(url).and_then(|location| location.check_apart_from(directories));
    checked.map_err(|error| ConfigError(format!("Cannot use the bucket: {error}.")))
}

/// Marks the directories as unfinished, and removes the files left by an earlier attempt.
fn begin(directories: &[PathBuf], marker: &str) -> Result<(), StartError> {
    let is_marked = |directory: &Path| directory.join(UNFINISHED_FILE).exists();
    let broker_of = |directory: &Path| Some(identity::read(directory).ok()??.broker);

    // An earlier attempt may have been interrupted while removing the marker files. The first directory's marker is
    // removed last, so while it exists, an unmarked directory with the same broker id also belongs to that attempt.
    let unfinished = broker_of(&directories[0]).filter(|_| is_marked(&directories[0]));
    for directory in directories {
        let is_own =
            is_marked(directory) || unfinished.is_some() && broker_of(directory) == unfinished;
        let entries = entries_of(directory)
            .map_err(|error| StartError::directory(directory, "read", error))?;
        if !is_own && !entries.is_empty() {
            return Err(not_empty(directory));
        }
    }

    let failed = |directory: &Path, error| StartError::directory(directory, "prepare", error);
    directories.iter().try_for_each(|directory| mark_unfinished(directory, marker))?;
    directories
        .iter()
        .try_for_each(|directory| clear(directory).map_err(|error| failed(directory, error)))
}

fn not_empty(directory: &Path) -> StartError {
    let directory = directory.display();
    ConfigError(format!("{directory} is not empty: restore into new data directories.")).into()
}

fn mark_unfinished(directory: &Path, marker: &str) -> Result<(), StartError> {
    let path = directory.join(UNFINISHED_FILE);
    if fs::read_to_string(&path).is_ok_and(|text| text == marker) {
        return Ok(());
    }
    let marked = fs::create_dir_all(directory)
        .and_then(|()| fs::write(&path, marker))
        .and_then(|()| File::open(&path)?.sync_all())
        .and_then(|()| File::open(directory)?.sync_all());
    marked.map_err(|error| StartError::directory(directory, "prepare", error))
}

/// A directory's entries, excluding the one entry that a freshly created file system contains.
fn entries_of(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths =
        fs::read_dir(directory)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    paths.retain(|path| !path.ends_with("lost+found"));
    Ok(paths)
}

/// Removes only what a restore writes. The operator may have put other files there since the last attempt.
fn clear(directory: &Path) -> io::Result<()> {
    for file in [identity::FILE, METADATA_FILE, REPORT_FILE] {
        match fs::remove_file(directory.join(file)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            removed => removed?,
        }
    }
    super::directories::remove_folders(directory)
}

fn finish(
    directories: &[PathBuf],
    request: &Request,
    restored: &Restored,
) -> Result<(), StartError> {
    let holder = &directories[0];
    write_durably(&holder.join(METADATA_FILE), &restored.metadata.image())
        .map_err(|error| StartError::directory(holder, "write the metadata to", error))?;
    write_durably(&holder.join(REPORT_FILE), full_report(restored).as_bytes())
        .map_err(|error| StartError::directory(holder, "write the report to", error))?;

    let first = Identity {
        cluster: request.cluster,
        broker: random_u128(),
        incarnation: request.incarnation,
        directory_index: 0,
        directory_count: request.directory_count,
        age: 1,
        number: STANDALONE,
        // If the cluster was secured, require a key again. Otherwise the broker would serve the records without a
        // login.
        is_secured: restored.metadata.access().is_initialized(),
        files_cluster: request.cluster,
        generation: 1,
        metadata_directory: DirectoryId(0),
        in_use: (0..request.directory_count).map(|number| number as u8).collect(),
        address: 0,
        origin: Origin::Original,
    };
    for (directory_index, directory) in (0..).zip(directories) {
        identity::write(directory, None, &Identity { directory_index, ..first })?;
    }

    for directory in directories.iter().rev() {
        let removed = fs::remove_file(directory.join(UNFINISHED_FILE))
            .and_then(|()| File::open(directory)?.sync_all());
        removed.map_err(|error| StartError::directory(directory, "finish", error))?;
    }
    Ok(())
}

fn full_report(restored: &Restored) -> String {
    let mut text = String::from("TOPIC PARTITION END FIRST_NEW_OFFSET\n");
    let mut stable = String::from("\nTOPIC PARTITION STABLE_END\n");
    for topic in restored.metadata.topics().values() {
        for (index, (id, _)) in topic.partitions().enumerate() {
            let end = restored.partitions.get(&id).map_or(0, |bounds| bounds.next_offset.0);
            let first_new = restored.offset_jumps.range(topic, Offset(end)).end;
            text += &format!("{} {index} {end} {first_new}\n", topic.name);
            stable += &format!(
                "{} {index} {}\n",
                topic.name,
                restored.stable_ends.get(&id).map_or(end, |it| it.0)
            );
        }
    }
    text += &stable;

    if !restored.defects.is_empty() {
        let list = describe_defects(&restored.defects, &restored.metadata, usize::MAX);
        text += &format!("\nLOST\n{list}\n");
    }
    text
}

impl Output for Files<'_> {
    fn write(&mut self, directory: DirectoryId, file: RestoredFile) -> Result<(), String> {
        let directory = &self.directories[usize::from(directory.0)];
        let path = directory.join(&*file.path);

        let write = || {
            identity::make_private_folder(path.parent().unwrap_or(directory))?;
            let mut segment = File::options()
                .write(true)
                .create_new(true)
                .mode(identity::FILE_MODE)
                .open(&path)?;
            segment.write_all(&file.content)?;
            segment.sync_all()?;

            let mut folders =
                path.ancestors().skip(1).take_while(|folder| folder.starts_with(directory));
            folders.try_for_each(|folder| File::open(folder)?.sync_all())
        };
        write().map_err(|error: io::Error| {
            format!(
                "Cannot write {} ({error}): make room or add a directory, and run this again.",
                path.display()
            )
        })
    }

    fn on_progress(&mut self, progress: Progress) {
        (self.on_progress)(progress);
    }
}
