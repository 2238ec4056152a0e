//! The driver for Corelog, which uses the native client.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use corelog::group::{GroupConfig, GroupConsumer};
use corelog::queue::{Ack, QueueConfig, QueueStart, QueueWorker};
use corelog::{
    Admin, BrokerId, CallbackProducer, Client, Consumer, ConsumerConfig, Leader, Offset,
    PartitionPlace, Position, Profile, Record as Sending, TopicConfig, TopicSettings,
};

use super::{
    About, Acknowledged, Deliveries, Delivery, Driver, Failure, Outgoing, Producer, Reader, Record,
    ShardWork, TopicPlan, id_of, settings, tag_of,
};
use crate::history::Partition;
use crate::mailbox::Mailbox;
use crate::scenario::{Records, SharedReading};

pub struct Corelog {
    addresses: Vec<SocketAddr>,
    profile: Profile,
    records: Records,
    /// All brokers of the cluster, including those whose addresses were not given.
    brokers: Vec<(BrokerId, SocketAddr)>,
    /// Replication factor.
    replicas: usize,
    /// Creates and describes topics.
    client: Client,
    /// The topics that may exist. A topic is listed unless the request to create it definitely failed.
    created: Mailbox<String>,
    topics: OnceLock<Arc<Topics>>,
    /// Clients for the next producers, connected before the run begins.
    senders: Mutex<Vec<Client>>,
}

struct Topics {
    names: Vec<String>,
    plan: TopicPlan,
}

/// How long a client may take to discover the topics.
const FINDING_TIME_MAX: Duration = Duration::from_secs(60);

/// How long brokers may take to form a cluster.
const FORMING_TIME_MAX: Duration = Duration::from_secs(30);

/// Number of core ids that each broker has in [`Acknowledged::core`]. This is the number of possible shard ids.
const CORES_PER_BROKER: u32 = 1 << 16;

impl Corelog {
    pub fn connect(addresses: &[SocketAddr], profile: &Profile, records: &Records) -> Result<Self> {
        // Reject an invalid setting before the run creates anything.
        settings::apply(records, &mut corelog::engine::Config::new(Vec::new()))?;

        let client = builder(addresses, profile).connect()?;
        let begin = Instant::now();
        let cluster = loop {
            let cluster = client.admin().cluster()?;
            let is_complete = addresses.len() < 2
                || (cluster.brokers.len() >= addresses.len() && !cluster.lanes.is_empty());
            if is_complete || begin.elapsed() > FORMING_TIME_MAX {
                break cluster;
            }
            std::thread::sleep(Duration::from_millis(20));
        };
        let mut brokers: Vec<_> =
            cluster.brokers.iter().map(|broker| (broker.id, broker.address)).collect();
        if let ([(_, reported)], [given]) = (&mut brokers[..], addresses) {
            // A standalone broker may not know the address at which clients reach it.
            *reported = *given;
        }
        let replicas = cluster.lanes.iter().map(|lane| lane.replicas.len()).max().unwrap_or(1);
        Ok(Self {
            addresses: addresses.to_vec(),
            profile: profile.clone(),
            records: records.clone(),
            brokers,
            replicas,
            client,
            created: Mailbox::default(),
            topics: OnceLock::new(),
            senders: Mutex::default(),
        })
    }

    /// Returns an admin client with the given timeout.
    pub fn admin(&self, timeout: Duration) -> Admin {
        self.client.admin().timeout(timeout)
    }

    /// The current placement of all partitions of the run.
    pub fn partitions(&self) -> Result<BTreeMap<Partition, PartitionPlace>> {
        let mut partitions = BTreeMap::new();
        for (topic, name) in (0..).zip(&self.topics()?.names) {
            let places = (0..).zip(self.places(name)?);
            partitions.extend(places.map(|(partition, place)| ((topic, partition), place)));
        }
        Ok(partitions)
    }

    fn places(&self, topic: &str) -> Result<Vec<PartitionPlace>> {
        let info = self.admin(Duration::from_secs(10)).describe_topic(topic);
        Ok(info?.places)
    }

    /// High watermarks of the partitions whose leaders respond.
    pub fn ends(&self) -> Result<BTreeMap<Partition, u64>> {
        let topics = self.topics()?;
        let admin = self.admin(Duration::from_secs(5));
        let end = |(topic, partition): Partition| {
            let offsets = admin.offsets(&topics.names[topic as usize], partition, Position::End);
            Some(((topic, partition), offsets.ok()?.committed_end.0))
        };
        Ok(topics.plan.partitions().filter_map(end).collect())
    }

    /// Creates an additional reader for all partitions of the run.
    pub fn last_reader(&self) -> Result<Box<dyn Reader>> {
        let plan = &self.topics()?.plan;
        self.reader(plan, &Vec::from_iter(plan.partitions()))
    }

    /// Returns a client builder that has the scenario's settings, together with the config for that client's consumers.
    fn configured(&self) -> Result<(corelog::Builder, ConsumerConfig)> {
        let mut consumer = Ok(ConsumerConfig::default());
        let builder = builder(&self.addresses, &self.profile)
            .configure(|config| consumer = settings::apply(&self.records, config));
        Ok((builder, consumer?))
    }

    /// Returns a client for a producer, once the client has discovered the topics.
    fn sender(&self, names: &[String]) -> Result<Client> {
        let (builder, _) = self.configured()?;
        let client = builder.connect_lazy()?;
        let mut finder = client.consumer_with(ConsumerConfig::default());
        for name in names {
            finder.assign(name, 0, Position::Offset(Offset(0)));
            finder.pause(name, 0);
        }
        wait_until_found(&finder, names.iter().map(|name| (name, 0)))?;
        drop(finder);
        Ok(client)
    }

    fn topics(&self) -> Result<&Arc<Topics>> {
        self.topics.get().context("there are no topics yet")
    }
}

fn builder(addresses: &[SocketAddr], profile: &Profile) -> corelog::Builder {
    let builder = Client::builder().name("corelog-bench").profile(profile);
    addresses.iter().fold(builder, |builder, address| builder.address(address))
}

impl Driver for Corelog {
    fn about(&self) -> About {
        let level = self.records.level;
        let place = match self.replicas {
            _ if !level.is_quorum() => "the leader".to_owned(),
            0 | 1 => "the broker".to_owned(),
            count => format!("a majority of {count} brokers"),
        };
        let ack = match level.is_durable() {
            true => format!("written and flushed (fdatasync) on {place}"),
            false => format!("in the memory of {place}; not flushed"),
        };
        About {
            name: "corelog".into(),
            version: env!("CARGO_PKG_VERSION").into(),
            ack: format!("{level}: {ack}"),
        }
    }

    fn make_topics(&self, plan: &TopicPlan) -> Result<()> {
        let settings = TopicSettings {
            partitions: plan.partitions,
            replicas: 0,
            retention_ms: plan.retention_ms,
            retention_bytes: plan.retention_bytes,
            cleanup: Default::default(),
        };
        let names: Vec<String> = (0..plan.count).map(|topic| plan.name(topic)).collect();
        let pool = plan.pool.as_deref().map(TopicConfig::pool);
        for name in &names {
            let result =
                self.client.admin().create_topic_with_configs(name, settings, pool.as_slice());
            if !result.as_ref().is_err_and(corelog::Error::is_definite) {
                self.created.push(name.clone());
            }
            result?;
        }
        let senders = (0..self.records.clients()).map(|_| self.sender(&names));
        let senders = senders.collect::<Result<Vec<_>>>()?;
        self.senders.lock().unwrap_or_else(PoisonError::into_inner).extend(senders);
        let topics = Topics { names, plan: plan.clone() };
        self.topics.set(Arc::new(topics)).map_err(|_| anyhow!("topics are created once"))
    }

    fn delete_topics(&self) -> Result<()> {
        let mut names = Vec::new();
        self.created.take(&mut names);
        for name in &names {
            match self.client.admin().delete_and_purge_topic(name) {
                Err(corelog::Error::UnknownTopic(_)) => {}
                deleted => deleted?,
            }
        }
        Ok(())
    }

    fn producer(&self, _: &TopicPlan, deliveries: Arc<Deliveries>) -> Result<Box<dyn Producer>> {
        let topics = Arc::clone(self.topics()?);
        let prepared = self.senders.lock().unwrap_or_else(PoisonError::into_inner).pop();
        let client = prepared.map_or_else(|| self.sender(&topics.names), Ok)?;
        let producer = client.producer().on_delivery(move |tag, result| {
            let at = deliveries.clock.now();
            let result = result.map_err(failure).map(|report| Acknowledged {
                partition: report.partition,
                offset: report.offset.map(|offset| offset.0),
                core: report.leader.map_or(0, core_of),
                stages: report.stages,
            });
            deliveries.push(Delivery { first: id_of(tag), count: 1, at, result });
        });
        Ok(Box::new(Sender { producer, topics, _client: client }))
    }

    fn reader(&self, _: &TopicPlan, partitions: &[Partition]) -> Result<Box<dyn Reader>> {
        let topics = self.topics()?;
        let (builder, config) = self.configured()?;
        let client = builder.connect_lazy()?;
        let mut consumer = client.consumer_with(config);

        let named =
            partitions.iter().map(|&(topic, partition)| (&topics.names[topic as usize], partition));
        for (name, partition) in named.clone() {
            consumer.assign(name, partition, Position::Offset(Offset(0)));
        }
        wait_until_found(&consumer, named)?;

        let numbers = topics.names.iter().cloned().zip(0..).collect();
        Ok(Box::new(Receiver { consumer, numbers, next: BTreeMap::new(), _client: client }))
    }

    fn shared_reader(&self, plan: &TopicPlan, shared: &SharedReading) -> Result<Box<dyn Reader>> {
        let names = &self.topics()?.names;
        let (builder, consumer) = self.configured()?;
        let client = builder.connect()?;
        Ok(match shared {
            SharedReading::Group { group, .. } => {
                let mut config = GroupConfig::new(&format!("{}-{group}", plan.prefix), names);
                config.consumer = consumer;
                let member = client.join(config)?;
                let numbers = names.iter().cloned().zip(0..).collect();
                Box::new(Member { member, numbers, _client: client })
            }
            SharedReading::Queue { queue, .. } => {
                let config = QueueConfig::named(&names[0], queue);
                client.admin().create_queue(&config, QueueStart::Beginning)?;
                Box::new(Worker { worker: client.queue(config)?, _client: client })
            }
        })
    }

    fn leader(&self) -> Result<Option<BrokerId>> {
        let places = self.places(&self.topics()?.names[0])?;
        Ok(places.first().map(|place| place.broker))
    }

    fn shards(&self) -> Result<Vec<ShardWork>> {
        let mut shards = Vec::new();
        for &(broker, address) in &self.brokers {
            // Skip a broker that does not respond, because it may have been killed. The new client knows only this one
            // address, so it cannot fall back to another broker.
            let Ok(client) = builder(&[address], &self.profile).connect() else { continue };
            let Ok(status) = client.admin().timeout(Duration::from_secs(10)).status("") else {
                continue;
            };
            for shard in &status.shards {
                let value = |name: &str| {
                    let column = status.names.iter().position(|known| known == name);
                    column.and_then(|column| shard.values.get(column)).copied().unwrap_or(0)
                };
                shards.push(ShardWork {
                    name: self.core_name(core_of(Leader { broker, shard: shard.shard })),
                    records: value("records_in"),
                    bytes: value("batch_bytes_in"),
                    // With replication, count only the write groups that the broker wrote as leader. A follower's write
                    // groups contain none of the records that are counted here.
                    commits: match self.replicas {
                        ..=1 => value("log_commits") + value("journal_writes"),
                        _ => value("commits_led"),
                    },
                });
            }
        }
        Ok(shards)
    }

    fn core_name(&self, core: u32) -> String {
        let (broker, shard) = (core / CORES_PER_BROKER + 1, core % CORES_PER_BROKER);
        match self.brokers.len() {
            0 | 1 => format!("shard {shard}"),
            _ => format!("broker {broker} shard {shard}"),
        }
    }
}

fn core_of(leader: Leader) -> u32 {
    let broker = leader.broker.0.saturating_sub(1);
    broker.saturating_mul(CORES_PER_BROKER).saturating_add(u32::from(leader.shard.0))
}

/// Waits until the consumer's client knows the leaders of these partitions. Otherwise the client might have to look up
/// ten thousand topics during the run. The consumer would then lag from the start, and the lookups would keep the
/// broker busy.
fn wait_until_found<'a>(
    consumer: &Consumer,
    partitions: impl Iterator<Item = (&'a String, u32)>,
) -> Result<()> {
    let begin = Instant::now();
    for (name, partition) in partitions {
        while consumer.position(name, partition).is_none() {
            ensure!(begin.elapsed() <= FINDING_TIME_MAX, "a client does not find the topic {name}");
            std::thread::sleep(Duration::from_micros(500));
        }
    }
    Ok(())
}

fn failure(error: &corelog::Error) -> Failure {
    Failure { definite: error.is_definite(), text: error.to_string().into() }
}

struct Sender {
    producer: CallbackProducer,
    topics: Arc<Topics>,
    /// The producer's client, which must live as long as the producer.
    _client: Client,
}

impl Producer for Sender {
    fn send(&mut self, outgoing: &Outgoing<'_>) -> Result<(), Failure> {
        let &Outgoing { id, partition, key, level, .. } = outgoing;
        let topic = &self.topics.names[outgoing.topic as usize];
        let mut record = Sending::to(topic).value(outgoing.value).level(level).stages();
        record.key = key;
        record.partition = partition;
        self.producer.send(&record, tag_of(id)).map_err(|error| failure(&error))
    }
}

struct Receiver {
    consumer: Consumer,
    /// Maps topic names to topic numbers.
    numbers: BTreeMap<String, u32>,
    /// The offset after the last record of each partition.
    next: BTreeMap<Partition, u64>,
    _client: Client,
}

impl Reader for Receiver {
    fn poll(&mut self, timeout: Duration, take: &mut dyn FnMut(Record<'_>)) -> Result<()> {
        let number = |topic: &str| {
            let number = self.numbers.get(topic).copied();
            number.with_context(|| format!("{topic} was not assigned"))
        };
        match self.consumer.poll(timeout) {
            Ok(None) => Ok(()),
            Ok(Some(batch)) => {
                let (topic, partition) = (number(&batch.topic)?, batch.partition);
                let next = self.next.entry((topic, partition)).or_default();
                for record in batch.records() {
                    let (offset, key, value) = (record.offset.0, record.key, record.value);
                    *next = offset + 1;
                    take(Record { topic, partition, offset, key, value });
                }
                Ok(())
            }
            Err(error) => {
                // After an error, the consumer stops reading the partition until the next seek.
                let partition = (number(&error.topic)?, error.partition);
                let next = Offset(self.next.get(&partition).copied().unwrap_or(0));
                self.consumer.seek(&error.topic, error.partition, Position::Offset(next));
                bail!(error.error)
            }
        }
    }
}

struct Member {
    member: GroupConsumer,
    /// Maps topic names to topic numbers.
    numbers: BTreeMap<String, u32>,
    _client: Client,
}

impl Reader for Member {
    fn poll(&mut self, timeout: Duration, take: &mut dyn FnMut(Record<'_>)) -> Result<()> {
        let Some(batch) = self.member.recv_batch_blocking(timeout)? else { return Ok(()) };
        let topic = *self.numbers.get(&*batch.topic).context("a record of another topic")?;
        for record in batch.records() {
            let (offset, key, value) = (record.offset.0, record.key, record.value);
            take(Record { topic, partition: batch.partition, offset, key, value });
        }
        batch.done();
        Ok(())
    }
}

struct Worker {
    worker: QueueWorker,
    _client: Client,
}

/// Number of jobs that a worker leases at a time.
const JOBS_MAX: usize = 100;

impl Reader for Worker {
    fn poll(&mut self, timeout: Duration, take: &mut dyn FnMut(Record<'_>)) -> Result<()> {
        let jobs = self.worker.recv_batch_blocking(JOBS_MAX, timeout)?;
        for job in &jobs {
            let (partition, offset) = (job.receipt().partition, job.receipt().offset.0);
            take(Record { topic: 0, partition, offset, key: job.key(), value: job.value() });
        }
        self.worker.answer(jobs, &Ack::Accept);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use corelog_broker::Broker;
    use corelog_broker::config::Config;

    use super::*;

    #[test]
    fn creation_that_meets_an_existing_topic_is_undone_and_spares_that_topic() {
        let Some(folder) = corelog_testhost::real_directory() else { return };
        let config =
            Config { shards: 1, free_bytes_min: 0, ..Config::embedded(folder.path().join("data")) };
        let broker = Broker::start(config).unwrap();
        let driver =
            Corelog::connect(&[broker.address()], &Profile::default(), &Records::default())
                .unwrap();
        let admin = driver.client.admin();
        admin.create_topic("bench-1", 1).unwrap();

        let plan = TopicPlan {
            prefix: "bench".into(),
            pool: None,
            count: 3,
            partitions: 1,
            retention_bytes: None,
            retention_ms: None,
        };
        driver.make_topics(&plan).unwrap_err();
        admin.describe_topic("bench-0").unwrap();

        driver.delete_topics().unwrap();
        admin.describe_topic("bench-0").unwrap_err();
        admin.describe_topic("bench-1").unwrap();
    }
}
