//! Finds the topic and the restore point that an operator means by a topic name.
//!
//! The operator wants back what was lost, which is either a deleted topic of that name, or records that a trim or a
//! shorter retention has removed from the live one. If there is more than one such loss, the search refuses to guess.
//!
//! A week has 2,000 restore points, so both searches bisect, and skip the intervals in which nothing has happened.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::rc::Rc;

use corelog_base::io::bucket::{BucketError, BucketErrorKind};
use corelog_controller::State;
use corelog_log::{RecordCounts, load_record_counts};
use corelog_protocol::ids::{PartitionId, TopicId};
use corelog_remote_log::point::{self, ListedPoint, PointId, RestorePoint};
use corelog_remote_log::{Bucket, try_join_all};

use crate::RestoreError;

/// A topic, and the restore point that has the most of what it has lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FoundTopic {
    pub id: TopicId,
    pub point: PointId,
    pub loss: Loss,
    /// How many of the topic's records that restore point has, counting those that compaction has removed.
    pub records: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Loss {
    /// The topic has lost nothing unusual, so the newest restore point is as good as any.
    None,
    Deleted,
    /// Around this restore point, `records` were removed at once. `later_records` were written after the restore point
    /// and have been removed too, so only the following restore points have them.
    Trimmed {
        records: u64,
        later_records: u64,
    },
}

/// A readable restore point. `at` is its index in the listing.
struct Sample {
    at: usize,
    point: RestorePoint,
    metadata: State,
}

/// The indexes of the sampled restore points in which a topic is live under the name, and in which it is deleted.
#[derive(Default)]
struct Sightings {
    live: BTreeSet<usize>,
    deleted: BTreeSet<usize>,
}

/// A topic's record counts in one restore point.
struct Counts {
    at: usize,
    partitions: BTreeMap<PartitionId, RecordCounts>,
}

struct Search<'a> {
    bucket: &'a Bucket,
    listed: &'a [ListedPoint],
    name: &'a str,
}

/// Searches all restore points for the topic with this name, and with this id if one is given.
pub async fn find_topic(
    bucket: &Bucket,
    listed: &[ListedPoint],
    name: &str,
    id: Option<TopicId>,
) -> Result<FoundTopic, RestoreError> {
    let search = Search { bucket, listed, name };
    let no_such_topic = || RestoreError::NoSuchTopic(name.into());
    let oldest = search.first_readable(0..listed.len()).await?.ok_or_else(no_such_topic)?;
    let newest = search.first_readable((0..listed.len()).rev()).await?.ok_or_else(no_such_topic)?;

    let mut topics = search.sightings(oldest, Rc::clone(&newest)).await?;
    topics.retain(|found, _| id.is_none_or(|id| id == *found));
    let mut found = Vec::new();
    for (id, sightings) in topics {
        found.extend(search.largest_loss(id, &sightings, &newest).await?);
    }

    // A topic that has merely been renamed matters only if no other has the name.
    found.sort_by_key(|topic| newest.metadata.topic(name).is_some_and(|live| live.id == topic.id));
    let has_lost = |topic: &FoundTopic| topic.loss != Loss::None && topic.records > 0;
    let losses: Vec<_> = found.iter().copied().filter(has_lost).collect();
    match losses[..] {
        [] => match found.pop().ok_or_else(no_such_topic)? {
            FoundTopic { records: 0, .. } => Err(RestoreError::NoRecords(name.into())),
            unchanged => Ok(unchanged),
        },
        [only] => Ok(only),
        _ => {
            let lines: Vec<_> = losses.iter().map(|topic| format!("  {topic}")).collect();
            Err(RestoreError::SeveralTopics { name: name.into(), list: lines.join("\n") })
        }
    }
}

impl fmt::Display for FoundTopic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { id, point, loss, records } = self;
        write!(f, "id {id}, which ")?;
        match loss {
            Loss::None => write!(f, "is live, and has lost nothing that a restore point has")?,
            Loss::Deleted => write!(f, "was deleted")?,
            Loss::Trimmed { records, .. } => write!(f, "has lost {records} records at once")?,
        }
        write!(f, "; restore point {point} has {records} of its records")
    }
}

impl Search<'_> {
    async fn first_readable(
        &self,
        indexes: impl Iterator<Item = usize>,
    ) -> Result<Option<Rc<Sample>>, BucketError> {
        for at in indexes {
            if let Some(point) = point::find(self.bucket, self.listed[at].id).await?
                && let Ok(metadata) = State::from_image(&point.metadata)
            {
                return Ok(Some(Rc::new(Sample { at, point, metadata })));
            }
        }
        Ok(None)
    }

    /// Finds every topic that has had the name, and the restore points between which that has changed.
    async fn sightings(
        &self,
        oldest: Rc<Sample>,
        newest: Rc<Sample>,
    ) -> Result<BTreeMap<TopicId, Sightings>, BucketError> {
        let mut topics = BTreeMap::<TopicId, Sightings>::new();
        let mut intervals = vec![(oldest, newest)];
        while let Some((first, last)) = intervals.pop() {
            for Sample { at, metadata, .. } in [&*first, &*last] {
                if let Some(topic) = metadata.topic(self.name) {
                    topics.entry(topic.id).or_default().live.insert(*at);
                }
                let deleted = metadata.deleted_topics().iter().map(|deleted| &deleted.topic);
                for topic in deleted.filter(|topic| *topic.name == *self.name) {
                    topics.entry(topic.id).or_default().deleted.insert(*at);
                }
            }

            let holder = |sample: &Sample| sample.metadata.topic(self.name).map(|it| it.generation);
            let has_deletions = first.metadata.deletion_count() != last.metadata.deletion_count();
            let may_have_changed =
                holder(&first) != holder(&last) || holder(&first).is_none() && has_deletions;
            if may_have_changed
                && let Some(middle) = self.first_readable(from_middle(first.at, last.at)).await?
            {
                intervals.extend([(first, Rc::clone(&middle)), (middle, last)]);
            }
        }
        Ok(topics)
    }

    /// Chooses between a topic's deletion and its largest trim. Returns `None` if none of its counts are readable.
    async fn largest_loss(
        &self,
        id: TopicId,
        Sightings { live, deleted }: &Sightings,
        newest: &Sample,
    ) -> Result<Option<FoundTopic>, BucketError> {
        let is_live = newest.metadata.topic_with_id(id).is_some();
        // Retention keeps running in a deleted topic, so the first restore point after the deletion has the most.
        let after_deletion = deleted.range(live.last().copied().unwrap_or(0)..).next();
        let last = if is_live { Some(&newest.at) } else { after_deletion.or(live.last()) };
        let Some(&last) = last else { return Ok(None) };

        // The topic may have had another name in the earlier restore points.
        let indexes = self.first_with(id, last).await?..last + 1;
        let oldest = self.first_counts(id, indexes.clone()).await?;
        let latest = self.first_counts(id, indexes.rev()).await?;
        let Some((oldest, latest)) = oldest.zip(latest) else { return Ok(None) };

        let found = |counts: &Counts, loss| {
            Some(FoundTopic { id, point: self.listed[counts.at].id, loss, records: counts.kept() })
        };
        Ok(match self.largest_trim(id, oldest, Rc::clone(&latest)).await? {
            Some((records, at_trim)) if is_live || at_trim.kept() > latest.kept() => {
                let later_records = latest.lost_after(&at_trim, is_live);
                found(&at_trim, Loss::Trimmed { records, later_records })
            }
            _ => found(&latest, if is_live { Loss::None } else { Loss::Deleted }),
        })
    }

    /// Bisects for the first restore point that has this topic, which the one at `last` has.
    async fn first_with(&self, id: TopicId, last: usize) -> Result<usize, BucketError> {
        let mut candidates = 0..last;
        while !candidates.is_empty() {
            let middle = candidates.start.midpoint(candidates.end);
            match self.first_readable(middle..candidates.end).await? {
                Some(sample) if sample.metadata.stored_topic(id).is_none() => {
                    candidates.start = sample.at + 1;
                }
                _ => candidates.end = middle,
            }
        }
        Ok(candidates.start)
    }

    /// Finds the two consecutive restore points between which the topic's log start offsets have advanced the most.
    /// Returns that number of records and the restore point that has them, unless the number is ordinary.
    async fn largest_trim(
        &self,
        id: TopicId,
        oldest: Rc<Counts>,
        newest: Rc<Counts>,
    ) -> Result<Option<(u64, Rc<Counts>)>, BucketError> {
        // Always split the interval with the most removed records. No step in the others can then be larger.
        let mut intervals = BTreeMap::new();
        let key = |first: &Counts, last: &Counts| (last.removed_since(first), Reverse(first.at));
        intervals.insert(key(&oldest, &newest), (Rc::clone(&oldest), Rc::clone(&newest)));
        let mut largest = (oldest.removed().saturating_sub(oldest.dropped()), Rc::clone(&oldest));
        let total = largest.0 + newest.removed_since(&oldest);

        while let Some(((records, _), (first, last))) = intervals.pop_last()
            && records > largest.0
        {
            if let Some(middle) = self.first_counts(id, from_middle(first.at, last.at)).await? {
                intervals.insert(key(&first, &middle), (first, Rc::clone(&middle)));
                intervals.insert(key(&middle, &last), (middle, last));
            } else {
                // The later restore point normally has the removed records, unless they had to be freed early.
                let has_all = last.dropped() <= first.removed();
                largest = (records, if has_all { last } else { first });
            }
        }

        // Ordinary retention removes about as many records before each restore point.
        let point_count = newest.at.saturating_sub(oldest.at).max(1) as u64;
        let usual = total.saturating_sub(largest.0) / point_count;
        Ok((largest.0 > 2 * usual).then_some(largest))
    }

    /// Reads the topic's record counts from the first of these restore points in which they are readable.
    async fn first_counts(
        &self,
        id: TopicId,
        mut indexes: impl Iterator<Item = usize>,
    ) -> Result<Option<Rc<Counts>>, BucketError> {
        while let Some(sample) = self.first_readable(&mut indexes).await? {
            let Some(topic) = sample.metadata.stored_topic(id) else { continue };
            let lanes: BTreeSet<_> = topic.assignments.iter().map(|place| place.lane).collect();
            let own = sample.point.lanes.iter().filter(|lane| lanes.contains(&lane.folder.lane));

            match try_join_all(
                own.map(|lane| load_record_counts(self.bucket, lane, topic.first_offset)),
            )
            .await
            {
                Ok(lanes) => {
                    let all = lanes.into_iter().flatten();
                    let partitions =
                        all.filter(|(id, _)| topic.assignment(*id).is_some()).collect();
                    return Ok(Some(Rc::new(Counts { at: sample.at, partitions })));
                }
                Err(error) if error.kind == BucketErrorKind::Unavailable => return Err(error),
                Err(_) => {}
            }
        }
        Ok(None)
    }
}

impl Counts {
    fn sum(&self, count_of: impl Fn(&RecordCounts) -> u64) -> u64 {
        self.partitions.values().map(count_of).fold(0, u64::saturating_add)
    }

    fn removed(&self) -> u64 {
        self.sum(|counts| counts.removed)
    }

    fn dropped(&self) -> u64 {
        self.sum(|counts| counts.dropped)
    }

    fn removed_since(&self, earlier: &Self) -> u64 {
        self.removed().saturating_sub(earlier.removed())
    }

    /// The records that a restore of this point brings back.
    fn kept(&self) -> u64 {
        self.sum(|counts| counts.written.saturating_sub(counts.dropped))
    }

    /// Counts the records that were written after an earlier restore point, and are no longer readable.
    fn lost_after(&self, earlier: &Self, is_live: bool) -> u64 {
        let lost_in = |(id, own): (&PartitionId, &RecordCounts)| {
            let lost_end = if is_live { own.removed } else { own.written };
            lost_end.saturating_sub(earlier.partitions.get(id).map_or(0, |counts| counts.written))
        };
        self.partitions.iter().map(lost_in).fold(0, u64::saturating_add)
    }
}

/// The indexes strictly between two others, starting in the middle.
fn from_middle(first: usize, last: usize) -> impl Iterator<Item = usize> {
    let middle = first.midpoint(last).max(first + 1);
    (middle..last).chain((first + 1..middle).rev())
}
