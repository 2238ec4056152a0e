//! One run of a log on a disk that records every step, together with the promises that the log made during the run.

use corelog_base::io::disk::DiskRequest;
use corelog_base::io::random::Random;
use corelog_base::io::time::Nanos;
use corelog_log::{AppendError, Appended, LogConfig, Retention};
use corelog_protocol::entry::EntryKind;
use corelog_protocol::ids::{Offset, PartitionId};

use crate::disk::{Image, SimDisk, Step};
use crate::sweep::Checked;
use crate::sweep::cow::CowImage;
use crate::sweep::expected::ExpectedRecords;
use crate::sweep::rig::{Rig, Seen};
use crate::sweep::survey::{Survey, Surveyor, batch};

type Attempt = Result<Appended, AppendError>;

/// A recorded run that can be cut off after any of its steps.
pub struct Trial {
    pub name: String,
    pub first: Image,
    pub steps: Vec<Step>,
    pub expected: ExpectedRecords,
    pub surveyor: Surveyor,
}

pub struct Life {
    pub rig: Rig<SimDisk>,
    pub expected: ExpectedRecords,
    first: Image,
    partitions: Vec<(PartitionId, Retention)>,
    config: LogConfig,
    /// Fill value of the next body, so that no two bodies are alike.
    fill: u64,
    wall_ms: i64,
}

/// The start time of the first run on a disk (Unix ms), and the interval between runs.
const FIRST_WALL_MS: i64 = 1_700_000_000_000;
const LIFE_MS: i64 = 3_600_000;

impl Life {
    /// Starts a run on an empty disk. Recovery has begun, but nothing has completed yet.
    pub fn begin(config: LogConfig, partitions: Vec<(PartitionId, Retention)>, seed: u64) -> Self {
        let expected = ExpectedRecords::default();
        Self::on(Image::default(), expected, config, partitions, seed, FIRST_WALL_MS)
    }

    /// Starts the next run, after a crash left this trial's disk as `image`, which recovers to `survey`.
    pub fn after(trial: &Trial, image: &CowImage, survey: &Survey, seed: u64) -> Self {
        let Surveyor { config, partitions, wall_ms, .. } = &trial.surveyor;
        let partitions = partitions.iter().map(|id| (*id, Retention::default())).collect();
        let expected = ExpectedRecords::from_survey(survey);
        Self::on(image.to_image(), expected, config.clone(), partitions, seed, *wall_ms)
    }

    fn on(
        first: Image,
        mut expected: ExpectedRecords,
        config: LogConfig,
        partitions: Vec<(PartitionId, Retention)>,
        seed: u64,
        wall_ms: i64,
    ) -> Self {
        for (id, retention) in &partitions {
            if let Some(bytes) = retention.bytes {
                expected.retain(*id, bytes);
            }
        }
        let mut disk = SimDisk::load(&first);
        disk.record();
        let mut rig = Rig::boot(config.clone(), disk, seed, wall_ms, &partitions);
        rig.shuffle(seed ^ 0x5af1e);
        let fill = Random::new(seed).next_u64();
        Self { rig, expected, first, partitions, config, fill, wall_ms }
    }

    pub fn recovered(mut self) -> Checked<Self> {
        self.rig.recover()?;
        Ok(self)
    }

    /// Kills the process, whose requests in flight still reach the disk's cache, and recovers the log again. Every entry
    /// must have been submitted to the disk, so that the recovery finds them all.
    pub fn kill_and_recover(&mut self, seed: u64) -> Checked<()> {
        let mut disk = std::mem::take(&mut self.rig.disk);
        let writes =
            disk.in_flight().filter(|(.., request)| matches!(request, DiskRequest::Write { .. }));
        let writes = writes.map(|(shard, op, _)| (shard, op)).collect();
        disk.abandon(&writes);

        for (step, through) in std::mem::take(&mut self.rig.reported.durable) {
            self.expected.acknowledge(step, through);
        }
        self.rig =
            Rig::boot(self.config.clone(), disk, seed, self.rig.now.wall.0, &self.partitions);
        self.rig.shuffle(seed);
        self.rig.recover().map(drop)
    }

    /// Appends a batch to the log that shares the journal.
    pub fn append_to_neighbour(&mut self, value_bytes: usize) {
        let body = self.body(1, value_bytes);
        self.rig.append_to_neighbour(&body);
    }

    fn body(&mut self, records: u32, bytes: usize) -> Vec<u8> {
        self.fill += 1;
        batch(records, bytes, self.fill)
    }

    /// Attempts one append, and adds the outcome to the expected records.
    pub fn append(&mut self, partition: PartitionId, records: u32, value_bytes: usize) -> Attempt {
        let body = self.body(records, value_bytes);
        self.append_body(EntryKind::Batch, partition, records, body)
    }

    /// Appends a state entry, which recovery replays to the shard.
    pub fn append_state(&mut self, partition: PartitionId, bytes: usize) -> Attempt {
        let body = self.body(1, bytes);
        self.append_body(EntryKind::ProducerState, partition, 0, body)
    }

    fn append_body(
        &mut self,
        kind: EntryKind,
        partition: PartitionId,
        record_count: u32,
        body: Vec<u8>,
    ) -> Attempt {
        let steps = self.rig.disk.trace().len();
        let appended = self.rig.append(kind, partition, record_count, &body);
        match &appended {
            Ok(appended) => {
                let base_offset = if record_count > 0 { appended.base_offset } else { Offset(0) };
                let seen = Seen {
                    lsn: appended.lsn,
                    epoch: appended.epoch.0,
                    kind,
                    partition,
                    base_offset,
                    record_count,
                    body,
                };
                self.expected.give(seen, steps);
            }
            Err(_) => self.expected.refuse(&body),
        }
        appended
    }

    /// Retries until the log accepts the append. Each attempt uses a different batch.
    pub fn append_patiently(
        &mut self,
        partition: PartitionId,
        records: u32,
        value_bytes: usize,
    ) -> Checked<Appended> {
        for _ in 0..10_000 {
            match self.append(partition, records, value_bytes) {
                Ok(appended) => return Ok(appended),
                Err(AppendError::Busy | AppendError::Full) if self.rig.round() => {}
                Err(error) => return Err(format!("an append: {error:?}")),
            }
        }
        Err("an append: busy for ever".into())
    }

    /// Lets the log close its write group, and completes `completions` requests.
    pub fn go_on(&mut self, completions: usize) {
        if self.rig.wants_turn() {
            self.rig.turn();
        }
        for _ in 0..completions {
            self.rig.complete_one();
        }
    }

    /// Makes all appended entries durable.
    pub fn durable(&mut self) -> Checked<()> {
        let next = self.rig.log.next_lsn();
        self.rig.run("durability", |rig| rig.log.durable_end() >= next)
    }

    /// Leaves the lane idle until a padding write group covers its last acknowledgment.
    pub fn idle(&mut self) -> Checked<()> {
        let before = self.rig.log.counters().commits_idle_padding;
        self.durable()?;
        self.rig.run("idle padding", |rig| rig.log.counters().commits_idle_padding > before)?;
        self.durable()?;
        self.rig.settle()
    }

    /// Advances time in `steps` steps, and lets the log do the work that becomes due.
    pub fn pass(&mut self, length: Nanos, steps: u32) -> Checked<()> {
        for _ in 0..steps {
            self.rig.pass(length);
            self.rig.settle()?;
        }
        Ok(())
    }

    /// Ends the run and returns it as a trial.
    pub fn end(mut self, name: impl Into<String>) -> Trial {
        for (step, through) in std::mem::take(&mut self.rig.reported.durable) {
            self.expected.acknowledge(step, through);
        }
        let partitions = self.partitions.iter().map(|(id, _)| *id).collect();
        let surveyor = Surveyor::new(self.config, partitions, self.wall_ms + LIFE_MS);
        Trial {
            name: name.into(),
            first: self.first,
            steps: self.rig.disk.trace().to_vec(),
            expected: self.expected,
            surveyor,
        }
    }
}
