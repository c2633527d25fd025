"""The topics, and the steady traffic that uses every feature at once."""

import asyncio
import random
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from itertools import count, cycle, islice

from confluent_kafka import AcknowledgeType, Consumer, KafkaException, Producer, ShareConsumer, TopicPartition

from scenarios.stage import check_equal
from suite.checks import TIMEOUT
from suite.cluster import Cluster
from suite.group import SILENT

from .clients import Sender, Settings, Threads, WideSender, check, is_record, reading_from_start, to_end
from .ledger import RECORD_BYTES, Ledger, Partition, Positions
from .report import Report
from .servers import LIMITED, Brokers

WIDE, BULK, TIERED, TRANSACTIONAL = "wide", "bulk", "tiered", "transactional"
COMPACTED, JOBS, THROTTLED, MIRRORED = "compacted", "jobs", "throttled", "mirrored"
# Each group is named after its protocol.
GROUPS = {"consumer": [WIDE], "classic": [BULK, TIERED, TRANSACTIONAL, THROTTLED, MIRRORED]}
PARTITIONS, BULK_PARTITIONS, KEYS, WORKERS = 3, 32, 300, 3
TICK_SECONDS, TRANSACTION_SECONDS, JOB_SECONDS, VISIT_SECONDS = 0.25, 0.5, 0.1, 15
# Each partition of the wide topic is written at least this often.
SWEEP_SECONDS = 60
WIDE_RECORD_BYTES, QUOTA_BYTES, THROTTLED_RECORD_BYTES = 100, 16 << 10, 8 << 10
WORK = (
    *(f"{each} records" for each in (WIDE, "steady", THROTTLED, MIRRORED, "replayed")),
    *(f"records read by the {each} group" for each in GROUPS),
    "commits",
    "aborts",
    "rebalances",
    "accepted jobs",
    "redelivered jobs",
)


def create_topics(brokers: Brokers, source: Cluster, partitions: int, retention_seconds: int) -> None:
    def create(cluster: Cluster, topic: str, partitions: int, *settings: str) -> None:
        cluster.run("topic", "create", topic, f"--partitions={partitions}", *(f"--config={each}" for each in settings))

    kept, small, local = f"retention.ms={retention_seconds}s", "segment.bytes=32KiB", "remote.storage.enable=false"
    compacted = "cleanup.policy=compact", "max.compaction.lag.ms=10s", "delete.retention.ms=10s"
    create(brokers, TIERED, PARTITIONS, kept, small, "local.retention.ms=1s", "write.caching=true")
    create(brokers, TRANSACTIONAL, PARTITIONS, f"retention.bytes={2 * retention_seconds}KiB", small)
    create(brokers, COMPACTED, PARTITIONS, *compacted, small)
    create(brokers, JOBS, PARTITIONS, kept, small)
    create(brokers, THROTTLED, 1, kept, "segment.bytes=256KiB", local)
    create(brokers, BULK, BULK_PARTITIONS, kept, "segment.bytes=4MiB", local)
    create(brokers, WIDE, partitions, kept, local)
    create(source, MIRRORED, PARTITIONS, kept, small)
    brokers.run("quota", "set", f"--user={LIMITED}", f"producer_byte_rate={QUOTA_BYTES}")
    properties = source.directory / "client.properties"
    properties.write_text(f"bootstrap.servers={source.bootstrap}\n")
    brokers.run("mirror", "create", "source", f"--source-config={properties}")


def retrying(call: Callable[[float], None]) -> None:
    """librdkafka leaves it to the application to resume a transaction's call."""
    while True:
        try:
            return call(TIMEOUT)
        except KafkaException as error:
            if not error.args[0].retriable():
                raise


class Workload:
    def __init__(self, brokers: Brokers, source: Cluster, partitions: int, report: Report) -> None:
        self.report, self.ledger, self.settings = report, Ledger(report), brokers.client()
        self.wide = [(WIDE, each) for each in range(partitions)]
        self.writers, self.readers = Threads(report), Threads(report)
        # Set it to write to every partition at once. It is cleared when those records are in the ledger.
        self.sweep = threading.Event()
        self.steady = Sender(self.settings, report, "steady records")
        self.sweeper = WideSender(self.settings, report, f"{WIDE} records")
        self._limited, self._source = brokers.client(LIMITED), {"bootstrap.servers": source.bootstrap, "logger": SILENT}
        self._table: dict[bytes, bytes | None] = {}

    def start(self) -> None:
        self.writers.start("wide producer", asyncio.run, self._produce_wide())
        self.writers.start("steady producer", self._produce)
        self.writers.start("transactional producer", self._transact)
        self.writers.start("throttled producer", self._exceed_quota)
        self.writers.start("source's producer", self._feed_mirror)
        self.writers.start("visiting consumer", self._visit)
        for group in GROUPS:
            self.readers.start(f"{group} group", self._consume, group, self.readers.stop.is_set)
        for _ in range(WORKERS):
            self.readers.start("share worker", self._work)

    def uncommitted(self) -> list[Partition]:
        """The partitions in which a group has not committed all that it has read."""
        read = self.ledger.next_offsets.copy()
        found: Positions = {}
        for group, topics in GROUPS.items():
            with closing(Consumer(self.settings | {"group.id": group})) as consumer:
                asked = [TopicPartition(*each) for each in read if each[0] in topics]
                found |= {(each.topic, each.partition): each.offset for each in consumer.committed(asked, TIMEOUT)}
        return [each for each, offset in found.items() if offset < read[each]]

    def untrimmed(self) -> list[Partition]:
        """The partitions of the busy topics from which retention has deleted nothing."""
        asked = [(topic, each) for topic in (TIERED, TRANSACTIONAL, MIRRORED) for each in range(PARTITIONS)]
        with closing(Consumer(self.settings | {"group.id": "unused"})) as consumer, suppress(KafkaException):
            return [each for each in asked if not consumer.get_watermark_offsets(TopicPartition(*each), TIMEOUT)[0]]
        return asked

    def check_compacted(self) -> int:
        """Checks each key's last value. Returns the number of older values that are still stored."""
        end = time.monotonic() + TIMEOUT
        with reading_from_start(self.settings, COMPACTED, PARTITIONS) as consumer:
            messages = to_end(consumer, self.report, lambda: time.monotonic() > end)
            stored = [(each.key(), each.value()) for each in messages]
        got, expected = (sorted(item for item in table.items() if item[1]) for table in (dict(stored), self._table))
        check_equal("the last value of each key", got, expected)
        return len(stored) - len(dict(stored))

    async def _produce_wide(self) -> None:
        turns, per_tick = cycle(self.wide), len(self.wide) // SWEEP_SECONDS + 1
        async with self.sweeper as sender:
            while not self.writers.stop.is_set():
                is_sweep = self.sweep.is_set()
                for partition in self.wide if is_sweep else islice(turns, per_tick):
                    await sender.send(partition, self.ledger.link(partition, WIDE_RECORD_BYTES))
                if is_sweep:
                    for partition in ((BULK, each) for each in range(BULK_PARTITIONS)):
                        await sender.send(partition, self.ledger.unordered(partition))
                    self.sweep.clear()
                await asyncio.sleep(1)

    def _produce(self) -> None:
        versions, indexes = count(), cycle(range(PARTITIONS))
        with closing(self.steady) as sender:
            while not self.writers.stop.is_set():
                index = next(indexes)
                for _ in range(10):
                    sender.send((TIERED, index), self.ledger.link((TIERED, index)))
                for _ in range(2):
                    sender.send((JOBS, index), self.ledger.unordered((JOBS, index)))
                for _ in range(5):
                    # Skewed, so that some values must survive many passes.
                    key = b"%d-%d" % (index, KEYS / PARTITIONS * random.random() ** 4)
                    self._table[key] = None if random.random() < 0.1 else (b"%d" % next(versions)).ljust(RECORD_BYTES)
                    sender.send((COMPACTED, index), self._table[key], key)
                sender.wait(TICK_SECONDS)

    def _transact(self) -> None:
        producer = Producer(self.settings | {"transactional.id": "soak", "transaction.timeout.ms": 300_000})
        retrying(producer.init_transactions)
        while not self.writers.stop.wait(TRANSACTION_SECONDS):
            pending: Positions = {}
            producer.begin_transaction()
            try:
                for index in 2 * list(range(PARTITIONS)):
                    value = self.ledger.link((TRANSACTIONAL, index), pending=pending)
                    producer.produce(TRANSACTIONAL, value, partition=index)
                # An abort would drop unsent records.
                producer.flush(TIMEOUT)
                if random.random() < 0.8:
                    retrying(producer.commit_transaction)
                    self.ledger.written.update(pending)
                    self.report.count("commits")
                    continue
            except KafkaException as error:
                if not error.args[0].txn_requires_abort():
                    raise
                self.report.count(f"aborts for {error.args[0].name()}")
            retrying(producer.abort_transaction)
            self.report.count("aborts")

    def _exceed_quota(self) -> None:
        started, sent_bytes = time.monotonic(), 0
        with closing(Sender(self._limited, self.report, f"{THROTTLED} records")) as sender:
            while not self.writers.stop.wait(0.05):
                sender.send((THROTTLED, 0), self.ledger.link((THROTTLED, 0), THROTTLED_RECORD_BYTES))
                sender.producer.flush()
                sent_bytes += THROTTLED_RECORD_BYTES
        # Each new leader allows a burst.
        if (rate := sent_bytes / (time.monotonic() - started)) > 1.5 * QUOTA_BYTES:
            self.report.fail("a producer exceeded its quota", f"{rate:.0f} bytes/s instead of {QUOTA_BYTES}")

    def _feed_mirror(self) -> None:
        partitions = cycle((MIRRORED, each) for each in range(PARTITIONS))
        with closing(Sender(self._source, self.report, f"{MIRRORED} records")) as sender:
            while not self.writers.stop.is_set():
                for partition in 5 * [next(partitions)]:
                    sender.send(partition, self.ledger.link(partition))
                sender.wait(TICK_SECONDS)

    def _consume(self, group: str, stop: Callable[[], bool]) -> None:
        settings: Settings = {"group.id": group, "group.protocol": group, "auto.offset.reset": "earliest"}
        # Every fetch lists all partitions, so few fetches save much CPU time.
        settings |= {"isolation.level": "read_committed", "fetch.min.bytes": 1 << 20, "fetch.wait.max.ms": 1000}
        # A member that has lost its coordinator can hold up a rebalance for this long, while retention goes on.
        settings |= {"session.timeout.ms": 20_000} if group == "classic" else {}
        # On closing, librdkafka would store the offsets of transaction markers beyond records that it never returned.
        settings |= {"enable.auto.offset.store": False}
        with closing(Consumer(self.settings | settings)) as consumer:
            consumer.subscribe(GROUPS[group], on_revoke=lambda *_: self.report.count("rebalances"))
            while not stop():
                if is_record(message := consumer.poll(0.5), self.report):
                    check(self.ledger, message)
                    # It fails once the partition is revoked.
                    with suppress(KafkaException):
                        consumer.store_offsets(message)
                    self.report.count(f"records read by the {group} group")

    def _visit(self) -> None:
        """Joins a group for a while, and then reads the tiered topic, whose older records only the bucket has."""
        while not self.writers.stop.wait(VISIT_SECONDS):
            self._join_briefly()
            ledger = Ledger(self.report, from_start=False)
            with reading_from_start(self.settings, TIERED, PARTITIONS) as consumer:
                for message in to_end(consumer, self.report, self.writers.stop.is_set):
                    check(ledger, message)
                    self.report.count("replayed records")

    def _join_briefly(self) -> None:
        end = time.monotonic() + VISIT_SECONDS
        self._consume("classic", lambda: self.writers.stop.is_set() or time.monotonic() > end)

    def _work(self) -> None:
        settings = {"group.id": "workers", "share.acknowledgement.mode": "explicit", "max.poll.records": 10}
        with ShareConsumer(self.settings | settings) as consumer:
            consumer.subscribe([JOBS])
            while not self.readers.stop.is_set():
                try:
                    self._work_once(consumer)
                except KafkaException as error:
                    if error.args[0].fatal():
                        raise
                    self.report.count(f"share consumer errors {error.args[0].name()}")

    def _work_once(self, consumer: ShareConsumer) -> None:
        accepted = []
        for message in (each for each in consumer.poll(1) if is_record(each, self.report)):
            is_first = message.delivery_count() == 1
            self.report.count("redelivered jobs", not is_first)
            # A rare job outlasts its lock.
            time.sleep(12 if is_first and message.offset() % 500 == 99 and not message.partition() else JOB_SECONDS)
            if is_first and message.offset() % 10 == 3:
                consumer.acknowledge(message, AcknowledgeType.RELEASE)
            else:
                accepted.append((message.partition(), check(self.ledger, message)))
                consumer.acknowledge(message, AcknowledgeType.ACCEPT)
        confirmed = {each.partition for each, error in consumer.commit_sync(10).items() if error is None}
        for number in (number for partition, number in accepted if partition in confirmed):
            self.ledger.confirm_accepted(number)
            self.report.count("accepted jobs")
