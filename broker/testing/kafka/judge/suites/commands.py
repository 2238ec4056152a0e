"""Kafka's own commands. The tests build on each other, in the order in which an operator would type them."""

import json
import re

from .. import downloads, java, processes
from ..processes import Failure, Process, expect, wait_until
from ..trial import needs
from .clients import kcat

GROUPS = "consumer.group.ConsumerGroupCommand"
SHARE_GROUPS = "consumer.group.ShareGroupCommand"


class Commands:
    def __init__(self, trial, cluster):
        self._trial = trial
        self._cluster = cluster

    def line(self, tool, arguments):
        return java.tool(tool, "--bootstrap-server", self._cluster.bootstrap, *arguments.split())

    def output(self, tool, arguments):
        # Several commands report an error with exit code 0, so the tests go by the output alone.
        return processes.run(self.line(tool, arguments), may_fail=True)

    def check(self, name, tool, arguments, *patterns, absent=r"Exception|Error"):
        """A test: the output matches all patterns, and does not match `absent`."""
        with self._trial.test(name):
            output = self.output(tool, arguments)
            for pattern in patterns:
                if not re.search(pattern, output, re.MULTILINE):
                    raise Failure(f"{tool} {arguments} did not print {pattern}:\n{output[:2000]}")
            if absent and re.search(absent, output, re.MULTILINE):
                raise Failure(f"{tool} {arguments} printed {absent}:\n{output[:2000]}")


def test_topics(check, cluster):
    tool, replicas = "TopicCommand", cluster.replicas
    create = f"--create --topic orders --partitions 2 --replication-factor {replicas} --config retention.ms=86400000"
    check("create a topic", tool, create, "Created topic orders")
    check("create it again", tool, create, "already exists", absent=None)
    check("add partitions", tool, "--alter --topic orders --partitions 3")
    nodes = ",".join([r"\d+"] * replicas)
    summary = rf"PartitionCount: 3\s+ReplicationFactor: {replicas}\s+Configs: .*retention.ms=86400000"
    check("describe a topic", tool, "--describe --topic orders", summary, rf"Partition: 2\s+Leader: \d+\s+Replicas: {nodes}\s+Isr: {nodes}\s")
    check("list topics", tool, "--list", "^orders$", absent="__groups|Exception")
    check("no partition lacks replicas", tool, "--describe --under-replicated-partitions", absent="orders|Exception")


def test_replicas(trial, commands, cluster):
    check, quorum = commands.check, "MetadataQuorumCommand"
    check("describe features", "FeatureCommand", "describe", r"metadata.version\s.*FinalizedVersionLevel: 4\.\d")
    check("describe the quorum", quorum, "describe --status", r"^LeaderId:\s+\d+", r"^MaxFollowerLag:\s+0", r'^CurrentVoters:\s+\[\{"id": \d+')
    check("describe the quorum's members", quorum, "describe --replication", r"^\d+\s.*\sLeader")
    for kind in ["preferred", "unclean"]:
        election = f"--election-type {kind} --topic orders --partition 0"
        check(f"{kind} election", "LeaderElectionCommand", election, "Valid replica already elected|Successfully completed")

    nodes = []
    with trial.test("the replicas are known"):
        described = commands.output("TopicCommand", "--describe --topic orders")
        nodes = [int(node) for node in re.search(r"Replicas: ([\d,]+)", described)[1].split(",")]
    if not nodes:
        return

    def reassign(name, action, replicas, *patterns, **options):
        file = trial.folder / "reassignment.json"
        file.write_text(json.dumps({"version": 1, "partitions": [{"topic": "placed", "partition": 0, "replicas": replicas}]}))
        check(name, "reassign.ReassignPartitionsCommand", f"--{action} --reassignment-json-file {file}", *patterns, **options)

    check("assign a replica", "TopicCommand", f"--create --topic placed --replica-assignment {nodes[0]}", "Created topic placed")
    check("the assigned node leads", "TopicCommand", "--describe --topic placed", rf"Leader: {nodes[0]}\s+Replicas: {nodes[0]}\s")
    reassign("reassign to another leader", "execute", nodes[-1:], "Successfully started")
    reassign("verify the reassignment", "verify", nodes[-1:], "placed-0 is completed")
    reassign("raise the replication factor", "execute", nodes[::-1], "Successfully started")
    check("the factor is raised", "TopicCommand", "--describe --topic placed", rf"ReplicationFactor: {len(nodes)}\s")
    check("list reassignments", "reassign.ReassignPartitionsCommand", "--list", "No partition reassignments found")
    check("delete the assigned topic", "TopicCommand", "--delete --topic placed")


def test_configs(check):
    tool, topic = "ConfigCommand", "--entity-type topics --entity-name orders"
    alter = f"{topic} --alter --add-config max.message.bytes=500000,segment.ms=3600000 --delete-config retention.ms"
    check("alter configs", tool, alter, "Completed updating config")
    check("describe set configs", tool, f"{topic} --describe", "^  max.message.bytes=500000 ", "^  segment.ms=3600000 ", absent="^  retention.ms|Exception")
    check("describe all configs", tool, f"{topic} --describe --all", "^  cleanup.policy=delete ", "^  message.timestamp.type=CreateTime ")
    check("refuse an unknown config", tool, f"{topic} --alter --add-config no.such=1", "InvalidConfigurationException|Unknown topic config", absent=None)
    check("describe the brokers' configs", tool, "--entity-type brokers --describe --all", "^  auto.create.topics.enable=true ")


def test_offsets(check, cluster, folder):
    for partition in range(3):
        kcat(cluster, "-P", "-t", "orders", "-p", str(partition), stdin="record\n" * (100 + partition))
    check("latest offsets", "GetOffsetShell", "--topic orders", "^orders:0:100$", "^orders:2:102$")
    check("offsets by time", "GetOffsetShell", "--topic orders --time 1000", "^orders:1:0$")
    file = folder / "delete.json"
    partitions = [{"topic": "orders", "partition": 0, "offset": 40}, {"topic": "orders", "partition": 1, "offset": -1}]
    file.write_text(json.dumps({"version": 1, "partitions": partitions}))
    check("delete records", "DeleteRecordsCommand", f"--offset-json-file {file}", r"orders-0\s+low_watermark: 40$", r"orders-1\s+low_watermark: 101$")
    check("earliest offsets", "GetOffsetShell", "--topic orders --time earliest", "^orders:0:40$", "^orders:1:101$", "^orders:2:0$")
    check("log directories", "LogDirsCommand", "--describe --topic-list orders", r'"partition":"orders-2","size":[1-9]')


def test_group(trial, commands, protocol):
    def check(name, arguments, *patterns):
        commands.check(f"{name}, {protocol}", GROUPS, arguments, *patterns)

    group = f"--group {protocol}"
    settings = {"group.protocol": protocol, "client.id": "console", "auto.commit.interval.ms": 200}
    file = java.write_properties(trial.folder / f"{protocol}.properties", settings)
    line = commands.line("consumer.ConsoleConsumer", f"--topic orders {group} --from-beginning --command-config {file}")
    consumer = Process(line, trial.folder / f"console-{protocol}.log")
    with trial.test(f"console consumer, {protocol}"):
        wait_until(lambda: consumer.output().count("record\n") >= 162, 120, "the records that were not deleted are read")
        expect(consumer.output().count("record\n"), 162, "number of records")
    check("list groups", "--list --state --type", rf"(?i)^{protocol}\s+{protocol}\s+Stable")
    check("describe a group", f"--describe {group}", rf"^{protocol}\s+orders\s+2\s+102\s+102\s+0\s+\S+\s+/127.0.0.1\s+console")
    check("describe members", f"--describe {group} --members --verbose", r"console\s+3\s.*orders:0,1,2")
    commands.check(f"keep a group with members, {protocol}", GROUPS, f"--delete {group}", "GroupNotEmptyException", absent=None)
    consumer.stop()
    check("state of an empty group", f"--describe {group} --state", r"Empty\s+0")
    check("reset offsets", f"--reset-offsets {group} --topic orders:2 --shift-by -30 --execute", r"orders\s+2\s+72")
    check("lag after the reset", f"--describe {group}", r"orders\s+2\s+72\s+102\s+30\s")
    check("delete offsets", f"--delete-offsets {group} --topic orders:0", r"orders\s+0\s+Successful")
    check("delete a group", f"--delete {group}", "was successful")


def test_share_group(trial, commands):
    def check(name, arguments, *patterns):
        commands.check(f"{name}, share", SHARE_GROUPS, arguments, *patterns)

    configs = "--entity-type groups --entity-name workers"
    commands.check("alter a group's configs", "ConfigCommand", f"{configs} --alter --add-config share.auto.offset.reset=earliest", "Completed")
    commands.check("describe a group's configs", "ConfigCommand", f"{configs} --describe", "^  share.auto.offset.reset=earliest ")
    line = commands.line("consumer.ConsoleShareConsumer", "--topic orders --group workers --command-property client.id=console")
    consumer = Process(line, trial.folder / "console-share.log")
    with trial.test("console share consumer"):
        wait_until(lambda: consumer.output().count("record\n") >= 162, 120, "the records that were not deleted are read")
        expect(consumer.output().count("record\n"), 162, "number of records")
    check("list groups", "--list --state", r"^workers\s+Stable")
    check("describe members", "--describe --group workers --members", r"console\s.*orders:0,1,2")
    commands.check("keep a group with members, share", SHARE_GROUPS, "--delete --group workers", "GroupNotEmptyException", absent=None)
    consumer.stop()
    check("describe a group", "--describe --group workers", r"^workers\s+orders\s+2\s+102\s+0")
    check("reset offsets", "--reset-offsets --group workers --topic orders --to-earliest --execute", r"orders\s+0\s+40")
    check("lag after the reset", "--describe --group workers", r"^workers\s+orders\s+0\s+40\s+60")
    check("delete offsets", "--delete-offsets --group workers --topic orders", r"orders\s+Successful")
    check("delete a group", "--delete --group workers", "was successful")


def open_transaction(trial, cluster, name):
    """Leaves a transaction with one record open in the topic "payments"."""
    command = java.command("Transactions", cluster.bootstrap, "payments", name, class_path=downloads.transactions())
    producer = Process(command, trial.folder / f"{name}.log")
    wait_until(lambda: "open" in producer.output().splitlines(), 120, f"the transaction of {name} is open")
    producer.kill()


def test_transactions(trial, commands, cluster):
    def check(name, arguments, *patterns, **options):
        commands.check(name, "TransactionsCommand", arguments, *patterns, **options)

    partition = "--topic payments --partition 0"
    cluster.create_topic("payments", 1)
    kcat(cluster, "-P", "-t", "payments", "-X", "transactional.id=done", stdin="first\n")
    for name in ["stuck", "forgotten"]:
        open_transaction(trial, cluster, name)
    kcat(cluster, "-P", "-t", "payments", stdin="last\n")

    def read_committed():
        return kcat(cluster, "-C", "-t", "payments", "-e", "-X", "isolation.level=read_committed").split()

    with trial.test("an open transaction holds readers back"):
        expect(read_committed(), ["first"], "committed records")
    check("list transactions", "list", r"^done\s+\d+\s+\d+\s+CompleteCommit", r"^stuck\s+\d+\s+\d+\s+Ongoing", r"^forgotten\s.*Ongoing")
    check("list transactions by pattern", "list --transactional-id-pattern st.* --duration-filter 0", "^stuck", absent="^done|^forgotten|Exception")
    check("describe a transaction", "describe --transactional-id stuck", r"^\d+\s+stuck\s+\d+\s+0\s+Ongoing\s+600000\s+\d+\s+\d+\s+payments-0")
    # The record and the marker of the first transaction have the offsets 0 and 1.
    check("describe producers", f"describe-producers {partition}", *(rf"^\d+\s+0\s+-?\d+\s+0\s+\d+\s+{start}\s*$" for start in ["None", 2, 3]))
    check("no transaction hangs", "find-hanging --topic payments --max-transaction-timeout 0", "^Topic", absent="^payments|Exception")
    check("abort a transaction", f"abort {partition} --start-offset 2", absent=r"\S")
    check("terminate a transaction", "forceTerminateTransaction --transactionalId forgotten", absent="Exception|ERROR")
    with trial.test("readers go on behind the aborted transactions"):
        wait_until(lambda: read_committed() == ["first", "last"], 30, "the last record is read")


@needs(downloads.kafka, downloads.transactions, downloads.kcat)
def suite(trial):
    """Kafka's commands for topics, replicas, leaders, the quorum, features, configs, offsets, log directories, deleting records, groups, share groups and transactions"""
    with trial.cluster() as cluster:
        commands = Commands(trial, cluster)
        check = commands.check
        check("versions", "BrokerApiVersionsCommand", "", r"Produce\(0\): 0 to 13", r"ConsumerGroupHeartbeat\(68\): 0 to 1")
        test_topics(check, cluster)
        test_replicas(trial, commands, cluster)
        test_configs(check)
        test_offsets(check, cluster, trial.folder)
        for protocol in ["classic", "consumer"]:
            test_group(trial, commands, protocol)
        test_share_group(trial, commands)
        test_transactions(trial, commands, cluster)
        check("delete a topic", "TopicCommand", "--delete --topic orders")
        check("the topic is gone", "TopicCommand", "--list", absent="orders|Exception")
