//! A broker cannot tell on its own whether its clock is wrong, or whether it is the only one that cannot reach the
//! bucket. So once a second, each broker sends its standing (its clock and its bucket access) to its peers, and
//! compares their standings with its own.
//!
//! - The broker's clock is confirmed if a majority of the clocks agree with it or are ahead of it. Only then does the
//!   broker expire anything by age.
//! - The broker is unfit if its clock is far from the majority's, or if it cannot use the bucket while another broker
//!   can, or if it is slow or flapping (`degraded/`). An unfit broker offers its leaderships to fit brokers, and keeps
//!   those that no other broker can take.
//!
//! A delayed message makes its sender's clock appear to be behind. That can prevent a confirmation, but can never cause
//! one.

use corelog_base::codec::{fields, variants};
use corelog_base::io::bucket::BucketError;
use corelog_base::io::time::{Monotonic, Nanos, Wall};
use corelog_base::limits::CLOCKS_APART_MS_MAX;
use corelog_base::planted::{Bug, is_planted};
use corelog_remote_log::{Job, probe};
use corelog_step::Cx;
use corelog_step::fitness::{ClockBound, Fitness};

use super::peer::Peer;

/// If a broker has been silent for this long, the bucket access in its last standing is ignored.
const ACCESS_VALID_FOR: Nanos = Nanos::from_secs(5);
/// If a peer's clock is further behind than this, the expiry of groups and transactional ids is suspended.
const FAR_BEHIND_MS: i64 = 3_600_000;
/// How long a clock or bucket fault must last before the broker counts as unfit. The delay is needed because brokers do
/// not all recover at the same moment after a bucket outage.
const UNFIT_AFTER: Nanos = Nanos::from_secs(8);
/// A lead of up to this many ms cannot be told from the delay of a message.
const LEAD_NOISE_MS: u64 = 5;
/// A larger lead is rounded up to a multiple of this, because each change is sent to all shards.
const LEAD_STEP_MS: u64 = 50;
const CHECK_PAUSE: Nanos = Nanos::from_secs(2);

/// A broker's report on its own clock and bucket access.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Standing {
    wall: Wall,
    access: Access,
    pub(super) is_unfit: bool,
}

/// The result of a broker's last check of the bucket.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Access {
    /// The broker has not checked the bucket. Checks cost bucket requests, so they run only while some broker has
    /// failures.
    Unchecked,
    Works,
    Fails,
}

fields!(Standing { wall, access, is_unfit });
variants!(Access {
    0 => Unchecked,
    1 => Works,
    2 => Fails,
});

/// A peer's standing, with its arrival time.
pub type Received = (Standing, Monotonic);

/// This broker's own standing.
#[derive(Debug, Default)]
pub struct OwnStanding {
    check: Check,
    checked: Option<Result<(), BucketError>>,
    faulty_since: Option<Monotonic>,
    /// Whether another broker could use the bucket at the last tick.
    has_peer_with_access: bool,
}

/// The check of this broker's access to the bucket.
#[derive(Debug, Default)]
enum Check {
    #[default]
    Idle,
    DueAt(Monotonic),
    Running(Job<Result<(), BucketError>>),
}

impl OwnStanding {
    /// Schedules a bucket check, unless one is already scheduled or running.
    pub fn doubt_bucket(&mut self, now: Monotonic) {
        if matches!(self.check, Check::Idle) {
            self.check = Check::DueAt(now + CHECK_PAUSE);
        }
    }

    /// Compares this broker with its peers. `is_degraded` means that this broker is slow or flapping.
    pub fn on_tick(
        &mut self,
        cx: &Cx<'_>,
        peers: &[&Peer],
        is_degraded: bool,
    ) -> (Standing, Fitness) {
        let now = cx.now.monotonic;
        let latest = || peers.iter().filter_map(|peer| peer.standing());
        let has_peer_with = |access| {
            latest().any(|(standing, arrival)| {
                standing.access == access && now < arrival + ACCESS_VALID_FOR
            })
        };
        self.has_peer_with_access = has_peer_with(Access::Works);
        if latest().next().is_some() {
            self.advance_check(cx, has_peer_with(Access::Fails));
        }

        let clocks = Clocks::compare(cx, latest());
        let is_faulty = clocks.is_own_wrong() || self.bucket_failure().is_some();
        self.faulty_since = is_faulty.then(|| self.faulty_since.unwrap_or(now));
        let is_unfit =
            is_degraded || self.faulty_since.is_some_and(|since| now >= since + UNFIT_AFTER);

        // Whole seconds, because each change is sent to all shards.
        let tolerated_ms =
            (cx.now.wall_offset_ms() / 1_000 * 1_000).saturating_add(CLOCKS_APART_MS_MAX);
        let is_ahead = clocks.is_own_wrong() && !clocks.is_own_confirmed();
        let fitness = Fitness {
            clock_bound: if is_ahead {
                ClockBound::Ahead
            } else {
                ClockBound::OffsetMsMax(tolerated_ms)
            },
            clock_lead_ms: own_lead_ms(cx, peers),
            is_clock_confirmed: clocks.is_own_confirmed() || is_planted(Bug::OwnClockTrusted),
            is_clock_wrong: clocks.is_own_wrong(),
            is_peer_far_behind: clocks.lead_ms_min < -FAR_BEHIND_MS,
            unfit: Vec::from_iter(is_unfit.then_some(cx.config.broker)),
        };
        (Standing { wall: cx.now.wall, access: self.access(), is_unfit }, fitness)
    }

    /// Why this broker cannot use the bucket. Reported only if another broker can use it.
    pub fn bucket_failure(&self) -> Option<&BucketError> {
        self.checked.as_ref()?.as_ref().err().filter(|_| self.has_peer_with_access)
    }

    fn access(&self) -> Access {
        match self.checked {
            None => Access::Unchecked,
            Some(Ok(())) => Access::Works,
            Some(Err(_)) => Access::Fails,
        }
    }

    fn advance_check(&mut self, cx: &Cx<'_>, has_failing_peer: bool) {
        let now = cx.now.monotonic;
        let record = cx.view.state().bucket().filter(|record| record.generation > 0);
        let Some(record) = record else { return };
        if self.access() == Access::Fails || has_failing_peer {
            self.doubt_bucket(now);
        }

        match &mut self.check {
            Check::Idle => self.checked = None,
            Check::DueAt(at) if now < *at => {}
            Check::DueAt(_) => {
                let bucket = cx.bucket.at(&record.url);
                let check = probe::check_access(bucket, record.generation, record.is_owner());
                self.check = Check::Running(Job::new(check));
            }
            Check::Running(job) => {
                if let Some(result) = job.poll() {
                    self.checked = Some(result);
                    self.check = Check::Idle;
                }
            }
        }
    }
}

/// How far this broker's clock is ahead of the slowest one. A delayed standing looks like a slow clock, so the less
/// delayed of each broker's two samples counts.
fn own_lead_ms(cx: &Cx<'_>, peers: &[&Peer]) -> u64 {
    let leads =
        peers.iter().filter_map(|peer| peer.standings().map(|it| peer_lead_ms(cx, it)).max());
    match leads.fold(0, i64::min).unsigned_abs() {
        ..=LEAD_NOISE_MS => 0,
        lead_ms => (lead_ms + LEAD_NOISE_MS).next_multiple_of(LEAD_STEP_MS),
    }
}

/// The other broker's clock minus this broker's. Its time is extrapolated with the monotonic clock, so a jump in the local
/// clock is detected immediately.
fn peer_lead_ms(cx: &Cx<'_>, (standing, arrival): Received) -> i64 {
    let elapsed_ms = (cx.now.monotonic - arrival).as_millis();
    standing.wall.0.saturating_add_unsigned(elapsed_ms).saturating_sub(cx.now.wall.0)
}

/// Broker counts, grouped by how their clocks compare with this broker's.
struct Clocks {
    /// Number of all brokers, including those that have sent no standing.
    all: usize,
    /// Number of brokers whose clock agrees with this broker's, including this broker.
    agreeing: usize,
    ahead: usize,
    behind: usize,
    /// The slowest clock minus this broker's clock.
    lead_ms_min: i64,
}

impl Clocks {
    fn compare(cx: &Cx<'_>, standings: impl Iterator<Item = Received>) -> Self {
        // A new or joining broker has no metadata yet, and its own clock must not count as a majority.
        let registered = cx.view.state().brokers().count();
        let all = if registered == 0 { 2 } else { registered };
        let mut clocks = Self { all, agreeing: 1, ahead: 0, behind: 0, lead_ms_min: 0 };
        for lead_ms in standings.map(|received| peer_lead_ms(cx, received)) {
            clocks.lead_ms_min = clocks.lead_ms_min.min(lead_ms);
            match lead_ms {
                _ if lead_ms > CLOCKS_APART_MS_MAX => clocks.ahead += 1,
                _ if lead_ms < -CLOCKS_APART_MS_MAX => clocks.behind += 1,
                _ => clocks.agreeing += 1,
            }
        }
        clocks
    }

    /// Whether a record that has expired here has also expired for a majority.
    fn is_own_confirmed(&self) -> bool {
        2 * (self.agreeing + self.ahead) > self.all
    }

    /// Whether this broker's clock counts as wrong. The median clock is never considered wrong, and is always
    /// confirmed, so some broker can always expire records. In a tie the slower clocks win, since they keep records
    /// longer.
    fn is_own_wrong(&self) -> bool {
        2 * self.behind >= self.all.max(1) || 2 * self.ahead > self.all
    }
}
