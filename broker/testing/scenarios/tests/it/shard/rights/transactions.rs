//! A write does not include the transactional id, so the coordinator checks the sender's permission on it when a lane
//! asks to join.

use corelog_protocol::access::Operation::Write;
use corelog_protocol::access::ResourceKind::{Topic, TransactionalId};
use corelog_protocol::batch::{BatchBuilder, NewRecord};
use corelog_protocol::ids::NameTag;
use corelog_protocol::message::{
    TRANSACTIONS_TOPIC, TopicDescribe, TransactionBatch, TransactionChanged, TransactionInit,
    TransactionList, TransactionListReply, TransactionWrite, transaction_home,
};
use corelog_protocol::{Durability, ErrorCode};
use corelog_sim::scene::produce;

use super::{MOMENT, Scene, refusal};

/// Each request comes through both shards, so that it is also forwarded with its sender.
#[test]
fn user_without_the_right_on_a_transactional_id_cannot_join_with_its_producer_id() {
    let mut scene = Scene::new();

    scene.call(scene.superuser, &TopicDescribe { name: TRANSACTIONS_TOPIC.into() });
    scene.world.pass(MOMENT);
    scene.allow("owner", &[(Write, Topic, "orders"), (Write, TransactionalId, "billing")]);
    scene.allow("stranger", &[(Write, Topic, "orders"), (Write, TransactionalId, "other")]);
    let owner = scene.native(0, "owner");
    let init = TransactionInit { id: "billing".into(), timeout_ms: 60_000, ..Default::default() };
    let TransactionChanged { producer, epoch, .. } =
        TransactionChanged::decode(&scene.call(owner, &init).control).unwrap();
    let mut builder = BatchBuilder::new(1 << 10, 1);
    builder.push(&NewRecord::default()).unwrap();
    builder.set_producer(producer, epoch, 0);
    builder.set_transactional();
    let batch = builder.finish().to_vec();

    for partition in scene.orders.clone() {
        let batches = vec![TransactionBatch {
            partition,
            bytes: Some(batch.clone()),
            name_tag: NameTag::UNSTATED,
        }];
        let write = TransactionWrite { producer, epoch, batches, ..Default::default() };
        for shard in 0..2 {
            let stranger = scene.native(shard, "stranger");
            assert_eq!(refusal(&scene.call(stranger, &write)), Some(ErrorCode::AccessDenied));
            scene.world.send(stranger, &produce(partition, Durability::QuorumDurable, 1, &batch));
            assert_eq!(scene.world.take_one(stranger).offset(), Err(ErrorCode::AccessDenied));
        }
        assert_eq!(refusal(&scene.call(owner, &write)), None);
    }
    let list = TransactionList { home: transaction_home("billing"), ..Default::default() };
    let counts = [owner, scene.native(0, "stranger")].map(|client| {
        TransactionListReply::decode(&scene.call(client, &list).control).unwrap().transactions.len()
    });
    assert_eq!(counts, [1, 0]);
}
