"""testssl.sh examines the TLS of each port."""

import json

from .. import downloads, processes
from ..processes import expect
from ..trial import needs

HARMLESS = {"OK", "INFO", "LOW", "DEBUG"}


def examine(trial, name, port, authority):
    """Returns the findings of testssl.sh."""
    report = trial.folder / f"{name}.json"
    options = ["--quiet", "--color", "0", "--warnings", "batch", "--nodns", "none", "--add-ca", authority, "--jsonfile", report]
    output = processes.run([downloads.testssl(), *options, "--ip", "127.0.0.1", f"localhost:{port}"], seconds=1800, may_fail=True)
    (trial.folder / f"{name}.log").write_text(output)
    return json.loads(report.read_text())


@needs(downloads.testssl)
def suite(trial):
    """testssl.sh finds nothing of medium severity or above on the native, Kafka and admin ports"""
    with trial.cluster(brokers=1, nodes="brokers", secure=True) as cluster:
        ports = {"native": cluster.inner_port(1), "kafka": cluster.port(1), "admin": cluster.admin_port(1)}
        for name in trial.results.select(list(ports), trial.options.only):
            findings = examine(trial, name, ports[name], cluster.login.authority)
            with trial.test(f"{name}: the scan is complete"):
                results = {finding["id"]: finding for finding in findings}
                expect(results.get("TLS1_3", {}).get("severity"), "OK", "the finding on TLS 1.3")
                expect(results.get("scanTime", {}).get("severity"), "INFO", "the finding on the scan's time")
            for finding in findings:
                if finding["severity"] not in HARMLESS:
                    with trial.test(f"{name}: {finding['id']}"):
                        raise processes.Failure(f"{finding['severity']}: {finding['finding']}")
