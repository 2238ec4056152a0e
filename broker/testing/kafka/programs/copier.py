"""Copies a partition in transactions with librdkafka, which speaks version 1 of the protocol. It aborts at random.

Arguments: the brokers, the input topic, its partition, the output topic, the group, the transactional id, and the records per transaction.
"""

import random
import sys

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaException, Producer, TopicPartition

brokers, source, partition, target, group, transactional_id, size = sys.argv[1:]
partition = int(partition)
producer = Producer({"bootstrap.servers": brokers, "transactional.id": transactional_id})
consumer = Consumer({"bootstrap.servers": brokers, "group.id": group, "enable.auto.commit": False})


def retried(call, *arguments):
    """Repeats a call of the producer while librdkafka says that this is safe."""
    while True:
        try:
            return call(*arguments)
        except KafkaException as failure:
            if not failure.args[0].retriable():
                raise


def retried_read(call, *arguments):
    while True:
        try:
            return call(*arguments, timeout=30)
        except KafkaException as failure:
            print(failure, flush=True)


def rewind():
    """Continues at the group's offset, and returns it. So a lost or stale offset shows as a duplicate in the output."""
    (committed,) = retried_read(consumer.committed, [TopicPartition(source, partition)])
    if committed.error:
        return rewind()
    consumer.assign([TopicPartition(source, partition, committed.offset if committed.offset >= 0 else OFFSET_BEGINNING)])
    return max(committed.offset, 0)


def copy(records):
    """Returns whether the transaction was committed."""
    producer.begin_transaction()
    try:
        for record in records:
            producer.produce(target, record.value(), record.key())
        offsets = [TopicPartition(source, partition, records[-1].offset() + 1)]
        retried(producer.send_offsets_to_transaction, offsets, consumer.consumer_group_metadata())
        if random.random() < 0.7:
            retried(producer.commit_transaction)
            return True
        producer.flush()  # so that the abort has stored records to hide
    except KafkaException as failure:
        print(failure, flush=True)
        if failure.args[0].fatal():
            raise
    retried(producer.abort_transaction)
    return False


retried(producer.init_transactions)
_, end = retried_read(consumer.get_watermark_offsets, TopicPartition(source, partition))
position = rewind()
while position < end:
    if records := [record for record in consumer.consume(min(int(size), end - position), 1) if not record.error()]:
        position = records[-1].offset() + 1 if copy(records) else rewind()
        print(f'"ProcessLoop" {position}', flush=True)  # Kafka's copier reports with the same word
