//! Work queues against a real broker.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Barrier, Mutex};
use std::time::{Duration, Instant};

use corelog::queue::{
    Ack, Job, LeaseEnd, QueueConfig, QueueSettings, QueueStart, QueueStatus, QueueWorker, headers,
};
use corelog::{Client, Compression, Error, ErrorCode, Header, Offset, Record, TopicChanges};

use super::{Host, PATIENCE, refusal, until};

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3_600);

/// The default queue of `t`. No lease expires during a test.
fn config(adjust: impl FnOnce(&mut QueueSettings)) -> QueueConfig {
    let mut config = QueueConfig::new("t");
    (config.settings.lease_ms, config.settings.backoff_ms) = (3_600_000, 0);
    adjust(&mut config.settings);
    config
}

fn next(worker: &mut QueueWorker) -> Job {
    worker.recv_blocking(PATIENCE).unwrap().expect("a job")
}

/// The job's offset and delivery count.
fn id(job: &Job) -> (u64, u32) {
    (job.receipt().offset.0, job.deliveries())
}

fn block_on<R>(future: impl Future<Output = R>) -> R {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    runtime.block_on(async { tokio::time::timeout(PATIENCE, future).await }).expect("in time")
}

fn total(host: &Host, count: impl Fn(&QueueStatus) -> u64) -> u64 {
    host.admin().describe_queue("t", "default", 0).unwrap().iter().map(count).sum()
}

#[test]
fn restart_keeps_acceptances_counts_delays_and_leases() {
    let Some(mut host) = Host::start(1) else { return };
    host.send("t", 0, 3);
    host.client.producer().send(&Record::to("t").delay(HOUR)).unwrap().wait().unwrap();
    host.send("t", 0, 1);
    let mut worker = host.client.queue(config(|_| {})).unwrap();
    let [held, accepted, postponed] = [(); 3].map(|()| next(&mut worker));
    accepted.accept();
    postponed.release_after(HOUR).wait().unwrap();
    host.restart();
    let fresh = next(&mut worker);
    assert_eq!(id(&fresh), (4, 1));
    let receipts = [held, fresh].map(Job::detach);
    worker.ack(receipts, &Ack::Accept).wait().unwrap();
    let (topic, offset, cause) = ("t".into(), Offset(0), LeaseEnd::Answered);
    let again = worker.ack([receipts[0]], &Ack::Accept).wait();
    assert_eq!(again, Err(Error::LeaseEnded { topic, partition: 0, offset, cause }));
    host.admin().delete_records("t", 0, Offset(5)).unwrap();
    let status = host.admin().describe_queue("t", "default", 0).unwrap().remove(0);
    assert_eq!((status.accepted, status.expired, status.unfinished()), (3, 2, 0));
}

#[test]
fn dead_letters_of_all_lanes_name_their_origin_and_return_to_their_queue_only() {
    let Some(host) = Host::start(4) else { return };
    let trace = [Header { name: "trace", value: Some(b"7") }];
    for partition in 0..4 {
        host.client
            .producer()
            .send(&Record::to("t").partition(partition).key("k").value("v").headers(&trace))
            .unwrap()
            .wait()
            .unwrap();
    }
    let other = QueueConfig::named("t", "other");
    host.admin().create_queue(&other, QueueStart::End).unwrap();
    let mut worker = host.client.queue(config(|it| it.deliveries_max = 2)).unwrap();
    (0..8).for_each(|_| drop(next(&mut worker)));
    until(|| total(&host, |it| it.rejected) == 4);
    let mut letters = host.client.queue(QueueConfig::new("t.dead")).unwrap();
    let letters = [(); 4].map(|()| next(&mut letters));
    let origins: BTreeSet<_> =
        letters.iter().map(|it| it.record().header(headers::ORIGIN).unwrap().to_owned()).collect();
    assert_eq!(origins, (0..4).map(|partition| format!("t/default/{partition}/0")).collect());
    assert_eq!(letters[0].record().header(headers::DELIVERIES), Some("2"));

    assert_eq!(
        [(); 2].map(|()| host.admin().redrive("t", "default", &Default::default()).unwrap().count),
        [4, 0]
    );
    let job = next(&mut worker);
    assert_eq!((id(&job), job.key(), job.value()), ((1, 1), Some(&b"k"[..]), Some(&b"v"[..])));
    assert_eq!(job.record().application_headers().collect::<Vec<_>>(), trace);
    host.send("t", 0, 1);
    assert_eq!(id(&next(&mut host.client.queue(other).unwrap())), (2, 1));
}

#[test]
fn compressed_records_of_a_key_wait_for_each_other() {
    let Some(host) = Host::start(1) else { return };
    let client = Client::builder()
        .address(host.config.listen)
        .compression(Compression::Lz4)
        .connect()
        .unwrap();
    for key in ["a", "a", "b"] {
        client
            .producer()
            .send(&Record::to("t").key(key).value(&[7; 1_000]))
            .unwrap()
            .wait()
            .unwrap();
    }
    let mut worker = client.queue(config(|it| it.order_by_key = true)).unwrap();
    let [first, other] = [(); 2].map(|()| next(&mut worker));
    assert_eq!((id(&first), id(&other), first.value()), ((0, 1), (2, 1), Some(&[7; 1_000][..])));
    first.release();
    let first = next(&mut worker);
    assert_eq!(id(&first), (0, 2));
    first.accept();
    assert_eq!(id(&next(&mut worker)), (1, 1));
}

#[test]
fn new_partition_takes_the_altered_settings_and_a_deleted_queue_stays_deleted() {
    let Some(host) = Host::start(1) else { return };
    let (admin, altered) = (host.admin(), config(|it| it.leases_max = 7));
    assert_eq!(refusal(admin.alter_queue(&altered)), ErrorCode::UnknownQueue);
    let circular = config(|it| it.dead_letter_topic = "t".into());
    let refused = admin.create_queue(&circular, QueueStart::End);
    assert!(matches!(refused, Err(Error::InvalidArgument(_))), "{refused:?}");
    admin.create_queue(&config(|_| {}), QueueStart::Beginning).unwrap();
    admin.alter_queue(&altered).unwrap();
    admin
        .alter_topic("t", TopicChanges { partitions: Some(2), ..TopicChanges::default() })
        .unwrap();
    host.send("t", 1, 1);
    assert_eq!(total(&host, |it| it.waiting), 1);
    let mut worker = host.client.queue(config(|_| {})).unwrap();
    next(&mut worker).accept().wait().unwrap();
    assert_eq!(
        admin.describe_queue("t", "default", 0).unwrap()[1].settings,
        Some(altered.settings)
    );
    admin.delete_queue("t", "default").unwrap();
    assert_eq!(
        refusal(worker.recv_blocking(PATIENCE).map_err(|it| it.error)),
        ErrorCode::UnknownQueue
    );
    assert!(admin.list_queues("t").unwrap().is_empty());
}

#[test]
fn acceptances_that_travel_with_fetches_survive_a_restart() {
    let Some(mut host) = Host::start(1) else { return };
    host.send("t", 0, 300);
    let mut worker = host.client.queue(config(|_| {})).unwrap();
    let take = |worker: &mut QueueWorker, offset| {
        let job = next(worker);
        assert_eq!(id(&job), (offset, 1));
        job.accept()
    };
    let acceptances: Vec<_> = (0..200).map(|offset| take(&mut worker, offset)).collect();
    acceptances.into_iter().for_each(|it| it.wait().unwrap());
    until(|| total(&host, |it| it.leased) == 0);
    host.restart();
    assert_eq!(total(&host, |it| it.accepted), 200);
    (200..300).for_each(|offset| drop(take(&mut worker, offset)));
    worker.close().wait().unwrap();
    assert_eq!(total(&host, |it| it.accepted), 300);
}

#[test]
fn held_job_outlasts_its_lease_time_and_an_outage() {
    let Some(mut host) = Host::start(1) else { return };
    host.send("t", 0, 1);
    let config = QueueConfig::new("t").lease(6 * SECOND);
    let [mut slow, mut idle] = [(); 2].map(|()| host.client.queue(config.clone()).unwrap());
    let job = next(&mut slow);
    assert!(idle.recv_blocking(9 * SECOND).unwrap().is_none());
    host.broker = None;
    block_on(job.lease_lost());
    assert!(job.deadline() <= Instant::now());
    let acceptance = job.accept();
    host.restart();
    acceptance.wait().unwrap();
    assert_eq!(total(&host, |it| it.accepted), 1);
}

#[test]
fn job_that_exceeds_processing_max_goes_to_another_worker() {
    let Some(host) = Host::start(1) else { return };
    host.send("t", 0, 1);
    let config = QueueConfig::new("t").lease(SECOND);
    let hanging = config.clone().processing_max(SECOND / 2);
    let job = next(&mut host.client.queue(hanging).unwrap());
    let again = next(&mut host.client.queue(config).unwrap());
    assert_eq!(id(&again), (0, 2));
    assert!(job.deadline() <= Instant::now(), "the first worker must know");
    let late = job.accept().wait();
    assert!(matches!(late, Err(Error::LeaseEnded { cause: LeaseEnd::Expired, .. })), "{late:?}");
}

#[test]
fn holder_learns_that_an_operator_has_released_its_job() {
    let Some(host) = Host::start(1) else { return };
    host.send("t", 0, 1);
    let mut worker = host.client.queue(config(|_| {})).unwrap();
    let job = next(&mut worker);
    assert_eq!(host.admin().release_jobs("t", "default", 0, Offset(0)..Offset(1)), Ok(1));
    block_on(job.lease_lost());
    assert_eq!(id(&next(&mut worker)), (0, 1));
}

#[test]
fn worker_is_told_of_a_chosen_setting_that_its_queue_lacks() {
    let Some(host) = Host::start(1) else { return };
    host.send("t", 0, 2);
    let existing = QueueConfig::new("t").lease(2 * SECOND).deliveries_max(9);
    host.admin().create_queue(&existing, QueueStart::Beginning).unwrap();
    let mut worker = host.client.queue(QueueConfig::new("t").lease(HOUR)).unwrap();
    let error = worker.recv_blocking(PATIENCE).unwrap_err().error;
    assert_eq!(error, Error::QueueSettingsDiffer("lease_ms is 2000, not 3600000".into()));
    next(&mut host.client.queue(QueueConfig::new("t").deliveries_max(9)).unwrap());
}

#[test]
fn finished_jobs_of_a_deleted_queue_run_again_only_in_a_replay() {
    let Some(mut host) = Host::start(1) else { return };
    host.send("t", 0, 2);
    next(&mut host.client.queue(config(|_| {})).unwrap()).accept().wait().unwrap();
    host.admin().delete_queue("t", "default").unwrap();
    // Another queue triggers snapshots, which must preserve the remaining state of the deleted one.
    host.send("t", 0, 100);
    let mut other = host.client.queue(QueueConfig::named("t", "other")).unwrap();
    (0..100).for_each(|_| next(&mut other).accept().wait().unwrap());
    host.restart();
    assert_eq!(id(&next(&mut host.client.queue(config(|_| {})).unwrap())), (1, 1));
    host.admin().delete_queue("t", "default").unwrap();
    host.admin().create_queue(&config(|_| {}), QueueStart::Replay).unwrap();
    host.restart();
    assert_eq!(id(&next(&mut host.client.queue(config(|_| {})).unwrap())), (0, 1));
}

#[test]
fn delay_that_cannot_work_is_refused_also_in_a_compressed_batch() {
    let Some(host) = Host::start(1) else { return };
    let builder = Client::builder().address(host.config.listen).compression(Compression::Lz4);
    let producer = builder.connect().unwrap().producer();
    let job = Record::to("t").value(&[7; 1_000]);
    for late in [job.delay(45 * 24 * HOUR), job.not_before_ms(i64::MAX)] {
        let error = producer.send(&late).unwrap().wait().unwrap_err();
        assert!(error.to_string().contains("retention"), "{error}");
    }
    let invalid = [Header { name: headers::DELAY_MS, value: Some(b"10s") }];
    assert!(matches!(producer.send(&job.headers(&invalid)), Err(Error::InvalidRecord(_))));
    let slow = config(|it| it.delay_ms = u32::MAX);
    let created = host.admin().create_queue(&slow, QueueStart::Beginning);
    assert_eq!(refusal(created), ErrorCode::InvalidConfig);
    producer.send(&job.delay(29 * 24 * HOUR)).unwrap().wait().unwrap();
}

#[test]
fn status_counts_due_and_delayed_jobs_apart_without_any_worker() {
    let Some(mut host) = Host::start(1) else { return };
    host.admin().create_queue(&config(|_| {}), QueueStart::Beginning).unwrap();
    let send_delayed = |host: &Host| {
        let (mut producer, job) = (host.client.producer(), Record::to("t").delay(HOUR));
        (0..500).for_each(|_| producer.send_and_forget(&job).unwrap());
        producer.flush().unwrap();
    };
    let status = |host: &Host| host.admin().describe_queue("t", "default", 1).unwrap().remove(0);
    send_delayed(&host);
    until(|| status(&host).delayed == 500);
    assert_eq!(status(&host).overdue_ms, 0);
    host.send("t", 0, 300);
    send_delayed(&host);
    host.restart();
    until(|| status(&host).uncounted == 0 && status(&host).overdue_ms > 0);
    assert_eq!((status(&host).waiting, status(&host).delayed), (1_300, 1_000));
    assert_eq!(host.admin().cancel_jobs("t", "default", 0, Offset(0)..Offset(600)), Ok(600));
    until(|| status(&host).delayed == 500);
    assert_eq!(host.admin().purge_queue("t", "default"), Ok(700));
    assert_eq!((status(&host).unfinished(), status(&host).canceled), (0, 1_300));
}

#[test]
fn runner_answers_by_the_outcome_of_its_handler_and_finishes_its_jobs_at_shutdown() {
    let Some(host) = Host::start(1) else { return };
    host.send("t", 0, 4);
    let (shutdown, all_running) = (AtomicBool::new(false), Barrier::new(4));
    let (started, seen) = (AtomicU32::new(0), Mutex::new(BTreeSet::new()));
    let runner = host.client.worker(config(|_| {})).concurrency(4);
    let outcome = runner.run_on_threads(&shutdown, |job| {
        seen.lock().unwrap().insert(id(&job));
        if started.fetch_add(1, Ordering::Relaxed) == 5 {
            shutdown.store(true, Ordering::Relaxed);
            std::thread::sleep(SECOND / 4);
        }
        if job.deliveries() == 1 {
            all_running.wait();
        }
        match id(&job) {
            (1, 1) => return Err("the service is down".into()),
            (2, 1) => panic!("the handler has a bug"),
            (3, _) => drop(job.reject("no address")),
            _ => {}
        }
        Ok(())
    });
    outcome.unwrap();
    assert_eq!(seen.into_inner().unwrap(), [(0, 1), (1, 1), (1, 2), (2, 1), (2, 2), (3, 1)].into());
    assert_eq!(total(&host, |it| it.accepted), 3);
    until(|| total(&host, |it| it.rejected) == 1);
}

#[test]
fn runner_ends_with_an_error_when_its_queue_is_deleted() {
    let Some(host) = Host::start(1) else { return };
    host.send("t", 0, 1);
    let run = host.client.worker("t").run_until(std::future::pending::<()>(), |_| async {
        host.admin().delete_queue("t", "default")?;
        Ok(())
    });
    assert_eq!(refusal(block_on(run).map_err(|error| error.error)), ErrorCode::UnknownQueue);
}
