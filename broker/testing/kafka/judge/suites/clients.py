"""Suites in which our own small programs drive other projects' clients."""

import json

from .. import PROGRAMS, downloads, processes
from ..clusters import Corelog
from ..processes import expect
from ..trial import needs
from . import kafka_python

CODECS = ["none", "gzip", "snappy", "lz4", "zstd"]
PARTITIONS = 4
LINES = [f"key-{number % 97}\tvalue-{number}" for number in range(2000)]
TEXT = "".join(f"{line}\n" for line in LINES)

# The tests of kafka-python that take little time, and cover producing, groups, transactions, times and administration.
SHORT_PYTHON_TESTS = "record_metadata|idempotent_producer$|commit_resume|offsets_for_time$|delete_(groups|records|topics)$|describe_configs|transactional_producer"


def kcat(cluster, *arguments, stdin=""):
    return processes.run([downloads.kcat(), "-b", cluster.bootstrap, "-q", "-m", "30", *arguments], stdin, seconds=60)


def kcat_produce(cluster, topic, codec):
    settings = ["-X", "enable.idempotence=true", "-X", "partitioner=murmur2_random", "-X", "batch.num.messages=100"]
    kcat(cluster, "-P", "-t", topic, "-K", "\t", "-X", f"compression.codec={codec}", *settings, stdin=TEXT)


def kcat_consume(cluster, topic):
    return kcat(cluster, "-C", "-t", topic, "-e", "-X", "check.crcs=true", "-X", "fetch.wait.max.ms=20", "-f", "%k\t%s\n")


def expect_lines(output):
    """All lines must be there once, and those of one key in their order. The sort is stable."""

    def by_key(lines):
        return sorted(lines, key=lambda line: line.partition("\t")[0])

    expect(len(output.splitlines()), len(LINES), "number of records")
    expect(by_key(output.splitlines()), by_key(LINES), "records")


def test_kcat(trial, cluster):
    for codec in CODECS:
        topic = f"from-kcat-{codec}"
        with trial.test(f"kcat to kcat, {codec}"):
            cluster.create_topic(topic, PARTITIONS)
            kcat_produce(cluster, topic, codec)
            expect_lines(kcat_consume(cluster, topic))
        if not isinstance(cluster, Corelog):
            continue
        with trial.test(f"kcat to corelog, {codec}"):
            expect_lines(cluster.native("consume", topic, "--with", "key"))
        with trial.test(f"corelog to kcat, {codec}"):
            topic = f"from-corelog-{codec}"
            cluster.native("topic", "create", topic, "--partitions", str(PARTITIONS))
            cluster.native("produce", topic, "--key-separator", "\t", "--compression", codec, stdin=TEXT)
            expect_lines(kcat_consume(cluster, topic))
    with trial.test("kcat creates a topic by producing"):
        kcat_produce(cluster, "automatic", "none")
        expect_lines(kcat_consume(cluster, "automatic"))
    with trial.test("kcat resumes in a group"):
        in_group = ["-G", "kcat", "-e", "-X", "auto.offset.reset=earliest", "-f", "%k\t%s\n", "from-kcat-none"]
        expect_lines(kcat(cluster, *in_group))
        kcat_produce(cluster, "from-kcat-none", "none")
        expect_lines(kcat(cluster, *in_group))


def test_transactions(trial, cluster):
    """kcat commits all records in one transaction, between two of kafkajs that are aborted."""
    topic = "transactions"

    def abort():
        processes.run(["node", PROGRAMS / "abort.js", cluster.bootstrap, topic], env={"NODE_PATH": str(downloads.kafkajs())})

    def read(isolation):
        return kcat(cluster, "-C", "-t", topic, "-e", "-X", f"isolation.level={isolation}", "-X", "fetch.wait.max.ms=20", "-f", "%k\t%s\n")

    with trial.test("kcat reads only committed transactions"):
        cluster.create_topic(topic, PARTITIONS)
        abort()
        kcat(cluster, "-P", "-t", topic, "-K", "\t", "-X", "transactional.id=kcat", stdin=TEXT)
        abort()
        # The markers follow the answer to a commit.
        processes.wait_until(lambda: read("read_committed").count("\n") >= len(LINES), 30, "the committed records are read")
        expect_lines(read("read_committed"))
        expect(read("read_uncommitted").count("aborted"), 2 * PARTITIONS, "number of aborted records")
    if isinstance(cluster, Corelog):
        with trial.test("corelog reads only committed transactions"):
            expect_lines(cluster.native("consume", topic, "--with", "key"))


def test_routing(trial, cluster):
    with trial.test("with a node for each shard, no request is forwarded"):
        cluster.create_topic("routed", PARTITIONS)
        kcat_produce(cluster, "routed", "none")
        expect_lines(kcat_consume(cluster, "routed"))

        for number in cluster.numbers:
            shards = json.loads(cluster.native("status", "--json", number=number))["shards"]
            expect({shard["counters"]["requests_forwarded"] for shard in shards}, {0}, f"requests that broker {number} has forwarded")


@needs(downloads.kcat, downloads.kafkajs, downloads.kafka_python)
def short(trial):
    """kcat with all codecs, transactions, kafkajs in a group, and a part of kafka-python's tests"""
    trial.results.read_known("kafka-python")
    with trial.cluster(default_partitions=PARTITIONS) as cluster:
        if isinstance(cluster, Corelog) and trial.options.nodes == "shards":
            test_routing(trial, cluster)
        test_kcat(trial, cluster)
        test_transactions(trial, cluster)
        with trial.test("kafkajs with unordered timestamps, in a group"):
            processes.run(["node", PROGRAMS / "kafkajs.js", cluster.bootstrap], env={"NODE_PATH": str(downloads.kafkajs())})
        kafka_python.run_tests(trial, cluster, SHORT_PYTHON_TESTS)


@needs(downloads.go_clients)
def go_clients(trial):
    """kafka-go and Sarama 1.38 produce with all codecs, and consume in a group"""
    program = downloads.go_clients()
    with trial.cluster() as cluster:
        for client in ["kafka-go", "sarama"]:
            with trial.test(client):
                cluster.create_topic(client, PARTITIONS)
                # A new cluster may still be in its first elections, and kafka-go does not retry a partition without a leader.
                cluster.wait_for_leaders(client)
                processes.run([program, client, cluster.bootstrap])
