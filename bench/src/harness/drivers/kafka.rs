//! The driver for any broker that speaks Kafka's protocol. It uses librdkafka.
//!
//! | level | producer | topic |
//! | --- | --- | --- |
//! | `quorum_durable` | `acks=all`, idempotent | `flush.messages=1` |
//! | `quorum_memory` | `acks=all`, idempotent | |
//! | `leader_durable` | `acks=1`, no retries | `flush.messages=1` |
//! | `leader_memory` | `acks=1`, no retries | |

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use corelog::{ExposeSecret, Login, Profile};
use corelog_protocol::ids::BrokerId;
use corelog_rig::drivers::{
    About, Acknowledged, Deliveries, Delivery, Driver, Failure, Outgoing, Producer, Reader, Record,
    TopicPlan, id_of, tag_of,
};
use corelog_rig::history::Partition;
use corelog_rig::mailbox::Mailbox;
use corelog_rig::scenario::{Records, Scenario, SharedReading};
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::client::DefaultClientContext;
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::metadata::MetadataTopic;
use rdkafka::producer::{
    BaseRecord, DeliveryResult, Producer as _, ProducerContext, ThreadedProducer,
};
use rdkafka::util::get_rdkafka_version;
use rdkafka::{ClientConfig, ClientContext, Message as _, Offset, TopicPartitionList};

/// Timeout for each request, and for the delivery of a record.
const TIMEOUT: Duration = Duration::from_secs(30);

/// How long to wait for new topics to have leaders.
const ELECTION_TIME_MAX: Duration = Duration::from_secs(120);

/// Maximum number of topics and partitions in one topic creation request. Kafka's controller accepts at most 10,000.
const CREATION_SIZE_MAX: usize = 1_000;

/// Maximum number of records that one poll delivers.
const READ_MAX: usize = 1_000;

/// librdkafka 2.2.0, as a number. Older versions stop fetching for a second when a consumer's queue is full.
const VERSION_WITH_FETCH_BACKOFF: i32 = 0x0202_0000;

pub struct Kafka {
    /// The settings that all clients share.
    config: ClientConfig,
    records: Records,
    replicas: usize,
    admin: AdminClient<DefaultClientContext>,
    /// The topics that may exist. A topic is listed unless the brokers refused to create it.
    created: Mailbox<String>,
    /// The run's topics, once they exist.
    plan: OnceLock<TopicPlan>,
    /// Clients for the next producers, connected before the run begins.
    senders: Mutex<Vec<ThreadedProducer<Reports>>>,
}

impl Kafka {
    pub fn connect(addresses: &[String], profile: &Profile, scenario: &Scenario) -> Result<Self> {
        let servers = addresses.join(",");
        let mut config = ClientConfig::new();
        config
            .set("bootstrap.servers", &servers)
            .set("client.id", "corelog-bench")
            .set("socket.nagle.disable", "true")
            // A client that outlives the run must not recreate its topics.
            .set("allow.auto.create.topics", "false")
            // Connect to all brokers up front, rather than when the first record is sent to each.
            .set("enable.sparse.connections", "false");
        apply_profile(profile, &mut config)?;
        let admin: AdminClient<DefaultClientContext> =
            with_settings(config.clone(), &scenario.records)?.create()?;
        let answer = admin.inner().fetch_metadata(None, TIMEOUT);
        answer.with_context(|| format!("no Kafka broker answers at {servers}"))?;
        Ok(Self {
            config,
            records: scenario.records.clone(),
            replicas: scenario.broker.replicas(),
            admin,
            created: Mailbox::default(),
            plan: OnceLock::new(),
            senders: Mutex::default(),
        })
    }

    fn create_topics(&self, names: &[String], plan: &TopicPlan) -> Result<()> {
        let retention_bytes = plan.retention_bytes.map(|bytes| bytes.to_string());
        let retention_ms = plan.retention_ms.map(|ms| ms.to_string());
        let mut configs = Vec::new();
        configs.extend(retention_ms.as_deref().map(|ms| ("retention.ms", ms)));
        configs.extend(retention_bytes.as_deref().map(|bytes| ("retention.bytes", bytes)));
        configs.extend(plan.pool.as_deref().map(|pool| ("pool", pool)));
        if self.records.level.is_durable() {
            configs.push(("flush.messages", "1"));
        }
        let options = AdminOptions::new().operation_timeout(Some(TIMEOUT));
        for names in names.chunks((CREATION_SIZE_MAX / (1 + plan.partitions as usize)).max(1)) {
            let mut topics = Vec::new();
            for name in names {
                let replication = TopicReplication::Fixed(self.replicas as i32);
                let topic = NewTopic::new(name, plan.partitions as i32, replication);
                topics.push(NewTopic { config: configs.clone(), ..topic });
            }
            let results =
                futures_lite::future::block_on(self.admin.create_topics(&topics, &options));

            // After a timeout or a missing response, the topic may exist.
            let errors = results.iter().flatten().filter_map(|result| result.as_ref().err());
            let refused: Vec<_> = errors
                .filter(|(_, code)| *code != RDKafkaErrorCode::RequestTimedOut)
                .map(|(name, _)| name)
                .collect();
            for name in names.iter().filter(|name| !refused.contains(name)) {
                self.created.push(name.clone());
            }

            for result in results? {
                result
                    .map_err(|(name, code)| anyhow!("the topic {name} was not created: {code}"))?;
            }
        }
        Ok(())
    }

    /// Waits until `count` topics with this prefix have leaders for all their partitions.
    fn wait_for_leaders(&self, prefix: &str, count: usize) -> Result<()> {
        let is_led = |topic: &&MetadataTopic| {
            let partitions = topic.partitions();
            !partitions.is_empty() && partitions.iter().all(|partition| partition.leader() >= 0)
        };
        let begin = Instant::now();
        loop {
            let metadata = self.admin.inner().fetch_metadata(None, TIMEOUT)?;
            let own = metadata.topics().iter().filter(|topic| topic.name().starts_with(prefix));
            if own.filter(is_led).count() >= count {
                return Ok(());
            }
            ensure!(begin.elapsed() <= ELECTION_TIME_MAX, "the topics {prefix}* get no leaders");
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    fn consumer(&self, settings: &[(&str, &str)]) -> Result<BaseConsumer> {
        let mut config = self.config.clone();
        for &(name, value) in settings {
            config.set(name, value);
        }
        if get_rdkafka_version().0 >= VERSION_WITH_FETCH_BACKOFF {
            config.set("fetch.queue.backoff.ms", "1");
        } else {
            // This librdkafka version pauses its fetches for a second when the queue is full, so use a 1 GiB queue,
            // which rarely fills up.
            config.set("queued.max.messages.kbytes", "1048576");
            config.set("queued.min.messages", "10000000");
        }
        let consumer: BaseConsumer = with_settings(config, &self.records)?.create()?;
        consumer.fetch_metadata(None, TIMEOUT)?;
        Ok(consumer)
    }

    /// Returns a producer client that has already discovered the topics and obtained its producer id.
    fn sender(&self, plan: &TopicPlan) -> Result<ThreadedProducer<Reports>> {
        let mut config = self.config.clone();
        config
            .set("linger.ms", (self.records.linger_us as f64 / 1e3).to_string())
            .set("compression.type", self.records.compression.to_string())
            .set("message.timeout.ms", TIMEOUT.as_millis().to_string())
            // The partitioner that both Kafka's Java client and Corelog's client use.
            .set("partitioner", "murmur2_random");
        match self.records.level.is_quorum() {
            true => config.set("acks", "all").set("enable.idempotence", "true"),
            // Idempotence needs `acks=all`. Without idempotence, a retry could store a record twice.
            false => config.set("acks", "1").set("retries", "0"),
        };
        let producer: ThreadedProducer<Reports> =
            with_settings(config, &self.records)?.create_with_context(Reports::default())?;
        producer.client().fetch_metadata(None, TIMEOUT)?;
        // The client requests its producer id in the background. Only a successful delivery proves that the id has
        // arrived.
        let topic = warm_up_topic(plan);
        let record = BaseRecord::<[u8], [u8], _>::with_opaque_to(&topic, 0);
        producer.send(record).map_err(|(error, _)| error)?;
        producer.flush(2 * TIMEOUT).context("a first record gets no answer")?;
        Ok(producer)
    }
}

/// Overrides the bench's settings with the scenario's. Producers ignore consumer settings, and vice versa.
fn with_settings(mut config: ClientConfig, records: &Records) -> Result<ClientConfig> {
    for (name, value) in records.client_settings() {
        // These settings must come from the bench's own options, because the report uses those options to describe the
        // run. librdkafka has two names for each setting.
        let option = match name {
            "acks" | "request.required.acks" => Some("--durability"),
            "linger.ms" | "queue.buffering.max.ms" => Some("--linger"),
            "compression.type" | "compression.codec" => Some("--compression"),
            "bootstrap.servers" | "metadata.broker.list" => Some("--broker"),
            _ if name.contains("password") || name.contains("secret") || name == "ssl.key.pem" => {
                Some("--profile, since reports show all settings")
            }
            _ => None,
        };
        if let Some(option) = option {
            anyhow::bail!("client setting `{name}`: use {option}");
        }
        config.set(name, value);
    }

    // The crate's own message runs the reason, the name and the value together.
    if let Err(KafkaError::ClientConfig(_, reason, name, _)) = config.create_native_config() {
        let reason = reason.trim_end_matches(['\0', '\n', '.']);
        anyhow::bail!(
            "client setting `{name}`: {reason}. With --driver kafka, --client takes librdkafka's \
             properties, such as batch.size=65536"
        );
    }
    Ok(config)
}

/// The topic for each producer's first record. That record is not part of the run.
fn warm_up_topic(plan: &TopicPlan) -> String {
    format!("{}-warm-up", plan.prefix)
}

fn topic_names(plan: &TopicPlan) -> Vec<String> {
    (0..plan.count).map(|topic| plan.name(topic)).collect()
}

/// Configures TLS and SCRAM. Kafka clients verify each broker's host name, not the profile's server name.
fn apply_profile(profile: &Profile, config: &mut ClientConfig) -> Result<()> {
    match (&profile.tls, &profile.login) {
        (None, None) => {}
        (Some(tls), Some(Login::Password { user, password })) if tls.certificate.is_none() => {
            config
                .set("security.protocol", "SASL_SSL")
                .set("ssl.ca.pem", &tls.authorities_pem)
                .set("sasl.mechanism", "SCRAM-SHA-256")
                .set("sasl.username", user)
                .set("sasl.password", password.expose_secret());
        }
        _ => anyhow::bail!("--driver kafka needs a profile with `authorities` and a password"),
    }
    Ok(())
}

impl Driver for Kafka {
    fn about(&self) -> About {
        let level = self.records.level;
        let acks = if level.is_quorum() { "acks=all" } else { "acks=1" };
        let flush = match level.is_durable() {
            true => "flush.messages=1",
            false => "the broker's own setting for flushes, which for Kafka is none by default",
        };
        About {
            name: "kafka protocol".into(),
            version: format!("through librdkafka {}", get_rdkafka_version().1),
            ack: format!("{acks}, with replication factor {} and {flush}", self.replicas),
        }
    }

    fn make_topics(&self, plan: &TopicPlan) -> Result<()> {
        let names = topic_names(plan);
        self.create_topics(&names, plan)?;
        self.create_topics(&[warm_up_topic(plan)], &TopicPlan { partitions: 1, ..plan.clone() })?;
        self.wait_for_leaders(&format!("{}-", plan.prefix), names.len() + 1)?;
        let senders = (0..self.records.clients()).map(|_| self.sender(plan));
        let senders = senders.collect::<Result<Vec<_>>>()?;
        self.senders.lock().unwrap_or_else(PoisonError::into_inner).extend(senders);
        self.plan.set(plan.clone()).map_err(|_| anyhow!("topics are created once"))
    }

    fn delete_topics(&self) -> Result<()> {
        let mut names = Vec::new();
        self.created.take(&mut names);
        let options = AdminOptions::new().operation_timeout(Some(TIMEOUT));
        for names in names.chunks(CREATION_SIZE_MAX) {
            let names: Vec<&str> = names.iter().map(String::as_str).collect();
            let results = self.admin.delete_topics(&names, &options);
            for result in futures_lite::future::block_on(results)? {
                match result {
                    Ok(_) | Err((_, RDKafkaErrorCode::UnknownTopicOrPartition)) => {}
                    Err((name, code)) => anyhow::bail!("the topic {name} was not deleted: {code}"),
                }
            }
        }
        Ok(())
    }

    fn producer(&self, plan: &TopicPlan, deliveries: Arc<Deliveries>) -> Result<Box<dyn Producer>> {
        let prepared = self.senders.lock().unwrap_or_else(PoisonError::into_inner).pop();
        let producer = prepared.map_or_else(|| self.sender(plan), Ok)?;
        producer.context().deliveries.get_or_init(|| deliveries);
        Ok(Box::new(Sender { producer, names: topic_names(plan) }))
    }

    fn reader(&self, plan: &TopicPlan, partitions: &[Partition]) -> Result<Box<dyn Reader>> {
        // The client requires a group id, although it never joins the group or commits.
        let consumer = self.consumer(&[
            ("group.id", &plan.prefix),
            ("enable.auto.commit", "false"),
            ("auto.offset.reset", "error"),
        ])?;
        let names = topic_names(plan);
        let mut list = TopicPartitionList::new();
        for &(topic, partition) in partitions {
            list.add_partition_offset(&names[topic as usize], partition as i32, Offset::Offset(0))?;
        }
        let numbers = names.into_iter().zip(0..).collect();
        Ok(Box::new(Receiver { consumer, unassigned: Some(list), numbers }))
    }

    fn shared_reader(&self, plan: &TopicPlan, shared: &SharedReading) -> Result<Box<dyn Reader>> {
        let SharedReading::Group { group, .. } = shared else {
            anyhow::bail!("the driver of Kafka's protocol has no queues: remove `readers.shared`");
        };
        let id = format!("{}-{group}", plan.prefix);
        let consumer = self.consumer(&[("group.id", &id), ("auto.offset.reset", "earliest")])?;

        let names = topic_names(plan);
        consumer.subscribe(&Vec::from_iter(names.iter().map(String::as_str)))?;
        Ok(Box::new(Receiver {
            consumer,
            unassigned: None,
            numbers: names.into_iter().zip(0..).collect(),
        }))
    }

    fn leader(&self) -> Result<Option<BrokerId>> {
        let name = self.plan.get().context("there are no topics yet")?.name(0);
        let metadata = self.admin.inner().fetch_metadata(Some(&name), TIMEOUT)?;
        let mut partitions = metadata.topics().iter().flat_map(MetadataTopic::partitions);
        let first = partitions.find(|partition| partition.id() == 0);
        Ok(first.and_then(|partition| u32::try_from(partition.leader()).ok()).map(BrokerId))
    }
}

/// Forwards one client's delivery reports to the run. It is called on the client's polling thread.
#[derive(Default)]
struct Reports {
    /// Set when the client becomes a producer of the run.
    deliveries: OnceLock<Arc<Deliveries>>,
}

impl ClientContext for Reports {}

impl ProducerContext for Reports {
    type DeliveryOpaque = usize;

    fn delivery(&self, result: &DeliveryResult<'_>, tag: usize) {
        let Some(deliveries) = self.deliveries.get() else { return };
        let at = deliveries.clock.now();
        let result = match result {
            Ok(message) => Ok(Acknowledged {
                partition: message.partition() as u32,
                offset: u64::try_from(message.offset()).ok(),
                core: 0,
                stages: None,
            }),
            // The error does not say whether an earlier attempt was stored.
            Err((error, _)) => Err(Failure { definite: false, text: error.to_string().into() }),
        };
        deliveries.push(Delivery { first: id_of(tag as u64), count: 1, at, result });
    }
}

struct Sender {
    producer: ThreadedProducer<Reports>,
    names: Vec<String>,
}

impl Producer for Sender {
    fn send(&mut self, outgoing: &Outgoing<'_>) -> Result<(), Failure> {
        let topic = &self.names[outgoing.topic as usize];
        let mut record =
            BaseRecord::with_opaque_to(topic, tag_of(outgoing.id) as usize).payload(outgoing.value);
        record.key = outgoing.key;
        record.partition = outgoing.partition.map(|partition| partition as i32);
        loop {
            match self.producer.send(record) {
                Ok(()) => return Ok(()),
                // Space frees up as records are delivered or time out.
                Err((KafkaError::MessageProduction(RDKafkaErrorCode::QueueFull), refused)) => {
                    record = refused;
                    std::thread::sleep(Duration::from_micros(200));
                }
                Err((error, _)) => {
                    return Err(Failure { definite: true, text: error.to_string().into() });
                }
            }
        }
    }
}

struct Receiver {
    consumer: BaseConsumer,
    /// The partitions are assigned only at the first poll. A client starts fetching as soon as it has an assignment,
    /// and a catch-up reader must not start early.
    unassigned: Option<TopicPartitionList>,
    /// Maps topic names to topic numbers.
    numbers: BTreeMap<String, u32>,
}

impl Reader for Receiver {
    fn poll(&mut self, mut timeout: Duration, take: &mut dyn FnMut(Record<'_>)) -> Result<()> {
        if let Some(partitions) = self.unassigned.take() {
            self.consumer.assign(&partitions)?;
        }
        // Collect the records before passing any of them on. Every record of a poll is stamped with the time of the
        // first `take` call, so all the records must have arrived by then.
        let mut records = Vec::new();
        while records.len() < READ_MAX {
            let Some(message) = self.consumer.poll(timeout).transpose()? else { break };
            records.push(message);
            timeout = Duration::ZERO;
        }
        for message in &records {
            let topic = self.numbers.get(message.topic());
            take(Record {
                topic: *topic.with_context(|| format!("{} was not assigned", message.topic()))?,
                partition: message.partition() as u32,
                offset: message.offset() as u64,
                key: message.key(),
                value: message.payload(),
            });
        }
        Ok(())
    }
}
