//! Quotas: broker-wide limits on the load from each user and client id.
//!
//! Every shard keeps an allowance for each user and client id, and each allowance has the full broker-wide rate. A
//! shard charges its own usage immediately and reports that usage to the other shards, which charge it too. The limit
//! therefore holds no matter how the load is spread. A request runs unless the allowance is in debt, and is charged
//! afterwards. A session that has a quota keeps its state in a meter.
//!
//! | Request | Behavior while in debt |
//! | --- | --- |
//! | from a native client | pauses its connection for at most 250 ms. Beyond that it gets `QuotaExceeded`, with the time to wait |
//! | a Kafka client's batch | pauses its connection. The batch is refused if it would time out first |
//! | Kafka Fetch or ShareFetch | pauses its connection for at most 1 s. Then it gets no records, and the time to wait |
//! | any other Kafka request | pauses its connection for at most 1 s. Then it runs and is charged, as in Kafka |
//! | a batch with level `none` | pauses its connection for as long as necessary, because the client would not resend it |
//!
//! `bucket` does the arithmetic, and `allowances` handles the reports. `payers` finds the quotas that apply to a
//! session, `demand` determines the quotas that each request needs, and `readers` charges disk and bucket reads.

mod allowances;
mod bucket;
mod demand;
mod paid_pairs;
mod payers;
mod readers;

use std::collections::BTreeSet;

use corelog_api::{Batch, Caller, Dialect, Refusal, Reply, Request, Subject};
use corelog_base::io::connection::Conn;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::limits::RETRY_AFTER_MS;
use corelog_base::log_limit::OncePerMinute;
use corelog_kafka::message::{Api, FetchRequest, ShareFetchRequest};
use corelog_protocol::ErrorCode;
use corelog_protocol::access::{Principal, QuotaKind};
use corelog_step::Cx;
use corelog_step::message::QuotaUse;

use self::allowances::{Allowances, Rate};
use self::demand::Demand;
use self::paid_pairs::PaidPairs;
use self::payers::Payers;
pub use self::readers::ReaderId;
use self::readers::Readers;
use super::session::table::Sessions;
use super::session::{Phase, Role, Session, Wait};

/// A native connection is paused for at most this long, and is then read for the same length of time. Heartbeats that
/// are queued behind other requests can then get through. Without them, the client would suspect the broker after
/// 500 ms.
const NATIVE_PAUSE_MAX: Nanos = Nanos::from_millis(250);

/// A Kafka request other than Produce is paused for at most this long. The limit keeps the client from timing out, lets
/// queued heartbeats get through, and lets the broker notice when the client has disconnected.
const KAFKA_PAUSE_MAX: Nanos = Nanos::from_secs(1);

/// A pause lasts this much longer than the debt, so that the resumed connections can run more than one small request.
const PAUSE_SLACK: Nanos = Nanos::from_millis(5);

/// A client is never told to wait longer than this, so that it soon notices a raised quota.
const ADVISED_WAIT_MS_MAX: u64 = 10_000;

/// The client id of a broker's admin port. In a cluster without a key, this client id is exempt from quotas, so that a
/// default quota cannot slow down the metrics.
const ADMIN_PORT_CLIENT_ID: &str = "corelog-admin";

/// The quotas' state on one shard.
#[derive(Debug, Default)]
pub struct Quotas {
    allowances: Allowances,
    readers: Readers,
    paused: BTreeSet<Pause>,
    /// The time of the next usage report or the end of the earliest pause, whichever comes first. May be earlier than
    /// necessary.
    wake_at: Option<Monotonic>,
    warning: OncePerMinute,
}

/// A paused connection. If several pauses end at the same time, the least recently served connection resumes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Pause {
    until: Monotonic,
    served_at: Monotonic,
    conn: Conn,
}

/// Why a request does not run now.
pub enum Throttled {
    /// The request stays in its buffer until the debt is paid.
    Paused,
    Refused(Refusal),
}

/// The decision on a Kafka request.
pub(super) enum KafkaAdmission {
    Run(Demand),
    Pause,
    /// The Fetch is answered without records. The request is not charged, because otherwise polling consumers could
    /// keep their principal in debt.
    WithholdRecords,
}

/// The quota state of one session.
#[derive(Debug)]
pub struct Meter {
    payers: Payers,
    /// When the session's last request was charged.
    served_at: Monotonic,
    /// For native clients, the end of the latest period during which the connection may be paused.
    may_pause_until: Option<Monotonic>,
    /// For Kafka clients, the time at which the next request's pause ends. `None` until that request runs into a debt.
    kafka_deadline: Option<Monotonic>,
    /// The session's entry in [`Quotas::paused`].
    pause: Option<Pause>,
    paid_pairs: PaidPairs,
}

impl Meter {
    fn new(payers: Payers) -> Self {
        Self {
            payers,
            served_at: Monotonic(0),
            may_pause_until: None,
            kafka_deadline: None,
            pause: None,
            paid_pairs: PaidPairs::default(),
        }
    }

    /// Returns the time until which a request may wait in its buffer.
    ///
    /// A native connection alternates between two periods. For up to 250 ms, it may be paused. For the next 250 ms, its
    /// requests are refused if the client is in debt.
    fn pause_deadline(&mut self, now: Monotonic, request: &Request) -> Monotonic {
        if let Request::Produce(produce) = request {
            let timeout = Nanos::from_millis(produce.header.timeout_ms.into());
            match (produce.dialect, &produce.batch) {
                _ if !produce.header.durability.is_acknowledged() => return Monotonic::NEVER,
                (Dialect::Kafka { .. }, Batch::Received { last_byte_at, .. }) => {
                    return *last_byte_at + timeout;
                }
                _ => {}
            }
        }
        self.may_pause_until.take_if(|until| *until + NATIVE_PAUSE_MAX <= now);
        *self.may_pause_until.get_or_insert(now + NATIVE_PAUSE_MAX)
    }
}

impl Quotas {
    fn plan_wake(&mut self) {
        let first_end = self.paused.first().map(|pause| pause.until);
        self.wake_at = [first_end, self.allowances.report_at()].into_iter().flatten().min();
    }

    /// Gives a session the quotas that currently apply to it. Holders of the cluster key and other brokers have no
    /// quotas.
    #[inline(never)]
    pub(crate) fn review(&mut self, cx: &Cx<'_>, session: &mut Session) {
        session.is_meter_outdated = false;
        let is_open_client = session.role == Role::Client && session.phase == Phase::Open;
        let is_admin_port = *session.usage.name == *ADMIN_PORT_CLIENT_ID;
        let user = match session.grants.subject() {
            Some(Subject::User { principal, .. }) => Some(principal),
            Some(Subject::Unsecured(_)) if is_open_client && !is_admin_port => None,
            _ => return,
        };

        let payers = Payers::acquire(cx, &mut self.allowances, user, &session.usage.name);
        match &mut session.meter {
            _ if payers.is_unlimited() => self.detach(cx, session),
            Some(meter) => {
                std::mem::replace(&mut meter.payers, payers).release(cx, &mut self.allowances)
            }
            None => session.meter = Some(Box::new(Meter::new(payers))),
        }
        self.plan_wake();
    }

    /// Stops metering a session that has closed or no longer has a quota.
    pub fn detach(&mut self, cx: &Cx<'_>, session: &mut Session) {
        let Some(meter) = session.meter.take() else { return };
        if let Some(pause) = meter.pause {
            self.paused.remove(&pause);
        }
        meter.payers.release(cx, &mut self.allowances);
        self.plan_wake();
    }

    /// Returns false if a session's first login would put its principal over the connection limit.
    pub(crate) fn admit_login(
        &mut self,
        cx: &mut Cx<'_>,
        session: &Session,
        principal: &Principal,
    ) -> bool {
        let is_first = session.grants.subject().is_none();
        if !is_first || cx.view.access().limit(principal, QuotaKind::Connections).is_none() {
            return true;
        }

        let id = self.allowances.open(cx, &principal.clone().into());
        // A replacement connection may exceed the limit by one, because the old connection is still counted.
        let added = i64::from(session.greeting.replaces == 0);
        let allowance = self.allowances.get_mut(id);
        if allowance.excess_connections(added) > 0 {
            cx.counters.quota_connections_refused += 1;
            if self.warning.is_due(cx.now.monotonic) {
                let principal = principal.as_str();
                tracing::info!(?principal, "refusing a login: the connection quota is used up");
            }
            return false;
        }
        allowance.add_recent_login(cx.now.monotonic, session.conn);
        true
    }

    fn pause(&mut self, cx: &mut Cx<'_>, conn: Conn, meter: &mut Meter, end: Monotonic) {
        cx.counters.quota_pauses += 1;
        let pause = Pause { until: end + PAUSE_SLACK, served_at: meter.served_at, conn };
        if let Some(earlier) = meter.pause.replace(pause) {
            self.paused.remove(&earlier);
        }
        self.paused.insert(pause);
        self.plan_wake();
    }

    /// Charges the usage of a request that has started.
    #[inline]
    pub fn charge(&mut self, cx: &Cx<'_>, session: &mut Session, demand: &Demand) {
        let Some(meter) = &mut session.meter else { return };
        let report_at = self.allowances.report_at();
        for rate in Rate::ALL {
            if let Some(units) = demand.units[rate as usize] {
                meter.payers.charge(cx, &mut self.allowances, rate, units);
                meter.served_at = cx.now.monotonic;
            }
        }
        for &pair in &demand.new_pairs {
            meter.paid_pairs.insert(pair);
        }
        if self.allowances.report_at() != report_at {
            self.plan_wake();
        }
    }

    /// Decides whether to admit a Kafka request, before it is decoded. May be called several times for the same
    /// request.
    pub(super) fn admit_kafka(
        &mut self,
        cx: &mut Cx<'_>,
        session: &mut Session,
        key: i16,
    ) -> KafkaAdmission {
        let (demand, now) = (Demand::of_kafka(key), cx.now.monotonic);
        if let Some(meter) = &mut session.meter
            && let Some((_, paid_at)) = demand.debt(&meter.payers.balance(&self.allowances), now)
        {
            let deadline = *meter.kafka_deadline.get_or_insert(now + KAFKA_PAUSE_MAX);
            if now < deadline {
                self.pause(cx, session.conn, meter, paid_at.min(deadline));
                return KafkaAdmission::Pause;
            }
            if [FetchRequest::KEY, ShareFetchRequest::KEY].contains(&key) {
                return KafkaAdmission::WithholdRecords;
            }
        }
        KafkaAdmission::Run(demand)
    }

    /// Called when a Kafka request has started. Applies the last admission decision to that request.
    pub(super) fn begin_kafka(
        &mut self,
        cx: &mut Cx<'_>,
        session: &mut Session,
        admission: &KafkaAdmission,
    ) {
        if let Some(meter) = &mut session.meter {
            meter.kafka_deadline = None;
        }
        match admission {
            KafkaAdmission::Run(demand) => self.charge(cx, session, demand),
            KafkaAdmission::WithholdRecords => {
                cx.counters.quota_refusals += 1;
                if let Some(kafka) = &mut session.kafka {
                    kafka.withhold_records();
                }
            }
            KafkaAdmission::Pause => unreachable!("a paused request does not begin"),
        }
    }

    /// Caps a fetch that was translated from a Kafka client's request.
    pub(crate) fn limit_fetch(&self, session: &Session, request: &mut Request) {
        if let Some(meter) = &session.meter {
            demand::limit_fetch(&meter.payers.balance(&self.allowances), request);
        }
    }

    /// Kafka's `throttle_time_ms` for a Produce response.
    #[inline]
    pub(crate) fn produce_throttle_ms(&self, now: Monotonic, session: &Session) -> i32 {
        self.throttle_ms(now, session, Rate::BytesIn)
    }

    /// Kafka's `throttle_time_ms` for a Fetch response.
    #[inline]
    pub(crate) fn fetch_throttle_ms(&self, now: Monotonic, session: &Session) -> i32 {
        self.throttle_ms(now, session, Rate::BytesOut)
    }

    #[inline]
    fn throttle_ms(&self, now: Monotonic, session: &Session, bytes: Rate) -> i32 {
        let Some(meter) = &session.meter else { return 0 };
        let balance = meter.payers.balance(&self.allowances);
        let paid_at = balance
            .paid_at(bytes)
            .max(balance.paid_at(Rate::Requests))
            .max(balance.paid_at(Rate::Work));
        advised_wait_ms(now, paid_at).cast_signed()
    }

    /// Charges a reply's records against the bytes-out quota and the work quota.
    pub(super) fn charge_reply(
        &mut self,
        cx: &Cx<'_>,
        sessions: &Sessions,
        conn: Conn,
        reply: &Reply,
    ) {
        if let Some(meter) = sessions.get(conn).and_then(|session| session.meter.as_ref()) {
            let bytes = demand::record_bytes(reply);
            meter.payers.charge(cx, &mut self.allowances, Rate::BytesOut, bytes);
            meter.payers.charge(
                cx,
                &mut self.allowances,
                Rate::Work,
                demand::read_work(reply, bytes),
            );
            self.plan_wake();
        }
    }

    #[inline]
    pub fn next_wake(&self) -> Option<Monotonic> {
        self.wake_at
    }
}

/// Enforces the quotas on connections by pausing, resuming and closing them.
pub struct Metering<'a> {
    pub(super) sessions: &'a mut Sessions,
    pub(super) quotas: &'a mut Quotas,
}

impl Metering<'_> {
    /// Decides whether to admit a request from a metered session, before `dispatch`. The caller then passes the demand
    /// to [`Self::charge`]. If the request has to wait for something else, the caller skips that call, so that the
    /// request is charged only once.
    ///
    /// # Errors
    /// The request is refused, or its connection must pause.
    #[inline]
    pub fn admit(
        &mut self,
        cx: &mut Cx<'_>,
        caller: Caller,
        request: &mut Request,
    ) -> Result<Demand, Throttled> {
        let session = caller.conn().and_then(|conn| self.sessions.get_mut(conn));
        let Some(Session { conn, meter: Some(meter), .. }) = session else {
            return Ok(Demand::default());
        };
        let balance = &meter.payers.balance(&self.quotas.allowances);
        let now = cx.now.monotonic;
        let demand = Demand::limit_and_measure(cx, balance, &meter.paid_pairs, request);
        let Some((rate, paid_at)) = demand.debt(balance, now) else { return Ok(demand) };
        if self.quotas.warning.is_due(now) {
            let entity = balance.entity(rate).map(ToString::to_string).unwrap_or_default();
            let quota = rate.kind().name();
            tracing::info!(?entity, quota, "throttling a client: it exceeds its quota");
        }
        if paid_at <= meter.pause_deadline(now, request) {
            self.quotas.pause(cx, *conn, meter, paid_at);
            return Err(Throttled::Paused);
        }
        cx.counters.quota_refusals += 1;
        let retry_after_ms = advised_wait_ms(now, paid_at).max(RETRY_AFTER_MS);
        Err(Throttled::Refused(Refusal { retry_after_ms, ..refusal_of(rate) }))
    }

    #[inline]
    pub fn charge(&mut self, cx: &Cx<'_>, caller: Caller, demand: &Demand) {
        if let Some(session) = caller.conn().and_then(|conn| self.sessions.get_mut(conn)) {
            self.quotas.charge(cx, session, demand);
        }
    }

    /// Charges a connection for the shard's recent work. `work_before` is the shard's work total before that work
    /// began.
    #[inline]
    pub fn charge_work(&mut self, cx: &Cx<'_>, conn: Conn, work_before: u64) {
        if let Some(meter) = self.sessions.get(conn).and_then(|session| session.meter.as_ref()) {
            meter.payers.charge(
                cx,
                &mut self.quotas.allowances,
                Rate::Work,
                cx.work.total() - work_before,
            );
            self.quotas.plan_wake();
        }
    }

    /// Applies the usage reported by another shard.
    pub fn on_quota_uses(&mut self, cx: &mut Cx<'_>, uses: &[QuotaUse]) {
        for used in uses {
            for conn in self.quotas.allowances.on_report(cx, used) {
                cx.counters.quota_connections_refused += 1;
                self.sessions.close(cx, conn, true);
            }
        }
    }

    /// Applies changed quotas to a session. Called while reviewing all sessions. Lowering a connection limit does not
    /// close any connection.
    pub(super) fn review(&mut self, cx: &Cx<'_>, conn: Conn) {
        self.end_pause(conn);
        let Some(session) = self.sessions.answerable(conn) else { return };
        self.quotas.review(cx, session);
    }

    /// Sends the report that is due, and resumes the connections whose pause is over.
    pub fn wake(&mut self, cx: &mut Cx<'_>) {
        self.quotas.allowances.report(cx);
        while let Some(&Pause { until, conn, .. }) = self.quotas.paused.first()
            && until <= cx.now.monotonic
        {
            self.quotas.paused.pop_first();
            self.end_pause(conn);
        }
        self.quotas.plan_wake();
    }

    /// Gives a paused connection a turn, in which its request goes through admission again.
    fn end_pause(&mut self, conn: Conn) {
        let Some(session) = self.sessions.answerable(conn) else { return };
        if let Some(pause) = session.meter.as_mut().and_then(|meter| meter.pause.take()) {
            self.quotas.paused.remove(&pause);
        }
        if session.wait == Wait::Quota {
            session.wait = Wait::Turn;
            self.sessions.queue_turn(conn);
        }
    }
}

fn advised_wait_ms(now: Monotonic, paid_at: Monotonic) -> u32 {
    (paid_at - now).as_millis().min(ADVISED_WAIT_MS_MAX) as u32
}

fn refusal_of(rate: Rate) -> Refusal {
    let message = match rate {
        Rate::BytesIn => "the client exceeds its bytes-in quota on this broker",
        Rate::BytesOut | Rate::BytesRead => "the client exceeds its bytes-out quota on this broker",
        Rate::Requests => "the client exceeds its requests quota on this broker",
        Rate::Work => "the client exceeds its cpu-percent quota on this broker",
        Rate::ProducerIds => {
            "the client exceeds its producer-ids quota on this broker: reuse producers"
        }
    };
    Refusal::new(ErrorCode::QuotaExceeded, message)
}
