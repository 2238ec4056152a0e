//! Limits an account's share of a lane's transaction table, and reports a health problem when that share runs out.

use std::collections::BTreeMap;

use corelog_api::Refusal;
use corelog_base::account::Account;
use corelog_health::report::{CrowdingCause, Fault};
use corelog_lanes::lane::Lane;
use corelog_log::Log;
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::PartitionId;
use corelog_step::Cx;

/// Number of table items that a new transaction needs: one for the transaction itself, and one for its first partition.
pub(super) const JOIN_ITEMS: usize = 2;

const NO_ROOM: Refusal = Refusal::retry_soon(
    ErrorCode::TransactionBusy,
    "the open and aborted transactions of this account fill its share of the lane: `corelog \
     cluster status` names the topic and the cause",
);

/// Checks whether `owner` may add this many items for a write to this partition.
pub(in crate::data) fn require_room(
    cx: &Cx<'_>,
    log: &Log,
    owner: &Account,
    partition: PartitionId,
    count: usize,
) -> Result<(), Refusal> {
    let ranges = cx.view.state().topic_of(partition).into_iter().flat_map(|topic| &topic.ranges);
    let topic =
        ranges.map(|range| range.first..PartitionId(range.first.0.saturating_add(range.count)));
    if log.transactions().has_room_for(log.config(), owner, topic, count) {
        Ok(())
    } else {
        Err(NO_ROOM)
    }
}

/// Reports the account that has nearly used up its share of a lane, and names the account's largest topic.
pub(super) fn fault(cx: &Cx<'_>, lane: &Lane) -> Option<Fault> {
    let log = lane.log();
    let (owner, held) = log.transactions().crowding_owner(log.config())?;

    let mut by_topic = BTreeMap::new();
    for (partition, count) in
        log.transactions().items_of(owner, PartitionId(0)..PartitionId(u32::MAX))
    {
        if let Some(topic) = cx.view.state().topic_of(partition) {
            let (_, sum) = by_topic.entry(topic.id).or_insert((topic, 0));
            *sum += count;
        }
    }
    let topic = by_topic.into_values().max_by_key(|(_, sum)| *sum).map(|(topic, _)| topic);

    let unfinished = log.transactions().unfinished().filter(|open| open.owner == *owner);
    let open_items: usize = unfinished.map(|open| 1 + open.spans.len() + open.states.len()).sum();
    let cause = if 2 * open_items > held {
        CrowdingCause::Open
    } else if topic?.settings.cleanup.lag_ms_min > 0 {
        CrowdingCause::CompactionLag
    } else {
        CrowdingCause::Purge
    };

    Some(Fault::TransactionsCrowd {
        lane: lane.id(),
        account: owner.to_string().into(),
        topic: topic.map(|topic| topic.name.clone()).unwrap_or_default(),
        cause,
    })
}
