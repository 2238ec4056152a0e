//! Members leave, join, are killed and paused, one at a time, while every partition gets five records per second.
//!
//! The longest time from a record's send to its first processing shows how long a partition had no working owner, to
//! within the 200 ms between records.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::ops::Range;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use corelog::group::GroupState;
use corelog::{Admin, Client, Record};
use corelog_protocol::random::Random;
use rustix::process::{Pid, Signal, kill_process};

use super::member::Event;
use super::member::now;
use super::Arguments;
use super::GROUP;
use super::TOPIC;
use super::until;
use corelog_rig::brokers::Brokers;
use corelog_rig::latency::Latencies;
use corelog_rig::latency::show;
use corelog_rig::os;
use corelog_rig::report::Bounds;

const RECORD_INTERVAL: Duration = Duration::from_millis(200);
/// Time without a rebalance after each one, for comparison.
const CALM: Duration = Duration::from_secs(1);

struct Pool<'a> {
    brokers: &'a Brokers,
    admin: Admin,
    /// The processes that run, each with the number of its log.
    running: Vec<(usize, Child)>,
    started: usize,
    /// Time from each disturbance until the group was stable again, and the disturbed member.
    rebalances: Vec<(Range<u64>, usize)>,
    /// Members that have joined, or joined again, since the start of the measurement.
    joins: usize,
}

impl Pool<'_> {
    fn log(&self, number: usize) -> PathBuf {
        self.brokers.folder.join(format!("member-{number}.log"))
    }

    fn start_member(&mut self) -> Result<()> {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("group-member").args(self.brokers.addresses().iter().map(ToString::to_string));
        command.stdin(Stdio::piped()).stdout(File::create(self.log(self.started))?);
        os::end_with_parent(&mut command);
        self.running.push((self.started, command.spawn()?));
        self.started += 1;
        Ok(())
    }

    fn await_stable(&self) -> Result<()> {
        let wanted = (GroupState::Stable, self.running.len());
        let state = || self.admin.describe_group(GROUP).map(|it| (it.state, it.members.len()));
        until("a stable group", || state() == Ok(wanted))
    }

    /// Takes a member out in one of four ways, and brings the group back to its size.
    fn disturb(&mut self, at: usize, session: Duration) -> Result<()> {
        let (number, mut child) = self.running.swap_remove(at);
        let (begin, way) = (now(), self.rebalances.len() % 4);
        match way {
            0 => ensure!(child.wait()?.success(), "member {number} failed to leave"),
            1 => _ = (child.kill()?, child.wait()?),
            _ => kill_process(Pid::from_child(&child), Signal::STOP)?,
        }
        if way == 3 {
            sleep(session / 3);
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
        self.rebalances.push((begin..now(), number));
        sleep(CALM);
        Ok(())
    }
}

impl Drop for Pool<'_> {
    fn drop(&mut self) {
        self.running.iter_mut().for_each(|(_, child)| _ = (child.kill(), child.wait()));
    }
}

pub fn run(
    arguments: &Arguments,
    brokers: &Brokers,
    client: &Client,
    bounds: &mut Bounds,
) -> Result<()> {
    let (running, rebalances) = Default::default();
    let mut pool =
        Pool { brokers, admin: client.admin(), running, started: 0, rebalances, joins: 0 };
    (0..arguments.members).try_for_each(|_| pool.start_member())?;
    pool.await_stable()?;
    let (producer, partitions) = (client.producer(), arguments.partitions);
    let (stop, stopped) = channel::<()>();
    let load = std::thread::spawn(move || {
        let (begin, mut sent) = (Instant::now(), 0);
        let wait = |sent| (RECORD_INTERVAL * sent / partitions).saturating_sub(begin.elapsed());
        while stopped.recv_timeout(wait(sent)) == Err(RecvTimeoutError::Timeout) {
            producer.send_and_forget(
                &Record::to(TOPIC).partition(sent % partitions).value(&now().to_le_bytes()),
            )?;
            sent += 1;
        }
        producer.flush()?;
        anyhow::Ok(sent as usize)
    });
    let session = Duration::from_millis(arguments.session_ms.into());
    let (begin, mut random) = (now(), Random::new(1));
    while Duration::from_nanos(now() - begin).as_secs() < arguments.seconds {
        pool.disturb(random.below(pool.running.len() as u64) as usize, session)?;
    }
    drop(stop);
    let sent = load.join().expect("the producer does not panic")?;
    until("a lag of 0", || {
        pool.admin.group_lag(GROUP).is_ok_and(|all| all.iter().all(|it| it.lag == Some(0)))
    })?;

    let Findings { waits, processed, revoked, calm, rebalancing } = Findings::read(&pool, begin)?;
    println!(
        "{} members, {partitions} partitions, {} disturbances, {sent} records, {} processed again\n\
         send to processing on kept partitions: p99 {} during rebalances, {} between them",
        arguments.members,
        pool.rebalances.len(),
        processed - waits.len(),
        show(rebalancing.at(0.99)),
        show(calm.at(0.99)),
    );
    let longest = waits.values().copied().max().unwrap_or(0);
    let allowed = (session + Duration::from_secs(2)).as_nanos() as u64;
    bounds.at_most("longest wait of a record", longest, allowed, show);
    bounds.at_most("records skipped", sent.abs_diff(waits.len()), 0, |it| it.to_string());
    let necessary = pool.joins * (partitions / arguments.members) as usize;
    bounds.at_most("partitions taken from living members", revoked, necessary, |it| it.to_string());
    Ok(())
}

#[derive(Default)]
struct Findings {
    /// Time until each record was first processed, by partition and offset.
    waits: BTreeMap<(u32, u64), u64>,
    processed: usize,
    revoked: usize,
    /// Records whose partition stayed with an undisturbed member from send to processing.
    calm: Latencies,
    rebalancing: Latencies,
}

impl Findings {
    fn read(pool: &Pool<'_>, begin: u64) -> Result<Self> {
        let mut found = Self::default();
        for number in 0..pool.started {
            let mut assigned_at = BTreeMap::new();
            for line in fs::read_to_string(pool.log(number))?.lines() {
                match serde_json::from_str::<(u64, Event)>(line)? {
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
