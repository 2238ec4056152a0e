"""The test suites of franz-go and Sarama."""

import json
import re
from concurrent.futures import ThreadPoolExecutor

from .. import downloads, processes
from ..processes import Process
from ..results import FAILED, PASSED, SKIPPED
from ..trial import needs
from .clients import kcat

OUTCOMES = {"PASS": PASSED, "FAIL": FAILED, "SKIP": SKIPPED}

# Sarama's tests expect five proxies from this port on.
SARAMA_FIRST_PORT = 29091


def output_of(test, output):
    """Returns what a test and its subtests have printed. Go names the test whenever the output switches to another one."""
    lines, current = [], None
    for line in output.splitlines():
        if switch := re.match(r"(?:=== \w+|--- \w+:) +([^/ ]+)", line):
            current = switch[1]
        if current == test and not line.startswith("==="):
            lines.append(line)
    return "\n".join(lines)


def run_together(trial, program, tests, env, log_name, seconds):
    """Runs tests in one process. Returns those without a result: a panic or a timeout ends the whole process."""
    command = [program, "-test.v", "-test.parallel=4", f"-test.timeout={seconds}s", f"-test.run=^({'|'.join(tests)})$"]
    if subtests := trial.results.omitted_subtests():
        command.append(f"-test.skip={'|'.join(subtests)}")
    process = Process(command, trial.folder / f"{log_name}.log", env, trial.folder)
    process.wait(seconds + 120)
    output = process.output()
    outcomes = {test: OUTCOMES[word] for word, test in re.findall(r"^--- (PASS|FAIL|SKIP): (\S+)", output, re.MULTILINE)}
    for test, outcome in outcomes.items():
        trial.results.add(test, outcome, output_of(test, output))
    return [test for test in tests if test not in outcomes]


def run_tests(trial, program, env, pattern):
    listed = processes.run([program, f"-test.list={pattern}"], env=env).split()
    tests = trial.results.select(listed, trial.options.only)
    for test in run_together(trial, program, tests, env, "tests", 1800):
        if run_together(trial, program, [test], env, test, 300):
            trial.results.add(test, FAILED, f"no result: see {test}.log")


@needs(downloads.franz_go)
def franz_go(trial):
    """the tests of franz-go's package kgo"""
    program = downloads.franz_go_secure() if trial.options.secure else downloads.franz_go()
    with trial.cluster() as cluster:
        env = {
            "KGO_SEEDS": cluster.bootstrap,
            "KGO_TEST_RF": str(cluster.replicas),
            "KGO_TEST_RECORDS": str(trial.scaled(10_000)),
            "KGO_LOG_LEVEL": "none",
        }
        if trial.options.secure:
            # An ordinary user, since an admin passes every check without a rule.
            login = cluster.add_user("judge", "--allow", "all:topic:*", "--allow", "all:group:*", "--allow", "all:transactionalid:*", "--allow", "all:cluster")
            env |= {
                "KGO_TEST_TLS": f"ca:{login.authority}",
                "KGO_TEST_SCRAM": f"{login.user}:{login.password}",
                "KGO_TEST_SCRAM_SEEDS": cluster.bootstrap,
            }
        else:
            trial.results.read_known("franz-go-plain")
        run_tests(trial, program, env, "^Test")


@needs(downloads.sarama, downloads.toxiproxy, downloads.kcat)
def sarama(trial):
    """Sarama's functional tests, always with five brokers behind proxies"""
    with trial.cluster(brokers=5, nodes="brokers", auto_create_topics=False, first_advertised_port=SARAMA_FIRST_PORT) as cluster:
        proxies = [
            {"name": f"kafka{number}", "listen": f"127.0.0.1:{cluster.advertised_port(number)}", "upstream": f"127.0.0.1:{cluster.port(number)}"}
            for number in cluster.numbers
        ]
        settings = trial.folder / "proxies.json"
        settings.write_text(json.dumps(proxies))
        port = trial.spare_port(0)
        command = [downloads.toxiproxy(), "-host", "127.0.0.1", "-port", port, "-config", settings]
        toxiproxy = Process(command, trial.folder / "toxiproxy.log")
        processes.wait_until(lambda: "Starting Toxiproxy HTTP server" in toxiproxy.output(), 60, "the proxies listen")
        env = {"TOXIPROXY_ADDR": f"http://127.0.0.1:{port}", "KAFKA_VERSION": downloads.KAFKA}

        # Some tests commit offsets up to 10 without producing, which Corelog refuses. kcat waits until the tests have created the topics.
        with ThreadPoolExecutor() as pool:
            fills = [pool.submit(kcat, cluster, "-P", "-t", topic, "-p", "0", stdin="record\n" * 10) for topic in ["test.1", "test.4"]]
            run_tests(trial, downloads.sarama(), env, "^Test")
        for fill in fills:
            fill.result()
