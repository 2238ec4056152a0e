"""Kafka's verifiable producer and consumers, while brokers and consumers are killed.

The clients print each acknowledgment, record, assignment and commit. Afterwards those events are compared with the topic.
"""

import json
import random
import time
from collections import Counter

from .. import downloads, java
from ..faults import Faults
from ..history import check_topic
from ..processes import Failure, Process, expect, kill_all, wait_until
from ..trial import needs
from .clients import kcat

PARTITIONS = 12
CONSUMERS = 3
RECORDS_PER_SECOND = 100
SESSION_TIMEOUT_MS = 10_000


class Client:
    """A process whose output is a growing list of events."""

    def __init__(self, command, log):
        self.process = Process(command, log)
        self._events = []

    def events(self, *names):
        self._events += [json.loads(line) for line in self.process.new_lines() if line.startswith(b"{")]
        return [event for event in self._events if event["name"] in names]


class Workload:
    """A producer and consumers. `name` is that of the topic, the group and the group's protocol."""

    def __init__(self, trial, cluster, name):
        self._trial = trial
        self._cluster = cluster
        self.name = name
        self.all_consumers = []
        cluster.create_topic(name, PARTITIONS)
        # This tool turns retries off unless the file turns them on.
        settings = {"enable.idempotence": True, "retries": 2**31 - 1, "delivery.timeout.ms": 600_000, "max.block.ms": 600_000}
        arguments = ["--acks", "-1", "--throughput", RECORDS_PER_SECOND, "--repeating-keys", 1000]
        self.producer = self.start_tool("VerifiableProducer", "producer", settings, arguments)
        self._consumers = [self._add_consumer() for _ in range(CONSUMERS)]

    def start_tool(self, tool, name, settings, arguments):
        path = self._trial.folder / f"{self.name}-{name}"
        file = java.write_properties(path.with_suffix(".properties"), settings)
        common = ["--bootstrap-server", self._cluster.bootstrap, "--topic", self.name, "--command-config", file]
        return Client(java.tool(tool, *common, *arguments), path.with_suffix(".log"))

    def start_consumer(self):
        arguments = ["--group-id", self.name, "--group-protocol", self.name, "--verbose", "--reset-policy", "earliest"]
        settings = {"session.timeout.ms": SESSION_TIMEOUT_MS, "heartbeat.interval.ms": 1000} if self.name == "classic" else {}
        return self.start_tool("VerifiableConsumer", f"consumer-{len(self.all_consumers)}", settings, arguments)

    def _add_consumer(self):
        self.all_consumers.append(self.start_consumer())
        return self.all_consumers[-1]

    def kill_in_turn(self, victims, chance):
        """Kills and replaces a random "broker" or "consumer" for each of `victims`."""
        faults = Faults(self._cluster, chance, kept_topics=[], renewed_topics=[], partitions=PARTITIONS, await_progress=self.wait_for_progress)
        self.wait_for_progress()
        for victim in victims:
            time.sleep(chance.uniform(0, 0.5))
            if victim == "consumer":
                # No wait follows, so the next kill of a broker may hit the rebalance.
                index = chance.randrange(CONSUMERS)
                self._consumers[index].process.kill()
                self._consumers[index] = self._add_consumer()
                continue
            if self._cluster.replicas > 1 and chance.random() < 0.5:
                faults.kill_for_long()
            else:
                faults.kill_briefly()
            self.wait_for_progress()
        self.wait_for_progress()

    def _wait_until(self, condition, subject):
        def check():
            self._cluster.check_running()
            for client in self._consumers:
                if not client.process.is_running():
                    raise Failure(f"a consumer has ended: see {client.process.log.name}")
            return condition()

        wait_until(check, 300, subject)

    def consumer_events(self, name):
        return [event for client in self.all_consumers for event in client.events(name)]

    def wait_for_progress(self):
        """Waits until a record of each partition that is acknowledged from now on has been consumed."""
        known = len(self.producer.events("producer_send_success"))

        def has_progressed():
            new = {event["value"] for event in self.producer.events("producer_send_success")[known:]}
            return len({event["partition"] for event in self.consumer_events("record_data") if event["value"] in new}) == PARTITIONS

        self._wait_until(has_progressed, "all partitions make progress")

    def has_consumed(self, stored):
        last_offsets = {partition: offset for partition, offset in sorted(stored)}
        return set(last_offsets.items()) <= set(map(place, self.consumer_events("record_data")))

    def finish(self):
        """Stops the clients once everything is consumed. Returns the topic's values by partition and offset."""
        expect(self.producer.process.is_running(), True, "the producer runs")
        self.producer.process.stop(300)
        output = kcat(self._cluster, "-C", "-t", self.name, "-e", "-f", "%p %o %s\n")
        rows = [line.split() for line in output.splitlines()]
        stored = {(int(partition), int(offset)): value for partition, offset, value in rows}
        expect(len(stored), len(rows), "number of distinct offsets")
        self._wait_until(lambda: self.has_consumed(stored), "the consumers reach the end")
        for client in self._consumers:
            client.process.stop()
        return stored


def place(event):
    return event["partition"], event["offset"]


def check_producer(workload, stored):
    acknowledged = workload.producer.events("producer_send_success")
    expect(workload.producer.events("producer_send_error"), [], "failed sends")

    partitions = [[] for _ in range(PARTITIONS)]
    for (partition, _), value in sorted(stored.items()):
        partitions[partition].append(int(value))
    check_topic(workload.name, partitions, [int(event["value"]) for event in acknowledged])
    expect([event for event in acknowledged if stored.get(place(event)) != event["value"]], [], "records that are not at their acknowledged offset")


def check_consumers(workload, stored):
    consumed = workload.consumer_events("record_data")
    expect([event for event in consumed if stored.get(place(event)) != event["value"]], [], "consumed records that are not stored")
    expect(sorted(stored.keys() - set(map(place, consumed))), [], "skipped records")


def check_commits(workload):
    """A consumer that gets a partition must not start before an offset whose commit was acknowledged earlier."""
    commits = [event for event in workload.consumer_events("offsets_committed") if event["success"]]
    expect(bool(commits), True, "some commit succeeded")
    for client in workload.all_consumers:
        assigned_at = {}
        for event in client.events("partitions_assigned", "record_data"):
            if event["name"] == "partitions_assigned":
                assigned_at |= {assigned["partition"]: event["timestamp"] for assigned in event["partitions"]}
            elif (since := assigned_at.pop(event["partition"], None)) is not None:
                earlier = [place(offset) for commit in commits if commit["timestamp"] < since for offset in commit["offsets"]]
                committed = max((offset for partition, offset in earlier if partition == event["partition"]), default=0)
                if event["offset"] < committed:
                    raise Failure(f"{client.process.log.name} started at {place(event)}, although {committed} was committed")


def run_with_kills(trial, workload, broker_kills, consumer_kills):
    """Runs the workload to its end through these kills, in random order. Checks what holds for every kind of group."""
    chance = random.Random(f"{trial.options.seed} {workload.name}")
    victims = ["broker"] * broker_kills + ["consumer"] * consumer_kills
    chance.shuffle(victims)
    workload.kill_in_turn(victims, chance)
    stored = workload.finish()
    repeated = len(workload.consumer_events("record_data")) - len(stored)
    print(f"{workload.name}: kills {dict(Counter(victims))}, {len(stored)} records, {repeated} consumed again", flush=True)
    check_producer(workload, stored)
    check_consumers(workload, stored)


def run_protocol(trial, cluster, protocol):
    workload = Workload(trial, cluster, protocol)
    run_with_kills(trial, workload, trial.scaled(30), trial.scaled(10))
    check_commits(workload)


@needs(downloads.kafka, downloads.kcat)
def suite(trial):
    """a producer and three consumers with each group protocol, through 30 kills of brokers and 10 of consumers"""
    for protocol in trial.results.select(["classic", "consumer"], trial.options.only):
        with trial.test(protocol), trial.cluster(session_timeout_ms=SESSION_TIMEOUT_MS) as cluster:
            run_protocol(trial, cluster, protocol)
        kill_all()
