//! Randomized test of a lane's three replicas, with new epochs, leaders chosen by their reported log ends, crashes at
//! any disk request, torn writes, and truncations. Entries that were durable on a quorum must be in every later
//! leader's log, byte for byte.

use corelog_base::io::random::Random;
use corelog_base::lane_log::Resume;
use corelog_protocol::entry::{EntryHeader, EntryKind};
use corelog_protocol::ids::{Epoch, Lsn, Offset, Position};

use super::chaos::crash;
use super::replica::{replica, resume};
use super::rig::{Disk, P, Q, Rig, body};
use crate::{LaneRead, LogConfig, LogEvent};

const COUNT: usize = 3;
const QUORUM: usize = 2;

type Stored = Vec<(Lsn, Vec<u8>)>;

/// Counts the events of a run, so that the test can prove that it has covered them.
#[derive(Default)]
struct Seen {
    committed: u64,
    truncations: u64,
    torn: u64,
    crashes: u64,
    led: u64,
    read: u64,
}

struct World {
    random: Random,
    config: LogConfig,
    rigs: Vec<Rig>,
    /// Whether each replica is copying the leader's entries, or is about to.
    follows: [bool; COUNT],
    committed: Stored,
    seen: Seen,
    tag: u32,
    seed: u64,
}

fn is_running(rig: &Rig) -> bool {
    rig.events.iter().any(|event| match event {
        LogEvent::Resumed => true,
        LogEvent::Recovered(report) => report.resumed,
        _ => false,
    })
}

/// First LSN at which the follower's log differs from the leader's.
fn divergence(follower: &Rig, leader: &Rig) -> Lsn {
    let mut at = follower.log.readable_end().end.min(leader.log.next_lsn());
    let epoch = |rig: &Rig, at: Lsn| rig.log.epoch_of(Lsn(at.0 - 1));
    while at > Lsn(0) && epoch(follower, at) != epoch(leader, at) {
        at = Lsn(at.0 - 1);
    }
    at
}

impl World {
    fn new(seed: u64) -> Self {
        let mut random = Random::new(seed);
        let mut config = replica();
        config.gather_bytes = 1 << random.below(17);
        config.write_groups_in_flight_max = 1 + random.below(4) as usize;
        config.tail_cache_bytes = 1 << random.below(21);
        let rigs = (0..COUNT).map(|_| Rig::started(config.clone(), Disk::new())).collect();
        let (committed, seen) = (Stored::new(), Seen::default());
        Self { random, config, rigs, follows: [false; COUNT], committed, seen, tag: 0, seed }
    }

    /// Crashes a replica, and starts it again. Its log is then dormant.
    fn crash(&mut self, at: usize) {
        let disk = crash(&mut self.rigs[at], &mut self.random);
        self.rigs[at] = Rig::started(self.config.clone(), disk);
        let log = &self.rigs[at].log;
        assert!(log.readable_end() <= log.acked_bound());
        self.seen.torn += u64::from(log.readable_end() < log.acked_bound());
        self.seen.crashes += 1;
        self.follows[at] = false;
    }

    /// Chooses the leader among the responding replicas, using the fence's rule.
    fn chosen(&self, answers: &[usize]) -> Option<(usize, Position)> {
        let log = |at: &usize| &self.rigs[*at].log;
        let best = *answers.iter().max_by_key(|at| log(at).readable_end())?;
        let position = self.rigs[best].log.readable_end();
        let sure = answers.iter().filter(|at| log(at).acked_bound() <= position).count();
        (sure >= QUORUM || answers.len() == COUNT).then_some((best, position))
    }

    /// Resumes a follower from where its log matches the leader's, truncating first if necessary.
    fn join(&mut self, at: usize, leader: usize, epoch: u64, start: Lsn) {
        let (ours, theirs) = (&self.rigs[at], &self.rigs[leader]);
        let end = divergence(ours, theirs);
        let (readable, bound) = ours.ends();
        // The leader has all entries that this replica may have acknowledged in the current epoch. From earlier epochs,
        // it has the entries below the epoch's start.
        let is_new = ours.log.accepted() < Epoch(epoch);
        let marked = bound.end.min(if is_new { start } else { theirs.log.next_lsn() });
        let mark = (bound > readable && marked > end).then_some(Position { end: marked, ..bound });
        let to: Resume = resume(end.0, epoch, mark);
        self.follows[at] = true;
        let rig = &mut self.rigs[at];
        if end == readable.end {
            rig.call(|log, io| log.resume(io, to));
            return;
        }
        self.seen.truncations += 1;
        rig.stop();
        let mut disk = rig.disk.clone();
        disk.forget_handles();
        *rig = Rig::made(self.config.clone(), disk);
        rig.call(|log, io| log.start_at(io, to));
    }

    fn pull(&mut self, at: usize, leader: usize) {
        let from = self.rigs[at].log.next_lsn();
        let max = 1 << self.random.below(18);
        match self.rigs[leader].copies(from, max) {
            Ok((_, bytes)) => {
                let mut rest = &bytes[..];
                while let Ok(used) = self.rigs[at].copy(rest)
                    && used > 0
                {
                    rest = &rest[used as usize..];
                }
            }
            Err(answer) => assert_eq!(answer, LaneRead::AtEnd, "seed {}", self.seed),
        }
    }

    /// Commits the entries that are durable on a quorum, if they extend into this epoch.
    fn commit(&mut self, leader: usize, start: Lsn) {
        let acked = |at: usize| {
            let counts = at == leader || self.follows[at] && is_running(&self.rigs[at]);
            if counts { self.rigs[at].log.readable_end().end } else { Lsn(0) }
        };
        let mut ends: Vec<Lsn> = (0..COUNT).map(acked).collect();
        ends.sort_unstable();
        let end = ends[COUNT - QUORUM];
        if end <= start {
            return;
        }
        let known = self.committed.len() as u64;
        if end.0 > known {
            let (found, _) = self.rigs[leader].all_copies(Lsn(known));
            self.committed.extend(found.into_iter().take_while(|(lsn, _)| *lsn < end));
            assert_eq!(self.committed.len() as u64, end.0);
        }
        for at in 0..COUNT {
            if at == leader || self.follows[at] && is_running(&self.rigs[at]) {
                self.rigs[at].log.set_committed(end);
                self.check_bounds(at, end);
            }
        }
    }

    /// Consumers see exactly the entries that are committed and present here, whether or not they are durable here.
    fn check_bounds(&mut self, at: usize, end: Lsn) {
        let log = &self.rigs[at].log;
        // The log may have been told a higher commit index earlier.
        let possible = end.min(log.next_lsn())..=Lsn(self.committed.len() as u64);
        assert!(possible.contains(&log.commit_index()), "seed {}", self.seed);
        for partition in [P, Q] {
            let is_batch = |(lsn, bytes): &&(Lsn, Vec<u8>)| {
                let header = EntryHeader::decode(bytes).unwrap();
                *lsn < log.commit_index()
                    && header.kind == EntryKind::Batch
                    && header.partition == partition
            };
            let batches = self.committed.iter().filter(is_batch).count() as u64;
            let bounds = log.partition(partition).unwrap();
            assert_eq!(bounds.high_watermark, Offset(batches), "seed {}", self.seed);
        }
        self.seen.read += 1;
    }

    fn step(&mut self, leader: usize, epoch: u64, start: Lsn) {
        let at = self.random.below(COUNT as u64) as usize;
        match self.random.below(16) {
            0..6 => {
                let rig = &mut self.rigs[at];
                if !rig.requests.is_empty() {
                    let chosen = self.random.below(rig.requests.len() as u64) as usize;
                    let chosen = rig.requests[chosen].1.clone();
                    rig.complete(|request| *request == chosen);
                }
            }
            6..9 => {
                let partition = if self.random.chance(1, 2) { P } else { Q };
                let scale = self.random.below(10);
                let len = 8 + self.random.below(8 << scale) as usize;
                self.tag += 1;
                let _ = self.rigs[leader].append(partition, &body(self.tag, len));
            }
            9..12 => {
                let rig = &mut self.rigs[at];
                if rig.log.wants_turn(false) {
                    rig.call(|log, io| log.on_turn(io, None));
                }
            }
            12..14 if at != leader => match self.follows[at] {
                true if is_running(&self.rigs[at]) => self.pull(at, leader),
                true => {}
                false => self.join(at, leader, epoch, start),
            },
            14 if self.random.chance(1, 8) => {
                let rig = &mut self.rigs[at];
                rig.now.monotonic.0 += self.random.below(200_000_000);
                rig.call(|log, io| log.on_wake(io));
            }
            15 if at != leader && self.random.chance(1, 30) => self.crash(at),
            _ => self.commit(leader, start),
        }
    }

    fn lead(&mut self, epoch: u64) {
        let count = if self.random.chance(1, 2) { COUNT } else { QUORUM };
        let first = self.random.below(COUNT as u64) as usize;
        let answers: Vec<usize> = (0..count).map(|at| (first + at) % COUNT).collect();
        let Some((leader, position)) = self.chosen(&answers) else { return };
        let (found, _) = self.rigs[leader].all_copies(Lsn(0));
        let kept = &found[..self.committed.len().min(found.len())];
        assert!(kept == self.committed, "seed {}: a leader lacks what was committed", self.seed);
        let start = position.end;
        let rig = &mut self.rigs[leader];
        rig.call(|log, io| log.resume(io, resume(start.0, epoch, None)));
        for _ in 0..self.random.below(40) {
            if let Some((_, request)) = rig.requests.front().cloned() {
                rig.complete(|it| *it == request);
            }
        }
        if !is_running(rig) {
            return;
        }
        rig.call(|log, io| log.begin_epoch(io, Epoch(epoch))).unwrap();
        self.seen.led += 1;
        for _ in 0..self.random.below(1_500) {
            self.step(leader, epoch, start);
        }
        let (whole, _) = self.rigs[leader].all_copies(Lsn(0));
        for at in 0..COUNT {
            if at != leader && self.follows[at] && is_running(&self.rigs[at]) {
                let (found, _) = self.rigs[at].all_copies(Lsn(0));
                let same = found.iter().zip(&whole).all(|(ours, theirs)| ours == theirs);
                assert!(same, "seed {}: {at} differs from its leader", self.seed);
            }
        }
    }
}

/// Runs one seed, and adds its events to `seen`.
fn run(seed: u64, seen: Seen) -> Seen {
    let mut world = World { seen, ..World::new(seed) };
    for epoch in 1..2 + world.random.below(6) {
        world.lead(epoch);
        for at in 0..COUNT {
            world.crash(at);
        }
    }
    world.seen.committed += world.committed.len() as u64;
    world.seen
}

#[test]
fn committed_entries_are_in_every_later_leaders_log() {
    let mut all = Seen::default();
    for seed in 0..100 {
        println!("seed {seed}");
        all = run(seed, all);
    }
    let Seen { committed, truncations, torn, crashes, led, read } = all;
    println!(
        "{committed} committed, {truncations} truncations, {torn} torn, {crashes} crashes, {led} epochs"
    );
    assert!(committed > 1_000 && truncations > 20 && torn > 20 && led > 100 && read > 1_000);
}
