//! A month of load, scaled down. Topics that are retained for hours, for weeks and forever share their lanes with
//! compacted topics, under every kind of fault and with clocks that are off by up to a century. Measures disk usage,
//! and checks its bound (I16).

use corelog_base::io::disk::DiskRequest;
use corelog_base::io::random::Random;
use corelog_protocol::entry::EntryKind;
use corelog_protocol::message::{Cleanup, CleanupPolicy};

use super::plan::{FaultKind, Plan, ProducerPlan, QUIET_START, ROOMY_BYTES, Theme, TopicPlan};
use super::{Action, World};
use crate::check::history::Kept;
use crate::trace::{Checked, Violation};

pub const DAYS: u64 = 30;
const YEAR_MS: u64 = 365 * 24 * 3_600_000;

/// Size of the data lanes across all replicas at the end of a day, in bytes.
#[derive(Clone, Copy, Default, Debug)]
pub struct Day {
    pub on_disk: u64,
    pub live: u64,
    /// Bytes written so far by appends (including padding), and by the cleaner.
    pub appended: u64,
    pub rewritten: u64,
}

impl Day {
    pub fn add(&mut self, other: &Self) {
        self.on_disk += other.on_disk;
        self.live += other.live;
        self.appended += other.appended;
        self.rewritten += other.rewritten;
    }
}

/// The disk usage of a run over time.
#[derive(Default, Debug)]
pub struct Curve {
    today: Day,
    pub days: Vec<Day>,
}

impl Plan {
    /// Draws a simulated month that takes `length` ns.
    pub fn month(seed: u64, brokers: usize, length: u64) -> Self {
        let random = &mut Random::new(seed ^ 0x0003_0da7);
        let theme =
            [Theme::Mixed, Theme::Power, Theme::Kills, Theme::Corruption][random.below(4) as usize];
        let mut plan = match brokers {
            1 => Self::draw_single(
                seed,
                length,
                if theme == Theme::Power { theme } else { Theme::Mixed },
                random,
            ),
            _ => Self::draw_cluster(seed, brokers, length, theme, random),
        };
        let day_ms = length / DAYS / 1_000_000;
        let by_age = |days: u64| Kept { age_ms: Some(days * day_ms), ..Kept::default() };
        let policy =
            if random.chance(1, 4) { CleanupPolicy::CompactDelete } else { CleanupPolicy::Compact };
        let lag_ms_min = day_ms * random.below(2);
        let cleanup = Cleanup {
            policy,
            lag_ms_min,
            lag_ms_max: random.chance(1, 2).then_some(10 * day_ms),
            tombstone_ms: 500,
        };
        let compacted =
            if policy == CleanupPolicy::Compact { Kept::default() } else { by_age(DAYS) };
        let by_size = Kept { bytes: Some(20_000), ..Kept::default() };
        let all = [
            Kept::default(),
            by_age(1),
            by_age(7),
            by_age(DAYS),
            by_size,
            Kept { cleanup, ..compacted },
        ];
        plan.topics = all.map(|kept| TopicPlan { partitions: 2, begins: 2, kept }).into();
        for producer in &mut plan.producers {
            *producer = ProducerPlan { value_bytes_max: 1_000 << random.below(3), ..*producer };
        }
        // Undo every clock jump at the end of the run, so that retention can catch up. A broker with a wrong clock expires no
        // records, and cannot hand over its leaderships if the operator has drained all other brokers.
        plan.undo_clock_jumps();
        for _ in 0..random.below(3) {
            let (broker, at) =
                (random.below(brokers as u64) as usize, QUIET_START / 4 + random.below(length));
            let millis = (YEAR_MS + random.below(99 * YEAR_MS)) as i64
                * if random.chance(1, 3) { -1 } else { 1 };
            plan.faults.push((at, FaultKind::WallJump { broker, millis }));
            plan.faults.push((
                (at + random.below(length / 3)).min(plan.end),
                FaultKind::WallJump { broker, millis: -millis },
            ));
        }
        (plan.is_month, plan.lanes_per_shard, plan.disk_bytes) = (true, 1, ROOMY_BYTES);
        (plan.segment_bytes, plan.frame_bytes) = (128 << 10, 80 << 10);
        plan.retention_every = 50_000_000;
        plan
    }
}

impl World {
    /// Counts a write to a data lane.
    pub(super) fn count_write(&mut self, broker: usize, shard: usize, order: &DiskRequest) {
        if let DiskRequest::Write { file, len, position: 1.., .. } = *order
            && let Some((path, _)) = self.machines[broker].disk.open_file(shard as u16, file)
            && path.relative.starts_with("lanes/")
            && !path.relative.starts_with("lanes/0/")
        {
            let Day { appended, rewritten, .. } = &mut self.curve.today;
            *(if path.relative.ends_with(".new") { rewritten } else { appended }) += u64::from(len);
        }
    }

    pub(super) fn plan_days(&mut self) {
        let start = if self.plan.brokers == 1 { 0 } else { QUIET_START };
        for day in 1..=DAYS {
            self.queue.at(start + (self.plan.end - start) * day / DAYS, Action::EndOfDay);
        }
    }

    pub(super) fn end_day(&mut self) {
        let replicas = self.replica_bytes(false);
        let (on_disk, live) =
            (replicas.iter().map(|it| it.on_disk).sum(), replicas.iter().map(|it| it.live).sum());
        self.curve.days.push(Day { on_disk, live, ..self.curve.today });
    }

    /// Checks I16, and that time-based retention has caught up. Both must hold some time after the last write.
    pub(super) fn check_space(&self) -> Checked {
        let is_late = |it: &ReplicaBytes| {
            it.on_disk > 2 * it.live + 4 * self.plan.segment_bytes || it.has_aging
        };
        match self.replica_bytes(true).into_iter().find(is_late) {
            Some(ReplicaBytes { lane, broker, on_disk, live, has_aging }) => Err(Violation::new(
                "I16",
                format!(
                    "lane {lane} takes {on_disk} bytes on broker {broker} for {live} live ones; \
                     overdue records: {has_aging}"
                ),
            )),
            None => Ok(()),
        }
    }

    /// With `counts_lazy`, batches of topics without a maximum compaction lag count as live.
    fn replica_bytes(&self, counts_lazy: bool) -> Vec<ReplicaBytes> {
        let (expired, mut all) = (&self.checks.commits.expired, Vec::new());
        for (lane, log) in self.checks.commits.lanes() {
            let (mut live, mut has_aging) = (0, false);
            let known =
                (0..).zip(log).filter_map(|(lsn, id)| self.checks.disks.known(lane, id.epoch, lsn));
            for header in known.map(|it| &it.header).filter(|it| it.kind == EntryKind::Batch) {
                let settings =
                    expired.state().stored_topic_of(header.partition).map(|topic| topic.settings);
                let is_lazy = settings.is_some_and(|it| {
                    it.cleanup.policy.compacts() && it.cleanup.lag_ms_max.is_none()
                });
                let is_alive = !expired.may_be_gone(header);
                live += if is_alive || is_lazy && counts_lazy {
                    header.entry_bytes() as u64
                } else {
                    0
                };
                has_aging |= is_alive && settings.is_some_and(|it| it.retention_ms.is_some());
            }
            let record = expired.state().lanes().iter().find(|record| record.id.0 == lane);
            for broker in
                record.iter().flat_map(|it| it.replicas.iter()).map(|it| it.broker.0 as usize - 1)
            {
                let (files, folder) =
                    (self.machines[broker].disk.files(), format!("lanes/{lane}/"));
                let names =
                    files.names().iter().filter(|(path, _)| path.relative.starts_with(&folder));
                let on_disk = names.map(|(_, inode)| files.live(*inode).len() as u64).sum();
                all.push(ReplicaBytes { lane, broker, on_disk, live, has_aging });
            }
        }
        all
    }
}

struct ReplicaBytes {
    lane: u32,
    broker: usize,
    on_disk: u64,
    live: u64,
    /// Whether some records with time-based retention have not expired yet.
    has_aging: bool,
}
