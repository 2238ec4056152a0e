//! The parts of a transaction that are not sent yet, and their lanes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use corelog_protocol::batch::{BatchBuilder, Delays, NewRecord, PushError, record_bytes_max};
use corelog_protocol::ids::{LaneId, NameTag, PartitionId};
use corelog_protocol::message::{
    GROUPS_TOPIC, TopicDescribe, TransactionAcceptance, TransactionOffset, TransactionWrite,
};

use super::requests::{Requests, Route};
use super::{Driver, HeldJob};
use crate::engine::{AdminRequest, INVALID_DELAY};
use crate::error::WRONG_KIND;
use crate::{Error, Header, Record, partition_of_key};

/// The unsent records of a transaction, by topic, and the jobs that it accepts.
#[derive(Debug)]
pub(super) struct Parts<D: Driver> {
    records: BTreeMap<String, Vec<OwnedRecord>>,
    /// Memory used by the records.
    bytes: usize,
    /// The jobs are held until the transaction ends, which keeps their leases alive. Dropping a job releases it.
    jobs: Vec<D::Job>,
    /// Number of jobs whose acceptances have already been taken from here to be sent.
    jobs_taken: usize,
}

#[derive(Debug)]
pub(super) struct OwnedRecord {
    partition: Option<u32>,
    timestamp: i64,
    key: Option<Vec<u8>>,
    value: Option<Vec<u8>>,
    headers: Vec<(String, Option<Vec<u8>>)>,
}

/// The parts that belong to one lane.
#[derive(Debug)]
pub(super) struct LaneParts {
    /// The route for each partition. They all lead to the same lane, unless a partition has just moved.
    pub routes: Routes,
    pub records: BTreeMap<PartitionId, VecDeque<OwnedRecord>>,
    /// The name tag for each partition in `records`.
    pub name_tags: BTreeMap<PartitionId, NameTag>,
    pub acceptances: Vec<TransactionAcceptance>,
    pub offsets: Vec<TransactionOffset>,
}

/// The topics and numbers of some partitions.
#[derive(Clone, Debug, Default)]
pub(super) struct Routes(BTreeMap<PartitionId, Route>);

/// Parts, keyed by lane.
#[derive(Debug, Default)]
pub(super) struct Lanes(BTreeMap<LaneId, LaneParts>);

/// How to choose a partition for records that have neither a key nor a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Keyless {
    AnyLane,
    /// Choose a partition in a lane that already has other parts, if the topic has a partition in such a lane.
    SameLane,
}

impl<D: Driver> Parts<D> {
    pub fn new() -> Self {
        Self { records: BTreeMap::new(), bytes: 0, jobs: Vec::new(), jobs_taken: 0 }
    }

    /// Copies a record. One record is always accepted, whatever `bytes_max` is.
    pub fn add_record(
        &mut self,
        driver: &D,
        record: &Record<'_>,
        bytes_max: usize,
    ) -> Result<(), Error> {
        if record.deadline.is_some() {
            return Err(Error::InvalidRecord(
                "a record in a transaction has no deadline of its own",
            ));
        }
        if record.expected_offset.is_some() {
            return Err(Error::InvalidRecord("a record in a transaction cannot expect an offset"));
        }
        let mut delays = Delays::default();
        delays.add(record.headers.iter().copied());
        if delays.has_invalid {
            return Err(Error::InvalidRecord(INVALID_DELAY));
        }
        let (key, value, headers) = (record.key, record.value, record.headers);
        let bytes = size_of::<OwnedRecord>()
            + record_bytes_max(&NewRecord { timestamp: 0, key, value, headers });
        if self.bytes > 0 && self.bytes + bytes > bytes_max {
            return Err(Error::Full);
        }

        let timestamp = record.timestamp_ms.unwrap_or_else(|| driver.now().wall.0);
        let owned = OwnedRecord::new(record, timestamp);
        self.bytes += bytes;
        self.records.entry(record.topic.to_owned()).or_default().push(owned);
        Ok(())
    }

    pub fn add_job(&mut self, job: D::Job) {
        self.jobs.push(job);
    }

    /// Takes the jobs when the transaction ends.
    pub fn take_jobs(&mut self) -> Vec<D::Job> {
        self.jobs_taken = 0;
        std::mem::take(&mut self.jobs)
    }

    /// Undoes a [`Self::take_by_lane`] that has taken all parts, and refreshes their layouts.
    pub async fn take_back(&mut self, lanes: Vec<LaneParts>, requests: &Requests<D>) {
        self.jobs_taken = 0;
        for LaneParts { routes, records, .. } in lanes {
            routes.refresh(requests).await;
            for (partition, records) in records {
                let Some(Route { topic, .. }) = routes.0.get(&partition) else { continue };
                self.records.entry(topic.clone()).or_default().extend(records);
            }
        }
    }

    /// Takes the unsent parts, and finds their partitions and lanes.
    pub async fn take_by_lane(
        &mut self,
        requests: &Requests<D>,
        keyless: Keyless,
    ) -> Result<Lanes, Error> {
        let mut lanes = Lanes::default();
        for job in &self.jobs[self.jobs_taken..] {
            let ((topic, queue), receipt) = (job.topic_and_queue(), job.receipt());
            let (layout, _) = requests.layout(topic, receipt.partition).await?;
            let (partition, lane) = layout[receipt.partition as usize];
            let (queue, lease, offset) = (queue.to_owned(), receipt.lease, receipt.offset);
            let acceptance = TransactionAcceptance { partition, queue, lease, offset };
            lanes
                .parts_in((partition, lane), topic, receipt.partition)
                .acceptances
                .push(acceptance);
        }
        (self.jobs_taken, self.bytes) = (self.jobs.len(), 0);
        let mut topics = Vec::new();
        let partitioner = requests
            .driver()
            .with_engine(|engine, _, _| engine.producer_config().custom_partitioner.clone());
        for (topic, mut records) in std::mem::take(&mut self.records) {
            let highest = records.iter().filter_map(|record| record.partition).max();
            let (layout, name_tag) = requests.layout(&topic, highest.unwrap_or(0)).await?;
            if let Some(partitioner) = &partitioner {
                for record in records.iter_mut().filter(|record| record.partition.is_none()) {
                    let count = layout.len() as u32;
                    record.partition =
                        record.borrow(|new| partitioner.choose(&topic, new, count))?;
                }
            }

            // Handle the records with a fixed partition first, because they determine the lanes. Keyless records are
            // handled below.
            for number in records.iter().filter_map(|record| record.fixed_partition(layout.len())) {
                lanes.parts_in(layout[number as usize], &topic, number);
            }
            topics.push((topic, layout, name_tag, records));
        }
        for (topic, layout, name_tag, records) in topics {
            let free_choice = lanes.choose_partition(&layout, keyless, requests.driver().random());
            for record in records {
                let number = record.fixed_partition(layout.len()).unwrap_or(free_choice);
                let (partition, lane) = layout[number as usize];
                let parts = lanes.parts_in((partition, lane), &topic, number);
                parts.records.entry(partition).or_default().push_back(record);
                parts.name_tags.insert(partition, name_tag);
            }
        }
        Ok(lanes)
    }
}

impl OwnedRecord {
    pub fn new(record: &Record<'_>, timestamp: i64) -> Self {
        let own = |header: &Header<'_>| (header.name.to_owned(), header.value.map(Vec::from));
        let mut headers: Vec<_> = record.headers.iter().map(own).collect();
        if let Some((name, value)) = record.due.map(|due| due.header()) {
            headers.push(own(&Header { name, value: Some(value.as_bytes()) }));
        }
        Self {
            partition: record.partition,
            timestamp,
            key: record.key.map(Vec::from),
            value: record.value.map(Vec::from),
            headers,
        }
    }

    /// The partition that the application has chosen, or that the key determines.
    fn fixed_partition(&self, partitions: usize) -> Option<u32> {
        self.partition.or_else(|| Some(partition_of_key(self.key.as_ref()?, partitions as u32)))
    }

    pub fn push_to(&self, batch: &mut BatchBuilder) -> Result<(), PushError> {
        self.borrow(|record| batch.push(record))
    }

    fn borrow<R>(&self, read: impl FnOnce(&NewRecord<'_>) -> R) -> R {
        let headers = self.headers.iter();
        let headers: Vec<_> =
            headers.map(|(name, value)| Header { name, value: value.as_deref() }).collect();
        let (key, value) = (self.key.as_deref(), self.value.as_deref());
        read(&NewRecord { timestamp: self.timestamp, key, value, headers: &headers })
    }
}

impl Lanes {
    /// Returns the parts in a partition's lane, and remembers the route to that partition.
    pub fn parts_in(
        &mut self,
        (id, lane): (PartitionId, LaneId),
        topic: &str,
        partition: u32,
    ) -> &mut LaneParts {
        let parts = self.0.entry(lane).or_insert_with(|| LaneParts {
            routes: Routes::default(),
            records: BTreeMap::new(),
            name_tags: BTreeMap::new(),
            acceptances: Vec::new(),
            offsets: Vec::new(),
        });
        parts.routes.0.entry(id).or_insert_with(|| Route { topic: topic.into(), partition });
        parts
    }

    /// Chooses a partition at random. The layout must not be empty.
    fn choose_partition(
        &self,
        layout: &[(PartitionId, LaneId)],
        keyless: Keyless,
        random: u64,
    ) -> u32 {
        let first = random as usize % layout.len();
        let is_suitable = |number: &usize| {
            let (_, lane) = layout[*number];
            keyless == Keyless::AnyLane || self.0.contains_key(&lane)
        };
        (first..layout.len()).chain(0..first).find(is_suitable).unwrap_or(first) as u32
    }

    pub fn into_parts(self) -> Vec<LaneParts> {
        self.0.into_values().collect()
    }
}

impl Routes {
    /// The route to one of a write's own partitions, or else to the partition that stores its offsets.
    pub fn of(&self, write: &TransactionWrite) -> Result<Route, Error> {
        let batches = write.batches.iter().map(|batch| batch.partition);
        let route = match batches.chain(write.acceptances.iter().map(|job| job.partition)).next() {
            Some(partition) => self.0.get(&partition),
            None => self.0.values().find(|route| route.topic == GROUPS_TOPIC),
        };
        route.cloned().ok_or(WRONG_KIND)
    }

    /// Fetches the topics' current layouts. A failure is ignored, because it only leaves the old layout in use.
    pub async fn refresh<D: Driver>(&self, requests: &Requests<D>) {
        for name in BTreeSet::from_iter(self.0.values().map(|route| route.topic.clone())) {
            _ = requests.attempt(AdminRequest::call(TopicDescribe { name })).await;
        }
    }
}

impl LaneParts {
    pub fn is_empty(&self) -> bool {
        self.records.is_empty() && self.acceptances.is_empty() && self.offsets.is_empty()
    }
}
