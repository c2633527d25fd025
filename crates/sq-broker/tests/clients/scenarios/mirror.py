"""Moves a live workload from a real Kafka to sq with `sq mirror`.

1. Kafka has plain, trimmed, compacted and transactional topics, a group, and a Streams application with exactly-once.
2. sq mirrors it, while a broker crashes on each side.
3. The application gets SIGKILL in the middle of its work, and the mirror is promoted.
4. The producers, the group and the application go on with sq.
"""

import json
import time
from collections.abc import Mapping
from pathlib import Path

from suite import kafka
from suite.checks import TIMEOUT, CheckFailed

from . import flink, kafka_streams
from .feed import Feed
from .moving import KAFKA_SETTINGS, PARTITIONS, ROUND, TOPICS, Applications, wait_retention_check
from .pipeline import Pipeline, check_by_key, create_output, key, running_totals
from .reading import Reader, wait_committed
from .stage import Stage, check_equal

SETTINGS = KAFKA_SETTINGS | {
    "transaction.state.log.num.partitions": 2,
    "transaction.abort.timed.out.transaction.cleanup.interval.ms": 500,
    "group.initial.rebalance.delay.ms": 0,
    "log.cleaner.backoff.ms": 200,
    "log.cleaner.dedupe.buffer.size": 4 << 20,
    "broker.heartbeat.interval.ms": 500,
    "broker.session.timeout.ms": 5000,
}
# Streams' own topics are left out, because each side compacts or trims them at its own pace.
COMPARED = (*TOPICS, "gaps", "input", "output")
REPARTITION = "streams-counts-repartition"
OPEN_STATES = "Ongoing,PrepareCommit,PrepareAbort"


def broker_config(_directory: Path, _nodes: int) -> str:
    """Frequent checks let a wrong retention delete records during the test."""
    return "retention_check_interval_ms = 200\nmirror.quiet_ms = 1000\nmirror.topics_interval_ms = 1000\n"


def trim_gaps(source: Stage) -> None:
    source.command("topic", "trim", "gaps", "--before-offset=3", "--yes")


def write_gaps(source: Stage) -> None:
    """Leaves a trimmed start, removed and thinned batches, a tombstone and an aborted transaction."""
    settings = {"cleanup.policy": "compact,delete", "segment.ms": "1000", "min.cleanable.dirty.ratio": "0"}
    source.topic("create", "gaps", settings, "--partitions=1")
    producer = source.producer({"transactional.id": "gaps", "compression.type": "lz4"})
    producer.init_transactions(TIMEOUT)
    began_ms = int(time.time() * 1000) - 60_000
    # Kafka does not compact the active segment, which the last key starts.
    transactions = [range(40), range(40), range(5), range(0, 40, 2), range(100, 101)]
    for index, keys in enumerate(transactions):
        producer.begin_transaction()
        for each in keys:
            value = None if (index, each) == (3, 6) else b"%d" % index
            producer.produce("gaps", value, b"%d" % each, timestamp=began_ms if index < 4 else began_ms + 120_000)
        producer.flush(TIMEOUT)
        (producer.abort_transaction if index == 2 else producer.commit_transaction)(TIMEOUT)
    trim_gaps(source)
    source.wait_compacted("gaps")


def wait_copied(source: Stage, stage: Stage) -> None:
    ends = {topic: source.end_offsets(topic) for topic in TOPICS}

    def has_arrived() -> bool:
        status = json.loads(stage.command("mirror", "status", "old", "--json"))
        if status["state"] == "failed":
            raise CheckFailed(stage.command("mirror", "status", "old"))
        copied = {(t["topic"], p["partition"]): p["end_offset"] for t in status["topics"] for p in t["partitions"]}
        return all((copied.get((topic, each)) or 0) >= ends[topic][each] for topic, each in PARTITIONS)

    stage.wait(has_arrived, "the mirror has caught up")


def wait_idle(source: Stage, pipeline: Pipeline) -> None:
    """Waits until the Streams application has no open transaction, and no reason to begin one."""

    def are_complete() -> bool:
        return not json.loads(source.command("transaction", "list", "--json", f"--state={OPEN_STATES}"))

    pipeline.catch_up()
    source.wait(are_complete, "the input's transactions are complete")
    wait_committed(source, "streams", REPARTITION, source.end_offsets(REPARTITION))
    source.wait(are_complete, "all transactions are complete")


def check_copies(source: Stage, stage: Stage, topics: tuple[str, ...] = COMPARED) -> None:
    for topic in topics:
        ends, expected = stage.end_offsets(topic), source.end_offsets(topic)
        if topic == "output":
            # The killed application may have left an empty transaction, whose abort marker follows the promotion.
            expected |= {each: end for each, end in ends.items() if expected[each] == end + 1}
        check_equal(f"the ends of {topic}", [ends], [expected])
        stored = ([record for batch in each.stored(topic) for record in batch.records] for each in (stage, source))
        check_equal(f"the stored records of {topic}", *stored)
        copy, original = Reader(stage, topic), Reader(source, topic)
        copy.finish()
        original.finish()
        check_equal(f"the committed records of {topic}", [*copy.records.items()], [*original.records.items()])


def check_watch(source: Stage, stage: Stage) -> None:
    """After the promotion, a record at the source is reported, and the marker of an empty transaction is not."""
    end = source.end_offsets("payments")[0]
    producer = source.producer({"transactional.id": "late", "message.max.bytes": 4 << 20})
    producer.init_transactions(TIMEOUT)
    producer.begin_transaction()
    # Kafka adds the partition to the transaction, and then refuses the record for its size.
    producer.produce("payments", bytes(2 << 20), partition=0)
    producer.flush(TIMEOUT)
    producer.abort_transaction(TIMEOUT)
    source.wait(lambda: source.end_offsets("payments")[0] == end + 1, "Kafka has written the marker")
    source.producer().produce("orders", b"late")

    def grown() -> list[str]:
        topics = json.loads(stage.command("mirror", "status", "old", "--json"))["topics"]
        return [each["topic"] for each in topics if each["state"] == "source-grew"]

    stage.wait(grown, "the mirror reports a write to the source")
    check_equal("the topics whose source grew", grown(), ["orders"])


def start_source(
    stage: Stage,
    version: str = kafka.VERSION,
    settings: Mapping[str, object] | None = None,
    certificates: Path | None = None,
) -> Stage:
    nodes, directory = min(stage.nodes, kafka.MAX_NODES), stage.directory / "source"
    brokers = kafka.Kafka(directory, nodes, {**SETTINGS, **(settings or {})}, version, certificates=certificates)
    return stage.cleanup.enter_context(Stage(stage.sq, directory, nodes, kafka=brokers))


def create_mirror(source: Stage, stage: Stage, *flags: str) -> None:
    properties = source.directory / "client.properties"
    properties.write_text(f"bootstrap.servers={source.bootstrap}\n")
    stage.command("mirror", "create", "old", f"--source-config={properties}", *flags)


def run_flink(stage: Stage) -> None:
    """Stops a Flink job on Kafka with a savepoint, and resumes from that on sq."""
    source, checkpoints = start_source(stage), stage.directory / "checkpoints"
    feed = Feed(source, key)
    pipeline = Pipeline(source, "flink", feed, create_output(source))
    create_mirror(source, stage)
    job = flink.PROGRAM.start(source, checkpoints)
    pipeline.wait_progress()
    # The savepoint must not have a transaction to commit, which sq would not know.
    pipeline.catch_up()
    (checkpoints / "stop").touch()
    source.wait((checkpoints / "stopped").exists, "the job has stopped")
    job.kill()
    feed.fill(feed.count + ROUND)
    feed.flush()
    stage.command("mirror", "promote", "old", "--yes", f"--max-wait={TIMEOUT:.0f}s")
    source.cleanup.close()

    feed.move(stage)
    pipeline = Pipeline(stage, "flink", feed, Reader(stage, "output"))
    (savepoint,) = checkpoints.glob("savepoints/*")
    flink.PROGRAM.start(stage, checkpoints, savepoint)
    pipeline.wait_progress()
    pipeline.check(running_totals)


def run(version: str, stage: Stage) -> None:
    source = start_source(stage, version)
    for topic, settings in TOPICS.items():
        source.topic("create", topic, settings, "--partitions=2")
    old = Applications(source, source.client_settings)
    for _ in range(3):
        old.write()
    write_gaps(source)
    create_mirror(source, stage)

    # The mirror must find the topics that are created from here on.
    feed, epoch_ms = Feed(source, key), int(time.time()) * 1000
    pipeline = Pipeline(source, "streams", feed, create_output(source))
    for topic in ("windows", "joins"):
        create_output(source, topic)
    arguments = ("first", stage.directory / "state", epoch_ms)
    application = kafka_streams.PROGRAM.start(source, *arguments)

    def wait_progress() -> None:
        old.write()
        pipeline.wait_progress()
        wait_copied(source, stage)

    wait_progress()
    old.consume("billing", "earliest", stop=ROUND)
    stage.crash(stage.leaders("orders")[0], wait_progress)
    if source.nodes == 1:
        # A single Kafka broker can skip a transaction's markers while it restarts, which leaves the transaction open.
        wait_idle(source, pipeline)
    # The test's own requests go to node 1.
    source.crash(source.nodes, wait_progress)
    # Kafka stores log start offsets once a minute, so a crash can undo a trim. The promotion would report that.
    trim_gaps(source)
    old.consume("billing", stop=ROUND)

    application.kill()
    feed.fill(feed.count + ROUND)
    feed.flush()
    stage.command("mirror", "promote", "old", "--yes", "--verify", f"--max-wait={TIMEOUT:.0f}s")
    wait_retention_check(stage)
    check_copies(source, stage)
    check_watch(source, stage)
    source.cleanup.close()

    new = Applications(stage, stage.client_settings, old.count)
    new.write()
    for each, numbers in new.consume("billing").items():
        check_equal(f"what the group reads from {each}", numbers, range(2 * ROUND, new.count))

    feed.move(stage)
    pipeline = Pipeline(stage, "streams", feed, Reader(stage, "output"))
    kafka_streams.PROGRAM.start(stage, *arguments)
    pipeline.wait_progress()
    pipeline.check(running_totals)
    windows = Reader(stage, "windows")
    windows.wait_count(2 * feed.count)
    check_by_key("the windows", windows.finish(), kafka_streams.window_counts(feed.count))
    check_by_key("the joins", Reader(stage, "joins").finish(), kafka_streams.joined_neighbours(feed.count))
