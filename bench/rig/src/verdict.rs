//! Decides whether side B is worse than side A.
//!
//! Each metric is computed from all samples of a side, so a stall counts once for every record that it delayed.
//! Adjacent samples are not independent, however, so the confidence interval comes from resampling whole blocks. A
//! block is one measurement of a comparison, or one interval of a stored run.
//!
//! A single host stall can make that confidence interval very wide, whatever the other blocks show. For paired blocks
//! we therefore also compute an interval for the median of their ratios, because one stall barely moves that median.
//!
//! Sources: the bootstrap with non-overlapping blocks, E. Carlstein, Annals of Statistics 14 (1986). The rank-based
//! confidence interval for a median, W. R. Thompson, Annals of Mathematical Statistics 7 (1936).

use corelog_protocol::random::Random;
use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

const DRAWS: usize = 2_000;
/// Fraction of the bootstrap draws beyond each end of the confidence interval.
const TAIL: f64 = 0.025;
pub const BLOCKS_MIN: usize = 3;
/// Minimum number of pairs needed for a 95 % confidence interval of their median. With five pairs, even the full range
/// reaches only 94 % confidence.
const PAIRS_MIN: usize = 6;
/// On a noisy machine, only a doubling counts as a difference. Noise means steal time, other programs or late wake-ups.
const NOISY_THRESHOLD: f64 = 1.0;

/// The samples from one period of time.
#[derive(Clone, Debug)]
pub struct Block {
    /// Latencies in ns, ascending, each with the cumulative sample count.
    counts_up_to: Vec<(u64, u64)>,
    per_second: f64,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Figure {
    /// A latency quantile, such as 0.99.
    Quantile(f64),
    Throughput,
}

/// How the blocks of the two sides correspond to each other.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Pairing {
    /// Blocks with the same index were measured back to back, or cover the same part of a schedule.
    Paired,
    Independent,
}

/// B divided by A, with its 95 % confidence interval.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Ratio {
    pub low: f64,
    pub middle: f64,
    pub high: f64,
    /// The confidence interval for the median of the per-pair ratios. `None` if the blocks are not paired, or if there
    /// are too few pairs.
    pub median_pair: Option<MedianPair>,
}

/// The 95 % confidence interval for the median of the per-pair ratios.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct MedianPair {
    pub low: f64,
    pub high: f64,
}

/// How B compares with A. The overall verdict for several metrics is the maximum of their verdicts.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::Display,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum Verdict {
    /// There is no significant difference, and the measured difference is at most twice the threshold. The median of
    /// the per-pair ratios shows no difference either.
    Same,
    Better,
    Unknown,
    Worse,
}

impl Block {
    pub fn new(times: &Histogram<u64>, per_second: f64) -> Self {
        let mut count = 0;
        let counts_up_to = times.iter_recorded().map(|step| {
            count += step.count_at_value();
            (step.value_iterated_to(), count)
        });
        Self { counts_up_to: counts_up_to.collect(), per_second }
    }

    fn count_up_to(&self, nanos: u64) -> u64 {
        let end = self.counts_up_to.partition_point(|(time, _)| *time <= nanos);
        self.counts_up_to[..end].last().map_or(0, |(_, count)| *count)
    }
}

impl Figure {
    /// Computes the metric over all these blocks, in nanoseconds or records per second. Returns 0 if there are no
    /// samples.
    pub fn of<'a>(self, blocks: impl ExactSizeIterator<Item = &'a Block> + Clone) -> f64 {
        let Self::Quantile(quantile) = self else {
            let count = blocks.len().max(1) as f64;
            return blocks.map(|block| block.per_second).sum::<f64>() / count;
        };

        let count_up_to = |nanos| blocks.clone().map(|block| block.count_up_to(nanos)).sum::<u64>();
        let rank = (quantile * count_up_to(u64::MAX) as f64).ceil() as u64;

        // Search for the lowest latency with that rank, which is cheaper than merging the histograms.
        let slowest = blocks.clone().filter_map(|block| block.counts_up_to.last());
        let mut times = 0..slowest.map(|(time, _)| *time).max().unwrap_or(0);
        while !times.is_empty() {
            let middle = times.start.midpoint(times.end);
            if count_up_to(middle) >= rank {
                times.end = middle;
            } else {
                times.start = middle + 1;
            }
        }
        times.start as f64
    }
}

impl Ratio {
    /// Returns `None` if a side has no samples, or fewer than [`BLOCKS_MIN`] blocks.
    ///
    /// # Panics
    /// If paired sides have different numbers of blocks.
    pub fn new(figure: Figure, a: &[Block], b: &[Block], pairing: Pairing) -> Option<Self> {
        assert!(pairing == Pairing::Independent || a.len() == b.len());
        let count = a.len().min(b.len());
        let middle = (figure.of(b.iter()) / figure.of(a.iter())).ln();
        if count < BLOCKS_MIN || !middle.is_finite() {
            return None;
        }

        // Equal seeds draw the same indexes on both sides.
        let of_a = resample(figure, a, 1);
        let of_b = resample(figure, b, if pairing == Pairing::Paired { 1 } else { 2 });
        let mut draws: Vec<f64> = of_a.zip(of_b).map(|(a, b)| (b / a).ln()).collect();
        draws.retain(|draw| draw.is_finite());
        draws.sort_by(f64::total_cmp);
        let cut = (draws.len() as f64 * TAIL) as usize;
        let low = *draws.get(cut)?;
        let high = *draws.iter().nth_back(cut)?;

        // With only a few blocks, resampling underestimates the variance, so widen the interval according to Student's
        // t-distribution. The polynomial approximates the ratio between the 97.5 % quantiles of the t-distribution and
        // the normal distribution. The square root applies Bessel's correction, which resampling lacks.
        let freedom = count as f64 - 1.0;
        let growth =
            (1.0 + 1.21 / freedom + 2.4 / freedom.powi(2)) * (count as f64 / freedom).sqrt();
        let widened = |end: f64| (middle + (end - middle) * growth).exp();
        Some(Self {
            low: widened(low.min(middle)),
            middle: middle.exp(),
            high: widened(high.max(middle)),
            median_pair: MedianPair::new(figure, a, b).filter(|_| pairing == Pairing::Paired),
        })
    }

    /// A side is worse if the difference exceeds `threshold` and the whole confidence interval of the difference
    /// exceeds half the threshold. For example, with 0.05, a latency ratio must be above 1.05, and its lower bound must
    /// be above 1.025. For paired blocks, the second condition is also met if the confidence interval for the median of
    /// the per-pair ratios lies above 1.05.
    pub fn verdict(self, figure: Figure, threshold: f64, is_noisy: bool) -> Verdict {
        let threshold = if is_noisy { threshold.max(NOISY_THRESHOLD) } else { threshold };
        let cost = if figure == Figure::Throughput { self.inverse() } else { self };
        let is_certain = |ratio: Self| {
            let is_confirmed =
                ratio.low > 1.0 + threshold / 2.0 || ratio.median_pair_exceeds(threshold);
            ratio.middle > 1.0 + threshold && is_confirmed
        };

        // A single stall can multiply a tail latency, and also make the confidence interval too wide to prove anything.
        // Such a large difference must never be reported as "the same".
        let is_large = self.middle.max(1.0 / self.middle) > 1.0 + 2.0 * threshold;
        // A stall on the better side can also cancel out a real difference in the overall values. The median of the
        // per-pair ratios still shows that difference.
        let may_be_hidden =
            self.median_pair_exceeds(threshold) || self.inverse().median_pair_exceeds(threshold);

        if is_certain(cost) {
            Verdict::Worse
        } else if is_certain(cost.inverse()) {
            Verdict::Better
        } else if is_noisy || is_large || may_be_hidden {
            Verdict::Unknown
        } else {
            Verdict::Same
        }
    }

    fn median_pair_exceeds(self, threshold: f64) -> bool {
        self.median_pair.is_some_and(|interval| interval.low > 1.0 + threshold)
    }

    fn inverse(self) -> Self {
        let median_pair = self.median_pair.map(MedianPair::inverse);
        Self { low: 1.0 / self.high, middle: 1.0 / self.middle, high: 1.0 / self.low, median_pair }
    }
}

impl MedianPair {
    fn new(figure: Figure, a: &[Block], b: &[Block]) -> Option<Self> {
        let of_one = |block| figure.of(std::iter::once(block));
        let mut ratios: Vec<f64> = a.iter().zip(b).map(|(a, b)| of_one(b) / of_one(a)).collect();

        // A block without samples gives no ratio.
        ratios.retain(|ratio| ratio.is_normal());
        if ratios.len() < PAIRS_MIN {
            return None;
        }
        ratios.sort_by(f64::total_cmp);

        // The number of ratios below the true median is binomial, with mean n / 2 and standard deviation √n / 2. The 1
        // is the continuity correction of the normal approximation.
        let count = ratios.len() as f64;
        let cut = ((count - 1.0 - 1.96 * count.sqrt()) / 2.0) as usize;
        Some(Self { low: *ratios.get(cut)?, high: *ratios.iter().nth_back(cut)? })
    }

    fn inverse(self) -> Self {
        Self { low: 1.0 / self.high, high: 1.0 / self.low }
    }
}

/// Computes the metric for many random selections of blocks, drawn with replacement.
fn resample(figure: Figure, blocks: &[Block], seed: u64) -> impl Iterator<Item = f64> {
    let mut random = Random::new(seed);
    (0..DRAWS).map(move |_| {
        let draw = |_| &blocks[random.below(blocks.len() as u64) as usize];
        let chosen: Vec<_> = (0..blocks.len()).map(draw).collect();
        figure.of(chosen.iter().copied())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEDIAN: Figure = Figure::Quantile(0.5);
    const P99: Figure = Figure::Quantile(0.99);

    /// Response times of a real broker at 1,000 records per second. Each line holds the times of one 250 ms interval,
    /// in µs.
    const RECORDED: &str = include_str!("../testdata/response-times.txt");

    /// Draws 30 measurements from the recording. `change` receives each measurement's index and its times in ns.
    fn turns(random: &mut Random, change: impl Fn(usize, &mut [u64])) -> Vec<Block> {
        let lines: Vec<_> = RECORDED.lines().collect();
        let turn = |number| {
            let first = random.below(lines.len() as u64 - 2) as usize;
            let words = lines[first..first + 3].iter().flat_map(|line| line.split(' '));
            let mut times: Vec<_> =
                words.map(|word| word.parse::<u64>().unwrap() * 1_000).collect();
            change(number, &mut times);

            let mut histogram = Histogram::new(2).unwrap();
            times.iter().for_each(|time| histogram.record(*time).unwrap());
            Block::new(&histogram, times.len() as f64)
        };
        (0..30).map(turn).collect()
    }

    fn verdict(figure: Figure, a: &[Block], b: &[Block]) -> Verdict {
        let threshold = if figure == P99 { 0.25 } else { 0.05 };
        Ratio::new(figure, a, b, Pairing::Paired).unwrap().verdict(figure, threshold, false)
    }

    /// Compares the recording with a modified version of itself 20 times, and counts how often the given verdict
    /// occurs.
    fn count(wanted: Verdict, figure: Figure, change: impl Fn(usize, &mut [u64])) -> usize {
        let mut random = Random::new(1);
        let attempt =
            |_| verdict(figure, &turns(&mut random, |_, _| {}), &turns(&mut random, &change));
        (0..20).map(attempt).filter(|verdict| *verdict == wanted).count()
    }

    #[test]
    fn recording_is_rarely_worse_or_better_than_itself() {
        for wanted in [Verdict::Worse, Verdict::Better] {
            assert!(count(wanted, MEDIAN, |_, _| {}) + count(wanted, P99, |_, _| {}) <= 1);
        }
    }

    #[test]
    fn stalls_in_a_fifth_of_the_turns_that_triple_the_p99_are_worse() {
        let p99 = P99.of(turns(&mut Random::new(7), |_, _| {}).iter()) as u64;
        let stall = |number: usize, times: &mut [u64]| {
            if number.is_multiple_of(5) {
                times[..150].fill(3 * p99);
            }
        };
        assert!(count(Verdict::Worse, P99, stall) >= 19);
    }

    #[test]
    fn single_long_stall_is_never_the_same() {
        let stall = |number, times: &mut [u64]| {
            if number == 3 {
                times.fill(900_000_000);
            }
        };
        assert_eq!(count(Verdict::Unknown, P99, stall), 20);
    }

    #[test]
    fn stall_of_the_host_on_side_a_does_not_hide_that_b_is_worse_in_every_turn() {
        let mut random = Random::new(1);
        let p99 = P99.of(turns(&mut random, |_, _| {}).iter()) as u64;

        // A measurement has 750 records, so 225 records per side are above its p99. B's p99 is tripled.
        let b = turns(&mut random, |_, times| times[..30].fill(3 * p99));
        let mut stalled_once = |records: usize, nanos: u64| {
            turns(&mut random, |number, times| {
                if number == 0 {
                    times[..records].fill(nanos);
                }
            })
        };

        // This stall delays too few records to change A's p99. The p99 changes only in a bootstrap draw that picks the
        // stalled measurement twice.
        let a = stalled_once(150, 100 * p99);
        assert!(Ratio::new(P99, &a, &b, Pairing::Paired).unwrap().low < 1.0);
        assert_eq!(verdict(P99, &a, &b), Verdict::Worse);

        // This stall gives A the same p99 as B.
        let a = stalled_once(750, 3 * p99);
        assert_eq!(verdict(P99, &a, &b), Verdict::Unknown);
        assert_eq!(verdict(P99, &b, &a), Verdict::Unknown);
    }

    #[test]
    fn exchanged_sides_get_the_opposite_verdict() {
        let mut random = Random::new(1);
        let fast = turns(&mut random, |_, _| {});
        let slow =
            turns(&mut random, |_, times| times.iter_mut().for_each(|time| *time += *time / 4));
        assert_eq!(verdict(MEDIAN, &fast, &slow), Verdict::Worse);
        assert_eq!(verdict(MEDIAN, &slow, &fast), Verdict::Better);
    }

    #[test]
    fn noisy_machine_hides_a_small_difference_and_no_large_one() {
        let small = Ratio { low: 1.2, middle: 1.3, high: 1.4, median_pair: None };
        let large = Ratio { low: 11.0, middle: 16.0, high: 24.0, median_pair: None };
        assert_eq!(small.verdict(MEDIAN, 0.05, true), Verdict::Unknown);
        assert_eq!(large.verdict(MEDIAN, 0.05, true), Verdict::Worse);
        assert_eq!(large.verdict(Figure::Throughput, 0.05, true), Verdict::Better);
    }

    #[test]
    fn quantile_of_blocks_equals_that_of_their_merged_histograms() {
        let mut merged = Histogram::<u64>::new(3).unwrap();
        let mut blocks = Vec::new();
        for line in RECORDED.lines() {
            let mut histogram = Histogram::new(3).unwrap();
            line.split(' ').for_each(|word| histogram.record(word.parse().unwrap()).unwrap());
            blocks.push(Block::new(&histogram, 0.0));
            merged.add(histogram).unwrap();
        }
        assert_eq!(P99.of(blocks.iter()) as u64, merged.value_at_quantile(0.99));
        assert_eq!(Ratio::new(P99, &blocks[..2], &blocks[..2], Pairing::Paired), None);
    }
}
