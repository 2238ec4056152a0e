//! A Fetch that continues a session (KIP-227). The request, the work and the response cover only the partitions that
//! change.
//!
//! 1. The request's positions are stored in the session.
//! 2. The partitions that have been read to the end are watched. If no other partitions remain, the request waits for a
//!    change.
//! 3. The remaining and the changed partitions are read as in a full fetch, with the same permission and epoch checks.
//! 4. If their records still have to be loaded from the bucket, the request continues as a long poll on all partitions.
//!
//! An unknown or deleted topic closes the session. The client then sends a full fetch, whose response can carry that
//! error.

use corelog_api::{Reply, Request};
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::limits::{FETCH_WAIT_MS_MAX, RETRY_AFTER_MS};
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::Watch;

use super::fetch::{
    ANSWER_BYTES, Plan, READ_COMMITTED, answer, find_topic, not_negative, throttled,
};
use crate::fetch_session::{NextRequest, Position};
use crate::message::{FetchRequest, FetchResponse};
use crate::{Broker, FetchSession, KafkaError, ids};

/// The size of a batch header. Any batch satisfies a `min_bytes` up to this value.
const BATCH_BYTES_MIN: i32 = 61;

/// The most partitions that one request may read when memory is short.
const PARTITIONS_MIN: usize = 32;

/// Opens a session with the partitions of a full fetch. Returns its id, or 0 if the client has to continue without a
/// session.
pub(super) fn open_session(
    broker: &Broker,
    request: &FetchRequest,
    plan: &Plan,
    response: &FetchResponse,
) -> i32 {
    let Some(positions) = plan.positions().filter(|positions| !positions.is_empty()) else {
        return 0;
    };
    let id = ((broker.random() >> 33) as i32).max(1);
    let session = broker.fetch_session();
    let mut session = session.borrow();

    session.open(NextRequest { id, epoch: 1, ..identify(request) });
    if session.update(&positions, broker.session_room_bytes()).is_none() {
        session.close();
        return 0;
    }
    session.on_read(response.responses.iter().flat_map(|topic| &topic.partitions));
    id
}

pub(super) async fn continue_session(broker: &Broker, mut request: FetchRequest) -> FetchResponse {
    let session = broker.fetch_session();
    if let Err(error_code) = session.borrow().begin_request(identify(&request)) {
        return FetchResponse { error_code, ..Default::default() };
    }
    let Some(response) = fetch_changes(broker, &session, &mut request).await else {
        session.borrow().close();
        let error_code = KafkaError::FETCH_SESSION_ID_NOT_FOUND;
        return FetchResponse { error_code, ..Default::default() };
    };
    FetchResponse { session_id: request.session_id, ..response }
}

fn identify(request: &FetchRequest) -> NextRequest {
    NextRequest {
        id: request.session_id,
        epoch: request.session_epoch,
        any_replica: !request.rack_id.is_empty(),
        read_committed: request.isolation_level == READ_COMMITTED,
    }
}

/// Reads the partitions that have changed. Returns `None` if the session must be closed.
async fn fetch_changes(
    broker: &Broker,
    session: &FetchSession,
    request: &mut FetchRequest,
) -> Option<FetchResponse> {
    let returned = apply_request(broker, session, request)?;
    broker.hold_only(request.rack_id.len() + size_of_val(&returned[..]));
    // A client that re-adds a partition may have forgotten the partition's offset bounds, so report them again.
    let report_returned =
        || returned.iter().for_each(|&partition| session.borrow().report_again(partition));
    if broker.withholds_records() {
        report_returned();
        return Some(throttled(broker));
    }

    let wait_ms = if request.min_bytes > 0 { not_negative(request.max_wait_ms) } else { 0 };
    let deadline =
        broker.now().monotonic + Nanos::from_millis(wait_ms.min(FETCH_WAIT_MS_MAX).into());
    let is_watching = watch(broker, session, request, deadline).await;

    // A watch reports that records have arrived, but not how many bytes. So if one batch may be too small to satisfy
    // `min_bytes`, the request continues as a long poll on all partitions.
    let counts_bytes = request.min_bytes > BATCH_BYTES_MIN && session.borrow().due_count() > 0;
    let is_long_poll = counts_bytes || !is_watching;
    if is_long_poll {
        session.borrow().make_all_due();
    }
    session.borrow().make_all_due_periodically(broker.now().monotonic);
    report_returned();

    let mut response = read_due(broker, session, request, is_long_poll.then_some(deadline)).await?;

    // Some records are still being loaded, so the request has to wait for either the load or new records. A watch does
    // not fire when a load completes, and a fetch of only the due partitions would miss new records in the others. A
    // long poll on all partitions wakes up for both.
    let awaits_load = response.responses.is_empty() && session.borrow().has_unfinished();
    if awaits_load && !is_long_poll && remaining_ms(broker, deadline) > 0 {
        session.borrow().make_all_due();
        response = read_due(broker, session, request, Some(deadline)).await?;
    }

    // The response is empty, so the client would retry immediately, and the retry would not wait either. Back off to
    // avoid a busy loop.
    if response.responses.is_empty() && (!is_watching || session.borrow().has_unfinished()) {
        let pause_ms = remaining_ms(broker, deadline).min(RETRY_AFTER_MS);
        broker.sleep(Nanos::from_millis(pause_ms.into())).await;
    }
    Some(response)
}

/// Reads the due partitions, as a long poll if a deadline is given. Returns a response that omits the unchanged
/// partitions, or `None` if the session must be closed.
async fn read_due(
    broker: &Broker,
    session: &FetchSession,
    request: &FetchRequest,
    deadline: Option<Monotonic>,
) -> Option<FetchResponse> {
    let count_max = (broker.room_bytes() / ANSWER_BYTES).max(PARTITIONS_MIN);
    let plan = Plan::of_session(broker, &session.borrow().first_due(count_max))?;

    // If there is not enough memory to read all due partitions, do not wait. A long poll on some of them would delay
    // the others.
    let deadline = deadline.filter(|_| session.borrow().due_count() <= count_max);
    let wait_ms = deadline.map_or(0, |deadline| remaining_ms(broker, deadline));
    let mut response = answer(broker, request, &plan, wait_ms).await;
    drop_unchanged(session, &mut response);
    Some(response)
}

/// Moves the request's partition lists into the session. Returns the partitions that were in the session before and are
/// being re-added.
fn apply_request(
    broker: &Broker,
    session: &FetchSession,
    request: &mut FetchRequest,
) -> Option<Vec<PartitionId>> {
    let view = broker.view();
    let mut positions = Vec::new();
    for asked in std::mem::take(&mut request.topics) {
        let topic = find_topic(broker, &view, &asked.topic, asked.topic_id).ok()?;
        for asked in &asked.partitions {
            positions
                .push((ids::partition(topic, asked.partition).ok()?.id, Position::from(asked)));
        }
    }

    let mut forgotten = Vec::new();
    for asked in std::mem::take(&mut request.forgotten_topics_data) {
        let topic = find_topic(broker, &view, &asked.topic, asked.topic_id).ok()?;
        for index in asked.partitions {
            forgotten.push(ids::partition(topic, index).ok()?.id);
        }
    }

    let returned = session.borrow().update(&positions, broker.session_room_bytes())?;
    session.borrow().forget(&forgotten);
    Some(returned)
}

/// Watches the fully read partitions and marks the changed ones as due. Returns false if the shard has canceled all
/// watches.
async fn watch(
    broker: &Broker,
    session: &FetchSession,
    request: &FetchRequest,
    deadline: Monotonic,
) -> bool {
    if !session.borrow().may_watch(broker.now().monotonic) {
        return false;
    }

    let partitions = session.borrow().take_finished();
    let wait_max_ms =
        if session.borrow().due_count() > 0 { 0 } else { remaining_ms(broker, deadline) };
    let NextRequest { any_replica, read_committed, .. } = identify(request);
    let watch = Watch { wait_max_ms, partitions, any_replica, read_committed };

    match broker.call(Request::Watch(watch)).await {
        Ok(Reply::Changed(changed)) => {
            session.borrow().on_changed(&changed);
            true
        }
        Ok(reply) => unreachable!("a watch was answered with {reply:?}"),
        Err(_) => {
            session.borrow().on_watches_lost(broker.now().monotonic);
            false
        }
    }
}

fn drop_unchanged(session: &FetchSession, response: &mut FetchResponse) {
    let answers = response.responses.iter().flat_map(|topic| &topic.partitions);
    let mut are_needed = session.borrow().on_read(answers).into_iter();
    response.responses.retain_mut(|topic| {
        topic.partitions.retain(|_| are_needed.next() == Some(true));
        !topic.partitions.is_empty()
    });
}

fn remaining_ms(broker: &Broker, deadline: Monotonic) -> u32 {
    let nanos = deadline.0.saturating_sub(broker.now().monotonic.0);
    nanos.div_ceil(Nanos::from_millis(1).0) as u32
}
