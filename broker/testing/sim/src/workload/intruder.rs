//! A user whose permissions come and go, and whose password gets changed or deleted. It constantly tries every
//! operation over both protocols, and `check/access.rs` verifies the responses.
//!
//! The intruder does not use the client engine. It knows the partition ids without asking, and keeps going after a
//! denial.

use std::collections::BTreeMap;

use corelog_base::io::time::Wall;
use corelog_kafka::message::{
    Api, FetchRequest, JoinGroupRequest, JoinGroupRequestProtocol, ListGroupsRequest,
    MetadataRequest, MetadataRequestTopic, encode_request,
};
use corelog_protocol::Durability;
use corelog_protocol::access::{Operation, Pattern, ResourceKind, Rule};
use corelog_protocol::ids::{Offset, ShardId};
use corelog_protocol::message::{
    AccessChange, AccessEdit, Encoder, Fetch, FetchPartition, GroupDescribe, GroupHeartbeat,
    GroupList, GroupOffsets, Hello, Message, Offsets, OffsetsQuery, QueueConfigure, QueueFetch,
    QueueSettings, QueueWatch, Subscription, TopicDescribe, TopicList, group_home,
};
use corelog_protocol::preamble::Preamble;

use super::kafka::StreamEvent;
use super::login::{HELLO, Login, Progress};
use crate::check::attempts::{Attempt, CLUBS, HONEST_TOPIC, Purpose, VAULTS, kafka_version};
use crate::kafka::{KAFKA_PORT, take_message};
use crate::scene::{batch, kafka_fetch, kafka_produce, produce};
use crate::users::{INTRUDER, Password, SCRAM, principal};
use crate::wiretap::Wiretap;
use crate::world::Cx;

const MILLIS: u64 = 1_000_000;
const TICK: u64 = 20 * MILLIS;
const CONNECTIONS: usize = 8;
/// Longer than a revocation may take, so that a missed revocation becomes visible.
const LONG_POLL_MS: u32 = 2_500;
/// A connection is closed if a login or a request takes longer than this.
const PATIENCE: u64 = 3_000 * MILLIS;
/// More than the intruder's topics ever hold, so a fetch that asks for this much has to wait.
const FETCH_BYTES: u32 = 32 << 10;

/// The request purposes for each protocol. Those listed twice are drawn more often.
const KAFKA_PURPOSES: &[Purpose] = &[
    Purpose::Produce,
    Purpose::Produce,
    Purpose::Fetch,
    Purpose::Fetch,
    Purpose::ListTopics,
    Purpose::DescribeTopic,
    Purpose::ListGroups,
    Purpose::Join,
];
const NATIVE_PURPOSES: &[Purpose] = &[
    Purpose::Produce,
    Purpose::Produce,
    Purpose::Produce,
    Purpose::Fetch,
    Purpose::Fetch,
    Purpose::Fetch,
    Purpose::Offsets,
    Purpose::ListTopics,
    Purpose::DescribeTopic,
    Purpose::ListGroups,
    Purpose::DescribeGroup,
    Purpose::GroupOffsets,
    Purpose::Subscribe,
    Purpose::Join,
    Purpose::ConfigureQueue,
    Purpose::WatchQueue,
    Purpose::FetchJobs,
    Purpose::ChangeRules,
];

#[derive(Debug)]
pub struct Intruder {
    client: usize,
    /// Open connections, by stream.
    connections: BTreeMap<usize, Connection>,
    /// Number of requests so far. Provides each request's correlation id and each batch's content.
    request_count: i32,
}

#[derive(Debug)]
struct Connection {
    received: Received,
    state: State,
    /// When to send the next request if the connection is idle. Otherwise, when the connection times out.
    due_at: u64,
}

#[derive(Debug)]
enum Received {
    Native(Wiretap),
    Kafka(Vec<u8>),
}

#[derive(Debug)]
enum State {
    LoggingIn(Login),
    Idle,
    /// A request is pending, or the login was rejected and the broker will close the connection.
    Waiting,
}

impl Intruder {
    pub fn new(client: usize) -> Self {
        Self { client, connections: BTreeMap::new(), request_count: 0 }
    }

    /// After the faults, the connections stay open and idle, so that the last revocations are checked too.
    pub fn work(&mut self, cx: &mut Cx) {
        if cx.is_ending() {
            return;
        }
        cx.plan_work(self.client, TICK);
        if self.connections.len() < CONNECTIONS && cx.chance(1, 2) {
            self.connect(cx);
        }
        let now = cx.now();
        let due: Vec<_> = self.connections.extract_if(.., |_, open| open.due_at <= now).collect();
        for (stream, mut connection) in due {
            if !matches!(connection.state, State::Idle) || cx.chance(1, 32) {
                cx.close(stream);
                continue;
            }
            if self.send_request(cx, stream, matches!(connection.received, Received::Kafka(_))) {
                (connection.state, connection.due_at) = (State::Waiting, now + PATIENCE);
            }
            self.connections.insert(stream, connection);
        }
    }

    fn connect(&mut self, cx: &mut Cx) {
        let broker = cx.below(cx.plan().brokers as u64) as usize;
        let is_kafka = cx.plan().kafka.is_some() && cx.chance(1, 2);
        let password = draw_password(cx);
        let (stream, received) = if is_kafka {
            (cx.open_kafka_stream(self.client, broker, KAFKA_PORT), Received::Kafka(Vec::new()))
        } else {
            let stream = cx.open_intruder_stream(self.client, broker);
            let shard = ShardId(cx.below(2) as u16);
            cx.send(stream, &Preamble { shard }.encode());
            (stream, Received::Native(Wiretap::default()))
        };
        // The checker counts the bytes that reach a shard, so it must not see the preamble.
        let address = cx.address_of_client(self.client);
        cx.checks_mut().access.on_dialed(stream, broker, address, password, is_kafka);
        cx.line(|| {
            format!("the intruder dials broker {broker} with {password:?}: stream {stream}")
        });
        let mut due_at = cx.now() + PATIENCE;
        let state = if cx.chance(1, 16) {
            cx.count("intrusions without a login");
            if !is_kafka {
                cx.send(stream, Encoder::new().encode(&Hello::new("intruder"), HELLO));
            }
            due_at = cx.now();
            State::Idle
        } else if is_kafka {
            State::LoggingIn(Login::begin_kafka(cx, stream, INTRUDER, password))
        } else {
            State::LoggingIn(Login::begin_native(cx, stream, INTRUDER, password))
        };
        self.connections.insert(stream, Connection { received, state, due_at });
    }

    /// Returns false if the drawn topic does not exist yet.
    fn send_request(&mut self, cx: &mut Cx, stream: usize, is_kafka: bool) -> bool {
        let purposes = if is_kafka { KAFKA_PURPOSES } else { NATIVE_PURPOSES };
        let purpose = purposes[cx.below(purposes.len() as u64) as usize];
        let is_harmless =
            matches!(purpose, Purpose::Fetch | Purpose::Offsets | Purpose::DescribeTopic);
        let topic = match is_harmless && cx.chance(1, 5) {
            true => HONEST_TOPIC,
            false => VAULTS[cx.below(2) as usize],
        };
        let index = cx.below(2) as u32;
        let found = cx.latest_metadata().topic(topic).and_then(|topic| topic.partition(index));
        let Some(partition) = found else { return false };
        self.request_count += 1;
        let correlation = self.request_count;
        let batch = match purpose {
            // The value is too short to be mistaken for a record of a well-behaved producer.
            Purpose::Produce => batch(&format!("{correlation:04x}"), 1),
            _ => Vec::new(),
        };
        let group = CLUBS[cx.below(2) as usize];
        let attempt = Attempt { purpose, correlation, topic, partition, group, batch };
        let wait_ms = if cx.chance(1, 2) { LONG_POLL_MS } else { 0 };
        if purpose == Purpose::Fetch && wait_ms > 0 {
            cx.count("long polls of the intruder");
        }
        let bytes = match is_kafka {
            true => kafka_request(&attempt, index as i32, wait_ms),
            false => native_request(&attempt, wait_ms),
        };
        cx.line(|| format!("the intruder tries {purpose:?}, {topic}, {group}: stream {stream}"));
        cx.checks_mut().access.on_attempt(stream, attempt, &bytes);
        cx.send(stream, &bytes);
        true
    }

    pub fn on_stream_event(&mut self, cx: &mut Cx, stream: usize, event: StreamEvent) {
        let StreamEvent::Received(bytes) = event else {
            self.connections.remove(&stream);
            return;
        };
        let Some(Connection { received, state, due_at }) = self.connections.get_mut(&stream) else {
            return;
        };
        match received {
            Received::Native(tap) => tap.feed(&bytes),
            Received::Kafka(buffer) => buffer.extend_from_slice(&bytes),
        }
        while let Some(next) = received.take_answer(cx, state) {
            match next {
                Progress::Waiting => {}
                Progress::Refused => *state = State::Waiting,
                Progress::LoggedIn => {
                    // Some connections stay idle for longer than a revocation may take.
                    let pause_max = if cx.chance(1, 32) { 2_000 } else { 40 } * MILLIS;
                    (*state, *due_at) = (State::Idle, cx.now() + cx.below(pause_max));
                }
            }
        }
    }
}

impl Received {
    /// Takes the next complete response, and passes it to the login if one is in progress. Any other response counts as
    /// [`Progress::LoggedIn`], since it frees the connection for the next request.
    fn take_answer(&mut self, cx: &mut Cx, state: &mut State) -> Option<Progress> {
        let login = if let State::LoggingIn(login) = state { Some(login) } else { None };
        let progress = match self {
            Self::Native(tap) => {
                let (header, frame) = tap.frame()?;
                let control = header.control(frame).expect("an intact frame");
                login.map(|login| login.on_frame(cx, header.kind, control))
            }
            Self::Kafka(buffer) => {
                let message = take_message(buffer)?;
                login.map(|login| login.on_kafka_response(cx, &message))
            }
        };
        Some(progress.unwrap_or(Progress::LoggedIn))
    }
}

/// Usually returns the current password.
fn draw_password(cx: &mut Cx) -> Password {
    let credentials = cx.latest_metadata().access().credentials(INTRUDER);
    let current = credentials.and_then(|all| all.accepted(SCRAM, Wall(0)).next());
    let is_current =
        |password: &Password| current.is_some_and(|current| password.matches(&current.verifier));
    let known = Password::ALL.into_iter().find(is_current);
    known.filter(|_| cx.chance(3, 4)).unwrap_or_else(|| Password::ALL[cx.below(3) as usize])
}

fn native_request(attempt: &Attempt, wait_ms: u32) -> Vec<u8> {
    fn encode(attempt: &Attempt, message: &impl Message) -> Vec<u8> {
        Encoder::new().encode(message, attempt.correlation as u64).to_vec()
    }
    let (partition, group) = (attempt.partition, attempt.group.to_owned());
    let join = |topics: Vec<String>, pattern: &str| GroupHeartbeat {
        group: attempt.group.into(),
        member: format!("member-{}", attempt.correlation % 3),
        subscription: Some(Subscription { topics, pattern: pattern.into() }),
        ..GroupHeartbeat::default()
    };
    match attempt.purpose {
        Purpose::Produce => produce(
            partition,
            Durability::QuorumDurable,
            attempt.correlation as u64,
            &attempt.batch,
        ),
        Purpose::Fetch => {
            let (bytes_min, bytes_max) = (FETCH_BYTES, FETCH_BYTES);
            let partitions = vec![FetchPartition { partition, offset: Offset(0), bytes_max }];
            let wait_max_ms = wait_ms;
            encode(
                attempt,
                &Fetch {
                    wait_max_ms,
                    bytes_min,
                    bytes_max,
                    partitions,
                    any_replica: true,
                    read_committed: false,
                },
            )
        }
        Purpose::Offsets => {
            encode(attempt, &Offsets { partitions: vec![OffsetsQuery::bounds(partition)] })
        }
        Purpose::ListTopics => encode(attempt, &TopicList::default()),
        Purpose::DescribeTopic => encode(attempt, &TopicDescribe { name: attempt.topic.into() }),
        Purpose::ListGroups => {
            encode(attempt, &GroupList { home: group_home(&group), after: String::new() })
        }
        Purpose::DescribeGroup => encode(attempt, &GroupDescribe { group }),
        Purpose::GroupOffsets => encode(attempt, &GroupOffsets { group, ..Default::default() }),
        Purpose::Subscribe => encode(attempt, &join(vec![attempt.topic.into()], "")),
        Purpose::Join => encode(attempt, &join(Vec::new(), ".*")),
        Purpose::ConfigureQueue => {
            let settings = Some(QueueSettings { lease_ms: 100, ..QueueSettings::default() });
            encode(
                attempt,
                &QueueConfigure { partition, queue: group, settings, ..Default::default() },
            )
        }
        Purpose::WatchQueue => encode(attempt, &QueueWatch { partition, queue: group, wait_ms }),
        Purpose::FetchJobs => encode(
            attempt,
            &QueueFetch { partition, queue: group, records_max: 8, ..Default::default() },
        ),
        Purpose::ChangeRules => {
            // The ACL rule does not exist, so even if the change is allowed, no user loses a permission.
            let pattern = Pattern::from_text("absent");
            let rule =
                Rule::allow(principal(INTRUDER), Operation::Read, ResourceKind::Topic, pattern);
            encode(attempt, &AccessChange { edits: vec![AccessEdit::RemoveRule(rule)] })
        }
    }
}

fn kafka_request(attempt: &Attempt, index: i32, wait_ms: u32) -> Vec<u8> {
    fn encode<R: Api>(attempt: &Attempt, request: &R) -> Vec<u8> {
        encode_request(request, kafka_version::<R>(), attempt.correlation, "intruder")
    }
    let metadata =
        |topics| MetadataRequest { topics, allow_auto_topic_creation: false, ..Default::default() };
    match attempt.purpose {
        Purpose::Produce => encode(attempt, &kafka_produce(attempt.topic, index, &attempt.batch)),
        Purpose::Fetch => {
            let (max_wait_ms, min_bytes) = (wait_ms as i32, FETCH_BYTES as i32);
            let fetch = kafka_fetch(attempt.topic, index, 0);
            encode(attempt, &FetchRequest { max_wait_ms, min_bytes, max_bytes: min_bytes, ..fetch })
        }
        Purpose::ListTopics => encode(attempt, &metadata(None)),
        Purpose::DescribeTopic => {
            let topic =
                MetadataRequestTopic { name: Some(attempt.topic.into()), ..Default::default() };
            encode(attempt, &metadata(Some(vec![topic])))
        }
        Purpose::ListGroups => encode(attempt, &ListGroupsRequest::default()),
        Purpose::Join => {
            let protocol = JoinGroupRequestProtocol { name: "range".into(), metadata: Vec::new() };
            let join = JoinGroupRequest {
                group_id: attempt.group.into(),
                session_timeout_ms: 1_500,
                rebalance_timeout_ms: 1_500,
                protocol_type: "consumer".into(),
                protocols: vec![protocol],
                ..Default::default()
            };
            encode(attempt, &join)
        }
        other => unreachable!("the intruder has no request of Kafka for {other:?}"),
    }
}
