"""The applications of the suite `history`, on librdkafka. `judge/history.py` describes the roles, the events and the signals.

Arguments: the brokers, the prefix of all names, and the folder of the signals. No call has a timeout, and no setting tunes anything.
"""

import itertools
import random
import sys
import threading
import time
from pathlib import Path

from confluent_kafka import Consumer, KafkaException, Producer, ShareConsumer, TopicPartition

PARTITIONS = 6

brokers, prefix, signals = sys.argv[1:]
output = threading.Lock()


def report(role, kind, value):
    with output:
        sys.stdout.write(f"event {role} {kind} {value}\n")
        sys.stdout.flush()


def is_signaled(name):
    return Path(signals, name).exists()


def settings(role, more):
    return {"bootstrap.servers": brokers, "client.id": role} | more


def group_settings(role, more):
    return settings(role, {"group.id": f"{prefix}-{role}"} | more)


def start(role, work, *arguments):
    def run():
        try:
            work(role, *arguments)
        except Exception as failure:
            report(role, "fatal", repr(failure))

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    return thread


def write(role, pause_seconds):
    producer = Producer(settings(role, {"enable.idempotence": True}))

    def on_delivery(error, record):
        report(role, "failed" if error else "acknowledged", record.value().decode())

    for number in itertools.takewhile(lambda _: not is_signaled("stop"), itertools.count()):
        try:
            producer.produce(f"{prefix}-{role}", str(number), partition=number % PARTITIONS, on_delivery=on_delivery)
        except KafkaException:
            report(role, "failed", number)
        producer.poll(0)
        time.sleep(pause_seconds)
    producer.flush()
    report(role, "stopped", 0)


def retried(call, *arguments):
    while True:
        try:
            return call(*arguments)
        except KafkaException as failure:
            if not failure.args[0].retriable():
                raise


def transact(producer, topic, numbers, before_commit):
    """Writes the numbers in one transaction, and aborts one in five. Returns whether it is committed."""
    producer.begin_transaction()
    try:
        for number in numbers:
            producer.produce(topic, str(number), partition=number % PARTITIONS)
        before_commit()
        if random.random() < 0.8:
            retried(producer.commit_transaction)
            return True
        producer.flush()
    except KafkaException as failure:
        print(failure, file=sys.stderr, flush=True)
        if failure.args[0].fatal():
            raise
    retried(producer.abort_transaction)
    return False


def write_transactions(role):
    producer = Producer(settings(role, {"transactional.id": f"{prefix}-{role}"}))
    retried(producer.init_transactions)
    for first in itertools.takewhile(lambda _: not is_signaled("stop"), itertools.count(step=3)):
        numbers = range(first, first + 3)
        kind = "acknowledged" if transact(producer, f"{prefix}-{role}", numbers, lambda: None) else "aborted"
        for number in numbers:
            report(role, kind, number)
        time.sleep(0.1)
    report(role, "stopped", 0)


def without_errors(records):
    for record in records:
        if record.error() and record.error().fatal():
            raise KafkaException(record.error())
        if record.error():
            print(record.error(), file=sys.stderr, flush=True)
    return [record for record in records if not record.error()]


def copy(role, member, is_wanted):
    producer = Producer(settings(role, {"transactional.id": f"{prefix}-{role}-{member}"}))
    retried(producer.init_transactions)
    consumer = Consumer(group_settings(role, {"auto.offset.reset": "earliest", "enable.auto.commit": False}))

    # After a rebalance all partitions begin at their committed offsets, so the records from before it must go.
    records = []
    consumer.subscribe([f"{prefix}-numbers"], on_revoke=lambda *_: records.clear())
    while is_wanted():
        records.clear()
        time.sleep(0.1)
        while len(records) < 500 and (record := consumer.poll(0)) is not None:
            records.extend(without_errors([record]))
        if not records:
            continue

        ends = {record.partition(): TopicPartition(record.topic(), record.partition(), record.offset() + 1) for record in records}
        offsets = [list(ends.values()), consumer.consumer_group_metadata()]
        numbers = [int(record.value()) for record in records]
        if transact(producer, f"{prefix}-{role}", numbers, lambda: retried(producer.send_offsets_to_transaction, *offsets)):
            for number in numbers:
                report(role, "acknowledged", number)
        else:
            for record in {record.partition(): record for record in reversed(records)}.values():
                consumer.seek(TopicPartition(record.topic(), record.partition(), record.offset()))
    consumer.close()


def read(role, _member, is_wanted, topic="numbers"):
    protocol = "consumer" if role == "incremental" else "classic"
    consumer = Consumer(group_settings(role, {"auto.offset.reset": "earliest", "group.protocol": protocol}))
    consumer.subscribe([f"{prefix}-{topic}"])
    while is_wanted():
        for record in without_errors(consumer.consume(500, 0.2)):
            report(role, "read", record.value().decode())
    consumer.close()


def read_shared(role, _member, is_wanted):
    consumer = ShareConsumer(group_settings(role, {}))
    consumer.subscribe([f"{prefix}-numbers"])
    while is_wanted():
        try:
            records = without_errors(list(consumer.poll(0.2)))
        except KafkaException as failure:
            if failure.args[0].fatal():
                raise
            print(failure, file=sys.stderr, flush=True)
            continue
        for record in records:
            report(role, "read", record.value().decode())
    consumer.close()


GROUPS = {"copies": copy, "classic": read, "incremental": read, "share": read_shared}

start("numbers", write, 0.01)
start("renewed", write, 0.1)
start("transactions", write_transactions)
start("renewed-reader", read, 0, lambda: True, "renewed")
for group, member_work in GROUPS.items():
    start(group, member_work, 0, lambda: True)

while True:
    time.sleep(0.05)
    if is_signaled("join"):
        guests = [start(group, member_work, 1, lambda: is_signaled("join")) for group, member_work in GROUPS.items()]
        for guest in guests:
            guest.join()
        report("guests", "left", 0)
