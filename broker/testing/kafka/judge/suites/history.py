"""Applications on librdkafka, Java's client and franz-go, through a series of faults. Afterwards their history is checked."""

import random
import re
import sys
import time

from .. import PROGRAMS, downloads, java
from ..faults import Faults, private_network
from ..history import PARTITIONS, READERS, TOPICS, WRITERS, Events, History, owed_to
from ..processes import Failure, Process, wait_until
from ..trial import needs
from .clients import kcat

FAULTS = 100
# A client that has not gone on after this time hangs. The limit stays below the five minutes after which clients refresh
# their metadata anyway, since that would hide a hang.
STALL_SECONDS_MAX = 180

# The command and the environment of each library's program.
LIBRARIES = {
    "librdkafka": lambda: ([sys.executable, PROGRAMS / "history" / "history.py"], {"PYTHONPATH": str(downloads.confluent_kafka())}),
    "java": lambda: (java.command("History", class_path=downloads.history_in_java()), {}),
    "franz-go": lambda: ([downloads.history_in_go()], {}),
}


class Applications:
    """The program of one library, with topics of its own."""

    def __init__(self, name, program, cluster, folder):
        self.name = name
        self._cluster = cluster
        for topic in TOPICS:
            cluster.create_topic(f"{name}-{topic}", PARTITIONS)

        command, env = program
        self._process = Process([*command, cluster.bootstrap, name, folder], folder / f"{name}.log", env)
        self.events = Events(self._process)

    def update(self):
        self.events.update()
        if not self._process.is_running():
            raise Failure(f"{self.name} has ended with {self._process.exit_code()}:\n{self._process.output()[-1500:]}")

    def remedies(self):
        """How often the program had to help its library, for a comparison between brokers."""
        restarts = sum(len(self.events.numbers(role, "restarted")) for role in ["transactions", "copies"])
        purges = sum(len(self.events.numbers(role, "purged")) for role in ["renewed", "renewed-reader"])
        return f"{restarts} new clients after a refused connection, and {purges} purges of a renewed topic"

    def _stored(self, topic):
        return [int(line) for line in kcat(self._cluster, "-C", "-t", f"{self.name}-{topic}", "-e").split()]

    def finish(self):
        """Returns the history, once the producers have stopped and the other roles have had time to reach the end."""

        def have_stopped():
            self.update()
            return all(self.events.numbers(role, "stopped") for role in WRITERS)

        wait_until(have_stopped, STALL_SECONDS_MAX, f"the producers of {self.name} stop")
        numbers = self._stored("numbers")

        def are_done():
            self.update()
            seen = {role: set(self.events.numbers(role, "read")) for role in READERS}
            have_read = all(owed_to(role, numbers, read) <= read for role, read in seen.items())
            return have_read and set(numbers) <= set(self._stored("copies"))

        # The checks say what is missing.
        deadline = time.monotonic() + STALL_SECONDS_MAX
        while not are_done() and time.monotonic() < deadline:
            time.sleep(1)

        self._process.kill()
        return History(self.events.all(), {"numbers": numbers, "transactions": self._stored("transactions"), "copies": self._stored("copies")})


def wait_for_progress(cluster, programs):
    """Waits until every role has handled a new number in every partition. Returns the time, and the roles that were last."""
    began = time.monotonic()
    for program in programs:
        program.update()
    marks = [program.events.mark() for program in programs]

    last = {}
    while True:
        cluster.check_running()
        stalled = {}
        for program, mark in zip(programs, marks):
            program.update()
            stalled |= {f"{program.name} {role}": partitions for role, partitions in program.events.stalled_since(mark).items()}

        seconds = time.monotonic() - began
        if not stalled:
            return seconds, list(last)
        if seconds > STALL_SECONDS_MAX:
            raise Failure(f"after {STALL_SECONDS_MAX} s, these roles are still stalled in these partitions: {stalled}")
        last = stalled
        time.sleep(0.1)


def dismiss_guests(programs, signal):
    """A member that leaves during a fault may stay in its group for 45 s, on any broker. So guests leave between faults."""
    counts = [len(program.events.numbers("guests", "left")) for program in programs]
    signal.unlink()

    def have_left():
        for program in programs:
            program.update()
        return all(len(program.events.numbers("guests", "left")) > count for program, count in zip(programs, counts))

    wait_until(have_left, STALL_SECONDS_MAX, "the second members have left")


def run_faults(trial, cluster, programs):
    chance = random.Random(trial.options.seed)
    renewed_topics = [f"{program.name}-renewed" for program in programs]
    kept_topics = [f"{program.name}-{topic}" for program in programs for topic in TOPICS if topic != "renewed"]
    weights = Faults(cluster, chance, kept_topics, renewed_topics, PARTITIONS, lambda: wait_for_progress(cluster, programs)).all()
    weights = {fault: weight for fault, weight in weights.items() if re.search(trial.options.faults, fault.__name__)}
    kinds = list(weights)
    join = trial.folder / "join"
    wait_for_progress(cluster, programs)

    # The first round has each kind once, so that a short run is varied too.
    count, longest = trial.scaled(FAULTS), 0
    for number in range(count):
        fault = kinds[number] if number < len(kinds) else chance.choices(kinds, weights.values())[0]
        has_guests = chance.random() < 0.5
        if has_guests:
            # A classic group rebalances within 3 s, so the fault may hit any step of that.
            join.touch()
            time.sleep(chance.uniform(0.2, 3))

        print(f"{time.strftime('%H:%M:%S')} fault {number + 1} of {count}: {fault.__name__}", end="", flush=True)
        try:
            fault()
            seconds, last = wait_for_progress(cluster, programs)
            print(f", progress after {seconds:.1f} s" + (f", last {', '.join(last)}" if seconds > 10 else ""), end="")
        finally:
            print(flush=True)

        longest = max(longest, seconds)
        if has_guests:
            dismiss_guests(programs, join)
            # If a client cannot send its leave, its partitions wait for the end of its session.
            wait_for_progress(cluster, programs)
    print(f"{count} faults; the slowest role went on {longest:.1f} s after a repair", flush=True)


def check_checker(history):
    for complaint, faulty in history.with_planted_faults():
        try:
            faulty.check()
        except Failure as failure:
            if complaint in str(failure):
                continue
        raise Failure(f"the checker has missed a planted fault: {complaint}")


@needs(downloads.kcat, downloads.nftables)
def suite(trial):
    """producers, copiers and groups of three libraries, through 100 faults of three brokers"""
    # The downloads need the network.
    commands = {name: LIBRARIES[name]() for name in trial.results.select(list(LIBRARIES), trial.options.only)}

    with private_network(), trial.cluster(brokers=3, auto_create_topics=False, own_groups=True) as cluster:
        programs = [Applications(name, command, cluster, trial.folder) for name, command in commands.items()]
        with trial.test("every client goes on"):
            run_faults(trial, cluster, programs)
        for program in programs:
            print(f"{program.name} has needed {program.remedies()}", flush=True)

        (trial.folder / "stop").touch()
        for program in programs:
            with trial.test(f"history of {program.name}"):
                history = program.finish()
                sizes = ", ".join(f"{len(numbers)} {topic}" for topic, numbers in history.stored.items())
                print(f"{program.name}: {sizes}", flush=True)
                history.check()
                check_checker(history)
