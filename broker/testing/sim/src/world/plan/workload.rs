//! Draws the topics, producers and consumers of a run from its seed.

use corelog_base::io::random::Random;

use super::{ConsumerPlan, MILLIS, Plan, ProducerPlan, SECOND, Theme, TopicPlan, pick};
use crate::check::history::Kept;

impl TopicPlan {
    pub(super) fn draw(random: &mut Random, kept: Kept) -> Self {
        let partitions = 1 + random.below(4);
        let begins = if random.chance(1, 2) { 1 + random.below(partitions) } else { partitions };
        Self { partitions: partitions as u32, begins: begins as u32, kept }
    }

    pub(super) fn draw_single(random: &mut Random, theme: Theme) -> Self {
        let (age_ms, bytes) = match random.below(6) {
            _ if theme == Theme::Recycling => (None, Some(4_000 + random.below(30_000))),
            0 => (Some(200 + random.below(1000)), None),
            1 => (None, Some(20_000 + random.below(200_000))),
            _ => (None, None),
        };
        Self::draw(random, Kept { age_ms, bytes, ..Kept::default() })
    }
}

impl ProducerPlan {
    pub(super) fn draw(length: u64, random: &mut Random) -> Self {
        let records = 100 + random.below(400) as u32;
        let burst = 1 + random.below(16);
        Self {
            records,
            burst,
            // The bursts span the whole fault phase.
            pause: (2 * length * burst / u64::from(records)).max(MILLIS),
            value_bytes_max: 1 << (5 + random.below(8)),
            window: 1 + random.below(5) as usize,
            linger: if random.chance(1, 3) { random.below(10 * MILLIS) } else { 0 },
            delivery: pick(random, &[2 * SECOND, 20 * SECOND, 20 * SECOND]),
            batch_bytes: 1 << (9 + random.below(7)),
            insists_on_shard: false,
            levels: pick(random, &[[5, 15, 20, 20], [0, 20, 20, 20], [0; 4], [0; 4]]),
        }
    }

    pub(super) fn draw_single(
        random: &mut Random,
        theme: Theme,
        frame_bytes: usize,
        length: u64,
    ) -> Self {
        const LEVELS: [[u64; 4]; 5] =
            [[0; 4], [0, 0, 50, 0], [10, 20, 20, 10], [0, 60, 20, 10], [25, 25, 25, 0]];
        let is_recycling = theme == Theme::Recycling;
        let records = pick(random, &[60, 150, 300, 600]) * if is_recycling { 2 } else { 1 };
        let burst = pick(random, &[1, 4, 20, 100]);
        let value_bytes_max = match is_recycling {
            true => pick(random, &[1000, 2000, 4000]),
            false => pick(random, &[40, 200, 1000, 4000]),
        };
        Self {
            records,
            burst,
            pause: 2 * length * burst.div_ceil(2) / u64::from(records),
            value_bytes_max: value_bytes_max.min(frame_bytes / 4),
            window: pick(random, &[1, 2, 5, 5]),
            linger: pick(random, &[0, 0, MILLIS, 5 * MILLIS]),
            delivery: pick(random, &[300 * MILLIS, 3 * SECOND, 30 * SECOND]),
            batch_bytes: pick(random, &[1024, 8 << 10, 64 << 10]).min(frame_bytes - 1024),
            insists_on_shard: random.chance(1, 4),
            levels: pick(random, &LEVELS),
        }
    }

    /// A producer that sends more in one burst than a shard can hold.
    pub(super) fn flood(frame_bytes: usize, length: u64) -> Self {
        Self {
            records: ((10 << 20) / (frame_bytes / 8)) as u32,
            burst: u64::MAX,
            pause: length / 4,
            value_bytes_max: frame_bytes / 4,
            window: 64,
            linger: 0,
            delivery: 3 * SECOND,
            batch_bytes: frame_bytes - 1024,
            insists_on_shard: false,
            levels: [0, 30, 40, 0],
        }
    }
}

impl ConsumerPlan {
    pub(super) fn draw(random: &mut Random) -> Self {
        Self {
            ahead_bytes: pick(random, &[4 << 10, 64 << 10, 1 << 20]),
            wait_ms: pick(random, &[10, 50, 500]),
            bytes_min: pick(random, &[1, 1, 5000]),
            slowness: pick(random, &[0, 0, 2 * MILLIS, 50 * MILLIS]),
            from_end: random.chance(1, 5),
            rack: None,
            partition_bytes: None,
            seeks_one_in: None,
        }
    }
}

impl Plan {
    /// Adds consumers that seek, rewind and pause individual partitions.
    ///
    /// Their rewinds reach records that are no longer cached, and their fetches are small. As a result they always have
    /// a backlog, and after a seek, the partition's reply often overtakes a cold fetch that still includes that
    /// partition.
    #[must_use]
    pub fn with_seeks(mut self) -> Self {
        let random = &mut Random::new(self.seed ^ 0x5ee4_5ee4);
        for _ in 0..2 {
            self.consumers.push(ConsumerPlan {
                ahead_bytes: pick(random, &[16 << 10, 1 << 20]),
                bytes_min: 1,
                slowness: pick(random, &[0, MILLIS, 5 * MILLIS]),
                partition_bytes: Some(pick(random, &[512, 4 << 10, 16 << 10])),
                seeks_one_in: Some(pick(random, &[3, 10, 30])),
                rack: self.consumers.first().and_then(|first| first.rack),
                ..ConsumerPlan::draw(random)
            });
        }
        self
    }
}
