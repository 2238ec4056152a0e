//! The applications on top of the clients, one workload per file.
//!
//! A workload owns its state, and acts through a [`Cx`]. It cannot step a shard, and sees another workload only where this
//! file passes one to it. To add a workload, give it a field of [`Workloads`] and a [`Role`].

mod access_operator;
mod bucket;
mod churn;
mod consumers;
mod forger;
pub mod groups;
mod growth;
mod hostile;
mod intruder;
pub mod kafka;
mod login;
mod mover;
mod operator;
mod producers;
mod queues;
pub mod records;
mod sampling;
mod topics;
mod transactions;

use corelog::Error;
use corelog::engine::{AdminReply, AssignmentId, RequestId};
use corelog_protocol::frame::FrameHeader;

use crate::world::Cx;
use crate::world::plan::Theme;

/// The client with [`Role::Admin`].
pub const ADMIN: usize = 0;

/// The workload that a client belongs to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// Creates the users and the topics, adds partitions to the topics, and then queries end offsets.
    Admin,
    /// The producer with this index in the plan.
    Producer(usize),
    /// The consumer with this index in the plan.
    Consumer(usize),
    /// Repeatedly creates, fills and deletes a topic, and then undeletes or purges some.
    Churn,
    /// Hides forged entries, write groups and footers in its records.
    Forger,
    /// Violates the protocol.
    Hostile,
    /// Moves lanes and drains brokers.
    Operator,
    /// Changes the replication factor, moves replicas between disks, and erases deleted topics.
    GrowthOperator,
    /// Moves partitions to other lanes.
    Mover,
    /// Attaches the bucket, and asks for restore points.
    BucketOperator,
    /// Starts and disrupts group members, and reads their offsets.
    Auditor,
    /// A group member.
    Member,
    /// Starts and disrupts queue workers, and reads the status of the queues.
    Supervisor,
    /// A queue worker.
    Worker,
    /// Starts and disrupts the Kafka clients.
    KafkaDirector,
    /// A Kafka producer, consumer or member. Its native engine stays idle.
    KafkaClient,
    /// A transactional producer, or the auditor that checks the transactions.
    Transactions,
    /// Changes users, passwords, roles and ACL rules.
    AccessOperator,
    /// Tries every operation, regardless of its permissions. Its native engine stays idle.
    Intruder,
    /// Writes to each partition after the faults. Driven by the final phase of the run.
    Probe,
    /// Reads everything back. Driven by the final phase of the run.
    Verifier,
}

#[derive(Debug, Default)]
pub struct Workloads {
    pub topics: topics::Topics,
    sampling: sampling::Sampling,
    producers: Vec<producers::Producer>,
    consumers: Vec<consumers::Consumer>,
    churn: Option<churn::Churn>,
    forger: Option<forger::Forger>,
    pub hostile: hostile::Hostile,
    operator: operator::Operator,
    growth: growth::GrowthOperator,
    movers: mover::Movers,
    pub groups: groups::Groups,
    queues: queues::Queues,
    kafka: kafka::Kafka,
    pub transactions: transactions::Transactions,
    /// `None` in a run without a cluster key, and until the users exist.
    security: Option<Security>,
}

/// The workloads of a run with a cluster key.
#[derive(Debug)]
struct Security {
    operator: access_operator::AccessOperator,
    intruder: intruder::Intruder,
}

pub fn topic_name(topic: usize) -> String {
    format!("topic-{topic}")
}

pub fn topic_number(name: &str) -> Option<usize> {
    name.strip_prefix("topic-")?.parse().ok()
}

impl Workloads {
    /// Starts the administrator, which wakes the other clients once the topics exist.
    pub fn start(&mut self, cx: &mut Cx) {
        assert_eq!(cx.add_client(Role::Admin, |_| {}), ADMIN);
        if !self.awaits_users(cx) {
            self.add_clients(cx);
        }
        cx.plan_work(ADMIN, 1);
    }

    /// Whether the administrator must create the users before the other clients are added.
    fn awaits_users(&self, cx: &Cx) -> bool {
        cx.plan().is_secured && self.security.is_none()
    }

    /// Adds the other clients of the plan.
    fn add_clients(&mut self, cx: &mut Cx) {
        let plan = cx.plan().clone();
        for (index, plan) in plan.producers.iter().enumerate() {
            self.producers.push(producers::Producer::new(cx, Role::Producer(index), *plan));
        }
        for (index, plan) in plan.consumers.iter().enumerate() {
            let client = cx.add_client(Role::Consumer(index), |_| {});
            self.consumers.push(consumers::Consumer::new(client, *plan));
        }
        self.churn = plan.churns.then(|| churn::Churn::new(cx));
        self.forger = plan.has_forger.then(|| forger::Forger::new(cx));
        if plan.hostile > 0 {
            cx.add_client(Role::Hostile, |_| {});
        }
        if plan.brokers > 1
            && plan.theme != Theme::Silence
            && plan.allows_operator()
            && cx.chance(3, 4)
        {
            cx.add_client(Role::Operator, |_| {});
        }
        if plan.grows && plan.healing.is_none() {
            cx.add_client(Role::GrowthOperator, |_| {});
        }
        if plan.has_moves {
            self.movers.add_clients(cx);
        }
        if plan.bucket.is_some() {
            cx.add_client(Role::BucketOperator, |_| {});
        }
        if plan.groups > 0 {
            cx.add_client(Role::Auditor, |_| {});
        }
        if plan.queues > 0 {
            cx.add_client(Role::Supervisor, |_| {});
        }
        if plan.kafka.is_some() {
            cx.add_client(Role::KafkaDirector, |_| {});
        }
        if plan.has_transactions {
            cx.add_client(Role::Transactions, |_| {});
        }
        if plan.is_secured {
            let [operator, intruder] =
                [Role::AccessOperator, Role::Intruder].map(|role| cx.add_client(role, |_| {}));
            self.security = Some(Security {
                operator: access_operator::AccessOperator::new(
                    operator,
                    cx.address_of_client(intruder),
                ),
                intruder: intruder::Intruder::new(intruder),
            });
        }
    }

    fn security(&mut self) -> &mut Security {
        self.security.as_mut().expect("its clients exist")
    }

    /// Does the work scheduled by [`Cx::plan_work`].
    pub fn work(&mut self, cx: &mut Cx, client: usize, role: Role) {
        match role {
            Role::Admin if self.awaits_users(cx) => access_operator::create_users(cx),
            Role::Admin if self.topics.are_grown(cx.plan()) => self.sampling.sample_end(cx),
            Role::Admin => self.topics.work(cx),
            Role::Producer(index) => self.producers[index].work(cx, &self.topics),
            Role::Consumer(index) => self.consumers[index].work(cx),
            Role::Churn => self.churn.iter_mut().for_each(|churn| churn.work(cx)),
            Role::Forger => {
                self.forger.iter_mut().for_each(|forger| forger.work(cx, &self.topics));
            }
            Role::Hostile => self.hostile.work(cx, client),
            Role::Operator => self.operator.work(cx, client),
            Role::GrowthOperator => self.growth.work(cx, client),
            Role::Mover => self.movers.work(cx, client),
            Role::BucketOperator => bucket::work(cx, client),
            Role::Auditor => self.groups.auditor_work(cx, client),
            Role::Member => self.groups.member_work(cx, client),
            Role::Supervisor => self.queues.supervisor_work(cx, client),
            Role::Worker => self.queues.worker_work(cx, client),
            Role::KafkaDirector => self.kafka.director_work(cx, client),
            Role::KafkaClient => self.kafka.client_work(cx, client),
            Role::AccessOperator => self.security().operator.work(cx),
            Role::Intruder => self.security().intruder.work(cx),
            Role::Transactions => self.transactions.work(cx, client),
            Role::Probe | Role::Verifier => {}
        }
    }

    pub fn on_answered(
        &mut self,
        cx: &mut Cx,
        client: usize,
        role: Role,
        id: RequestId,
        answer: Result<AdminReply, Error>,
    ) {
        match role {
            Role::Admin if self.awaits_users(cx) => {
                if access_operator::are_users_created(&answer) {
                    self.add_clients(cx);
                }
                cx.plan_work(ADMIN, 1_000_000);
            }
            Role::Admin if self.sampling.on_sample(cx, id, &answer) => {}
            Role::Admin => self.topics.on_answered(cx, id, &answer),
            Role::Churn => self.churn.iter_mut().for_each(|churn| churn.on_answered(cx, &answer)),
            Role::Operator => self.operator.on_answered(cx, client, id, answer),
            Role::GrowthOperator => self.growth.on_answered(cx, client, answer),
            Role::Mover => self.movers.on_answered(cx, client, id, answer),
            Role::BucketOperator => bucket::on_answered(cx, client),
            Role::Transactions => self.transactions.on_answered(cx, client, id, answer),
            Role::Worker => self.queues.on_answer_ended(cx, client, id, answer.is_ok()),
            Role::AccessOperator => self.security().operator.on_answered(cx, id, &answer),
            _ => {}
        }
    }

    /// Handles an event on a connection that has no client engine.
    pub fn on_stream_event(
        &mut self,
        cx: &mut Cx,
        client: usize,
        role: Role,
        stream: usize,
        event: kafka::StreamEvent,
    ) {
        match role {
            Role::Intruder => self.security().intruder.on_stream_event(cx, stream, event),
            Role::Transactions => self.transactions.on_stream_event(cx, client, stream, event),
            _ => self.kafka.on_stream_event(cx, client, stream, event),
        }
    }

    /// Performs the seek scheduled by [`Cx::plan_seek`].
    pub fn seek_next(&mut self, cx: &mut Cx, role: Role, assignment: AssignmentId) {
        if let Role::Consumer(index) = role {
            self.consumers[index].seek_next(cx, assignment);
        }
    }

    /// Reads a native frame that has arrived at a shard.
    pub fn overhear_request(
        &mut self,
        cx: &mut Cx,
        stream: usize,
        header: &FrameHeader,
        frame: &[u8],
    ) {
        self.hostile.record_honest(header.kind, frame);
        self.groups.overhear_request(cx, stream, header, frame);
        self.queues.overhear_request(cx, stream, header, frame);
    }

    /// Reads a native frame at the moment a shard sends it.
    pub fn overhear_answer(
        &mut self,
        cx: &mut Cx,
        stream: usize,
        (broker, shard): (usize, usize),
        header: &FrameHeader,
        control: &[u8],
    ) {
        self.groups.overhear_answer(cx, stream, (broker, shard), header, control);
        self.queues.overhear_answer(cx, stream, header, control);
    }

    /// Whether every workload has finished its work in the `waited` ns since the faults ended.
    pub fn have_recovered(&mut self, cx: &mut Cx, waited: u64) -> bool {
        // The Kafka clients are checked last, since they are closed once they have recovered.
        self.movers.have_recovered(cx, waited)
            && self.groups.have_recovered(cx, waited)
            && self.queues.have_recovered(cx, waited)
            && self.transactions.have_recovered(cx, waited)
            && self.kafka.have_recovered(cx, waited)
    }
}
