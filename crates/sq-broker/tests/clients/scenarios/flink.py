"""A Flink job with the exactly-once Kafka sink is killed, and restarts from its last checkpoint."""

import contextlib

from confluent_kafka import Consumer, TopicPartition

from suite import kafka
from suite.checks import TIMEOUT

from .feed import Feed
from .java_program import JavaProgram
from .pipeline import KEYS, Pipeline, create_output, key, running_totals
from .stage import Stage

MODULES = ("clients:2.2.1", "streaming-java:2.2.1", "connector-base:2.2.1", "connector-kafka:5.0.0-2.2")
PROGRAM = JavaProgram("flink", "SqFlink", (*kafka.LOGGING, *(f"org.apache.flink:flink-{each}" for each in MODULES)))


def wait_open_transaction(stage: Stage, feed: Feed) -> None:
    settings = {"group.id": "unused", "isolation.level": "read_committed"}
    with contextlib.closing(Consumer(stage.client_settings | settings)) as consumer:

        def is_open() -> bool:
            feed.fill(feed.count + KEYS)
            end = stage.end_offsets("output")[0]
            _, last_stable = consumer.get_watermark_offsets(TopicPartition("output", 0), TIMEOUT)
            return last_stable < end

        stage.wait(is_open, "the sink has an open transaction")


def run(stage: Stage) -> None:
    feed = Feed(stage, key)
    pipeline = Pipeline(stage, "flink", feed, create_output(stage))
    checkpoints = stage.directory / "checkpoints"

    job = PROGRAM.start(stage, checkpoints)
    pipeline.wait_progress()
    stage.crash(stage.leaders("output")[0], pipeline.wait_progress)
    # The next job must end that transaction, which would otherwise block readers for 15 minutes.
    wait_open_transaction(stage, feed)
    job.kill()
    last = max(checkpoints.glob("*/chk-*/_metadata"), key=lambda path: int(path.parent.name.removeprefix("chk-")))
    PROGRAM.start(stage, checkpoints, last.parent)
    pipeline.wait_progress()
    pipeline.check(running_totals)
