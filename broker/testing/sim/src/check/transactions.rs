//! Checks transactions (T1 to T5 in `broker/docs/architecture.md`) using the outcomes reported to producers
//! and the records that readers received.
//!
//! Every transaction writes at least one record to a topic that retains everything, so a full read reveals every
//! outcome, including those that no producer learned.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use corelog_protocol::ids::PartitionId;

use super::expired::Expired;
use crate::trace::{Checked, Violation};

/// Identifies a record by its transaction's number and its position in that transaction.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Tag {
    pub transaction: u32,
    pub index: u32,
}

/// Something that at most one committed transaction may consume.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Input {
    Job {
        partition: PartitionId,
        offset: u64,
    },
    /// The transaction moves the group's offset past this record.
    Offset {
        group: &'static str,
        partition: PartitionId,
        offset: u64,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fate {
    Open,
    /// The producer may have asked for the commit.
    InDoubt,
    Committed,
    Aborted,
}

#[derive(Debug)]
struct Transaction {
    fate: Fate,
    /// Each record's partition, and whether that partition is compacted.
    records: Vec<(PartitionId, bool)>,
    inputs: Vec<Input>,
    /// The offsets that it commits, by group and partition. There may be markers and aborted records between an input
    /// and these offsets.
    positions: BTreeMap<(&'static str, PartitionId), u64>,
}

#[derive(Debug, Default)]
pub struct TransactionCheck {
    transactions: Vec<Transaction>,
    at_offset: BTreeMap<(PartitionId, u64), Tag>,
    offset_of: BTreeMap<Tag, u64>,
    /// The committed transaction of each input, and when it was first known to be committed, in ns.
    consumed: BTreeMap<Input, (u32, u64)>,
    /// The reads of partitions that retain everything, each with its record count.
    reads: Vec<(PartitionId, Range<u64>, usize)>,
}

impl Tag {
    /// A record's value. The padding fills segments.
    pub fn value(self) -> Vec<u8> {
        let mut value = [self.transaction.to_le_bytes(), self.index.to_le_bytes()].concat();
        value.resize(8 + (self.transaction as usize * 131) % 700, 0x5a);
        value
    }

    pub fn of(value: &[u8]) -> Option<Self> {
        let word = |at: usize| Some(u32::from_le_bytes(*value.get(at..)?.first_chunk()?));
        Some(Self { transaction: word(0)?, index: word(4)? }).filter(|tag| tag.value() == value)
    }
}

impl TransactionCheck {
    pub fn begin(&mut self) -> u32 {
        self.transactions.push(Transaction {
            fate: Fate::Open,
            records: Vec::new(),
            inputs: Vec::new(),
            positions: BTreeMap::new(),
        });
        self.transactions.len() as u32 - 1
    }

    pub fn add_record(
        &mut self,
        transaction: u32,
        partition: PartitionId,
        is_compacted: bool,
    ) -> Tag {
        let records = &mut self.transactions[transaction as usize].records;
        records.push((partition, is_compacted));
        Tag { transaction, index: records.len() as u32 - 1 }
    }

    pub fn add_input(&mut self, transaction: u32, input: Input) {
        self.transactions[transaction as usize].inputs.push(input);
    }

    pub fn add_position(
        &mut self,
        transaction: u32,
        group: &'static str,
        partition: PartitionId,
        offset: u64,
    ) {
        self.transactions[transaction as usize].positions.insert((group, partition), offset);
    }

    /// Called when the client reports an outcome to its application. It may be in doubt only about a commit that it
    /// tried to send.
    pub fn on_reported(&mut self, number: u32, fate: Fate, now: u64) -> Checked {
        if fate == Fate::InDoubt && self.transactions[number as usize].fate == Fate::Open {
            let text = format!("transaction {number} is reported as in doubt without a commit");
            return Err(Violation::new("T1", text));
        }
        self.on_fate(number, fate, now)
    }

    /// Called when the producer requests the commit or learns the outcome, or when a reader receives a record.
    pub fn on_fate(&mut self, number: u32, fate: Fate, now: u64) -> Checked {
        let transaction = &mut self.transactions[number as usize];
        match (transaction.fate, fate) {
            (Fate::Open, Fate::InDoubt | Fate::Aborted) | (Fate::InDoubt, _) => {
                transaction.fate = fate
            }
            (known, _) if known == fate || fate == Fate::InDoubt => return Ok(()),
            (known, _) => {
                return Err(Violation::new(
                    "T1",
                    format!("transaction {number} is {known:?}, and then {fate:?}"),
                ));
            }
        }
        for input in transaction.inputs.iter().filter(|_| fate == Fate::Committed) {
            if let Some((other, _)) = self.consumed.insert(input.clone(), (number, now)) {
                return Err(Violation::new(
                    "T4",
                    format!("transactions {other} and {number} have both consumed {input:?}"),
                ));
            }
        }
        Ok(())
    }

    /// Called when a read-committed reader receives this value.
    pub fn on_record(
        &mut self,
        partition: PartitionId,
        offset: u64,
        value: Option<&[u8]>,
        now: u64,
    ) -> Checked {
        let place = format!("offset {offset} of {partition}");
        let tag = value
            .and_then(Tag::of)
            .ok_or_else(|| Violation::new("T2", format!("{place} is no record of a producer")))?;
        let fate = self.transactions[tag.transaction as usize].fate;
        if matches!(fate, Fate::Open | Fate::Aborted) {
            return Err(Violation::new(
                "T2",
                format!("{place} was read, and its transaction is {fate:?}: {tag:?}"),
            ));
        }
        if *self.at_offset.entry((partition, offset)).or_insert(tag) != tag {
            return Err(Violation::new("T2", format!("{place} has two values")));
        }
        if *self.offset_of.entry(tag).or_insert(offset) != offset {
            return Err(Violation::new("I6", format!("{tag:?} is stored twice, also at {place}")));
        }
        self.on_fate(tag.transaction, Fate::Committed, now)
    }

    /// Called when a fetch from a partition that retains everything has covered `offsets` and returned `count` records.
    pub fn on_read(&mut self, partition: PartitionId, offsets: Range<u64>, count: usize) {
        self.reads.push((partition, offsets, count));
    }

    /// A queue has delivered a job to a fetch that was sent at `asked_at`.
    pub fn on_job(
        &mut self,
        partition: PartitionId,
        offset: u64,
        value: Option<&[u8]>,
        asked_at: u64,
    ) -> Checked {
        if let Some((number, _)) = self
            .consumed
            .get(&Input::Job { partition, offset })
            .filter(|(_, since)| *since < asked_at)
        {
            return Err(Violation::new(
                "T4",
                format!("job {offset} of {partition} comes again after transaction {number}"),
            ));
        }
        self.on_record(partition, offset, value, asked_at)
    }

    /// Checks a full read of all partitions, made when all transactions were finished. `found` contains the offsets
    /// that it returned.
    pub fn check_full_read(
        &self,
        found: &BTreeSet<(PartitionId, u64)>,
        expired: &Expired,
    ) -> Checked {
        let mut effective = BTreeSet::new();
        let all = self.transactions.iter().flat_map(|transaction| &transaction.records);
        for partition in all
            .filter(|(_, is_compacted)| *is_compacted)
            .map(|(partition, _)| *partition)
            .collect::<BTreeSet<_>>()
        {
            for (offset, value) in expired.effective_values(partition) {
                effective.insert((partition, value));
                if !found.contains(&(partition, offset))
                    && !expired.may_be_compacted(partition, offset)
                {
                    return Err(Violation::new(
                        "T2",
                        format!(
                            "offset {offset} of {partition}, the last value of its key, is gone"
                        ),
                    ));
                }
            }
        }
        for (number, transaction) in
            (0..).zip(&self.transactions).filter(|(_, it)| it.fate == Fate::Committed)
        {
            for (index, &(partition, is_compacted)) in (0..).zip(&transaction.records) {
                let tag = Tag { transaction: number, index };
                let is_there = match is_compacted {
                    true => effective.contains(&(partition, Some(crc32c::crc32c(&tag.value())))),
                    false => self
                        .offset_of
                        .get(&tag)
                        .is_some_and(|offset| found.contains(&(partition, *offset))),
                };
                if !is_there {
                    return Err(Violation::new(
                        "T1",
                        format!(
                            "{tag:?} is missing in {partition}, and its transaction is committed"
                        ),
                    ));
                }
            }
        }
        for (partition, offsets, count) in &self.reads {
            if found.range((*partition, offsets.start)..(*partition, offsets.end)).count() != *count
            {
                return Err(Violation::new(
                    "T2",
                    format!(
                        "a reader got only {count} of the records at {offsets:?} of {partition}"
                    ),
                ));
            }
        }
        Ok(())
    }

    /// Checks the records that a read-committed reader gets from a restored broker.
    pub fn check_restored(&self, found: &BTreeSet<Tag>) -> Checked {
        let numbers: BTreeSet<u32> = found.iter().map(|tag| tag.transaction).collect();
        for number in numbers {
            let Transaction { fate, records, .. } = &self.transactions[number as usize];
            if matches!(fate, Fate::Open | Fate::Aborted) {
                return Err(Violation::new(
                    "T2",
                    format!("transaction {number} is restored, and is {fate:?}"),
                ));
            }

            let kept = (0..).zip(records).filter(|(_, (_, is_compacted))| !is_compacted);
            let mut tags = kept.map(|(index, _)| Tag { transaction: number, index });
            if let Some(tag) = tags.find(|tag| !found.contains(tag)) {
                return Err(Violation::new(
                    "T1",
                    format!("transaction {number} is restored without {tag:?}"),
                ));
            }
        }
        Ok(())
    }

    /// Checks that committed transactions have consumed exactly those records of a full read that are below a group's
    /// offsets.
    pub fn check_consumed(
        &self,
        group: &'static str,
        found: &BTreeSet<(PartitionId, u64)>,
    ) -> Checked {
        let positions = self.offsets_of(group);
        for &(partition, offset) in found {
            let is_passed = positions.get(&partition).is_some_and(|position| offset < *position);
            let is_consumed =
                self.consumed.contains_key(&Input::Offset { group, partition, offset });
            if is_passed != is_consumed {
                let deed = if is_passed { "skipped" } else { "consumed" };
                let text =
                    format!("{group} has {deed} {offset} of {partition}, and is at {positions:?}");
                return Err(Violation::new("T4", text));
            }
        }
        Ok(())
    }

    /// Number of jobs of a partition that committed transactions have accepted.
    pub fn accepted_count(&self, partition: PartitionId) -> u64 {
        self.consumed
            .keys()
            .filter(|input| matches!(input, Input::Job { partition: of, .. } if *of == partition))
            .count() as u64
    }

    /// A group's offsets as set by committed transactions.
    pub fn offsets_of(&self, name: &str) -> BTreeMap<PartitionId, u64> {
        let committed =
            self.transactions.iter().filter(|transaction| transaction.fate == Fate::Committed);
        let mut offsets = BTreeMap::new();
        for (&(group, partition), &offset) in
            committed.flat_map(|transaction| &transaction.positions)
        {
            if group == name {
                let highest = offsets.entry(partition).or_insert(offset);
                *highest = offset.max(*highest);
            }
        }
        offsets
    }
}
