"""Kafka's own load tools against Corelog, a Kafka that flushes, and a Kafka that does not. Needs a quiet machine and a release build.

The brokers of each load are new. Each gets the load once to warm up, and then three times in turns. The medians count.
Corelog always flushes. With `--nodes shards`, no request may be forwarded; compare its numbers with those of a run without.
"""

import itertools
import re
import shutil
import statistics
from dataclasses import dataclass

from .. import downloads, java, processes
from ..processes import Failure, expect
from ..trial import needs
from .shares import start_at_earliest

ROUNDS = 3
FLUSHING, NOT_FLUSHING = "Kafka, flushing", "Kafka, not flushing"


@dataclass
class Load:
    partitions: int
    records: int  # per round
    record_bytes: int
    warm_up_rounds: int  # Kafka's JVM needs about a minute of the same load


THROUGHPUT = Load(partitions=12, records=1_000_000, record_bytes=2000, warm_up_rounds=3)
MANY_PARTITIONS = Load(partitions=9000, records=500_000, record_bytes=1024, warm_up_rounds=2)
SHARES = Load(partitions=4, records=2_000_000, record_bytes=100, warm_up_rounds=2)
LATENCY = Load(partitions=1, records=40_000, record_bytes=100, warm_up_rounds=2)
TRANSACTION_SECONDS = 5
TRANSACTION_WARM_UP_ROUNDS = 2


def run_tool(name, *arguments):
    return processes.run(java.tool(name, *arguments, options=java.FULL_SPEED), seconds=1800)


def produce(cluster, topic, load, records):
    processor_before = cluster.processor_seconds()
    arguments = ["--topic", topic, "--num-records", records, "--record-size", load.record_bytes, "--throughput", -1]
    settings = ["acks=all", "linger.ms=5", "batch.size=262144" if load is THROUGHPUT else "batch.size=16384", "buffer.memory=268435456"]
    output = run_tool("ProducerPerformance", "--bootstrap-server", cluster.bootstrap, *arguments, "--command-property", *settings)
    sent, per_second = re.findall(r"(\d+) records sent, ([\d.]+) records/sec", output)[-1]
    expect(int(sent), records, "records sent")
    gigabytes = records * load.record_bytes / 1e9
    return {"MB/s": float(per_second) * load.record_bytes / 1e6, "processor s/GB": (cluster.processor_seconds() - processor_before) / gigabytes}


def end_to_end(cluster, topic, load, records):
    arguments = ["--topic", topic, "--num-records", records, "--producer-acks", "all", "--record-size", load.record_bytes]
    output = run_tool("EndToEndLatency", "--bootstrap-server", cluster.bootstrap, *arguments)
    # The tool's own percentiles are whole milliseconds. It prints every thousandth latency exactly.
    samples = [float(latency) for latency in re.findall(r"^\d+\t([\d.]+)$", output, re.MULTILINE)]
    return {
        "median ms, of every 1,000th": statistics.median(samples[1:] or samples),
        "median, whole ms": float(re.search(r"50th = (\d+)", output)[1]),
        "mean ms": float(re.search(r"Avg latency: ([\d.]+)", output)[1]),
    }


GROUP_NUMBERS = itertools.count()


def share(cluster, topic, load, records):
    """A new share group of four consumers works the topic off. The first round fills the topic."""
    if run_tool("GetOffsetShell", "--bootstrap-server", cluster.bootstrap, "--topic", topic).count(":0\n") == load.partitions:
        produce(cluster, topic, load, records)
    group = f"workers-{next(GROUP_NUMBERS)}"
    start_at_earliest(cluster, group)
    processor_before = cluster.processor_seconds()
    arguments = ["--topic", topic, "--group", group, "--num-records", records, "--threads", 4, "--timeout", 60_000, "--hide-header"]
    output = run_tool("ShareConsumerPerformance", "--bootstrap-server", cluster.bootstrap, *arguments)
    *_, per_second, consumed, _ = output.splitlines()[-1].split(", ")
    expect(int(consumed) >= records, True, f"all records were consumed: {output[-300:]}")
    return {"records/s": float(per_second), "processor s/million": (cluster.processor_seconds() - processor_before) * 1e6 / records}


def measure(trial, name, load, run_round):
    """Returns the medians by contender and unit."""
    records = trial.scaled(load.records)
    partitions = trial.scaled(load.partitions) if load is MANY_PARTITIONS else load.partitions
    # Short retention bounds the disk space, for both brokers alike.
    retention = {"retention.bytes": str(2**28)}
    kafka_settings = {"log.segment.bytes": 2**28, "log.retention.check.interval.ms": 5000, "log.segment.delete.delay.ms": 0}
    with trial.cluster("corelog") as corelog, trial.cluster("kafka", java_options=java.FULL_SPEED, kafka_settings=kafka_settings) as kafka:
        contenders = {"Corelog": (corelog, "load"), FLUSHING: (kafka, "flushing"), NOT_FLUSHING: (kafka, "load")}
        if load is SHARES:
            del contenders[FLUSHING]  # a topic's config does not make Kafka flush the state of share groups
        for contender, (cluster, topic) in contenders.items():
            cluster.create_topic(topic, partitions, retention | ({"flush.messages": "1"} if contender == FLUSHING else {}))
        rounds = {contender: [] for contender in contenders}
        warm_up_rounds = min(trial.scaled(load.warm_up_rounds), load.warm_up_rounds)
        for _ in range(warm_up_rounds + min(trial.scaled(ROUNDS), ROUNDS)):
            for contender, (cluster, topic) in contenders.items():
                rounds[contender].append(run_round(cluster, topic, load, records))
                processes.run(["sync"])  # the next contender must not pay for these dirty pages
        if trial.options.nodes == "shards":
            with trial.test(f"{name}: no request is forwarded"):
                expect(count_forwarded(corelog), 0, "forwarded requests")
    shutil.rmtree(trial.folder / "data")

    print(f"{name}: {records} records of {load.record_bytes} bytes per round, {partitions} partitions")
    return print_medians(rounds, warm_up_rounds)


def print_medians(rounds, warm_up_rounds):
    medians = {}
    for contender, results in rounds.items():
        for unit in results[0]:
            values = [result[unit] for result in results[warm_up_rounds:]]
            medians[contender, unit] = statistics.median(values)
            print(f"  {contender:<20} {medians[contender, unit]:9.2f} {unit:<28} rounds: {' '.join(f'{value:.2f}' for value in values)}", flush=True)
    return medians


def measure_transactions(trial):
    """Returns the medians by contender and unit. Only a setting of the broker makes Kafka flush `__transaction_state`."""
    unit, seconds = "transactions/s", TRANSACTION_SECONDS * trial.options.scale
    flushing = {"log.flush.interval.messages": 1}
    with (
        trial.cluster("corelog") as corelog,
        trial.cluster("kafka", java_options=java.FULL_SPEED, kafka_settings=flushing) as flushing_kafka,
        trial.cluster("kafka", java_options=java.FULL_SPEED) as kafka,
    ):
        contenders = {"Corelog": corelog, FLUSHING: flushing_kafka, NOT_FLUSHING: kafka}
        rounds = {contender: [] for contender in contenders}
        for cluster in contenders.values():
            cluster.create_topic("load", 1)
        for _ in range(TRANSACTION_WARM_UP_ROUNDS + ROUNDS):
            for contender, cluster in contenders.items():
                arguments = [cluster.bootstrap, "load", "speed", "rate", seconds]
                output = processes.run(java.command("Transactions", *arguments, class_path=downloads.transactions(), options=java.FULL_SPEED))
                rounds[contender].append({unit: float(output)})
                processes.run(["sync"])
    shutil.rmtree(trial.folder / "data")
    print(f"transactions: one producer, one record of 100 bytes per transaction, {seconds:g} s per round")
    return print_medians(rounds, TRANSACTION_WARM_UP_ROUNDS)


def count_forwarded(corelog):
    output = "".join(corelog.native("status", "--counters", "requests_forwarded", number=number) for number in corelog.numbers)
    # A row has one column for each shard.
    counts = " ".join(re.findall(r"^requests_forwarded +(.*)", output, re.MULTILINE)).split()
    if not counts:
        raise Failure(f"the counter requests_forwarded is missing:\n{output}")
    return sum(int(count.replace(",", "")) for count in counts)


def compare(trial, name, medians, unit, rival, at_least=0.0, at_most=float("inf")):
    ratio = medians["Corelog", unit] / medians[rival, unit]
    print(f"  Corelog has {ratio:.2f} times the {unit} of {rival}", flush=True)
    with trial.test(f"{name}: {unit} beside {rival}"):
        if not at_least <= ratio <= at_most:
            raise Failure(f"the ratio {ratio:.2f} is not between {at_least} and {at_most}")


@needs(downloads.kafka, downloads.transactions)
def suite(trial):
    """throughput, processor time, latency and transactions of Corelog beside Kafka's"""
    for name in trial.results.select(["throughput", "partitions", "shares", "latency", "transactions"], trial.options.only):
        if name == "throughput":
            medians = measure(trial, name, THROUGHPUT, produce)
            compare(trial, name, medians, "MB/s", FLUSHING, at_least=1.3)
            compare(trial, name, medians, "MB/s", NOT_FLUSHING, at_least=0.7)
            for rival in [FLUSHING, NOT_FLUSHING]:
                compare(trial, name, medians, "processor s/GB", rival, at_most=0.6)
        elif name == "partitions":
            medians = measure(trial, name, MANY_PARTITIONS, produce)
            for rival in [FLUSHING, NOT_FLUSHING]:
                compare(trial, name, medians, "MB/s", rival, at_least=1.0)
        elif name == "shares":
            compare(trial, name, measure(trial, name, SHARES, share), "records/s", NOT_FLUSHING, at_least=1.0)
        elif name == "transactions":
            medians = measure_transactions(trial)
            compare(trial, name, medians, "transactions/s", FLUSHING, at_least=1.0)
            compare(trial, name, medians, "transactions/s", NOT_FLUSHING)
        else:
            medians = measure(trial, name, LATENCY, end_to_end)
            for unit in ["median ms, of every 1,000th", "mean ms"]:
                compare(trial, name, medians, unit, FLUSHING, at_most=1.0)
