//! Adds a bucket to a plan.

use corelog_base::io::random::Random;

use super::{FaultKind, MILLIS, Plan, SECOND, Theme, pick};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BucketPlan {
    pub local_retention_ms: u64,
    pub points_kept_ms: u64,
    /// Maximum latency of a request, and of its response, in ns.
    pub latency: u64,
    /// One in this many requests hits a fault, until the faults end. 0 means none.
    pub fault_period: u64,
    /// Every request fails between these times.
    pub outage: (u64, u64),
    /// One in this many writes is followed by permanent damage.
    pub damage_period: Option<u64>,
}

impl Plan {
    /// A plan in which the only copy of a record may be damaged gets no bucket, because the checks need all committed
    /// entries.
    pub fn with_bucket(self) -> Self {
        let is_damaging = |(_, fault): &(u64, FaultKind)| {
            self.brokers == 1
                && matches!(
                    fault,
                    FaultKind::LoseFiles { .. } | FaultKind::PowerCut { damage: true, .. }
                )
        };
        if matches!(self.theme, Theme::Medium | Theme::Decay) || self.faults.iter().any(is_damaging)
        {
            return self;
        }

        let random = &mut Random::new(self.seed ^ 0x00b0_c4e7);
        let outage_at = random.below(self.end);
        let bucket = BucketPlan {
            local_retention_ms: pick(random, &[0, 0, 500]),
            points_kept_ms: pick(random, &[1_000, 1_000, 3_000]),
            latency: pick(random, &[MILLIS, 5 * MILLIS, 40 * MILLIS]),
            fault_period: pick(random, &[0, 30, 200]),
            outage: (outage_at, outage_at + pick(random, &[0, 0, SECOND])),
            damage_period: None,
        };
        // Records are only evicted from the disks together with their segment.
        let segment_bytes =
            self.segment_bytes.min(if self.theme == Theme::Flood { 1 << 20 } else { 256 << 10 });

        // Leave space for the windows of `window_bytes_min`.
        let floods_queues = self.theme == Theme::Flood && self.queues > 0;
        let memory_bytes = if floods_queues { 64 << 20 } else { self.memory_bytes };
        Self { bucket: Some(bucket), segment_bytes, memory_bytes, ..self }
    }

    pub fn with_bucket_damage(self) -> Self {
        let mut plan = self.with_bucket();
        let random = &mut Random::new(plan.seed ^ 0x00da_3a6e);
        if let Some(bucket) = &mut plan.bucket {
            bucket.damage_period = Some(pick(random, &[8, 20, 50]));
            // The disks can only repair the records that they still have.
            bucket.local_retention_ms = pick(random, &[0, 500, 3_000]);
        }
        // A repair ends with a restore point, which needs a voter with a correct clock. With more brokers than voters,
        // two jumps can leave none.
        if plan.brokers > 3 {
            plan.undo_clock_jumps();
        }
        plan
    }

    /// Lower bound for a queue's window.
    ///
    /// A queue reads a whole extent from the bucket for each refill. If the window held only one job, a flood would
    /// need one request per job, and might not finish before the run's deadline.
    pub fn window_bytes_min(&self) -> u32 {
        match self.bucket {
            None => 0,
            Some(_) if self.theme == Theme::Flood => 4 << 20,
            Some(_) => 128 << 10,
        }
    }
}
