"""Kills the brokers of a cluster in the background, while a suite runs."""

import random
import threading
import time

from .processes import Failure

# A broker stays away for up to this long. So some return before the others have noticed, and some after a failover.
ABSENCE_SECONDS_MAX = 5


class Killer:
    """Kills one random broker with SIGKILL in each period, and starts it again."""

    def __init__(self, cluster, period_seconds, seed):
        self._cluster = cluster
        self._period_seconds = period_seconds
        self._chance = random.Random(seed)
        self._kills = 0
        self._failure = None
        self._is_stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self):
        cluster = self._cluster
        # The first kill comes early, so that it also hits short tests.
        next_kill = time.monotonic() + self._chance.uniform(0.2, 0.5) * self._period_seconds
        try:
            while not self._is_stopping.wait(max(0, next_kill - time.monotonic())):
                next_kill = time.monotonic() + self._period_seconds
                number = self._chance.choice(cluster.numbers)
                with cluster.all_brokers_up:
                    cluster.kill_broker(number)
                    self._kills += 1
                    self._is_stopping.wait(self._chance.uniform(0, ABSENCE_SECONDS_MAX))
                    cluster.start_broker(number)
                    cluster.wait_until_complete()
        except Exception as failure:
            self._failure = failure

    def stop(self):
        """Returns when all brokers run again."""
        self._is_stopping.set()
        self._thread.join()
        print(f"{self._kills} kills of brokers", flush=True)
        if self._failure:
            raise Failure(f"the kills have ended early: {self._failure}") from self._failure
