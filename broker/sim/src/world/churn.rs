//! Topics that are created, filled and deleted again and again, so that segments expire on every replica at once, whichever
//! broker leads.

use corelog::Durability;
use corelog::engine::AdminRequest;
use corelog_protocol::message::TopicSettings;

use super::World;
use super::clients::{ChurnStep, Role, topic_name};

const PARTITIONS: u32 = 2;
const BURST: u32 = 20;

impl World {
    pub(super) fn churn_work(&mut self, client: usize) {
        let Role::Churn { number, topic, request: None, step } = self.clients[client].role else {
            return;
        };
        if self.ending.has_begun() {
            return;
        }
        let topic = topic.unwrap_or_else(|| self.checks.history.add_topic(Default::default()));
        let name = topic_name(topic);
        // In a cluster, enough to fill segments.
        let value_bytes = if self.plan.brokers == 1 { 100 } else { 4_000 };
        let (mut asked, mut next) = (None, step);
        match step {
            ChurnStep::Create => {
                let settings = TopicSettings::unlimited(PARTITIONS);
                asked = Some(AdminRequest::CreateTopic { name, settings, configs: Vec::new() });
            }
            ChurnStep::Fill(left) => {
                for _ in 0..BURST {
                    self.produce(
                        client,
                        number,
                        topic,
                        None,
                        value_bytes,
                        Durability::QuorumDurable,
                    );
                }
                next = match left.checked_sub(BURST) {
                    Some(left @ 1..) => ChurnStep::Fill(left),
                    _ => ChurnStep::Delete,
                };
                let pause = 1 + self.random.below(200_000_000);
                self.plan_work(client, pause);
            }
            ChurnStep::Delete => {
                self.checks.history.on_deleting(topic);
                asked = Some(AdminRequest::DeleteTopic { name });
            }
        }
        let asked = asked.map(|request| self.ask(client, request));
        if let Role::Churn { topic: at, request, step, .. } = &mut self.clients[client].role {
            (*at, *request, *step) = (Some(topic), asked, next);
        }
    }

    /// A topic was made or deleted, or that is not known: then it is asked for again, which may find it done.
    pub(super) fn on_churned(&mut self, client: usize, is_done: bool) {
        let records = if self.plan.brokers == 1 { BURST } else { 3 * BURST };
        let Role::Churn { topic, request, step, .. } = &mut self.clients[client].role else {
            return;
        };
        *request = None;
        match step {
            ChurnStep::Create => *step = ChurnStep::Fill(records),
            ChurnStep::Delete if is_done => {
                (*topic, *step) = (None, ChurnStep::Create);
                self.counts.one("topics deleted");
            }
            _ => {}
        }
        let pause = 1 + self.random.below(500_000_000);
        self.plan_work(client, pause);
    }
}
