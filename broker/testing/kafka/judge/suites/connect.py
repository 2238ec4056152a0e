"""Two workers of Kafka Connect move numbers through a topic into files, and one of them is killed."""

import json
import urllib.request

from .. import downloads, java
from ..processes import Process, expect, wait_until
from ..trial import needs

TASKS = 2
CONNECTORS = ["source", "sink"]


def call(port, path, body=None):
    """Returns the answer of a worker's REST interface, or None if it fails, as it does during a start or a rebalance."""
    data, method = (json.dumps(body).encode(), "PUT") if body else (None, "GET")
    request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", data, {"Content-Type": "application/json"}, method=method)
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60) as response:
            return json.load(response)
    except OSError:
        return None


def start_worker(trial, cluster, port, class_path=None, more_settings=None):
    converter = "org.apache.kafka.connect.storage.StringConverter"
    settings = {
        "bootstrap.servers": cluster.bootstrap,
        "group.id": "workers",
        "listeners": f"http://127.0.0.1:{port}",
        "key.converter": converter,
        "value.converter": converter,
        "plugin.discovery": "service_load",
        "offset.flush.interval.ms": 500,
        "scheduled.rebalance.max.delay.ms": 0,
        "consumer.session.timeout.ms": 10_000,
    }
    for store in ["config", "offset", "status"]:
        settings |= {f"{store}.storage.topic": f"connect-{store}", f"{store}.storage.replication.factor": cluster.replicas}
    file = java.write_properties(trial.folder / f"worker-{port}.properties", settings | (more_settings or {}))
    class_path = class_path or f"{downloads.kafka()}:{downloads.connectors()}"
    return Process(java.command("org.apache.kafka.connect.cli.ConnectDistributed", file, class_path=class_path), trial.folder / f"worker-{port}.log")


def ports_with_tasks(port):
    """Returns the ports of the workers that run the tasks, or None unless all tasks run."""
    tasks = [task for name in CONNECTORS for task in (call(port, f"/connectors/{name}/status") or {}).get("tasks", [])]
    if [task["state"] for task in tasks] != ["RUNNING"] * TASKS * len(CONNECTORS):
        return None
    return {int(task["worker_id"].rpartition(":")[2]) for task in tasks}


def read_numbers(file, task):
    """Returns the numbers of one source task that have reached the sink."""
    complete_lines = file.read_text().split("\n")[:-1]
    return [int(number) for source, number in map(str.split, complete_lines) if int(source) == task]


def wait_for_more_numbers(file):
    goals = [max(read_numbers(file, task), default=0) + 100 for task in range(TASKS)]
    wait_until(lambda: all(goal in read_numbers(file, task) for task, goal in enumerate(goals)), 180, "the sink gets more numbers")


@needs(downloads.kafka, downloads.connectors)
def suite(trial):
    """two Connect workers move records, and survive the kill of their leader"""
    with trial.cluster() as cluster:
        cluster.create_topic("numbers", TASKS)
        file = trial.folder / "numbers.txt"
        file.touch()
        leader_port, other_port = trial.spare_port(0), trial.spare_port(1)
        leader = start_worker(trial, cluster, leader_port)

        with trial.test("two workers move records"):
            configs = {"source": {"connector.class": "Numbers$Source"}, "sink": {"connector.class": "Numbers$Sink", "topics": "numbers", "file": str(file)}}
            for name, config in configs.items():
                wait_until(lambda: call(leader_port, f"/connectors/{name}/config", config | {"tasks.max": TASKS}), 300, f"the {name} is created")
            start_worker(trial, cluster, other_port)
            wait_until(lambda: ports_with_tasks(other_port) == {leader_port, other_port}, 300, "both workers run tasks")
            wait_for_more_numbers(file)

        with trial.test("one worker takes over"):
            starts = [read_numbers(file, task).count(0) for task in range(TASKS)]
            leader.kill()
            wait_until(lambda: ports_with_tasks(other_port) == {other_port}, 300, "the other worker runs all tasks")
            wait_for_more_numbers(file)
            for task in range(TASKS):
                numbers = read_numbers(file, task)
                expect(sorted(set(range(max(numbers))) - set(numbers)), [], f"missing numbers of task {task}")
                expect(numbers.count(0), starts[task], f"starts of task {task} without its stored offset")
