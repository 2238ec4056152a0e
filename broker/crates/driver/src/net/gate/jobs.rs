//! Manages the gate's jobs: limits their number and duration, handles their socket events, and delivers their results
//! to the shards.

use std::collections::BTreeMap;
use std::io;
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use corelog_base::io::connection::{Conn, KeyHolder, Transport};
use corelog_base::io::time::Wall;
use corelog_base::io::verify::{Credential, Verdict};
use corelog_base::log_limit::OncePerSecond;
use corelog_keys::{Keyring, TrustVersions};
use corelog_protocol::secret::ExposeSecret;
use rustix::event::Timespec;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};

use super::handshake::{Admitted, Inbound, Outbound, Progress, Rejection};
use super::passwords::KnownPasswords;
use super::turns::{BySource, Source, Turns};
use super::{Arrival, GateConfig};
use crate::executor::clock;
use crate::executor::command::{Command, ShardHandle};
use crate::net::connections::Stream;
use crate::net::dial_queue::Dial;

/// How often the gate times out jobs, checks for keyring changes, and reports its rejections to the counters.
const TICK: Duration = Duration::from_millis(250);

/// Timeout for dialing a broker and for verifying a login. It is short because neither job waits for a slow client.
const DIAL_AND_VERIFY_TIMEOUT: Duration = Duration::from_secs(5);

/// The epoll data of the inbox's eventfd. This number is never assigned to a job.
const WAKE: u64 = u64::MAX;

const EVENTS_MAX: usize = 256;

struct Job {
    /// The shard that submitted the job.
    shard: usize,
    source: Source,
    begun_at: Instant,
    work: Work,
}

enum Work {
    Accept { peer: SocketAddr, handshake: Inbound },
    Dial { dial: Dial, handshake: Outbound },
    Verify { conn: Conn, credential: Box<Credential> },
}

impl Work {
    fn socket(&self) -> Option<&OwnedFd> {
        match self {
            Self::Accept { handshake, .. } => Some(handshake.socket()),
            Self::Dial { handshake, .. } => Some(handshake.socket()),
            Self::Verify { .. } => None,
        }
    }
}

/// All unfinished jobs. Each job sends exactly one result to its shard, unless the job rejects a connection.
pub struct Jobs {
    config: GateConfig,
    keyring: Arc<Keyring>,
    shards: Vec<ShardHandle>,
    epoll: OwnedFd,
    /// The jobs by number. Numbers are never reused.
    jobs: BTreeMap<u64, Job>,
    next_number: u64,
    by_source: BySource,
    turns: Turns,
    passwords: KnownPasswords,
    next_tick: Instant,
    /// The keyring's version, as last announced to the shards.
    trust_versions: TrustVersions,
    /// Connections rejected since the last tick.
    rejections: u64,
    rejection_log: OncePerSecond,
    dial_log: OncePerSecond,
}

impl Jobs {
    /// Creates an empty set of jobs. `wake` becomes readable when [`Self::wait`] must return.
    pub fn new(
        config: GateConfig,
        keyring: Arc<Keyring>,
        shards: Vec<ShardHandle>,
        wake: &OwnedFd,
    ) -> io::Result<Self> {
        let epoll = epoll::create(CreateFlags::CLOEXEC)?;
        epoll::add(&epoll, wake, EventData::new_u64(WAKE), EventFlags::IN)?;
        Ok(Self {
            config,
            trust_versions: keyring.trust_versions(),
            keyring,
            shards,
            epoll,
            jobs: BTreeMap::new(),
            next_number: 0,
            by_source: BySource::default(),
            turns: Turns::default(),
            passwords: KnownPasswords::new(),
            next_tick: Instant::now(),
            rejections: 0,
            rejection_log: OncePerSecond::default(),
            dial_log: OncePerSecond::default(),
        })
    }

    pub fn add_arrival(&mut self, shard: usize, Arrival { socket, peer, protocol }: Arrival) {
        let handshake = Inbound::new(socket, protocol, self.config.plaintext_clients);
        self.add(shard, Source::of(peer.ip()), Work::Accept { peer, handshake });
    }

    pub fn add_dial(&mut self, shard: usize, socket: OwnedFd, dial: Dial) {
        self.turns.add_broker_host(dial.address.ip());
        self.add(shard, Source::Dials, Work::Dial { dial, handshake: Outbound::new(socket, dial) });
    }

    pub fn add_verification(
        &mut self,
        shard: usize,
        conn: Conn,
        peer: SocketAddr,
        credential: Box<Credential>,
    ) {
        self.add(shard, Source::of(peer.ip()), Work::Verify { conn, credential });
    }

    fn add(&mut self, shard: usize, source: Source, work: Work) {
        let number = self.next_number;
        self.next_number += 1;
        let job = Job { shard, source, begun_at: Instant::now(), work };
        if let Some(socket) = job.work.socket() {
            let flags = EventFlags::IN | EventFlags::OUT | EventFlags::RDHUP | EventFlags::ET;
            if let Err(error) = epoll::add(&self.epoll, socket, EventData::new_u64(number), flags) {
                let reason =
                    format!("cannot watch its socket ({error}): check fs.epoll.max_user_watches");
                return self.give_up(job, &reason);
            }
        }
        self.jobs.insert(number, job);
        self.by_source.insert(source, number);
        self.turns.push(source, number);
        // Dials are never dropped and do not count against the limit for clients, because each shard limits its own
        // dials.
        if self.jobs.len() - self.by_source.count(Source::Dials) > self.config.jobs_max
            && let Some(oldest) = self.by_source.oldest_of_the_largest(self.turns.broker_hosts())
            && let Some(job) = self.remove(oldest)
        {
            self.give_up(job, "too many handshakes at a time, and this address has the most");
        }
    }

    fn remove(&mut self, number: u64) -> Option<Job> {
        let job = self.jobs.remove(&number)?;
        self.by_source.remove(job.source, number);
        self.turns.remove(job.source, number);
        if let Some(socket) = job.work.socket() {
            // Remove the socket from epoll. Otherwise it would keep waking the gate forever after it has been handed to
            // a shard.
            _ = epoll::delete(&self.epoll, socket);
        }
        Some(job)
    }

    /// Queues the jobs whose sockets have an event, and times out overdue jobs. Sleeps only if no job can run.
    pub fn wait(&mut self) -> io::Result<()> {
        let now = Instant::now();
        if now >= self.next_tick {
            self.next_tick = now + TICK;
            self.end_late_jobs(now);
            self.on_tick();
        }
        let pause = if self.turns.is_empty() { self.next_tick - now } else { Duration::ZERO };
        let timeout = Timespec::try_from(pause).unwrap_or_default();
        let mut events = [MaybeUninit::uninit(); EVENTS_MAX];
        let events = match epoll::wait(&self.epoll, &mut events, Some(&timeout)) {
            Ok((events, _)) => events,
            Err(rustix::io::Errno::INTR) => return Ok(()),
            Err(error) => return Err(error.into()),
        };
        for &mut epoll::Event { data, .. } in events {
            if let Some(job) = self.jobs.get(&data.u64()) {
                self.turns.push(job.source, data.u64());
            }
        }
        Ok(())
    }

    fn end_late_jobs(&mut self, now: Instant) {
        let is_late = |job: &Job| match job.work {
            Work::Accept { .. } => now >= job.begun_at + self.config.time_max,
            Work::Dial { .. } | Work::Verify { .. } => {
                now >= job.begun_at + self.config.time_max.min(DIAL_AND_VERIFY_TIMEOUT)
            }
        };
        let late = self.jobs.iter().filter(|(_, job)| is_late(job));
        for number in late.map(|(number, _)| *number).collect::<Vec<_>>() {
            if let Some(job) = self.remove(number) {
                self.give_up(job, "no TLS handshake and preamble in time");
            }
        }
    }

    fn on_tick(&mut self) {
        if self.rejections > 0 {
            self.shards[0].send(Command::Rejected(std::mem::take(&mut self.rejections)));
        }
        // Tell the shards to recheck their connections if the trusted certificates have changed. No connection is
        // missed, because the shard's queue delivers this command after all connections that were admitted under the
        // older version.
        let version = self.keyring.trust_versions();
        if std::mem::replace(&mut self.trust_versions, version) != version {
            for shard in &self.shards {
                shard.send(Command::TrustChanged(Arc::clone(&self.keyring)));
            }
        }
    }

    /// Runs the next job until it completes or has to wait for its socket.
    pub fn run_one(&mut self) {
        let Some(number) = self.turns.pop() else { return };
        let Some(job) = self.jobs.get_mut(&number) else { return };
        let progress = match &mut job.work {
            Work::Accept { handshake, .. } => handshake.advance(&self.keyring),
            Work::Dial { handshake, .. } => handshake.advance(&self.keyring),
            Work::Verify { .. } => Progress::Done,
        };
        if progress == Progress::Waits {
            return;
        }
        let Some(Job { shard, work, begun_at, .. }) = self.remove(number) else { return };
        match work {
            Work::Accept { peer, handshake } => match handshake.finish(&self.keyring) {
                Ok(admitted) => self.admit(shard, peer, admitted, begun_at.elapsed()),
                Err(Rejection::Silent) => {
                    tracing::debug!(%peer, "connection closed without sending data");
                }
                Err(Rejection::Because(reason)) => self.reject(peer, &reason),
            },
            Work::Dial { dial, handshake } => {
                let result = handshake.finish(&self.keyring);
                self.report_dial(shard, dial, result);
            }
            Work::Verify { conn, credential } => {
                let verdict = verify(&self.keyring, &mut self.passwords, &credential);
                self.shards[shard].send(Command::Verified(conn, verdict));
            }
        }
    }

    /// Abandons an incomplete job.
    fn give_up(&mut self, job: Job, reason: &str) {
        match job.work {
            Work::Accept { peer, handshake } => {
                self.reject(peer, handshake.failure().unwrap_or(reason));
            }
            Work::Dial { dial, .. } => {
                self.report_dial(job.shard, dial, Err(Rejection::Because(reason.into())));
            }
            Work::Verify { conn, .. } => {
                self.shards[job.shard].send(Command::Verified(conn, Verdict::Busy));
            }
        }
    }

    fn admit(
        &mut self,
        accepted_by: usize,
        peer: SocketAddr,
        admitted: Admitted,
        handshake: Duration,
    ) {
        if matches!(admitted.transport, Transport::ClusterKey(KeyHolder::Broker(_))) {
            self.turns.add_broker_host(peer.ip());
        }
        // A client may send `ShardId::ANY`, or a shard number that dates from a time when the broker had more shards.
        let named = admitted.shard.and_then(|shard| self.shards.get(usize::from(shard.0)));
        let Admitted { stream, protocol, transport, .. } = admitted;
        let command = Command::Admit { stream, protocol, peer, transport, handshake };
        named.unwrap_or(&self.shards[accepted_by]).send(command);
    }

    fn reject(&mut self, peer: SocketAddr, reason: &str) {
        self.rejections += 1;
        if let Some(left_out) = self.rejection_log.pass(clock::monotonic()) {
            tracing::warn!(%peer, reason, left_out, "connection rejected");
        }
    }

    fn report_dial(&mut self, shard: usize, dial: Dial, result: Result<Stream, Rejection>) {
        if let Err(Rejection::Because(reason)) = &result
            && let Some(left_out) = self.dial_log.pass(clock::monotonic())
        {
            tracing::warn!(
                broker = %dial.broker, address = %dial.address, reason, left_out,
                "no TLS link to another broker: check that it runs at this address, with the same `cluster.key`"
            );
        }
        self.shards[shard].send(Command::Dialed(dial.dial, result.ok()));
    }
}

fn verify(keyring: &Keyring, passwords: &mut KnownPasswords, credential: &Credential) -> Verdict {
    match credential {
        Credential::Password(check) => passwords.verify(check),
        Credential::Token(token) => {
            match keyring.verify_token(token.expose_secret().as_bytes(), SystemTime::now()) {
                Ok(token) => {
                    Verdict::Token { subject: token.subject, expires_at: wall(token.expires_at) }
                }
                Err(error) if error.is_temporary() => Verdict::Busy,
                Err(error) => Verdict::Refused { reason: error.to_string() },
            }
        }
    }
}

fn wall(time: SystemTime) -> Wall {
    let since_epoch = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    Wall(i64::try_from(since_epoch.as_millis()).unwrap_or(i64::MAX))
}
