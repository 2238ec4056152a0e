//! Finds the restore point that a request means.

use corelog_base::io::bucket::{BucketError, BucketErrorKind};
use corelog_base::io::time::Wall;
use corelog_controller::State;
use corelog_controller::bucket::BucketRecord;
use corelog_history::Bucket;
use corelog_history::point::{self, ListedPoint, PointId, RestorePoint};

use crate::{Request, RestoreError};

/// The owner of a bucket counts as running while its newest point is younger than this, in ms, or than three intervals.
const SILENCE_MS_MIN: u64 = 15 * 60_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PointChoice {
    Newest,
    /// The last point whose cut began at this time or before.
    NotAfter(Wall),
    Exactly(PointId),
}

/// A point whose metadata fits it.
#[derive(Debug)]
pub struct Chosen {
    pub point: RestorePoint,
    pub metadata: State,
    pub record: BucketRecord,
    /// The newest point of the bucket, whichever was chosen.
    pub newest: ListedPoint,
}

/// An unreadable point is an error, and never passed over: the operator decides what to give up.
pub async fn choose(bucket: &Bucket, request: &Request) -> Result<Chosen, RestoreError> {
    let listed = point::list(bucket).await?;
    let newest = *listed.last().ok_or(RestoreError::NoPoints)?;
    let candidates = match request.point {
        PointChoice::Newest => &listed[..],
        PointChoice::NotAfter(time) => &listed[..count_not_after(bucket, &listed, time).await?],
        PointChoice::Exactly(id) => {
            let found = listed.iter().find(|point| point.id == id);
            found.map(std::slice::from_ref).unwrap_or_default()
        }
    };
    if candidates.is_empty() {
        return Err(RestoreError::NoSuchPoint);
    }

    for candidate in candidates.iter().rev() {
        let chosen = read(bucket, candidate.id, newest).await?;
        if request.topic.as_ref().is_none_or(|topic| chosen.metadata.topic(topic).is_some()) {
            return Ok(chosen);
        }
    }
    Err(RestoreError::NoSuchTopic(request.topic.clone().unwrap_or_default()))
}

/// Bisects by the times in the points. Those of a listing change when a bucket is copied.
async fn count_not_after(
    bucket: &Bucket,
    listed: &[ListedPoint],
    time: Wall,
) -> Result<usize, RestoreError> {
    let (mut low, mut high) = (0, listed.len());
    while low < high {
        let middle = low.midpoint(high);
        if read_point(bucket, listed[middle].id).await?.time <= time {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    Ok(low)
}

async fn read_point(bucket: &Bucket, id: PointId) -> Result<RestorePoint, RestoreError> {
    point::read(bucket, id).await.map_err(|error| match error.kind {
        BucketErrorKind::Damaged => RestoreError::UnreadablePoint(id),
        _ => error.into(),
    })
}

async fn read(bucket: &Bucket, id: PointId, newest: ListedPoint) -> Result<Chosen, RestoreError> {
    let point = read_point(bucket, id).await?;
    let metadata =
        State::from_image(&point.metadata).map_err(|_| RestoreError::UnreadablePoint(id))?;

    let lanes = || point.lanes.iter().map(|lane| lane.folder.lane);
    let has_known_lanes =
        lanes().is_sorted_by(|a, b| a < b) && lanes().all(|lane| metadata.lane(lane).is_some());
    let record = metadata
        .bucket()
        .filter(|_| has_known_lanes)
        .ok_or(RestoreError::UnreadablePoint(id))?
        .clone();
    Ok(Chosen { point, metadata, record, newest })
}

/// Refuses a bucket whose owner seems to run.
pub async fn check_owner_is_gone(
    bucket: &Bucket,
    chosen: &Chosen,
    now: Wall,
) -> Result<(), RestoreError> {
    // The owner may have changed its interval since the chosen point.
    let interval_ms = match read(bucket, chosen.newest.id, chosen.newest).await {
        Ok(newest) => newest.record.settings.point_interval_ms,
        Err(RestoreError::Bucket(
            error @ BucketError { kind: BucketErrorKind::Unavailable, .. },
        )) => {
            return Err(error.into());
        }
        Err(_) => chosen.record.settings.point_interval_ms,
    };

    let age_ms = u64::try_from(now.0.saturating_sub(chosen.newest.written_at.0)).unwrap_or(0);
    if age_ms < SILENCE_MS_MIN.max(3 * interval_ms) {
        return Err(RestoreError::OwnerSeemsAlive { age_seconds: age_ms / 1_000 });
    }
    Ok(())
}
