"""The smoke test of Kafka Streams: aggregations, joins and windows, whose results its driver verifies."""

from .. import downloads, java
from ..processes import Failure, Process
from ..trial import needs

TOPICS = "data echo fk max min min-suppressed min-raw dif sum sws-raw sws-suppressed cnt avg tagg".split()


@needs(downloads.kafka_of_streams)
def suite(trial):
    """StreamsSmokeTest with at_least_once"""
    with trial.cluster() as cluster, trial.test("at_least_once"):
        for topic in TOPICS:
            cluster.create_topic(topic, 2)
        settings = {"bootstrap.servers": cluster.bootstrap, "state.dir": trial.folder / "data" / "state", "processing.guarantee": "at_least_once"}
        file = java.write_properties(trial.folder / "streams.properties", settings)

        def start(role):
            command = java.command("org.apache.kafka.streams.tests.StreamsSmokeTest", file, role, class_path=downloads.kafka_of_streams())
            return Process(command, trial.folder / f"{role}.log")

        application = start("process")
        driver = start("run")
        driver.wait(900)
        application.stop()
        if "SUCCESS" not in driver.output().splitlines():
            raise Failure(f"the driver did not print SUCCESS:\n{driver.output()[-1200:]}\nthe application:\n{application.output()[-1200:]}")
