"""MirrorMaker 2 copies a topic and a group's offsets from Kafka to the cluster under test, and another topic and group back."""

import sys

from .. import ROOT, downloads, java, processes
from ..processes import Process, expect, wait_until
from ..trial import needs
from .clients import kcat

GUIDE = ROOT / "broker/docs/kafka-clients.md"
PARTITIONS = 3
RECORDS = 3000
# MirrorMaker translates an offset by the nearest earlier pair that it has noted, and notes them less densely for older records.
REPEATED_PART_MAX = 0.5


def run_python(script, cluster, topic):
    return processes.run([sys.executable, "-c", script, cluster.bootstrap, topic], env={"PYTHONPATH": str(downloads.confluent_kafka())})


def fill(cluster, topic, count):
    """Every tenth record is a tombstone."""
    cluster.create_topic(topic, PARTITIONS)
    lines = "".join(f"key-{number}\t{f'value-{number}' if number % 10 else ''}\n" for number in range(count))
    kcat(cluster, "-P", "-t", topic, "-K", "\t", "-Z", "-H", f"origin={topic}", "-z", "zstd", "-X", "enable.idempotence=true", stdin=lines)


def append_aborted_record(cluster, topic):
    """A copy of this record would be one too many at the target."""
    script = (
        "import sys; from confluent_kafka import Producer\n"
        "producer = Producer({'bootstrap.servers': sys.argv[1], 'transactional.id': 'aborter'})\n"
        "producer.init_transactions(); producer.begin_transaction()\n"
        "producer.produce(sys.argv[2], key='aborted', value='aborted')\n"
        "producer.flush(); producer.abort_transaction()"
    )
    run_python(script, cluster, topic)


def read(cluster, topic):
    """Returns partition, offset, timestamp, headers, key, size and value of each record. The size of a tombstone is -1."""
    if f'"{topic}"' not in kcat(cluster, "-L"):
        return []
    return sorted(kcat(cluster, "-C", "-t", topic, "-e", "-X", "fetch.wait.max.ms=20", "-f", "%p %o %T %h %k %S %s\n").splitlines())


def consume_first(cluster, topic, count):
    """Reads `count` records in the topic's group, and commits exactly those. Returns the keys."""
    # `kcat -c` does not serve: as it closes, it may commit the offset of a transaction's marker behind unread records.
    script = (
        "import sys; from confluent_kafka import Consumer\n"
        "consumer = Consumer({'bootstrap.servers': sys.argv[1], 'group.id': sys.argv[2] + '-readers',\n"
        "    'auto.offset.reset': 'earliest', 'enable.auto.commit': False})\n"
        "consumer.subscribe([sys.argv[2]])\n"
        f"for _ in range({count}): print(consumer.poll().key().decode())\n"
        "consumer.commit(asynchronous=False); consumer.close()"
    )
    return run_python(script, cluster, topic).split()


def consume_rest(cluster, topic):
    """Reads in the topic's group up to the end. Returns the keys."""
    return kcat(cluster, "-G", f"{topic}-readers", "-X", "auto.offset.reset=earliest", "-f", "%k\n", "-e", topic).split()


def committed_count(cluster, topic):
    """Returns the sum of the offsets of the topic's group."""
    script = (
        "import sys; from confluent_kafka import Consumer, TopicPartition\n"
        "consumer = Consumer({'bootstrap.servers': sys.argv[1], 'group.id': sys.argv[2] + '-readers'})\n"
        f"offsets = consumer.committed([TopicPartition(sys.argv[2], index) for index in range({PARTITIONS})], timeout=60)\n"
        "print(sum(max(0, partition.offset) for partition in offsets))"
    )
    return int(run_python(script, cluster, topic))


def settings_of_guide():
    block = GUIDE.read_text().split("```properties\n")[1].split("```")[0]
    return dict(line.split(" = ") for line in block.splitlines() if line and not line.startswith("#"))


def start_mirror_maker(trial, clusters):
    """Uses the settings that the guide prints, with the addresses, topics and replicas of these clusters, and shorter waits."""
    settings = settings_of_guide() | {"plugin.discovery": "service_load", "offset.flush.interval.ms": 500}
    for task in ["sync.group.offsets", "emit.checkpoints", "refresh.groups", "refresh.topics"]:
        settings[f"{task}.interval.seconds"] = 1

    for source, target in [list(clusters), list(clusters)[::-1]]:
        flow = f"{source}->{target}"
        settings |= {f"{source}.bootstrap.servers": clusters[source].bootstrap, f"{flow}.enabled": True}
        settings |= {f"{flow}.topics": f"from-{source}", f"{flow}.groups": f"from-{source}-readers"}
        settings[f"{flow}.offset-syncs.topic.replication.factor"] = clusters[source].replicas
        settings |= {f"{flow}.{name}": clusters[target].replicas for name in ["replication.factor", "checkpoints.topic.replication.factor", "heartbeats.topic.replication.factor"]}
        settings |= {f"{target}.{store}.storage.replication.factor": clusters[target].replicas for store in ["config", "offset", "status"]}

    file = java.write_properties(trial.folder / "mirror.properties", settings)
    return Process(java.command("org.apache.kafka.connect.mirror.MirrorMaker", file, class_path=downloads.mirror_maker()), trial.folder / "mirror.log")


def expect_copy(source, target, topic, count):
    originals = read(source, topic)
    expect(len(originals), count, "number of records at the source")
    wait_until(lambda: len(read(target, topic)) >= count, 300, "the target has all records")
    expect(sorted(set(read(target, topic)) ^ set(originals)), [], "records that only one cluster has")


def expect_group_to_go_on(source, target, topic, count):
    read_before = set(consume_first(source, topic, count * 9 // 10))
    goal = committed_count(source, topic) * (1 - REPEATED_PART_MAX)
    expect(goal > 0, True, "the group has committed at the source")
    wait_until(lambda: committed_count(target, topic) >= goal, 300, "the target has the offsets of the group")

    read_after = set(consume_rest(target, topic))
    expect(len(read_before | read_after), count, "records that the group has read in either cluster")
    repeated = len(read_before & read_after)
    expect(repeated <= len(read_before) * REPEATED_PART_MAX, True, f"the group repeats few records, and not {repeated}")


@needs(downloads.kafka, downloads.mirror_maker, downloads.kcat, downloads.confluent_kafka)
def suite(trial):
    """MirrorMaker 2 copies records and group offsets from Kafka, and back"""
    count = trial.scaled(RECORDS)
    with trial.cluster("kafka", brokers=1) as old, trial.cluster() as new:
        clusters = {"old": old, "new": new}
        for name, cluster in clusters.items():
            fill(cluster, f"from-{name}", count)
            append_aborted_record(cluster, f"from-{name}")
        start_mirror_maker(trial, clusters)

        for source, target, topic in [(old, new, "from-old"), (new, old, "from-new")]:
            with trial.test(f"records {topic}"):
                expect_copy(source, target, topic, count)
            with trial.test(f"group offsets {topic}"):
                expect_group_to_go_on(source, target, topic, count)
