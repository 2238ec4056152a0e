//! Keeps brokers that have lost all their disks from forming an empty cluster beside their backup.
//!
//! If `bucket.url` is set, a new cluster is formed only once the bucket is known to have no restore points. If it has
//! some, the brokers wait, unless `bucket.restore` tells broker 1 to restore the newest one.
//!
//! A restore takes the bucket from its owner, so it must never run beside a live cluster. It runs only if all brokers
//! are empty, nobody has written a restore point lately, and this cluster id has never owned the bucket. So a setting
//! that is left in place does not restore a second time.

use std::path::PathBuf;
use std::time::Duration;

use corelog_base::io::bucket::BucketError;
use corelog_base::io::time::Wall;
use corelog_controller::State;
use corelog_data_directory::restore::{self, Restore};
use corelog_data_directory::{StartError, bucket_runner, identity};
use corelog_object_store::Location;
use corelog_protocol::ids::ClusterId;
use corelog_remote_log::{Bucket, claim, point};
use corelog_restore::{Mode, PointChoice, Progress};

use super::start::check_mounted;
use crate::Driver;
use crate::config::{Config, ConfigError};

/// How often a waiting broker checks whether all brokers are empty, and how often it checks the bucket.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A bucket's owner counts as stopped once it has missed this many restore points.
const MISSED_POINTS_MIN: u64 = 2;

/// What an empty broker does at startup.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EmptyStart {
    /// The broker has data, has joined a cluster, or may form a new one.
    Proceed,
    /// Stop the broker, and call [`restore_from_settings`].
    Restore,
}

/// Why empty brokers neither form a cluster nor restore one.
#[derive(PartialEq, Eq, Debug, thiserror::Error)]
enum Obstacle {
    #[error(
        "This broker has no data, and cannot tell whether the bucket {url} has a backup ({error}): check the bucket's \
         URL, credentials and mount."
    )]
    Unreadable { url: String, error: BucketError },
    #[error(
        "No broker has data, but the bucket {url} has restore points: to restore the newest one, set `bucket.restore = \
         true` and a new `cluster.id` on all brokers, or run `corelogd restore`. To start empty, set `bucket.url` to an empty bucket."
    )]
    HasPoints { url: String },
    #[error(
        "This broker has no data, and the bucket's directory {} is missing: mount it, or create it for a new cluster.",
        path.display()
    )]
    NoDirectory { path: PathBuf },
    #[error(
        "No broker has data, but `bucket.restore` restores only once for each `cluster.id`, and this id has already \
         used the bucket {url}: set a new one on all brokers."
    )]
    UsedId { url: String },
    #[error(
        "A cluster has written a restore point to {url} less than {quiet_seconds} s ago, and may still be running. The \
         restore begins once no restore point has been written for that long. If you know that this cluster is gone, \
         `corelogd restore --take-over` does not wait."
    )]
    OwnerMayRun { url: String, quiet_seconds: u64 },
    #[error("No broker has data: waiting for broker 1 to restore the cluster from {url}.")]
    AwaitsFirstBroker { url: String },
}

/// Called before the data directories are opened. Decides for a standalone broker, and resumes an interrupted restore.
///
/// # Errors
/// If a standalone broker has no data, and its bucket has restore points that it may not restore.
pub fn before_start(config: &Config) -> Result<EmptyStart, StartError> {
    let has_file = |name| config.data.iter().any(|directory| directory.join(name).exists());
    let restore = configured_restore(config)?;
    if config.bucket.restore && restore.is_interrupted() {
        // Without the newest claim, the restore must pass all checks again, because another cluster may be running now.
        if has_newest_claim(&restore)? {
            return Ok(EmptyStart::Restore);
        }
        restore.abandon()?;
    }
    if config.bucket.url.is_empty()
        || !config.cluster.brokers.is_empty()
        || has_file(identity::FILE)
        || has_file(restore::UNFINISHED_FILE)
    {
        return Ok(EmptyStart::Proceed);
    }

    let mut watch = BucketWatch::default();
    loop {
        match check_bucket(config)? {
            Ok(start) => return Ok(start),
            Err(obstacle @ (Obstacle::HasPoints { .. } | Obstacle::UsedId { .. })) => {
                return Err(ConfigError(obstacle.to_string()).into());
            }
            Err(obstacle) => watch.wait(obstacle),
        }
    }
}

/// Called when a cluster member runs. Returns once it has metadata, may form a new cluster, or must restore one.
///
/// # Errors
/// If `cluster.id` is invalid.
pub fn after_start(config: &Config, driver: &Driver) -> Result<EmptyStart, StartError> {
    if !config.checks_bucket_before_founding() {
        return Ok(EmptyStart::Proceed);
    }

    let mut watch = BucketWatch::default();
    loop {
        let first_start = driver.first_start();
        if !first_start.is_empty {
            return Ok(EmptyStart::Proceed);
        }
        if !first_start.are_all_empty {
            std::thread::sleep(POLL_INTERVAL);
            continue;
        }

        match check_bucket(config)? {
            Ok(EmptyStart::Proceed) => {
                driver.permit_founding();
                return Ok(EmptyStart::Proceed);
            }
            // The bucket may have taken long to respond, and a broker with data may have appeared meanwhile.
            Ok(EmptyStart::Restore) if driver.first_start().are_all_empty => {
                return Ok(EmptyStart::Restore);
            }
            Ok(EmptyStart::Restore) => {}
            Err(obstacle) => watch.wait(obstacle),
        }
    }
}

/// Replaces the broker's empty data directories with the newest restore point. The broker must not be running.
///
/// # Errors
/// If the restore fails. The next startup then tries again.
pub fn restore_from_settings(config: &Config) -> Result<(), StartError> {
    let restore = configured_restore(config)?;
    tracing::warn!(url = restore.url, "no broker has data: restoring the newest restore point");

    restore.discard_empty_broker()?;
    let restored = restore.run(|progress| {
        if let Progress::Copied { lanes, lane_count, bytes, bytes_max } = progress {
            tracing::info!(lanes, lane_count, bytes, bytes_max, "restoring");
        }
    })?;
    tracing::warn!(
        point = %restored.point,
        "restored the cluster: restart all clients, review the users and ACL rules, and run `corelog cluster replicas 3` \
         once the other brokers have joined"
    );
    Ok(())
}

fn configured_restore(config: &Config) -> Result<Restore, ConfigError> {
    Ok(Restore {
        url: config.bucket.url.clone(),
        directories: config.data.clone(),
        cluster: config.cluster.cluster_id()?.map(ClusterId),
        point: PointChoice::Newest,
        topic: None,
        topic_id: None,
        mode: Mode::TakeOver,
        accepts_loss: false,
        reuses_offsets: false,
    })
}

fn has_newest_claim(restore: &Restore) -> Result<bool, StartError> {
    let bucket = Bucket::new(0).at(&restore.url);
    let newest = async { claim::find(&bucket, claim::newest_generation(&bucket).await?).await };
    let newest = bucket_runner::run(&bucket, newest).map_err(|error| StartError::Runtime {
        sentence: format!("Cannot resume the restore from {}: {error}.", restore.url),
    })?;
    Ok(newest.is_some_and(|claim| Some(claim.owner) == restore.cluster))
}

fn check_bucket(config: &Config) -> Result<Result<EmptyStart, Obstacle>, ConfigError> {
    // A directory that is not mounted would look like an empty bucket.
    let location = Location::parse(&config.bucket.url).ok();
    if let Some(path) = location.as_ref().and_then(Location::directory)
        && (!path.is_dir() || check_mounted(path).is_err())
    {
        return Ok(Err(Obstacle::NoDirectory { path: path.into() }));
    }

    let cluster = config.cluster.cluster_id()?.map(ClusterId);
    let bucket = Bucket::new(0).at(&config.bucket.url);
    let checked =
        bucket_runner::run(&bucket, examine(&bucket, config, cluster, restore::wall_now()));
    let url = config.bucket.url.clone();
    Ok(checked.unwrap_or_else(|error| Err(Obstacle::Unreadable { url, error })))
}

/// Pauses between two checks of the bucket, and logs each obstacle once.
#[derive(Default)]
struct BucketWatch {
    logged: Option<Obstacle>,
}

impl BucketWatch {
    fn wait(&mut self, obstacle: Obstacle) {
        if self.logged.as_ref() != Some(&obstacle) {
            tracing::error!("{obstacle}");
            self.logged = Some(obstacle);
        }
        std::thread::sleep(CHECK_INTERVAL);
    }
}

async fn examine(
    bucket: &Bucket,
    config: &Config,
    cluster: Option<ClusterId>,
    now: Wall,
) -> Result<Result<EmptyStart, Obstacle>, BucketError> {
    let url = config.bucket.url.clone();
    let Some(newest) = point::list(bucket).await?.pop() else { return Ok(Ok(EmptyStart::Proceed)) };
    if !config.bucket.restore {
        return Ok(Err(Obstacle::HasPoints { url }));
    }
    // The restored directories always belong to broker 1.
    if config.cluster.broker > 1 {
        return Ok(Err(Obstacle::AwaitsFirstBroker { url }));
    }

    for generation in 1..=claim::newest_generation(bucket).await? {
        if claim::find(bucket, generation).await?.is_some_and(|claim| Some(claim.owner) == cluster)
        {
            return Ok(Err(Obstacle::UsedId { url }));
        }
    }

    // If the restore point is unreadable, the restore fails with the reason.
    let point = point::find(bucket, newest.id).await?;
    let metadata = point.and_then(|point| State::from_image(&point.metadata).ok());
    let settings = metadata.and_then(|metadata| Some(metadata.bucket()?.settings));
    let quiet_ms = MISSED_POINTS_MIN * settings.unwrap_or_default().point_interval_ms;
    if now.0 < newest.written_at.0.saturating_add_unsigned(quiet_ms) {
        return Ok(Err(Obstacle::OwnerMayRun { url, quiet_seconds: quiet_ms / 1_000 }));
    }
    Ok(Ok(EmptyStart::Restore))
}
