//! Tests full disks and hostile requests. Permissions are tested in `rights/transactions.rs`.

use corelog_base::io::time::Nanos;
use corelog_protocol::ErrorCode;
use corelog_protocol::batch::{PRODUCER_EPOCH_MAX, SEQUENCE_MAX, TransactionOutcome, set_producer};
use corelog_protocol::ids::{NameTag, Offset, PartitionId, ProducerId};
use corelog_protocol::message::{
    TRANSACTIONS_TOPIC, TransactionAcceptance, TransactionBatch, TransactionEnd, TransactionInit,
    TransactionProducers, TransactionState, TransactionWrite,
};

use super::producer::{Producer, builder_of};
use super::reader::FILLER_BYTES;
use super::scene::Scene;

#[test]
fn full_disks_refuse_new_records_and_still_let_open_transactions_end() {
    let mut scene = Scene::new();
    let (group, partition) = (scene.group_at(1), scene.partitions[1]);
    let [mut good, mut bad] = ["good", "bad"].map(|name| scene.init(name, 600_000));
    scene.write(&mut good, partition, "committed");
    scene.stage(&mut good, &group, partition, 1).unwrap();
    scene.write(&mut bad, partition, "aborted");
    for broker in 0..3 {
        // The reserve is 3 MiB.
        let world = scene.cluster.world(broker);
        world.disk_bytes_max -= world.free_bytes() - (3 << 20);
    }
    let filler = "x".repeat(FILLER_BYTES);
    let batch = builder_of(&[&format!("k={filler}")]).finish().to_vec();
    let refusal = (0..200).find_map(|_| scene.produce_batch(partition, &batch).err());
    assert_eq!(refusal, Some(ErrorCode::StorageFull));
    scene.pass(Nanos::from_secs(5));
    assert_eq!(scene.try_write(&mut bad, partition, &filler), Err(ErrorCode::StorageFull));
    let mut atomic = Producer::atomic(7).write(&[(partition, "atomic"), (partition, &filler)]);
    atomic.atomic_number = 1;
    let refusal = scene.call(partition, &atomic).unwrap_err();
    assert!([ErrorCode::StorageFull, ErrorCode::TransactionAborted].contains(&refusal));
    scene.commit(&mut good);
    scene.abort(&mut bad);
    scene.pass(Nanos::from_secs(2));
    assert_eq!(scene.read_at(scene.leader(partition), partition).values, ["committed"]);
    assert_eq!(scene.state(&bad), TransactionState::Aborted);
    assert_eq!(scene.committed_offset(&group, partition), Some(1));
}

#[test]
fn forged_markers_and_foreign_batches_are_refused_and_leave_the_transaction_open() {
    let mut scene = Scene::new();
    let (mut producer, partition) = (scene.producer(), scene.partitions[1]);
    scene.write(&mut producer, partition, "open");
    let marker = TransactionOutcome::Commit.marker(producer.id, producer.epoch, 0);
    let mut plain = builder_of(&["plain"]);
    plain.set_producer(producer.id, producer.epoch, 1);
    let plain = plain.finish().to_vec();
    let foreign = Producer::atomic(7).batch(partition, &["foreign"]);

    for batch in [marker, plain, foreign, vec![0xff; 100], Vec::new()] {
        assert!(scene.produce_batch(partition, &batch).is_err(), "{batch:?}");
        for atomic_number in [0, 1] {
            let batches = vec![TransactionBatch {
                partition,
                bytes: Some(batch.clone()),
                name_tag: NameTag::UNSTATED,
            }];
            let write = TransactionWrite { batches, atomic_number, ..producer.write(&[]) };
            assert!(scene.call(partition, &write).is_err(), "{batch:?}");
        }
    }
    // An atomic write with the same producer id must not commit the open records.
    let write = TransactionWrite { atomic_number: 1, ..producer.write(&[(partition, "atomic")]) };
    assert_eq!(scene.call(partition, &write), Err(ErrorCode::TransactionBusy));
    scene.assert_open_at(partition, 0);
    scene.abort(&mut producer);
    scene.assert_settled(partition, &[]);
}

#[test]
fn writes_to_internal_and_unknown_partitions_are_refused() {
    let mut scene = Scene::new();
    let (producer, group, partition) = (scene.producer(), scene.group_at(0), scene.partitions[0]);
    let job = scene.lease_new_job(partition);
    let internal = [scene.home_of(&producer), group.home, partition.queue_state()];
    for target in internal.into_iter().chain([PartitionId(9_999), PartitionId(u32::MAX)]) {
        for atomic_number in [0, 1] {
            let mut writes =
                [&[(target, "x")][..], &[(partition, "x"), (target, "x")], &[]].map(|records| {
                    TransactionWrite { atomic_number, ..producer.clone().write(records) }
                });
            writes[2].acceptances.push(TransactionAcceptance { partition: target, ..job.clone() });
            for write in writes {
                let connection = scene.ask(0, &write);
                assert!(scene.wait(connection).is_err(), "{write:?}");
            }
        }
    }
    scene.assert_settled(partition, &["job"]);
    assert_eq!(scene.state(&producer), TransactionState::Empty);
}

#[test]
fn extreme_numbers_are_answered_and_leave_nothing_open() {
    let mut scene = Scene::new();
    let (producer, group, partition) = (scene.producer(), scene.group_at(0), scene.partitions[0]);
    let job = scene.lease_new_job(partition);
    let ids = [ProducerId(0), ProducerId::MAX, ProducerId::NONE, producer.id];
    let epochs = [0, PRODUCER_EPOCH_MAX, u16::MAX];
    for (id, epoch) in ids.into_iter().flat_map(|id| epochs.map(|epoch| (id, epoch))) {
        for (atomic_number, extreme) in [(0, u64::MAX), (0, u64::MAX >> 1), (u64::MAX, u64::MAX)] {
            let empty =
                TransactionWrite { producer: id, epoch, atomic_number, ..Default::default() };
            let mut writes = [(); 4].map(|()| empty.clone());
            let mut batch = Producer::atomic(7).batch(partition, &["a", "b"]);
            set_producer(
                &mut batch,
                id.min(ProducerId::MAX),
                epoch.min(PRODUCER_EPOCH_MAX),
                SEQUENCE_MAX,
            );
            writes[0].batches.push(TransactionBatch {
                partition,
                bytes: Some(batch),
                name_tag: NameTag::UNSTATED,
            });
            let (offset, lease) = (Offset(extreme), extreme);
            writes[1].acceptances.push(TransactionAcceptance { offset, lease, ..job.clone() });
            group.add_offset(&mut writes[2], partition, extreme);
            writes[2].offsets[0].lost = extreme;
            group.add_offset(&mut writes[3], PartitionId(extreme as u32), 1);
            writes.iter().for_each(|write| _ = scene.call(partition, write));
        }
        _ = scene.call(partition, &TransactionProducers { partition, abort: id });
        let name = || producer.name.clone();
        _ = scene
            .call(partition, &TransactionEnd { id: name(), producer: id, epoch, commit: true });
        for timeout_ms in [0, u32::MAX] {
            let init = TransactionInit { id: name(), timeout_ms, producer: id, epoch };
            assert!(scene.call(partition, &init).is_err());
        }
    }
    scene.producer();
    scene.committed_offset(&group, partition);

    scene.restart_all();
    let reading = scene.read_at(0, partition);
    assert_eq!(reading.stable_end, reading.committed_end);
    scene.committed_offset(&group, partition);
}

#[test]
fn repeated_init_that_revives_an_expired_id_gets_the_first_answer() {
    let mut scene = Scene::new();
    scene.producer();
    let home =
        scene.home(TRANSACTIONS_TOPIC, corelog_protocol::message::transaction_home("expired"));
    let init = TransactionInit {
        id: "expired".into(),
        timeout_ms: 1_000,
        producer: ProducerId(32),
        epoch: 7,
    };
    let [first, second] = [(); 2].map(|()| {
        let mut producer = Producer::atomic(0);
        producer.adopt(&scene.call(home, &init).unwrap());
        producer.end(true)
    });
    assert_eq!(first, second);
}
