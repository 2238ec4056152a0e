//! Records and jobs that finish out of order or not at all.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use corelog::group::{GroupConfig, GroupConsumer, GroupRecord};
use corelog::queue::QueueConfig;
use corelog::{Error, Offset};
use corelog_protocol::random::Random;
use futures_util::StreamExt;
use tokio::sync::Notify;

use super::{Host, PATIENCE, until};

fn join(host: &Host) -> GroupConsumer {
    host.client.join(GroupConfig::new("g", ["t"])).unwrap()
}

fn next(member: &mut GroupConsumer) -> GroupRecord {
    member.recv_blocking(PATIENCE).unwrap().expect("a record")
}

async fn yield_times(count: u64) {
    for _ in 0..count {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn each_of_200_stops_commits_exactly_up_to_the_first_unfinished_records() {
    let Some(host) = Host::start(3) else { return };
    let random = &RefCell::new(Random::new(1));
    let draw = |bound| random.borrow_mut().below(bound);
    let mut committed = [0; 3];
    let mut overtaking_count = 0;

    for _ in 0..200 {
        (0..3).for_each(|partition| host.send("t", partition, 20));
        let mut member = join(&host);
        let done = &RefCell::new(BTreeSet::new());
        let stop = &Notify::new();
        let stop_at = 1 + draw(60) as usize;
        let work = member.by_ref().for_each_concurrent(32, |record| async move {
            let record = record.unwrap();
            yield_times(draw(20)).await;
            done.borrow_mut().insert((record.partition(), record.offset().0));
            record.done();
            if done.borrow().len() == stop_at {
                stop.notify_one();
            }
        });
        tokio::select! {
            () = work => unreachable!("the client is open"),
            stopped = tokio::time::timeout(PATIENCE, stop.notified()) => stopped.unwrap(),
        }
        member.close_within(PATIENCE).await.unwrap();

        let mut done = done.take();
        for (partition, offset) in (0..).zip(&mut committed) {
            while done.remove(&(partition, *offset)) {
                *offset += 1;
            }
        }
        overtaking_count += done.len();
        let mut stored = [0; 3];
        for partition in host.admin().group_offsets("g").unwrap() {
            stored[partition.index as usize] =
                partition.committed.map_or(0, |commit| commit.offset.0);
        }
        assert_eq!(stored, committed);
    }
    assert!(overtaking_count > 200, "only {overtaking_count} records finished out of order");
}

#[test]
fn record_of_a_panicking_thread_is_reported_and_holds_the_commit_until_it_is_done() {
    let Some(host) = Host::start(1) else { return };
    host.send("t", 0, 4);
    let mut member = join(&host);
    let [first, second, third] = [(); 3].map(|()| next(&mut member));
    assert_eq!(member.lag().into_values().collect::<Vec<_>>(), [1]);
    first.done();
    third.done();
    std::thread::spawn(move || panic!("at {second:?}")).join().unwrap_err();

    let not_done = Error::NotDone { topic: "t".into(), partition: 0, offset: Offset(1) };
    assert_eq!(member.recv_blocking(PATIENCE).unwrap_err().error, not_done);
    assert_eq!(member.commit().wait(), Err(not_done));
    until(|| host.committed() == [1]);

    member.rewind_to_committed();
    (1..4).for_each(|_| next(&mut member).done());
    member.commit().wait().unwrap();
    assert_eq!(host.committed(), [4]);
}

/// The adapters drop the member as soon as its stream has ended.
#[tokio::test]
async fn records_that_finish_after_the_drop_of_their_stream_are_committed() {
    let Some(host) = Host::start(1) else { return };
    host.send("t", 0, 12);
    let records: Vec<_> = join(&host).take(10).collect().await;
    records.into_iter().for_each(|record| record.unwrap().done());
    until(|| host.committed() == [10]);
}

#[test]
fn commits_go_on_after_a_seek_behind_a_dropped_record() {
    let Some(host) = Host::start(1) else { return };
    host.send("t", 0, 2);
    let mut member = join(&host);
    drop(next(&mut member));
    member.recv_blocking(PATIENCE).unwrap_err();
    member.seek("t", 0, corelog::Position::Offset(Offset(1))).unwrap();
    next(&mut member).done();
    member.commit().wait().unwrap();
    assert_eq!(host.committed(), [2]);
}

#[test]
fn next_owner_gets_the_record_that_was_in_progress_at_a_revocation() {
    let Some(host) = Host::start(2) else { return };
    (0..2).for_each(|partition| host.send("t", partition, 3));
    let mut first = join(&host);
    let (_held, finished): (Vec<_>, Vec<_>) =
        (0..6).map(|_| next(&mut first)).partition(|record| record.offset() == Offset(1));
    finished.into_iter().for_each(GroupRecord::done);

    let mut second = join(&host);
    until(|| super::idle(&mut first) == 1);
    assert_eq!(next(&mut second).offset(), Offset(1));
}

#[tokio::test]
async fn stream_of_jobs_that_is_stopped_again_and_again_skips_none() {
    let Some(host) = Host::start(2) else { return };
    (0..2).for_each(|partition| host.send("t", partition, 50));
    let pause = Duration::from_millis(1);
    let config = QueueConfig::new("t").deliveries_max(0).backoff(pause, pause);
    let done = &RefCell::new(BTreeSet::new());

    for stop_at in (10..=100).step_by(10) {
        let mut worker = host.client.queue(config.clone()).unwrap();
        let work = worker.by_ref().for_each_concurrent(8, |job| async move {
            let job = job.unwrap();
            tokio::time::sleep(pause * (job.receipt().offset.0 % 7 * 5) as u32).await;
            done.borrow_mut().insert((job.receipt().partition, job.receipt().offset));
            job.accept();
        });
        let enough = async {
            while done.borrow().len() < stop_at {
                tokio::time::sleep(pause).await;
            }
        };
        tokio::select! {
            () = work => unreachable!("the client is open"),
            stopped = tokio::time::timeout(PATIENCE, enough) => stopped.unwrap(),
        }
        worker.close_within(PATIENCE).await.unwrap();

        let partitions = host.admin().describe_queue("t", "default", 0).unwrap();
        let accepted: u64 = partitions.iter().map(|status| status.accepted).sum();
        assert_eq!(accepted, done.borrow().len() as u64);
    }
}

#[tokio::test]
async fn runner_gives_back_a_job_that_outlasts_its_grace() {
    let Some(host) = Host::start(1) else { return };
    host.send("t", 0, 1);
    let begun = Notify::new();
    let runner = host.client.worker("t").shutdown_grace(Duration::from_millis(10));
    let hang = |_job| {
        begun.notify_one();
        std::future::pending()
    };
    runner.run_until(begun.notified(), hang).await.unwrap();

    let job = host.client.queue("t".into()).unwrap().recv().await.unwrap();
    assert_eq!(job.deliveries(), 1);
}
