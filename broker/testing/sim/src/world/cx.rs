//! Everything that a workload may do with the world: draw random numbers, use clients, feed the checkers, and inspect
//! the shards.
//!
//! No method here steps a shard or calls a workload. A client's immediate results are queued until the workload
//! returns.

use std::cell::RefCell;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::rc::Rc;

use corelog::engine::{
    AdminRequest, AssignmentId, Config, Effects, Engine, LinkId, Monotonic, Now, RequestId,
};
use corelog_base::io::random::Random;
use corelog_controller::State;
use corelog_shard::Shard;

use super::corruption::is_data;
use super::machine::address;
use super::plan::{CutWay, Plan};
use super::streams::{Owner, Protocol};
use super::{Action, World};
use crate::check::Checks;
use crate::check::record::RecordId;
use crate::disk::image::folder_of;
use crate::trace::{Checked, Violation};
use crate::workload::{Role, Workloads};

pub struct Cx<'a> {
    world: &'a mut World,
}

impl World {
    pub(super) fn cx(&mut self) -> Cx<'_> {
        Cx { world: self }
    }

    pub(super) fn workloads(&self) -> &Workloads {
        self.workloads.as_ref().expect("no workload acts now")
    }

    /// Runs a workload, then delivers the results that its clients produced in the meantime.
    pub(super) fn with_workloads<R>(
        &mut self,
        act: impl FnOnce(&mut Workloads, &mut Cx) -> R,
    ) -> R {
        let mut workloads = self.workloads.take().expect("no workload acts now");
        let result = act(&mut workloads, &mut self.cx());
        self.workloads = Some(workloads);
        while let Some(notice) = self.notices.pop_front() {
            self.notify(notice);
        }
        result
    }
}

/// The run: its plan, time and random numbers.
impl Cx<'_> {
    pub fn plan(&self) -> &Plan {
        &self.world.plan
    }

    /// Virtual time, ns.
    pub fn now(&self) -> u64 {
        self.world.now
    }

    /// The monotonic and wall clocks that all clients share.
    pub fn client_now(&self) -> Now {
        self.world.client_now()
    }

    /// The wall clock of all clients, ms since the Unix epoch.
    pub fn wall_ms(&self) -> i64 {
        self.world.client_now().wall.0
    }

    /// Whether the run has stopped injecting faults.
    pub fn is_ending(&self) -> bool {
        self.world.ending.has_begun()
    }

    pub fn random(&mut self) -> &mut Random {
        &mut self.world.random
    }

    pub fn below(&mut self, bound: u64) -> u64 {
        self.world.random.below(bound)
    }

    pub fn chance(&mut self, cases: u64, of: u64) -> bool {
        self.world.random.chance(cases, of)
    }

    pub fn draw_delay(&mut self, most: u64) -> u64 {
        self.world.draw_delay(most)
    }
}

/// Checkers, counters and the trace.
impl Cx<'_> {
    pub fn checks(&self) -> &Checks {
        &self.world.checks
    }

    pub fn checks_mut(&mut self) -> &mut Checks {
        &mut self.world.checks
    }

    /// Whether a medium has lost or changed data that it had reported as durable.
    pub fn is_damaged(&self) -> bool {
        self.world.checks.disks.is_damaged
    }

    /// Whether the bucket has lost objects since its last verification.
    pub fn is_bucket_damaged(&self) -> bool {
        self.world.store.damage.is_unverified()
    }

    pub fn check(&mut self, checked: Checked) {
        self.world.check(checked);
    }

    pub fn violated(&mut self, violation: Violation) {
        self.world.violated(violation);
    }

    pub fn count(&mut self, name: &'static str) {
        self.world.counts.one(name);
    }

    pub fn count_many(&mut self, name: &'static str, count: u64) {
        self.world.counts.add(name, count);
    }

    pub fn counted(&self, name: &str) -> u64 {
        self.world.counts.get(name)
    }

    pub fn line(&mut self, text: impl FnOnce() -> String) {
        self.world.line(text);
    }
}

/// Clients and their connections.
impl Cx<'_> {
    pub fn add_client(&mut self, role: Role, adjust: impl FnOnce(&mut Config)) -> usize {
        self.world.add_client(role, adjust)
    }

    pub fn client_count(&self) -> usize {
        self.world.clients.len()
    }

    /// The address that the brokers see for a client.
    pub fn address_of_client(&self, client: usize) -> IpAddr {
        self.world.source_address(self.world.host_of_client(client)).into()
    }

    /// The user that a new well-behaved client logs in as. `None` in a run without a cluster key.
    pub fn honest_user(&self) -> Option<&'static str> {
        self.world.plan.is_secured.then(|| self.world.honest_user())
    }

    /// Calls the client's engine, then executes its effects.
    pub fn with_client<R>(
        &mut self,
        client: usize,
        call: impl FnOnce(&mut Engine<RecordId>, Now, &mut Effects<RecordId>) -> R,
    ) -> R {
        self.world.with_client(client, call)
    }

    /// A client's engine, for a future that outlives this context. Its effects must be passed to [`Self::with_client`].
    pub fn share_engine(&self, client: usize) -> Rc<RefCell<Engine<RecordId>>> {
        Rc::clone(&self.world.clients[client].engine)
    }

    pub fn ask(&mut self, client: usize, request: AdminRequest) -> RequestId {
        let deadline = Monotonic(self.now() + 3_000_000_000);
        self.with_client(client, |engine, now, effects| {
            engine.request(now, request, deadline, effects)
        })
    }

    /// Schedules the client's next work in `delay` ns, unless work is already scheduled.
    pub fn plan_work(&mut self, client: usize, delay: u64) {
        self.world.plan_work(client, delay);
    }

    /// Schedules work for a client that has something to read, at that client's speed.
    pub fn plan_reading(&mut self, client: usize) {
        self.world.plan_reading(client);
    }

    pub fn plan_seek(&mut self, client: usize, assignment: AssignmentId, delay: u64) {
        self.world.after(delay, Action::Seek { client, assignment });
    }

    /// Cuts the network between a client and some brokers for `length` ns.
    pub fn cut_off(&mut self, client: usize, brokers: Range<usize>, length: u64) {
        let host = self.world.host_of_client(client);
        self.world.cut(World::ways_between(host, brokers, CutWay::Both, false), length);
    }

    pub fn reset_connections(&mut self, client: usize) {
        for stream in self.world.clients[client].links.values().copied().collect::<Vec<_>>() {
            self.world.reset_stream(stream);
        }
    }

    /// Opens a connection whose events go neither to the client's engine nor to a checker.
    pub fn open_hostile_stream(&mut self, client: usize, broker: usize) -> usize {
        self.open_stream(client, address(broker), Protocol::Hostile)
    }

    /// Opens a connection whose events go to the Kafka client workload. Bytes can be sent immediately.
    pub fn open_kafka_stream(&mut self, client: usize, broker: usize, port: u16) -> usize {
        self.open_stream(client, self.world.address_of(broker), Protocol::Kafka { port })
    }

    /// Opens a native connection whose events go to the intruder. Bytes can be sent immediately.
    pub fn open_intruder_stream(&mut self, client: usize, broker: usize) -> usize {
        self.open_stream(client, self.world.address_of(broker), Protocol::Intruder)
    }

    fn open_stream(&mut self, client: usize, address: SocketAddr, protocol: Protocol) -> usize {
        let owner = Owner::Client { client, id: LinkId(0) };
        let stream =
            self.world.open_stream(self.world.host_of_client(client), owner, address, None);
        self.world.streams[stream].protocol = protocol;
        stream
    }

    pub fn close(&mut self, stream: usize) {
        self.world.client_closes(stream);
    }

    pub fn send(&mut self, stream: usize, bytes: &[u8]) {
        self.world.client_sends(stream, [bytes, &[]]);
    }

    pub fn stop_reading(&mut self, stream: usize) {
        self.world.streams[stream].faults.is_deaf = true;
    }

    pub fn plan_close(&mut self, stream: usize, delay: u64) {
        self.world.after(delay, Action::Close { stream });
    }
}

/// Read access to the brokers. Checkers use it only to tell whether a guarantee applies.
impl Cx<'_> {
    /// The latest metadata that any broker has applied.
    pub fn latest_metadata(&self) -> &State {
        self.world.checks.commits.expired.state()
    }

    /// The shards of all running brokers.
    pub fn shards(&self) -> impl Iterator<Item = &Shard> {
        (0..self.world.machines.len()).flat_map(|broker| self.shards_of(broker))
    }

    pub fn shards_of(&self, broker: usize) -> impl Iterator<Item = &Shard> {
        let process = self.world.machines[broker].process.iter();
        process.flat_map(|process| &process.shards).map(|sim| &sim.shard)
    }

    /// The oldest segment file of some data lane on this broker, if it is no longer being written.
    pub fn sealed_segment(&self, broker: usize) -> Option<&[u8]> {
        let files = self.world.machines[broker].disk.files();
        let segments: Vec<_> = files.names().iter().filter(|(place, _)| is_data(place)).collect();
        // The two newest files of a lane are its active and its prepared segment.
        let three =
            segments.windows(3).find(|three| folder_of(three[0].0) == folder_of(three[2].0))?;
        Some(files.live(*three[0].1))
    }

    /// The number of times that a broker has started. `None` while it is down.
    pub fn life(&self, broker: usize) -> Option<u64> {
        self.world.machines[broker].life()
    }

    /// The greatest difference between the wall clocks of two brokers.
    pub fn clock_skew_ms(&self) -> i64 {
        let clocks = || self.world.machines.iter().map(|machine| machine.wall_offset_ms);
        clocks().max().unwrap_or(0) - clocks().min().unwrap_or(0)
    }
}
