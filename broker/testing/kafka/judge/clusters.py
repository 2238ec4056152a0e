"""Clusters of Corelog and of Kafka on loopback, a process per broker, with the same settings where both have them."""

import json
import threading
import tomllib
from dataclasses import dataclass, field

from . import java, processes, wire
from .processes import Failure, Process, wait_until

SHARDS = 2
EXIT_PORT_IN_USE = 68
FIRST_GROUP = 61_000


@dataclass
class Layout:
    brokers: int
    nodes: str
    first_port: int
    secure: bool = False  # only for Corelog, whose admin port is then open too
    own_groups: bool = False  # each broker runs with a group id of its own, by which a firewall can tell its packets; needs root
    keeps_leaders: bool = False  # no balancing of leaders, and no failover at a pause of a busy host
    default_partitions: int = 1
    auto_create_topics: bool = True
    session_timeout_ms: int = 45_000  # of members with the protocol `consumer`; classic members choose their own
    first_advertised_port: int | None = None  # for proxies in front of the brokers
    java_options: list = field(default_factory=lambda: java.QUICK_START)
    kafka_settings: dict = field(default_factory=dict)


class Cluster:
    """Brokers are numbered from 1. A subclass has `prepare`, `command`, `nodes_per_broker`, `inner_ports`, `transfer_leaders` and `set_copies`."""

    def __init__(self, name, folder, layout):
        self.name = name
        self.layout = layout
        self.numbers = range(1, layout.brokers + 1)
        self.replicas = min(layout.brokers, 3)
        self.bootstrap = ",".join(f"127.0.0.1:{self.advertised_port(number)}" for number in self.numbers)
        self.login = None
        self.all_brokers_up = threading.Lock()  # a `Killer` holds it while a broker is away
        self._folder = folder
        self._processes = {}
        self._partitions = {}
        self._port_retries = 3

    def port(self, number):
        return self.layout.first_port + 10 * number

    def advertised_port(self, number):
        first = self.layout.first_advertised_port
        return first + number - 1 if first else self.port(number)

    def inner_port(self, number):
        """Corelog's own protocol, or the traffic between Kafka's brokers."""
        return self.layout.first_port + 60 + number

    def group(self, number):
        return FIRST_GROUP + number

    def data(self, number):
        return self._folder / "data" / f"{self.name}-{number}"

    def settings_file(self, number):
        return self._folder / f"{self.name}-{number}.settings"

    def start(self):
        for number in self.numbers:
            if wire.count_nodes(self.port(number), self.login):
                raise Failure(f"another broker listens on port {self.port(number)}: choose other ports with --port")
            self.data(number).mkdir(parents=True)
            self.prepare(number)
        for number in self.numbers:
            self.start_broker(number)
        self.wait_until_complete()
        return self

    def start_broker(self, number):
        launcher = ["setpriv", f"--regid={self.group(number)}", "--keep-groups"] if self.layout.own_groups else []
        self._processes[number] = Process(launcher + self.command(number), self._folder / f"{self.name}-{number}.log")

    def kill_broker(self, number):
        self.check_running()
        self._processes.pop(number).kill()

    def stop_broker(self, number):
        self.check_running()
        self._processes.pop(number).stop()

    def kill(self):
        for number in list(self._processes):
            self.kill_broker(number)

    def check_running(self):
        for number, process in self._processes.items():
            if process.exit_code() == EXIT_PORT_IN_USE and self._port_retries > 0:
                # On a busy host, the kernel may release a killed broker's ports later than the new one waits for them.
                print(f"broker {number} found its port still in use, and is started again", flush=True)
                self._port_retries -= 1
                self.start_broker(number)
            elif not process.is_running():
                raise Failure(f"broker {number} of {self.name} has ended:\n{process.output()[-2000:]}")

    def wait_until_complete(self):
        def is_complete():
            self.check_running()
            nodes = self.layout.brokers * self.nodes_per_broker()
            return all(wire.count_nodes(self.port(number), self.login) == nodes for number in self.numbers)

        wait_until(is_complete, 300, f"every broker of {self.name} lists all nodes")

    def create_topic(self, name, partitions, configs=None):
        with self.all_brokers_up:
            wire.create_topic(self.port(1), self.login, name, partitions, configs or {})
        self._partitions[name] = partitions

    def wait_for_leaders(self, topic):
        def has_leaders():
            return all(wire.count_leaders(self.port(number), self.login, topic) == self._partitions[topic] for number in self.numbers)

        wait_until(has_leaders, 300, f"every broker of {self.name} names the leaders of {topic}")

    def delete_topic(self, name):
        wire.delete_topic(self.port(1), self.login, name)
        del self._partitions[name]

    def pid(self, number):
        return self._processes[number].pid()


class Corelog(Cluster):
    def __init__(self, name, folder, layout, corelogd):
        super().__init__(name, folder, layout)
        self._corelogd = corelogd
        self._keys = folder / f"{name}-keys"
        if layout.secure:
            self._keys.mkdir()
            processes.run([corelogd, "init", "127.0.0.1"], cwd=self._keys)
            self.login = self._login_of((self._keys / "admin.profile").read_text())

    def _login_of(self, profile):
        values = tomllib.loads(profile)
        return wire.Login(self._keys / "cluster" / "ca.pem", values["user"], values["password"])

    def add_user(self, name, *rights):
        """Returns the login of a new user. `rights` are options of `corelog user add`."""
        return self._login_of(self.native("user", "add", name, *rights))

    def admin_port(self, number):
        return self.layout.first_port + 70 + number

    def nodes_per_broker(self):
        return SHARDS if self.layout.nodes == "shards" else 1

    def inner_ports(self, number):
        return [self.inner_port(number)]

    def _lanes(self):
        # The exit code tells the cluster's health, and a busy host's disk may be reported as slow.
        status = self.native("cluster", "status", "--all", "--json", may_fail=True)
        return [lane["lane"] for lane in json.loads(status)["lanes"]]

    def transfer_leaders(self, chance):
        """Gives each lane a random leader."""
        for lane in self._lanes():
            self.native("cluster", "transfer", "--lane", lane, "--to", chance.choice(self.numbers))

    def move_partition(self, topic, partition, chance):
        """Moves a partition to a random lane, unless it has been in all of them."""
        lanes = self._lanes()
        for lane in chance.sample(lanes, len(lanes)):
            try:
                if json.loads(self.native("topic", "move", topic, "--partition", partition, "--to-lane", lane, "--json"))["moved"]:
                    return
            except Failure as failure:
                if "cannot return" not in str(failure):
                    raise

    def set_copies(self, count, _chance):
        self.native("cluster", "replicas", count, "--yes")

    def prepare(self, number):
        layout = self.layout
        settings = {
            "listen": f"127.0.0.1:{self.inner_port(number)}",
            "data": [str(self.data(number))],
            "shards": SHARDS,
            "admin.listen": "off",
            "kafka.listen": f"127.0.0.1:{self.port(number)}",
            "kafka.advertise": f"127.0.0.1:{self.advertised_port(number)}",
            "kafka.nodes": layout.nodes,
            "kafka.auto_create_topics": layout.auto_create_topics,
            "kafka.default_partitions": layout.default_partitions,
            "groups.session_timeout_ms": layout.session_timeout_ms,
            "groups.first_rebalance_delay_ms": 0,
        }
        if layout.secure:
            settings |= {"security.key": str(self._keys / "cluster" / "cluster.key"), "admin.listen": f"127.0.0.1:{self.admin_port(number)}"}
        if layout.brokers > 1:
            settings |= {
                "cluster.id": "5f0c6bb2e1d94c0b8a4c2f9d7e631a08",
                "cluster.broker": number,
                "cluster.rack": str(number),
                "cluster.brokers": [f"{other}@127.0.0.1:{self.inner_port(other)}" for other in self.numbers],
                "cluster.detect_ms": 2000,  # brokers and clients share the cores, so pauses are normal
            }
            if layout.keeps_leaders:
                settings |= {"cluster.balance_leaders": False, "cluster.detect_ms": 10_000}
        self.settings_file(number).write_text("".join(f"{name} = {json.dumps(value)}\n" for name, value in settings.items()))

    def command(self, number):
        return [self._corelogd, "--config", self.settings_file(number)]

    def native(self, *arguments, stdin="", number=1, may_fail=False):
        """Runs the command `corelog`, and returns its output."""
        env = {"CORELOG_BROKER": f"127.0.0.1:{self.inner_port(number)}"}
        if self.layout.secure:
            env["CORELOG_PROFILE"] = str(self._keys / "admin.profile")
        return processes.run([self._corelogd.with_name("corelog"), *arguments], stdin, env, may_fail=may_fail)


class Kafka(Cluster):
    def nodes_per_broker(self):
        return 1

    def controller_port(self, number):
        return self.layout.first_port + 70 + number

    def inner_ports(self, number):
        return [self.inner_port(number), self.controller_port(number)]

    def transfer_leaders(self, chance):
        """Gives each partition of the suite's topics a random leader."""
        self.set_copies(self.replicas, chance)
        election = ["--bootstrap-server", self.bootstrap, "--election-type", "preferred", "--all-topic-partitions"]
        processes.run(java.tool("LeaderElectionCommand", *election), may_fail=True)

    def set_copies(self, count, chance):
        """Reassigns the partitions of the suite's topics to random brokers."""
        partitions = [(name, index) for name, size in self._partitions.items() for index in range(size)]
        plan = [{"topic": name, "partition": index, "replicas": chance.sample(list(self.numbers), count)} for name, index in partitions]
        file = self._folder / "reassignment.json"
        file.write_text(json.dumps({"version": 1, "partitions": plan}))

        def reassign(*options):
            common = ["--bootstrap-server", self.bootstrap, "--reassignment-json-file", file]
            return processes.run(java.tool("reassign.ReassignPartitionsCommand", *common, *options))

        reassign("--execute")
        wait_until(lambda: "in progress" not in reassign("--verify", "--preserve-throttles"), 300, "the reassignment is complete")

    def prepare(self, number):
        layout = self.layout
        inner = f"INNER://127.0.0.1:{self.inner_port(number)}"
        settings = {
            "process.roles": "broker,controller",
            "node.id": number,
            "log.dirs": self.data(number),
            "controller.quorum.voters": ",".join(f"{other}@127.0.0.1:{self.controller_port(other)}" for other in self.numbers),
            "controller.quorum.append.linger.ms": 0,
            "listeners": f"PLAINTEXT://127.0.0.1:{self.port(number)},{inner},CONTROLLER://127.0.0.1:{self.controller_port(number)}",
            "advertised.listeners": f"PLAINTEXT://127.0.0.1:{self.advertised_port(number)},{inner}",
            "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,INNER:PLAINTEXT,CONTROLLER:PLAINTEXT",
            "controller.listener.names": "CONTROLLER",
            "inter.broker.listener.name": "INNER",
            "auto.create.topics.enable": layout.auto_create_topics,
            "auto.leader.rebalance.enable": not layout.keeps_leaders,
            "num.partitions": layout.default_partitions,
            "default.replication.factor": self.replicas,
            "min.insync.replicas": self.replicas // 2 + 1,
            "offsets.topic.replication.factor": self.replicas,
            "offsets.topic.num.partitions": 4,
            "transaction.state.log.replication.factor": self.replicas,
            "transaction.state.log.min.isr": self.replicas // 2 + 1,
            "transaction.state.log.num.partitions": 4,
            "share.coordinator.state.topic.replication.factor": self.replicas,
            "share.coordinator.state.topic.min.isr": self.replicas // 2 + 1,
            "share.coordinator.state.topic.num.partitions": 4,
            "group.initial.rebalance.delay.ms": 0,
            "group.consumer.session.timeout.ms": layout.session_timeout_ms,
            "group.consumer.min.session.timeout.ms": 6000,
            "group.consumer.heartbeat.interval.ms": 1000,
            "group.consumer.min.heartbeat.interval.ms": 1000,
        }
        if layout.brokers > 1:
            settings |= {"broker.rack": number, "replica.selector.class": "org.apache.kafka.common.replica.RackAwareReplicaSelector"}
        file = java.write_properties(self.settings_file(number), settings | layout.kafka_settings)
        processes.run(java.command("kafka.tools.StorageTool", "format", "--cluster-id", "MkU3OEVBNTcwNTJENDM2Qk", "--config", file))

    def command(self, number):
        return java.command("kafka.Kafka", self.settings_file(number), options=self.layout.java_options)
