"""The producers and consumers that move from Kafka to sq."""

import contextlib
import time
from collections.abc import Iterator
from typing import Any, NamedTuple

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Message, Producer, TopicPartition

from suite import wire
from suite.checks import TIMEOUT, CheckFailed

from .stage import Stage

DAY_MS = 86_400_000
KAFKA_SETTINGS = {"log.retention.ms": -1, "log.retention.bytes": 1 << 40, "offsets.topic.num.partitions": 2}
TOPICS = {
    "orders": {},
    "payments": {},
    "profiles": {"cleanup.policy": "compact"},
    "clicks": {"message.timestamp.type": "LogAppendTime"},
}
PARTITIONS = [(topic, partition) for topic in TOPICS for partition in range(2)]
# Records for each partition in one round of writing.
ROUND = 100
Partition = tuple[str, int]
Settings = dict[str, Any]


class Record(NamedTuple):
    number: int
    key: bytes
    timestamp: int
    headers: tuple[tuple[str, bytes], ...]


class Applications:
    """The producers and consumers that move. The records of each partition are numbered from 0."""

    def __init__(self, stage: Stage, settings: Settings, count: int = 0) -> None:
        self._stage, self.settings, self.count = stage, settings, count
        self._producer = Producer(settings | {"enable.idempotence": True})
        self._transactional = Producer(settings | {"transactional.id": "payments"})
        self._transactional.init_transactions(TIMEOUT)

    def write(self) -> None:
        """Writes a round of records that are 30 days old. In `payments`, an aborted record comes first."""
        self._transactional.begin_transaction()
        self._transactional.produce("payments", b"-1", b"aborted", 0)
        self._transactional.flush(TIMEOUT)
        self._transactional.abort_transaction(TIMEOUT)
        self._transactional.begin_transaction()
        timestamp = int(time.time() * 1000) - 30 * DAY_MS
        for number in range(self.count, self.count + ROUND):
            for topic, partition in PARTITIONS:
                producer = self._transactional if topic == "payments" else self._producer
                value, key = b"%d" % number, b"key-%d" % number
                producer.produce(topic, value, key, partition, timestamp=timestamp, headers={"topic": topic})
        self._transactional.commit_transaction(TIMEOUT)
        self._stage.wait(lambda: self._producer.flush(0) == 0, "the records are written")
        self.count += ROUND

    @contextlib.contextmanager
    def _consumer(self, group: str, reset: str = "error") -> Iterator[Consumer]:
        settings = {"group.id": group, "auto.offset.reset": reset, "isolation.level": "read_committed"}
        settings |= {"enable.auto.commit": "false", "enable.partition.eof": "true"}
        with contextlib.closing(Consumer(self.settings | settings)) as consumer:
            yield consumer

    def _read_to_end(self, consumer: Consumer) -> dict[Partition, list[Message]]:
        messages: dict[Partition, list[Message]] = {each: [] for each in PARTITIONS}
        unfinished = set(PARTITIONS)

        def is_at_end() -> bool:
            for message in consumer.consume(100_000, 0):
                partition = (message.topic(), message.partition())
                if not message.error():
                    messages[partition].append(message)
                elif message.error().code() == KafkaError._PARTITION_EOF:
                    unfinished.discard(partition)
                else:
                    raise CheckFailed(f"reading {partition}: {message.error()}")
            return not unfinished

        self._stage.wait(is_at_end, "every partition is read")
        return messages

    def records(self) -> dict[Partition, list[Record]]:
        with self._consumer("unused") as consumer:
            consumer.assign([TopicPartition(*each, OFFSET_BEGINNING) for each in PARTITIONS])
            return {
                partition: [Record(int(m.value()), m.key(), m.timestamp()[1], tuple(m.headers())) for m in messages]
                for partition, messages in self._read_to_end(consumer).items()
            }

    def consume(self, group: str, reset: str = "error", stop: int | None = None) -> dict[Partition, list[int]]:
        """Reads as a member, and commits the end or the offset of record `stop`. Returns the records' numbers."""
        with self._consumer(group, reset) as consumer:
            consumer.subscribe([*TOPICS])
            messages = self._read_to_end(consumer)
            if stop is None:
                consumer.commit(asynchronous=False)
            else:
                offsets = [TopicPartition(*each, messages[each][stop].offset()) for each in PARTITIONS]
                consumer.commit(offsets=offsets, asynchronous=False)
        return {each: [int(message.value()) for message in messages[each]] for each in PARTITIONS}


def wait_retention_check(stage: Stage) -> None:
    """Waits until sq has deleted an equally old record from a topic with the usual seven days."""
    stage.topic("create", "expiring", {"retention.ms": str(7 * DAY_MS)}, "--partitions=1")
    stage.producer().produce("expiring", b"old", timestamp=int(time.time() * 1000) - 30 * DAY_MS)

    def is_deleted() -> bool:
        with wire.Connection(stage.port, TIMEOUT) as connection:
            return connection.list_offset("expiring", 0, -2) == 1

    stage.leaders("expiring")
    stage.wait(is_deleted, "retention has deleted an old record")
