//! Prepared leases, at the level of one queue and its waiting fetches.

use corelog_base::io::time::{Nanos, Now};
use corelog_coordinator::queue::{Budget, Context, Journal, Queue};
use corelog_protocol::batch::{BatchBuilder, BatchView, NewRecord};
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::QueueSettings;

use super::Requester;
use super::polls::Polls;
use super::prepared::{LOAD_WAIT, Pipelining};

const RECORDS: u64 = 10;

/// Offset and number of each delivery in a reply, and whether the reply may be sent at once.
type Served = (Vec<(u64, u32)>, bool);

/// Runs a scenario on a queue with ten records, of which the first is delivered and the next two are prepared. The
/// journal is committed.
fn with_prepared_leases(
    settings: QueueSettings,
    scenario: impl FnOnce(&mut Context<'_>, &mut Queue, &mut Polls),
) {
    let context = &mut Context {
        now: Now::default(),
        partition: PartitionId(1),
        readable: Offset(0)..Offset(RECORDS),
        budget: Budget { window_bytes: 1 << 20, state_bytes: 1 << 20, record_bytes: 1 << 20 },
        journal: &mut Journal::default(),
        committed_end: Offset(0),
    };
    let mut batch = BatchBuilder::new(1 << 20, 100);
    (0..RECORDS).for_each(|_| batch.push(&NewRecord::default()).unwrap());
    let (queue, polls) =
        (&mut Queue::create(context, "q".into(), settings, Offset(0)), &mut Polls::default());
    queue.refresh(context, true);
    queue.next_read(context.now.wall, true);
    let (offsets, now) = (context.readable.clone(), context.now.wall);
    queue.on_batch(context, offsets, Offset(0), now, &BatchView::parse(batch.finish()).unwrap());
    let first = fetch(context, queue, polls, 1, Pipelining::Preparing);
    assert_eq!(first, Some((vec![(0, 1)], false)));
    context.committed_end = context.journal.end();
    scenario(context, queue, polls);
}

fn fetch(
    context: &mut Context<'_>,
    queue: &mut Queue,
    polls: &mut Polls,
    records_max: u32,
    pipelining: Pipelining,
) -> Option<Served> {
    let from = Requester { caller: corelog_api::Caller::Broker, is_read_only: false };
    polls.add_fetch(context.now.monotonic, from, Vec::new(), records_max, pipelining);
    serve(context, queue, polls)
}

fn serve(context: &mut Context<'_>, queue: &mut Queue, polls: &mut Polls) -> Option<Served> {
    queue.refresh(context, true);
    let (_, reply, end) = polls.serve_fetch(context, queue, true)?;
    let records = reply.records.iter().map(|it| (it.offset.0, it.deliveries)).collect();
    Some((records, end <= context.committed_end))
}

#[test]
fn only_a_pipelined_fetch_overtakes_uncommitted_records() {
    with_prepared_leases(QueueSettings::default(), |context, queue, polls| {
        context.write_barrier();
        assert_eq!(fetch(context, queue, polls, 1, Pipelining::On), Some((vec![(1, 1)], true)));
        assert_eq!(fetch(context, queue, polls, 1, Pipelining::Off), Some((vec![(2, 1)], false)));
    });
}

#[test]
fn batch_begins_with_the_prepared_records() {
    with_prepared_leases(QueueSettings::default(), |context, queue, polls| {
        let batch = fetch(context, queue, polls, 3, Pipelining::Off);
        assert_eq!(batch, Some((vec![(1, 1), (2, 1), (3, 1)], false)));
    });
}

#[test]
fn old_prepared_lease_needs_a_new_commit_by_either_clock() {
    for (monotonic_ms, wall_ms) in [(LOAD_WAIT.0 / 2_000_000, 0), (0, 1_000)] {
        with_prepared_leases(QueueSettings::default(), |context, queue, polls| {
            context.now.monotonic = context.now.monotonic + Nanos::from_millis(monotonic_ms);
            context.now.wall.0 += wall_ms;
            let served = fetch(context, queue, polls, 1, Pipelining::On);
            assert_eq!(served, Some((vec![(1, 1)], false)));
        });
    }
}

#[test]
fn young_prepared_lease_does_not_overtake_an_expired_one() {
    with_prepared_leases(QueueSettings::default(), |context, queue, polls| {
        let step = Nanos(LOAD_WAIT.0 / 3);
        context.now.monotonic = context.now.monotonic + step;
        polls.prepare_lease(context, queue);
        context.now.monotonic = context.now.monotonic + step;
        assert_eq!(fetch(context, queue, polls, 1, Pipelining::On), Some((vec![(1, 1)], false)));
    });
}

#[test]
fn new_leader_leases_nothing_while_prepared_leases_may_be_alive() {
    with_prepared_leases(QueueSettings::default(), |context, queue, _| {
        let polls = &mut Polls::after_load(context.now.monotonic, queue);
        assert_eq!(fetch(context, queue, polls, 1, Pipelining::Off), None);
        let serves_from = context.now.monotonic + LOAD_WAIT;
        assert_eq!(polls.next_deadline(context.now.monotonic), Some(serves_from));
        context.now.monotonic = serves_from;
        assert!(serve(context, queue, polls).is_some());
    });
}

#[test]
fn prepared_record_that_retention_has_deleted_is_not_delivered() {
    with_prepared_leases(QueueSettings::default(), |context, queue, polls| {
        context.readable.start = Offset(2);
        assert_eq!(fetch(context, queue, polls, 1, Pipelining::On), Some((vec![(2, 1)], false)));
    });
}

#[test]
fn last_delivery_is_not_prepared() {
    for (deliveries_max, prepared) in [(1, 0), (2, 2), (0, 2)] {
        let settings = QueueSettings { deliveries_max, ..QueueSettings::default() };
        with_prepared_leases(settings, |_, _, polls| assert_eq!(polls.prepared_count(), prepared));
    }
}
