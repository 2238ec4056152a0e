//! Replies about queues while the disk is slow.

use corelog_base::io::time::Nanos;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::message::{QueueConfigure, QueueSettings, QueueWatch};
use corelog_sim::scene::{World, batch};

#[test]
fn watch_does_not_reveal_a_queue_whose_creation_may_be_lost() {
    let mut world = World::new(1);
    let (creator, partitions) = world.orders(1);
    let (partition, worker) = (partitions[0], world.client(0));
    world.commit(creator, partition, &batch("x", 1));
    world.is_disk_held = true;
    let (queue, settings) = (String::from("q"), Some(QueueSettings::default()));
    let create =
        QueueConfigure { partition, queue: queue.clone(), settings, ..QueueConfigure::default() };
    world.ask(creator, 1, &create);
    world.ask(worker, 2, &QueueWatch { partition, queue, wait_ms: 100 });
    world.pass(Nanos::from_millis(500));
    assert!(world.take(worker).is_empty());
    world.release_disk();
    assert_eq!(world.take_one(worker).kind, FrameKind::QueueFetchReply);
}
