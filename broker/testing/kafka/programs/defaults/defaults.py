"""The applications of the suite `defaults` on librdkafka and kafka-python. `judge/suites/defaults.py` describes them.

Arguments: the client, the brokers, the name of the topic and the group, and the folder of the signals.
The client `prepare` only commits offset 0 for the group.
"""

import itertools
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

PARTITIONS = 6

client, brokers, name, signals = sys.argv[1:]
output = threading.Lock()


def report(role: str, kind: str, value: object) -> None:
    with output:
        sys.stdout.write(f"event {role} {kind} {value}\n")
        sys.stdout.flush()


def numbers() -> Iterator[bytes]:
    for number in itertools.count():
        if Path(signals, "stop").exists():
            return
        yield str(number).encode()
        time.sleep(0.02)


def prepare() -> None:
    from confluent_kafka import Consumer, KafkaException, TopicPartition

    consumer = Consumer({"bootstrap.servers": brokers, "group.id": name})
    while True:
        try:
            consumer.commit(offsets=[TopicPartition(name, index, 0) for index in range(PARTITIONS)], asynchronous=False)
            return
        except KafkaException as failure:
            print(failure, file=sys.stderr, flush=True)
            time.sleep(0.5)


def write_with_librdkafka() -> None:
    from confluent_kafka import Producer

    def on_delivery(error: Any, record: Any) -> None:
        report("writer", "failed" if error else "acknowledged", record.value().decode())

    producer = Producer({"bootstrap.servers": brokers})
    for number in numbers():
        producer.produce(name, number, key=number, on_delivery=on_delivery)
        producer.poll(0)
    producer.flush()


def read_with_librdkafka() -> None:
    from confluent_kafka import Consumer

    consumer = Consumer({"bootstrap.servers": brokers, "group.id": name})
    consumer.subscribe([name])
    while True:
        for record in consumer.consume(500, 0.2):
            if value := None if record.error() else record.value():
                report("reader", "read", value.decode())
            else:
                print(record.error(), file=sys.stderr, flush=True)


def write_with_kafka_python() -> None:
    from kafka import KafkaProducer

    producer = KafkaProducer(bootstrap_servers=brokers.split(","))
    for number in numbers():
        result = producer.send(name, number, key=number)
        result.add_callback(lambda text, _: report("writer", "acknowledged", text), number.decode())
        result.add_errback(lambda text, _: report("writer", "failed", text), number.decode())
    producer.flush()


def read_with_kafka_python() -> None:
    from kafka import KafkaConsumer
    from kafka.errors import KafkaConnectionError, UnknownBrokerIdError

    consumer = KafkaConsumer(name, bootstrap_servers=brokers.split(","), group_id=name)
    # A consumer that joins before it knows the topic joins again, and hangs if a poll times out meanwhile.
    consumer.partitions_for_topic(name)
    while True:
        try:
            for record in itertools.chain.from_iterable(consumer.poll(200).values()):
                report("reader", "read", record.value.decode())
        except (KafkaConnectionError, UnknownBrokerIdError):
            # A poll raises the first if a broker without a quorum closes the connection on a Metadata request,
            # and the second if a broker drops out of the metadata just before a request to it.
            traceback.print_exc()


def run(role: str, work: Callable[[], None]) -> None:
    try:
        work()
        report(role, "stopped", 0)
    except Exception as failure:  # noqa: BLE001 - the suite decides what a dead client means
        report(role, "fatal", repr(failure))


if client == "prepare":
    prepare()
else:
    write, read = {
        "librdkafka": (write_with_librdkafka, read_with_librdkafka),
        "kafka-python": (write_with_kafka_python, read_with_kafka_python),
    }[client]
    threading.Thread(target=run, args=("writer", write)).start()
    run("reader", read)
