"""Distributed Connect copies a file through a topic, across a broker crash and a worker crash."""

from suite.checks import CheckFailed

from .reading import Reader, wait_committed
from .stage import Stage, check_equal
from .worker import INTERNAL_TOPICS, Worker

TOPIC = "lines"
SOURCE = {
    "connector.class": "org.apache.kafka.connect.file.FileStreamSourceConnector",
    "topic": TOPIC,
    # After a full batch the connector holds back the lines in its buffer until the file grows.
    "batch.size": "1000000",
    "exactly.once.support": "required",
    "topic.creation.default.partitions": "1",
    "topic.creation.default.replication.factor": "-1",
}
NEVER_COMMIT = {
    "transaction.boundary": "interval",
    "transaction.boundary.interval.ms": "3600000",
    "producer.override.transaction.timeout.ms": "900000",
}
SINK = {"connector.class": "org.apache.kafka.connect.file.FileStreamSinkConnector", "topics": TOPIC}
LINES = 100


class Files:
    """The source's and the sink's file."""

    def __init__(self, stage: Stage) -> None:
        self.source, self.sink = stage.directory / "source.txt", stage.directory / "sink.txt"
        self.lines: list[bytes] = []
        self.append(LINES)

    def append(self, count: int) -> None:
        lines = [b"line %d" % (len(self.lines) + index) for index in range(count)]
        self.lines += lines
        with self.source.open("ab") as file:
            file.write(b"".join(line + b"\n" for line in lines))

    def copied(self) -> list[bytes]:
        return self.sink.read_bytes().splitlines()


def run(stage: Stage) -> None:
    files = Files(stage)
    source = SOURCE | {"file": str(files.source)}
    worker = Worker(stage)
    worker.configure("source", source)
    reader = Reader(stage, TOPIC)
    worker.configure("sink", SINK | {"file": str(files.sink)})

    def fill(count: int) -> None:
        files.append(count - len(files.lines))
        worker.is_running("source")

    def catch_up() -> None:
        reader.wait_count(len(files.lines))
        wait_committed(stage, "connect-sink", TOPIC, {0: reader.records[0][-1][0] + 1})

    def stored_count() -> int:
        return sum(len(batch.records) for batch in stage.stored(TOPIC))

    reader.wait_progress(fill)
    stage.crash(stage.transaction_coordinator("connect-source-0"), lambda: reader.wait_progress(fill))
    catch_up()
    # The file sink is at-least-once: it repeats lines if the crash cost it its place in the group.
    before = files.copied()
    check_equal("the sink's file", list(dict.fromkeys(before)), files.lines)

    # The worker dies with an open transaction. The new settings also supersede its config and status records.
    worker.configure("source", source | NEVER_COMMIT)
    committed, stored = len(files.lines), stored_count()
    files.append(LINES)
    stage.wait(lambda: stored_count() >= stored + LINES, "the open transaction's lines are stored")
    for topic in INTERNAL_TOPICS.values():
        stage.wait_compacted(topic)
    if reader.poll() != committed or files.copied() != before:
        raise CheckFailed("lines of an open transaction were read")
    worker.program.kill()

    files.append(LINES)
    worker = Worker(stage)
    worker.wait_running("source", "sink")
    worker.configure("source", source)
    catch_up()
    check_equal("the topic", [value for _, value in reader.finish()], files.lines)
    check_equal("the sink's file after the restart", files.copied(), before + files.lines[committed:])
