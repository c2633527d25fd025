"""What the clients of the steady load and of an overload have in common."""

import asyncio
import logging
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from typing import Any, Self

from aiokafka import AIOKafkaProducer
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Message, Producer, TopicPartition

from suite.checks import TIMEOUT, CheckFailed

from .ledger import Ledger, Partition
from .report import Report

Settings = dict[str, Any]


class Threads:
    """Clients that stop together. A client's error is reported, and ends only that client."""

    def __init__(self, report: Report) -> None:
        self.stop = threading.Event()
        self._report = report
        self._threads: list[threading.Thread] = []

    def start(self, name: str, client: Callable[..., None], *arguments: object) -> None:
        def run() -> None:
            with self._report.catching(f"the {name} failed"):
                client(*arguments)

        self._threads.append(threading.Thread(target=run, name=name, daemon=True))
        self._threads[-1].start()

    def running(self) -> list[str]:
        return [each.name for each in self._threads if each.is_alive()]


class Sender:
    """A producer that retries until each record is acknowledged."""

    def __init__(self, settings: Settings, report: Report, work: str) -> None:
        self.longest_seconds = 0.0
        self.latencies_ms: list[float] = []
        self._report, self._work = report, work
        defaults = {"enable.idempotence": True, "message.timeout.ms": 0, "on_delivery": self._on_delivery}
        self.producer = Producer(defaults | settings)

    def send(self, partition: Partition, value: bytes | None, key: bytes | None = None) -> None:
        while True:
            try:
                return self.producer.produce(partition[0], value, key, partition[1])
            except BufferError:
                self._report.count(f"waits to send {self._work}")
                time.sleep(0.05)
                self.producer.poll(0)

    def wait(self, seconds: float) -> None:
        # A latency ends when its callback runs, so wait in `poll`.
        end = time.monotonic() + seconds
        while (left := end - time.monotonic()) > 0.001:
            self.producer.poll(left)

    def close(self) -> None:
        self.producer.flush()
        self.producer.close()

    def _on_delivery(self, error: KafkaError | None, message: Message) -> None:
        if error:
            self._report.fail(f"a write to {message.topic()} failed", f"partition {message.partition()}: {error}")
            return
        self._report.count(self._work)
        self.longest_seconds = max(self.longest_seconds, message.latency())
        self.latencies_ms.append(message.latency() * 1000)


class WideSender:
    """Like Java's producer, aiokafka writes to many partitions in one request. librdkafka needs one for each."""

    def __init__(self, settings: Settings, report: Report, work: str) -> None:
        self.longest_seconds = 0.0
        self._settings, self._report, self._work = settings, report, work
        # It warns of each batch that it retries.
        logging.getLogger("aiokafka").setLevel(logging.ERROR)

    async def __aenter__(self) -> Self:
        self._producer = AIOKafkaProducer(
            bootstrap_servers=self._settings["bootstrap.servers"],
            security_protocol=self._settings["security.protocol"],
            ssl_context=ssl.create_default_context(cafile=self._settings["ssl.ca.location"]),
            sasl_mechanism=self._settings["sasl.mechanism"],
            sasl_plain_username=self._settings["sasl.username"],
            sasl_plain_password=self._settings["sasl.password"],
            enable_idempotence=True,
            request_timeout_ms=int(TIMEOUT * 1000),
            retry_backoff_ms=1000,
        )
        await self._producer.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._producer.stop()

    async def send(self, partition: Partition, value: bytes) -> None:
        delivery = await self._producer.send(partition[0], value, partition=partition[1])
        # Nothing is sent until the caller yields, and queueing a record for every partition can take half a minute.
        asyncio.get_running_loop().call_soon(
            lambda: delivery.add_done_callback(partial(self._on_delivery, partition, time.monotonic()))
        )

    def _on_delivery(self, partition: Partition, sent: float, delivery: asyncio.Future[object]) -> None:
        if error := delivery.exception():
            self._report.fail(f"a write to {partition[0]} failed", f"partition {partition[1]}: {error!r}")
            return
        self._report.count(self._work)
        self.longest_seconds = max(self.longest_seconds, time.monotonic() - sent)


def check(ledger: Ledger, message: Message) -> int:
    return ledger.read((message.topic(), message.partition()), message.offset(), message.value() or b"")


def is_record(message: Message | None, report: Report) -> bool:
    """A consumer recovers from an error that is not fatal. The ledger shows whether it has missed anything."""
    if message is not None and (error := message.error()):
        if error.fatal():
            raise CheckFailed(str(error))
        report.count(f"consumer errors {error.name()}")
    return message is not None and not message.error()


@contextmanager
def reading_from_start(settings: Settings, topic: str, partitions: int) -> Iterator[Consumer]:
    """A partition ends with an error, at its last record or if retention overtakes the consumer."""
    alone = {"group.id": "unused", "enable.auto.commit": False}
    ends = {"enable.partition.eof": True, "auto.offset.reset": "error"}
    with closing(Consumer(settings | alone | ends)) as consumer:
        consumer.assign([TopicPartition(topic, each, OFFSET_BEGINNING) for each in range(partitions)])
        yield consumer


def to_end(consumer: Consumer, report: Report, stop: Callable[[], bool]) -> Iterator[Message]:
    unfinished = {each.partition for each in consumer.assignment()}
    ends = KafkaError._PARTITION_EOF, KafkaError._AUTO_OFFSET_RESET
    while unfinished and not stop():
        message = consumer.poll(0.5)
        if message is not None and message.error() and message.error().code() in ends:
            unfinished.discard(message.partition())
        elif is_record(message, report):
            yield message
