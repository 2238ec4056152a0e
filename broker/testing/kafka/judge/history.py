"""The events of one client library's applications, and the checks of their history.

A program in `programs/history/` runs these *roles* with default settings. A record is a number, in the partition of its remainder.

| Role | Does | Topic |
| --- | --- | --- |
| `numbers` | writes with an idempotent producer | `numbers` |
| `transactions` | writes three numbers in each transaction, and aborts some | `transactions` |
| `copies` | copies `numbers` exactly once, in a group | `copies` |
| `classic`, `incremental`, `share` | read in a group of that kind | `numbers` |
| `renewed`, `renewed-reader` | write and read a topic that is deleted and created again | `renewed` |

The program prints lines `event ROLE KIND VALUE`. Two files are its *signals*: while `join` exists, each group on `numbers` has a
second member, and `stop` ends the producers.
"""

from collections import Counter, defaultdict
from dataclasses import dataclass

from .processes import Failure, expect

PARTITIONS = 6
TOPICS = ["numbers", "transactions", "copies", "renewed"]
WRITERS = ["numbers", "transactions", "renewed"]
READERS = ["classic", "incremental", "share"]

# For each role: the kind of its events that shows progress, and the role that has written those numbers.
PROGRESS = (
    {role: ("acknowledged", role) for role in WRITERS}
    | {role: ("read", "numbers") for role in READERS}
    | {"copies": ("acknowledged", "numbers"), "renewed-reader": ("read", "renewed")}
)


class Events:
    """Follows the output of a running program. `progress` has its roles, in the form of `PROGRESS`."""

    def __init__(self, process, progress=PROGRESS):
        self._process = process
        self._progress = progress
        self._numbers = defaultdict(list)
        self._highest = defaultdict(lambda: [-1] * PARTITIONS)

    def update(self):
        """Reads the new lines. Fails if a client has died."""
        for line in self._process.new_lines():
            if line.startswith(b"event "):
                self._add(*line.decode().split(maxsplit=3)[1:])

    def _add(self, role, kind, value):
        if kind == "fatal":
            raise Failure(f"{self._process.log.stem}: the role {role} has died of {value}")
        number = int(value)
        self._numbers[role, kind].append(number)
        highest = self._highest[role, kind]
        highest[number % PARTITIONS] = max(highest[number % PARTITIONS], number)

    def numbers(self, role, kind):
        return self._numbers[role, kind]

    def all(self):
        return self._numbers

    def mark(self):
        """The highest acknowledged number of each writer."""
        return {writer: max(self._highest[writer, "acknowledged"]) for _, writer in self._progress.values()}

    def stalled_since(self, mark):
        """The roles that lack a number above the mark in some partition, with those partitions."""
        stalled = {}
        for role, (kind, writer) in self._progress.items():
            if behind := [partition for partition, number in enumerate(self._highest[role, kind]) if number <= mark[writer]]:
                stalled[role] = behind
        return stalled


@dataclass
class History:
    """All that is known after a run."""

    events: dict  # numbers by role and kind
    stored: dict  # for each topic, its committed numbers; those of one partition are in their order

    def check(self):
        for topic, numbers in self.stored.items():
            partitions = [[number for number in numbers if number % PARTITIONS == partition] for partition in range(PARTITIONS)]
            check_topic(topic, partitions, self.events[topic, "acknowledged"])
        expect(self.events["numbers", "failed"], [], "numbers that the producer has given up")
        self._check_transactions()

        numbers = set(self.stored["numbers"])
        expect(sorted(numbers - set(self.stored["copies"])), [], "numbers that the copier has skipped")
        for role in READERS:
            self._check_reader(role, numbers)

    def _check_transactions(self):
        stored = set(self.stored["transactions"])
        expect(sorted(stored & set(self.events["transactions", "aborted"])), [], "aborted numbers that are visible")
        sizes = Counter(number // 3 for number in stored)
        expect([transaction for transaction, size in sizes.items() if size != 3], [], "torn transactions")

    def _check_reader(self, role, numbers):
        read = set(self.events[role, "read"])
        expect(sorted(read - numbers), [], f"numbers that {role} has read, and that are not stored")
        expect(sorted(owed_to(role, numbers, read) - read), [], f"numbers that {role} has skipped")

    def with_planted_faults(self):
        """Yields a part of the expected complaint, and a history with one fault."""

        def stored(topic, numbers):
            return History(self.events, self.stored | {topic: numbers})

        numbers, copies, transactions = (self.stored[topic] for topic in ["numbers", "copies", "transactions"])
        last = max(numbers)
        yield "has lost", stored("numbers", [number for number in numbers if number != last])
        yield "twice", stored("copies", copies + copies[-1:])
        yield "out of order", stored("numbers", numbers[::-1])
        yield "torn", stored("transactions", transactions + [max(transactions) + 3 * PARTITIONS])
        yield "are visible", History(self.events | {("transactions", "aborted"): transactions[:1]}, self.stored)
        for role in READERS:
            read = [number for number in self.events[role, "read"] if number != last]
            yield f"{role} has skipped", History(self.events | {(role, "read"): read}, self.stored)


def check_topic(topic, partitions, acknowledged):
    """Checks a topic whose producer sends rising numbers. `partitions` has the stored numbers of each partition, in their order."""
    counts = Counter(number for numbers in partitions for number in numbers)
    expect([number for number, count in counts.items() if count > 1], [], f"numbers that {topic} has twice")
    expect(sorted(set(acknowledged) - counts.keys()), [], f"acknowledged numbers that {topic} has lost")
    for numbers in partitions:
        expect([later for earlier, later in zip(numbers, numbers[1:]) if later < earlier], [], f"numbers out of order in {topic}")


def owed_to(role, numbers, read):
    """The numbers that a reader must get. A share group begins at the end that each partition has when it joins."""
    if role != "share":
        return set(numbers)
    firsts = [min(number for number in read if number % PARTITIONS == partition) for partition in range(PARTITIONS)]
    return {number for number in numbers if number >= firsts[number % PARTITIONS]}
