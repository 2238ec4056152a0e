//! Answers OffsetFetch with the log start for a partition without a commit, if all its records are newer than the group.
//!
//! Many clients commit only after they have received a record, and start at the end if there is no commit. They skip what
//! was written to a new partition before they noticed it, and to a quiet one while they restarted. If a partition has
//! nothing from before the group began, its start is right for every reset policy. Otherwise only the client knows.

use corelog_api::kafka_group::Unstarted;
use corelog_protocol::ids::Offset;
use corelog_protocol::message::{CommittedOffset, OffsetSearch};

use super::leaders::ask_bounds;
use crate::Broker;

pub(super) async fn start_offsets(
    broker: &Broker,
    Unstarted { since_ms, older, newer }: Unstarted,
) -> impl Iterator<Item = CommittedOffset> {
    let all = older.iter().chain(&newer).map(|partition| (*partition, Offset(0)));
    let bounds =
        ask_bounds(broker, all, OffsetSearch::AppendTime(since_ms)).await.unwrap_or_default();

    let of_older = older.iter().filter_map(|partition| {
        let known = bounds.get(partition).filter(|known| known.log_start < known.committed_end)?;
        (known.offset_at == Some(known.log_start)).then_some((*partition, known.log_start))
    });
    // A new partition may not have a serving leader yet.
    let view = broker.view();
    let of_newer = newer.iter().filter_map(|partition| {
        let first = view.state().topic_of(*partition)?.first_offset;
        Some((*partition, bounds.get(partition).map_or(first, |known| known.log_start)))
    });
    let starts = Vec::from_iter(of_older.chain(of_newer)).into_iter();
    starts.map(|(partition, offset)| CommittedOffset {
        partition,
        offset,
        ..CommittedOffset::default()
    })
}
