//! Steps shared by the requests that change topics or users. Each topic or user in such a request gets its own call and
//! its own result.

use std::collections::BTreeSet;
use std::sync::Arc;

use corelog_api::refusal::{ShortName, TOPIC_DENIED};
use corelog_api::{AdminRequest, Denial, Refusal, Reply};
use corelog_controller::View;
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::TopicId;
use corelog_protocol::message::AdminAnswer;

use super::leaders::{call_with_retries, is_safe_to_repeat};
use crate::{Broker, KafkaError};

/// The number of changes that are submitted together, so that they share one metadata fsync.
pub(super) const CHANGES_AT_ONCE: usize = 32;

/// The error of one topic or resource.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Failure {
    pub code: KafkaError,
    pub message: String,
}

impl Failure {
    pub fn new(code: KafkaError, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }

    pub fn invalid_request(message: &str) -> Self {
        Self::new(KafkaError::INVALID_REQUEST, message)
    }

    /// Creates a failure that names the invalid config, in the same format as the broker's own errors.
    pub fn of_config(code: KafkaError, name: &str, reason: &str) -> Self {
        Self::new(code, format!("config {:?}: {reason}", ShortName::from(name)))
    }

    pub fn unknown_topic() -> Self {
        Self::new(KafkaError::UNKNOWN_TOPIC_OR_PARTITION, "no topic has this name")
    }

    pub fn unknown_partition() -> Self {
        Self::new(KafkaError::UNKNOWN_TOPIC_OR_PARTITION, "the topic has no such partition")
    }

    /// Explains why a topic was not found by its name or id.
    pub fn of_lookup(code: KafkaError) -> Self {
        match code {
            KafkaError::TOPIC_AUTHORIZATION_FAILED => Self::new(code, TOPIC_DENIED.message),
            KafkaError::UNKNOWN_TOPIC_ID => Self::new(code, "no topic has this id"),
            _ => Self::unknown_topic(),
        }
    }
}

impl From<Denial> for Failure {
    fn from(denial: Denial) -> Self {
        Self::new(KafkaError::denied(denial.kind()), denial.to_string())
    }
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        if refusal.code == ErrorCode::KeysWouldMove {
            let message = format!(
                "{}. To make the change anyway, use `corelog topic alter` with `--force`",
                refusal.message
            );
            return Self::new(KafkaError::POLICY_VIOLATION, message);
        }
        let code = match refusal.code {
            _ if let Some(kind) = refusal.denied_kind() => KafkaError::denied(kind),
            ErrorCode::TopicExists => KafkaError::TOPIC_ALREADY_EXISTS,
            ErrorCode::UnknownTopic => KafkaError::UNKNOWN_TOPIC_OR_PARTITION,
            ErrorCode::InvalidTopic => KafkaError::INVALID_TOPIC_EXCEPTION,
            ErrorCode::InvalidConfig => KafkaError::INVALID_CONFIG,
            ErrorCode::LimitReached | ErrorCode::TopicProtected => KafkaError::POLICY_VIOLATION,
            ErrorCode::SecurityDisabled => KafkaError::SECURITY_DISABLED,
            ErrorCode::UpgradeRequired => KafkaError::INVALID_REQUEST,
            ErrorCode::UnknownUser => KafkaError::RESOURCE_NOT_FOUND,
            ErrorCode::LastAdmin => KafkaError::POLICY_VIOLATION,
            ErrorCode::StorageFull | ErrorCode::StorageUnavailable => {
                KafkaError::KAFKA_STORAGE_ERROR
            }
            code if !code.is_definite() => KafkaError::REQUEST_TIMED_OUT,
            // Nothing was changed. The client refreshes its metadata and retries.
            _ => KafkaError::NOT_CONTROLLER,
        };
        Self::new(code, refusal.to_string())
    }
}

/// Returns the error code and the error message of a response.
pub(super) fn error_of<T>(result: Result<T, Failure>) -> (KafkaError, Option<String>) {
    match result {
        Ok(_) => (KafkaError::NONE, None),
        Err(Failure { code, message }) => (code, Some(message)),
    }
}

/// Returns the keys that occur more than once.
pub(super) fn repeated<K: Ord + Clone>(keys: impl IntoIterator<Item = K>) -> BTreeSet<K> {
    let mut seen = BTreeSet::new();
    keys.into_iter().filter(|key| !seen.insert(key.clone())).collect()
}

/// Returns a view that includes every change acknowledged before this call (I19).
pub(super) async fn confirmed_view(broker: &Broker) -> Result<Arc<View>, Failure> {
    match call_controller(broker, &[Ok(AdminRequest::LiveView)]).await.pop() {
        Some(Ok(Reply::LiveView(live))) => Ok(live.view),
        Some(Err(failure)) => Err(failure),
        other => unreachable!("{other:?} answers no request for the view"),
    }
}

/// Applies the changes, skipping any that have already failed. Returns the id of each changed topic, or `None` after a
/// dry run.
pub(super) async fn make_changes(
    broker: &Broker,
    mut changes: impl Iterator<Item = Result<AdminRequest, Failure>>,
) -> Vec<Result<Option<TopicId>, Failure>> {
    // A reply may describe thousands of partitions, so only the id is kept.
    let topic_of = |reply| {
        let Reply::Admin(answer) = reply else { return None };
        match *answer {
            AdminAnswer::TopicCreate(created) => Some(created.topic.id),
            AdminAnswer::TopicAlter(altered) => Some(altered.topic.id),
            AdminAnswer::TopicDelete(deleted) => Some(deleted.id),
            _ => None,
        }
    };
    let mut results = Vec::new();
    loop {
        let next: Vec<_> = changes.by_ref().take(CHANGES_AT_ONCE).collect();
        if next.is_empty() {
            return results;
        }
        for result in call_controller(broker, &next).await {
            broker
                .reserve(result.as_ref().err().map_or(0, |failure| 2 * failure.message.len()))
                .await;
            results.push(result.map(topic_of));
        }
    }
}

/// Sends the requests to the controller, skipping any that have already failed. Returns one result per request, in
/// order.
///
/// During a controller election, the calls wait for the new controller instead of failing. A client can only retry its
/// whole request, and the retry would find some of the changes already applied.
pub(super) async fn call_controller(
    broker: &Broker,
    requests: &[Result<AdminRequest, Failure>],
) -> Vec<Result<Reply, Failure>> {
    let valid: Vec<&AdminRequest> = requests.iter().flatten().collect();
    let request_at = |at: usize| valid[at].clone().into();
    let replies = call_with_retries(broker, valid.len(), request_at, is_safe_to_repeat).await;

    let mut replies = replies.into_iter();
    let result_of = |request: &Result<AdminRequest, Failure>| match request {
        Ok(_) => replies.next().map(|reply| reply.map_err(Failure::from)),
        Err(failure) => Some(Err(failure.clone())),
    };
    requests.iter().filter_map(result_of).collect()
}
