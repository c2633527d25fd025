"""Steady traffic that checks what it reads, in constant memory.

A record of the plain or the transactional topic carries its own number and that of the record that must precede it in
its partition. A lost, repeated, reordered or aborted record breaks that chain.
"""

import random
import struct
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from itertools import count

from confluent_kafka import Consumer, KafkaError, KafkaException, Message, Producer, TopicPartition

from scenarios.reading import wait_committed
from scenarios.stage import Stage, check_equal
from suite.checks import TIMEOUT, CheckFailed

PLAIN, TRANSACTIONAL, COMPACTED, GROUP = "plain", "transactional", "compacted", "soak"
PARTITIONS, KEYS, RECORD_BYTES = 3, 1000, 400
TICK_SECONDS, TRANSACTION_SECONDS = 0.02, 0.2
LINK = struct.Struct(">QQ")

# By topic and partition.
Positions = dict[tuple[str, int], int]


class Workload:
    def __init__(self, stage: Stage) -> None:
        self.acknowledged = self.commits = self.aborts = 0
        self._stage = stage
        self._numbers = count(1)
        self._written: Positions = {(topic, each): 0 for topic in (PLAIN, TRANSACTIONAL) for each in range(PARTITIONS)}
        self._read, self._offsets = dict(self._written), dict(self._written)
        self._table: dict[bytes, bytes | None] = {}
        self._latencies_ms: list[float] = []
        self._stop_writing, self._stop_reading = threading.Event(), threading.Event()
        self._pool = ThreadPoolExecutor(3)
        settings = {"linger.ms": 0, "message.timeout.ms": int(TIMEOUT * 1000)}
        self._writers: list[Future[None]] = [
            self._pool.submit(self._produce, stage.producer(settings)),
            self._pool.submit(self._transact, stage.producer({"transactional.id": "soak"})),
        ]
        self._reader = self._pool.submit(self._consume)

    def close(self) -> None:
        self._stop_writing.set()
        self._stop_reading.set()
        self._pool.shutdown()

    def check(self) -> None:
        """Raises the error of a client that has failed."""
        for client in (*self._writers, self._reader):
            if client.done():
                client.result()

    def take_latencies_ms(self) -> list[float]:
        taken, self._latencies_ms = self._latencies_ms, []
        return taken

    def finish(self) -> None:
        """Stops writing, and checks the end of each chain, the group's offsets and the compacted topic."""
        self._stop_writing.set()
        self._wait(lambda: all(writer.done() for writer in self._writers), "the producers have finished")
        self._wait(lambda: self._read == self._written, "the consumer has read exactly what was committed")
        for topic in (PLAIN, TRANSACTIONAL):
            wait_committed(self._stage, GROUP, topic, {each: self._offsets[topic, each] for each in range(PARTITIONS)})
        self._stage.wait_compacted(COMPACTED)
        stored = {record.key: record.value for batch in self._stage.stored(COMPACTED) for _, record in batch.records}
        got, expected = (sorted(item for item in table.items() if item[1]) for table in (stored, self._table))
        check_equal("the last value of each key", got, expected)
        self.check()
        check_equal("the last record of each partition", list(self._read.items()), list(self._written.items()))

    def _wait(self, condition: Callable[[], bool], what: str) -> None:
        def poll() -> bool:
            is_met = condition()
            self.check()
            return is_met

        self._stage.wait(poll, what)

    def _link(self, written: Positions, topic: str, partition: int) -> bytes:
        previous, written[topic, partition] = written[topic, partition], next(self._numbers)
        return LINK.pack(written[topic, partition], previous).ljust(RECORD_BYTES)

    def _on_delivery(self, error: KafkaError | None, message: Message) -> None:
        if error:
            raise CheckFailed(f"producing to {message.topic()}-{message.partition()}: {error}")
        self.acknowledged += 1
        self._latencies_ms.append(message.latency() * 1000)

    def _produce(self, producer: Producer) -> None:
        while not self._stop_writing.is_set():
            next_tick = time.monotonic() + TICK_SECONDS
            partition = random.randrange(PARTITIONS)
            for _ in range(4):
                value = self._link(self._written, PLAIN, partition)
                producer.produce(PLAIN, value, partition=partition, on_delivery=self._on_delivery)
            # Skewed, so that some values must survive many passes.
            key = b"%d" % (KEYS * random.random() ** 4)
            self._table[key] = None if random.random() < 0.1 else (b"%d" % next(self._numbers)).ljust(RECORD_BYTES)
            producer.produce(COMPACTED, self._table[key], key, on_delivery=self._on_delivery)
            # A latency ends when its callback runs, so wait in `poll`.
            while (left := next_tick - time.monotonic()) > 0.001:
                producer.poll(left)
        if unsent := producer.flush(TIMEOUT):
            raise CheckFailed(f"{unsent} records were never acknowledged")

    def _transact(self, producer: Producer) -> None:
        producer.init_transactions(TIMEOUT)
        while not self._stop_writing.wait(TRANSACTION_SECONDS):
            pending = {key: number for key, number in self._written.items() if key[0] == TRANSACTIONAL}
            producer.begin_transaction()
            try:
                for partition in 2 * list(range(PARTITIONS)):
                    producer.produce(TRANSACTIONAL, self._link(pending, TRANSACTIONAL, partition), partition=partition)
                # An abort would drop unsent records.
                producer.flush(TIMEOUT)
                if random.random() < 0.8:
                    producer.commit_transaction(TIMEOUT)
                    self._written.update(pending)
                    self.commits += 1
                    continue
            except KafkaException as error:
                if not error.args[0].txn_requires_abort():
                    raise
                print(f"a transaction must abort: {error}", flush=True)
            producer.abort_transaction(TIMEOUT)
            self.aborts += 1

    def _consume(self) -> None:
        def resume(consumer: Consumer, assigned: list[TopicPartition]) -> None:
            # After a rebalance the committed offsets may lag, and would repeat records through no fault of sq.
            for each in assigned:
                each.offset = self._offsets[each.topic, each.partition]
            consumer.assign(assigned)

        settings = {"group.id": GROUP, "isolation.level": "read_committed", "auto.offset.reset": "error"}
        with closing(Consumer(self._stage.client_settings | settings | {"auto.commit.interval.ms": 200})) as consumer:
            consumer.subscribe([PLAIN, TRANSACTIONAL], on_assign=resume)
            while not self._stop_reading.is_set():
                for message in consumer.consume(1000, 0.1):
                    self._follow(message)

    def _follow(self, message: Message) -> None:
        key = message.topic(), message.partition()
        if message.error():
            raise CheckFailed(f"consuming {key}: {message.error()}")
        number, previous = LINK.unpack_from(message.value())
        if previous != self._read[key]:
            raise CheckFailed(f"{key}, offset {message.offset()}: {number} follows {self._read[key]}, not {previous}")
        self._offsets[key], self._read[key] = message.offset() + 1, number
