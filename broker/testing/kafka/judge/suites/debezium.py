"""Debezium copies the changes of a table in PostgreSQL to a topic, exactly once. Its Connect worker is killed meanwhile."""

import json
import os
import shutil
import tempfile
from collections import defaultdict
from contextlib import contextmanager
from pathlib import Path

from .. import downloads, processes
from ..processes import Failure, Process, expect, wait_until
from ..trial import needs
from .clients import kcat
from .connect import call, start_worker

ROWS = 1000
TOPIC = "shop.public.orders"


class Database:
    """A server on loopback, whose user `shop` needs no password."""

    def __init__(self, programs, port):
        self.port = port
        self._psql = [programs / "psql", "--no-psqlrc", "-qAt", "-h", "127.0.0.1", "-p", port, "-U", "shop", "postgres", "-c"]

    def run(self, statement, may_fail=False):
        return processes.run([*self._psql, statement], may_fail=may_fail).strip()


@contextmanager
def database(trial, port):
    programs = downloads.postgresql()
    # PostgreSQL refuses to run as root, and another user cannot enter the suite's folder.
    with tempfile.TemporaryDirectory(prefix="corelog-postgresql-") as folder:
        user = []
        if os.geteuid() == 0:
            shutil.chown(folder, "nobody")
            user = ["setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups"]
        data = Path(folder) / "data"
        processes.run([*user, programs / "initdb", "--no-sync", "--auth=trust", "--username=shop", "--locale=C", "--encoding=UTF8", data], cwd=folder)

        settings = ["--listen_addresses=127.0.0.1", f"--port={port}", "--unix_socket_directories=", "--wal_level=logical", "--fsync=off"]
        server = Process([*user, programs / "postgres", "-D", data, *settings], trial.folder / "postgresql.log", cwd=folder)
        try:
            started = Database(programs, port)
            wait_until(lambda: started.run("select 1", may_fail=True) == "1", 120, "PostgreSQL answers")
            yield started
        finally:
            # A stop waits for the clients.
            started.run("select pg_terminate_backend(pid) from pg_stat_activity where usename = 'shop' and pid <> pg_backend_pid()", may_fail=True)
            server.stop()


def connector_config(cluster, port):
    converter = "org.apache.kafka.connect.json.JsonConverter"
    config = {
        "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
        "plugin.name": "pgoutput",
        "database.hostname": "127.0.0.1",
        "database.port": port,
        "database.user": "shop",
        "database.dbname": "postgres",
        "topic.prefix": "shop",
        "exactly.once.support": "required",
        "topic.creation.default.partitions": 3,
        "topic.creation.default.replication.factor": cluster.replicas,
    }
    for part in ["key", "value"]:
        config |= {f"{part}.converter": converter, f"{part}.converter.schemas.enable": False}
    return config


def committed_events(cluster):
    """Returns the events of each row in their order: Debezium's letter for the operation, and the amount afterwards."""
    events = defaultdict(list)
    output = kcat(cluster, "-C", "-t", TOPIC, "-e", "-X", "isolation.level=read_committed", "-X", "fetch.wait.max.ms=20", "-f", "%k\t%s\n")
    for line in output.splitlines():
        key, value = line.split("\t")
        change = json.loads(value) if value else {"op": "tombstone", "after": None}
        events[json.loads(key)["id"]].append((change["op"], change["after"] and change["after"]["amount"]))
    return events


def expect_events(cluster, worker_port, expected):
    def complete_events():
        for task in (call(worker_port, "/connectors/shop/status") or {}).get("tasks", []):
            if task["state"] == "FAILED":
                raise Failure(f"the task has failed:\n{task['trace'][:2000]}")
        if f'"{TOPIC}"' not in kcat(cluster, "-L"):
            return None
        events = committed_events(cluster)
        return events if all(history[-1] in events[row] for row, history in expected.items()) else None

    events = wait_until(complete_events, 300, "the topic has the last change of each row")
    expect({row: history for row, history in events.items() if history != expected.get(row)}, {}, "rows with wrong events")


@needs(downloads.kafka, downloads.debezium, downloads.postgresql, downloads.kcat)
def suite(trial):
    """Debezium copies a snapshot, updates and deletes from PostgreSQL exactly once"""
    rows = range(trial.scaled(ROWS))
    port = trial.spare_port(0)
    with trial.cluster() as cluster, database(trial, trial.spare_port(1)) as shop:
        shop.run(f"create table orders (id int primary key, amount int); insert into orders select id, 0 from generate_series(0, {rows[-1]}) id")
        expected = {row: [("r", 0)] for row in rows}

        def start():
            settings = {"exactly.once.source.support": "enabled"}
            return start_worker(trial, cluster, port, f"{downloads.kafka()}:{downloads.debezium()}", settings)

        def update(amount):
            shop.run(f"update orders set amount = {amount} where id % 2 = 0")
            for row in rows[::2]:
                expected[row].append(("u", amount))

        worker = start()
        try:
            with trial.test("snapshot"):
                wait_until(lambda: call(port, "/connectors/shop/config", connector_config(cluster, shop.port)), 300, "the connector is created")
                expect_events(cluster, port, expected)

            with trial.test("updates"):
                update(1)
                expect_events(cluster, port, expected)

            with trial.test("updates and deletes through a kill of the worker"):
                update(2)
                worker.kill()
                update(3)
                shop.run("delete from orders where id % 5 = 0")
                for row in rows[::5]:
                    expected[row] += [("d", None), ("tombstone", None)]
                worker = start()
                expect_events(cluster, port, expected)
        finally:
            worker.kill()
