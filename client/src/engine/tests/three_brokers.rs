//! Three scripted brokers with one shared log. Each broker has its own view of the current leader, so a test can make
//! it stale, silent, dead or replaced.
//!
//! The log contains the entries that have reached a quorum. The true leader appends to it, deduplicates producer
//! sequences, and acknowledges. A broker that only believes it leads appends nothing, and holds its requests until its
//! view is updated.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use corelog_protocol::ErrorCode;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::*;
use corelog_protocol::message::*;

use super::consuming::offsets;
use super::peer::*;
use crate::engine::*;

pub struct ThreeBrokers {
    pub scene: Scene,
    pub brokers: [ScriptedBroker; 3],
    /// The true leader and its epoch.
    pub truth: View,
    pub log: Vec<AppendedBatch>,
    /// Number of requests by broker and kind.
    pub request_counts: BTreeMap<(u32, FrameKind), usize>,
    pub fetches: Vec<ClientRequest>,
    /// Fetches waiting at followers, with their deadline.
    follower_fetches: Vec<(ClientRequest, Monotonic)>,
    /// Whether the leader rejects offsets beyond the end as out of range, instead of waiting for them.
    pub is_strict: bool,
    /// Whether a broker rejects its waiting fetches when it learns that it is no longer the leader.
    pub refuses_waiting_fetches: bool,
    /// The error with which followers reject follower fetches.
    pub follower_error: Option<ErrorCode>,
    /// Whether acknowledgments are lost, so that batches are appended without a response.
    pub drops_acks: bool,
    /// If set, all brokers reject topic describe requests with this error.
    pub describe_error: Option<ErrorCode>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct View {
    /// 0 if there is no leader.
    pub leader: u32,
    pub epoch: u64,
}

#[derive(Default)]
pub struct ScriptedBroker {
    pub view: View,
    pub incarnation: u64,
    /// The broker refuses connections.
    pub is_down: bool,
    /// The broker reads requests without responding.
    pub is_silent: bool,
    /// The broker completes the handshake, but has no metadata yet.
    pub is_joining: bool,
    pub is_of_other_cluster: bool,
    /// Batches received while the broker wrongly believed that it was the leader.
    unanswered: Vec<ClientRequest>,
    /// The broker's rack, or empty if it has none.
    pub rack: &'static str,
    /// End of the log that the broker serves as a follower. `None` if it rejects follower fetches.
    pub follows_to: Option<u64>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AppendedBatch {
    sequence: (u64, u16, u32),
    pub values: Vec<String>,
    base: u64,
}

pub fn address(broker: u32) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, broker as u8], 7421))
}

/// A broker with the shards and the incarnation of [`hello_reply`].
pub fn broker_place(id: u32, rack: &str) -> BrokerPlace {
    let HelloReply { shards, incarnation, .. } = hello_reply(ShardId(0));
    BrokerPlace { id: BrokerId(id), address: address(id), shards, incarnation, rack: rack.into() }
}

/// The values of the records with these tokens.
pub fn named(tokens: std::ops::RangeInclusive<u64>) -> Vec<String> {
    tokens.map(|token| format!("r{token}")).collect()
}

impl ThreeBrokers {
    /// Broker 1 leads, and all brokers know it. The client knows the three addresses.
    pub fn new(change: impl FnOnce(&mut Config)) -> Self {
        let mut config = Config::new((1..=3).map(address).collect());
        config.producer.gather_nanos = 0;
        config.producer.window_batches = 3;
        change(&mut config);
        let truth = View { leader: 1, epoch: 1 };
        let peer =
            |id: u64| ScriptedBroker { view: truth, incarnation: 100 + id, ..Default::default() };
        Self {
            scene: Scene::new(config),
            brokers: [peer(1), peer(2), peer(3)],
            truth,
            log: Vec::new(),
            request_counts: BTreeMap::new(),
            fetches: Vec::new(),
            follower_fetches: Vec::new(),
            is_strict: false,
            refuses_waiting_fetches: false,
            follower_error: None,
            drops_acks: false,
            describe_error: None,
        }
    }

    pub fn broker(&mut self, id: u32) -> &mut ScriptedBroker {
        &mut self.brokers[id as usize - 1]
    }

    /// Elects a leader in the next epoch. The brokers do not know it yet.
    pub fn elect(&mut self, leader: u32) {
        self.truth = View { leader, epoch: self.truth.epoch + 1 };
    }

    /// Elects a leader in the next epoch, and updates the views of these brokers.
    pub fn elect_and_tell(&mut self, leader: u32, brokers: &[u32]) {
        self.elect(leader);
        brokers.iter().for_each(|id| self.update_view(*id));
    }

    /// Updates a broker's view, and responds to the batches that it could not append.
    pub fn update_view(&mut self, id: u32) {
        let view = self.truth;
        self.broker(id).view = view;
        for request in std::mem::take(&mut self.broker(id).unanswered) {
            if !self.scene.links[&request.link].closed {
                self.scene.refuse(&request, ErrorCode::OutcomeUnknown, 0);
            }
        }
        if self.refuses_waiting_fetches {
            for request in std::mem::take(&mut self.fetches) {
                match self.receiver_of(&request) == Some(id) && view.leader != id {
                    true => self.scene.refuse_partition(&request, 0, ErrorCode::NotLeader),
                    false => self.fetches.push(request),
                }
            }
        }
    }

    pub fn update_all_views(&mut self) {
        (1..=3).for_each(|id| self.update_view(id));
    }

    /// Stops a broker: closes its connections and refuses new ones.
    pub fn kill(&mut self, id: u32) {
        self.broker(id).is_down = true;
        self.broker(id).unanswered.clear();
        self.cut(id);
    }

    pub fn cut(&mut self, id: u32) {
        for link in self.scene.open_links() {
            if self.scene.links[&link].address == address(id) {
                self.scene.close_link(link);
            }
        }
    }

    pub fn count(&self, id: u32, kind: FrameKind) -> usize {
        self.request_counts.get(&(id, kind)).copied().unwrap_or(0)
    }

    pub fn values(&self) -> Vec<String> {
        self.log.iter().flat_map(|appended| appended.values.clone()).collect()
    }

    /// Advances time. The brokers respond within a millisecond.
    pub fn run(&mut self, ms: u64) {
        for _ in 0..ms {
            while self.serve() {}
            self.scene.sleep(1);
            self.answer_follower_fetches();
        }
        while self.serve() {}
    }

    fn id_of(&self, link: LinkId) -> u32 {
        let address = self.scene.links[&link].address;
        (1..=3).find(|&id| self::address(id) == address).expect("an address of the cluster")
    }

    /// Returns the broker that received a request, as long as its connection is open.
    fn receiver_of(&self, request: &ClientRequest) -> Option<u32> {
        (!self.scene.links[&request.link].closed).then(|| self.id_of(request.link))
    }

    fn serve(&mut self) -> bool {
        let mut was_busy = false;
        for link in self.scene.open_links() {
            let id = self.id_of(link);
            if self.broker(id).is_down {
                self.scene.close_link(link);
                was_busy = true;
            } else if self.scene.links[&link].preamble.is_none() && !self.broker(id).is_silent {
                self.scene.event(Event::Connected { link });
            }
        }
        for request in self.scene.requests() {
            was_busy = true;
            let Some(id) = self.receiver_of(&request) else { continue };
            *self.request_counts.entry((id, request.header.kind)).or_default() += 1;
            if !self.broker(id).is_silent {
                self.answer(id, request);
            }
        }
        was_busy
    }

    fn answer(&mut self, id: u32, request: ClientRequest) {
        let View { leader, .. } = self.broker(id).view;
        match request.header.kind {
            FrameKind::Hello => {
                let hello = Hello::decode(&request.control).unwrap();
                let incarnation = Incarnation(self.broker(id).incarnation);
                if self.broker(id).is_of_other_cluster
                    || hello.incarnation.is_some_and(|wanted| wanted != incarnation)
                {
                    self.scene.refuse(&request, ErrorCode::WrongCluster, 0);
                    return;
                }
                let shard = self.scene.links[&request.link].shard;
                self.scene.answer(&request, &HelloReply { incarnation, ..hello_reply(shard) });
            }
            FrameKind::Ping => self.scene.pong(&request),
            FrameKind::TopicDescribe | FrameKind::TopicList if self.broker(id).is_joining => {
                self.scene.refuse(&request, ErrorCode::Recovering, 0);
            }
            FrameKind::TopicDescribe if let Some(code) = self.describe_error => {
                self.scene.refuse(&request, code, 0);
            }
            FrameKind::TopicDescribe => {
                let name = TopicDescribe::decode(&request.control).unwrap().name;
                let reply = TopicDescribeReply { topic: TopicInfo { name, ..self.describe(id) } };
                self.scene.answer(&request, &reply);
            }
            FrameKind::TopicList => self.scene.answer(&request, &TopicListReply::default()),
            FrameKind::TopicDelete => {
                self.scene.answer(&request, &TopicDeleteReply { id: TopicId(1) })
            }
            FrameKind::Produce | FrameKind::ProduceFence | FrameKind::Offsets if leader != id => {
                self.scene.refuse(&request, ErrorCode::NotLeader, 0);
            }
            FrameKind::Offsets => {
                let end = self.values().len() as u64;
                self.scene.answer(&request, &offsets(100, 0, end));
            }
            FrameKind::Produce | FrameKind::ProduceFence if self.truth.leader != id => {
                self.broker(id).unanswered.push(request)
            }
            FrameKind::Produce | FrameKind::ProduceFence => self.append(&request),
            FrameKind::Fetch
                if leader != id
                    && request.fetch().any_replica
                    && self.broker(id).follows_to.is_some() =>
            {
                if let Some(code) = self.follower_error {
                    return self.scene.refuse(&request, code, 0);
                }
                let wait = u64::from(request.fetch().wait_max_ms) * 1_000_000;
                let until = self.scene.now.monotonic.after(wait);
                self.follower_fetches.push((request, until));
                self.answer_follower_fetches();
            }
            FrameKind::Fetch if leader != id => {
                self.scene.refuse(&request, ErrorCode::NotLeader, 0);
            }
            FrameKind::Fetch => {
                self.fetches.push(request);
                self.answer_leader_fetches();
            }
            kind => panic!("{kind}"),
        }
    }

    pub fn describe(&mut self, id: u32) -> TopicInfo {
        let View { leader, epoch } = self.broker(id).view;
        let mut info = topic("t", &[0]);
        info.places[0].broker = BrokerId(leader);
        info.places[0].epoch = Epoch(epoch);
        let place = |(at, broker): (usize, &ScriptedBroker)| BrokerPlace {
            incarnation: Incarnation(broker.incarnation),
            ..broker_place(at as u32 + 1, broker.rack)
        };
        let places = self.brokers.iter().enumerate().map(place).collect();
        info.brokers = Brokers { me: BrokerId(id), places };
        let copy = |id| ReplicaPlace {
            lane: info.places[0].lane,
            broker: BrokerId(id),
            shard: Some(ShardId(id as u16)),
        };
        info.replica_places = (1..=3).map(copy).collect();
        info
    }

    fn append(&mut self, request: &ClientRequest) {
        let header = request.batch_header();
        let id = header.producer_id.0;
        let has_id = header.producer_id != corelog_protocol::ids::ProducerId::NONE;
        let sequence = (id, header.producer_epoch, header.base_sequence);
        let former = request.produce().former.map(|former| (id, former.epoch, former.sequence));
        let known = self.log.iter().find(|it| {
            let is_fence = it.values.is_empty();
            has_id && !is_fence && (it.sequence == sequence || former == Some(it.sequence))
        });
        let base = match known {
            Some(known) => {
                assert!(request.produce().sent_before, "a duplicate must be marked as sent before");
                assert!(!request.intent().has_records() || known.values == request.values());
                known.base
            }
            None if !request.intent().has_records() => {
                // Like a real leader, remember the fence as an empty first batch of the next epoch.
                let (sequence, base) = ((id, sequence.1 + 1, 0), self.values().len() as u64);
                self.log.push(AppendedBatch { sequence, values: Vec::new(), base });
                if !self.drops_acks {
                    self.scene.fence(request, base);
                }
                return;
            }
            None => {
                let last = self.log.iter().rev().find(|it| has_id && it.sequence.0 == id);
                let next = last.map_or(0, |last| last.sequence.2 + last.values.len() as u32);
                let epoch = last.map_or(0, |last| last.sequence.1);
                let is_first = sequence.1 > epoch && sequence.2 == 0;
                if has_id && sequence.1 < epoch && next > 0 {
                    self.scene.refuse(request, ErrorCode::ProducerFenced, 0);
                    return;
                }
                if has_id && !is_first && (sequence.1, sequence.2) != (epoch, next) {
                    self.scene.refuse(request, ErrorCode::OutOfOrder, 0);
                    return;
                }
                let base = self.values().len() as u64;
                self.log.push(AppendedBatch { sequence, values: request.values(), base });
                base
            }
        };
        if !self.drops_acks && request.produce().durability.is_acknowledged() {
            self.scene.ack(request, base);
        }
        self.answer_leader_fetches();
    }

    /// Responds to the fetches at the leader that now have data.
    fn answer_leader_fetches(&mut self) {
        let (leader, end) = (self.truth.leader, self.values().len() as u64);
        for request in std::mem::take(&mut self.fetches) {
            let Some(id) = self.receiver_of(&request) else { continue };
            let offset = request.fetch().partitions[0].offset.0;
            let is_leader = id == leader;
            if is_leader && self.is_strict && offset > end {
                self.scene.refuse_partition(&request, end, ErrorCode::OffsetOutOfRange);
                continue;
            }
            if !is_leader || offset >= end {
                self.fetches.push(request);
                continue;
            }
            let values = self.values().split_off(offset as usize);
            let values: Vec<&str> = values.iter().map(String::as_str).collect();
            self.scene.answer_fetch(&request, end, &[(100, entry(100, offset, &values))]);
        }
    }

    /// Responds to the fetches at followers that now have data or have waited long enough.
    fn answer_follower_fetches(&mut self) {
        for (request, until) in std::mem::take(&mut self.follower_fetches) {
            let Some(id) = self.receiver_of(&request) else { continue };
            if self.broker(id).is_silent {
                continue;
            }
            let Some(end) = self.broker(id).follows_to else {
                self.scene.refuse_partition(&request, 0, ErrorCode::NotLeader);
                continue;
            };
            let offset = request.fetch().partitions[0].offset.0;
            let mut values = self.values();
            values.truncate(end as usize);
            let end = values.len() as u64;
            let known: Vec<&str> =
                values.iter().skip(offset as usize).map(String::as_str).collect();
            let reply = match known.is_empty() {
                true if self.scene.now.monotonic < until => {
                    self.follower_fetches.push((request, until));
                    continue;
                }
                true => fetch_reply(&request, end, &[(100, Vec::new())]),
                false => fetch_reply(&request, end, &[(100, entry(100, offset, &known))]),
            };
            self.scene.bytes(request.link, &reply);
        }
    }
}
