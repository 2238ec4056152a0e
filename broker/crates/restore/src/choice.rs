//! Finds the restore point that a request refers to.

use corelog_base::io::bucket::{BucketError, BucketErrorKind};
use corelog_base::io::random::Random;
use corelog_base::io::time::Wall;
use corelog_controller::State;
use corelog_controller::bucket::BucketRecord;
use corelog_log::{LaneRestore, RestoreTarget};
use corelog_protocol::ids::TopicId;
use corelog_remote_log::Bucket;
use corelog_remote_log::point::{self, ListedPoint, PointId, RestorePoint};

use crate::topic_search::{FoundTopic, find_topic};
use crate::{Request, RestoreError};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PointChoice {
    Newest,
    /// The last restore point whose cut began at or before this time.
    NotAfter(Wall),
    Exactly(PointId),
}

/// A usable restore point: its metadata is consistent with the rest of its contents, and its lanes can be restored.
#[derive(Debug)]
pub struct Chosen {
    pub point: RestorePoint,
    pub metadata: State,
    pub record: BucketRecord,
    pub lanes: Vec<LaneRestore>,
    /// The newest restore point in the bucket, regardless of which one was chosen.
    pub newest: PointId,
    /// The later restore points that match the request but are unusable, newest first.
    pub passed_over: Vec<(PointId, BucketError)>,
    /// The result of the search for the request's topic, if the request has left the choice of the restore point to it.
    pub found: Option<FoundTopic>,
}

/// Chooses the restore point for a request. An unusable restore point is skipped only if the request accepts data loss.
pub async fn choose(bucket: &Bucket, request: &Request) -> Result<Chosen, RestoreError> {
    let listed = point::list(bucket).await?;
    let newest = listed.last().ok_or(RestoreError::NoPoints)?.id;
    let mut found = None;
    if let (PointChoice::Newest, Some(name)) = (request.point, &request.topic) {
        found = Some(find_topic(bucket, &listed, name, request.topic_id).await?);
    }
    let topic_id = found.map(|found| found.id).or(request.topic_id);

    let candidates = match request.point {
        PointChoice::Newest => {
            let last = found.map_or(newest, |found| found.point);
            &listed[..listed.partition_point(|point| point.id <= last)]
        }
        PointChoice::NotAfter(time) => &listed[..count_not_after(bucket, &listed, time).await?],
        PointChoice::Exactly(id) => {
            let found = listed.iter().find(|point| point.id == id);
            found.map(std::slice::from_ref).unwrap_or_default()
        }
    };
    if candidates.is_empty() {
        return Err(RestoreError::NoSuchPoint);
    }

    let mut passed_over = Vec::new();
    for &ListedPoint { id, .. } in candidates.iter().rev() {
        match read(bucket, request, id, topic_id).await {
            Ok(Some(chosen)) => return Ok(Chosen { newest, passed_over, found, ..chosen }),
            Ok(None) => {}
            Err(error) if error.kind == BucketErrorKind::Unavailable => return Err(error.into()),
            Err(cause) if request.accepts_loss => passed_over.push((id, cause)),
            Err(cause) => return Err(RestoreError::UnusablePoint { point: id, cause }),
        }
    }
    Err(match passed_over.into_iter().next() {
        Some((point, cause)) => RestoreError::NoUsablePoint { point, cause },
        None => RestoreError::NoSuchTopic(request.topic.clone().unwrap_or_default()),
    })
}

/// Bisects on the times stored in the restore points, because the times in a listing change when a bucket is copied.
async fn count_not_after(
    bucket: &Bucket,
    listed: &[ListedPoint],
    time: Wall,
) -> Result<usize, BucketError> {
    let (mut low, mut high) = (0, listed.len());
    while low < high {
        let middle = low.midpoint(high);
        if last_time(bucket, &listed[low..=middle]).await? <= Some(time) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    Ok(low)
}

/// The time of the last readable restore point.
async fn last_time(bucket: &Bucket, listed: &[ListedPoint]) -> Result<Option<Wall>, BucketError> {
    for candidate in listed.iter().rev() {
        match point::read(bucket, candidate.id).await {
            Ok(point) => return Ok(Some(point.time)),
            Err(error) if error.kind == BucketErrorKind::Unavailable => return Err(error),
            Err(_) => {}
        }
    }
    Ok(None)
}

/// Reads a restore point, and brings back what the request's topic has lost. Returns `None` if the restore point lacks
/// that topic.
async fn read(
    bucket: &Bucket,
    request: &Request,
    id: PointId,
    topic_id: Option<TopicId>,
) -> Result<Option<Chosen>, BucketError> {
    let damaged = || BucketError::damaged(&id.name());
    let point = point::read(bucket, id).await?;
    let mut metadata = State::from_image(&point.metadata).map_err(|_| damaged())?;
    if request.topic.as_ref().is_some_and(|name| !metadata.make_live(name, topic_id)) {
        return Ok(None);
    }

    let ids = || point.lanes.iter().map(|lane| lane.folder.lane);
    let has_known_lanes =
        ids().is_sorted_by(|a, b| a < b) && ids().all(|lane| metadata.lane(lane).is_some());
    let record = metadata.bucket().filter(|_| has_known_lanes).ok_or_else(damaged)?.clone();

    let target = RestoreTarget {
        cluster: request.cluster,
        incarnation: request.incarnation,
        time: point.time,
        now: request.now,
    };
    let mut random = Random::new(request.seed);
    let mut lanes = Vec::new();
    for lane in &point.lanes {
        lanes.push(LaneRestore::load(bucket, lane, target, Random::new(random.next_u64())).await?);
    }

    if let Some(topic) = request.topic.as_ref().and_then(|name| metadata.topic(name)) {
        for lane in &mut lanes {
            topic.partitions().for_each(|(partition, _)| lane.undo_trim(partition));
        }
    }
    Ok(Some(Chosen {
        point,
        metadata,
        record,
        lanes,
        newest: id,
        passed_over: Vec::new(),
        found: None,
    }))
}
