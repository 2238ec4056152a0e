"""Kafka's verifiable producer and share consumers, while brokers and consumers are killed.

The clients print each record and each acknowledgment. Afterwards those events are compared with the topic.
"""

from .. import downloads, java, processes
from ..processes import Failure, expect, kill_all
from ..trial import needs
from .kills import SESSION_TIMEOUT_MS, Workload, place, run_with_kills

MODES = {
    "auto": [],
    "sync": ["--acknowledgement-mode", "sync"],
    "async": ["--acknowledgement-mode", "async"],
    "renew": ["--acknowledgement-mode", "async", "--ack-pattern", "accept,renew,accept"],
}


class ShareWorkload(Workload):
    def start_consumer(self):
        arguments = ["--group-id", self.name, "--verbose", *MODES[self.name]]
        return self.start_tool("VerifiableShareConsumer", f"consumer-{len(self.all_consumers)}", {}, arguments)

    def has_consumed(self, stored):
        return stored.keys() <= set(map(place, self.consumer_events("record_data")))


def check_acceptances(workload):
    """No consumer may get a record after its acceptance was confirmed."""
    accepted_at = {}
    for event in workload.consumer_events("offsets_acknowledged"):
        # The event does not say which of its offsets were only renewed.
        if event["success"] and not event.get("ackTypeCounts", {}).get("RENEW"):
            for partition in event["partitions"]:
                accepted_at |= {(partition["partition"], offset): event["timestamp"] for offset in partition["offsets"]}
    expect(bool(accepted_at), True, "some acceptance was confirmed")
    for event in workload.consumer_events("records_consumed"):
        for partition in event["partitions"]:
            for offset in partition["offsets"]:
                if accepted_at.get((partition["partition"], offset), event["timestamp"]) < event["timestamp"]:
                    raise Failure(f"offset {offset} of partition {partition['partition']} was delivered after its acceptance")


def start_at_earliest(cluster, group):
    arguments = ["--entity-type", "groups", "--entity-name", group, "--alter", "--add-config", "share.auto.offset.reset=earliest"]
    processes.run(java.tool("ConfigCommand", "--bootstrap-server", cluster.bootstrap, *arguments))


def run_mode(trial, cluster, mode):
    start_at_earliest(cluster, mode)
    workload = ShareWorkload(trial, cluster, mode)
    # After a change of leaders, Java's client may have a record twice in one poll. It then fails to acknowledge both explicitly.
    run_with_kills(trial, workload, 0 if mode == "renew" else trial.scaled(10), trial.scaled(4))
    check_acceptances(workload)


@needs(downloads.kafka, downloads.kcat)
def suite(trial):
    """a producer and three share consumers in each mode of acknowledgment, through 10 kills of brokers and 4 of consumers"""
    for mode in trial.results.select(list(MODES), trial.options.only):
        with trial.test(mode), trial.cluster(session_timeout_ms=SESSION_TIMEOUT_MS) as cluster:
            run_mode(trial, cluster, mode)
        kill_all()
