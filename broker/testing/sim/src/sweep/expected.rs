//! Records the entries appended to a log and the log's responses, each with its step, and compares them with the result
//! of a recovery.

use std::collections::{BTreeMap, BTreeSet};

use corelog_log::PartitionBounds;
use corelog_protocol::ids::{Lsn, Offset, PartitionId};

use crate::sweep::Checked;
use crate::sweep::rig::Seen;
use crate::sweep::survey::Survey;

/// An entry that the log has accepted.
#[derive(Clone, Debug)]
pub struct Given {
    pub seen: Seen,
    /// Number of disk steps at the time of the append.
    pub appended_at: usize,
}

#[derive(Clone, Default, Debug)]
pub struct ExpectedRecords {
    /// Appended entries.
    given: BTreeMap<Lsn, Given>,
    /// Pairs of a disk step count and the LSN up to which everything had been acknowledged as durable by then.
    acknowledged: Vec<(usize, Lsn)>,
    /// CRCs of rejected bodies. The caller was promised that these are not stored.
    refused: BTreeSet<u32>,
    /// Stored bytes that retention must keep for each partition.
    retention: BTreeMap<PartitionId, u64>,
    /// The log start offset of each partition at the beginning of this run.
    starts: BTreeMap<PartitionId, Offset>,
}

impl ExpectedRecords {
    /// Uses the result of a survey as the state that must not change anymore.
    pub fn from_survey(survey: &Survey) -> Self {
        let given = survey.entries().into_iter().map(|seen| {
            let given = Given { seen: seen.clone(), appended_at: 0 };
            (seen.lsn, given)
        });
        let given: BTreeMap<Lsn, Given> = given.collect();
        let acknowledged = given.last_key_value().map(|(lsn, _)| (0, *lsn));
        let start = |bounds: &PartitionBounds| bounds.log_start;
        let starts = survey.partitions.iter();
        let starts = starts.filter_map(|(id, bounds, _)| Some((*id, bounds.as_ref().map(start)?)));
        let (acknowledged, starts) = (acknowledged.into_iter().collect(), starts.collect());
        Self { given, acknowledged, starts, ..Self::default() }
    }

    pub fn give(&mut self, seen: Seen, appended_at: usize) {
        let earlier = self.given.insert(seen.lsn, Given { seen, appended_at });
        assert!(earlier.is_none(), "an LSN was given twice: {earlier:?}");
    }

    pub fn refuse(&mut self, body: &[u8]) {
        self.refused.insert(crc_of(body));
    }

    pub fn acknowledge(&mut self, step: usize, through: Lsn) {
        self.acknowledged.push((step, through));
    }

    /// Allows retention to delete whole batches beyond the partition's newest `bytes`.
    pub fn retain(&mut self, partition: PartitionId, bytes: u64) {
        self.retention.insert(partition, bytes);
    }

    pub fn len(&self) -> usize {
        self.given.len()
    }

    pub fn is_empty(&self) -> bool {
        self.given.is_empty()
    }

    pub fn refusals(&self) -> usize {
        self.refused.len()
    }

    /// Returns the LSN up to which everything had been acknowledged after `steps` disk steps.
    pub fn acknowledged_at(&self, steps: usize) -> Option<Lsn> {
        self.acknowledged.iter().rev().find(|(step, _)| *step <= steps).map(|(_, lsn)| *lsn)
    }

    /// The highest log start offset that retention may have set.
    fn log_start_max(&self, partition: PartitionId, steps: usize) -> Offset {
        let first = self.starts.get(&partition).copied().unwrap_or_default();
        let Some(keep) = self.retention.get(&partition) else {
            return first;
        };
        let mut bytes = 0;
        let of = self.given.values().rev().filter(|given| given.seen.partition == partition);
        for given in of.filter(|given| given.appended_at <= steps && given.seen.record_count > 0) {
            bytes += given.seen.body.len() as u64;
            if bytes >= *keep {
                return given.seen.base_offset.max(first);
            }
        }
        first
    }

    /// Checks what recovery found after a crash at `steps` steps. A crash alone corrupts nothing, so nothing may be
    /// missing.
    pub fn check(&self, survey: &Survey, steps: usize) -> Checked<()> {
        if survey.report.entries_corrupt > 0 {
            return Err(format!("a crash is taken for corruption: {:?}", survey.report));
        }
        if let Some(corrupt) = survey.corrupt().next() {
            return Err(format!("a crash is taken for corruption: {corrupt:?}"));
        }
        let entries = survey.entries();
        for seen in &entries {
            self.check_known(seen, steps)?;
        }
        for pair in entries.windows(2) {
            if pair[0].lsn == pair[1].lsn {
                return Err(format!("I5: LSN {} is there twice", pair[0].lsn));
            }
        }
        let acknowledged = self.acknowledged_at(steps);
        let last = entries.last().map(|seen| seen.lsn).max(acknowledged);
        let starts: BTreeMap<PartitionId, Offset> = survey
            .partitions
            .iter()
            .map(|(id, bounds, _)| (*id, bounds.map_or(Offset(0), |bounds| bounds.log_start)))
            .collect();
        for (partition, start) in &starts {
            let max = self.log_start_max(*partition, steps);
            if *start > max {
                return Err(format!("I1: {partition:?} starts at {start}, {max} is kept"));
            }
        }
        let present: BTreeSet<Lsn> = entries.iter().map(|seen| seen.lsn).collect();
        let mut ends: BTreeMap<PartitionId, Offset> = BTreeMap::new();
        for (lsn, given) in self.given.iter().filter(|(lsn, _)| Some(**lsn) <= last) {
            let Seen { partition, base_offset, record_count, .. } = given.seen;
            let end = base_offset.advance(u64::from(record_count));
            let is_batch = record_count > 0;
            let expired = is_batch && starts.get(&partition).is_some_and(|start| end <= *start);
            if !present.contains(lsn) && !expired {
                let what = if Some(*lsn) <= acknowledged { "I1: acknowledged" } else { "a hole:" };
                return Err(format!(
                    "{what} {partition:?} offset {base_offset} LSN {lsn} is gone, though {last:?} \
                     is there or was acknowledged"
                ));
            }
            if is_batch {
                ends.insert(partition, end);
            }
        }
        for (partition, bounds, _) in &survey.partitions {
            let next = bounds.map_or(Offset(0), |bounds| bounds.next_offset);
            let end = ends.get(partition).copied().unwrap_or_default();
            if next != end {
                return Err(format!("I4: the next offset of {partition:?} is {next}, not {end}"));
            }
        }
        if Some(survey.next_lsn) <= last {
            return Err(format!("I4: {} is the next LSN, after {last:?}", survey.next_lsn));
        }
        Ok(())
    }

    fn check_known(&self, seen: &Seen, steps: usize) -> Checked<()> {
        if self.refused.contains(&crc_of(&seen.body)) {
            return Err(format!("I5: what was refused is there: {}", describe(seen)));
        }
        match self.given.get(&seen.lsn) {
            Some(given) if given.seen == *seen && given.appended_at <= steps => Ok(()),
            Some(given) => {
                Err(format!("I1: {} was given, {} is there", describe(&given.seen), describe(seen)))
            }
            None => Err(format!("I5: never given, or truncated: {}", describe(seen))),
        }
    }
}

fn crc_of(body: &[u8]) -> u32 {
    body.first_chunk().map_or(0, |crc| u32::from_be_bytes(*crc))
}

fn describe(seen: &Seen) -> String {
    format!(
        "LSN {} epoch {} {:?} {:?} offset {} x{} crc {:08x}",
        seen.lsn,
        seen.epoch,
        seen.kind,
        seen.partition,
        seen.base_offset,
        seen.record_count,
        crc_of(&seen.body),
    )
}
