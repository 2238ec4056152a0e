//! Tests quotas with the real client engine, in virtual time.

use std::collections::{BTreeMap, BTreeSet};

use corelog::Record;
use corelog::engine::{
    Config, ConsumerId, Effect, Effects, Engine, Event, GroupConfig, GroupEvent, LinkId, Rebalance,
};
use corelog_base::io::time::Nanos;
use corelog_protocol::access::QuotaKind;
use corelog_protocol::preamble::PREAMBLE_BYTES;

use super::{Client, World, broker, certificate, remove, set, total};

const RECORD_BYTES: usize = 4_000;
const TICK: Nanos = Nanos::from_millis(5);

/// One client that produces as fast as it is allowed to, and reads its records back as a group member.
struct Application {
    engine: Engine<u64>,
    effects: Effects<u64>,
    links: BTreeMap<LinkId, Client>,
    greeted: BTreeSet<LinkId>,
    member: ConsumerId,
    /// Record `n` goes to partition `n % partitions`, and has `n` in its first bytes.
    partitions: u64,
    sent: u64,
    delivered: u64,
    /// The number of records read from each partition.
    read: BTreeMap<u32, u64>,
    assignments: usize,
}

impl Application {
    fn start(world: &World, partitions: u64) -> Self {
        let mut config = Config::new(vec![([127, 0, 0, 1], 7420).into()]);
        config.producer.batch_bytes_max = 32 << 10;
        let (mut engine, mut effects) = (Engine::new(config, 1), Effects::new());
        let member =
            engine.join(world.now, GroupConfig::new("shop", ["orders"]), &mut effects).unwrap();
        let (links, read) = (BTreeMap::new(), BTreeMap::new());
        Self {
            engine,
            effects,
            links,
            greeted: BTreeSet::new(),
            member,
            partitions,
            sent: 0,
            delivered: 0,
            read,
            assignments: 0,
        }
    }

    /// Runs for some seconds, with up to `backlog` records that are not delivered yet.
    fn run(&mut self, world: &mut World, seconds: u64, backlog: u64) {
        let end = world.now.monotonic + Nanos::from_secs(seconds);
        while world.now.monotonic < end {
            while self.sent - self.delivered < backlog {
                let mut value = vec![0; RECORD_BYTES];
                value[..8].copy_from_slice(&self.sent.to_le_bytes());
                let partition = (self.sent % self.partitions) as u32;
                let record = Record::to("orders").partition(partition).value(&value);
                self.engine.produce(world.now, &record, self.sent, &mut self.effects).unwrap();
                self.sent += 1;
            }
            if self.engine.next_wake().is_some_and(|at| at <= world.now.monotonic) {
                self.engine.on_event(world.now, Event::Timer, &mut self.effects);
            }
            self.consume(world);
            self.exchange(world);
            world.pass(TICK);
        }
    }

    fn consume(&mut self, world: &World) {
        loop {
            let next = self
                .engine
                .member(world.now, self.member, &mut self.effects, |member| member.next_record());
            match next.flatten() {
                None => return,
                Some(GroupEvent::Data(record)) => {
                    let count = self.read.entry(record.partition()).or_default();
                    let expected = *count * self.partitions + u64::from(record.partition());
                    assert_eq!(
                        record.value().unwrap()[..8],
                        expected.to_le_bytes(),
                        "lost or doubled"
                    );
                    *count += 1;
                }
                Some(GroupEvent::Rebalance(Rebalance::Assigned(_))) => self.assignments += 1,
                Some(other) => panic!("{other:?}"),
            }
        }
    }

    /// Transfers bytes in both directions until the engine and the broker are both waiting.
    fn exchange(&mut self, world: &mut World) {
        loop {
            for (&link, &client) in &self.links {
                assert!(!world.is_closed(client));
                let bytes = world.take_bytes(client);
                if !bytes.is_empty() {
                    self.engine.on_event(
                        world.now,
                        Event::Received { link, bytes: &bytes },
                        &mut self.effects,
                    );
                }
            }
            if self.effects.is_empty() {
                return;
            }
            for effect in std::mem::take(&mut self.effects) {
                self.carry_out(world, effect);
            }
        }
    }

    fn carry_out(&mut self, world: &mut World, effect: Effect<u64>) {
        let event = match effect {
            Effect::Connect { link, shard, .. } => {
                let shard = usize::from(shard.0) % world.nodes.len();
                self.links.insert(link, world.connect_with(shard, certificate()));
                Event::Connected { link }
            }
            Effect::Send { link, bytes } => {
                // The first bytes of a link are its preamble, which a driver would consume.
                let skipped = if self.greeted.insert(link) { PREAMBLE_BYTES } else { 0 };
                world.send(self.links[&link], &bytes.pieces().concat()[skipped..]);
                Event::Sent { link, bytes: bytes.len() as u64 }
            }
            Effect::Delivered(delivered) => return self.delivered += delivered.tokens.len() as u64,
            Effect::Failed(_) | Effect::Close { .. } => panic!("{effect:?}"),
            _ => return,
        };
        self.engine.on_event(world.now, event, &mut self.effects);
    }

    fn read_count(&self) -> u64 {
        self.read.values().sum()
    }
}

fn assert_rates_hold(partitions: u32) {
    const SECONDS: u64 = 30;
    const BYTES_IN: u64 = 200_000;
    const BYTES_OUT: u64 = 120_000;
    let (mut world, _) = broker(4, partitions);
    world.change_access(&[set(QuotaKind::BytesIn, BYTES_IN), set(QuotaKind::BytesOut, BYTES_OUT)]);
    let mut application = Application::start(&world, partitions.into());
    application.run(&mut world, 5, 0);
    assert_eq!(application.assignments, 1);

    application.run(&mut world, SECONDS, 100);
    let share = |records: u64, limit: u64| {
        (records * RECORD_BYTES as u64) as f64 / (limit * SECONDS) as f64
    };
    let shares =
        [share(application.delivered, BYTES_IN), share(application.read_count(), BYTES_OUT)];
    println!("{partitions} partitions: {shares:?} of the quotas");
    assert!(shares.iter().all(|share| (0.9..=1.1).contains(share)), "{shares:?}");
    assert!(total(&world, "quota_pauses") > 0);
    assert!(total(&world, "quota_refusals") > 0);
    let busy_shards = (0..4).filter(|shard| world.counter(*shard, "batches_in") > 10).count();
    assert_eq!(busy_shards, partitions as usize);

    world.change_access(&[remove(QuotaKind::BytesIn), remove(QuotaKind::BytesOut)]);
    application.run(&mut world, 3, 0);
    assert_eq!(
        (application.delivered, application.read_count()),
        (application.sent, application.sent)
    );
    assert_eq!(application.assignments, 1, "the member has kept its partitions");
}

/// The user gets 0.9 to 1.1 times its quotas. Its group keeps its member, and no record is lost or duplicated.
#[test]
fn user_on_one_shard_gets_its_whole_quota_and_loses_nothing() {
    assert_rates_hold(1);
}

/// All shards have the same load.
#[test]
fn user_on_all_shards_gets_its_quota_only_once_and_loses_nothing() {
    assert_rates_hold(4);
}
