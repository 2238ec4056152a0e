//! Members leave, join, are killed and paused, one at a time, while every partition gets five records per second.
//!
//! The longest time from a record's send to its first processing shows how long a partition had no working owner, to
//! within the 200 ms between records.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use corelog::group::{Commits, GroupConfig, GroupState, Rebalance};
use corelog::{Admin, Record};
use corelog_protocol::random::Random;
use corelog_rig::brokers::{Brokers, base_config};
use corelog_rig::latency::{Latencies, show};
use corelog_rig::report::Bounds;
use corelog_rig::{unix_nanos, until};
use corelog_testhost::TestProcess;
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};

use crate::application::{self, Application};
use crate::support::{corelogd, in_folder, scaled};

const TOPIC: &str = "work";
const GROUP: &str = "workers";
const SESSION: Duration = Duration::from_secs(6);
const RECORD_INTERVAL: Duration = Duration::from_millis(200);
/// Quiet time after each rebalance, which serves as a baseline.
const CALM: Duration = Duration::from_secs(1);

/// A line in a member's log, excluding its timestamp.
#[derive(Serialize, Deserialize)]
enum Event {
    Assigned(Vec<u32>),
    Revoked(usize),
    Lost,
    Processed { partition: u32, offset: u64, sent_at: u64 },
}

#[test]
#[ignore = "a process of the test below"]
fn member() -> Result<()> {
    let Some(application) = Application::open()?.map(Arc::new) else { return Ok(()) };
    let commits = Commits::Every(Duration::from_secs(1));
    let config = GroupConfig::new(GROUP, [TOPIC]).assume_done_on_next_recv().commits(commits);
    let listener = Arc::clone(&application);
    let mut member = application.client.join(config)?.on_rebalance(move |_, change| {
        let event = match change {
            Rebalance::Assigned(all) => {
                Event::Assigned(all.iter().map(|owned| owned.partition).collect())
            }
            Rebalance::Revoked(all) => Event::Revoked(all.len()),
            Rebalance::Lost(_) => Event::Lost,
            other => unreachable!("the test does not know {other:?}"),
        };
        listener.log((unix_nanos(), event));
    });

    while !application.must_end() {
        if let Some(record) = member.recv_blocking(Duration::from_millis(100))? {
            let sent_at = u64::from_le_bytes(record.value().unwrap_or_default().try_into()?);
            let event = Event::Processed {
                partition: record.partition(),
                offset: record.offset().0,
                sent_at,
            };
            application.log((unix_nanos(), event));
        }
    }
    Ok(member.close().wait()?)
}

struct Pool<'a> {
    brokers: &'a Brokers,
    admin: Admin,
    /// The running processes, each with the number of its log.
    running: Vec<(usize, TestProcess)>,
    started: usize,
    /// The time from each disruption until the group was stable again, and the affected member.
    rebalances: Vec<(Range<u64>, usize)>,
    /// Number of joins and rejoins since the start of the measurement.
    joins: usize,
}

impl Pool<'_> {
    fn log(&self, number: usize) -> PathBuf {
        self.brokers.folder.join(format!("member-{number}.log"))
    }

    fn start_member(&mut self) -> Result<()> {
        let process =
            application::start("faults::groups::member", self.brokers, &self.log(self.started))?;
        self.running.push((self.started, process));
        self.started += 1;
        Ok(())
    }

    fn await_stable(&self) -> Result<()> {
        let wanted = (GroupState::Stable, self.running.len());
        let state = || self.admin.describe_group(GROUP).map(|it| (it.state, it.members.len()));
        until("a stable group", || state() == Ok(wanted))
    }

    /// Takes a member out in one of four ways, and brings the group back to its size.
    fn disturb(&mut self, at: usize) -> Result<()> {
        let (number, mut child) = self.running.swap_remove(at);
        let (begin, way) = (unix_nanos(), self.rebalances.len() % 4);
        match way {
            0 => ensure!(child.wait()?.success(), "member {number} failed to leave"),
            1 => _ = (child.kill()?, child.wait()?),
            _ => kill_process(Pid::from_child(&child), Signal::STOP)?,
        }
        if way == 3 {
            sleep(SESSION / 3);
        } else {
            self.await_stable()?;
            self.joins += 1;
        }
        if way < 2 {
            self.start_member()?;
        } else {
            kill_process(Pid::from_child(&child), Signal::CONT)?;
            self.running.push((number, child));
        }
        self.await_stable()?;
        self.rebalances.push((begin..unix_nanos(), number));
        sleep(CALM);
        Ok(())
    }
}

#[test]
fn group_skips_no_record_while_its_members_come_and_go() -> Result<()> {
    in_folder(|folder| {
        let mut config = base_config(1);
        config.cluster.balance_leaders = false;
        config.groups.session_timeout_ms = SESSION.as_millis() as u32;
        churn(&Brokers::running(corelogd(), folder, 3, &config)?)
    })
}

fn churn(brokers: &Brokers) -> Result<()> {
    let members: u32 = scaled(3, 20, 50);
    let partitions = 4 * members;
    let client = brokers.admin_client()?;
    until("the topic", || client.admin().create_topic_if_missing(TOPIC, partitions).is_ok())?;
    until("the coordinators", || client.admin().list_groups().is_ok())?;

    let (running, rebalances) = Default::default();
    let mut pool =
        Pool { brokers, admin: client.admin(), running, started: 0, rebalances, joins: 0 };
    (0..members).try_for_each(|_| pool.start_member())?;
    pool.await_stable()?;

    let mut producer = client.producer();
    let (stop, stopped) = channel::<()>();
    let load = std::thread::spawn(move || {
        let (begin, mut sent) = (Instant::now(), 0);
        let wait = |sent| (RECORD_INTERVAL * sent / partitions).saturating_sub(begin.elapsed());
        while stopped.recv_timeout(wait(sent)) == Err(RecvTimeoutError::Timeout) {
            producer.send_and_forget(
                &Record::to(TOPIC).partition(sent % partitions).value(&unix_nanos().to_le_bytes()),
            )?;
            sent += 1;
        }
        producer.flush()?;
        anyhow::Ok(sent as usize)
    });

    let (begin, mut random) = (unix_nanos(), Random::new(1));
    for _ in 0..scaled(1, 4, 100) {
        pool.disturb(random.below(pool.running.len() as u64) as usize)?;
    }
    drop(stop);
    let sent = load.join().expect("the producer does not panic")?;
    until("a lag of 0", || {
        pool.admin.group_lag(GROUP).is_ok_and(|all| all.iter().all(|it| it.lag == Some(0)))
    })?;

    let Findings { waits, processed, revoked, calm, rebalancing } = Findings::read(&pool, begin)?;
    println!(
        "{members} members, {partitions} partitions, {} disturbances, {sent} records, {} processed again\n\
         send to processing on kept partitions: p99 {} during rebalances, {} between them",
        pool.rebalances.len(),
        processed - waits.len(),
        show(rebalancing.at(0.99)),
        show(calm.at(0.99)),
    );
    let longest = waits.values().copied().max().unwrap_or(0);
    println!("longest wait of a record: {}, with a session timeout of {SESSION:?}", show(longest));

    let mut bounds = Bounds::default();
    bounds.at_most("records skipped", sent.abs_diff(waits.len()), 0, |it| it.to_string());
    let necessary = pool.joins * (partitions / members) as usize;
    bounds.at_most("partitions taken from living members", revoked, necessary, |it| it.to_string());
    bounds.require()
}

#[derive(Default)]
struct Findings {
    /// Time until each record was first processed, by partition and offset.
    waits: BTreeMap<(u32, u64), u64>,
    processed: usize,
    revoked: usize,
    /// Records whose partition stayed with an unaffected member from send to processing.
    calm: Latencies,
    rebalancing: Latencies,
}

impl Findings {
    fn read(pool: &Pool<'_>, begin: u64) -> Result<Self> {
        let mut found = Self::default();
        for number in 0..pool.started {
            let mut assigned_at = BTreeMap::new();
            for event in application::events::<(u64, Event)>(&pool.log(number))? {
                match event {
                    (at, Event::Assigned(all)) => {
                        assigned_at.extend(all.iter().map(|it| (*it, at)))
                    }
                    (at, Event::Revoked(count)) if at >= begin => found.revoked += count,
                    (_, Event::Revoked(_) | Event::Lost) => {}
                    (at, Event::Processed { partition, offset, sent_at }) => {
                        let wait = at.saturating_sub(sent_at);
                        let first = found.waits.entry((partition, offset)).or_insert(wait);
                        *first = wait.min(*first);
                        found.processed += 1;
                        match pool
                            .rebalances
                            .iter()
                            .find(|(it, _)| it.start <= at && sent_at < it.end)
                        {
                            _ if assigned_at[&partition] > sent_at => {}
                            Some((_, hit)) if *hit == number => {}
                            Some(_) => found.rebalancing.record_nanos(wait),
                            None => found.calm.record_nanos(wait),
                        }
                    }
                }
            }
        }
        Ok(found)
    }
}
