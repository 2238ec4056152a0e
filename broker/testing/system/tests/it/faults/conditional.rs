//! Five writers race with conditional appends while brokers are killed and paused. The history must be linearizable.
//!
//! The partition acts as a compare-and-set register whose value is its end offset, and that only counts up. So each
//! attempt has a known place in the linearization, and the check needs no search.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use corelog::{Builder, Error, Offset, Record, Resolution};
use corelog_protocol::random::Random;
use corelog_rig::brokers::{Brokers, base_config};
use corelog_rig::until;

use super::deadlines::disturb;
use crate::support::{corelogd, in_folder, seed};

const TOPIC: &str = "register";
const PATIENCE: Duration = Duration::from_secs(300);

#[derive(Debug)]
struct Attempt {
    value: String,
    expected: u64,
    outcome: Outcome,
    was_unknown: bool,
    invoked_at: Instant,
    returned_at: Instant,
}

#[derive(PartialEq, Debug)]
enum Outcome {
    Won,
    Mismatch { end: u64 },
    NotStored,
}

#[test]
fn five_racing_writers_have_a_linearizable_history() -> Result<()> {
    in_folder(|folder| {
        let mut brokers = Brokers::running(corelogd(), folder, 3, &base_config(1))?;
        let client = brokers.admin_client()?;
        until("the topic", || client.admin().create_topic_if_missing(TOPIC, 1).is_ok())?;

        let (builder, must_stop) = (&brokers.client_builder(), &AtomicBool::new(false));
        let history = std::thread::scope(|scope| {
            let writers = [0, 1, 2, 3, 4]
                .map(|id| scope.spawn(move || write(builder.clone(), id, must_stop)));
            let disturbed = disturb(&mut brokers);
            must_stop.store(true, Ordering::Relaxed);
            let histories = writers.map(|writer| writer.join().expect("a writer does not panic"));
            disturbed.and(histories.into_iter().collect::<Result<Vec<_>>>())
        })?;

        let mut stored = Vec::new();
        for record in client.read_to_end(TOPIC)? {
            let record = record?;
            ensure!(record.offset().0 == stored.len() as u64, "a fence has taken an offset");
            stored.push(String::from_utf8(record.value().context("no value")?.into())?);
        }
        judge(&history.into_iter().flatten().collect::<Vec<_>>(), &stored)
    })
}

fn write(builder: Builder, writer: u64, must_stop: &AtomicBool) -> Result<Vec<Attempt>> {
    let producer = builder.connect_lazy()?.producer();
    let mut random = Random::new(seed() + writer);
    let (mut history, mut end) = (Vec::new(), 0);
    while !must_stop.load(Ordering::Relaxed) {
        // An offset beyond the end may become the right one while a late copy is still on its way.
        let expected = end + u64::from(random.chance(1, 10));
        let value = format!("{writer}/{}", history.len());
        let deadline = Duration::from_millis(2 << random.below(11));
        let record =
            Record::to(TOPIC).value(&value).expect_offset(Offset(expected)).deadline(deadline);

        let invoked_at = Instant::now();
        let result = producer.send(&record)?.wait();
        let was_unknown = matches!(result, Err(Error::OutcomeUnknown(_)));
        let outcome = match result {
            Ok(_) => Outcome::Won,
            Err(Error::OffsetMismatch { end, .. }) => Outcome::Mismatch { end: end.0 },
            Err(Error::OutcomeUnknown(pending)) => match pending.wait_for(PATIENCE) {
                Some(Resolution::Stored(_)) => Outcome::Won,
                Some(Resolution::NeverStored) => Outcome::NotStored,
                other => bail!("{value} has no final outcome: {other:?}"),
            },
            Err(_) => Outcome::NotStored,
        };
        match outcome {
            Outcome::Won => end = expected + 1,
            Outcome::Mismatch { end: actual } => end = actual,
            Outcome::NotStored => {}
        }
        let returned_at = Instant::now();
        history.push(Attempt { value, expected, outcome, was_unknown, invoked_at, returned_at });
        std::thread::sleep(Duration::from_millis(random.below(4)));
    }
    Ok(history)
}

fn judge(history: &[Attempt], stored: &[String]) -> Result<()> {
    // The winner of offset n comes after everything that saw the end n, and before everything that saw n + 1.
    let mut by_place = Vec::new();
    for attempt in history {
        match attempt.outcome {
            Outcome::Won => {
                ensure!(
                    stored.get(attempt.expected as usize) == Some(&attempt.value),
                    "{attempt:?}"
                );
                by_place.push((2 * attempt.expected + 1, attempt));
            }
            Outcome::Mismatch { end } => {
                ensure!(end != attempt.expected && end <= stored.len() as u64, "{attempt:?}");
                by_place.push((2 * end, attempt));
            }
            Outcome::NotStored => {}
        }
    }
    let wins = history.iter().filter(|attempt| attempt.outcome == Outcome::Won).count();
    ensure!(wins == stored.len(), "{wins} attempts have won, and {} are stored", stored.len());

    // No attempt may have returned before one with an earlier place was invoked.
    by_place.sort_by_key(|(place, attempt)| (*place, attempt.invoked_at));
    let mut last_invoked = by_place.first().context("nothing has happened")?.1;
    for (_, attempt) in &by_place {
        ensure!(
            attempt.returned_at >= last_invoked.invoked_at,
            "{attempt:?} precedes {last_invoked:?}"
        );
        if attempt.invoked_at > last_invoked.invoked_at {
            last_invoked = attempt;
        }
    }

    let mismatches = by_place.len() - wins;
    let unknown = history.iter().filter(|attempt| attempt.was_unknown).count();
    println!(
        "{} attempts: {wins} wins, {mismatches} mismatches, {unknown} resolved",
        history.len()
    );
    ensure!(wins > 0 && mismatches > 0 && unknown > 0, "the faults have not caused all outcomes");
    Ok(())
}
