//! Checks what a planned move would do to the applications that rely on partitions sharing a lane.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::resume_unwind;
use std::thread;

use corelog::moves::PartitionMove;
use corelog::{Admin, CleanupPolicy, LaneId, TopicInfo};
use corelog_protocol::command;

use crate::{ErrorKind, Result};

/// Number of topics whose queues are listed at the same time.
const LOOKUPS_AT_ONCE: usize = 32;

/// A queue that has a dead-letter topic.
struct Queue {
    topic: String,
    name: String,
    dead_letter_topic: String,
}

/// Refuses moves after which a queue's lane would have no partition of its dead-letter topic, and could not get one.
pub fn check_dead_letters(admin: &Admin, moves: &[PartitionMove]) -> Result<()> {
    let mut targets = BTreeMap::new();
    for planned in moves {
        targets.extend(
            planned.partitions.iter().map(|it| ((&*it.topic, it.number), planned.target.lane)),
        );
    }
    let moving: BTreeSet<&str> = targets.keys().map(|(topic, _)| *topic).collect();
    let lanes_after = |info: &TopicInfo| -> BTreeSet<LaneId> {
        let places = (0..).zip(&info.places);
        places
            .map(|(number, it)| *targets.get(&(&*info.name, number)).unwrap_or(&it.lane))
            .collect()
    };

    for Queue { topic, name, dead_letter_topic } in all_queues(admin)? {
        if !moving.contains(&*topic) && !moving.contains(&*dead_letter_topic) {
            continue;
        }
        let dead_letters = match admin.describe_topic(&dead_letter_topic) {
            // The brokers create the topic when it is needed.
            Err(corelog::Error::UnknownTopic(_)) => continue,
            described => described?,
        };
        let jobs = admin.describe_topic(&topic)?;
        if !takes_dead_letters(&dead_letters)
            && !lanes_after(&jobs).is_subset(&lanes_after(&dead_letters))
        {
            return Err(ErrorKind::Refused.error(
                format!(
                    "queue {name} of topic {topic} needs a partition of its dead-letter topic {dead_letter_topic} in each \
                     of its lanes, and the move would separate them"
                ),
                format!(
                    "move both topics in one command, or let the brokers add partitions with {}",
                    command!("corelog topic alter {} --config {}=true", dead_letter_topic, GROWS_CONFIG)
                ),
            ));
        }
    }
    Ok(())
}

const GROWS_CONFIG: &str = "errors.deadletterqueue.group.enable";

/// Whether a topic is declared to be a dead-letter topic, so that the brokers add partitions to it by themselves.
pub fn takes_dead_letters(topic: &TopicInfo) -> bool {
    let is_declared = topic.configs.iter().any(|it| it.name == GROWS_CONFIG && it.value == "true");
    let policy = topic.settings.cleanup.policy;
    (topic.name.ends_with(".dead") || is_declared) && !CleanupPolicy::compacts(policy)
}

/// Any topic's queue may send its dead letters to a moving topic, and only its own partitions know that.
fn all_queues(admin: &Admin) -> Result<Vec<Queue>> {
    let mut topics = admin.list_topics()?;
    topics.retain(|topic| !topic.name.starts_with("__"));
    let queues_of = |topic: &str| {
        let mut queues = Vec::new();
        for name in admin.list_queues(topic)? {
            let dead_letter_topic = admin.queue_settings(topic, &name)?.dead_letter_topic;
            if !dead_letter_topic.is_empty() {
                queues.push(Queue { topic: topic.into(), name, dead_letter_topic });
            }
        }
        Ok(queues)
    };

    let results: Vec<std::result::Result<_, corelog::Error>> = thread::scope(|scope| {
        let shares = topics.chunks(topics.len().div_ceil(LOOKUPS_AT_ONCE).max(1));
        let lookup = |share: &[corelog::TopicSummary]| {
            Vec::from_iter(share.iter().map(|it| queues_of(&it.name)))
        };
        let threads: Vec<_> = shares.map(|share| scope.spawn(move || lookup(share))).collect();
        let joined = threads.into_iter().map(|thread| thread.join());
        joined.flat_map(|results| results.unwrap_or_else(|panic| resume_unwind(panic))).collect()
    });
    let mut queues = Vec::new();
    for result in results {
        match result {
            Err(corelog::Error::UnknownTopic(_)) => {}
            Ok(found) => queues.extend(found),
            Err(error) => {
                return Err(ErrorKind::Refused.error(
                    format!("cannot check which queues send their dead letters to the moving topics: {error}"),
                    "see `corelog cluster health`, and repeat the command when all lanes have a leader",
                ));
            }
        }
    }
    Ok(queues)
}
