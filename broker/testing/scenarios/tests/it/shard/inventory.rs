//! Tests the inventory for health checks and metrics, on a shard with many partitions.

use corelog_health::observation::Depth;
use corelog_protocol::message::{Space, SpaceReply};
use corelog_sim::scene::{World, batch};

#[test]
fn inventory_takes_a_slice_for_each_2048_partitions_and_misses_none() {
    let mut world = World::new(1);
    let (client, partitions) = world.orders(9_000);
    let written: Vec<_> = partitions.into_iter().step_by(89).collect();
    for partition in &written {
        world.commit(client, *partition, &batch("record", 1));
    }
    let space = SpaceReply::decode(&world.call(client, 1, &Space::default()).control).unwrap();

    let node = &mut world.nodes[0];
    for _ in 0..2 {
        let slices =
            (1..100).find(|_| node.shard.prepare_inventory(world.now, &mut node.memory, 10));
        assert_eq!(slices, Some(5));

        let observed =
            node.shard.observe(world.now, &mut node.memory, Depth::Inventory { groups_max: 10 });
        let inventory = observed.inventory.unwrap();
        let mut found: Vec<_> = inventory.partitions.iter().map(|(id, _)| *id).collect();
        found.sort_unstable();
        assert_eq!(found, written);
        assert_eq!(inventory.directories[0].live, space.directories[0].live);
    }
}
