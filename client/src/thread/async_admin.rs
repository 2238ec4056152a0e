//! Admin requests as futures. `admin.rs` has their blocking forms, `group_admin.rs` those about groups.

use std::sync::Arc;
use std::time::Duration;

use corelog_protocol::message::{
    BucketStatus, CLIENT_LABEL_BYTES_MAX, Call, ClientList, ClientListReply, ClusterStatus, Health,
    Operate, RETENTION_MS_DEFAULT, SlowRequests, SlowRequestsReply, Space, Status, TopicAlter,
    TopicCreate, TopicDelete, TopicDescribe,
};

use super::{Completion, Inner};
use crate::bucket::{BucketAction, BucketOperate, BucketStatusReply, check_bucket_url};
use crate::cluster::{ClusterStatusReply, HealthReply, Operation};
use crate::engine::{AdminReply, AdminRequest, PartitionOffsets, Position};
use crate::error::WRONG_KIND;
use crate::{
    ConfigChange, Error, ErrorCode, Offset, SpaceReply, StatusReply, TopicChanges, TopicConfig,
    TopicId, TopicInfo, TopicSettings, TopicSpace, TopicSummary,
};

/// Lookups of offsets that are in flight together. A broker takes 256 open requests of this kind from a connection.
const OFFSET_LOOKUPS_MAX: usize = 64;

/// Manages topics and consumer groups from async code. [`AsyncClient`](crate::AsyncClient) has an example.
#[derive(Clone, Debug)]
pub struct AsyncAdmin {
    pub(super) inner: Arc<Inner>,
    pub(super) timeout: Duration,
}

impl AsyncAdmin {
    pub(super) fn new(inner: Arc<Inner>) -> Self {
        Self { inner, timeout: Duration::from_secs(30) }
    }

    /// Maximum time per request. Default 30 s.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sends a request of the crate `corelog-protocol` to any broker, and returns its reply. Most other methods are short
    /// forms of this one. A field `timeout_ms` is replaced by the rest of [`Self::timeout`].
    ///
    /// ```no_run
    /// # let admin = corelog::Client::builder().address("127.0.0.1:7420").connect()?.admin();
    /// let reply = admin.call(corelog_protocol::message::SlowRequests { within_ms: 60_000 })?;
    /// println!("{} slow requests in the last minute", reply.requests.len());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// A refusal by the broker, or the reason for which no broker could be asked. After a lost connection, a request that
    /// only reads is sent again. A change fails with [`Error::ConnectionLost`], and may have been made.
    #[doc(hidden)]
    pub async fn call<R: Call>(&self, request: R) -> Result<R::Reply, Error> {
        match self.ask(AdminRequest::call(request)).await? {
            AdminReply::Call(answer) => R::reply_in(answer).ok_or(WRONG_KIND),
            _ => Err(WRONG_KIND),
        }
    }

    /// Waits until a broker has accepted the client, and returns the client's identity. Needs no permission.
    ///
    /// # Errors
    /// [`Error::Refused`] with `AuthFailed` or `AuthRequired`, [`Error::Tls`] and [`Error::Login`] come without retries.
    /// Otherwise the reason for which no broker could be asked.
    pub async fn login(&self) -> Result<crate::Session, Error> {
        match self.ask(AdminRequest::Session).await? {
            AdminReply::Session(session) => Ok(session),
            _ => Err(WRONG_KIND),
        }
    }

    /// Creates a topic with the cluster's retention, by default 30 days. [`Self::create_topic_with`] takes other settings.
    ///
    /// # Errors
    /// A refusal by the broker, or the reason for which no broker could be asked.
    pub async fn create_topic(&self, name: &str, partitions: u32) -> Result<TopicInfo, Error> {
        let settings = TopicSettings::new(partitions);
        let request =
            TopicCreate { name: name.to_owned(), settings, configs: Vec::new(), timeout_ms: 0 };
        Ok(self.call(request).await?.topic)
    }

    /// Returns a topic, after creating it with the cluster's retention if necessary. An existing topic keeps its settings.
    ///
    /// # Errors
    /// A refusal by the broker, or the reason for which no broker could be asked.
    pub async fn create_topic_if_missing(
        &self,
        name: &str,
        partitions: u32,
    ) -> Result<TopicInfo, Error> {
        match self.create_topic(name, partitions).await {
            Err(Error::Refused(refusal)) if refusal.code == ErrorCode::TopicExists => {
                self.describe_topic(name).await
            }
            // An existing topic needs no right to create it.
            Err(Error::Refused(refusal)) if refusal.code == ErrorCode::AccessDenied => {
                self.describe_topic(name).await.map_err(|_| Error::Refused(refusal))
            }
            outcome => outcome,
        }
    }

    /// Creates a topic with these settings, such as [`TopicSettings::unlimited`] or [`TopicSettings::compacted`].
    /// Their retention holds whatever the cluster's default is.
    ///
    /// # Errors
    /// A refusal by the broker, or the reason for which no broker could be asked.
    pub async fn create_topic_with(
        &self,
        name: &str,
        settings: TopicSettings,
    ) -> Result<TopicInfo, Error> {
        self.create_topic_with_configs(name, settings, &[]).await
    }

    /// Creates a topic with configs under Kafka's names, such as `message.timestamp.type`. They take precedence over
    /// `settings`.
    ///
    /// # Errors
    /// A refusal by the broker (`InvalidConfig` for an unknown name or an invalid value), or the reason for which no
    /// broker could be asked.
    pub async fn create_topic_with_configs(
        &self,
        name: &str,
        settings: TopicSettings,
        configs: &[TopicConfig],
    ) -> Result<TopicInfo, Error> {
        let mut configs = configs.to_vec();
        // In a request's settings, 30 days stand for the cluster's default.
        let name_of_retention = "retention.ms";
        if settings.retention_ms == Some(RETENTION_MS_DEFAULT)
            && configs.iter().all(|config| config.name != name_of_retention)
        {
            let value = RETENTION_MS_DEFAULT.to_string();
            configs.push(TopicConfig { name: name_of_retention.into(), value });
        }

        let request = TopicCreate { name: name.to_owned(), settings, configs, timeout_ms: 0 };
        Ok(self.call(request).await?.topic)
    }

    /// Lists all topics, sorted by name.
    ///
    /// # Errors
    /// A refusal by the broker, or the reason for which no broker could be asked.
    pub async fn list_topics(&self) -> Result<Vec<TopicSummary>, Error> {
        match self.ask(AdminRequest::ListTopics).await? {
            AdminReply::Topics(topics) => Ok(topics),
            _ => Err(WRONG_KIND),
        }
    }

    /// Returns a topic's settings, partitions and leaders.
    ///
    /// # Errors
    /// A refusal by the broker, or the reason for which no broker could be asked.
    pub async fn describe_topic(&self, name: &str) -> Result<TopicInfo, Error> {
        Ok(self.call(TopicDescribe { name: name.to_owned() }).await?.topic)
    }

    /// Changes the settings of a topic that `changes` contains, also while the topic is in use. Returns the changed
    /// topic, effective on every shard.
    ///
    /// The number of partitions can only grow. Existing records stay in their partitions, but a key may map to another
    /// partition from then on. This client uses new partitions at once. Other clients find them when a record names
    /// one, or within [`Builder::metadata_age_max`](crate::Builder::metadata_age_max).
    ///
    /// # Errors
    /// [`Error::UnknownTopic`]; a refusal by the broker (`InvalidConfig` for fewer partitions or a value out of
    /// bounds, `KeysWouldMove` for a change that needs [`TopicChanges::force`]); or the reason for which no broker could be asked.
    pub async fn alter_topic(&self, name: &str, changes: TopicChanges) -> Result<TopicInfo, Error> {
        self.alter_topic_with_configs(name, changes, &[]).await
    }

    /// Like [`Self::alter_topic`], and then changes configs under Kafka's names. The broker makes all changes, or none.
    ///
    /// # Errors
    /// As for [`Self::alter_topic`]. An unknown name or an invalid value is `InvalidConfig`.
    pub async fn alter_topic_with_configs(
        &self,
        name: &str,
        changes: TopicChanges,
        configs: &[ConfigChange],
    ) -> Result<TopicInfo, Error> {
        let configs = configs.to_vec();
        let request = TopicAlter { name: name.to_owned(), changes, configs, timeout_ms: 0 };
        Ok(self.call(request).await?.topic)
    }

    /// Protects a topic against deletion by any client, or lifts that. Its records still expire, and can be trimmed.
    ///
    /// # Errors
    /// As for [`Self::alter_topic`].
    pub async fn protect_topic(&self, name: &str, is_protected: bool) -> Result<TopicInfo, Error> {
        let config = corelog_protocol::message::PROTECTED_CONFIG;
        let change = match is_protected {
            true => ConfigChange::set(config, "true"),
            false => ConfigChange::delete(config),
        };
        self.alter_topic_with_configs(name, TopicChanges::default(), &[change]).await
    }

    /// Deletes a topic and its data.
    ///
    /// # Errors
    /// A refusal by the broker, or the reason for which no broker could be asked.
    pub async fn delete_topic(&self, name: &str) -> Result<(), Error> {
        self.call(TopicDelete { name: name.to_owned(), timeout_ms: 0 }).await.map(drop)
    }

    /// Returns the first and last offsets of a partition, and the offset of a position in it.
    ///
    /// # Errors
    /// A refusal by the broker, or the reason for which no broker could be asked.
    pub async fn offsets(
        &self,
        topic: &str,
        partition: u32,
        at: Position,
    ) -> Result<PartitionOffsets, Error> {
        let topic = topic.to_owned();
        match self.ask(AdminRequest::Offsets { topic, partition, at }).await? {
            AdminReply::Offsets(offsets) => Ok(offsets),
            _ => Err(WRONG_KIND),
        }
    }

    /// Like [`Self::offsets`], for many partitions at a time. The result has the order of `partitions`.
    ///
    /// # Errors
    /// The error of the first partition that has one.
    pub async fn offsets_of(
        &self,
        topic: &str,
        partitions: &[u32],
        at: Position,
    ) -> Result<Vec<PartitionOffsets>, Error> {
        let ask = |&partition: &u32| {
            self.ask(AdminRequest::Offsets { topic: topic.to_owned(), partition, at })
        };

        let mut found = Vec::with_capacity(partitions.len());
        for chunk in partitions.chunks(OFFSET_LOOKUPS_MAX) {
            let in_flight: Vec<_> = chunk.iter().map(ask).collect();
            for answer in in_flight {
                let AdminReply::Offsets(offsets) = answer.await? else { return Err(WRONG_KIND) };
                found.push(offsets);
            }
        }
        Ok(found)
    }

    /// Deletes the records of a partition below an offset, and returns the new log start once it is committed. Their
    /// disk space is given back in the background. Repeating the call is safe.
    ///
    /// ```no_run
    /// # use corelog::{Client, Position};
    /// # let admin = Client::builder().address("127.0.0.1:7420").connect()?.admin();
    /// let end = admin.offsets("orders", 0, Position::End)?.found;
    /// admin.delete_records("orders", 0, end)?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// A refusal by the broker (`OffsetOutOfRange` above the high watermark, `OutcomeUnknown` after a change of the
    /// leader), or the reason for which no broker could be asked.
    pub async fn delete_records(
        &self,
        topic: &str,
        partition: u32,
        before: Offset,
    ) -> Result<Offset, Error> {
        match self
            .ask(AdminRequest::DeleteRecords { topic: topic.to_owned(), partition, before })
            .await?
        {
            AdminReply::RecordsDeleted(log_start) => Ok(log_start),
            _ => Err(WRONG_KIND),
        }
    }

    /// Returns the disk space of the broker that answers, by cause and without topics. To ask a certain broker, use a
    /// new client with its address only.
    ///
    /// # Errors
    /// A refusal by the broker, or the reason for which no broker could be asked.
    pub async fn space(&self) -> Result<SpaceReply, Error> {
        self.call(Space::default()).await
    }

    /// Returns the bytes of each topic that has data on the broker that answers, ordered by id.
    ///
    /// # Errors
    /// As [`Self::space`].
    pub async fn topic_space(&self) -> Result<Vec<TopicSpace>, Error> {
        Ok(self.all_space(Space::default()).await?.topics)
    }

    /// Returns the bytes of each topic in the bucket, for the lanes that the answering broker leads.
    /// Repeat the call until [`SpaceReply::lanes_counted`] includes all of those.
    ///
    /// # Errors
    /// As [`Self::space`].
    pub async fn bucket_space(&self) -> Result<SpaceReply, Error> {
        self.all_space(Space { in_bucket: true, ..Space::default() }).await
    }

    /// Joins all pages of topics.
    async fn all_space(&self, request: Space) -> Result<SpaceReply, Error> {
        /// The most topics of a cluster take fewer pages, even with the smallest frames.
        const PAGES_MAX: usize = 1_000;
        let mut all = self.call(Space { topics_from: Some(TopicId(0)), ..request }).await?;
        for _ in 0..PAGES_MAX {
            if all.topics_next.is_none() {
                return Ok(all);
            }
            let page = self.call(Space { topics_from: all.topics_next, ..request }).await?;
            all.topics.extend(page.topics);
            all.topics_next = page.topics_next;
            all.lanes_counted = all.lanes_counted.min(page.lanes_counted);
        }
        Err(Error::Protocol("endless list of topics"))
    }

    /// Pauses or resumes the cleaner of the broker that answers, and returns [its space](Self::space). A paused cleaner
    /// neither rewrites nor compacts segments. A restart of the broker ends the pause.
    ///
    /// # Errors
    /// As [`Self::space`].
    pub async fn pause_cleaner(&self, is_paused: bool) -> Result<SpaceReply, Error> {
        self.call(Space { pause_cleaner: Some(is_paused), ..Space::default() }).await
    }

    /// Returns the broker's counters whose names start with `prefix`, by shard.
    ///
    /// # Errors
    /// A refusal by the broker, or the reason for which no broker could be asked.
    pub async fn status(&self, prefix: &str) -> Result<StatusReply, Error> {
        self.call(Status { prefix: prefix.to_owned() }).await
    }

    /// Returns the slowest produce requests of the broker that answers, of those that ended within this time.
    ///
    /// # Errors
    /// As [`Self::status`].
    pub async fn slow_requests(&self, within: Duration) -> Result<SlowRequestsReply, Error> {
        let within_ms = u32::try_from(within.as_millis()).unwrap_or(u32::MAX);
        self.call(SlowRequests { within_ms }).await
    }

    /// Returns the 500 busiest client connections of the broker that answers, of those whose address, account, name or
    /// software contains `filter`. Also returns its 100 largest accounts.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] for a filter of more than 128 bytes. Otherwise as [`Self::status`].
    pub async fn list_clients(&self, filter: &str) -> Result<ClientListReply, Error> {
        if filter.len() > CLIENT_LABEL_BYTES_MAX {
            return Err(Error::InvalidArgument("the filter has more than 128 bytes"));
        }
        self.call(ClientList { filter: filter.into() }).await
    }

    /// Returns the status of the cluster's brokers and lanes, as known to the broker that answers.
    ///
    /// # Errors
    /// A refusal by the broker, or the reason for which no broker could be asked.
    pub async fn cluster(&self) -> Result<ClusterStatusReply, Error> {
        let mut status = self.call(ClusterStatus::default()).await?;
        while status.has_more_lanes {
            let last = status.lanes.last().ok_or(WRONG_KIND)?.lane;
            let page = self.call(ClusterStatus { lanes_after: last }).await?;
            if page.lanes.first().is_none_or(|first| first.lane <= last) {
                return Err(WRONG_KIND);
            }
            // Each lane is then at least as new as the version says.
            status.version = status.version.min(page.version);
            status.has_more_lanes = page.has_more_lanes;
            status.lanes.extend(page.lanes);
        }
        Ok(status)
    }

    /// Returns the problems of the cluster, as the broker that answers saw them in the last second. Needs no quorum.
    ///
    /// # Errors
    /// A refusal by the broker, or the reason for which no broker could be asked.
    pub async fn health(&self) -> Result<HealthReply, Error> {
        self.call(Health).await
    }

    /// Returns the state of the cluster's bucket, as known to the broker that answers. Needs no quorum.
    ///
    /// # Errors
    /// A refusal by the broker, or the reason for which no broker could be asked.
    pub async fn bucket(&self) -> Result<BucketStatusReply, Error> {
        self.call(BucketStatus).await
    }

    /// Begins some work on the bucket, and returns the version of the metadata that has the request. The module
    /// [`bucket`](crate::bucket) has an example.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] for a URL with credentials or of an unknown kind. Otherwise as [`Self::bucket`].
    pub async fn operate_bucket(&self, request: BucketOperate) -> Result<u64, Error> {
        if request.action == BucketAction::Attach {
            check_bucket_url(&request.url).map_err(Error::InvalidArgument)?;
        }
        Ok(self.call(request).await?.version)
    }

    /// Checks whether an operation is possible now. Changes nothing.
    ///
    /// # Errors
    /// [`Error::FailedPrecondition`] names the failed precondition; a refusal by the broker; or the reason for which no
    /// broker could be asked.
    pub async fn check(&self, operation: &Operation) -> Result<(), Error> {
        let operation = operation.clone();
        self.call(Operate { operation, check_only: true, timeout_ms: 0 }).await.map(drop)
    }

    /// Begins an operation, and returns the metadata version in which it began. The operation is done when a status of
    /// that version or a later one shows it: see [`standing`](crate::cluster::standing).
    /// [`Admin::carry_out`](crate::Admin::carry_out) does all of that.
    ///
    /// # Errors
    /// [`Error::FailedPrecondition`] names the failed precondition; a refusal by the broker; or the reason for which no
    /// broker could be asked.
    pub async fn operate(&self, operation: &Operation) -> Result<u64, Error> {
        let operation = operation.clone();
        let reply = self.call(Operate { operation, check_only: false, timeout_ms: 0 }).await?;
        reply.result.map_err(Error::FailedPrecondition)
    }

    /// Sends a request now, and returns the future of its answer.
    pub(super) fn ask(
        &self,
        request: AdminRequest,
    ) -> impl Future<Output = Result<AdminReply, Error>> + use<> {
        let timeout = self.timeout.as_nanos() as u64;
        Completion::begin(&self.inner, |engine, now, effects| {
            Some(engine.request(now, request, now.monotonic.after(timeout), effects))
        })
        .answer()
    }
}
