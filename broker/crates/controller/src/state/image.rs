//! Serializes and deserializes the state for Raft snapshots.
//!
//! ```text
//! crc32c u32 (of all that follows) | format u8 = 10 | tag u8 = 0x49 + parts: 1 access, 2 groups, 4 holders, 8 healing paused, 16 admissions, 32 bucket, 64 pools,
//!   128 deleted topics, modulo 256 | 0 u16
//! version u64 | next_topic u32 | next_partition u32
//! count u32, count x broker | count u32, count x id u32          removed brokers
//! count u32, count x id u32                                      draining brokers
//! first lanes u32 | cluster version u16 | replicas u8 (0: not set) | bytes per second of copies u64
//! count u32, count x lane                                        lanes 1, 2, 3, ...
//! founding u64 | for each lane: has_loss u8                      from cluster version 6 on
//! count u32, count x (checksum of a name u32, topic u32, bound u64, until i64)      from cluster version 6 on
//! for each lane: 0 u8, or 1 u8 (made for) or 2 u8 (given to) and a pool's name    only with pools
//! count u32, count x (broker u32, incarnation u64, version u64, count u32, count x lane u32)    only with admissions
//! count u32, count x topic | count u32, count x (first u32, count u32)      purged partitions
//! last_undelete u32 | count u32, count x deleted topic           only with deleted topics, or after an undelete
//! count u32, count x (group, configs), see `group_configs.rs`    only with groups
//! count u32, count x (account, count u32, count x item)          only with holders. item: topic u32, or 0 u32 and a group
//! the record of `bucket.rs`                                      only with a bucket
//! users, roles and rules, see `access/image.rs`                  only with access
//! count u32, count x (id u64, route, phase, attempt u32)         only with unfinished moves. The tag has no bit for them
//! lane:  epoch u64 | leader u32 (0: none) | its position | replica set | previous set (empty: none)
//!        | transfer: target u32 (0: none), number u64, makes it preferred u8 | target set (empty: none)
//!        | 0 u8, or 1 u8 and the move to a disk: broker u32, directory u16, number u64 | 0 u8, or 1 u8 and the erasure u64
//! topic: id u32 | name | configs | count u32, count x (first u32, count u32)
//!        | count u32, count x (lane u32, epoch base u32, before cluster version 6: 0 u32)
//!        | flags u8: 1 has an ordered queue, 2 a digest u32 of the queues follows,
//!          4 their marks follow: count u32, count x u64, 8 generation u32 and renames u8 follow,
//!          16 other lanes follow: count u32, count x (partition u32, lane u32), 32 the first offset u64 follows
//! deleted topic: topic | version u64 | deleted_at i64 | expires_at i64 | account | 0 u8, or 1 u8 and the creator
//! ```
//! Brokers, configs, replica sets and positions are encoded as in commands, see `command.rs`.

use std::sync::Arc;

use corelog_base::codec::{DecodeError, Reader, Writer, fields, read_optional, write_optional};
use corelog_base::limits::CLUSTER_VERSION_0_7;
use corelog_protocol::access::Principal;
use corelog_protocol::ids::{LaneId, Offset, TopicId};

use super::read_names::{BOUND_MAX, NAMES_MAX, NameKey, ReadName};
use super::{Resource, State};
use crate::command::{read_group, read_marks};
use crate::config::TopicConfigs;
use crate::deleted::DeletedTopic;
use crate::group_configs::GroupConfigs;
use crate::lane::LaneRecord;
use crate::topic::{LaneAssignment, PartitionRange, Topic, is_valid_name};

const IMAGE_FORMAT: u8 = 10;
const IMAGE_TAG: u8 = 0x49;
/// Added to the tag if the cluster has ever had a cluster key or a quota. A release without access control rejects this
/// tag, so it cannot serve protected data.
const WITH_ACCESS: u8 = 1;
/// Added to the tag if a group has configs.
const WITH_GROUPS: u8 = 2;
/// Added to the tag if a topic or group is charged to an account.
const WITH_HOLDERS: u8 = 4;
/// Added to the tag while self-healing is paused.
const HEALING_PAUSED: u8 = 8;
/// Added to the tag if empty data directories have replaced a broker's previous ones.
const WITH_ADMISSIONS: u8 = 16;
/// Added to the tag if the cluster has a bucket.
const WITH_BUCKET: u8 = 32;
/// Added to the tag if a lane belongs to a pool.
const WITH_POOLS: u8 = 64;
/// Added to the tag if a topic is in its grace period, or if one has been undeleted.
const WITH_DELETED: u8 = 128;

/// Upper limit on the version. The version grows by one per command, so a higher value indicates corruption.
const VERSION_MAX: u64 = 1 << 62;

impl State {
    /// Encodes the whole state.
    pub fn image(&self) -> Vec<u8> {
        let version = self.settings.version;
        let has_access = self.access.version() > 0;
        let has_groups = !self.group_configs.is_empty();
        let has_holders = !self.holders.is_empty();
        let has_admissions = !self.admissions.is_empty();
        let has_pools = self.has_pooled_lanes();
        let has_deleted = self.has_deleted_part();
        let parts = u8::from(has_access) * WITH_ACCESS
            + u8::from(has_groups) * WITH_GROUPS
            + u8::from(has_holders) * WITH_HOLDERS
            + u8::from(self.is_healing_paused) * HEALING_PAUSED
            + u8::from(has_admissions) * WITH_ADMISSIONS
            + u8::from(self.bucket.is_some()) * WITH_BUCKET
            + u8::from(has_pools) * WITH_POOLS
            + u8::from(has_deleted) * WITH_DELETED;
        let mut writer = Writer::new(IMAGE_FORMAT, IMAGE_TAG.wrapping_add(parts));

        writer.u64(self.version);
        writer.u32(self.next_topic);
        writer.u32(self.next_partition);
        writer.put(&*self.brokers);
        writer.put(&self.removed_brokers);
        writer.put(&self.draining);
        writer.u32(self.first_lanes);
        writer.put(&self.settings);
        writer.put(&*self.lanes);
        if version >= CLUSTER_VERSION_0_7 {
            writer.u64(self.founding);
            self.lanes.iter().for_each(|lane| writer.put(&lane.has_loss));
            writer.put(&Vec::from_iter(self.read_names.iter().map(|(key, read)| (*key, *read))));
        }
        if has_pools {
            self.lanes.iter().for_each(|lane| writer.put(&lane.class.purpose));
        }
        if has_admissions {
            writer.put(&self.admissions);
        }

        writer.u32(self.topics.size() as u32);
        self.topics.values().for_each(|topic| write_topic(&mut writer, topic, version));

        writer.put(&self.purged);
        if has_deleted {
            writer.u32(self.last_undelete);
            writer.u32(self.deleted.count() as u32);
            self.deleted.iter().for_each(|deleted| write_deleted(&mut writer, deleted, version));
        }
        if has_groups {
            writer.u32(self.group_configs.size() as u32);
            for (group, configs) in &self.group_configs {
                writer.put(group);
                writer.put(configs);
            }
        }
        if has_holders {
            self.holders.write(&mut writer);
        }
        if let Some(bucket) = self.bucket() {
            writer.put(bucket);
        }
        if has_access {
            writer.put(&self.access);
        }
        if !self.moves.is_empty() {
            writer.put(&Vec::from_iter(self.moves.iter().cloned()));
        }
        writer.finish()
    }

    /// Decodes a serialized state. Returns an error for any state that [`State::apply`] could not have produced.
    pub fn from_image(body: &[u8]) -> Result<Self, DecodeError> {
        let (tag, mut reader) = Reader::new(body, IMAGE_FORMAT)?;
        let parts = tag.wrapping_sub(IMAGE_TAG);

        let mut state = Self { version: reader.u64()?, ..Self::default() };
        if state.version > VERSION_MAX {
            return Err(DecodeError);
        }
        state.next_topic = reader.u32()?;
        state.next_partition = reader.u32()?;
        state.brokers = Arc::new(reader.get()?);
        state.removed_brokers = reader.get()?;
        state.draining = reader.get()?;
        state.first_lanes = reader.u32()?;
        state.settings = reader.get()?;
        let version = state.settings.version;
        state.is_healing_paused = parts & HEALING_PAUSED != 0;
        let mut ids = (1..).map(LaneId);
        state.lanes = Arc::new(reader.list(|reader| {
            let id = ids.next().ok_or(DecodeError)?;
            Ok(LaneRecord { id, ..reader.get::<LaneRecord>()? })
        })?);
        if version >= CLUSTER_VERSION_0_7 {
            state.founding = reader.u64()?;
            for lane in Arc::make_mut(&mut state.lanes) {
                lane.has_loss = reader.get()?;
            }
            let reads = reader.get_if(|reads: &Vec<(NameKey, ReadName)>| {
                reads.len() <= NAMES_MAX && reads.is_sorted_by(|(one, _), (next, _)| one < next)
            })?;
            state.read_names = reads.into_iter().collect();
        }
        if parts & WITH_POOLS != 0 {
            state.read_lane_classes(&mut reader)?;
        }
        if parts & WITH_ADMISSIONS != 0 {
            state.admissions = reader.get_if(|admissions: &Vec<_>| !admissions.is_empty())?;
        }

        let latest = |lane: &LaneRecord| {
            let moves = [
                lane.transfer.map(|moving| moving.number),
                lane.disk_move.map(|moving| moving.number),
            ];
            moves.into_iter().chain([lane.erasure]).flatten().max().unwrap_or(0)
        };
        let are_moves_past = state.lanes.iter().all(|lane| latest(lane) <= state.version);
        if !state.are_brokers_consistent() || !state.are_admissions_consistent() || !are_moves_past
        {
            return Err(DecodeError);
        }

        // Indexes and counts are not serialized, so rebuild them from the topics.
        state.partition_counts = vec![0; state.lanes.len()];
        let topics = reader.list(|reader| read_topic(reader, version))?;
        let mut last = TopicId(0);
        for topic in topics {
            state.index_partitions(&topic, last)?;
            last = topic.id;
            for link in &topic.assignments {
                state.partition_counts[link.lane.0 as usize - 1] += 1;
            }
            if state.topic_by_name.contains_key(&topic.name) {
                return Err(DecodeError);
            }
            state.config_bytes += topic.config_bytes();
            state.topic_by_name.insert_mut(topic.name.clone(), topic.id);
            state.topics.insert_mut(topic.id, Arc::new(topic));
        }

        state.purged = reader.get()?;
        if parts & WITH_DELETED != 0 {
            state.read_deleted_topics(&mut reader)?;
        }
        if !state.are_purged_ranges_valid() || !state.are_ranges_disjoint() {
            return Err(DecodeError);
        }
        if parts & WITH_GROUPS != 0 {
            state.read_group_configs(&mut reader)?;
        }
        if parts & WITH_HOLDERS != 0 {
            state.read_holders(&mut reader)?;
        }
        if state.stored_amount(Resource::ConfigBytes) > Resource::ConfigBytes.limit() {
            return Err(DecodeError);
        }
        if parts & WITH_BUCKET != 0 {
            state.bucket = Some(Arc::new(reader.get()?));
        }
        if parts & WITH_ACCESS != 0 {
            state.access = reader.get()?;
        }
        if !reader.is_at_end() {
            state.read_moves(&mut reader)?;
        }
        reader.finish()?;
        Ok(state)
    }

    fn has_deleted_part(&self) -> bool {
        self.deleted.count() > 0 || self.last_undelete > 0
    }

    /// Checks the ids and lanes of a topic from a snapshot, and adds its partitions to `topic_by_range`. `previous` is
    /// the topic before it in the same list.
    fn index_partitions(&mut self, topic: &Topic, previous: TopicId) -> Result<(), DecodeError> {
        let is_id_valid = previous < topic.id && topic.generation < self.next_topic;
        let is_other_lane = |&(partition, lane): &(_, LaneId)| {
            let assignment = topic.assignment(partition);
            self.lane(lane).is_some() && assignment.is_some_and(|assigned| assigned.lane != lane)
        };
        let are_lanes_known = topic.assignments.iter().all(|link| self.lane(link.lane).is_some())
            && topic.other_lanes.iter().all(is_other_lane);
        if !is_id_valid || !are_lanes_known || self.stored_topic(topic.id).is_some() {
            return Err(DecodeError);
        }
        for range in &topic.ranges {
            let is_given_out = range.end().is_some_and(|end| end <= self.next_partition);
            let is_new = !self.topic_by_range.contains_key(&range.first);
            self.topic_by_range.insert_mut(range.first, topic.id);
            if range.first.0 == 0 || range.count == 0 || !is_given_out || !is_new {
                return Err(DecodeError);
            }
        }
        Ok(())
    }

    fn read_deleted_topics(&mut self, reader: &mut Reader<'_>) -> Result<(), DecodeError> {
        self.last_undelete = reader.get_if(|generation| *generation < self.next_topic)?;
        let mut last = TopicId(0);
        for deleted in reader.list(|reader| read_deleted(reader, self.settings.version))? {
            self.index_partitions(&deleted.topic, last)?;
            last = deleted.topic.id;
            self.deleted.insert(deleted);
        }
        self.has_deleted_part().then_some(()).ok_or(DecodeError)
    }

    fn read_group_configs(&mut self, reader: &mut Reader<'_>) -> Result<(), DecodeError> {
        let groups = reader.list(|reader| {
            Ok((read_group(reader)?, reader.get_if(|configs: &GroupConfigs| !configs.is_empty())?))
        })?;
        if groups.is_empty() || !groups.is_sorted_by(|(one, _), (next, _)| one < next) {
            return Err(DecodeError);
        }
        for (group, configs) in groups {
            self.config_bytes += configs.stored_bytes(&group);
            self.group_configs.insert_mut(group, configs);
        }
        Ok(())
    }

    /// Whether the purged ranges are sorted, contain only assigned ids, and have space between them. Adjacent ranges
    /// would have been merged.
    fn are_purged_ranges_valid(&self) -> bool {
        let was_given_out = |range: &PartitionRange| {
            let end = range.end().is_some_and(|end| end <= self.next_partition);
            range.first.0 > 0 && range.count > 0 && end
        };
        self.purged.iter().all(was_given_out)
            && self
                .purged
                .windows(2)
                .all(|pair| pair[0].end().is_some_and(|end| end < pair[1].first.0))
    }

    /// True if no partition belongs to two topics, or to both a topic and a purged range.
    fn are_ranges_disjoint(&self) -> bool {
        let stored = self.stored_topics().flat_map(|topic| &topic.ranges);
        let mut ranges: Vec<_> = stored.chain(&self.purged).collect();
        ranges.sort_by_key(|range| range.first);
        ranges.windows(2).all(|pair| pair[0].end().is_some_and(|end| end <= pair[1].first.0))
    }
}

fields!(PartitionRange { first, count });

fn write_topic(writer: &mut Writer, topic: &Topic, version: u16) {
    writer.u32(topic.id.0);
    writer.text(&topic.name);
    writer.put(&topic.configs);
    writer.put(&topic.ranges);
    writer.u32(topic.assignments.len() as u32);
    for assignment in &topic.assignments {
        writer.put(&(assignment.lane, assignment.epoch_base));
        // Without this padding, the largest state has space for the names that are being read.
        if version < CLUSTER_VERSION_0_7 {
            writer.u32(0);
        }
    }

    let has_digest = topic.queues_digest != 0;
    let has_marks = !topic.queue_marks.is_empty();
    let was_undeleted = topic.generation != topic.id.0;
    let has_moved = !topic.other_lanes.is_empty();
    let has_jump = topic.first_offset > Offset(0);
    writer.u8(u8::from(topic.has_ordered_queue)
        | u8::from(has_digest) << 1
        | u8::from(has_marks) << 2
        | u8::from(was_undeleted) << 3
        | u8::from(has_moved) << 4
        | u8::from(has_jump) << 5);
    if has_digest {
        writer.u32(topic.queues_digest);
    }
    if has_marks {
        writer.put(&topic.queue_marks);
    }
    if was_undeleted {
        writer.put(&(topic.generation, topic.renames));
    }
    if has_moved {
        writer.put(&topic.other_lanes);
    }
    if has_jump {
        writer.put(&topic.first_offset);
    }
}

fn read_topic(reader: &mut Reader<'_>, version: u16) -> Result<Topic, DecodeError> {
    let id = TopicId(reader.u32()?);
    let name: Box<str> = reader.text()?.into();
    let configs: TopicConfigs = reader.get()?;
    let ranges: Vec<PartitionRange> = reader.get()?;
    let links = reader.list(|reader| {
        let (lane, epoch_base) = reader.get()?;
        let is_valid = version >= CLUSTER_VERSION_0_7 || reader.u32()? == 0;
        is_valid.then_some(LaneAssignment { lane, epoch_base }).ok_or(DecodeError)
    })?;
    let partitions = u32::try_from(links.len()).map_err(|_| DecodeError)?;
    let count = ranges.iter().map(|range| u64::from(range.count)).sum::<u64>();
    let settings = configs.settings(partitions);
    if !settings.is_valid() || !is_valid_name(&name) || count != u64::from(partitions) {
        return Err(DecodeError);
    }
    let flags: u8 = reader.get_if(|flags| *flags < 64)?;
    let queues_digest = if flags & 2 == 0 { 0 } else { reader.get_if(|digest| *digest != 0)? };
    let queue_marks = if flags & 4 == 0 { Vec::new() } else { read_marks(reader)? };
    let (generation, renames) = match flags & 8 {
        0 => (id.0, 0),
        _ => reader.get_if(|(generation, _): &(u32, u8)| *generation > id.0)?,
    };
    let other_lanes = match flags & 16 {
        0 => Vec::new(),
        _ => reader.get_if(|lanes: &Vec<(_, LaneId)>| {
            !lanes.is_empty() && lanes.is_sorted_by(|one, next| one < next)
        })?,
    };
    let first_offset = match flags & 32 {
        0 => Offset(0),
        _ => reader.get_if(|offset| (Offset(1)..=BOUND_MAX).contains(offset))?,
    };
    Ok(Topic {
        id,
        name,
        settings,
        configs,
        ranges,
        assignments: links,
        other_lanes,
        has_ordered_queue: flags & 1 != 0,
        queues_digest,
        queue_marks,
        generation,
        renames,
        first_offset,
    })
}

fn write_deleted(writer: &mut Writer, deleted: &DeletedTopic, version: u16) {
    write_topic(writer, &deleted.topic, version);
    writer.u64(deleted.version);
    writer.put(&(deleted.deleted_at, deleted.expires_at));
    writer.put(&deleted.holder);
    write_optional(writer, &deleted.creator);
}

fn read_deleted(reader: &mut Reader<'_>, version: u16) -> Result<DeletedTopic, DecodeError> {
    let deleted = DeletedTopic {
        topic: Arc::new(read_topic(reader, version)?),
        version: reader.u64()?,
        deleted_at: reader.get()?,
        expires_at: reader.get()?,
        holder: reader.get()?,
        creator: read_optional(reader)?,
    };
    let is_creator_valid = deleted.creator.as_ref().is_none_or(Principal::is_identity);
    is_creator_valid.then_some(deleted).ok_or(DecodeError)
}
