//! Bucket usage by topic. Each lane's leader counts the bytes of its own lane.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

use corelog::bucket::BucketState;
use corelog::{Admin, SpaceReply, TopicId};

use crate::{ErrorKind, Operation, Result, Session, input, results};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The brokers cache a count for this long.
const COUNT_TIME_MAX: Duration = Duration::from_secs(60);

input! {
    /// List the topics by their size in the bucket, largest first. The figures are up to a minute old.
    ///
    /// The sizes exclude deleted topics, and objects that are needed only by older restore points.
    pub struct ListBucketTopics {}
}

results! {
    struct BucketTopic(name: &str, bytes: u64) {
        topic: String = name.into(),
        /// The topic's size in the bucket. Includes expired and superseded records that the bucket has not dropped yet.
        bytes: u64,
    }
}

impl Operation for ListBucketTopics {
    type Output = Vec<BucketTopic>;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        if session.admin.bucket()?.state == BucketState::None {
            return Err(ErrorKind::Refused
                .error("the cluster has no bucket", "see `corelog bucket attach --help`"));
        }

        let mut bytes = BTreeMap::<TopicId, u64>::new();
        for part in count_all_lanes(session)?.into_iter().flat_map(|reply| reply.topics) {
            let sum = bytes.entry(part.topic).or_default();
            *sum = sum.saturating_add(part.live);
        }

        let mut topics = Vec::new();
        for topic in session.admin.list_topics()? {
            topics.push(BucketTopic::of(&topic.name, bytes.get(&topic.id).copied().unwrap_or(0)));
        }
        topics.sort_by_key(|topic| Reverse(topic.bytes));
        Ok(topics)
    }
}

/// Queries all brokers until their replies cover every lane.
fn count_all_lanes(session: &Session) -> Result<Vec<SpaceReply>> {
    let lane_count = session.admin.cluster()?.lanes.len();
    let deadline = Instant::now() + COUNT_TIME_MAX.min(session.time_left());
    loop {
        let replies = session.ask_each(Admin::bucket_space)?.replies;
        let counted: usize = replies.iter().map(|(_, reply)| reply.lanes_counted as usize).sum();
        if counted == lane_count {
            return Ok(replies.into_iter().map(|(_, reply)| reply).collect());
        }
        if Instant::now() >= deadline {
            return Err(ErrorKind::Unreachable.error(
                format!("only {counted} of {lane_count} lanes are counted"),
                "each lane needs a leader that can read the bucket: see `corelog cluster status`",
            ));
        }
        thread::sleep(POLL_INTERVAL);
    }
}
