"""One run of one suite: its options, its folder and its results."""

from contextlib import contextmanager

from .clusters import Corelog, Kafka, Layout
from .killer import Killer
from .processes import Failure
from .results import FAILED, PASSED

# A suite's clusters have this many ports each. Other listeners follow after the last cluster.
CLUSTER_PORTS = 100
CLUSTERS_AT_ONCE_MAX = 3


class Trial:
    def __init__(self, options, folder, results):
        self.options = options
        self.folder = folder
        self.results = results
        self._clusters_started = 0

    def scaled(self, count):
        return max(1, round(count * self.options.scale))

    def spare_port(self, index):
        return self.options.port + CLUSTERS_AT_ONCE_MAX * CLUSTER_PORTS + index

    @contextmanager
    def cluster(self, product=None, **layout):
        """Runs a cluster as the options describe it. `layout` overrides them. The suite fails if a broker ends by itself."""
        product = product or self.options.against
        first_port = self.options.port + self._clusters_started % CLUSTERS_AT_ONCE_MAX * CLUSTER_PORTS
        layout = Layout(**{"brokers": self.options.brokers, "nodes": self.options.nodes, "secure": self.options.secure, "first_port": first_port} | layout)
        name = product + (f"-run{self._clusters_started + 1}" if self._clusters_started else "")
        self._clusters_started += 1
        cluster = Kafka(name, self.folder, layout) if product == "kafka" else Corelog(name, self.folder, layout, self.options.corelogd)
        cluster.start()
        period = self.options.kill_every
        killer = Killer(cluster, period, self.options.seed) if period else None
        try:
            yield cluster
        finally:
            if killer:
                killer.stop()
            cluster.kill()

    @contextmanager
    def test(self, name):
        """Counts the block as a test, which fails by raising `Failure`."""
        try:
            yield
        except Failure as failure:
            self.results.add(name, FAILED, str(failure))
        else:
            self.results.add(name, PASSED)


def needs(*downloads):
    """Names a suite's downloads, for `--fetch`. They are also made before the suite starts a broker."""

    def decorate(suite):
        def run(trial):
            for download in downloads:
                download()
            suite(trial)

        run.downloads = downloads
        run.__doc__ = suite.__doc__
        return run

    return decorate
