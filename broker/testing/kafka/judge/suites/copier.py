"""Kafka's TransactionalMessageCopier, as in Kafka's own system tests, and a copier with librdkafka for version 1 of the protocol.

Copiers move numbers between two topics, and commit their offsets in the same transactions. They abort at random, and are killed and replaced.
"""

import random
import sys
import time
from collections import Counter

from .. import PROGRAMS, downloads, java
from ..processes import Failure, Process, expect, wait_until
from ..trial import needs
from .clients import kcat

PARTITIONS = 3
RECORDS = 30_000
TRANSACTION_SIZE = 25
# Kafka's copier asks for its offsets before it fences its predecessor. So it may wait this long for the predecessor's transaction.
TRANSACTION_TIMEOUT_MS = 20_000
COPIER_KILLS = 3
MODES = ["assigned", "group", "librdkafka"]


def read_committed(cluster, topic, count):
    """Returns the committed numbers by partition. The last markers follow the answer to a commit, so this waits a while for `count`."""
    deadline = time.monotonic() + 30
    while True:
        # kcat gives up when it loses the only broker that it is connected to, unless it has -E.
        output = kcat(cluster, "-C", "-E", "-t", topic, "-e", "-X", "isolation.level=read_committed", "-f", "%p %s\n")
        partitions = {}
        for line in output.splitlines():
            partition, number = map(int, line.split())
            partitions.setdefault(partition, []).append(number)
        if sum(map(len, partitions.values())) >= count or time.monotonic() > deadline:
            return partitions
        time.sleep(1)


def expect_each_once(partitions, count):
    counts = Counter(number for numbers in partitions.values() for number in numbers)
    expect(sorted(number for number, times in counts.items() if times > 1), [], "numbers that were committed twice")
    expect(sorted(set(range(count)) ^ counts.keys()), [], "numbers that are missing, or were never sent")


def command(cluster, mode, index):
    source, target, name = f"{mode}-input", f"{mode}-output", f"{mode}-{index}"
    if mode == "librdkafka":
        return [sys.executable, PROGRAMS / "copier.py", cluster.bootstrap, source, index, target, mode, name, TRANSACTION_SIZE]
    arguments = ["--broker-list", cluster.bootstrap, "--input-topic", source, "--input-partition", index, "--output-topic", target]
    arguments += ["--consumer-group", mode, "--transactional-id", name, "--enable-random-aborts"]
    arguments += ["--transaction-size", TRANSACTION_SIZE, "--transaction-timeout", TRANSACTION_TIMEOUT_MS]
    if mode == "group":
        arguments += ["--group-mode", "--use-group-metadata"]
    return java.tool("TransactionalMessageCopier", *arguments)


class Copier:
    """The processes that have one transactional id, one after the other."""

    def __init__(self, trial, cluster, mode, index):
        self._command = command(cluster, mode, index)
        self._log = trial.folder / f"{mode}-{index}.log"
        self.process = self._start()

    def _start(self):
        return Process(self._command, self._log, {"PYTHONPATH": str(downloads.confluent_kafka())})

    def replace(self):
        self.process.kill()
        self.process = self._start()

    def reports(self):
        """Returns the number of lines about progress. A copier prints one for each transaction."""
        return self.process.output().count('"ProcessLoop"')

    def has_finished(self):
        if self.process.exit_code() not in [None, 0]:
            raise Failure(f"a copier has failed: see {self._log.name}\n{self.process.output()[-2000:]}")
        return not self.process.is_running()


def copy(trial, cluster, mode):
    count = trial.scaled(RECORDS)
    chance = random.Random(f"{trial.options.seed} {mode}")
    source, target = f"{mode}-input", f"{mode}-output"
    for topic in [source, target]:
        cluster.create_topic(topic, PARTITIONS)
    with cluster.all_brokers_up:
        for partition in range(PARTITIONS):
            lines = "".join(f"{number}:{number}\n" for number in range(partition, count, PARTITIONS))
            kcat(cluster, "-P", "-t", source, "-p", str(partition), "-K", ":", "-X", "enable.idempotence=true", stdin=lines)

    copiers = [Copier(trial, cluster, mode, index) for index in range(PARTITIONS)]
    try:
        for _ in range(COPIER_KILLS):
            victim = chance.choice(copiers)
            wanted = victim.reports() + chance.randrange(5, 30)
            wait_until(lambda: victim.reports() >= wanted or victim.has_finished(), 300, "a copier makes progress")
            victim.replace()
        # The list makes each round ask all copiers, so that a failure is noticed at once.
        wait_until(lambda: all([copier.has_finished() for copier in copiers]), 900, "the copiers have finished")
    finally:
        for copier in copiers:
            copier.process.kill()

    copied = read_committed(cluster, target, count)
    expect_each_once(copied, count)
    for partition, numbers in copied.items():
        for origin in range(PARTITIONS):
            of_origin = [number for number in numbers if number % PARTITIONS == origin]
            expect(of_origin, sorted(of_origin), f"order in partition {partition} of the numbers from partition {origin}")
    stored = kcat(cluster, "-C", "-E", "-t", target, "-e", "-X", "isolation.level=read_uncommitted", "-f", "\n").count("\n")
    print(f"{mode}: {count} records committed, {stored - count} aborted, {COPIER_KILLS} kills of copiers", flush=True)
    expect(stored > count, True, "some records were aborted")


@needs(downloads.kafka, downloads.confluent_kafka, downloads.kcat)
def suite(trial):
    """Kafka's TransactionalMessageCopier and one with librdkafka, with random aborts and kills"""
    with trial.cluster() as cluster:
        for mode in trial.results.select(MODES, trial.options.only):
            with trial.test(mode):
                copy(trial, cluster, mode)
