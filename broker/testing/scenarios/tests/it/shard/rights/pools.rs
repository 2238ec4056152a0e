//! Tests the permission to place partitions on reserved cores.

use corelog_protocol::ErrorCode;
use corelog_protocol::access::Operation::{Alter, AlterConfigs, Create};
use corelog_protocol::access::ResourceKind::{Cluster, Topic};
use corelog_protocol::frame::FrameKind;
use corelog_sim::scene::{World, security};

use super::Scene;
use crate::shard::pools::{creation, growth, reserve};

#[test]
fn every_way_into_a_pool_needs_alter_configs_on_the_cluster() {
    let mut scene = Scene::with(World::with(3, |config| {
        config.security = Some(security());
        reserve(config);
    }));
    scene.call(scene.superuser, &creation("ticks", &[("pool", "fast")]));
    scene.allow("shop", &[(Create, Topic, "*"), (Alter, Topic, "*")]);
    let shop = scene.native(0, "shop");
    let attempts = |scene: &mut Scene| {
        [
            scene.call(shop, &creation("a", &[("pool", "fast")])),
            scene.call(shop, &creation("b", &[("beside", "ticks")])),
            scene.call(shop, &growth("ticks", 2)),
        ]
    };

    assert_eq!(attempts(&mut scene).map(|reply| reply.error().code), [ErrorCode::AccessDenied; 3]);
    scene.allow("shop", &[(AlterConfigs, Cluster, "*")]);
    assert!(attempts(&mut scene).iter().all(|reply| reply.kind != FrameKind::Error));
}
