"""Applications that write and read until their cluster refuses them, and the checks on what they were told."""

import contextlib
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from itertools import count
from typing import Any

from confluent_kafka import Consumer, KafkaError, KafkaException, Message, Producer, TopicPartition

from .checks import TIMEOUT, expect, wait_until

TOPICS = tuple(f"topic-{number}" for number in range(11))
PLAIN, TRANSACTIONAL = TOPICS[:6], TOPICS[6:]
# Each is also the id of its group.
PROTOCOLS = ("classic", "consumer")
PREFIX = b"drill-"


class Applications:
    """An idempotent and a transactional producer, and a group of each protocol that commits automatically."""

    def __init__(self, settings: dict[str, str]) -> None:
        self._settings: dict[str, Any] = {**settings, "log_level": 0}
        self._numbers = count()
        self._acknowledged: set[bytes] = set()
        self._acknowledged_at = 0.0
        self._read: dict[str, set[bytes]] = {group: set() for group in PROTOCOLS}
        # By group, topic and partition.
        self._committed: dict[tuple[str, str | None, int | None], int] = {}
        self._read_after_commit = 0

    @contextmanager
    def running(self, addresses: str) -> Iterator[None]:
        """Enters once they all work. Afterwards, the groups have read what was acknowledged."""
        settings, stop_writing, stop = (
            self._settings | {"bootstrap.servers": addresses},
            threading.Event(),
            threading.Event(),
        )
        writes: list[Callable[[], None]] = [
            partial(self._write, settings, stop_writing),
            partial(self._transact, settings, stop_writing),
        ]
        writers = [threading.Thread(target=write) for write in writes]
        readers = [threading.Thread(target=self._consume, args=(settings, group, stop)) for group in PROTOCOLS]
        before = set(self._acknowledged)
        for thread in writers + readers:
            thread.start()
        try:
            for prefix in (b"plain", b"transaction"):
                wait_until(partial(self._has_new, before, PREFIX + prefix), f"both groups have read a {prefix!r}")
            committed = dict(self._committed)
            wait_until(
                lambda: {key[0] for key, _ in self._committed.items() - committed.items()} == {*PROTOCOLS},
                "both commit",
            )
            yield
            stop_writing.set()
            for thread in writers:
                thread.join()
            wait_until(lambda: all(self._acknowledged <= read for read in self._read.values()), "all is read")
        finally:
            stop_writing.set()
            stop.set()
            for thread in writers + readers:
                thread.join()

    def idle_seconds(self) -> float:
        return time.monotonic() - self._acknowledged_at

    def _has_new(self, before: set[bytes], prefix: bytes) -> bool:
        return all(any(each.startswith(prefix) for each in set(read) - before) for read in self._read.values())

    def _value(self, kind: bytes) -> bytes:
        return b"%s%s-%d" % (PREFIX, kind, next(self._numbers))

    def _deliver(self, error: KafkaError | None, message: Message) -> None:
        if error is None:
            self._acknowledged.add(message.value() or b"")
            self._acknowledged_at = time.monotonic()

    def _write(self, settings: dict[str, Any], stop: threading.Event) -> None:
        producer = Producer(settings | {"enable.idempotence": True})
        with contextlib.suppress(KafkaException, SystemError):
            while not stop.is_set():
                for topic in PLAIN:
                    producer.produce(topic, self._value(b"plain"), on_delivery=self._deliver)
                producer.poll(0)
                time.sleep(0.02)
            producer.flush(TIMEOUT)

    def _transact(self, settings: dict[str, Any], stop: threading.Event) -> None:
        producer = Producer(settings | {"transactional.id": "drill"})
        producer.init_transactions(TIMEOUT)
        # A refused transaction is left open.
        with contextlib.suppress(KafkaException):
            while not stop.is_set():
                values = [self._value(b"transaction") for _ in TRANSACTIONAL]
                producer.begin_transaction()
                for topic, value in zip(TRANSACTIONAL, values, strict=True):
                    producer.produce(topic, value, value)
                producer.commit_transaction(TIMEOUT)
                self._acknowledged.update(values)

    def _consume(self, settings: dict[str, Any], group: str, stop: threading.Event) -> None:
        own = {"group.id": group, "group.protocol": group, "auto.offset.reset": "earliest"}
        earlier = dict(self._committed)
        with closing(Consumer(settings | own | {"on_commit": partial(self._note_commit, group)})) as consumer:
            consumer.subscribe(list(TOPICS))
            while not stop.is_set():
                messages = consumer.consume(1000, 0.1)
                for each in filter(lambda message: message.error() is None, messages):
                    if (each.offset() or 0) < earlier.get((group, each.topic(), each.partition()), 0):
                        self._read_after_commit += 1
                self._read[group].update(_values(messages))

    def _note_commit(self, group: str, error: KafkaError | None, partitions: list[TopicPartition]) -> None:
        for each in partitions:
            if error is None and each.error is None and each.offset >= 0:
                self._committed[group, each.topic, each.partition] = each.offset

    def _stored(self, addresses: str) -> Counter[bytes]:
        own = {
            "bootstrap.servers": addresses,
            "group.id": "check",
            "enable.auto.commit": False,
            "enable.partition.eof": True,
        }
        partitions = [TopicPartition(topic, index, 0) for topic in TOPICS for index in range(3)]
        values, ended, deadline = Counter[bytes](), 0, time.monotonic() + TIMEOUT
        with closing(Consumer(self._settings | own)) as consumer:
            consumer.assign(partitions)
            while ended < len(partitions) and time.monotonic() < deadline:
                messages = consumer.consume(1000, 0.1)
                ended += sum(message.error() is not None for message in messages)
                values.update(_values(messages))
        return values

    def commit_error(self, addresses: str) -> int | None:
        """What a member is told when it commits on this cluster."""
        with closing(Consumer(self._settings | {"bootstrap.servers": addresses, "group.id": PROTOCOLS[0]})) as consumer:
            consumer.subscribe([TOPICS[0]])
            wait_until(lambda: not consumer.consume(1, 0.1) and consumer.assignment(), "the consumer has joined")
            try:
                consumer.commit(offsets=[TopicPartition(TOPICS[0], 0, 0)], asynchronous=False)
            except KafkaException as error:
                return int(error.args[0].code())
        return None

    def is_copied(self, addresses: str) -> bool:
        return self._stored(addresses) == Counter(self._acknowledged)

    def check(self, addresses: str) -> None:
        """The log has exactly what was acknowledged. Each group has read that, and nothing again that it had committed."""
        expected, stored = Counter(self._acknowledged), self._stored(addresses)
        expect((expected - stored).total(), 0, "the records that the log lacks")
        expect((stored - expected).total(), 0, "the records that the log has twice, or unacknowledged")
        for group, read in self._read.items():
            expect(len(read ^ self._acknowledged), 0, f"the records that {group} lacks, or should not have")
        expect(self._read_after_commit, 0, "the records that were read again after their commit")


def _values(messages: list[Message]) -> list[bytes]:
    values = (message.value() or b"" for message in messages if message.error() is None)
    return [value for value in values if value.startswith(PREFIX)]
