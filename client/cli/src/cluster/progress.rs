//! Shows the progress of an operation on stderr, with the remaining bytes and time.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use corelog::BrokerId;
use corelog::cluster::{ClusterStatusReply, Operation, Standing, bytes_left};
use corelog_admin::units::{bytes, duration};

use super::{brokers_text, listed};
use crate::output::{Output, Progress};

/// Minimum interval between progress lines that differ only in their figures.
const FIGURES_EVERY: Duration = Duration::from_secs(2);

pub struct Meter {
    out: Progress,
    /// The last line without its figures, and when it was printed.
    last: (String, Instant),
    /// The highest number of remaining bytes seen in the current step, and when it was seen.
    peak: (u64, Instant),
}

impl Meter {
    pub fn new(output: &Output) -> Self {
        Self {
            out: output.progress(),
            last: (String::new(), Instant::now()),
            peak: (0, Instant::now()),
        }
    }

    pub fn say(&mut self, line: String) {
        self.out.say(line);
    }

    /// Shows the first of these steps, together with the figures for all steps.
    pub fn show(&mut self, steps: &[Operation], standing: &Standing, status: &ClusterStatusReply) {
        let Some(step) = steps.first() else { return };
        let (text, now) = (describe(step, standing, status), Instant::now());
        let left: u64 = steps.iter().map(|step| bytes_left(step, status)).sum();
        let is_new = text != self.last.0;
        if is_new || left > self.peak.0 {
            self.peak = (left, now);
        }
        if !is_new && now < self.last.1 + FIGURES_EVERY {
            return;
        }
        let line = match left {
            0 => text.clone(),
            _ => format!("{text}; {} left, about {}", bytes(left), self.time_left(left, status)),
        };
        self.out.say(line);
        self.last = (text, now);
    }

    /// Estimates the remaining time from the progress so far, or from the rate limit if there is no progress yet.
    fn time_left(&self, left: u64, status: &ClusterStatusReply) -> String {
        let (done, seconds) = (self.peak.0 - left, self.peak.1.elapsed().as_secs());
        let measured = done.checked_div(seconds).filter(|rate| *rate > 0);
        let rate = measured.unwrap_or(u64::MAX).min(status.copy_bytes_per_second).max(1);
        duration(Duration::from_secs(left.div_ceil(rate)))
    }
}

/// Says what an operation is waiting for.
fn describe(operation: &Operation, standing: &Standing, status: &ClusterStatusReply) -> String {
    let lanes = match standing {
        Standing::InProgress { lanes } => lanes,
        Standing::Done => return "done".into(),
        Standing::Canceled => return "the operation was canceled: retrying".into(),
    };

    match operation {
        Operation::Transfer { lane, to } => {
            format!("lane {lane}: transferring leadership to broker {to}")
        }
        Operation::Replace { lane, .. } => {
            let adding = status
                .lane(*lane)
                .iter()
                .flat_map(|it| &it.adding)
                .map(|it| it.broker)
                .collect::<Vec<_>>();
            match adding.is_empty() {
                true => format!("lane {lane}: switching to its new replicas"),
                false => format!("lane {lane}: copying to {}", brokers_text(&adding)),
            }
        }
        Operation::Drain { broker } if lanes.is_empty() => {
            format!("broker {broker} leads no lanes; transferring the metadata leadership")
        }
        Operation::Drain { broker } => {
            format!("broker {broker} still leads {}", listed("lane", lanes))
        }
        Operation::Undrain { broker } => {
            format!("broker {broker} may lead again")
        }
        Operation::Remove { broker } => {
            format!("broker {broker}: removing it from the metadata voters")
        }
        Operation::AddLanes { .. } => {
            format!("{}: created, waiting for leaders", listed("lane", lanes))
        }
        Operation::MoveReplica { lane, broker, disk } => {
            format!("lane {lane}: copying to disk {disk} of broker {broker}")
        }
        Operation::Erase { .. } => {
            let replicas = lanes
                .iter()
                .filter_map(|lane| status.lane(*lane))
                .flat_map(|it| it.replicas.iter().chain(&it.adding));
            let is_down =
                |id: &BrokerId| status.broker(*id).is_some_and(|it| it.is_alive == Some(false));
            let down: BTreeSet<BrokerId> = replicas.map(|it| it.broker).filter(is_down).collect();
            match down.is_empty() {
                true => format!("{}: erasing", listed("lane", lanes)),
                false => format!(
                    "{}: erasing; not running: {}",
                    listed("lane", lanes),
                    listed("broker", down)
                ),
            }
        }
        Operation::SetReplicas { .. }
        | Operation::SetCopyRate { .. }
        | Operation::PauseHealing { .. }
        | Operation::Upgrade { .. } => "changing the setting".into(),
    }
}
