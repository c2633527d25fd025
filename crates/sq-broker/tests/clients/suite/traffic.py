"""Continuous, checked load on a cluster. A record's value names its offset, so any loss or duplicate shows."""

import contextlib
import threading
import time
from collections.abc import Callable, Mapping
from typing import Any, Protocol

from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition

from . import wire
from .checks import CheckFailed, wait_until
from .cluster import Cluster
from .group import SILENT, value_at

TOPIC = "traffic"
PARTITIONS = range(3)
INTERVAL = 0.02
# Short timeouts and backoffs, so that a write pause measures the brokers. A stopped process keeps its connections
# open, so the pause after SIGSTOP of a leader is at least socket.timeout.ms.
SETTINGS = {
    "socket.timeout.ms": 3000,
    "socket.connection.setup.timeout.ms": 2000,
    "reconnect.backoff.ms": 20,
    "reconnect.backoff.max.ms": 200,
    "retry.backoff.ms": 20,
    "retry.backoff.max.ms": 100,
    "topic.metadata.refresh.interval.ms": 1000,
    "logger": SILENT,
}


class Brokers(Protocol):
    @property
    def bootstrap(self) -> str: ...

    def run(self, *arguments: object) -> object: ...

    def check_alive(self) -> None: ...


class Load:
    """An idempotent producer and a tailing consumer on a background thread. With `subscribe`, it joins its group."""

    def __init__(self, cluster: Brokers, subscribe: bool = False, security: Mapping[str, str] | None = None) -> None:
        cluster.run("topic", "create", TOPIC, f"--partitions={len(PARTITIONS)}", "--config=segment.bytes=32768")
        self._cluster = cluster
        settings = SETTINGS | {"bootstrap.servers": cluster.bootstrap} | dict(security or {})
        self._producer = Producer(settings | {"enable.idempotence": True})
        settings |= {"group.id": TOPIC, "enable.auto.commit": False, "auto.offset.reset": "error"}
        self._consumer, self._consumer_settings = Consumer(settings), settings
        self._sent, self._committed, self._longest_pause = 0, 0, 0.0
        self._acked, self._read = dict.fromkeys(PARTITIONS, 0), dict.fromkeys(PARTITIONS, 0)
        if subscribe:
            self._consumer.subscribe([TOPIC], on_assign=self._assign)
        else:
            self._assign()
        self._acked_at = time.monotonic()
        self._errors: list[str] = []
        self._producing = self._running = True
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def close(self) -> None:
        self._running = False
        self._thread.join()
        self._producer.purge()
        self._consumer.close()
        del self._producer

    def _assign(self, *_: object) -> None:
        self._consumer.assign([TopicPartition(TOPIC, partition, offset) for partition, offset in self._read.items()])

    def _run(self) -> None:
        while self._running:
            if self._producing:
                self._sent += 1
                for partition in PARTITIONS:
                    value = value_at(partition, self._sent - 1)
                    self._producer.produce(TOPIC, value, partition=partition, on_delivery=self._on_ack)
            time.sleep(INTERVAL)
            self._producer.poll(0)
            for record in self._consumer.consume(10_000, 0):
                self._check("fetch", record, self._read)

    def _on_ack(self, _: object, record: Any) -> None:
        now = time.monotonic()
        if record.partition() == 0:
            self._longest_pause = max(self._longest_pause, now - self._acked_at)
            self._acked_at = now
        self._check("produce", record, self._acked)

    def _check(self, what: str, record: Any, positions: dict[int, int]) -> None:
        if record.error():
            self._errors.append(f"{what}: {record.error()}")
            return
        partition, offset = record.partition(), record.offset()
        # librdkafka reports no offset for a batch that only a later batch's response acknowledged.
        expected = positions[partition]
        if offset not in (expected, None) or record.value() != value_at(partition, expected).encode():
            self._errors.append(f"{what}: expected {partition}-{expected}, got {record.value()[:12]} at {offset}")
        positions[partition] += 1

    def _wait(self, condition: Callable[[], bool], what: str) -> None:
        def poll() -> bool:
            self._cluster.check_alive()
            if self._errors:
                raise CheckFailed("; ".join(self._errors[:3]))
            # Offset requests fail while their coordinator moves.
            with contextlib.suppress(KafkaException):
                return condition()
            return False

        try:
            wait_until(poll, what)
        except CheckFailed as error:
            raise CheckFailed(f"{error} (acknowledged {self._acked}, read {self._read})") from None

    def _reached(self, offset: int) -> bool:
        return min(*self._acked.values(), *self._read.values()) >= offset

    def wait_progress(self, records: int = 10) -> None:
        """Waits until new records are acknowledged and read on every partition."""
        target = self._sent + records
        self._wait(lambda: self._reached(target), f"every partition reaches offset {target}")

    def take_longest_pause(self) -> float:
        """The longest gap in seconds between partition 0's acknowledgements since the last call."""
        pause, self._longest_pause = self._longest_pause, 0.0
        return pause

    def commit(self) -> None:
        self._committed = self._read[0]
        offsets = [TopicPartition(TOPIC, 0, self._committed)]
        self._wait(lambda: not self._consumer.commit(offsets=offsets, asynchronous=False)[0].error, "a commit succeeds")

    def check_commit(self) -> None:
        def is_fetched() -> bool:
            (found,) = self._consumer.committed([TopicPartition(TOPIC, 0)], timeout=5)
            if not found.error and found.offset != self._committed:
                raise CheckFailed(f"committed offset {self._committed} became {found.offset}")
            return not found.error

        self._wait(is_fetched, "the committed offset is fetched")

    def _stop_producing(self) -> None:
        self._producing = False
        self._wait(lambda: self._reached(self._sent), "every record is acknowledged and read")

    def finish(self) -> None:
        """Stops producing and reads the whole log again with a new consumer."""
        self._stop_producing()
        read = dict.fromkeys(PARTITIONS, 0)
        with contextlib.closing(Consumer(self._consumer_settings)) as consumer:
            consumer.assign([TopicPartition(TOPIC, partition, 0) for partition in PARTITIONS])

            def has_read_all() -> bool:
                for record in consumer.consume(100_000, 0.1):
                    self._check("second fetch", record, read)
                return not self._errors and min(read.values()) >= self._sent

            self._wait(has_read_all, "every record is read again")


class Traffic(Load):
    """The load on a plaintext cluster, whose log the suite's own reader can check."""

    _cluster: Cluster

    def finish(self) -> None:
        """Stops producing and compares the whole log with what was acknowledged."""
        self._stop_producing()
        for partition in PARTITIONS:
            batches = wire.read_all(self._cluster.ports[self._cluster.live[0]], TOPIC, partition)
            stored = [record.value.decode() for batch in batches for _, record in batch.records]
            if stored != [value_at(partition, offset) for offset in range(self._sent)]:
                raise CheckFailed(f"partition {partition}'s {len(stored)} records differ from the {self._sent} sent")
