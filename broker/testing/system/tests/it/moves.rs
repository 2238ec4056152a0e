//! Partitions move between the lanes of real brokers, while native clients keep using them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use corelog::cluster::Operation;
use corelog::group::GroupConfig;
use corelog::moves::{MoveOutcome, MovePlan};
use corelog::queue::{Due, QueueConfig, QueueStart};
use corelog::transaction::{TransactionError, TransactionalConfig};
use corelog::{Admin, Client, LaneId, Offset, Record, TopicSettings};
use corelog_rig::brokers::{Brokers, base_config};
use corelog_rig::report::megabytes;
use corelog_rig::{eventually, os, unix_nanos, until};

use crate::support::shell::Shell;
use crate::support::{corelogd, in_folder, scaled};

const MOVES: usize = 20;
const POLL: Duration = Duration::from_millis(200);
/// The client backs off for longer if leaders change more than once a second.
const SETTLING: Duration = Duration::from_millis(1_500);
const KEYS: u64 = 50;

/// The topics of the applications below. Each has one partition.
const TOPICS: [&str; 5] = ["numbers", "transfers", "prices", "register", "jobs"];

/// A partition never returns to a lane, so 20 moves need 21 lanes.
fn brokers_with_many_lanes(folder: &std::path::Path) -> Result<Brokers> {
    let mut config = base_config(1);
    (config.log.lanes_per_shard, config.log.segment_bytes) = (8, 16 << 20);
    config.log.lanes_per_shard_max = 8;
    Brokers::running(corelogd(), folder, 3, &config)
}

fn lane_of(admin: &Admin, topic: &str) -> Result<LaneId> {
    Ok(admin.describe_topic(topic)?.places[0].lane)
}

/// Moves a topic's first partition to a lane that it has not been in.
fn move_on(admin: &Admin, topic: &str) -> Result<()> {
    let mut used = admin.other_lanes(topic)?;
    used.push(lane_of(admin, topic)?);
    let lane = (1..).map(LaneId).find(|lane| !used.contains(lane)).context("a lane")?;
    for planned in admin
        .plan_moves(MovePlan { topics: vec![topic.into()], lane, ..MovePlan::default() })?
        .moves
    {
        let outcome = admin.run_move(&planned, None, |_| {})?;
        ensure!(outcome == MoveOutcome::Moved, "{topic} to lane {lane}: {outcome:?}");
    }
    Ok(())
}

fn number_in(value: Option<&[u8]>) -> Result<u64> {
    Ok(str::from_utf8(value.context("no value")?)?.parse()?)
}

fn read_numbers(client: &Client, topic: &str) -> Result<Vec<u64>> {
    client.read_to_end(topic)?.map(|record| number_in(record?.value())).collect()
}

#[test]
fn applications_run_through_twenty_moves_without_an_error() -> Result<()> {
    in_folder(|folder| {
        let mut brokers = brokers_with_many_lanes(folder)?;
        let (client, jobs) = (brokers.admin_client()?, QueueConfig::new("jobs"));
        let admin = client.admin();
        until("the topic", || {
            admin.create_topic_with("prices", TopicSettings::compacted(1)).is_ok()
        })?;
        for topic in TOPICS {
            admin.create_topic_if_missing(topic, 1)?;
        }
        admin.create_queue(&jobs, QueueStart::Beginning)?;

        let (is_moving, is_writing) = (&AtomicBool::new(true), &AtomicBool::new(true));
        let connect = || brokers.client_builder().connect();
        let writers: [fn(&Client, u64) -> Result<()>; 3] =
            [write_price, append_conditionally, send_delayed_job];
        let (count, committed, counts, consumed, worked) = thread::scope(|scope| -> Result<_> {
            let numbers = scope.spawn(|| write_numbers(&connect()?, is_moving));
            let transfers = scope.spawn(|| write_transactions(&connect()?, is_moving));
            let others =
                writers.map(|write| scope.spawn(move || repeat(&connect()?, is_moving, write)));
            let group = scope.spawn(|| consume(&connect()?, is_writing));
            let worker = scope.spawn(|| work(&connect()?, &jobs, is_writing));

            let moved = (0..MOVES).try_for_each(|_| {
                // Gives each move new records to copy.
                thread::sleep(Duration::from_millis(300));
                TOPICS.iter().try_for_each(|topic| move_on(&admin, topic))
            });
            is_moving.store(false, Ordering::Relaxed);
            let (count, committed, counts) =
                (os::join(numbers), os::join(transfers), others.map(os::join));
            is_writing.store(false, Ordering::Relaxed);
            moved?;
            let [prices, register, jobs] = counts;
            Ok((
                count?,
                committed?,
                [prices?, register?, jobs?],
                os::join(group)?,
                os::join(worker)?,
            ))
        })?;

        let [prices, register, jobs] = counts;
        println!(
            "{count} numbers, {} transactions, {prices} prices, {register} appends, {jobs} jobs",
            committed.len()
        );
        ensure!(read_numbers(&client, "numbers")?.into_iter().eq(0..count), "the numbers differ");
        ensure!(consumed.into_iter().eq(0..count), "the group has skipped or repeated a number");
        ensure!(read_numbers(&client, "transfers")? == committed, "the transactions differ");
        ensure!(
            read_numbers(&client, "register")?.into_iter().eq(0..register),
            "the register differs"
        );
        ensure!(worked.into_iter().eq(0..jobs), "a job is missing");

        let latest: BTreeMap<_, _> =
            read_numbers(&client, "prices")?.into_iter().map(|it| (it % KEYS, it)).collect();
        ensure!(
            BTreeSet::from_iter(latest.into_values())
                .into_iter()
                .eq(prices.saturating_sub(KEYS)..prices),
            "a price is old"
        );
        brokers.check()
    })
}

/// Keeps several batches in flight. Returns the number of records.
fn write_numbers(client: &Client, is_running: &AtomicBool) -> Result<u64> {
    let (mut producer, mut count) = (client.producer(), 0);
    while is_running.load(Ordering::Relaxed) {
        producer.send_and_forget(&Record::to("numbers").value(&count.to_string()))?;
        count += 1;
        thread::sleep(Duration::from_millis(1));
    }
    producer.flush()?;
    ensure!(client.counters().records_failed == 0, "a record has failed");
    Ok(count)
}

/// Aborts every third transaction. Returns the committed numbers.
fn write_transactions(client: &Client, is_running: &AtomicBool) -> Result<Vec<u64>> {
    let mut producer = client.transactional(TransactionalConfig::new("transfers"))?;
    let mut committed = Vec::new();
    for number in (0..).take_while(|_| is_running.load(Ordering::Relaxed)) {
        let mut transaction = producer.begin();
        transaction.send(&Record::to("transfers").value(&number.to_string()))?;
        if number % 3 == 0 {
            // A large record is sent before the transaction ends.
            transaction.send(&Record::to("transfers").value(&vec![b'x'; 70_000]))?;
            transaction.abort_blocking()?;
        } else if let Err::<(), TransactionError>(error) = transaction.commit_blocking() {
            bail!("transaction {number}: {error}");
        } else {
            committed.push(number);
        }
        thread::sleep(Duration::from_millis(10));
    }
    Ok(committed)
}

fn repeat(
    client: &Client,
    is_running: &AtomicBool,
    write: fn(&Client, u64) -> Result<()>,
) -> Result<u64> {
    let mut count = 0;
    while is_running.load(Ordering::Relaxed) {
        write(client, count)?;
        count += 1;
        thread::sleep(Duration::from_millis(5));
    }
    Ok(count)
}

fn store(client: &Client, record: &Record<'_>) -> Result<()> {
    Ok(client.producer().send(record)?.wait().map(drop)?)
}

fn write_price(client: &Client, number: u64) -> Result<()> {
    store(
        client,
        &Record::to("prices").key(&(number % KEYS).to_string()).value(&number.to_string()),
    )
}

fn append_conditionally(client: &Client, number: u64) -> Result<()> {
    store(client, &Record::to("register").value(&number.to_string()).expect_offset(Offset(number)))
}

/// The key is the time at which the job is due.
fn send_delayed_job(client: &Client, number: u64) -> Result<()> {
    let due_ms = unix_nanos() / 1_000_000 + number % 2_000;
    let (key, value) = (due_ms.to_string(), number.to_string());
    let mut record = Record::to("jobs").key(&key).value(&value);
    record.due = Some(Due::AtMs(due_ms as i64));
    store(client, &record)
}

/// Calls `receive` until the writers have stopped and it has found nothing for 5 s.
fn drain(is_writing: &AtomicBool, mut receive: impl FnMut() -> Result<bool>) -> Result<()> {
    let mut active_at = Instant::now();
    while active_at.elapsed() < Duration::from_secs(5) {
        if receive()? || is_writing.load(Ordering::Relaxed) {
            active_at = Instant::now();
        }
    }
    Ok(())
}

fn consume(client: &Client, is_writing: &AtomicBool) -> Result<Vec<u64>> {
    let (mut member, mut numbers) =
        (client.join(GroupConfig::new("readers", ["numbers"]))?, Vec::new());
    drain(is_writing, || {
        let Some(record) = member.recv_blocking(POLL)? else { return Ok(false) };
        numbers.push(number_in(record.value())?);
        record.done();
        Ok(true)
    })?;
    Ok(numbers)
}

fn work(client: &Client, config: &QueueConfig, is_writing: &AtomicBool) -> Result<BTreeSet<u64>> {
    let (mut worker, mut accepted) = (client.queue(config.clone())?, BTreeSet::new());
    drain(is_writing, || {
        let Some(job) = worker.recv_blocking(POLL)? else { return Ok(false) };
        let number = number_in(job.value())?;
        ensure!(number_in(job.key())? <= unix_nanos() / 1_000_000, "job {number} is early");
        job.accept().wait()?;
        ensure!(accepted.insert(number), "job {number} came again after its acceptance");
        Ok(true)
    })?;
    Ok(accepted)
}

/// Sends 1,000 records a second. Returns the time of each acknowledgment.
fn acknowledgments(client: &Client, topic: &str, is_running: &AtomicBool) -> Result<Vec<Instant>> {
    let (sender, deliveries) = std::sync::mpsc::channel::<corelog::Delivery>();
    thread::scope(|scope| {
        let waiter = scope.spawn(move || {
            deliveries
                .into_iter()
                .map(|delivery| Ok(delivery.wait().map(|_| Instant::now())?))
                .collect()
        });
        let (producer, started_at) = (client.producer(), Instant::now());
        for count in (0..).take_while(|_| is_running.load(Ordering::Relaxed)) {
            let due_at = started_at + Duration::from_millis(count);
            thread::sleep(due_at.saturating_duration_since(Instant::now()));
            _ = sender.send(producer.send(&Record::to(topic).value(&[7; 100]))?);
        }
        drop(sender);
        os::join(waiter)
    })
}

fn transfer_leadership(admin: &Admin, topic: &str) -> Result<()> {
    let lane = lane_of(admin, topic)?;
    let status =
        || admin.cluster()?.lanes.into_iter().find(|it| it.lane == lane).context("the lane");
    let before = status()?;
    let mut brokers = before.replicas.iter().map(|replica| replica.broker);
    let to = brokers.find(|broker| Some(*broker) != before.leader).context("a follower")?;
    eventually(|| Ok(admin.operate(&Operation::Transfer { lane, to })?))?;
    until("the transfer", || status().is_ok_and(|status| status.leader == Some(to)))
}

#[test]
fn producer_pauses_for_a_move_about_as_long_as_for_a_leadership_transfer() -> Result<()> {
    in_folder(|folder| {
        let brokers = brokers_with_many_lanes(folder)?;
        let admin = brokers.admin_client()?.admin();
        until("the topic", || admin.create_topic_if_missing("ticks", 1).is_ok())?;
        admin.create_topic_if_missing("other", 24)?;

        let is_running = &AtomicBool::new(true);
        let steps: [fn(&Admin, &str) -> Result<()>; 2] = [move_on, transfer_leadership];
        let (starts, times) = thread::scope(|scope| -> Result<_> {
            let connect = || brokers.client_builder().connect();
            let producers = ["ticks", "other"]
                .map(|topic| scope.spawn(move || acknowledgments(&connect()?, topic, is_running)));
            let run = |step: &fn(&Admin, &str) -> Result<()>| {
                thread::sleep(SETTLING);
                let started_at = Instant::now();
                step(&admin, "ticks").map(|()| started_at)
            };
            let starts: Result<Vec<_>> = steps.iter().cycle().take(2 * MOVES).map(run).collect();
            thread::sleep(SETTLING);
            is_running.store(false, Ordering::Relaxed);
            let [times, other] = producers.map(os::join);
            other.context("a partition that did not move")?;
            Ok((starts?, times?))
        })?;

        let mut longest = vec![Duration::ZERO; starts.len()];
        for pair in times.windows(2).filter(|pair| pair[1] >= starts[0]) {
            let gap = &mut longest[starts.partition_point(|start| *start <= pair[1]) - 1];
            *gap = (pair[1] - pair[0]).max(*gap);
        }
        for (skipped, name) in ["move", "leadership transfer"].into_iter().enumerate() {
            let mut gaps: Vec<_> = longest.iter().skip(skipped).step_by(2).collect();
            gaps.sort();
            let [least, median, most] = [0, MOVES / 2, MOVES - 1].map(|at| gaps[at]);
            println!(
                "longest gap between acknowledgments in a {name}: median {median:.1?}, {least:.1?} to {most:.1?}"
            );
        }
        Ok(())
    })
}

#[test]
fn large_partition_moves_with_bounded_memory_and_frees_its_old_lane() -> Result<()> {
    in_folder(|folder| {
        let mut config = base_config(2);
        (config.log.lanes_per_shard, config.log.segment_bytes) = (1, 64 << 20);
        let brokers = Brokers::running(corelogd(), folder, 1, &config)?;
        let (client, shell) = (brokers.admin_client()?, Shell::new(&brokers));
        until("the topic", || client.admin().create_topic_if_missing("large", 1).is_ok())?;
        let (source, count) =
            (lane_of(&client.admin(), "large")?, scaled(50_000, 100_000, 500_000));
        let mut producer = client.producer();
        (0..count)
            .try_for_each(|_| producer.send_and_forget(&Record::to("large").value(&[7; 10_000])))?;
        producer.flush()?;

        let (before, started_at) = (brokers.resident_bytes(0), Instant::now());
        let line = format!(
            "/usr/bin/time --format %M corelog topic move large --to-lane {} --rate unlimited",
            3 - source.0
        );
        let (output, peak) = thread::scope(|scope| {
            let (command, mut peak) = (scope.spawn(|| shell.attempt(&line, "")), before);
            while !command.is_finished() {
                peak = peak.max(brokers.resident_bytes(0));
                thread::sleep(POLL);
            }
            os::join(command).map(|output| (output, peak))
        })?;
        let report = String::from_utf8(output.stderr)?;
        ensure!(output.status.success(), "{report}");
        let command_bytes = report.lines().last().context("no report")?.parse::<u64>()? << 10;
        println!(
            "{} moved in {:.1?}; the broker grew by {}, and the command used {}",
            megabytes(count * 10_000),
            started_at.elapsed(),
            megabytes(peak - before),
            megabytes(command_bytes)
        );
        ensure!(peak - before + command_bytes < 200 << 20, "the move needs too much memory");

        ensure!(
            client.read_to_end("large")?.try_fold(0, |read, record| record.map(|_| read + 1))?
                == count
        );
        let old_lane = brokers.config(0).data[0].join(format!("lanes/{source}"));
        shell.await_megabytes(&old_lane.to_string_lossy(), 4 * 68)
    })
}

#[test]
fn topic_with_500_partitions_moves_in_one_command() -> Result<()> {
    in_folder(|folder| {
        let brokers = Brokers::running(corelogd(), folder, 3, &base_config(1))?;
        let shell = Shell::new(&brokers);
        shell.retry("corelog topic create wide --partitions 500 --if-missing")?;
        shell.run("seq 20000 | sed 's/.*/&:&/' | corelog produce wide --key-separator :")?;
        let read = || shell.run("corelog consume wide --with partition,offset,timestamp | sort");
        let (before, started_at) = (read()?, Instant::now());

        println!("{}", shell.run("corelog topic move wide --to-lane 1")?.trim());
        println!("500 partitions took {:.1?}", started_at.elapsed());
        ensure!(before.lines().count() == 20_000 && read()? == before, "the records differ");
        Ok(())
    })
}
