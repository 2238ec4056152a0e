"""A Flink job with an exactly-once KafkaSink, which is killed and restored from its last checkpoint.

The restored job commits the checkpoint's transactions with the producer ids and epochs of the killed process, and aborts the later ones.
"""

import random
import time

from .. import downloads, java
from ..processes import Failure, Process, expect, wait_until
from ..trial import needs
from .copier import expect_each_once, read_committed

PARTITIONS = 4
KILLS = 4
NUMBERS_PER_RUN = 1500
# INCREMENTING takes a new transactional id for each checkpoint, and probes for old ones. POOLING asks ListTransactions.
STRATEGIES = ["INCREMENTING", "POOLING"]


def last_checkpoint(folder):
    """Returns the folder of the newest complete checkpoint, or None. Their numbers go on after a restore."""
    complete = [file.parent for file in folder.glob("*/chk-*/_metadata")]
    return max(complete, key=lambda checkpoint: int(checkpoint.name.removeprefix("chk-")), default=None)


def run_job(trial, cluster, strategy):
    topic, kills = strategy.lower(), trial.scaled(KILLS)
    count = (kills + 1) * NUMBERS_PER_RUN
    chance = random.Random(f"{trial.options.seed} {strategy}")
    checkpoints = trial.folder / "data" / topic
    checkpoints.mkdir()
    cluster.create_topic(topic, PARTITIONS)
    for run in range(kills + 1):
        restored = last_checkpoint(checkpoints)
        arguments = [cluster.bootstrap, topic, count, strategy, checkpoints, *([restored] if restored else [])]
        options = [*java.QUICK_START, f"-Djava.io.tmpdir={checkpoints}"]
        job = Process(java.command("FlinkNumbers", *arguments, class_path=downloads.flink_job(), options=options), trial.folder / f"{topic}-{run}.log")
        if run < kills:
            wait_until(lambda: not job.is_running() or last_checkpoint(checkpoints) not in [None, restored], 300, "the job has a new checkpoint")
            time.sleep(chance.uniform(0, 2))
            if not job.is_running():
                raise Failure(f"the job has ended before its kill:\n{job.output()[-2000:]}")
            job.kill()
        elif job.wait(600) != 0:
            raise Failure(f"the job has failed:\n{job.output()[-2000:]}")
        # Flink only logs a commit that the broker has refused.
        expect([line for line in job.output().splitlines() if "Unable to commit transaction" in line], [], "refused commits")
    expect_each_once(read_committed(cluster, topic, count), count)
    print(f"{strategy}: {count} numbers, {kills} kills of the job", flush=True)


@needs(downloads.flink_job, downloads.kcat)
def suite(trial):
    """a Flink job with an exactly-once sink, which is killed and restored from checkpoints"""
    # Kafka's default of 15 minutes is below the timeout that Flink asks for.
    with trial.cluster(kafka_settings={"transaction.max.timeout.ms": 3_600_000}) as cluster:
        for strategy in trial.results.select(STRATEGIES, trial.options.only):
            with trial.test(strategy):
                run_job(trial, cluster, strategy)
