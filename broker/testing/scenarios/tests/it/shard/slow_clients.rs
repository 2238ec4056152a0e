//! A client that makes progress is never penalized, and slow clients do not lock other clients out.

use std::collections::{BTreeMap, VecDeque};

use corelog::engine::{Config, ConsumerConfig, Effect, Effects, Engine, Event, Fetched, LinkId};
use corelog::{Position, Record};
use corelog_base::io::connection::{Conn, RemoteAddr, Transport};
use corelog_base::io::time::Nanos;
use corelog_base::limits::{LOGIN_TICKS_MAX, STALL_TICKS_MAX};
use corelog_kafka::KafkaError;
use corelog_kafka::message::{FetchRequest, ProduceRequest, encode_request};
use corelog_protocol::Durability;
use corelog_protocol::access::{Membership, Principal};
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{AccessEdit, Encoder, Hello};
use corelog_protocol::preamble::PREAMBLE_BYTES;
use corelog_protocol::scram::Mechanism;
use corelog_shard::event::{self, Accepted};

use super::data::{fetch_of, records};
use super::world::{
    CLIENT_ADDRESS, Client, PASSWORD, World, batch, frame, kafka_fetch, kafka_produce, produce,
    security,
};

const DURABLE: Durability = Durability::QuorumDurable;
const SECOND: Nanos = Nanos::from_secs(1);
/// 200 kbit/s.
const BYTES_PER_SECOND: usize = 25_000;
const BUDGET_BYTES: usize = 64 << 20;

fn world(is_secured: bool) -> World {
    World::with(1, move |config| {
        config.security = is_secured.then(security);
        config.memory_bytes = BUDGET_BYTES;
        config.log.segment_bytes = 8 << 20;
        config.frame_bytes_max = 2 << 20;
    })
}

/// Takes 40 s on the slow link, which is longer than any timeout.
fn large_batch() -> Vec<u8> {
    batch(&"z".repeat(40 * BYTES_PER_SECOND), 1)
}

/// Sends a request and receives its reply, both over the slow link.
fn call_slowly(world: &mut World, client: Client, request: &[u8]) {
    world.link(client).is_stalled = true;
    for part in request.chunks(BYTES_PER_SECOND) {
        world.send(client, part);
        world.pass(SECOND);
    }
    while world.read_stalled(client, BYTES_PER_SECOND) > 0 {
        world.pass(SECOND);
    }
    assert!(!world.is_closed(client));
}

#[test]
fn large_batch_passes_a_slow_link_in_both_directions_and_protocols() {
    let mut world = world(false);
    let (native, partitions) = world.orders(1);
    call_slowly(&mut world, native, &produce(partitions[0], DURABLE, 1, &large_batch()));
    assert_eq!(world.take_one(native).ack().base_offset, Offset(0));
    call_slowly(
        &mut world,
        native,
        Encoder::new().encode(&fetch_of(&[(partitions[0], 0)], 0, 1), 2),
    );
    assert_eq!(records(&world.take_one(native))[0].1.len(), 1);

    let kafka = world.connect_kafka(0);
    let request = kafka_produce("orders", 0, &large_batch());
    call_slowly(&mut world, kafka, &encode_request(&request, 9, 1, "far"));
    let (_, response) = world.kafka_take::<ProduceRequest>(kafka, 9).unwrap();
    assert_eq!(response.responses[0].partition_responses[0].error_code, KafkaError::NONE);
    call_slowly(&mut world, kafka, &encode_request(&kafka_fetch("orders", 0, 1), 12, 2, "far"));
    let (_, response) = world.kafka_take::<FetchRequest>(kafka, 12).unwrap();
    assert!(response.responses[0].partitions[0].records.bytes().len() > 40 * BYTES_PER_SECOND);
}

#[test]
fn upload_restarts_the_timeout_of_the_replies_that_wait_behind_it() {
    let mut world = world(false);
    let (client, partitions) = world.orders(1);
    world.link(client).is_stalled = true;
    world.ask(client, 1, &fetch_of(&[(partitions[0], 0)], 0, 1));
    call_slowly(&mut world, client, &produce(partitions[0], DURABLE, 2, &large_batch()));
    assert_eq!(world.take(client).len(), 2);
}

#[test]
fn handshake_and_login_share_one_deadline() {
    let mut world = world(true);
    let at_once = world.connect_with(0, Transport::Tls);
    let late = Client { shard: 0, link: world.nodes[0].links.len() };
    world.nodes[0].links.push(Default::default());
    let conn = Conn { index: late.link as u32, generation: 0 };
    let accepted =
        Accepted::new(conn, RemoteAddr { address: CLIENT_ADDRESS, port: 1 }, Transport::Tls);
    world.tell(0, event::Event::Opened(Accepted { handshake: Nanos::from_secs(20), ..accepted }));

    world.pass(Nanos::from_secs(u64::from(LOGIN_TICKS_MAX) - 21));
    assert!(!world.is_closed(late));
    world.pass(Nanos::from_secs(3));
    assert!(world.is_closed(late));
    world.pass(Nanos::from_secs(17));
    assert!(!world.is_closed(at_once));
}

/// The client's engine behind a link with 200 kbit/s in each direction.
struct FarClient {
    engine: Engine<u64>,
    effects: Effects<u64>,
    sockets: BTreeMap<LinkId, Socket>,
    delivered_count: usize,
}

struct Socket {
    client: Client,
    /// The bytes that have not reached the broker. The first `buffered_bytes` of them are in the kernel.
    unsent: VecDeque<u8>,
    buffered_bytes: usize,
    /// The remaining bytes of the preamble, which a driver would consume.
    preamble_bytes: usize,
}

impl FarClient {
    const STEP: Nanos = Nanos::from_millis(100);
    const SEND_BUFFER_BYTES: usize = 128 << 10;

    fn step(&mut self, world: &mut World) {
        if self.engine.next_wake().is_some_and(|at| at <= world.now.monotonic) {
            self.engine.on_event(world.now, Event::Timer, &mut self.effects);
        }
        self.carry_out_effects(world);

        // The sockets share the link. Newer ones go first, or the handshake of a second link would never be tried.
        let (mut up_bytes, mut down_bytes) = (BYTES_PER_SECOND / 10, BYTES_PER_SECOND / 10);
        for (&link, socket) in self.sockets.iter_mut().rev() {
            let buffered_bytes = socket.unsent.len().min(Self::SEND_BUFFER_BYTES);
            if buffered_bytes > socket.buffered_bytes {
                let bytes = (buffered_bytes - socket.buffered_bytes) as u64;
                self.engine.on_event(world.now, Event::Sent { link, bytes }, &mut self.effects);
            }
            let sent: Vec<u8> = socket.unsent.drain(..buffered_bytes.min(up_bytes)).collect();
            socket.buffered_bytes = buffered_bytes - sent.len();
            up_bytes -= sent.len();
            let skipped = socket.preamble_bytes.min(sent.len());
            socket.preamble_bytes -= skipped;
            world.send(socket.client, &sent[skipped..]);

            down_bytes -= world.read_stalled(socket.client, down_bytes);
            let bytes = world.take_bytes(socket.client);
            if !bytes.is_empty() {
                self.engine.on_event(
                    world.now,
                    Event::Received { link, bytes: &bytes },
                    &mut self.effects,
                );
            }
        }
        self.carry_out_effects(world);
        world.pass(Self::STEP);
    }

    fn carry_out_effects(&mut self, world: &mut World) {
        while !self.effects.is_empty() {
            for effect in std::mem::take(&mut self.effects) {
                match effect {
                    Effect::Connect { link, .. } => {
                        let client = world.connect(0);
                        world.link(client).is_stalled = true;
                        let unsent = VecDeque::new();
                        let socket = Socket {
                            client,
                            unsent,
                            buffered_bytes: 0,
                            preamble_bytes: PREAMBLE_BYTES,
                        };
                        self.sockets.insert(link, socket);
                        self.engine.on_event(
                            world.now,
                            Event::Connected { link },
                            &mut self.effects,
                        );
                    }
                    Effect::Send { link, bytes } => {
                        self.sockets.get_mut(&link).unwrap().unsent.extend(bytes.pieces().concat());
                    }
                    Effect::Close { link } => {
                        let socket = self.sockets.remove(&link).unwrap();
                        assert!(socket.unsent.len() < 1_000, "the client has given up an upload");
                        if !world.is_closed(socket.client) {
                            world.hang_up(socket.client);
                        }
                    }
                    Effect::Delivered(delivered) => self.delivered_count += delivered.tokens.len(),
                    Effect::Failed(_) => panic!("{effect:?}"),
                    _ => {}
                }
            }
        }
    }
}

#[test]
fn native_client_writes_and_reads_large_records_over_a_slow_link_without_repeating_a_byte() {
    const RECORDS: usize = 3;
    let mut world = world(false);
    world.orders(1);
    let mut config = Config::new(vec![([127, 0, 0, 1], 7420).into()]);
    // The default of librdkafka. All other timeouts keep their 30 s.
    config.producer.delivery_nanos_max = Nanos::from_secs(300).0;
    let engine = Engine::new(config, 1);
    let mut far =
        FarClient { engine, effects: Effects::new(), sockets: BTreeMap::new(), delivered_count: 0 };
    // The records take 120 s in each direction.
    let time_max = Nanos::from_secs(130);

    let value = vec![7; 40 * BYTES_PER_SECOND];
    for _ in 0..RECORDS {
        far.engine
            .produce(world.now, &Record::to("orders").value(&value), 0, &mut far.effects)
            .unwrap();
    }
    let deadline = world.now.monotonic + time_max;
    while far.delivered_count < RECORDS {
        assert!(world.now.monotonic < deadline, "{} records delivered", far.delivered_count);
        far.step(&mut world);
    }

    let consumer = far.engine.consumer(ConsumerConfig::default());
    far.engine.assign(world.now, consumer, "orders", 0, Position::Beginning, &mut far.effects);
    let deadline = world.now.monotonic + time_max;
    let mut read_count = 0;
    while read_count < RECORDS {
        assert!(world.now.monotonic < deadline, "{read_count} records read");
        far.step(&mut world);
        match far.engine.take(world.now, consumer, &mut far.effects) {
            Some(Fetched::Batch(batch)) => read_count += batch.records().count(),
            Some(other) => panic!("{other:?}"),
            None => {}
        }
    }
}

/// A connection that sends the start of a frame immediately, and then one byte a second.
struct Trickler {
    client: Client,
    /// Another connection may reuse the slot of a closed one.
    generation: u32,
    frame_start: Vec<u8>,
    sent_bytes: usize,
}

impl Trickler {
    /// Every other connection never completes its hello. The rest announce batches of up to 1 MB, each under its own
    /// client id.
    fn connect(
        world: &mut World,
        number: usize,
        is_secured: bool,
        frames: &[Vec<u8>],
    ) -> Option<Self> {
        let client =
            world.connect_with(0, if is_secured { Transport::Tls } else { Transport::Plain });
        let hello = Hello::new(&format!("trickler-{number}"));
        let frame_start = if number.is_multiple_of(2) {
            frame(FrameKind::Hello, 1, &[0; 1_000], &[])
        } else {
            if is_secured {
                world.log_in(client, hello, Mechanism::Sha256, "slow", PASSWORD).ok()?;
            } else {
                world.call(client, 1, &hello).login().ok()?;
            }
            frames[number / 2 % frames.len()][..1_000].to_vec()
        };
        world.send(client, &frame_start[..100]);
        Some(Self {
            client,
            generation: world.link(client).generation,
            frame_start,
            sent_bytes: 100,
        })
    }
}

fn expect_new_client_served(
    world: &mut World,
    address: [u8; 16],
    is_secured: bool,
    partition: PartitionId,
) {
    let client =
        world.connect_from(0, address, if is_secured { Transport::Tls } else { Transport::Plain });
    if is_secured {
        world.log_in(client, Hello::new("shop"), Mechanism::Sha256, "shop", PASSWORD).unwrap();
    } else {
        world.call(client, 1, &Hello::new("shop")).login().unwrap();
    }
    let offset = world.commit(client, partition, &batch(&"v".repeat(100_000), 1)).base_offset;
    let reply = world.call(client, 2, &fetch_of(&[(partition, offset.0)], 500, 1));
    assert_eq!(records(&reply)[0].1.len(), 1);
    world.hang_up(client);
}

#[test]
fn thousands_of_trickling_connections_keep_out_no_other_client() {
    for is_secured in [false, true] {
        let mut world = world(is_secured);
        let admin = if is_secured { world.superuser(0) } else { world.client(0) };
        let partition = world.create_topic(admin, "orders", 1).places[0].partition;
        for name in ["slow", "shop"].into_iter().filter(|_| is_secured) {
            let membership = Membership::new("admin", Principal::user(name).unwrap()).unwrap();
            world.add_user(name, &[AccessEdit::AddMember(membership)]);
        }
        let frames = [2_000, 30_000, 200_000, 1_000_000]
            .map(|bytes| produce(partition, DURABLE, 2, &batch(&"z".repeat(bytes), 1)));
        // Without logins, only the address distinguishes tenants.
        let address = if is_secured { CLIENT_ADDRESS } else { [9; 16] };

        let mut tricklers: Vec<Option<Trickler>> = (0..2_000).map(|_| None).collect();
        for second in 0..2 * STALL_TICKS_MAX + 10 {
            // Connections that the broker has closed come back, so the flood outlasts every timeout.
            if second.is_multiple_of(STALL_TICKS_MAX + 3) {
                for (number, trickler) in
                    tricklers.iter_mut().enumerate().filter(|(_, it)| it.is_none())
                {
                    *trickler = Trickler::connect(&mut world, number, is_secured, &frames);
                }
            }
            for trickler in &mut tricklers {
                trickler.take_if(|trickler| {
                    let link = world.link(trickler.client);
                    link.is_closed || link.generation != trickler.generation
                });
                let Some(trickler) = trickler else { continue };
                world.queue(trickler.client, &trickler.frame_start[trickler.sent_bytes..][..1]);
                trickler.sent_bytes += 1;
            }
            world.pass(SECOND);
            expect_new_client_served(&mut world, address, is_secured, partition);
        }
        let peak_bytes = world.nodes[0].memory.used_bytes_max();
        assert!(peak_bytes <= BUDGET_BYTES, "{peak_bytes} bytes");
    }
}

/// Lets each client send one byte a second for longer than the timeout. Returns how many the broker has closed.
fn closed_while_trickling(world: &mut World, clients: &[Client], frame: &[u8]) -> usize {
    clients.iter().for_each(|client| world.send(*client, &frame[..100]));
    for byte in frame[100..].chunks(1).take(STALL_TICKS_MAX as usize + 2) {
        clients.iter().for_each(|client| world.queue(*client, byte));
        world.pass(SECOND);
    }
    clients.iter().filter(|client| world.is_closed(**client)).count()
}

#[test]
fn trickling_is_closed_only_while_its_tenant_is_short_of_memory() {
    for (count, is_short) in [(4, false), (100, true)] {
        let mut world = world(false);
        let (_, partitions) = world.orders(1);
        let mut clients = Vec::new();
        for number in 0..count {
            clients.push(world.connect(0));
            world.call(clients[number], 1, &Hello::new(&format!("id-{number}")));
        }
        let frame = produce(partitions[0], DURABLE, 2, &large_batch());
        assert_eq!(closed_while_trickling(&mut world, &clients, &frame) > 0, is_short);
    }
}

#[test]
fn trickling_is_closed_while_its_account_is_short_of_connections() {
    let mut world = World::with(1, |config| config.connections_max = 128);
    let mut clients = Vec::new();
    loop {
        let client = world.connect(0);
        if world.call(client, 1, &Hello::new("leaky")).login().is_err() {
            break;
        }
        clients.push(client);
    }
    let frame = produce(PartitionId(1), DURABLE, 2, &batch(&"z".repeat(1_000), 1));
    assert!(closed_while_trickling(&mut world, &clients, &frame) > 0);
}
