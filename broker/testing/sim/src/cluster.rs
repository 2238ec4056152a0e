//! A cluster for scripted tests: several brokers on one thread, with one clock and no random faults.
//!
//! Each broker is a [`World`]. A test injects a fault, such as [`Cluster::cut`] or [`Cluster::kill`], advances time
//! with [`Cluster::pass`], and checks the result. [`Cluster::run`] does only the work that takes no time.
//!
//! Connections between brokers deliver bytes immediately. During a network partition, bytes are held back and neither
//! broker is notified. A killed broker closes its connections, and restarts with its disk.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::rc::Rc;

use corelog_base::io::connection::{KeyHolder, Transport};
use corelog_base::io::time::{Monotonic, Nanos, Wall};
use corelog_controller::nodes::NodeLayout;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{BrokerId, Incarnation};
use corelog_protocol::message::{Message, TopicCreateReply, TopicInfo};
use corelog_shard::event::Event;
use corelog_shard::{Shard, ShardConfig};

use super::bucket::SimBucket;
use super::kafka::endpoint;
use super::scene::{Client, Dial, Files, Frame, World, frame, topic_create};
use super::wiretap::Wiretap;

/// The brokers and their network. Methods identify a broker by its index: index 0 has the broker id 1.
pub struct Cluster {
    pub brokers: Vec<Member>,
    wires: Vec<Wire>,
    /// Pairs of brokers that are partitioned from each other, with the smaller index first.
    cuts: BTreeSet<(usize, usize)>,
    /// All frames that went from one broker to another, in order, except for `PeerHello`.
    pub said: Vec<Said>,
    /// Selects the frames that go to `withheld` instead of their receiver.
    filter: Option<Filter>,
    withheld: Vec<Said>,
    /// Timers fire this much later, together with all others that are due by then. This saves a large cluster most of
    /// its loop iterations.
    pub timer_slack: Nanos,
    config: Rc<dyn Fn(&mut ShardConfig)>,
}

type Filter = Box<dyn Fn(&Said) -> bool>;

/// One broker. The cells are shared with the closure that configures its shards at each startup.
pub struct Member {
    pub world: World,
    /// False while the broker is killed or frozen.
    pub is_alive: bool,
    shards: u16,
    /// How many times the process has started.
    life: Rc<Cell<u64>>,
    /// The age of the data directories. An old copy of them has a lower one.
    age: Rc<Cell<u32>>,
    /// Identifies the data, and changes when the disk is wiped.
    incarnation: Rc<Cell<u64>>,
    /// The broker's listen address. The other brokers' configurations keep its original address.
    address: Rc<Cell<SocketAddr>>,
}

impl Member {
    /// Creates a broker without starting it. `listed` gives the brokers in its configuration, including itself.
    fn new(
        at: usize,
        shards: u16,
        listed: Vec<(BrokerId, Option<SocketAddr>)>,
        joins: bool,
        config: Rc<dyn Fn(&mut ShardConfig)>,
    ) -> Self {
        let life = Rc::new(Cell::new(1));
        let incarnation = Rc::new(Cell::new(100 + at as u64));
        let age = Rc::new(Cell::new(1));
        let address = Rc::new(Cell::new(address(at)));
        let own_address = Rc::clone(&address);
        let own_life = Rc::clone(&life);
        let own_age = Rc::clone(&age);
        let own_incarnation = Rc::clone(&incarnation);

        let mut world = World::unstarted(shards, move |shard| {
            shard.broker = number(at);
            shard.incarnation = Incarnation(own_incarnation.get());
            shard.life = 1_000 * (at as u64 + 1) + own_life.get();
            shard.age = own_age.get();
            shard.cluster_brokers.clone_from(&listed);
            shard.join = joins;
            shard.advertise = own_address.get();
            shard.kafka_endpoint = Some(endpoint(at, NodeLayout::Brokers));
            config(shard);
        });
        world.is_networked = true;
        Self { world, is_alive: true, shards, life, age, incarnation, address }
    }
}

/// The disk of a broker at one moment.
#[derive(Clone)]
pub struct Backup {
    broker: usize,
    shards: u16,
    files: Files,
    age: u32,
    incarnation: u64,
}

/// A frame that one broker sent to another.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Said {
    pub from: usize,
    pub to: usize,
    pub kind: FrameKind,
    pub control: Vec<u8>,
    pub payload: Vec<u8>,
}

/// One end of a connection between brokers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct End {
    broker: usize,
    client: Client,
    /// Distinguishes this connection from a later one that reuses its slot.
    generation: u32,
}

/// A connection between two brokers. `tap` splits the bytes from the dialing side into frames.
#[derive(Debug)]
struct Wire {
    dialed: End,
    accepted: End,
    tap: Wiretap,
}

/// The id of the broker with this index.
pub fn number(broker: usize) -> BrokerId {
    BrokerId(broker as u32 + 1)
}

/// The address of the broker with this index.
pub fn address(broker: usize) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, 7_001 + broker as u16))
}

impl Cluster {
    /// Starts a new cluster of brokers with one shard each.
    pub fn new(brokers: usize) -> Self {
        Self::with(&vec![1; brokers], |_| {})
    }

    /// Starts a new cluster. `shards` has each broker's number of shards, and `config` changes the settings of all.
    pub fn with(shards: &[u16], config: impl Fn(&mut ShardConfig) + 'static) -> Self {
        let all: Vec<_> = (0..shards.len()).map(|at| (number(at), Some(address(at)))).collect();
        let config: Rc<dyn Fn(&mut ShardConfig)> = Rc::new(config);
        let make = |(at, &shards): (usize, &u16)| {
            Member::new(at, shards, all.clone(), false, Rc::clone(&config))
        };
        let brokers = shards.iter().enumerate().map(make).collect();
        Self::start(brokers, config)
    }

    /// Starts a standalone broker with one shard, on this disk and at this time.
    pub fn single(
        files: Files,
        bucket: SimBucket,
        now: Wall,
        config: impl Fn(&mut ShardConfig) + 'static,
    ) -> Self {
        let config: Rc<dyn Fn(&mut ShardConfig)> = Rc::new(config);
        let mut member = Member::new(0, 1, Vec::new(), false, Rc::clone(&config));
        (member.world.files, member.world.bucket, member.world.now.wall) = (files, bucket, now);
        Self::start(vec![member], config)
    }

    fn start(brokers: Vec<Member>, config: Rc<dyn Fn(&mut ShardConfig)>) -> Self {
        let mut cluster = Self {
            brokers,
            wires: Vec::new(),
            cuts: BTreeSet::new(),
            said: Vec::new(),
            filter: None,
            withheld: Vec::new(),
            timer_slack: Nanos(0),
            config,
        };

        for broker in 0..cluster.brokers.len() {
            cluster.brokers[broker].world.bucket = cluster.bucket();
            cluster.brokers[broker].world.start();
        }
        cluster.run();
        cluster
    }

    /// Starts a new broker that joins the cluster through the brokers in `knows`. Returns its index.
    pub fn join(&mut self, knows: &[usize]) -> usize {
        let at = self.brokers.len();
        let listed = knows.iter().chain([&at]).map(|&at| (number(at), Some(address(at)))).collect();
        let mut member = Member::new(at, 1, listed, true, Rc::clone(&self.config));
        let now = self.now();
        member.world.advance(now - member.world.now.monotonic);
        member.world.bucket = self.bucket();
        member.world.start();
        self.brokers.push(member);
        self.run();
        at
    }

    /// Copies the disk of a broker, as a snapshot does.
    pub fn back_up(&self, broker: usize) -> Backup {
        let member = &self.brokers[broker];
        Backup {
            broker,
            shards: member.shards,
            files: member.world.files.clone(),
            age: member.age.get(),
            incarnation: member.incarnation.get(),
        }
    }

    /// Starts each backup on a new host, under the id of its original. The copies are configured with each other's
    /// addresses only. Returns their indexes.
    pub fn start_copies(&mut self, backups: &[Backup]) -> Range<usize> {
        let hosts = self.brokers.len()..self.brokers.len() + backups.len();
        let copies = || backups.iter().zip(hosts.clone());
        let listed: Vec<_> =
            copies().map(|(backup, at)| (number(backup.broker), Some(address(at)))).collect();

        for (backup, at) in copies() {
            let (id, config) = (number(backup.broker), Rc::clone(&self.config));
            let as_original = move |shard: &mut ShardConfig| {
                shard.broker = id;
                config(shard);
            };
            let mut copy =
                Member::new(at, backup.shards, listed.clone(), false, Rc::new(as_original));
            copy.age.set(backup.age);
            copy.incarnation.set(backup.incarnation);
            copy.world.bucket = self.bucket();
            copy.world.crash();
            copy.world.files.clone_from(&backup.files);
            copy.world.advance(self.now() - copy.world.now.monotonic);
            copy.world.crash_and_restart(backup.shards);
            self.brokers.push(copy);
        }
        self.run();
        hosts
    }

    pub fn world(&mut self, broker: usize) -> &mut World {
        &mut self.brokers[broker].world
    }

    /// The bucket that all brokers share.
    pub fn bucket(&self) -> SimBucket {
        self.brokers[0].world.bucket.clone()
    }

    /// Shard 0 of a broker.
    pub fn shard(&self, broker: usize) -> &Shard {
        &self.brokers[broker].world.nodes[0].shard
    }

    /// The first live broker that considers itself leader of the metadata group.
    pub fn metadata_leader(&self) -> Option<usize> {
        (0..self.brokers.len())
            .find(|&at| self.brokers[at].is_alive && self.shard(at).is_leading_metadata())
    }

    /// Sends a request over a new connection, without waiting for the reply.
    pub fn ask(&mut self, broker: usize, message: &impl Message) -> Client {
        let client = self.world(broker).client(0);
        self.world(broker).ask(client, 7, message);
        self.run();
        client
    }

    /// Sends a request over a new connection, and returns the reply that has arrived after `wait`.
    pub fn call(&mut self, broker: usize, message: &impl Message, wait: Nanos) -> Frame {
        let client = self.ask(broker, message);
        if wait > Nanos(0) {
            self.pass(wait);
        }
        let frame = self.world(broker).take_one(client);
        self.world(broker).hang_up(client);
        frame
    }

    /// Creates a topic through broker 0, within `wait`.
    pub fn create_topic(
        &mut self,
        name: &str,
        partitions: u32,
        retention_bytes: Option<u64>,
        wait: Nanos,
    ) -> TopicInfo {
        let mut create = topic_create(name, partitions);
        create.settings.retention_bytes = retention_bytes;
        let frame = self.call(0, &create, wait);
        assert_eq!(frame.kind, FrameKind::TopicCreateReply, "{:?}", frame.error());
        TopicCreateReply::decode(&frame.control).expect("a reply").topic
    }

    /// Cuts a broker off from every other broker.
    pub fn isolate(&mut self, broker: usize) {
        (0..self.brokers.len()).filter(|at| *at != broker).for_each(|at| self.cut(broker, at));
    }

    /// Undoes [`Self::isolate`].
    pub fn reconnect(&mut self, broker: usize) {
        (0..self.brokers.len()).filter(|at| *at != broker).for_each(|at| self.heal(broker, at));
    }

    /// Suspends a broker's process, like SIGSTOP. Its connections stay open but silent.
    pub fn freeze(&mut self, broker: usize) {
        self.isolate(broker);
        self.brokers[broker].is_alive = false;
    }

    /// Resumes a frozen broker, which stays cut off. Its overdue timers run only when time advances, so that a request
    /// can arrive first.
    pub fn thaw(&mut self, broker: usize) {
        self.brokers[broker].is_alive = true;
    }

    /// A counter of a shard, by its name.
    pub fn counter(&self, broker: usize, shard: usize, name: &str) -> u64 {
        self.brokers[broker].world.counter(shard, name)
    }

    /// Number of a shard's links to other brokers that are up.
    pub fn links_up(&self, broker: usize, shard: usize) -> u64 {
        self.brokers[broker].world.nodes[shard].shard.peer_links_up()
    }

    /// Partitions the network between two brokers. Their connections stay open and silent.
    pub fn cut(&mut self, a: usize, b: usize) {
        self.cuts.insert((a.min(b), a.max(b)));
    }

    /// Heals a network partition, and delivers the bytes that were held back.
    pub fn heal(&mut self, a: usize, b: usize) {
        self.cuts.remove(&(a.min(b), a.max(b)));
        self.run();
    }

    /// From now on, the frames between brokers that `filter` selects do not arrive. Replaces an earlier filter.
    pub fn withhold(&mut self, filter: impl Fn(&Said) -> bool + 'static) {
        self.filter = Some(Box::new(filter));
    }

    /// Ends [`Self::withhold`], and returns the frames that have not arrived, in order.
    pub fn stop_withholding(&mut self) -> Vec<Said> {
        self.filter = None;
        std::mem::take(&mut self.withheld)
    }

    /// Delivers a frame late, again, or changed. Its sender must have a connection to shard 0 of its receiver.
    pub fn deliver(&mut self, said: &Said) {
        let is_way = |wire: &&Wire| {
            (wire.dialed.broker, wire.accepted.broker, wire.accepted.client.shard)
                == (said.from, said.to, 0)
        };
        let client = self.wires.iter().find(is_way).expect("a connection").accepted.client;
        self.world(said.to).queue(client, &frame(said.kind, 0, &said.control, &said.payload));
        self.run();
    }

    /// Resets all connections between two brokers. Bytes in flight are lost.
    pub fn reset(&mut self, a: usize, b: usize) {
        for wire in self.take_wires(|wire| wire.is_between(a, b)) {
            self.hang_up(wire.dialed);
            self.hang_up(wire.accepted);
        }
        self.run();
    }

    /// Kills a broker's process, like SIGKILL. The other brokers see its connections close.
    pub fn kill(&mut self, broker: usize) {
        self.brokers[broker].is_alive = false;
        self.brokers[broker].world.crash();
        for wire in self.take_wires(|wire| wire.has(broker)) {
            let other = if wire.dialed.broker == broker { wire.accepted } else { wire.dialed };
            self.hang_up(other);
        }
        self.run();
    }

    /// Starts the broker again, with its disk.
    pub fn restart(&mut self, broker: usize) {
        let member = &mut self.brokers[broker];
        member.is_alive = true;
        member.life.set(member.life.get() + 1);
        member.world.crash_and_restart(member.shards);
        self.run();
    }

    /// Starts the broker again with an empty disk: its promises are lost.
    pub fn restart_wiped(&mut self, broker: usize) {
        let member = &mut self.brokers[broker];
        member.incarnation.set(1_000 * member.life.get() + 100 + broker as u64);
        member.world.crash();
        member.world.wipe();
        self.restart(broker);
    }

    /// Starts a killed broker with this disk.
    pub fn restart_with(&mut self, broker: usize, disk: &Backup) {
        let member = &mut self.brokers[broker];
        member.incarnation.set(disk.incarnation);
        member.world.files.clone_from(&disk.files);
        self.restart(broker);
    }

    /// Gives a killed broker a new address for its next startup.
    pub fn move_to(&mut self, broker: usize, address: SocketAddr) {
        self.brokers[broker].address.set(address);
    }

    /// Increases the age of the broker's disks. The new age persists across restarts.
    pub fn grow_older(&mut self, broker: usize) {
        let member = &mut self.brokers[broker];
        member.age.set(member.age.get() + 1);
        let age = member.age.get();
        member.world.tell(0, Event::DirectoriesAged { age });
        self.run();
    }

    /// Restarts the broker with disks of this age, to simulate an old copy.
    pub fn restart_at_age(&mut self, broker: usize, age: u32) {
        self.brokers[broker].age.set(age);
        self.restart(broker);
    }

    /// Delivers everything that can happen without time passing.
    pub fn run(&mut self) {
        for _ in 0..1_000_000 {
            self.share_clock();
            for member in self.brokers.iter_mut().filter(|member| member.is_alive) {
                member.world.run();
            }

            // The brokers run again after each kind of progress, so a connection's last bytes arrive before its close.
            if !self.move_bytes() && !self.end_wires() && !self.answer_dials() {
                return;
            }
        }
        panic!("the brokers never come to rest");
    }

    /// Advances time, and fires the timers of all live brokers in deadline order.
    pub fn pass(&mut self, length: Nanos) {
        self.run();
        let end = self.now() + length;
        loop {
            self.share_clock();
            let alive = self.brokers.iter().enumerate().filter(|(_, member)| member.is_alive);
            let wakes = alive.filter_map(|(at, member)| Some((member.world.next_wake()?, at)));
            let Some((at, broker)) = wakes.min().filter(|(at, _)| *at <= end) else { break };

            self.advance(at + self.timer_slack - self.now());
            self.brokers[broker].world.wake();
            if self.timer_slack > Nanos(0) {
                self.wake_all_due();
            }
            self.run();
        }
        self.advance(end - self.now());
    }

    fn wake_all_due(&mut self) {
        let now = self.now();
        for member in self.brokers.iter_mut().filter(|member| member.is_alive) {
            while member.world.next_wake().is_some_and(|at| at <= now) {
                member.world.wake();
            }
        }
    }

    pub fn now(&self) -> Monotonic {
        let clocks = self.brokers.iter().map(|member| member.world.now.monotonic);
        clocks.max().unwrap_or_default()
    }

    /// Moves all clocks to the latest one. They drift apart because each step of a broker takes some time.
    fn share_clock(&mut self) {
        self.advance(Nanos(0));
    }

    fn advance(&mut self, length: Nanos) {
        let then = self.now() + length;
        for member in &mut self.brokers {
            member.world.advance(then - member.world.now.monotonic);
        }
    }

    fn is_cut(&self, a: usize, b: usize) -> bool {
        self.cuts.contains(&(a.min(b), a.max(b)))
    }

    fn take_wires(&mut self, mut which: impl FnMut(&Wire) -> bool) -> Vec<Wire> {
        let (taken, kept) = self.wires.drain(..).partition(|wire| which(wire));
        self.wires = kept;
        taken
    }

    /// False if the broker is down, the connection is closed, or a later connection has its slot.
    fn is_open(&self, end: End) -> bool {
        let member = &self.brokers[end.broker];
        let node = member.world.nodes.get(end.client.shard);
        let link = node.and_then(|node| node.links.get(end.client.link));
        member.is_alive
            && link.is_some_and(|link| !link.is_closed && link.generation == end.generation)
    }

    fn hang_up(&mut self, end: End) {
        if self.is_open(end) {
            self.world(end.broker).hang_up(end.client);
        }
    }

    /// Delivers the pending bytes on all connections that are not partitioned. Returns true if there were any.
    fn move_bytes(&mut self) -> bool {
        let mut has_moved = false;
        for at in 0..self.wires.len() {
            let dialed = self.wires[at].dialed;
            let accepted = self.wires[at].accepted;
            if self.is_cut(dialed.broker, accepted.broker) {
                continue;
            }

            // A side that has closed may have sent bytes just before.
            let up = self.take_from(dialed);
            if !up.is_empty() {
                has_moved = true;
                let up = self.overhear(at, &up);
                if self.is_open(accepted) {
                    self.world(accepted.broker).queue(accepted.client, &up);
                }
            }

            let down = self.take_from(accepted);
            if !down.is_empty() {
                has_moved = true;
                if self.is_open(dialed) {
                    self.world(dialed.broker).queue(dialed.client, &down);
                }
            }
        }
        has_moved
    }

    fn take_from(&mut self, end: End) -> Vec<u8> {
        let member = &mut self.brokers[end.broker];
        let Some(node) = member.world.nodes.get(end.client.shard) else { return Vec::new() };
        match node.links.get(end.client.link) {
            Some(link) if link.generation == end.generation => member.world.take_bytes(end.client),
            _ => Vec::new(),
        }
    }

    /// Records the frames that these bytes complete, and returns the bytes to forward to the receiver.
    fn overhear(&mut self, at: usize, bytes: &[u8]) -> Vec<u8> {
        let wire = &mut self.wires[at];
        let mut passed = Vec::new();
        wire.tap.feed(bytes);
        while let Some((header, frame)) = wire.tap.frame() {
            if header.kind == FrameKind::PeerHello {
                passed.extend_from_slice(frame);
                continue;
            }

            let said = Said {
                from: wire.dialed.broker,
                to: wire.accepted.broker,
                kind: header.kind,
                control: header.control(frame).expect("intact").to_vec(),
                payload: header.payload(frame).expect("whole").to_vec(),
            };
            if self.filter.as_ref().is_some_and(|filter| filter(&said)) {
                self.withheld.push(said);
            } else {
                passed.extend_from_slice(frame);
                self.said.push(said);
            }
        }

        assert!(!wire.tap.is_lost(), "a broker sent bytes that are no frames");
        if self.filter.is_some() { passed } else { bytes.to_vec() }
    }

    /// Closes the connections that are closed at one end, unless a network partition hides that. Returns true if there
    /// were any.
    fn end_wires(&mut self) -> bool {
        let (kept, over): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.wires).into_iter().partition(|wire| {
                let is_silent = self.is_cut(wire.dialed.broker, wire.accepted.broker);
                is_silent || self.is_open(wire.dialed) && self.is_open(wire.accepted)
            });
        self.wires = kept;
        for wire in &over {
            self.hang_up(wire.dialed);
            self.hang_up(wire.accepted);
        }
        !over.is_empty()
    }

    /// Handles all connection attempts. Returns true if there were any.
    fn answer_dials(&mut self) -> bool {
        let mut is_any = false;
        for broker in 0..self.brokers.len() {
            for dial in self.world(broker).take_dials() {
                is_any = true;
                self.answer_dial(broker, dial);
            }
        }
        is_any
    }

    fn answer_dial(&mut self, from: usize, dial: Dial) {
        // An attempt across a network partition is lost. A broker that is down or not ready refuses it.
        let to = (0..self.brokers.len()).find(|&to| self.brokers[to].address.get() == dial.address);
        let Some(to) = to.filter(|&to| !self.is_cut(from, to)) else {
            return self.world(from).drop_dial(dial);
        };
        if !self.brokers[to].is_alive {
            return self.world(from).refuse_dial(dial);
        }
        let world = self.world(to);
        let is_ready = world.nodes.iter().all(|node| node.is_ready && !node.is_stopped);
        if !is_ready {
            return self.world(from).refuse_dial(dial);
        }

        // A driver does the same with an unknown shard number.
        let shard = usize::from(dial.wanted.0);
        let shard = if shard < world.nodes.len() { shard } else { 0 };
        let accepted = match world.nodes[shard].shard.config().security {
            Some(_) => {
                world.connect_with(shard, Transport::ClusterKey(KeyHolder::Broker(number(from))))
            }
            None => world.connect(shard),
        };

        let dialed = self.world(from).answer_dial(dial);
        let accepted = self.end(to, accepted);
        let dialed = self.end(from, dialed);
        self.wires.push(Wire { dialed, accepted, tap: Wiretap::default() });
    }

    fn end(&mut self, broker: usize, client: Client) -> End {
        let generation = self.world(broker).link(client).generation;
        End { broker, client, generation }
    }
}

impl Wire {
    fn has(&self, broker: usize) -> bool {
        self.dialed.broker == broker || self.accepted.broker == broker
    }

    fn is_between(&self, a: usize, b: usize) -> bool {
        self.has(a) && self.has(b)
    }
}
