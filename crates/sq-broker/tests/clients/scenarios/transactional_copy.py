"""A consume-transform-produce loop outputs each input once, despite aborts, broker crashes and its own crash."""

from dataclasses import replace

from suite import wire
from suite.checks import CheckFailed
from suite.clients import HERE, KINDS, PYTHON, TOOLS

from .feed import PARTITIONS, Feed
from .reading import Reader, scan, wait_committed
from .stage import Stage, check_equal

JAVA_4 = KINDS["java"]
JAVA_3 = replace(JAVA_4, command=(*JAVA_4.command[:-2], f"{TOOLS}/java/classes:{TOOLS}/java-3/lib/*", "SqClient"))
# The loop of each client, and its adapter.
CLIENTS = {
    "java-3": ((*JAVA_3.command[:-1], "SqCopy"), JAVA_3),
    "java-4": ((*JAVA_4.command[:-1], "SqCopy"), JAVA_4),
    "librdkafka": ((PYTHON, HERE / "programs" / "copy_loop.py"), KINDS["confluent-kafka"]),
    "kafkajs": (("node", HERE / "programs" / "copy_loop.js"), KINDS["kafkajs"]),
    "franz-go": ((*KINDS["franz-go"].command, "copy"), KINDS["franz-go"]),
    "sarama": ((*KINDS["sarama"].command, "copy"), KINDS["sarama"]),
}
TRANSACTION_VERSION_2 = ("java-4", "franz-go")


def is_aborted(batch: wire.Batch) -> bool:
    return any(record.value == b"aborted" for _, record in batch.records)


def check_stored(client: str, batches: list[wire.Batch]) -> None:
    """The log must show that the loop did abort, and which transaction version it used."""
    if not any(map(is_aborted, batches)):
        raise CheckFailed("the output has no aborted record")
    # Version 2 starts an epoch with each transaction, so an abort is alone in its epoch.
    aborts = {(batch.producer_id, batch.producer_epoch) for batch in batches if is_aborted(batch)}
    others = {(batch.producer_id, batch.producer_epoch) for batch in batches if not is_aborted(batch)}
    version, expected = 1 if aborts & others else 2, 2 if client in TRANSACTION_VERSION_2 else 1
    if version != expected:
        raise CheckFailed(f"the producer's epochs are those of transaction version {version}, not {expected}")


def run(client: str, stage: Stage) -> None:
    command, adapter = CLIENTS[client]
    feed = Feed(stage, lambda number: b"key-%d" % number)
    stage.topic("create", "output", {"segment.bytes": "8192"}, f"--partitions={PARTITIONS}")
    reader = Reader(stage, "output")

    def wait_progress() -> None:
        reader.wait_progress(feed.fill)

    loop = stage.start("copy", *command, stage.bootstrap)
    wait_progress()
    stage.crash(stage.transaction_coordinator("copy"), wait_progress)
    loop.kill()
    stage.start("copy", *command, stage.bootstrap)
    wait_progress()
    stage.crash(stage.leaders("output")[0], wait_progress)
    feed.flush()
    wait_committed(stage, "copy", "input", feed.ends)

    got = sorted(reader.finish())
    check_equal("the output", got, sorted((b"key-%d" % number, b"%d" % number) for number in range(feed.count)))
    check_stored(client, stage.stored("output"))
    expected = reader.records[0]
    own = scan(stage, adapter, "output", 4096, [0], expected[-1][0])
    check_equal(f"output-0 as {client} reads it", [(at, record.key, record.value) for at, record in own], expected)
