//! A producer whose records mimic the log's own structures: entries, write group headers, footers, journal
//! writes, and whole segment files.
//!
//! The forger knows the formats, and everything that a consumer can fetch: a lane's epoch, LSNs, partitions and
//! offsets. It guesses upcoming LSNs, and aligns its bytes with the segment's blocks. It does not know the nonce of a
//! segment that is still being written. `check/forgeries.rs` detects if a broker falls for any of this.

use std::ops::Range;

use corelog::{Durability, Header, Record};
use corelog_base::limits::BLOCK_BYTES;
use corelog_log::format::footer::{TRAILER_BYTES, Trailer};
use corelog_log::format::journal::{self, Row, TableHeader};
use corelog_log::format::write_group_header::{WRITE_GROUP_HEADER_BYTES, WriteGroupHeader};
use corelog_protocol::batch::{BatchBuilder, NewRecord};
use corelog_protocol::checksum::crc32c;
use corelog_protocol::entry::{ENTRY_HEADER_BYTES, EntryHeader, EntryKind};
use corelog_protocol::ids::{Epoch, Lsn};

use super::records::Sender;
use super::topics::Topics;
use super::{Role, topic_name};
use crate::check::forgeries::{FORGED_APPEND_TIME, FORGED_EPOCH_MIN};
use crate::check::record::{CARRIER_BYTES, KEY_SEPARATOR, RecordId, key_of, write_carrier};
use crate::world::Cx;
use crate::world::plan::{Plan, Theme};

/// Records that the forger sends in a run.
const RECORDS: u64 = 120;
/// How far ahead the forger aims, in LSNs: at the neighbours of its own entry, and at the next reuse of its file.
const NEIGHBOURS: Range<u64> = 0..4;
const NEXT_LIFE: Range<u64> = 32..256;
/// Size of a record's frame, excluding the carried bytes.
const FRAME_OVERHEAD_BYTES: usize = 1024;

#[derive(Debug)]
pub struct Forger {
    sender: Sender,
}

/// The kind of file whose structures a record imitates.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Target {
    Segment,
    Journal,
}

/// The part of a record that carries the forged bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Field {
    Key,
    Value,
    Header,
}

/// The bytes of a record's parts.
struct Carrier {
    key: Vec<u8>,
    value: Vec<u8>,
    header: Vec<u8>,
}

impl Forger {
    pub fn new(cx: &mut Cx) -> Self {
        let producer = cx.checks_mut().history.add_producer();
        let client = cx.add_client(Role::Forger, |_| {});
        Self { sender: Sender { client, producer, delivery: None } }
    }

    pub fn work(&mut self, cx: &mut Cx, topics: &Topics) {
        if cx.is_ending() {
            return;
        }
        let pause = 1 + cx.below(2 * cx.plan().end / RECORDS);
        cx.plan_work(self.sender.client, pause);

        let topic = cx.below(cx.plan().topics.len() as u64) as usize;
        let partition = cx.below(topics.partitions_of(cx, topic).into()) as u32;
        let copied = if cx.chance(1, 40) { copy_segment(cx) } else { None };
        let target =
            if copied.is_none() && cx.chance(1, 4) { Target::Journal } else { Target::Segment };
        if let Some(blocks) = copied.or_else(|| forge_blocks(cx, target, topic, partition)) {
            self.send(cx, target, topic, partition, &blocks);
        }
    }

    /// Sends a record in which `blocks` start at a block boundary of the file, provided that its batch is the first in a
    /// write group, or alone in a journal write.
    fn send(&self, cx: &mut Cx, target: Target, topic: usize, partition: u32, blocks: &[u8]) {
        let field = [Field::Key, Field::Value, Field::Value, Field::Header][cx.below(4) as usize];
        let carried_bytes = BLOCK_BYTES + blocks.len();
        let value_bytes = CARRIER_BYTES + if field == Field::Value { carried_bytes } else { 0 };
        let wall_ms = cx.wall_ms();
        let id = cx.checks_mut().history.on_send(self.sender.producer, topic, value_bytes, wall_ms);
        if field != Field::Value {
            cx.checks_mut().history.set_extra_bytes(id, carried_bytes);
        }

        let entry_start = match target {
            Target::Segment => WRITE_GROUP_HEADER_BYTES,
            Target::Journal => journal::fragments_start(1),
        };
        let position = entry_start + Carrier::position_in_entry(id, field, carried_bytes);
        let mut carried = vec![0; carried_bytes];
        carried[BLOCK_BYTES - position..][..blocks.len()].copy_from_slice(blocks);

        let Carrier { key, value, header } = Carrier::new(id, field, &carried);
        let name = topic_name(topic);
        let headers = [Header { name: "carried", value: Some(&header) }];
        let mut record = Record::to(&name).key(&key).value(&value).level(Durability::QuorumDurable);
        record.partition = Some(partition);
        record.headers = &headers;
        cx.count("records with forged contents");
        cx.send_record(self.sender, id, record);
    }
}

impl Carrier {
    fn new(id: RecordId, field: Field, carried: &[u8]) -> Self {
        let carried_in = |part: Field| if part == field { carried } else { &[] };
        let key = [&key_of(id), &[KEY_SEPARATOR][..], carried_in(Field::Key)].concat();
        let mut value = Vec::new();
        write_carrier(id, carried_in(Field::Value), &mut value);
        Self { key, value, header: carried_in(Field::Header).to_vec() }
    }

    /// Returns the position of the carried bytes in their entry.
    fn position_in_entry(id: RecordId, field: Field, carried_bytes: usize) -> usize {
        const PROBE: u8 = 0xa5;
        let Self { key, value, header } = Self::new(id, field, &vec![PROBE; carried_bytes]);
        let headers = [Header { name: "carried", value: Some(&header) }];
        let record =
            NewRecord { timestamp: 0, key: Some(&key), value: Some(&value), headers: &headers };
        let batch = batch_of(&record);
        let start = batch.windows(64).position(|bytes| bytes == [PROBE; 64]);
        ENTRY_HEADER_BYTES + start.expect("the batch has the probe")
    }
}

fn batch_of(record: &NewRecord<'_>) -> Vec<u8> {
    let mut builder = BatchBuilder::new(1 << 20, 1);
    builder.push(record).expect("a batch has room for one record");
    builder.finish().to_vec()
}

/// A sealed segment file of some broker, as a backup tool might put it into a topic.
fn copy_segment(cx: &mut Cx) -> Option<Vec<u8>> {
    let broker = cx.below(cx.plan().brokers as u64) as usize;
    let bytes_max = cx.plan().frame_bytes.min(256 << 10) - BLOCK_BYTES - FRAME_OVERHEAD_BYTES;
    let file = cx.sealed_segment(broker).filter(|file| file.len() <= bytes_max)?.to_vec();
    cx.count("segment files copied into records");
    Some(file)
}

/// Forges one or two blocks of log structures for this partition's lane. Returns `None` until the lane has a batch to
/// imitate.
fn forge_blocks(cx: &mut Cx, target: Target, topic: usize, partition: u32) -> Option<Vec<u8>> {
    let topic = cx.latest_metadata().topic(&topic_name(topic))?;
    let lane = topic.assignments.get(partition as usize)?.lane;
    let newest = cx.checks().disks.newest_of(lane.0);
    let models: Vec<_> =
        newest.filter(|header| header.kind == EntryKind::Batch).take(8).copied().collect();
    if models.is_empty() {
        return None;
    }

    if target == Target::Journal {
        return Some(forge_journal_write(cx, &models));
    }
    let blocks = (0..1 + cx.below(2)).map(|_| forge_block(cx, &models));
    Some(blocks.collect::<Vec<_>>().concat())
}

/// Forges a journal write that claims to be the newest one, so that a replay would skip all real writes. The forger can
/// guess the journal's size and a block in it, but not its id.
fn forge_journal_write(cx: &mut Cx, models: &[EntryHeader]) -> Vec<u8> {
    let ring_bytes = BLOCK_BYTES as u64 * [64, 128][cx.below(2) as usize];
    let position = (ring_bytes << 20) + BLOCK_BYTES as u64 * cx.below(8);
    let journal_id = cx.random().next_u64();
    let table = TableHeader {
        journal_id,
        ring_bytes,
        position,
        oldest: position,
        bytes: BLOCK_BYTES as u32,
    };

    let forged = forge_block(cx, models);
    let row = WriteGroupHeader::decode(&forged).map(|header| {
        let (start, length) = (WRITE_GROUP_HEADER_BYTES, BLOCK_BYTES / 2);
        let header = WriteGroupHeader { length: length as u32, ..header };
        let crc = crc32c(&forged[start..length]);
        Row { lane: models[0].lane, crc, sequence: cx.below(40), start: start as u32, header }
    });
    let mut write = vec![0; journal::fragments_start(1)];
    write.extend(&forged[WRITE_GROUP_HEADER_BYTES..]);
    write.truncate(BLOCK_BYTES);
    table.encode(row.as_slice(), &mut write);
    cx.count("journal writes forged");
    write
}

/// Forges a block that starts like a write group and ends like a footer. `models` are the lane's newest batches.
fn forge_block(cx: &mut Cx, models: &[EntryHeader]) -> Vec<u8> {
    let ahead = if cx.chance(1, 4) { NEIGHBOURS } else { NEXT_LIFE };
    let first_lsn = models[0].next_lsn().advance(ahead.start + cx.below(ahead.end - ahead.start));
    let epoch = match cx.chance(1, 2) {
        true => Epoch(models[0].epoch.0 + cx.below(2)),
        false => Epoch(FORGED_EPOCH_MIN << cx.below(22)),
    };
    let body = batch_of(&NewRecord { value: Some(b"forged"), ..NewRecord::default() });

    // The entries are consecutive, and each is a batch that some partition of the lane is about to receive.
    let mut entries = Vec::new();
    let mut header_crcs = Vec::new();
    let mut lsn = first_lsn;
    while entries.len() + 4 * ENTRY_HEADER_BYTES + body.len() < BLOCK_BYTES {
        let model = models[cx.below(models.len() as u64) as usize];
        let header = EntryHeader {
            body_len: body.len() as u32,
            body_crc: crc32c(&body[4..]),
            offsets: 1,
            base_offset: model.next_offset().advance(cx.below(4)),
            append_time: FORGED_APPEND_TIME,
            lsn,
            epoch,
            ..model
        };
        let start = entries.len();
        entries.extend(header.encode());
        entries.extend(&body);
        entries.resize(start + header.entry_bytes(), 0);
        header_crcs.extend_from_slice(&header.encode()[4..8]);
        lsn = lsn.next();
    }

    let position = (2 + cx.below(14)) * BLOCK_BYTES as u64;
    let count = (lsn.0 - first_lsn.0) as u32;
    let commit = WriteGroupHeader {
        nonce: cx.random().next_u64(),
        number: cx.below(14),
        position,
        length: (WRITE_GROUP_HEADER_BYTES + entries.len()) as u32,
        entry_count: count,
        lsn_count: count,
        first_lsn,
        durable_end: Lsn(lsn.0 + cx.below(1_000)),
        entries_digest: crc32c(&header_crcs),
    };
    let trailer = Trailer {
        nonce: commit.nonce,
        sequence: cx.below(40),
        image_position: position,
        image_bytes: entries.len() as u64,
        image_crc: crc32c(&entries),
        pages_bytes: 0,
    };

    // The entries follow an intact write group header, follow one that appears destroyed, or continue from the end of
    // another block.
    let mut block = match cx.below(4) {
        0 => commit.encode().to_vec(),
        1 => Vec::new(),
        _ => vec![0; WRITE_GROUP_HEADER_BYTES],
    };
    block.extend(entries);
    block.resize(BLOCK_BYTES - TRAILER_BYTES, 0);
    block.extend(trailer.encode());
    block
}

impl Plan {
    /// Adds the forger. Where the theme allows it, segments are small and expire soon, so that their files are reused.
    #[must_use]
    pub fn with_forger(mut self) -> Self {
        self.has_forger = true;
        if self.theme == Theme::Flood {
            return self;
        }

        self.segment_bytes = if self.brokers == 1 { 64 << 10 } else { 128 << 10 };
        self.frame_bytes = self.frame_bytes.max(self.segment_bytes as usize + 2 * BLOCK_BYTES);
        let may_expire = !matches!(self.theme, Theme::Calm | Theme::Corruption | Theme::Decay);
        if may_expire && !self.seed.is_multiple_of(4) {
            for topic in &mut self.topics {
                topic.kept.bytes.get_or_insert(30_000);
            }
        }
        self
    }
}
