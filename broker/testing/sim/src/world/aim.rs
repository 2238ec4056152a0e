//! Power cuts timed for the worst moment: right after a broker-to-broker message whose promise must survive the cut, or
//! when a forged entry would continue the log.

use corelog_base::io::disk::OpId;
use corelog_base::limits::BLOCK_BYTES;
use corelog_controller::moves::{Move, Moves};
use corelog_controller::raft::{PeerBody, PeerMessage, VoteKind};
use corelog_log::format::journal::Table;
use corelog_log::format::name;
use corelog_log::format::write_group_header::{WRITE_GROUP_HEADER_BYTES, WriteGroupHeader};
use corelog_protocol::entry::EntryHeader;
use corelog_replica::{LaneMessage, LaneReport};

use super::World;
use super::machine::DueCut;
use super::plan::{Aimed, CutStyle, FaultKind, Moment, Victim};
use crate::check::forgeries::is_forged;

/// How long (ns) a broker stays down after a power cut that was aimed at a forgery.
const FORGERY_DOWN: u64 = 50_000_000;

pub fn moment_of_report(report: &LaneReport) -> Option<Moment> {
    matches!(report, LaneReport::FenceAnswered(_)).then_some(Moment::Answered)
}

pub fn moment_of_message(message: &LaneMessage) -> Option<Moment> {
    match message {
        LaneMessage::LeaderAnnounce { .. } => Some(Moment::Led),
        LaneMessage::ReplicateFrom { .. } => Some(Moment::Followed),
        LaneMessage::Ack { .. } => Some(Moment::Acknowledged),
        _ => None,
    }
}

pub fn moment_of_records(message: &PeerMessage) -> Option<Moment> {
    match &message.body {
        PeerBody::VoteReply { ballot: VoteKind::Vote, .. } => Some(Moment::Voted),
        PeerBody::AppendReply { .. } => Some(Moment::Recorded),
        _ => None,
    }
}

/// The step between a shard's old and new view of the moves, if there is one.
pub fn moment_of_moves(before: &Moves, after: &Moves) -> Option<Moment> {
    let is_newly_sealed =
        |running: &Move| running.is_sealed() && before.get(running.id) != Some(running);
    match after.iter().any(is_newly_sealed) {
        true => Some(Moment::Sealed),
        false => (before != after).then_some(Moment::MoveStepped),
    }
}

impl World {
    /// Called when one broker sends a message to another. Triggers the power cut that is waiting for this `moment`, if
    /// any.
    pub(super) fn aim(&mut self, moment: Option<Moment>, from: usize, to: usize) {
        let Some(moment) = moment.filter(|_| !self.ending.has_begun()) else { return };
        let Some(at) = self.aimed.iter().position(|aimed| aimed.moment == moment) else { return };
        if self.aimed[at].skips > 0 {
            self.aimed[at].skips -= 1;
            return;
        }
        let Aimed { victim, style, after, down, .. } = self.aimed.remove(at);
        self.counts.one("power cuts at a moment");
        self.line(|| format!("{moment:?} was said by {from} to {to}: power fails of {victim:?}"));
        let victims = match victim {
            Victim::Sender => vec![from],
            Victim::Receiver => vec![to],
            Victim::Both => vec![from, to],
            Victim::All => (0..self.plan.brokers).collect(),
        };
        for broker in victims {
            self.plan_power_cut(broker, DueCut::once(after, style, down));
        }
    }

    /// Cuts the power if, after this fsync, the log ends just before the LSN of a forged entry in the same file. A real
    /// forger could achieve this by producing up to that LSN and waiting for a restart.
    pub(super) fn aim_at_forgery(&mut self, broker: usize, shard: u16, op: OpId) {
        let disk = &self.machines[broker].disk;
        let files = disk.files();
        let is_hit = disk.covered_by(shard, op).any(|(inode, _, write)| {
            if let Some(header) = WriteGroupHeader::decode(write) {
                return is_continued_by_forgery(&header, files.live(inode));
            }
            let rows = Table::decode_first(write).into_iter().flat_map(|table| table.rows);
            rows.zip(files.name_of(inode).into_iter().cycle()).any(|(row, journal)| {
                let segment =
                    files.lookup(&name::segment(journal.directory, row.lane, row.sequence));
                segment.is_some_and(|segment| {
                    is_continued_by_forgery(&row.header, files.live(segment))
                })
            })
        });

        // If the plan has no power cuts, its checkers may rely on there being none.
        let is_cut = |(_, fault): &(u64, FaultKind)| matches!(fault, FaultKind::PowerCut { .. });
        if is_hit && !self.ending.has_begun() && self.plan.faults.iter().any(is_cut) {
            self.counts.one("power cuts before a forged entry");
            self.plan_power_cut(broker, DueCut::once(0, CutStyle::Bare, FORGERY_DOWN));
        }
    }
}

/// Whether a later block of `file` looks like a write group that starts with the entry following this group.
fn is_continued_by_forgery(header: &WriteGroupHeader, file: &[u8]) -> bool {
    let end = (header.position as usize + header.length as usize).next_multiple_of(BLOCK_BYTES);
    let later = file.get(end..).unwrap_or_default();
    let (blocks, _) = later.as_chunks::<BLOCK_BYTES>();
    blocks
        .iter()
        .filter_map(|block| EntryHeader::decode(&block[WRITE_GROUP_HEADER_BYTES..]).ok())
        .any(|entry| is_forged(&entry) && entry.lsn == header.end_lsn())
}
