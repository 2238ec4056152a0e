"""Judges the output of `programs/differential` by `known/differences.txt`.

With `--against kafka` both brokers are Kafka. Any difference is then a fault of the test itself.
"""

import json
import re
from collections import Counter, defaultdict

from .. import ROOT, downloads, processes
from ..clusters import Corelog
from ..processes import Failure, expect
from ..results import FAILED, read_table
from ..trial import needs

EXPLANATIONS = ROOT / "broker/testing/kafka/known/differences.txt"

KAFKA_SETTINGS = {
    # Kafka must neither delete nor compact the records, whose timestamps are old.
    "log.initial.task.delay.ms": 10**9,
    "log.cleaner.backoff.ms": 10**9,
    # A heartbeat computes the new assignment before it is answered.
    "group.consumer.assignment.interval.ms": 0,
    "group.consumer.assignor.offload.enable": False,
    "group.share.assignment.interval.ms": 0,
    "group.share.assignor.offload.enable": False,
    "share.coordinator.append.linger.ms": 0,
    "group.coordinator.append.linger.ms": 0,
    "transaction.abort.timed.out.transaction.cleanup.interval.ms": 200,
}


def describe(lines, differences):
    first = differences[lines[0]]
    summaries = [f"{line}  [{differences[line]['Count']} times, versions {sorted(differences[line]['Versions'])}]" for line in lines[:4]]
    examples = [f"{part:<8}{first[part][:600]}" for part in ["Request", "Kafka", "Corelog"]]
    return "\n".join([*summaries, f"first in episode {first['Episode']}:", *examples])


def judge_differences(trial, differences):
    accepted = read_table("differences") if trial.options.against == "corelog" else []
    counts, unknown = Counter(), defaultdict(list)
    for line, difference in differences.items():
        if name := next((name for name, pattern in accepted if re.fullmatch(pattern, line)), None):
            counts[name] += difference["Count"]
        else:
            # Lines that differ only in their oddity or their values are reported together.
            unknown[re.sub(r"\(.*?\) |\[.*?\]|: Kafka .*", "", line)].append(line)
    for subject, lines in unknown.items():
        trial.results.add(subject, FAILED, describe(lines, differences))
    for name in sorted({name for name, _ in accepted}):
        print(f"accepted {counts[name]:>7} times: {name}")
        with trial.test(f"a comment explains {name}"):
            if f"`{name}`" not in EXPLANATIONS.read_text():
                raise Failure(f"{EXPLANATIONS.name} does not explain `{name}`")


@needs(downloads.kafka, downloads.differential)
def suite(trial):
    """the same 100,000 raw requests to Kafka and to Corelog, always with one broker each"""
    layout = {"brokers": 1, "nodes": "brokers", "kafka_settings": KAFKA_SETTINGS}
    with trial.cluster("kafka", **layout) as oracle, trial.cluster(**layout) as judged:
        if isinstance(judged, Corelog):
            judged.native("cleaner", "pause")
        command = [downloads.differential(), "-kafka", oracle.bootstrap, "-corelog", judged.bootstrap, "-seed", trial.options.seed]
        if trial.options.only:
            print(processes.run([*command, "-episode", trial.options.only], may_fail=True))
            return
        processes.run([*command, "-requests", trial.scaled(100_000), "-report", trial.folder / "report.json"], seconds=7200)
    report = json.loads((trial.folder / "report.json").read_text())
    print(f"{report['Requests']} requests of {len(report['RequestsByAPI'])} APIs, {report['Episodes']} episodes, {report['EndedEarly']} ended early")
    if trial.options.against == "corelog" and trial.options.scale >= 1:
        with trial.test("every announced version was sent"):
            expect(report["Untried"], None, "versions that were not sent")
    with trial.test("most episodes run to their end"):
        expect(report["EndedEarly"] < report["Episodes"] / 2, True, "fewer than half have ended early")
    judge_differences(trial, report["Differences"])
