"""Reads a scenario's results."""

import contextlib
from collections.abc import Callable, Iterable

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, KafkaException, TopicPartition

from suite.checks import TIMEOUT, CheckFailed
from suite.clients import ENVIRONMENT, Kind
from suite.lines import Record
from suite.process import Client

from .stage import Stage, check_equal

# Records between two faults, and records that the input is ahead of the output. The first is larger, so that
# progress takes new input.
PROGRESS, BACKLOG = 250, 150


class Reader:
    """A read_committed consumer that follows every partition of a topic."""

    def __init__(self, stage: Stage, topic: str, login: dict[str, str] | None = None) -> None:
        self._stage, self._topic = stage, topic
        # By partition: offset, key and value.
        self.records: dict[int, list[tuple[int, bytes, bytes]]] = {each: [] for each in sorted(stage.leaders(topic))}
        self._reached = dict.fromkeys(self.records, 0)
        settings = {"group.id": "unused", "enable.auto.commit": False, "enable.partition.eof": True}
        settings |= {"isolation.level": "read_committed"}
        self._consumer = Consumer(stage.client_settings | settings | (login or {}))
        stage.cleanup.callback(self._consumer.close)
        self._consumer.assign([TopicPartition(topic, partition, OFFSET_BEGINNING) for partition in self.records])

    def poll(self) -> int:
        """Returns the number of records read so far."""
        for message in self._consumer.consume(100_000, 0):
            if not message.error():
                self.records[message.partition()].append((message.offset(), message.key(), message.value()))
            elif message.error().code() == KafkaError._PARTITION_EOF:
                self._reached[message.partition()] = message.offset()
            else:
                raise CheckFailed(f"reading {self._topic}: {message.error()}")
        return sum(map(len, self.records.values()))

    def wait_count(self, count: int) -> None:
        self._stage.wait(lambda: self.poll() >= count, f"{self._topic} has {count} committed records")

    def wait_progress(self, fill: Callable[[int], None]) -> None:
        """Keeps the program busy until its output has grown. `fill` extends the input to the given length."""
        count = self.poll() + PROGRESS

        def has_progressed() -> bool:
            committed = self.poll()
            fill(committed + BACKLOG)
            return committed >= count

        self._stage.wait(has_progressed, f"{self._topic} grows to {count} committed records")

    def finish(self) -> list[tuple[bytes, bytes]]:
        """Reads to the log end, where a new reader must have seen the same. Returns keys and values."""
        fresh = Reader(self._stage, self._topic)

        def are_at_end() -> bool:
            self.poll()
            fresh.poll()
            return self._reached == fresh._reached == self._stage.end_offsets(self._topic)

        self._stage.wait(are_at_end, f"{self._topic} has no open transaction")
        for partition, records in self.records.items():
            check_equal(f"a second read of {self._topic}-{partition}", fresh.records[partition], records)
        return [(key, value) for records in self.records.values() for _, key, value in records]


def wait_committed(stage: Stage, group: str, topic: str, ends: dict[int, int]) -> None:
    """Waits until the group's stable offsets have reached `ends`."""
    partitions = [TopicPartition(topic, partition) for partition in ends]
    with contextlib.closing(Consumer(stage.client_settings | {"group.id": group})) as consumer:

        def are_committed() -> bool:
            with contextlib.suppress(KafkaException):
                return all(each.offset >= ends[each.partition] for each in consumer.committed(partitions, 10))
            return False

        stage.wait(are_committed, f"group {group} has committed {ends}")


def scan(
    stage: Stage, kind: Kind, topic: str, fetch_bytes: int, starts: Iterable[int], last_record: int
) -> list[tuple[int, Record]]:
    """Reads partition 0 from each start to the log end, with a client's adapter."""
    end = stage.end_offsets(topic)[0]
    if not kind.tells_position:
        end, starts = last_record + 1, [start for start in starts if start <= last_record]
    command = [*kind.command, "scan", f"127.0.0.1:{stage.port}", topic, *map(str, (fetch_bytes, end, *starts))]
    with Client(f"{kind.name} {' '.join(command[len(kind.command) :])}", command, ENVIRONMENT) as client:
        return client.finish(TIMEOUT).records
