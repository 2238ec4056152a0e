"""The tests of librdkafka that need a broker. Each runs in a process of its own, since a failure often aborts the runner."""

import re
import shlex
from concurrent.futures import ThreadPoolExecutor

from .. import downloads, java
from ..processes import Process, expect
from ..results import FAILED, PASSED, SKIPPED
from ..trial import needs

# Most tests wait most of the time.
TESTS_AT_ONCE = 8
# The runner enforces the limit of each test. The slow test 0174 allows itself 1500 s, which test.conf doubles.
SECONDS_PER_TEST_MAX = 3000
# This test counts the records with a delivery count of 1. After a leadership transfer, the records that consumers hold come
# again with that count, in Kafka too. So the test gets a cluster of its own, whose leaders stay in place.
SHARE_CONCURRENCY = "0174_share_consumer_concurrency"
# These long tests end at their first failure, so each of their parts runs alone. The patterns match the names of the parts.
TESTS_IN_PARTS = {"0081_admin": r"[A-Z]\w+", SHARE_CONCURRENCY: r"\w+"}
SCRIPTS = {"kafka-topics.sh": "TopicCommand", "kafka-configs.sh": "ConfigCommand", "kafka-acls.sh": "AclCommand"}


def read_tests(source):
    """Returns the scenario of each test that needs a broker, by the test's name."""
    tests = {}
    for entry in re.split(r"\b_TEST\(", (source / "test.c").read_text().partition("struct test tests[]")[2].partition("{NULL}")[0])[1:]:
        name = entry.partition(",")[0].strip()
        if not re.search("TEST_F_(LOCAL|MANUAL)", entry) and not name.endswith("_mock"):
            tests[name] = "noautocreate" if '"noautocreate"' in entry else "default"

    for test, pattern in TESTS_IN_PARTS.items():
        scenario = tests.pop(test)
        (file,) = source.glob(f"{test[:4]}-*.c")
        parts = re.findall(rf"^ +do_test_({pattern})\(", file.read_text(), re.MULTILINE)
        expect(bool(parts), True, f"{file.name} has parts")
        tests |= {f"{test}.{part}": scenario for part in sorted(set(parts))}
    return tests


def write_scripts(folder):
    """Some tests call the scripts of Kafka's distribution. One runs `make java`, and then a Java producer, which is already built."""
    commands = {f"bin/{name}": java.tool(tool) for name, tool in SCRIPTS.items()}
    # The test gives the name of the class as the first argument.
    commands["java/run-class.sh"] = java.command("", class_path=f"{downloads.librdkafka().parent}:{downloads.kafka()}")[:-1]
    for name, command in commands.items():
        script = folder / name
        script.parent.mkdir(exist_ok=True)
        script.write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
        script.chmod(0o755)
    (folder / "Makefile").write_text("java:\n")


def run_test(trial, cluster, name, scenario, protocol):
    """Returns the outcome, and the lines that explain it."""
    test, _, part = name.partition(".")
    env = {
        "TESTS": test,
        "TEST_KAFKA_VERSION": downloads.KAFKA,
        "TEST_CONSUMER_GROUP_PROTOCOL": protocol,
        "KAFKA_PATH": str(trial.folder),
        "BROKERS": cluster.bootstrap,
    }
    if part:
        env["SUBTESTS"] = f"do_test_{part}:"
    # The quick mode would leave out nearly all parts of the tests of share consumers and transactions.
    quick, not_local = [] if re.search("share_consumer|txn|transactions", test) else ["-Q"], "-L"
    process = Process([downloads.librdkafka(), *quick, not_local, "-p1", "-s", scenario], trial.folder / f"{name}-{protocol}.log", env, trial.folder)
    process.wait(SECONDS_PER_TEST_MAX)
    output = re.sub(r"\x1b\[[0-9;]*m", "", process.output())
    states = re.findall(rf"^\| {test} +\| +(\w+) \|", output, re.MULTILINE)
    outcome = {"PASSED": PASSED, "SKIPPED": SKIPPED}.get(states[-1] if states else None, FAILED)
    if outcome == PASSED and part and f"[ do_test_{part}:" not in output:
        return SKIPPED, "the part has not run"
    explanation = re.search(r"### Test .* failed.*\n.*|SKIPPING TEST: (?!Filtered).*", output)
    return outcome, explanation[0] if explanation else output[-600:]


def uses_groups(source, test):
    if test.startswith("0081_admin."):
        return "Group" in test
    return any("subscribe" in file.read_text() for file in source.glob(f"{test[:4]}-*"))


@needs(downloads.librdkafka, downloads.kafka)
def suite(trial):
    """librdkafka's tests; those with groups run once with each group protocol"""
    source = downloads.librdkafka_source() / "tests"
    scenarios = read_tests(source)
    names = [f"{test}/classic" for test in scenarios] + [f"{test}/consumer" for test in scenarios if uses_groups(source, test)]
    runs = [name.split("/") for name in trial.results.select(names, trial.options.only)]
    write_scripts(trial.folder)

    setups = {test: (scenarios[test], test.startswith(SHARE_CONCURRENCY)) for test, _ in runs}
    for setup in sorted(set(setups.values())):
        scenario, is_share_concurrency = setup
        with trial.cluster(default_partitions=4, auto_create_topics=scenario == "default", keeps_leaders=is_share_concurrency) as cluster:
            (trial.folder / "test.conf").write_text(f"bootstrap.servers={cluster.bootstrap}\ntest.timeout.multiplier=2\n")
            # A part of 0174 runs up to twenty clients against a deadline of its own.
            pool = ThreadPoolExecutor(1 if is_share_concurrency else TESTS_AT_ONCE)
            try:
                futures = {
                    f"{test}/{protocol}": pool.submit(run_test, trial, cluster, test, scenario, protocol)
                    for test, protocol in runs
                    if setups[test] == setup
                }
                for name, future in futures.items():
                    trial.results.add(name, *future.result())
            finally:
                pool.shutdown(wait=False, cancel_futures=True)
