"""The integration tests in the source package of kafka-python."""

import sys
from xml.etree import ElementTree

from .. import downloads, processes
from ..results import FAILED, PASSED, SKIPPED
from ..trial import needs


def run_tests(trial, cluster, only):
    if trial.options.brokers > 1 or trial.options.nodes == "shards":
        trial.results.read_known("kafka-python-nodes")

    source = downloads.kafka_python()
    env = {
        "PYTHONPATH": f"{source}:{source}/packages",
        "KAFKA_URI": f"kafka://127.0.0.1:{cluster.port(1)}",
        "KAFKA_VERSION": "4.3.0",  # the newest one that this client knows
        "KAFKA_ROOT": str(trial.folder),
    }
    pytest = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "-o", "addopts=", "-o", "log_level=WARNING"]
    listed = processes.run([*pytest, "--collect-only", "test/integration"], env=env, cwd=source).splitlines()
    paths = {line.rpartition("::")[2]: line for line in listed if "::" in line}
    tests = trial.results.select(paths, only)

    report = trial.folder / "pytest.xml"
    command = [*pytest, "--timeout=120", "--tb=short", f"--junitxml={report}", *(paths[test] for test in tests)]
    processes.Process(command, trial.folder / "pytest.log", env, source).wait(3600)
    cases = {case.get("name"): case for case in ElementTree.parse(report).iter("testcase")}
    for test in tests:
        if test not in cases:
            trial.results.add(test, FAILED, "no result: see pytest.log")
        elif problems := cases[test].findall("failure") + cases[test].findall("error"):
            trial.results.add(test, FAILED, problems[0].text)
        elif skips := cases[test].findall("skipped"):
            trial.results.add(test, SKIPPED, skips[0].get("message"))
        else:
            trial.results.add(test, PASSED)


@needs(downloads.kafka_python)
def suite(trial):
    """kafka-python's integration tests"""
    if trial.options.brokers > 1:
        trial.results.read_known("kafka-python-cluster")
    with trial.cluster(default_partitions=4) as cluster:
        run_tests(trial, cluster, trial.options.only)
