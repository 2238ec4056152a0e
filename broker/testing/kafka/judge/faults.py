"""Faults for a cluster of Corelog or of Kafka. Most need three brokers. Each function returns when its fault is repaired."""

import ctypes
import os
import signal
import time
from contextlib import contextmanager

from . import processes
from .processes import Failure

CLONE_NEWNET = 0x4000_0000


@contextmanager
def private_network():
    """Moves this thread, and the processes that it starts, into a network namespace with loopback only. That needs root."""
    libc = ctypes.CDLL(None, use_errno=True)
    with open("/proc/thread-self/ns/net") as original:
        if libc.unshare(CLONE_NEWNET) != 0:
            raise Failure(f"cutting connections needs root, for a network namespace: {os.strerror(ctypes.get_errno())}")
        try:
            processes.run(["ip", "link", "set", "lo", "up"])
            yield
        finally:
            libc.setns(original.fileno(), CLONE_NEWNET)


class Faults:
    """For cuts, the cluster must run in a private network, with `Layout.own_groups`. `await_progress` returns when all clients have gone on."""

    def __init__(self, cluster, chance, kept_topics, renewed_topics, partitions, await_progress):
        self._await_progress = await_progress
        self._cluster = cluster
        self._chance = chance
        self._kept_topics = kept_topics
        self._renewed_topics = renewed_topics
        self._partitions = partitions

    def all(self):
        """The kinds of faults, each with its weight. A change of copies takes as long as ten others."""
        common = [self.kill, self.stop, self.kill_for_long, self.cut_from_brokers, self.renew_topics, self.pause_two, self.transfer, self.pause, self.cut_from_all, self.kill_two]
        if hasattr(self._cluster, "move_partition"):
            common.insert(3, self.move_partitions)
        return dict.fromkeys(common, 3) | {self.change_copies: 1}

    def _choose(self, count):
        return self._chance.sample(list(self._cluster.numbers), count)

    def _let_it_last(self):
        """Some faults end before the brokers have noticed them, and most after a failover."""
        time.sleep(self._chance.uniform(0.5, 6))

    def _restart(self, numbers, end_broker, wait):
        for number in numbers:
            end_broker(number)
        wait()
        for number in numbers:
            self._cluster.start_broker(number)
        self._cluster.wait_until_complete()

    def kill(self):
        self._restart(self._choose(1), self._cluster.kill_broker, self._let_it_last)

    def kill_for_long(self):
        """The broker returns only after all clients have gone on without it."""
        self._cluster.wait_until_complete()
        self._restart(self._choose(1), self._cluster.kill_broker, self._await_progress)

    def kill_briefly(self):
        """The broker is started again at once."""
        self._restart(self._choose(1), self._cluster.kill_broker, lambda: None)

    def kill_two(self):
        self._restart(self._choose(2), self._cluster.kill_broker, self._let_it_last)

    def stop(self):
        self._restart(self._choose(1), self._cluster.stop_broker, self._let_it_last)

    def _pause(self, numbers):
        for number in numbers:
            os.kill(self._cluster.pid(number), signal.SIGSTOP)
        self._let_it_last()
        for number in numbers:
            os.kill(self._cluster.pid(number), signal.SIGCONT)

    def pause(self):
        self._pause(self._choose(1))

    def pause_two(self):
        self._pause(self._choose(2))

    def _cut(self, number, own_ports):
        """Drops the packets to and from these ports of a broker, and all packets that it sends to other brokers."""
        cluster = self._cluster
        own = ", ".join(map(str, own_ports))
        others = ", ".join(str(port) for other in cluster.numbers if other != number for port in cluster.inner_ports(other))

        # Only the sender's side knows the process. But a packet that is dropped there is an error for it, and not a silence.
        rules = f"""table inet cut {{
            chain sent {{
                type filter hook output priority 0
                meta skgid {cluster.group(number)} tcp dport {{ {others} }} meta mark set 1
                tcp dport {{ {own} }} meta mark set 1
                tcp sport {{ {own} }} meta mark set 1
            }}
            chain received {{
                type filter hook input priority 0
                meta mark 1 drop
            }}
        }}
        """
        processes.run(["nft", "--file", "-"], rules)
        self._let_it_last()
        processes.run(["nft", "delete", "table", "inet", "cut"])

    def cut_from_brokers(self):
        (number,) = self._choose(1)
        self._cut(number, self._cluster.inner_ports(number))

    def cut_from_all(self):
        (number,) = self._choose(1)
        self._cut(number, [*self._cluster.inner_ports(number), self._cluster.port(number)])

    def transfer(self):
        self._cluster.wait_until_complete()
        self._cluster.transfer_leaders(self._chance)

    def move_partitions(self):
        """Moves one partition of each topic to another lane."""
        self._cluster.wait_until_complete()
        partition = self._chance.randrange(self._partitions)
        for topic in self._kept_topics:
            self._cluster.move_partition(topic, partition, self._chance)

    def change_copies(self):
        self._cluster.wait_until_complete()
        self._cluster.set_copies(1, self._chance)
        self._let_it_last()
        self._cluster.set_copies(3, self._chance)

    def renew_topics(self):
        self._cluster.wait_until_complete()
        for topic in self._renewed_topics:
            self._cluster.delete_topic(topic)
            self._cluster.create_topic(topic, self._partitions)
