//! The connections of one Kafka client. Checks that responses arrive in request order.

use std::collections::{BTreeMap, VecDeque};

use corelog_kafka::KafkaError;
use corelog_kafka::message::{
    Api, ApiVersionsRequest, FetchRequest, MetadataRequest, OffsetCommitRequest,
    OffsetFetchRequest, ProduceRequest, decode_response, encode_request,
};

use super::metadata::Metadata;
use super::{BACKOFF, MILLIS};
use crate::check::history::PartitionRef;
use crate::kafka::{KAFKA_PORT, correlation_of, take_message};
use crate::trace::Violation;
use crate::users::Password;
use crate::workload::login::{Login, Progress};
use crate::world::Cx;

/// A connection is closed if its oldest request has had no response for this long. A rebalance takes less time.
const REQUEST_TIMEOUT: u64 = 2_500 * MILLIS;
const METADATA_AGE_MAX: u64 = 1_000 * MILLIS;

/// The address of a Kafka node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Node {
    broker: usize,
    port: u16,
}

/// A client has a second connection to its coordinator, so that heartbeats do not queue behind a fetch.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Route {
    Data(Node),
    Coordinator(Node),
}

/// The API versions that a client uses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Age {
    /// Any version of each API that identifies topics by name.
    BeforeTopicIds,
    /// Knows topic ids, and uses any suitable version.
    Mixed,
    Latest,
}

#[derive(Debug)]
pub struct Client {
    /// The index of this client among all clients of the run.
    number: usize,
    age: Age,
    /// Determines which version of each API is used.
    salt: u64,
    connections: BTreeMap<Route, Connection>,
    next_correlation: i32,
    replies: Vec<Reply>,
    /// The node that receives the requests that any node can handle.
    any_node: Node,
    /// `None` while a metadata request is pending.
    refresh_at: Option<u64>,
    /// `None` if the brokers have no cluster key.
    user: Option<&'static str>,
    pub metadata: Metadata,
}

#[derive(Debug)]
struct Connection {
    stream: usize,
    received: Vec<u8>,
    /// The outstanding replies, oldest first.
    open: VecDeque<Reply>,
    /// The login in progress, and the requests that are waiting for it to finish.
    login: Option<(Login, Vec<u8>)>,
}

/// The outcome of a request.
#[derive(Debug)]
pub struct Reply {
    pub key: i16,
    pub correlation: i32,
    pub route: Route,
    pub sent_at: u64,
    version: i16,
    /// `None` if the connection closed before the response arrived.
    message: Option<Vec<u8>>,
}

impl Node {
    /// # Panics
    /// If no simulated broker has this address.
    pub fn at(host: &str, port: i32) -> Self {
        let broker = host.strip_prefix("broker-").and_then(|number| number.parse().ok());
        Self { broker: broker.expect("an advertised host"), port: port as u16 }
    }

    pub fn broker(self) -> usize {
        self.broker
    }

    fn draw(cx: &mut Cx) -> Self {
        Self { broker: cx.below(cx.plan().brokers as u64) as usize, port: KAFKA_PORT }
    }
}

impl Age {
    pub fn draw(cx: &mut Cx) -> Self {
        [Self::BeforeTopicIds, Self::Mixed, Self::Latest][cx.below(3) as usize]
    }
}

impl Reply {
    /// Decodes the response. Returns `None` if the connection closed before it arrived.
    pub fn response<R: Api>(&self) -> Option<R::Response> {
        assert_eq!(self.key, R::KEY);
        let decoded = decode_response::<R>(self.message.as_ref()?, self.version);
        Some(decoded.expect("a valid response").1)
    }

    /// Reports an error that would be fatal to a Java application. After disk damage, any error is tolerated.
    pub fn unexpected(&self, cx: &mut Cx, error: KafkaError) {
        if !cx.is_damaged() {
            let Self { key, version, route, .. } = self;
            let text = format!("version {version} of API {key} is answered {error:?} on {route:?}");
            cx.violated(Violation::new("Kafka error", text));
        }
    }
}

impl Connection {
    fn continue_login(&mut self, cx: &mut Cx, response: &[u8]) {
        let Some((login, waiting)) = &mut self.login else { return };
        match login.on_kafka_response(cx, response) {
            Progress::Waiting => {}
            Progress::LoggedIn => {
                if !waiting.is_empty() {
                    cx.send(self.stream, waiting);
                }
                self.login = None;
            }
            // This would be fatal to a Java application.
            Progress::Refused => cx.violated(Violation::new(
                "Kafka error",
                "a login with the right password has failed",
            )),
        }
    }
}

impl Client {
    pub fn new(cx: &mut Cx, number: usize, age: Age) -> Self {
        Self {
            number,
            age,
            salt: cx.random().next_u64(),
            connections: BTreeMap::new(),
            next_correlation: 0,
            replies: Vec::new(),
            any_node: Node::draw(cx),
            refresh_at: Some(0),
            user: cx.honest_user(),
            metadata: Metadata::default(),
        }
    }

    pub fn version<R: Api>(&self) -> i16 {
        let (first, last) = R::VERSIONS.into_inner();
        let (first, last) = match (self.age, R::KEY) {
            (Age::Latest, _) => (last, last),
            (Age::Mixed, MetadataRequest::KEY) => (10, last),
            // KIP-848 members cannot commit with older versions.
            (Age::Mixed, OffsetCommitRequest::KEY) => (9, last),
            (Age::BeforeTopicIds, ProduceRequest::KEY | FetchRequest::KEY) => (first, 12),
            (
                Age::BeforeTopicIds,
                MetadataRequest::KEY | OffsetCommitRequest::KEY | OffsetFetchRequest::KEY,
            ) => (first, 9),
            _ => (first, last),
        };
        first + (self.salt.rotate_left(R::KEY as u32) % (last - first + 1) as u64) as i16
    }

    /// Whether the client identifies as librdkafka. If so, it reports responses that would be fatal to librdkafka.
    pub fn is_librdkafka(&self) -> bool {
        // Earlier versions of the request do not carry the software name.
        self.software_name() == "librdkafka" && self.version::<ApiVersionsRequest>() >= 3
    }

    /// The oldest clients do not send ApiVersions, and therefore no software name.
    fn software_name(&self) -> &'static str {
        match self.age {
            Age::BeforeTopicIds => "",
            _ => ["apache-kafka-java", "librdkafka", "simulator"][(self.salt % 3) as usize],
        }
    }

    /// The route for a request that any node can handle.
    pub fn any_route(&self) -> Route {
        Route::Data(self.any_node)
    }

    /// Number of pending requests on this route.
    pub fn open_count(&self, route: Route) -> usize {
        self.connections.get(&route).map_or(0, |connection| connection.open.len())
    }

    /// Sends a request, and returns its correlation id. Exactly one [`Reply`] follows.
    pub fn send<R: Api>(&mut self, cx: &mut Cx, route: Route, request: &R) -> i32 {
        let correlation = self.send_unanswered(cx, route, request);
        let (version, sent_at) = (self.version::<R>(), cx.now());
        let reply = Reply { key: R::KEY, correlation, route, sent_at, version, message: None };
        self.connections.get_mut(&route).expect("it has just sent").open.push_back(reply);
        correlation
    }

    /// Sends a request that must get no response.
    pub fn send_unanswered<R: Api>(&mut self, cx: &mut Cx, route: Route, request: &R) -> i32 {
        let stream = self.connect(cx, route);
        self.next_correlation += 1;
        let (number, correlation) = (self.number, self.next_correlation);
        let version = self.version::<R>();
        cx.line(|| {
            format!(
                "client {number} sends {correlation} to {route:?}: v{version} {:.600}",
                format!("{request:?}")
            )
        });
        let bytes = encode_request(request, version, correlation, "simulator");
        match self.connections.get_mut(&route).and_then(|connection| connection.login.as_mut()) {
            Some((_, waiting)) => waiting.extend(bytes),
            None => cx.send(stream, &bytes),
        }
        correlation
    }

    /// Returns the stream of a route, opening it if necessary.
    pub fn connect(&mut self, cx: &mut Cx, route: Route) -> usize {
        if let Some(connection) = self.connections.get(&route) {
            return connection.stream;
        }
        let (Route::Data(node) | Route::Coordinator(node)) = route;
        let stream = cx.open_kafka_stream(self.number, node.broker, node.port);
        let login = self
            .user
            .map(|user| (Login::begin_kafka(cx, stream, user, Password::First), Vec::new()));
        self.connections.insert(
            route,
            Connection { stream, received: Vec::new(), open: VecDeque::new(), login },
        );
        // ApiVersions is optional.
        if self.age != Age::BeforeTopicIds {
            let request = ApiVersionsRequest {
                client_software_name: self.software_name().into(),
                client_software_version: "1".into(),
                ..Default::default()
            };
            self.send(cx, route, &request);
        }
        stream
    }

    pub fn on_received(&mut self, cx: &mut Cx, stream: usize, bytes: &[u8]) {
        let Some(connection) =
            self.connections.values_mut().find(|connection| connection.stream == stream)
        else {
            return;
        };
        connection.received.extend_from_slice(bytes);
        while let Some(message) = take_message(&mut connection.received) {
            if connection.login.is_some() {
                connection.continue_login(cx, &message);
                continue;
            }
            let correlation = correlation_of(&message);
            let oldest = connection.open.pop_front();
            let expected = oldest.as_ref().map(|reply| reply.correlation);
            let Some(reply) = oldest.filter(|_| correlation == expected) else {
                let text =
                    format!("the response to {correlation:?} has come in place of {expected:?}");
                return cx.violated(Violation::new("response order", text));
            };
            cx.count("checked Kafka responses in order");
            let number = self.number;
            cx.line(|| {
                format!(
                    "client {number} gets {}: {:?}",
                    reply.correlation,
                    &message[..message.len().min(100)]
                )
            });
            self.replies.push(Reply { message: Some(message), ..reply });
        }
    }

    pub fn on_closed(&mut self, stream: usize) {
        for (_, connection) in
            self.connections.extract_if(.., |_, connection| connection.stream == stream)
        {
            self.replies.extend(connection.open);
        }
    }

    pub fn close_all(&mut self, cx: &mut Cx) {
        self.close_where(cx, |_| true);
    }

    fn close_where(&mut self, cx: &mut Cx, is_chosen: impl Fn(&Connection) -> bool) {
        for (_, connection) in
            self.connections.extract_if(.., |_, connection| is_chosen(connection))
        {
            cx.close(connection.stream);
            self.replies.extend(connection.open);
        }
    }

    /// Times out overdue requests, and returns the replies for the application.
    pub fn take_replies(&mut self, cx: &mut Cx) -> Vec<Reply> {
        let now = cx.now();
        self.close_where(cx, |connection| {
            connection.open.front().is_some_and(|oldest| oldest.sent_at + REQUEST_TIMEOUT < now)
        });
        let mut replies = std::mem::take(&mut self.replies);
        for reply in &replies {
            if reply.message.is_none() && reply.route == self.any_route() {
                self.any_node = Node::draw(cx);
            }
            if reply.key == MetadataRequest::KEY {
                self.metadata.on_reply(cx, reply, self.is_librdkafka());
                self.refresh_at = Some(now + METADATA_AGE_MAX);
            }
        }
        replies
            .retain(|reply| !matches!(reply.key, MetadataRequest::KEY | ApiVersionsRequest::KEY));
        replies
    }

    /// Schedules a metadata refresh soon.
    pub fn doubt_metadata(&mut self, now: u64) {
        self.refresh_at = self.refresh_at.map(|at| at.min(now + BACKOFF));
    }

    /// Returns the leader of a partition. If the leader is unknown, schedules a metadata refresh.
    pub fn leader(&mut self, cx: &Cx, place: PartitionRef) -> Option<Node> {
        let leader = self.metadata.leader(place);
        if leader.is_none() {
            self.doubt_metadata(cx.now());
        }
        leader
    }

    pub fn refresh_metadata_if_due(&mut self, cx: &mut Cx) {
        if self.refresh_at.take_if(|at| *at <= cx.now()).is_some() {
            if cx.chance(1, 4) {
                self.any_node = Node::draw(cx);
            }
            let request = Metadata::request(cx);
            self.send(cx, self.any_route(), &request);
        }
    }
}
