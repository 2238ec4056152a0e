"""An application with Spring Kafka: retry topics with dead letters, and a listener that copies records in transactions."""

from collections import Counter

from .. import downloads, java
from ..processes import Failure, Process, expect, wait_until
from ..trial import needs
from .clients import kcat

PARTITIONS = 2
RECORDS = 60
ATTEMPTS = 3  # as in SpringOrders.java


def read(cluster, topic, isolation="read_committed"):
    output = kcat(cluster, "-C", "-t", topic, "-e", "-X", f"isolation.level={isolation}", "-X", "fetch.wait.max.ms=20")
    return sorted(map(int, output.split()))


def wait_for(application, condition, subject):
    def is_reached():
        if not application.is_running():
            raise Failure(f"the application has ended:\n{application.output()[-2000:]}")
        return condition()

    wait_until(is_reached, 300, subject)


def test_retries(cluster, application, numbers):
    """The listener fails a number as often as its remainder by 4 says."""

    def attempts():
        lines = application.output().splitlines()
        return Counter(int(line.split()[1]) for line in lines if line.startswith("attempt "))

    expected = Counter({number: min(number % 4 + 1, ATTEMPTS) for number in numbers})
    wait_for(application, lambda: attempts() >= expected, "the listener has had all attempts")
    hopeless = [number for number in numbers if number % 4 >= ATTEMPTS]
    wait_for(application, lambda: len(read(cluster, "orders-dlt")) >= len(hopeless), "all dead letters are written")

    expect(attempts() - expected, Counter(), "surplus attempts")
    for failures, topic in enumerate(["orders-retry-0", "orders-retry-1", "orders-dlt"], 1):
        expect(read(cluster, topic), [number for number in numbers if number % 4 >= failures], f"records of {topic}")


def test_transactions(cluster, application, numbers):
    """The listener fails once for each tenth number, after it has sent its copy."""
    wait_for(application, lambda: set(read(cluster, "receipts")) >= set(numbers), "all copies are committed")
    expect(read(cluster, "receipts"), numbers, "committed copies")
    expect(read(cluster, "receipts", "read_uncommitted"), sorted(numbers + numbers[::10]), "committed and aborted copies")


@needs(downloads.spring_application, downloads.kcat)
def suite(trial):
    """Spring Kafka's retry topics, dead letters and transactions"""
    numbers = list(range(trial.scaled(RECORDS)))
    with trial.cluster(auto_create_topics=False) as cluster:
        for topic in ["orders", "payments", "receipts"]:
            cluster.create_topic(topic, PARTITIONS)
        for topic in ["orders", "payments"]:
            kcat(cluster, "-P", "-t", topic, "-K", ":", "-X", "enable.idempotence=true", stdin="".join(f"{number}:{number}\n" for number in numbers))
        application = Process(java.command("SpringOrders", cluster.bootstrap, class_path=downloads.spring_application()), trial.folder / "spring.log")

        with trial.test("retry topics and dead letters"):
            test_retries(cluster, application, numbers)
        with trial.test("transactions"):
            test_transactions(cluster, application, numbers)
