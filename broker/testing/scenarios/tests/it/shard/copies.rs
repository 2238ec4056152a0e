//! Tests copies of a cluster's disks that run alongside the original. The driver refuses such copies at startup unless
//! the operator declares that the broker has moved, which the operator does here by mistake.

use corelog_base::io::random::Random;
use corelog_base::io::time::Nanos;
use corelog_protocol::Durability;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::message::TopicInfo;
use corelog_sim::cluster::{Backup, Cluster, address, number};

use super::world::{batch, produce};

const BROKERS: usize = 3;

/// Long enough for a copy to give up, even if it alternates between two addresses.
const DRILL_SECONDS: u64 = 24;

struct Live {
    cluster: Cluster,
    topic: TopicInfo,
}

impl Live {
    fn new(shards: u16) -> Self {
        let mut cluster = Cluster::with(&[shards; BROKERS], |config| config.balance = None);
        cluster.timer_slack = Nanos::from_millis(10);
        cluster.pass(Nanos::from_secs(3));
        let topic = cluster.create_topic("t", 6, None, Nanos::from_secs(1));
        Self { cluster, topic }
    }

    /// Writes to each partition, at the broker that led it before any copy was made.
    fn write(&mut self) -> Result<(), String> {
        for place in &self.topic.places {
            let broker = place.broker.0 as usize - 1;
            let world = self.cluster.world(broker);
            let client = world.client(usize::from(place.shard.0));
            let request = produce(place.partition, Durability::QuorumDurable, 1, &batch("x", 1));
            world.send(client, &request);
            self.cluster.pass(Nanos::from_millis(30));

            let world = self.cluster.world(broker);
            match &world.take(client)[..] {
                [reply] if reply.kind == FrameKind::ProduceAck => world.hang_up(client),
                other => return Err(format!("a write to broker {broker} got {other:?}")),
            }
        }
        Ok(())
    }

    /// Checks that each running original broker still has the original brokers' addresses in its metadata.
    fn check_members(&self) -> Result<(), String> {
        for at in (0..BROKERS).filter(|at| self.cluster.brokers[*at].is_alive) {
            for member in 0..BROKERS {
                let found = self.cluster.shard(at).view().broker(number(member));
                if found.map(|record| record.address) != Some(address(member)) {
                    return Err(format!("broker {at} knows {member} as {found:?}"));
                }
            }
        }
        Ok(())
    }

    fn links_lost(&self) -> u64 {
        let of_broker = |at: usize| {
            let shards = 0..self.cluster.brokers[at].world.nodes.len();
            shards.map(move |shard| self.cluster.counter(at, shard, "peer_links_lost"))
        };
        (0..BROKERS).flat_map(of_broker).sum()
    }
}

/// The seed chooses the shards, which brokers are copied and when, and whether the copies are outdated.
fn drill(seed: u64) -> Result<(), String> {
    let mut random = Random::new(seed);
    let mut live = Live::new(1 + random.below(2) as u16);
    let first = random.below(BROKERS as u64) as usize;
    let mut copied: Vec<usize> =
        (0..=seed as usize % BROKERS).map(|it| (first + it) % BROKERS).collect();
    copied.sort_unstable();

    let mut backups: Vec<Backup> = Vec::new();
    for &broker in &copied {
        live.write()?;
        backups.push(live.cluster.back_up(broker));
        if random.chance(1, 4) {
            live.cluster.grow_older(broker);
        }
        live.cluster.pass(Nanos::from_millis(100 + random.below(900)));
    }

    // While the originals run, they notice nothing.
    let links_lost = live.links_lost();
    live.cluster.start_copies(&backups);
    for _ in 0..DRILL_SECONDS {
        live.write()?;
        live.check_members()?;
        live.cluster.pass(Nanos::from_secs(1));
    }
    if live.links_lost() != links_lost {
        return Err("the copies have broken a link between originals".into());
    }

    // Restarting an original later does not let its copy take over either.
    for &broker in &copied {
        live.cluster.kill(broker);
        live.cluster.pass(Nanos::from_secs(3));
        live.check_members()?;
        live.cluster.restart(broker);
        live.cluster.pass(Nanos::from_secs(3));
    }
    live.check_members()
}

#[test]
fn copies_beside_their_originals_do_no_harm() {
    for seed in 0..9 {
        assert_eq!(drill(seed), Ok(()), "seed {seed}");
    }
}

#[test]
fn broker_that_has_moved_takes_its_place_once_its_old_process_has_ended() {
    let mut live = Live::new(2);
    live.cluster.freeze(2);
    let backup = live.cluster.back_up(2);
    let moved = live.cluster.start_copies(&[backup]).start;
    live.cluster.pass(Nanos::from_secs(3));
    assert_eq!(live.check_members(), Ok(()), "the old process is still connected");

    live.cluster.kill(2);
    live.cluster.pass(Nanos::from_secs(5));
    let record = live.cluster.shard(0).view().broker(number(2));
    assert_eq!(record.map(|record| record.address), Some(address(moved)));
    assert_eq!(live.cluster.links_up(moved, 0), live.cluster.links_up(0, 0));
}
