//! The invariants, with one checker per file. The checkers observe the connections and the disks, and do not trust any
//! broker.
//!
//! [`disks`] tracks each disk's durable entry at each LSN, [`commits`] the committed entries, [`epochs`] the leaders
//! and follower acknowledgments, [`readers`] which followers may serve consumers, [`metadata`] the Raft group,
//! [`corrupt`] the corrupted entries, [`expired`] the entries that retention may have removed, and [`medium`] the
//! entries that a damaged disk still guarantees. [`history`], [`order`] and [`answers`] compare the responses to
//! clients with the records that consumers read. [`access`] compares the responses to the intruder with the [`rules`]
//! that its broker has applied. Each checker counts its work, because a run in which a checker saw nothing proves
//! nothing about its invariant.

pub mod access;
pub mod answers;
pub mod attempts;
pub mod bucket;
pub mod commits;
pub mod corrupt;
pub mod deadlines;
pub mod deliveries;
pub mod disks;
pub mod entries;
pub mod epochs;
pub mod expired;
pub mod forgeries;
pub mod groups;
pub mod healing;
pub mod history;
pub mod journal;
pub mod kafka_groups;
pub mod logs;
pub mod medium;
pub mod memory;
pub mod metadata;
pub mod moves;
pub mod neighbours;
pub mod order;
pub mod outcomes;
pub mod placement;
pub mod pools;
pub mod queues;
pub mod readers;
pub mod record;
pub mod reserve;
pub mod rules;
pub mod share_groups;
pub mod transactions;
pub mod work;

use std::collections::{BTreeMap, BTreeSet};

use answers::{AnswerCheck, Request};
use commits::Commits;
use corelog_log::format::write_group_header::WRITE_GROUP_HEADER_BYTES;
use corelog_protocol::Durability;
use corelog_protocol::entry::{EntryHeader, EntryKind};
use corelog_protocol::ids::{Epoch, LaneId, Offset, PartitionId, ProducerId};
use corelog_protocol::produce::ProduceAck;
use corelog_replica::{Append, LaneMessage};
use corrupt::CorruptEntries;
use disks::Disks;
use entries::{Placed, entries};
use epochs::EpochCheck;
use history::History;
use memory::MemoryCheck;
use metadata::MetadataCheck;
use order::OrderCheck;
use readers::ReaderCheck;
use record::RecordId;
use work::WorkCheck;

use crate::counts::Counts;
use crate::kafka::FetchedBatch;
use crate::trace::{Checked, Violation};

#[derive(Debug)]
pub struct Checks {
    pub history: History,
    pub deadlines: deadlines::DeadlineCheck,
    pub outcomes: outcomes::OutcomeCheck,
    pub deliveries: deliveries::DeliveryCheck,
    pub order: OrderCheck,
    pub answers: AnswerCheck,
    pub memory: MemoryCheck,
    pub neighbours: neighbours::NeighbourCheck,
    pub work: WorkCheck,
    pub disks: Disks,
    pub commits: Commits,
    pub epochs: EpochCheck,
    pub metadata: MetadataCheck,
    pub readers: ReaderCheck,
    pub corrupt: CorruptEntries,
    pub reserve: reserve::ReserveCheck,
    pub access: access::AccessCheck,
    pub erasure: placement::ErasureCheck,
    /// When a shard last saw each partition's move sealed, or the end of that seal. That counts as a leader change.
    pub sealed_at: BTreeMap<PartitionId, u64>,
    /// For each broker, the newest entry of each lane that it has acknowledged before its own disk had it.
    acked_from_memory: Vec<BTreeMap<u32, (u64, disks::Id)>>,
    acks: u64,
    served: u64,
    compacted_served: u64,
}

impl Checks {
    pub fn new(brokers: usize, replicas: usize) -> Self {
        Self {
            history: History::default(),
            deadlines: deadlines::DeadlineCheck::default(),
            outcomes: outcomes::OutcomeCheck::default(),
            deliveries: deliveries::DeliveryCheck::default(),
            order: OrderCheck::default(),
            answers: AnswerCheck::default(),
            memory: MemoryCheck::default(),
            neighbours: neighbours::NeighbourCheck::default(),
            work: WorkCheck::default(),
            disks: Disks::new(brokers),
            commits: Commits::new(replicas / 2 + 1),
            epochs: EpochCheck::default(),
            metadata: MetadataCheck::default(),
            readers: ReaderCheck::default(),
            corrupt: CorruptEntries::default(),
            reserve: reserve::ReserveCheck::default(),
            access: access::AccessCheck::default(),
            erasure: placement::ErasureCheck::default(),
            sealed_at: BTreeMap::new(),
            acked_from_memory: vec![BTreeMap::new(); brokers],
            acks: 0,
            served: 0,
            compacted_served: 0,
        }
    }

    /// Records a write that has just been fsynced, given the bytes that were durable there before.
    pub fn on_durable_write(&mut self, broker: usize, before: &[u8], bytes: &[u8]) -> Checked {
        forgeries::check(bytes.get(WRITE_GROUP_HEADER_BYTES..).unwrap_or_default(), "written")?;
        disks::check_padding(bytes)?;
        let found = self.disks.on_durable_write(broker, before, bytes, &self.commits.expired)?;
        self.on_durable_entries(broker, found)
    }

    /// Called when a write of a redo journal has become durable.
    pub fn on_durable_journal_write(&mut self, broker: usize, bytes: &[u8]) -> Checked {
        for fragment in journal::fragments(bytes)? {
            forgeries::check(fragment.entries, "written")?;
            let found = self.disks.on_durable_fragment(broker, &fragment, &self.commits.expired)?;
            self.on_durable_entries(broker, found)?;
        }
        Ok(())
    }

    fn on_durable_entries(
        &mut self,
        broker: usize,
        entries: Vec<(EntryHeader, disks::Id)>,
    ) -> Checked {
        for (header, id) in entries {
            self.commits.on_durable(broker, &header, id, &self.disks)?;
            // After damage, this checker learns of commits only from replies, and job removal has no reply. On a single
            // broker, whatever is durable is committed.
            if self.disks.is_damaged
                && let Some(known) = self.disks.known(header.lane.0, id.epoch, header.lsn.0)
            {
                self.commits.expired.note_removed_jobs(header.partition, &known.content);
            }
        }
        Ok(())
    }

    /// Called with files whose whole contents are durable: after a power cut, or after a journal replay has fsynced them.
    pub fn on_durable_files<'a>(
        &mut self,
        broker: usize,
        files: impl Iterator<Item = &'a [u8]>,
    ) -> Checked {
        self.disks.on_durable_files(broker, &self.commits.expired, files)
    }

    /// Called when a single broker's medium guarantees only `promises`. Returns the records that its partitions have
    /// lost.
    pub fn on_damage(
        &mut self,
        medium::Promises { ends, with_lost_end }: &medium::Promises,
    ) -> impl Iterator<Item = disks::Lost> + use<> {
        for lane in with_lost_end {
            self.disks.allow_skipping(*lane, disks::end_of(ends, *lane));
        }
        self.commits.on_damage(ends, &self.disks);
        self.disks.lost_from(ends)
    }

    /// I2: whatever an acknowledgment claims is true on the disks at the moment it is sent.
    pub fn on_ack(
        &mut self,
        broker: usize,
        request: &Request,
        ack: &ProduceAck,
        counts: &mut Counts,
    ) -> Checked {
        let Request::Produce { partition, durability, body_crc, record_count, may_be_fenced } =
            *request
        else {
            return Err(Violation::new("I12", format!("{ack:?} answers {request:?}")));
        };
        if may_be_fenced && ack.is_fenced() && ack.partition == partition {
            counts.one("batches fenced");
            return Ok(());
        }
        counts.add(level_name(ack.level), u64::from(record_count));
        let faithful = ack.partition == partition && ack.record_count == record_count;
        if !faithful || durability == Durability::None {
            return Err(Violation::new("I12", format!("{ack:?} does not answer {request:?}")));
        }
        let is_enough = match durability {
            Durability::QuorumDurable => ack.level == Durability::QuorumDurable,
            Durability::LeaderDurable => ack.level.is_durable(),
            Durability::QuorumMemory => {
                matches!(ack.level, Durability::QuorumMemory | Durability::QuorumDurable)
            }
            Durability::None | Durability::LeaderMemory => true,
        };
        if !is_enough {
            return Err(Violation::new("I2", format!("asked for {durability}, got {ack:?}")));
        }
        if !ack.level.is_durable() {
            return Ok(());
        }
        self.acks += 1;
        let placed = Placed { partition, base_offset: ack.base_offset, record_count, body_crc };
        // A partition's new lane acknowledges the retry of a batch that its former lane has committed. A damaged medium
        // may have lost that original since it was copied.
        let is_original = |(lane, lsn, id): (u32, u64, disks::Id)| {
            self.commits.expired.state().is_former_lane(partition, LaneId(lane))
                && (self.commits.has(lane, lsn, id) || self.disks.is_damaged)
        };
        if self.disks.find_all(&placed).any(is_original) {
            counts.one("retries acknowledged after a move");
            return Ok(());
        }
        let Some((lane, lsn, id)) = self.disks.find(&placed, ack.epoch) else {
            let text =
                format!("broker {broker}: {ack:?} left before its batch was durable anywhere");
            return Err(Violation::new("I2", text));
        };
        if ack.level == Durability::QuorumDurable {
            if self.disks.at(broker, lane, lsn) != Some(id) {
                counts.one("acks before the leader's fsync");
                self.acked_from_memory[broker].insert(lane, (lsn, id));
            }
            return self.commits.demand(lane, lsn, id, &self.disks, &format!("{ack:?}"));
        }
        match self.disks.at(broker, lane, lsn) {
            Some(own) if own == id => Ok(()),
            _ => {
                let text = format!("broker {broker}: {ack:?} left before its disk had the batch");
                Err(Violation::new("I2", text))
            }
        }
    }

    fn find_committed(&self, placed: &Placed) -> Option<(u32, u64, disks::Id)> {
        self.disks.find_all(placed).find(|(lane, lsn, id)| self.commits.has(*lane, *lsn, *id))
    }

    /// Called when a broker loses power. Returns whether it had acknowledged an entry that its disk has never fsynced.
    pub fn take_unflushed_acks(&mut self, broker: usize) -> bool {
        let acked = std::mem::take(&mut self.acked_from_memory[broker]);
        acked.into_iter().any(|(lane, (lsn, id))| self.disks.at(broker, lane, lsn) != Some(id))
    }

    /// I3 and I10: fetches return only committed batches with valid checksums. `has` is whether the responding shard
    /// hosts this lane. If not, another shard supplied the entries some time earlier.
    pub fn on_served(
        &mut self,
        broker: usize,
        asked_at: u64,
        has: impl Fn(LaneId) -> bool,
        payload: &[u8],
    ) -> Checked {
        forgeries::check(payload, "served")?;
        let mut lanes = BTreeSet::new();
        let mut read = 0;
        for (header, body) in entries(payload) {
            read += header.entry_bytes();
            if let Err(error) = header.check_body(body) {
                return Err(Violation::new("I10", format!("{header:?} was served: {error}")));
            }
            if header.kind != EntryKind::Batch {
                return Err(Violation::new("I3", format!("{header:?} was served to a consumer")));
            }
            self.served += 1;
            if header.body_len
                < self
                    .disks
                    .known(header.lane.0, header.epoch.0, header.lsn.0)
                    .map_or(0, |it| it.header.body_len)
            {
                self.compacted_served += 1;
            }
            let (lane, lsn, id) = (header.lane.0, header.lsn.0, self.disks.original_id(&header));
            self.commits.demand(lane, lsn, id, &self.disks, &format!("{header:?} served"))?;
            lanes.extend(has(header.lane).then_some(lane));
        }
        for lane in lanes {
            self.readers.on_served(broker, lane, asked_at)?;
        }
        if read != payload.len() {
            let text = format!("a fetch was answered with bytes that are no entry, at {read}");
            return Err(Violation::new("I10", text));
        }
        Ok(())
    }

    /// I3 and I10 for a batch that a Kafka consumer has received: the disks have it at this offset, and it is committed.
    pub fn on_served_to_kafka(&mut self, topic: &str, index: u32, batch: &FetchedBatch) -> Checked {
        self.served += 1;
        let find = || {
            let topic = self.commits.expired.state().topic(topic)?;
            let (partition, assignment) = topic.partitions().nth(index as usize)?;
            let placed = Placed {
                partition,
                base_offset: Offset(batch.base_offset),
                record_count: batch.view.header().offsets,
                body_crc: batch.view.stored_crc(),
            };
            // The target of a running move may have a copy, and its epoch may have the same number.
            let wanted = (assignment.lane.0, u64::try_from(batch.leader_epoch).ok()?);
            let in_epoch = self
                .disks
                .find_all(&placed)
                .filter(|(lane, _, id)| (*lane, id.epoch) == wanted)
                .last();
            // The batches of a moved partition are served with an epoch that no log has.
            if assignment.epoch_base > 0 { self.find_committed(&placed) } else { in_epoch }
        };
        let name = format!("offset {} of {topic}/{index} served to Kafka", batch.base_offset);
        match find() {
            Some((lane, lsn, id)) => self.commits.demand(lane, lsn, id, &self.disks, &name),
            None => Err(Violation::new(
                "I3",
                format!("{name} is on no disk in epoch {}", batch.leader_epoch),
            )),
        }
    }

    /// The exception to I6: a Kafka producer has resent these records, and the lane may have forgotten that producer.
    /// The records may then be stored twice, and after later ones.
    pub fn allow_repetition(&mut self, producer: ProducerId, records: &[RecordId]) {
        self.commits.allow_repetition(producer);
        for id in records {
            self.history.allow_repetition(*id);
            self.order.excuse(*id);
        }
    }

    /// Checks a message between the replicas of a lane.
    pub fn on_lane_message(
        &mut self,
        from: (usize, u64),
        to: usize,
        (lane, epoch): (LaneId, Epoch),
        message: &LaneMessage,
        payload: &[u8],
    ) -> Checked {
        forgeries::check(payload, "sent to a replica")?;
        if let LaneMessage::Append(Append { first, committed, .. }) = message {
            let mut next = *first;
            for (header, body) in entries(payload) {
                if header.is_local() {
                    continue;
                }
                let is_own = header.check_body(body).is_ok() || self.corrupt.is_lost(&header, body);
                let sound = is_own && header.lane == lane;
                if !sound || !header.lsns().contains(&next) || header.epoch > epoch {
                    let text = format!(
                        "broker {} sends {header:?} in {epoch} at {next}: sound {sound}",
                        from.0
                    );
                    return Err(Violation::new("I7", text));
                }
                next = header.next_lsn();
                self.disks.note(&header, body, &self.commits.expired)?;
            }
            self.commits.see_epoch(lane.0, epoch.0);
            self.commits.claim(lane.0, committed.0, &self.disks, &format!("broker {}", from.0))?;
        }
        if let LaneMessage::RepairData { lsn } = message {
            let given = entries(payload).next().filter(|(header, body)| {
                header.lane == lane
                    && header.lsns().contains(lsn)
                    && header.check_body(body).is_ok()
            });
            let Some((header, body)) = given else {
                let text = format!("broker {} has LSN {lsn} of {lane}, and gives another", from.0);
                return Err(Violation::new("I7", text));
            };
            self.disks.note(&header, body, &self.commits.expired)?;
        }
        self.readers.on_message(from.0, (lane.0, epoch.0), message);
        self.epochs.on_message(from, to, (lane.0, epoch.0), message, (&self.disks, &self.corrupt))
    }

    /// Reports how much each checker has examined.
    pub fn count(&self, counts: &mut Counts) {
        counts.add("records with a deadline that never left", self.deadlines.withheld);
        counts.add("records with a deadline and an unknown outcome", self.deadlines.unknown);
        counts.add("checked pauses after a silent death", self.deliveries.paused);
        counts.add("checked I1 records read back", self.history.read_back);
        counts.add("checked I1 committed entries", self.commits.looked);
        counts.add("checked I1 gaps", self.disks.gaps_looked);
        counts.add("compacted batches served", self.compacted_served);
        counts.add("checked I2 acks against the disks", self.acks);
        counts.add("checked I3 entries served", self.served);
        counts.add("fetches served by followers", self.readers.by_followers);
        counts.add("checked I4 records in order", self.order.looked);
        counts.add("checked I5 failures never seen", self.history.failures);
        counts.add("checked I6 batches with sequences", self.commits.sequences_looked);
        counts.add("checked I7 acknowledged entries", self.epochs.acks_looked);
        counts.add("checked I7 epochs led", self.epochs.led());
        counts.add("checked I7 entries compared", self.disks.compared);
        if let Some(moves) = &self.commits.moves {
            counts.add("checked I39 copied batches", moves.copies_looked);
            counts.add("checked I39 switches", moves.switches_looked);
        }
        counts.add("checked I25 short steps", self.work.looked);
        counts.add("checked I12 requests answered", self.answers.looked);
        counts.add("checked I12 steps within memory", self.memory.looked);
        counts.add("checked I24 requests of small accounts", self.neighbours.looked);
        counts.add("retries of forgotten Kafka producers stored twice", self.commits.repeated);
        counts.add("records voided by the medium", self.history.voided);
        counts.add("checked I14 new replicas", self.commits.replicas_looked);
        counts.add("checked I16 erasures", self.erasure.looked);
        counts.add("commits written again in their place", self.disks.written_again);
        counts.add("ranges refused for rot on all disks", self.corrupt.refused);
        counts.add("records damaged, with a typed error", self.history.lost_to_damage);
        counts.add("checked metadata versions", self.metadata.versions_looked);
        counts.add("leader changes", self.epochs.led());
        counts.add("metadata terms led", self.metadata.terms());
    }
}

fn level_name(level: Durability) -> &'static str {
    match level {
        Durability::None => "records acknowledged none",
        Durability::LeaderMemory => "records acknowledged leader_memory",
        Durability::LeaderDurable => "records acknowledged leader_durable",
        Durability::QuorumMemory => "records acknowledged quorum_memory",
        Durability::QuorumDurable => "records acknowledged quorum_durable",
    }
}
