//! Admin requests as futures. See `admin.rs` for their blocking forms, and `group_admin.rs` for consumer group
//! requests.

use std::sync::Arc;
use std::time::Duration;

use corelog_protocol::message::{
    BucketStatus, CLIENT_LABEL_BYTES_MAX, Call, ClientList, ClientListReply, ClusterStatus,
    DeletedTopicList, DeletedTopicSummary, Health, Operate, RETENTION_MS_DEFAULT, SlowRequests,
    SlowRequestsReply, Space, Status, TOPIC_LIST_MAX, TopicAlter, TopicCreate, TopicDelete,
    TopicDescribe, TopicPurge, TopicUndelete,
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

/// Maximum concurrent offset lookups. A broker accepts 256 outstanding requests of this kind per connection.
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

    /// Sends a request from the `corelog-protocol` crate to any broker, and returns its reply. Most other methods are
    /// shorthands for this one. A `timeout_ms` field is overwritten with the time that remains until [`Self::timeout`]
    /// expires.
    ///
    /// ```no_run
    /// # let admin = corelog::Client::builder().address("127.0.0.1:7420").connect()?.admin();
    /// let reply = admin.call(corelog_protocol::message::SlowRequests { within_ms: 60_000 })?;
    /// println!("{} slow requests in the last minute", reply.requests.len());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// Fails if the broker refuses the request, or no broker can be reached. If the connection is lost, a read-only
    /// request is retried, while a change fails with [`Error::ConnectionLost`] and may or may not have been applied.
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
    /// [`Error::Refused`] with `AuthFailed` or `AuthRequired`, [`Error::Tls`] and [`Error::Login`] are returned without
    /// retrying. Also fails if no broker can be reached.
    pub async fn login(&self) -> Result<crate::Session, Error> {
        match self.ask(AdminRequest::Session).await? {
            AdminReply::Session(session) => Ok(session),
            _ => Err(WRONG_KIND),
        }
    }

    /// Creates a topic with the cluster's retention, by default 30 days. [`Self::create_topic_with`] takes other
    /// settings.
    ///
    /// # Errors
    /// Fails if the broker refuses the request, or no broker can be reached.
    pub async fn create_topic(&self, name: &str, partitions: u32) -> Result<TopicInfo, Error> {
        let settings = TopicSettings::new(partitions);
        let request =
            TopicCreate { name: name.to_owned(), settings, configs: Vec::new(), timeout_ms: 0 };
        Ok(self.call(request).await?.topic)
    }

    /// Returns a topic, after creating it with the cluster's retention if necessary. An existing topic keeps its
    /// settings.
    ///
    /// # Errors
    /// Fails if the broker refuses the request, or no broker can be reached.
    pub async fn create_topic_if_missing(
        &self,
        name: &str,
        partitions: u32,
    ) -> Result<TopicInfo, Error> {
        match self.create_topic(name, partitions).await {
            Err(Error::Refused(refusal)) if refusal.code == ErrorCode::TopicExists => {
                self.describe_topic(name).await
            }
            // Using an existing topic does not require permission to create it.
            Err(Error::Refused(refusal)) if refusal.code == ErrorCode::AccessDenied => {
                self.describe_topic(name).await.map_err(|_| Error::Refused(refusal))
            }
            outcome => outcome,
        }
    }

    /// Creates a topic with these settings, such as [`TopicSettings::unlimited`] or [`TopicSettings::compacted`]. The
    /// retention in these settings applies regardless of the cluster's default.
    ///
    /// # Errors
    /// Fails if the broker refuses the request, or no broker can be reached.
    pub async fn create_topic_with(
        &self,
        name: &str,
        settings: TopicSettings,
    ) -> Result<TopicInfo, Error> {
        self.create_topic_with_configs(name, settings, &[]).await
    }

    /// Creates a topic with Kafka-style configs, such as `message.timestamp.type`. The configs take precedence over
    /// `settings`.
    ///
    /// # Errors
    /// Fails if the broker refuses the request (`InvalidConfig` for an unknown name or an invalid value), or no broker
    /// can be reached.
    pub async fn create_topic_with_configs(
        &self,
        name: &str,
        settings: TopicSettings,
        configs: &[TopicConfig],
    ) -> Result<TopicInfo, Error> {
        let mut configs = configs.to_vec();
        // If the settings specify a retention of 30 days, the broker interprets that as "use the cluster's default". To
        // get exactly 30 days, pass the value as a config too.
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
    /// Fails if the broker refuses the request, or no broker can be reached.
    pub async fn list_topics(&self) -> Result<Vec<TopicSummary>, Error> {
        match self.ask(AdminRequest::ListTopics).await? {
            AdminReply::Topics(topics) => Ok(topics),
            _ => Err(WRONG_KIND),
        }
    }

    /// Returns a topic's settings, partitions and leaders.
    ///
    /// # Errors
    /// Fails if the broker refuses the request, or no broker can be reached.
    pub async fn describe_topic(&self, name: &str) -> Result<TopicInfo, Error> {
        Ok(self.call(TopicDescribe { name: name.to_owned() }).await?.topic)
    }

    /// Applies the topic settings in `changes`, even while the topic is in use. Returns the updated topic once the
    /// change is effective on every shard.
    ///
    /// The number of partitions can only grow. Existing records stay in their partitions, but a key may map to a
    /// different partition from then on. This client uses new partitions immediately. Other clients discover them when
    /// a record specifies one, or within [`Builder::metadata_age_max`](crate::Builder::metadata_age_max).
    ///
    /// # Errors
    /// May fail with [`Error::UnknownTopic`]. Also fails if the broker refuses the request (`InvalidConfig` for fewer
    /// partitions or an out-of-range value, `KeysWouldMove` for a change that needs [`TopicChanges::force`]), or if no
    /// broker can be reached.
    pub async fn alter_topic(&self, name: &str, changes: TopicChanges) -> Result<TopicInfo, Error> {
        self.alter_topic_with_configs(name, changes, &[]).await
    }

    /// Like [`Self::alter_topic`], but also applies Kafka-style configs afterwards. The broker applies either all
    /// changes or none.
    ///
    /// # Errors
    /// As for [`Self::alter_topic`]. An unknown name or an invalid value is refused with `InvalidConfig`.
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

    /// Protects a topic against deletion by any client, or removes that protection. Its records still expire, and can
    /// be trimmed.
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

    /// Deletes a topic. It disappears at once and its name is free, but the brokers keep its data for
    /// [`TopicInfo::delete_grace_ms`], three days by default. Until then, [`Self::undelete_topic`] can bring it back.
    ///
    /// # Errors
    /// May fail with [`Error::UnknownTopic`]. Also fails if the broker refuses the request (`TopicProtected`), or if no
    /// broker can be reached.
    pub async fn delete_topic(&self, name: &str) -> Result<(), Error> {
        self.call(TopicDelete::of(name)).await.map(drop)
    }

    /// Deletes a topic without a grace period, so its disk space is freed and it cannot be undeleted. Use this for
    /// temporary topics.
    ///
    /// # Errors
    /// As for [`Self::delete_topic`].
    pub async fn delete_and_purge_topic(&self, name: &str) -> Result<(), Error> {
        self.call(TopicDelete { purge: true, ..TopicDelete::of(name) }).await.map(drop)
    }

    /// Lists the deleted topics that can still be undeleted, sorted by id. Several of them may have the same name.
    ///
    /// # Errors
    /// Fails if the broker refuses the request, or no broker can be reached.
    pub async fn list_deleted_topics(&self) -> Result<Vec<DeletedTopicSummary>, Error> {
        let mut topics: Vec<DeletedTopicSummary> = Vec::new();
        loop {
            let after = topics.last().map_or(TopicId(0), |topic| topic.id);
            let page = self.call(DeletedTopicList { after }).await?;
            let has_advanced = page.topics.last().is_some_and(|topic| topic.id > after);
            topics.extend(page.topics);
            if !page.more || !has_advanced {
                return Ok(topics);
            }
        }
    }

    /// Brings back a deleted topic under `name`, which may be its old name or a new one. The topic keeps its records,
    /// offsets, configs, group offsets and queues. With a cluster key, this needs the role `admin`.
    ///
    /// ```no_run
    /// # async fn example(admin: corelog::AsyncAdmin) -> Result<(), corelog::Error> {
    /// for topic in admin.list_deleted_topics().await? {
    ///     admin.undelete_topic(topic.id, &topic.name).await?;
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Fails if the broker refuses the request (`TopicExists` if a live topic has the name, `UnknownTopic` if the topic
    /// has been purged, `LimitReached` if its owner's quota is used up, `GroupNotEmpty` if Kafka consumers have read
    /// another topic of this name in the last hour), or if no broker can be reached.
    pub async fn undelete_topic(&self, id: TopicId, name: &str) -> Result<TopicInfo, Error> {
        Ok(self.call(TopicUndelete { id, name: name.to_owned(), force: false }).await?.topic)
    }

    /// Like [`Self::undelete_topic`], even if Kafka consumers have just read another topic of this name. Stop them
    /// first, or they apply their positions to this topic, and skip records.
    ///
    /// # Errors
    /// As for [`Self::undelete_topic`].
    pub async fn force_undelete_topic(&self, id: TopicId, name: &str) -> Result<TopicInfo, Error> {
        Ok(self.call(TopicUndelete { id, name: name.to_owned(), force: true }).await?.topic)
    }

    /// Ends the grace period of deleted topics, which frees their disk space. Ids that do not belong to a deleted topic
    /// are ignored.
    ///
    /// # Errors
    /// Fails if the broker refuses the request, or no broker can be reached. Some topics may have been purged by then.
    pub async fn purge_deleted_topics(&self, ids: &[TopicId]) -> Result<(), Error> {
        for ids in ids.chunks(TOPIC_LIST_MAX) {
            match self.call(TopicPurge { ids: ids.to_vec() }).await {
                Err(error) if error.code() != Some(ErrorCode::UnknownTopic) => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns the first and last offsets of a partition, and the offset that corresponds to the given position.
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

    /// Like [`Self::offsets`], for many partitions at a time. The results are in the same order as `partitions`.
    ///
    /// # Errors
    /// The error of the first partition that failed.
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

    /// Deletes a partition's records below an offset, and returns the new log start offset once the change is
    /// committed. Disk space is reclaimed in the background. The call is safe to retry.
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
    /// Fails if the broker refuses the request (`OffsetOutOfRange` above the high watermark, `OutcomeUnknown` after a
    /// leader change), or no broker can be reached.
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

    /// Returns the responding broker's disk usage by category, without per-topic figures. To query a specific broker,
    /// create a client with only that broker's address.
    ///
    /// # Errors
    /// Fails if the broker refuses the request, or no broker can be reached.
    pub async fn space(&self) -> Result<SpaceReply, Error> {
        self.call(Space::default()).await
    }

    /// Returns the size in bytes of each topic that has data on the responding broker, ordered by id.
    ///
    /// # Errors
    /// As [`Self::space`].
    pub async fn topic_space(&self) -> Result<Vec<TopicSpace>, Error> {
        Ok(self.all_space(Space::default()).await?.topics)
    }

    /// Returns each topic's size in bytes in the bucket, for the lanes that the responding broker leads. Repeat the
    /// call until [`SpaceReply::lanes_counted`] includes all of those lanes.
    ///
    /// # Errors
    /// As [`Self::space`].
    pub async fn bucket_space(&self) -> Result<SpaceReply, Error> {
        self.all_space(Space { in_bucket: true, ..Space::default() }).await
    }

    /// Fetches and merges all pages of topics.
    async fn all_space(&self, request: Space) -> Result<SpaceReply, Error> {
        /// The maximum number of topics fits in fewer pages than this, even with the smallest frames.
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

    /// Pauses or resumes the responding broker's cleaner, and returns [its disk usage](Self::space). A paused cleaner
    /// neither rewrites nor compacts segments. Restarting the broker resumes it.
    ///
    /// # Errors
    /// As [`Self::space`].
    pub async fn pause_cleaner(&self, is_paused: bool) -> Result<SpaceReply, Error> {
        self.call(Space { pause_cleaner: Some(is_paused), ..Space::default() }).await
    }

    /// Returns the broker's counters whose names start with `prefix`, by shard.
    ///
    /// # Errors
    /// Fails if the broker refuses the request, or no broker can be reached.
    pub async fn status(&self, prefix: &str) -> Result<StatusReply, Error> {
        self.call(Status { prefix: prefix.to_owned() }).await
    }

    /// Returns the slowest produce requests that the responding broker completed within the given time window.
    ///
    /// # Errors
    /// As [`Self::status`].
    pub async fn slow_requests(&self, within: Duration) -> Result<SlowRequestsReply, Error> {
        let within_ms = u32::try_from(within.as_millis()).unwrap_or(u32::MAX);
        self.call(SlowRequests { within_ms }).await
    }

    /// Returns the responding broker's 500 busiest client connections whose address, account, name or software contains
    /// `filter`. Also returns the broker's 100 largest accounts.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] for a filter of more than 128 bytes. Otherwise as [`Self::status`].
    pub async fn list_clients(&self, filter: &str) -> Result<ClientListReply, Error> {
        if filter.len() > CLIENT_LABEL_BYTES_MAX {
            return Err(Error::InvalidArgument("the filter has more than 128 bytes"));
        }
        self.call(ClientList { filter: filter.into() }).await
    }

    /// Returns the status of the cluster's brokers and lanes, as known to the responding broker.
    ///
    /// # Errors
    /// Fails if the broker refuses the request, or no broker can be reached.
    pub async fn cluster(&self) -> Result<ClusterStatusReply, Error> {
        let mut status = self.call(ClusterStatus::default()).await?;
        while status.has_more_lanes {
            let last = status.lanes.last().ok_or(WRONG_KIND)?.lane;
            let page = self.call(ClusterStatus { lanes_after: last }).await?;
            if page.lanes.first().is_none_or(|first| first.lane <= last) {
                return Err(WRONG_KIND);
            }
            // Keep the lower version, so that every lane is at least as recent as the reported version.
            status.version = status.version.min(page.version);
            status.has_more_lanes = page.has_more_lanes;
            status.lanes.extend(page.lanes);
        }
        Ok(status)
    }

    /// Returns the cluster's health problems, as seen by the responding broker within the last second. Needs no quorum.
    ///
    /// # Errors
    /// Fails if the broker refuses the request, or no broker can be reached.
    pub async fn health(&self) -> Result<HealthReply, Error> {
        self.call(Health).await
    }

    /// Returns the state of the cluster's bucket, as known to the responding broker. Needs no quorum.
    ///
    /// # Errors
    /// Fails if the broker refuses the request, or no broker can be reached.
    pub async fn bucket(&self) -> Result<BucketStatusReply, Error> {
        self.call(BucketStatus).await
    }

    /// Starts a tiered storage operation, and returns the metadata version that contains the request. The module
    /// [`bucket`](crate::bucket) has an example.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] if the URL contains credentials or is of an unknown kind. Otherwise as
    /// [`Self::bucket`].
    pub async fn operate_bucket(&self, request: BucketOperate) -> Result<u64, Error> {
        if request.action == BucketAction::Attach {
            check_bucket_url(&request.url).map_err(Error::InvalidArgument)?;
        }
        Ok(self.call(request).await?.version)
    }

    /// Checks whether an operation is possible now. Changes nothing.
    ///
    /// # Errors
    /// [`Error::FailedPrecondition`] names the failed precondition. Also fails if the broker refuses the request, or no
    /// broker can be reached.
    pub async fn check(&self, operation: &Operation) -> Result<(), Error> {
        let operation = operation.clone();
        self.call(Operate { operation, check_only: true, timeout_ms: 0 }).await.map(drop)
    }

    /// Starts an operation, and returns the metadata version in which it started. The operation is complete when a
    /// status of that version or later says so: see [`standing`](crate::cluster::standing).
    /// [`Admin::carry_out`](crate::Admin::carry_out) does all of this for you.
    ///
    /// # Errors
    /// [`Error::FailedPrecondition`] names the failed precondition. Also fails if the broker refuses the request, or no
    /// broker can be reached.
    pub async fn operate(&self, operation: &Operation) -> Result<u64, Error> {
        let operation = operation.clone();
        let reply = self.call(Operate { operation, check_only: false, timeout_ms: 0 }).await?;
        reply.result.map_err(Error::FailedPrecondition)
    }

    /// Sends a request immediately, and returns a future for its reply.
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
