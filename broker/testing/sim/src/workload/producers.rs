//! The producers: bursts of records to random partitions, at random durability levels.

use corelog::Durability;
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::ids::ShardId;

use super::Role;
use super::records::Sender;
use super::topics::Topics;
use crate::check::record::VALUE_BYTES_MIN;
use crate::world::Cx;
use crate::world::plan::{Plan, ProducerPlan, Theme};

#[derive(Debug)]
pub struct Producer {
    sender: Sender,
    plan: ProducerPlan,
    /// Records that are still to be sent.
    left: u32,
}

impl Producer {
    pub fn new(cx: &mut Cx, role: Role, plan: ProducerPlan) -> Self {
        let producer = cx.checks_mut().history.add_producer();
        if plan.levels[0] == 0 {
            cx.checks_mut().order.demand_strictly(producer);
        }
        let shard = cx.below(2) as u16;
        let client = cx.add_client(role, |config| {
            config.producer.window_batches = plan.window;
            config.producer.linger_nanos = plan.linger;
            // Producers that do not accumulate records fill their windows more often.
            config.producer.gather_nanos *= u64::from(shard);
            config.producer.delivery_nanos_max = plan.delivery;
            config.producer.batch_bytes_max = plan.batch_bytes;
            config.producer.sends_expired_records = is_planted(Bug::ExpiredRecordSent);
            config.insist_on_shard = plan.insists_on_shard.then_some(ShardId(shard));
        });
        let sender = Sender { client, producer, delivery: Some(plan.delivery) };
        Self { sender, plan, left: plan.records }
    }

    pub fn work(&mut self, cx: &mut Cx, topics: &Topics) {
        let Self { sender, plan, left } = *self;
        if left == 0 || cx.is_ending() {
            return;
        }
        let burst = (1 + cx.below(plan.burst)).min(u64::from(left));
        for _ in 0..burst {
            let topic = cx.below(cx.plan().topics.len() as u64) as usize;
            // Occasionally a producer writes to a partition that has not been added yet.
            let is_early = cx.plan().theme != Theme::Calm && cx.chance(1, 32);
            let all = match is_early {
                true => cx.plan().topics[topic].partitions,
                false => topics.partitions_of(cx, topic),
            };
            let partition = cx.below(u64::from(all)) as u32;
            let partition = cx.chance(3, 4).then_some(partition);
            let most = (plan.value_bytes_max - VALUE_BYTES_MIN) as u64;
            let bytes = VALUE_BYTES_MIN + cx.below(most) as usize;
            let level = self.draw_level(cx);
            cx.produce(sender, topic, partition, bytes, level);
        }
        self.left -= burst as u32;
        let pause = 1 + cx.below(plan.pause.max(1));
        cx.plan_work(sender.client, pause);
    }

    fn draw_level(&mut self, cx: &mut Cx) -> Durability {
        const LEVELS: [Durability; 4] = [
            Durability::None,
            Durability::LeaderMemory,
            Durability::LeaderDurable,
            Durability::QuorumMemory,
        ];
        let mut drawn = cx.below(100);
        for (share, level) in self.plan.levels.iter().zip(LEVELS) {
            if drawn < *share {
                return level;
            }
            drawn -= share;
        }
        Durability::QuorumDurable
    }
}

impl Plan {
    /// Gives half of the producers' records their own deadline, and some an expected offset.
    #[must_use]
    pub fn with_deadlines(self) -> Self {
        Self { has_deadlines: true, ..self }
    }
}
