//! Previews of the changes that remove replicas or data. These changes can take hours, so only the command line runs
//! them.

use corelog::cluster::ClusterStatusReply;
use corelog::{BrokerId, LaneId};

use crate::Preview;
use crate::units::{bytes, counted};

/// Previews setting the replication factor of every lane to `count`.
pub fn replicas(status: &ClusterStatusReply, count: u8) -> Preview {
    let mut copies = 0;
    let mut dropped = 0;
    let mut dropped_bytes = 0;
    for lane in &status.lanes {
        let surplus = lane.replicas.len().saturating_sub(count.into()) as u64;
        copies += lane.replicas.len();
        dropped += surplus;
        dropped_bytes += surplus * lane.bytes().unwrap_or(0);
    }
    if dropped == 0 {
        return Preview::default();
    }

    let text = format!(
        "Deletes {dropped} of the {copies} replicas of all lanes, with {}.",
        bytes(dropped_bytes)
    );
    let preview = Preview::default().loss(dropped, "copies", text);
    match count {
        1 => preview.note("With one replica, the loss of a disk loses its records."),
        _ => preview,
    }
}

/// Previews reducing a lane to a single replica, on any broker.
pub fn only_copy(status: &ClusterStatusReply, lane: LaneId) -> Preview {
    let copies = status.lane(lane).map_or(0, |lane| lane.replicas.len() as u64);
    if copies <= 1 {
        return Preview::default();
    }
    Preview::default().loss(
        copies - 1,
        "copies",
        format!("Leaves lane {lane} with 1 replica instead of {copies}."),
    )
}

/// Previews removing a broker from the cluster.
pub fn removal(status: &ClusterStatusReply, broker: BrokerId) -> Preview {
    let count = status.lanes.iter().filter_map(|lane| lane.replica(broker)).count() as u64;
    let text = format!(
        "Removes broker {broker} permanently, with its replicas of {}.",
        counted(count, "lane")
    );
    Preview::default().loss(count, "copies", text).note("Other brokers get new replicas first.")
}

/// Extends a preview with the erasure of deleted topics from these lanes. If no lane is given, the erasure covers all
/// lanes.
pub fn erasure(mut preview: Preview, status: &ClusterStatusReply, lanes: &[LaneId]) -> Preview {
    let chosen = status.lanes.iter().filter(|lane| lanes.is_empty() || lanes.contains(&lane.lane));
    let size = chosen.clone().filter_map(|lane| lane.bytes()).sum();
    let text = format!(
        "Erases the bytes of deleted topics, which rewrites up to {} in {} on each replica.",
        bytes(size),
        counted(chosen.count() as u64, "lane"),
    );
    preview.rewritten_bytes = size;
    preview.loss(size, "bytes", text)
}
