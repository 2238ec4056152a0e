//! The producer table in a checkpoint, and a compact representation of a producer's batches. That representation is
//! also used in memory.
//!
//! A producer entry holds the last five batches of one producer id in one partition. The leader uses them to recognize
//! a retry and respond with the original offset. The table is large and is written into every segment, so most numbers
//! are delta-encoded.
//!
//! ```text
//! pair:   producer u64 | partition | producer epoch | latest | count of older batches u8 | older batches, newest first
//! latest: offset | LSN* | epoch* | time* | sequence | records | crc u32      * less that of the pair before, zigzag
//! older:  offset* | LSN* | epoch* | time* | sequence* | records | crc u32    * distance to the next newer batch
//! ```
//! Numbers without a type are variable-length integers, as in a batch.

use corelog_base::limits::{PRODUCER_IMAGE_BYTES, PRODUCERS_IMAGE_BYTES_MAX, PRODUCERS_MAX};
use corelog_protocol::batch::{put_varint, take_varint, unzigzag, zigzag};
use corelog_protocol::ids::{Epoch, Lsn, Offset, PartitionId, ProducerId};
use rkyv::{Archive, Deserialize, Serialize};

use super::owners::ProducerOwners;
use super::{EPOCH_END, POSITION_MAX};

/// Number of batches remembered per producer and partition. A producer may have this many in flight.
pub const REMEMBERED: usize = 5;
/// Maximum number of id ranges in one [`ForgottenImage`].
pub const FORGOTTEN_RANGES_MAX: usize = 32;

/// Upper bounds on the packed size of a producer entry with its latest batch, and of each older batch.
const PAIR_BYTES_MAX: usize = (8 + 5 + 3) + (4 * 10 + 2 * 5 + 4) + 1;
const OLDER_BYTES_MAX: usize = 6 * 5 + 4;
const _: () = assert!(PAIR_BYTES_MAX + (REMEMBERED - 1) * OLDER_BYTES_MAX <= PRODUCER_IMAGE_BYTES);
const _: () = assert!(with_overdraft(PRODUCERS_MAX) * PAIR_BYTES_MAX <= PRODUCERS_IMAGE_BYTES_MAX);

/// The maximum number of producer entries in a table with this limit. The table may exceed its limit in order to
/// protect other accounts' retries, as well as open transactions.
pub const fn with_overdraft(count_max: usize) -> usize {
    count_max + count_max / 8
}

/// An appended batch, as remembered for its producer. A fence is remembered as a batch without records.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct KnownBatch {
    pub sequence: u32,
    pub record_count: u32,
    pub crc: u32,
    pub lsn: Lsn,
    pub base_offset: Offset,
    /// Epoch of the lane, not of the producer.
    pub epoch: Epoch,
    pub append_time: i64,
}

/// A batch, stored as deltas from its producer's next batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct OlderBatch {
    offsets: u32,
    lsns: u32,
    epochs: u32,
    /// Difference between the append times of the two batches. It is negative if a clock was set back.
    time_ms: i32,
    sequences: u32,
    record_count: u32,
    crc: u32,
}

impl OlderBatch {
    /// Computes the deltas between two batches. Returns `None` if the batches are billions of entries or weeks apart,
    /// because no producer retries for that long.
    #[inline]
    fn between(older: &KnownBatch, newer: &KnownBatch) -> Option<Self> {
        let distance = |from: u64, to: u64| u32::try_from(to.wrapping_sub(from)).ok();
        Some(Self {
            offsets: distance(older.base_offset.0, newer.base_offset.0)?,
            lsns: distance(older.lsn.0, newer.lsn.0)?,
            epochs: distance(older.epoch.0, newer.epoch.0)?,
            time_ms: i32::try_from(newer.append_time.wrapping_sub(older.append_time)).ok()?,
            sequences: newer.sequence.wrapping_sub(older.sequence),
            record_count: older.record_count,
            crc: older.crc,
        })
    }

    fn before(&self, newer: &KnownBatch) -> KnownBatch {
        KnownBatch {
            sequence: newer.sequence.wrapping_sub(self.sequences),
            record_count: self.record_count,
            crc: self.crc,
            lsn: Lsn(newer.lsn.0.wrapping_sub(self.lsns.into())),
            base_offset: Offset(newer.base_offset.0.wrapping_sub(self.offsets.into())),
            epoch: Epoch(newer.epoch.0.wrapping_sub(self.epochs.into())),
            append_time: newer.append_time.wrapping_sub(self.time_ms.into()),
        }
    }
}

/// A producer entry: one producer in one partition, with the last batches of its current epoch.
#[derive(Clone, Copy, Debug)]
pub struct Pair {
    pub partition: PartitionId,
    pub producer: ProducerId,
    pub epoch: u16,
    latest: KnownBatch,
    /// The producer's earlier batches, newest first.
    older: [OlderBatch; REMEMBERED - 1],
    older_count: u8,
}

impl Pair {
    pub fn new(
        partition: PartitionId,
        producer: ProducerId,
        epoch: u16,
        first: KnownBatch,
    ) -> Self {
        Self {
            partition,
            producer,
            epoch,
            latest: first,
            older: Default::default(),
            older_count: 0,
        }
    }

    /// Adds the producer's next batch. A new epoch discards the earlier batches.
    #[inline]
    pub fn push(&mut self, epoch: u16, batch: KnownBatch) {
        match OlderBatch::between(&self.latest, &batch).filter(|_| epoch == self.epoch) {
            Some(previous) => {
                self.older.copy_within(..REMEMBERED - 2, 1);
                self.older[0] = previous;
                self.older_count = (self.older_count + 1).min(REMEMBERED as u8 - 1);
            }
            // The producer has a new epoch, or its previous batch is too far back to store.
            None => self.older_count = 0,
        }
        self.epoch = epoch;
        self.latest = batch;
    }

    #[inline]
    pub fn latest(&self) -> &KnownBatch {
        &self.latest
    }

    /// The remembered batches, newest first.
    pub fn batches(&self) -> impl Iterator<Item = KnownBatch> {
        let mut older = self.older.iter().take(self.older_count.into());
        std::iter::successors(Some(self.latest), move |newer| Some(older.next()?.before(newer)))
    }

    /// Writes all fields that precede the count of older batches. `base` is the latest batch of the previous producer
    /// entry.
    fn pack_latest(&self, base: &KnownBatch, out: &mut Vec<u8>) {
        let latest = &self.latest;
        out.extend_from_slice(&self.producer.0.to_le_bytes());
        let numbers = [
            self.partition.0.into(),
            self.epoch.into(),
            latest.base_offset.0,
            zigzag(latest.lsn.0.wrapping_sub(base.lsn.0) as i64),
            zigzag(latest.epoch.0.wrapping_sub(base.epoch.0) as i64),
            zigzag(latest.append_time.wrapping_sub(base.append_time)),
            latest.sequence.into(),
            latest.record_count.into(),
        ];
        numbers.into_iter().for_each(|number| put_varint(out, number));
        out.extend_from_slice(&latest.crc.to_le_bytes());
    }

    fn pack_older(&self, out: &mut Vec<u8>) {
        out.push(self.older_count);
        for older in self.older.iter().take(self.older_count.into()) {
            let OlderBatch { offsets, lsns, epochs, time_ms, sequences, record_count, crc } =
                *older;
            for number in [offsets, lsns, epochs, time_ms as u32, sequences, record_count] {
                put_varint(out, number.into());
            }
            out.extend_from_slice(&crc.to_le_bytes());
        }
    }

    /// Reads a producer entry from the start of `bytes`. Returns `None` if it is incomplete or out of range.
    fn unpack(base: &KnownBatch, bytes: &mut &[u8]) -> Option<Self> {
        let producer = ProducerId(u64::from_le_bytes(take_array(bytes)?));
        let partition = PartitionId(take(bytes)?);
        let epoch = take(bytes)?;
        let latest = KnownBatch {
            base_offset: Offset(take(bytes)?),
            lsn: Lsn(base.lsn.0.wrapping_add_signed(unzigzag(take(bytes)?))),
            epoch: Epoch(base.epoch.0.wrapping_add_signed(unzigzag(take(bytes)?))),
            append_time: base.append_time.wrapping_add(unzigzag(take(bytes)?)),
            sequence: take(bytes)?,
            record_count: take(bytes)?,
            crc: u32::from_le_bytes(take_array(bytes)?),
        };

        let mut pair = Self::new(partition, producer, epoch, latest);
        [pair.older_count] = take_array(bytes)?;
        for older in pair.older.get_mut(..pair.older_count.into())? {
            *older = OlderBatch {
                offsets: take(bytes)?,
                lsns: take(bytes)?,
                epochs: take(bytes)?,
                time_ms: take::<u32>(bytes)? as i32,
                sequences: take(bytes)?,
                record_count: take(bytes)?,
                crc: u32::from_le_bytes(take_array(bytes)?),
            };
        }

        let is_possible = |batch: KnownBatch| {
            (batch.record_count > 0 || batch.sequence == 0)
                && batch.base_offset.0.max(batch.lsn.0) <= POSITION_MAX
                && batch.epoch.0 < EPOCH_END
        };
        (producer <= ProducerId::MAX && pair.batches().all(is_possible)).then_some(pair)
    }
}

fn take<T: TryFrom<u64>>(bytes: &mut &[u8]) -> Option<T> {
    take_varint(bytes).ok()?.try_into().ok()
}

fn take_array<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (array, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(*array)
}

/// Records which producer ids were evicted from a full table over a period of about a day. The ids are stored as
/// ranges, which together cover every evicted id.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct ForgottenImage {
    /// Append times of the oldest and the newest batch of the evicted producers.
    pub first_time: i64,
    pub last_time: i64,
    /// First and last id of each range, ascending.
    pub ranges: Vec<[u64; 2]>,
}

/// The producers of a lane. Times are append times, in ms since the Unix epoch.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct ProducersImage {
    /// The table's size limit. 0 means unknown, as in the checkpoint of a rewritten segment.
    pub count_max: u32,
    /// If batches were lost to corruption, their producers are unknown. This is an upper bound on the append time of
    /// those batches, or `None` if no batches were lost.
    pub lost_time: Option<i64>,
    /// Sets of evicted ids: at most two, oldest first.
    pub forgotten: Vec<ForgottenImage>,
    /// The base for the first producer entry's time delta.
    time_base: i64,
    /// Packed producer entries, longest idle first.
    pairs: Vec<u8>,
    /// The owners of the producer entries. They are stored in a separate section of the checkpoint.
    #[rkyv(with = rkyv::with::Skip)]
    pub owners: ProducerOwners,
}

impl ProducersImage {
    /// Upper bound on the size of this snapshot's lists, in bytes.
    pub const fn bytes_bound(pairs: usize) -> usize {
        let packed = match PRODUCER_IMAGE_BYTES * pairs {
            0 => return 0,
            bytes if bytes < PRODUCERS_IMAGE_BYTES_MAX => bytes,
            _ => PRODUCERS_IMAGE_BYTES_MAX,
        };
        packed + 2 * (32 + 16 * FORGOTTEN_RANGES_MAX)
    }

    /// Builds a snapshot of these producer entries, which must be ordered with the longest idle first. If they need
    /// more than [`PRODUCERS_IMAGE_BYTES_MAX`], the entries that have been idle longest keep only their latest batch. A
    /// retry of an omitted batch is still recognized as a duplicate, but its original offset cannot be reported.
    pub fn of<'a>(pairs: impl Iterator<Item = &'a Pair> + Clone) -> Self {
        let mut packed = pack(pairs.clone(), 0);
        if let Some(excess @ 1..) = packed.len().checked_sub(PRODUCERS_IMAGE_BYTES_MAX) {
            packed = pack(pairs, excess);
        }
        Self { pairs: packed, ..Self::default() }
    }

    /// The producer entries, longest idle first. A final `None` item indicates bytes that could not be decoded.
    pub fn pairs(&self) -> impl Iterator<Item = Option<Pair>> {
        let mut base = KnownBatch { append_time: self.time_base, ..KnownBatch::default() };
        let mut bytes = &self.pairs[..];
        std::iter::from_fn(move || {
            bytes.first()?;
            let pair = Pair::unpack(&base, &mut bytes);
            match &pair {
                Some(pair) => base = pair.latest,
                None => bytes = &[],
            }
            Some(pair)
        })
    }

    pub fn is_possible(&self) -> bool {
        let is_ordered = |set: &ForgottenImage| {
            set.ranges.len() <= FORGOTTEN_RANGES_MAX && set.ranges.as_flattened().is_sorted()
        };
        self.forgotten.len() <= 2
            && self.forgotten.iter().all(is_ordered)
            && self.pairs().all(|pair| pair.is_some())
    }

    /// Shifts all times to follow a clock jump.
    pub fn shift_times(&mut self, jump_ms: i64) {
        let forgotten =
            self.forgotten.iter_mut().flat_map(|set| [&mut set.first_time, &mut set.last_time]);
        for time in forgotten.chain(&mut self.lost_time).chain([&mut self.time_base]) {
            *time = time.saturating_add(jump_ms);
        }
    }
}

/// Packs producer entries. Starting with the first entry, omits each entry's older batches until `excess` bytes have
/// been saved.
fn pack<'a>(pairs: impl Iterator<Item = &'a Pair>, mut excess: usize) -> Vec<u8> {
    let mut out = Vec::new();
    let mut base = KnownBatch::default();
    for pair in pairs {
        pair.pack_latest(&base, &mut out);
        base = pair.latest;
        let latest_end = out.len();
        pair.pack_older(&mut out);
        // The older batches were written only to measure their size. Replace them with a count of 0.
        if excess > 0 {
            excess = excess.saturating_sub(out.len() - latest_end - 1);
            out.truncate(latest_end);
            out.push(0);
        }
    }
    out
}
