//! Reports: requests about this broker, to which every shard contributes a part.

use std::cmp::Reverse;

use corelog_protocol::access::Operation::{AlterConfigs, Describe};
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::{
    AdminAnswer, ClientList, ClientListReply, SLOW_REQUESTS_MAX, SlowRequests, SlowRequestsReply,
    Space, SpaceReply, Status, StatusReply,
};

use super::records::validate_partition_count;
use super::{AdminRoute, Check, Cost, Freshness, Report, Verdict};
use crate::{ChangeDescription, Reply, SpacePage};

/// Builds a [`Report::add`] from a function that merges two replies to the named request.
macro_rules! add_with {
    ($request:ident, $add:path) => {
        |sum, part| {
            if let (Reply::Admin(sum), Reply::Admin(part)) = (sum, part)
                && let (AdminAnswer::$request(sum), AdminAnswer::$request(part)) =
                    (&mut **sum, *part)
            {
                return $add(sum, part);
            }
            unreachable!("all shards answer with the same kind of reply")
        }
    };
}

declare!(Status {
    rights: |_, check| check.cluster(Describe),
    cost: |_| Cost::Request,
    validate: |_| Ok(()),
    audit: |_, _| None,
    route: AdminRoute::EveryShard(Report {
        add: add_with!(Status, add_counters),
        needs_all_shards: false
    }),
    // Counters that are requested by name are valid in any state. They help to diagnose a broker that has not caught
    // up.
    freshness: |status, _| match status.prefix.is_empty() {
        true => Freshness::CaughtUp,
        false => Freshness::Any,
    },
});

fn add_counters(sum: &mut StatusReply, part: StatusReply) {
    sum.shards.extend(part.shards);
    sum.shards.sort_by_key(|counters| counters.shard);
}

declare!(SlowRequests {
    rights: |_, check| check.all_names(),
    cost: |_| Cost::Request,
    validate: |_| Ok(()),
    audit: |_, _| None,
    route: AdminRoute::EveryShard(Report {
        add: add_with!(SlowRequests, keep_slowest),
        needs_all_shards: false
    }),
    freshness: |_, _| Freshness::Any,
});

fn keep_slowest(sum: &mut SlowRequestsReply, part: SlowRequestsReply) {
    sum.requests.extend(part.requests);
    sum.requests.sort_by_key(|request| Reverse(request.total_us));
    sum.requests.truncate(SLOW_REQUESTS_MAX);
}

declare!(ClientList {
    rights: |_, check| check.cluster(Describe),
    cost: |_| Cost::Request,
    validate: |_| Ok(()),
    audit: |_, _| None,
    route: AdminRoute::EveryShard(Report {
        add: add_with!(ClientList, ClientListReply::add),
        needs_all_shards: false
    }),
    freshness: |_, _| Freshness::Any,
});

const SPACE: Report = Report { add: add_with!(Space, add_space), needs_all_shards: true };

declare!(Space {
    rights: |space, check| check_space_rights(check, space.pause_cleaner),
    cost: |_| Cost::Request,
    validate: |_| Ok(()),
    audit: |space, _| {
        let operation = if space.pause_cleaner == Some(true) {
            "pause the cleaner"
        } else {
            "resume the cleaner"
        };
        space.pause_cleaner.map(|_| ChangeDescription::of_cluster(operation))
    },
    route: AdminRoute::EveryShard(SPACE),
    freshness: |_, _| Freshness::Any,
});

declare!(SpacePage {
    rights: |page, check| check_space_rights(check, page.pause_cleaner),
    cost: |_| Cost::Request,
    validate: |_| Ok(()),
    audit: |_, _| None,
    route: AdminRoute::EveryShard(SPACE),
    freshness: |_, _| Freshness::Any,
});

fn check_space_rights(check: &Check<'_>, pause_cleaner: Option<bool>) -> Verdict {
    if pause_cleaner.is_some() {
        check.cluster(AlterConfigs)?;
    }
    check.all_names()
}

fn add_space(sum: &mut SpaceReply, part: SpaceReply) {
    sum.is_cleaner_paused |= part.is_cleaner_paused;
    sum.lanes_counted += part.lanes_counted;
    sum.directories.iter_mut().zip(part.directories).for_each(|(sum, part)| sum.add(part));
    for new in part.topics {
        match sum.topics.binary_search_by_key(&new.topic, |known| known.topic) {
            Ok(at) => {
                sum.topics[at].live += new.live;
                sum.topics[at].dead += new.dead;
            }
            Err(at) => sum.topics.insert(at, new),
        }
    }
}

type Directories = Vec<PartitionId>;

declare!(Directories {
    rights: |partitions, check| {
        check.cluster(Describe)?;
        check.partitions_unless_deleted(Describe, partitions.iter().copied())
    },
    cost: |_| Cost::Request,
    // An empty partition list is valid, and asks for the directories alone.
    validate: |partitions| validate_partition_count(partitions.len().max(1)),
    audit: |_, _| None,
    route: AdminRoute::EveryShard(Report { add: add_directories, needs_all_shards: true }),
    freshness: |_, _| Freshness::Any,
});

fn add_directories(sum: &mut Reply, part: Reply) {
    let (Reply::Directories(sum), Reply::Directories(part)) = (sum, part) else {
        unreachable!("all shards answer with the same kind of reply")
    };
    for (sum, part) in sum.iter_mut().zip(part) {
        sum.has_failed |= part.has_failed;
        sum.replicas.extend(part.replicas);
    }
}
