//! Small named scenarios for bugs that random seeds hit too rarely. Each returns the first wrong response as its error.

use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::produce::{PreviousSequence, Produce};
use corelog_protocol::{Durability, ErrorCode};

use super::scene::{Client, World, batch_of, produce_with};
use super::sweep::Checked;

const DURABLE: Durability = Durability::QuorumDurable;

/// Producer id, epoch and sequence of a batch.
type Stamp = (u64, u16, u32);
/// The base offset of a batch, or the error code of its rejection.
type Answer = Result<u64, ErrorCode>;

/// One client of a broker that has one topic.
struct Story {
    world: World,
    client: Client,
    partition: PartitionId,
}

impl Story {
    fn begin() -> Self {
        let mut world = World::with(1, |config| {
            (config.log.segment_bytes, config.producer_retry_ms) = (64 << 10, 0);
        });
        let client = world.client(0);
        let topic = world.create_topic(client, "orders", 1);
        Self { world, client, partition: topic.places[0].partition }
    }

    /// `before` is set if the batch is a retry. It contains the batch's previous epoch and sequence, if those were
    /// different.
    fn send(
        &mut self,
        correlation: u64,
        producer: Stamp,
        text: &str,
        before: Option<Option<PreviousSequence>>,
    ) {
        let batch = batch_of(producer, text, 1);
        let partition = self.partition;
        let head = Produce {
            sent_before: before.is_some(),
            former: before.flatten(),
            ..Produce::new(partition, DURABLE)
        };
        self.world.send(self.client, &produce_with(head, correlation, &batch));
    }

    /// Sends a batch and checks that the response is the expected offset or error.
    fn expect(&mut self, producer: Stamp, text: &str, expected: Answer) -> Checked<()> {
        self.send(7, producer, text, None);
        self.expect_answer(producer, expected)
    }

    /// Like `expect`, for a batch that was sent before.
    fn expect_again(&mut self, producer: Stamp, text: &str, expected: Answer) -> Checked<()> {
        self.send(7, producer, text, Some(None));
        self.expect_answer(producer, expected)
    }

    /// Like `expect`, for a batch that was sent before with `sequence` in the previous epoch.
    fn expect_renewed(
        &mut self,
        producer: Stamp,
        sequence: u32,
        text: &str,
        expected: Answer,
    ) -> Checked<()> {
        let former = PreviousSequence { epoch: producer.1 - 1, sequence, has_older: false };
        self.send(7, producer, text, Some(Some(former)));
        self.expect_answer(producer, expected)
    }

    fn expect_answer(&mut self, producer: Stamp, expected: Answer) -> Checked<()> {
        let answers = self.world.take(self.client);
        let answered: Vec<_> =
            answers.iter().map(|frame| frame.offset().map(|offset| offset.0)).collect();
        if answered == [expected] {
            return Ok(());
        }
        Err(format!("I6: a batch of {producer:?} is answered {answered:?}, not {expected:?}"))
    }
}

/// Covers retries, sequence gaps, epochs, and a retry that arrives before the original is durable. Then it covers the
/// same after a restart.
pub fn retries() -> Checked<()> {
    let mut story = Story::begin();
    story.expect((1, 0, 0), "a", Ok(0))?;
    story.expect((1, 0, 1), "b", Ok(1))?;
    story.expect((1, 0, 0), "a", Ok(0))?;
    story.expect((1, 0, 3), "d", Err(ErrorCode::OutOfOrder))?;
    story.expect((1, 1, 0), "e", Ok(2))?;
    story.expect((1, 0, 2), "c", Err(ErrorCode::ProducerFenced))?;
    story.world.is_disk_held = true;
    story.send(1, (1, 1, 1), "f", None);
    story.send(2, (1, 1, 1), "f", Some(None));
    if !story.world.take(story.client).is_empty() {
        return Err("I2: a retry was acknowledged before its first copy was durable".into());
    }
    story.world.release_disk();
    let acks = story.world.take(story.client);
    if acks.len() != 2 || acks.iter().any(|frame| frame.ack().base_offset != Offset(3)) {
        return Err(format!("I6: a batch and its retry are answered {acks:?}"));
    }
    story.world.crash_and_restart(1);
    story.client = story.world.client(0);
    story.expect((1, 1, 1), "f", Ok(3))?;
    story.expect((1, 1, 3), "h", Err(ErrorCode::OutOfOrder))?;
    story.expect((1, 1, 2), "g", Ok(4))?;
    // After a sequence gap, the producer continues in the next epoch. Some of its batches are already in the log, and
    // some are not.
    story.expect_renewed((1, 2, 0), 2, "g", Ok(4))?;
    story.expect_again((1, 1, 4), "j", Err(ErrorCode::OutOfOrder))?;
    story.expect_renewed((1, 2, 0), 4, "j", Ok(5))?;
    story.expect_renewed((1, 2, 0), 4, "j", Ok(5))?;
    story.expect_renewed((1, 2, 1), 5, "k", Ok(6))?;
    story.expect_again((1, 1, 3), "i", Err(ErrorCode::ProducerFenced))
}

/// Retries a producer's first batch after so many other producers have written that its state has been evicted.
pub fn forgotten() -> Checked<()> {
    /// More producers than fit in the checkpoint of a 64 KiB segment.
    const OTHERS: u64 = 64;
    let mut story = Story::begin();
    story.expect_again((1, 0, 0), "a", Ok(0))?;
    story.expect_again((1, 0, 0), "a", Ok(0))?;
    for other in 1..=OTHERS {
        story.expect((1 + other, 0, 0), "b", Ok(other))?;
    }
    story.expect_again((1, 0, 0), "a", Err(ErrorCode::UnknownProducer))?;
    story.world.crash_and_restart(1);
    story.client = story.world.client(0);
    story.expect_again((1, 0, 0), "a", Err(ErrorCode::UnknownProducer))?;
    // A later producer counts as new even if it starts with a retry, and so does one that continues in a new epoch.
    story.expect_again((100, 0, 0), "c", Ok(1 + OTHERS))?;
    story.expect((1, 1, 0), "d", Ok(2 + OTHERS))?;
    story.expect_again((1, 1, 1), "e", Ok(3 + OTHERS))
}
