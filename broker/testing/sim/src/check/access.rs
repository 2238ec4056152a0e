//! I20 and I21: checks the bytes that shards send to the intruder, at the moment they are sent.
//!
//! ACL rules can change while a request is outstanding, so a response is correct if it is consistent with any table
//! that the broker has had since the request began to arrive.
//!
//! | Observed | Must hold |
//! | --- | --- |
//! | a login succeeds | the user had this password |
//! | a request is served | the connection has logged in, and the user had every permission that the request needs |
//! | a request is denied | the user lacked one of these permissions |
//! | a response contains a name that its request does not | the user had permission to describe it |
//! | a batch is on a disk | the user had permission to write it |
//! | a connection is open, or a request is waiting | the user had the password, or the permissions, within the last second |

use std::collections::BTreeMap;
use std::net::IpAddr;

use corelog_base::io::time::Wall;
use corelog_controller::access::AccessTable;
use corelog_kafka::KafkaError;
use corelog_kafka::message::{SaslAuthenticateRequest, decode_response};
use corelog_protocol::access::Operation;
use corelog_protocol::frame::FrameKind;

use super::attempts::{Attempt, NAMES, Outcome, Purpose, native_outcome};
use super::disks::Disks;
use super::rules::{AppliedTables, Right, allows};
use crate::counts::Counts;
use crate::kafka::{LOGIN_END, SASL_VERSION, correlation_of, take_message};
use crate::trace::{Checked, Violation};
use crate::users::{INTRUDER, Password, SCRAM};
use crate::wiretap::Wiretap;

const MILLIS: u64 = 1_000_000;
/// I21: a revocation takes effect within this time.
const REVOCATION: u64 = 1_000 * MILLIS;
/// Minimum interval between checks of a broker's open connections.
const LOOK_INTERVAL: u64 = 50 * MILLIS;

#[derive(Debug, Default)]
pub struct AccessCheck {
    brokers: BTreeMap<usize, Broker>,
    /// The intruder's connections, by stream, until their broker closes them.
    sessions: BTreeMap<usize, Session>,
    /// The produce requests that no table has allowed.
    forbidden_writes: Vec<Attempt>,
    /// The wall clock of all brokers at virtual time 0, in ms. `None` if their clocks jump.
    wall_start_ms: Option<i64>,
}

#[derive(Debug, Default)]
struct Broker {
    tables: AppliedTables,
    /// The table version that this broker was confirmed to the operator as having applied. The guarantee survives a
    /// restart.
    confirmed_version: u64,
    /// When the process last resumed from a pause. A paused process cannot act on a revocation.
    resumed_at: u64,
    next_look_at: u64,
}

#[derive(Debug)]
struct Session {
    broker: usize,
    address: IpAddr,
    password: Password,
    /// `None` until the first byte reaches a shard.
    first_arrival: Option<Arrival>,
    is_logged_in: bool,
    /// Bytes that the client has sent but that have not reached the shard yet.
    bytes_in_flight: usize,
    answers: Answers,
    /// The intruder has only one outstanding request per connection.
    open: Option<OpenRequest>,
}

/// Bytes from the shard that do not form a complete response yet.
#[derive(Debug)]
enum Answers {
    Native(Wiretap),
    Kafka(Vec<u8>),
}

#[derive(Debug)]
struct OpenRequest {
    attempt: Attempt,
    bytes: Vec<u8>,
    /// `None` if no byte has reached the shard since the request was sent.
    arrival: Option<Arrival>,
    /// When the last byte reached the shard.
    complete_at: Option<u64>,
}

/// The start of the period whose tables may justify a response.
#[derive(Clone, Copy, Debug)]
struct Arrival {
    at: u64,
    /// [`Broker::confirmed_version`] at that time.
    version_min: u64,
}

/// A complete message from a shard.
enum Answer {
    LoggedIn,
    /// Holds the response bytes that may contain names.
    ToRequest(Outcome, Vec<u8>),
}

/// Broker events.
impl AccessCheck {
    pub fn set_wall_start(&mut self, wall_start_ms: Option<i64>) {
        self.wall_start_ms = wall_start_ms;
    }

    /// A new process has started.
    pub fn on_start(&mut self, broker: usize) {
        self.brokers.entry(broker).or_default().tables = AppliedTables::default();
        self.sessions
            .retain(|_, session| session.broker != broker || session.first_arrival.is_none());
    }

    pub fn on_resumed(&mut self, broker: usize, now: u64) {
        self.brokers.entry(broker).or_default().resumed_at = now;
    }

    /// The response to a change has confirmed that this broker has applied at least this version.
    pub fn on_confirmed(&mut self, broker: usize, version: u64) {
        let confirmed = &mut self.brokers.entry(broker).or_default().confirmed_version;
        *confirmed = version.max(*confirmed);
    }

    /// Records a shard's table. Must be called before the step's effects are executed.
    pub fn on_step(&mut self, (broker, shard): (usize, usize), now: u64, table: &AccessTable) {
        self.brokers.entry(broker).or_default().tables.on_step(shard, now, table);
    }

    /// Checks I21 for the open connections and waiting requests of a running broker.
    pub fn check_revocations(&mut self, number: usize, now: u64, counts: &mut Counts) -> Checked {
        let broker = self.brokers.entry(number).or_default();
        if now < broker.next_look_at.max(broker.resumed_at + REVOCATION) {
            return Ok(());
        }
        broker.next_look_at = now + LOOK_INTERVAL;
        let last_second = Arrival { at: now - REVOCATION, version_min: 0 };
        let sessions = self.sessions.iter().filter(|(_, session)| session.broker == number);
        for (stream, session) in sessions.filter(|(_, session)| session.is_logged_in) {
            counts.one("checked I21 open connections");
            if !self.had_password(session, last_second) {
                let text = format!("broker {number} keeps stream {stream}, whose password is gone");
                return Err(Violation::new("I21", text));
            }
            let has_waited =
                |open: &&OpenRequest| open.complete_at.is_some_and(|at| at < last_second.at);
            let Some(OpenRequest { attempt, .. }) = session.open.as_ref().filter(has_waited) else {
                continue;
            };
            for right in attempt.lasting_needs() {
                counts.one("checked I21 waiting requests");
                if !self.had_right(session, last_second, right) {
                    let purpose = attempt.purpose;
                    let text = format!(
                        "broker {number} lets {purpose:?} of stream {stream} wait without {right:?}"
                    );
                    return Err(Violation::new("I21", text));
                }
            }
        }
        Ok(())
    }

    /// I20: no disk has ever had a batch that was not allowed.
    pub fn check_disks(&self, disks: &Disks, counts: &mut Counts) -> Checked {
        for Attempt { topic, partition, batch, correlation, .. } in &self.forbidden_writes {
            counts.one("checked I20 forbidden batches");
            if disks.has_had_batch_in(*partition, batch) {
                let text = format!("the forbidden batch of request {correlation} is in {topic}");
                return Err(Violation::new("I20", text));
            }
        }
        Ok(())
    }

    fn tables(&self, session: &Session, from: Arrival) -> impl Iterator<Item = &AccessTable> {
        let tables = self.brokers[&session.broker].tables.since(from.at);
        tables.filter(move |table| table.version() >= from.version_min)
    }

    fn had_right(&self, session: &Session, from: Arrival, right: Right) -> bool {
        self.tables(session, from).any(|table| allows(table, INTRUDER, session.address, right))
    }

    /// Whether the user's passwords are unchanged since the login. A revoked session may stay open briefly, without
    /// permissions.
    fn is_login_intact(&self, session: &Session) -> bool {
        let Some(start) = session.first_arrival.filter(|_| session.is_logged_in) else {
            return false;
        };
        let mut versions = self.tables(session, start).map(|table| table.credentials(INTRUDER));
        let newest = versions.next();
        versions.all(|credentials| Some(credentials) == newest)
    }

    /// The expiry of a previous password is considered only if the clocks are steady.
    fn had_password(&self, session: &Session, from: Arrival) -> bool {
        let wall = Wall(self.wall_start_ms.map_or(i64::MIN, |ms| ms + (from.at / MILLIS) as i64));
        let users = self.tables(session, from).filter_map(|table| table.credentials(INTRUDER));
        let mut accepted = users.flat_map(|credentials| credentials.accepted(SCRAM, wall));
        accepted.any(|credential| session.password.matches(&credential.verifier))
    }
}

/// Connection events. Each method ignores the streams of other clients.
impl AccessCheck {
    /// The intruder has dialed a broker, and will log in with this password.
    pub fn on_dialed(
        &mut self,
        stream: usize,
        broker: usize,
        address: IpAddr,
        password: Password,
        is_kafka: bool,
    ) {
        let answers =
            if is_kafka { Answers::Kafka(Vec::new()) } else { Answers::Native(Wiretap::default()) };
        let session = Session {
            broker,
            address,
            password,
            first_arrival: None,
            is_logged_in: false,
            bytes_in_flight: 0,
            answers,
            open: None,
        };
        self.sessions.insert(stream, session);
    }

    /// The intruder is about to send these bytes as a request.
    pub fn on_attempt(&mut self, stream: usize, attempt: Attempt, bytes: &[u8]) {
        if let Some(session) = self.sessions.get_mut(&stream) {
            let bytes = bytes.to_vec();
            session.open = Some(OpenRequest { attempt, bytes, arrival: None, complete_at: None });
        }
    }

    pub fn on_client_sends(&mut self, stream: usize, bytes: usize) {
        if let Some(session) = self.sessions.get_mut(&stream) {
            session.bytes_in_flight += bytes;
        }
    }

    pub fn on_arrival(&mut self, stream: usize, now: u64, bytes: usize) {
        let Some(session) = self.sessions.get_mut(&stream) else { return };
        let version_min = self.brokers[&session.broker].confirmed_version;
        let arrival = Arrival { at: now, version_min };
        session.first_arrival.get_or_insert(arrival);
        session.bytes_in_flight -= bytes;
        if let Some(open) = &mut session.open {
            open.arrival.get_or_insert(arrival);
            open.complete_at = (session.bytes_in_flight == 0).then_some(now);
        }
    }

    pub fn on_shard_sends(&mut self, stream: usize, bytes: &[u8], counts: &mut Counts) -> Checked {
        let Some(mut session) = self.sessions.remove(&stream) else { return Ok(()) };
        for answer in session.read_answers(bytes) {
            let checked = match answer {
                Answer::LoggedIn => self.judge_login(&mut session, counts),
                Answer::ToRequest(outcome, bytes) => {
                    let open = session.open.take().expect("an answer has its request");
                    self.note_write(&session, &open);
                    self.judge_answer(&session, &open, outcome, counts)
                        .and_then(|()| self.judge_names(&session, &open, &bytes, counts))
                }
            };
            checked.map_err(|text| {
                Violation::new("I20", format!("broker {}, stream {stream}: {text}", session.broker))
            })?;
        }
        self.sessions.insert(stream, session);
        Ok(())
    }

    /// The shard has closed a connection, or has learned that it was closed.
    pub fn on_closed(&mut self, stream: usize) {
        if let Some(session) = self.sessions.remove(&stream)
            && let Some(open) = &session.open
        {
            self.note_write(&session, open);
        }
    }

    fn note_write(&mut self, session: &Session, open: &OpenRequest) {
        let (Purpose::Produce, Some(arrival)) = (open.attempt.purpose, open.arrival) else {
            return;
        };
        let had_right = |right| self.had_right(session, arrival, right);
        if !session.is_logged_in || !open.attempt.needs().into_iter().all(had_right) {
            self.forbidden_writes.push(open.attempt.clone());
        }
    }

    fn judge_login(&self, session: &mut Session, counts: &mut Counts) -> Result<(), String> {
        counts.one("checked I20 logins");
        session.is_logged_in = true;
        match session.first_arrival.is_some_and(|arrival| self.had_password(session, arrival)) {
            true => Ok(()),
            false => {
                Err(format!("a login succeeds with the wrong password {:?}", session.password))
            }
        }
    }

    fn judge_answer(
        &self,
        session: &Session,
        open: &OpenRequest,
        outcome: Outcome,
        counts: &mut Counts,
    ) -> Result<(), String> {
        let (purpose, needs) = (open.attempt.purpose, open.attempt.needs());
        let arrival = open.arrival.ok_or("a request is answered before its arrival")?;
        match outcome {
            Outcome::Served if !session.is_logged_in => {
                Err(format!("{purpose:?} is served without a login"))
            }
            Outcome::Served => {
                counts.one(served_name(purpose));
                match needs.iter().find(|right| !self.had_right(session, arrival, **right)) {
                    Some(right) => Err(format!("{purpose:?} is served without {right:?}")),
                    None => Ok(()),
                }
            }
            Outcome::Denied => {
                counts.one("checked I20 denials");
                let allows_all = |table: &AccessTable| {
                    needs.iter().all(|right| allows(table, INTRUDER, session.address, *right))
                };
                match self.is_login_intact(session) && self.tables(session, arrival).all(allows_all)
                {
                    true => Err(format!("{purpose:?} is denied in spite of {needs:?}")),
                    false => Ok(()),
                }
            }
            Outcome::Failed => Ok(()),
        }
    }

    fn judge_names(
        &self,
        session: &Session,
        open: &OpenRequest,
        answer: &[u8],
        counts: &mut Counts,
    ) -> Result<(), String> {
        let (purpose, Some(arrival)) = (open.attempt.purpose, open.arrival) else { return Ok(()) };
        for (kind, name) in NAMES {
            if !contains(answer, name) || contains(&open.bytes, name) {
                continue;
            }
            counts.one("checked I20 names");
            let may = |operation| self.had_right(session, arrival, Right { operation, kind, name });
            // An assignment lists the topics that the member may read, even if an ACL rule denies Describe.
            let is_member = matches!(purpose, Purpose::Join | Purpose::Subscribe);
            let may_see = may(Operation::Describe) || is_member && may(Operation::Read);
            if !session.is_logged_in || !may_see {
                return Err(format!("the answer to {purpose:?} reveals the {kind} {name}"));
            }
        }
        Ok(())
    }
}

impl Session {
    /// Returns the responses that these bytes complete, except those that belong to an unfinished or failed login.
    fn read_answers(&mut self, bytes: &[u8]) -> Vec<Answer> {
        let attempt = self.open.as_ref().map(|open| &open.attempt);
        let mut answers = Vec::new();
        match &mut self.answers {
            Answers::Native(tap) => {
                tap.feed(bytes);
                while let Some((header, frame)) = tap.frame() {
                    let control = header.control(frame).expect("an intact frame");
                    if header.kind == FrameKind::HelloReply {
                        answers.push(Answer::LoggedIn);
                    } else if attempt
                        .is_some_and(|open| open.correlation as u64 == header.correlation)
                    {
                        answers.push(Answer::ToRequest(
                            native_outcome(header.kind, control),
                            control.to_vec(),
                        ));
                    }
                }
            }
            Answers::Kafka(buffer) => {
                buffer.extend_from_slice(bytes);
                while let Some(message) = take_message(buffer) {
                    let correlation = correlation_of(&message);
                    if correlation == Some(LOGIN_END) {
                        let decoded =
                            decode_response::<SaslAuthenticateRequest>(&message, SASL_VERSION);
                        if decoded.expect("a valid response").1.error_code == KafkaError::NONE {
                            answers.push(Answer::LoggedIn);
                        }
                    } else if let Some(attempt) =
                        attempt.filter(|open| Some(open.correlation) == correlation)
                    {
                        answers.push(Answer::ToRequest(attempt.kafka_outcome(&message), message));
                    }
                }
            }
        }
        answers
    }
}

fn contains(bytes: &[u8], name: &str) -> bool {
    let name = name.as_bytes();
    bytes.windows(name.len()).any(|window| window[0] == name[0] && window == name)
}

fn served_name(purpose: Purpose) -> &'static str {
    match purpose {
        Purpose::Produce => "checked I20 writes",
        Purpose::Fetch | Purpose::Offsets => "checked I20 reads",
        Purpose::ListTopics | Purpose::DescribeTopic | Purpose::ListGroups => "checked I20 lists",
        Purpose::DescribeGroup | Purpose::GroupOffsets | Purpose::Subscribe | Purpose::Join => {
            "checked I20 requests of groups"
        }
        Purpose::ConfigureQueue | Purpose::WatchQueue | Purpose::FetchJobs => {
            "checked I20 requests of queues"
        }
        Purpose::ChangeRules => "checked I20 changes of rules",
    }
}
