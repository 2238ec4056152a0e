"""Seven clients with default settings, through kills, network partitions and partition moves.

Each program in `programs/defaults/` has a `writer`, which sends rising numbers as keys and values, and a `reader` in a group.
They print the events of `judge/history.py`, and the file `stop` ends the writers. Each group begins with committed offsets of 0,
so a reader that falls back on its default reset policy skips records.
"""

import random
import re
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from .. import PROGRAMS, downloads, java, processes
from ..clusters import Cluster
from ..faults import Faults, private_network
from ..history import PARTITIONS, Events
from ..processes import Failure, Process, expect, wait_until
from ..trial import Trial, needs
from .clients import kcat
from .history import STALL_SECONDS_MAX, wait_for_progress

FAULTS = 50
KINDS = ["kill", "cut_from_brokers", "move_partitions", "cut_from_all", "kill_two"]
PROGRESS = {"writer": ("acknowledged", "writer"), "reader": ("read", "writer")}
IN_PYTHON: list[str | Path] = [sys.executable, PROGRAMS / "defaults" / "defaults.py"]

# A command and its environment.
type Program = tuple[Sequence[str | Path], dict[str, str]]


@dataclass(frozen=True)
class Client:
    """A library, and what its default producer promises."""

    program: Callable[[], Program]
    has_acks: bool = True
    is_idempotent: bool = False


CLIENTS = {
    "librdkafka": Client(lambda: ([*IN_PYTHON, "librdkafka"], {"PYTHONPATH": str(downloads.confluent_kafka())})),
    "java": Client(lambda: (java.command("Defaults", class_path=downloads.defaults_in_java()), {}), is_idempotent=True),
    "franz-go": Client(lambda: ([downloads.defaults_in_go(), "franz-go"], {}), is_idempotent=True),
    "sarama": Client(lambda: ([downloads.defaults_in_go(), "sarama"], {})),
    "kafka-go": Client(lambda: ([downloads.defaults_in_go(), "kafka-go"], {}), has_acks=False),
    "kafkajs": Client(lambda: (["node", PROGRAMS / "defaults" / "defaults.js"], {"NODE_PATH": str(downloads.kafkajs())})),
    "kafka-python": Client(lambda: ([*IN_PYTHON, "kafka-python"], {"PYTHONPATH": str(downloads.kafka_python())}), is_idempotent=True),
}


@dataclass(frozen=True)
class Outcome:
    """The numbers of one client after a run."""

    acknowledged: set[int]
    stored: Counter[int]
    read: set[int]

    def lost(self) -> list[int]:
        return sorted(self.acknowledged - self.stored.keys())

    def doubled(self) -> list[int]:
        return [number for number, count in self.stored.items() if count > 1]

    def check(self, client: Client) -> None:
        if client.has_acks:
            expect(self.lost(), [], "acknowledged numbers that are lost")
        if client.is_idempotent:
            expect(self.doubled(), [], "numbers that are stored twice")
        expect(sorted(self.stored.keys() - self.read), [], "numbers that the reader has skipped")
        expect(sorted(self.read - self.stored.keys()), [], "numbers that were read, and are not stored")

    def check_checker(self, client: Client) -> None:
        """Plants a loss and a skip, and fails unless `check` finds them."""
        planted = {"skipped": replace(self, read=self.read - {max(self.stored)})}
        if client.has_acks:
            planted["lost"] = replace(self, acknowledged=self.acknowledged | {-1})
        for complaint, faulty in planted.items():
            try:
                faulty.check(client)
            except Failure as failure:
                if complaint in str(failure):
                    continue
            raise Failure(f"the checker has missed a planted fault: {complaint}")


class Application:
    """The program of one client, with a topic and a group of its name."""

    def __init__(self, name: str, program: Program, cluster: Cluster, folder: Path) -> None:
        self.name = name
        self._cluster = cluster
        command, env = program
        self._process = Process([*command, cluster.bootstrap, name, folder], folder / f"{name}.log", env)
        self.events = Events(self._process, PROGRESS)

    def update(self) -> None:
        self.events.update()
        if not self._process.is_running():
            raise Failure(f"{self.name} has ended with {self._process.exit_code()}:\n{self._process.output()[-1500:]}")

    def _numbers(self, role: str, kind: str) -> set[int]:
        self.update()
        return set(self.events.numbers(role, kind))

    def _outcome(self) -> Outcome:
        read = self._numbers("reader", "read")
        stored = Counter(int(line) for line in kcat(self._cluster, "-C", "-t", self.name, "-e").split())
        return Outcome(self._numbers("writer", "acknowledged"), stored, read)

    def finish(self) -> Outcome:
        """Waits until the writer has stopped, and the reader has had time to reach the end."""
        wait_until(lambda: self._numbers("writer", "stopped"), STALL_SECONDS_MAX, f"the writer of {self.name} stops")
        deadline = time.monotonic() + STALL_SECONDS_MAX
        while (outcome := self._outcome()).stored.keys() - outcome.read and time.monotonic() < deadline:
            time.sleep(1)
        return outcome


def run_faults(trial: Trial, cluster: Cluster, applications: list[Application]) -> None:
    topics = [application.name for application in applications]
    faults = Faults(cluster, random.Random(trial.options.seed), topics, [], PARTITIONS, None)
    kinds = [fault for name in KINDS for fault in faults.all() if fault.__name__ == name and re.search(trial.options.faults, name)]
    wait_for_progress(cluster, applications)

    count = trial.scaled(FAULTS)
    for number in range(count):
        fault = kinds[number % len(kinds)]
        print(f"{time.strftime('%H:%M:%S')} fault {number + 1} of {count}: {fault.__name__}", flush=True)
        fault()
        seconds, last = wait_for_progress(cluster, applications)
        if seconds > 10:
            print(f"  progress after {seconds:.1f} s, last {', '.join(last)}", flush=True)


@needs(downloads.kcat, downloads.nftables, downloads.confluent_kafka)
def suite(trial: Trial) -> None:
    """seven clients with default settings produce and consume through 50 kills, partitions and moves"""
    # The downloads need the network.
    programs = {name: CLIENTS[name].program() for name in trial.results.select(list(CLIENTS), trial.options.only)}

    with private_network(), trial.cluster(brokers=3, auto_create_topics=False, own_groups=True) as cluster:
        for name in programs:
            cluster.create_topic(name, PARTITIONS)
            cluster.wait_for_leaders(name)
            processes.run([*IN_PYTHON, "prepare", cluster.bootstrap, name, trial.folder], env={"PYTHONPATH": str(downloads.confluent_kafka())})
        applications = [Application(name, program, cluster, trial.folder) for name, program in programs.items()]
        with trial.test("every client goes on"):
            run_faults(trial, cluster, applications)

        (trial.folder / "stop").touch()
        for application in applications:
            with trial.test(f"records of {application.name}"):
                outcome = application.finish()
                failed = len(application.events.numbers("writer", "failed"))
                counts = f"{len(outcome.acknowledged)} acknowledged, {failed} failed, {len(outcome.lost())} lost, {len(outcome.doubled())} doubled"
                print(f"{application.name}: {counts}", flush=True)
                outcome.check(CLIENTS[application.name])
                outcome.check_checker(CLIENTS[application.name])
