"""The smoke test of Kafka Streams: aggregations, joins and windows, whose results its driver verifies."""

import shutil

from .. import downloads, java
from ..processes import Failure, Process, kill_all
from ..trial import needs

TOPICS = "data echo fk max min min-suppressed min-raw dif sum sws-raw sws-suppressed cnt avg tagg".split()


def run_smoke_test(trial, cluster, guarantee):
    for topic in TOPICS:
        cluster.create_topic(topic, 2)
    settings = {"bootstrap.servers": cluster.bootstrap, "state.dir": trial.folder / "data" / "state", "processing.guarantee": guarantee}
    file = java.write_properties(trial.folder / f"{guarantee}.properties", settings)

    def start(role):
        command = java.command("org.apache.kafka.streams.tests.StreamsSmokeTest", file, role, class_path=downloads.kafka_of_streams())
        return Process(command, trial.folder / f"{guarantee}-{role}.log")

    application = start("process")
    driver = start("run")
    driver.wait(900)
    application.stop()
    if "SUCCESS" not in driver.output().splitlines():
        raise Failure(f"the driver did not print SUCCESS:\n{driver.output()[-1200:]}\nthe application:\n{application.output()[-1200:]}")


@needs(downloads.kafka_of_streams)
def suite(trial):
    """StreamsSmokeTest with at_least_once and with exactly_once_v2"""
    for guarantee in trial.results.select(["at_least_once", "exactly_once_v2"], trial.options.only):
        with trial.test(guarantee), trial.cluster() as cluster:
            run_smoke_test(trial, cluster, guarantee)
        kill_all()
        shutil.rmtree(trial.folder / "data")
