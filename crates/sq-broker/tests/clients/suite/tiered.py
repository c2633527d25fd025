"""Brokers with a bucket, and a load on them that remembers what it wrote."""

import base64
import itertools
import struct
import threading
import time
from collections import defaultdict
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from typing import Any, NamedTuple

from confluent_kafka import Consumer, Producer, TopicPartition

from . import wire
from .checks import TIMEOUT, CheckFailed, expect, wait_until
from .cluster import Cluster
from .group import SILENT
from .metrics import Metrics
from .routing import follow_leader

LATEST, EARLIEST, EARLIEST_LOCAL, LATEST_TIERED, EARLIEST_PENDING_UPLOAD = -1, -2, -4, -5, -6
PASSWORD = "password-of-the-tests"
PARTITIONS = range(3)
ROUND_SECONDS = 0.1
# Transaction markers carry the broker's time, so a search by time passes them only if the records are later.
AHEAD_MS = 30 * 60_000
Partition = tuple[str, int]


class Connection(wire.Connection):
    @follow_leader(wire.WireError)
    def list_offset_v9(self, topic: str, partition: int, timestamp: int) -> int:
        """librdkafka cannot ask for the earliest local or the latest tiered offset. Pending uploads need version 11."""
        name = bytes([len(topic) + 1]) + topic.encode()
        body = struct.pack(">xibb", -1, 0, 2) + name + struct.pack(">biiqxx", 2, partition, -1, timestamp)
        version, end = (11, bytes(5)) if timestamp == EARLIEST_PENDING_UPLOAD else (9, bytes(1))
        error, _, offset = struct.unpack_from(">hqq", self._call(2, version, body + end), 11 + len(name))
        if error:
            raise wire.WireError(f"ListOffsets of {topic}-{partition}: error {error}")
        return int(offset)


class Brokers(Cluster):
    """The requests that the tests of a bucket make."""

    def client(self) -> dict[str, Any]:
        return {"bootstrap.servers": self.bootstrap, "logger": SILENT}

    def add_user(self, name: str) -> None:
        (self.directory / "password").write_text(PASSWORD)
        self.run("user", "add", name, f"--password-file={self.directory / 'password'}")

    def create(self, topic: str, partitions: int, *settings: str) -> None:
        self.run("topic", "create", topic, f"--partitions={partitions}", *(f"--config={each}" for each in settings))

    def metric(self, name: str) -> float:
        """The highest value of any broker. Logs in as the user `admin`."""
        login = {"Authorization": f"Basic {base64.b64encode(f'admin:{PASSWORD}'.encode()).decode()}"}
        return max(Metrics(self.metrics(broker, login))[f"sq_remote_{name}"] for broker in self.live)

    def offsets(self, partitions: Iterable[Partition], timestamp: int) -> dict[Partition, int]:
        self.check_alive()
        with Connection(self.port) as connection:
            return {each: connection.list_offset_v9(*each, timestamp) for each in partitions}

    def wait_offsets(self, timestamp: int, least: dict[Partition, int], what: str) -> None:
        def has_reached() -> bool:
            found.update(self.offsets(least, timestamp))
            return all(found[each] >= least[each] for each in least)

        found: dict[Partition, int] = {}
        try:
            wait_until(has_reached, what)
        except CheckFailed as error:
            raise CheckFailed(f"{error} (at {found}, expected at least {least})") from None


class Record(NamedTuple):
    offset: int
    timestamp: int
    key: bytes
    value: bytes | None

    @classmethod
    def of(cls, message: Any) -> Record:
        return cls(message.offset(), message.timestamp()[1], message.key(), message.value())


Logs = dict[Partition, list[Record]]


class Ledger:
    """The acknowledged records. It outlives the brokers."""

    def __init__(self) -> None:
        self._logs: Logs = defaultdict(list)
        self._lock = threading.Lock()
        self._numbers = itertools.count(time.time_ns() // 1_000_000)
        self.aborted: set[Record] = set()

    def write(
        self, producer: Producer, records: Iterable[tuple[Partition, str, int]], abort: bool | None = None
    ) -> None:
        """Sends a record for each partition, key and size, where 0 is a tombstone. `abort` ends a transaction."""
        reports: list[tuple[Any, Partition, Record]] = []

        def report(partition: Partition, sent: Record, error: Any, message: Any) -> None:
            reports.append((error, partition, sent._replace(offset=message.offset())))

        for partition, key, size in records:
            # Each record has its own timestamp.
            number = next(self._numbers) + (AHEAD_MS if partition[0] == "transactional" else 0)
            sent = Record(-1, number, key.encode(), str(number).ljust(size, ".").encode() if size else None)
            on_delivery = partial(report, partition, sent)
            producer.produce(partition[0], sent.value, sent.key, partition[1], on_delivery, timestamp=number)
        expect(producer.flush(TIMEOUT), 0, "records without an acknowledgement")
        expect([error for error, _, _ in reports if error], [], "failed deliveries")
        if abort is not None:
            (producer.abort_transaction if abort else producer.commit_transaction)(TIMEOUT)
        with self._lock:
            for _, partition, record in reports:
                self._logs[partition].append(record)
            if abort:
                self.aborted.update(record for _, _, record in reports)

    def logs(self, *topics: str, committed: bool = True) -> Logs:
        with self._lock:
            hidden = self.aborted if committed else set()
            logs = {each: log for each, log in self._logs.items() if each[0] in topics}
            return {each: [record for record in log if record not in hidden] for each, log in logs.items()}


def partitions(*topics: str) -> list[Partition]:
    return list(itertools.product(topics, PARTITIONS))


def ends(logs: Logs) -> dict[Partition, int]:
    return {each: log[-1].offset + 1 for each, log in logs.items()}


def producer(brokers: Brokers, settings: dict[str, Any] | None = None) -> Producer:
    # With one request in flight, librdkafka reports every record's offset, also after a retry.
    return Producer(brokers.client() | {"enable.idempotence": True, "max.in.flight": 1} | (settings or {}))


class Load:
    """Writes to `plain`, `compacted`, `untiered` and `transactional` in rounds. Every third transaction aborts."""

    def __init__(self, brokers: Brokers, ledger: Ledger, round_seconds: float = ROUND_SECONDS) -> None:
        self._brokers, self._ledger, self._rounds = brokers, ledger, 0
        self._round_seconds = round_seconds
        self._stopping = threading.Event()
        self._pool = ThreadPoolExecutor(1)
        self._task = self._pool.submit(self._run)

    def close(self) -> None:
        """Ends after the current round, and raises any error of the producers."""
        self._stopping.set()
        self._pool.shutdown()
        self._task.result()

    def wait_rounds(self, count: int) -> None:
        target = self._rounds + count
        wait_until(lambda: self._task.done() or self._rounds > target, f"{count} more rounds are acknowledged")
        if self._task.done():
            self._task.result()

    def _run(self) -> None:
        plain, transactional = producer(self._brokers), producer(self._brokers, {"transactional.id": "load"})
        transactional.init_transactions(TIMEOUT)
        while not self._stopping.wait(self._round_seconds):
            n = self._rounds
            records = [(each, "key", 1000) for each in partitions("plain", "untiered") * 4]
            changes = ((f"hot-{n % 3}", 2000), (f"once-{n}", 50), (f"once-{n - 2}", 0))[: 2 if n % 4 else 3]
            records += [(each, *change) for each in partitions("compacted") for change in changes]
            self._ledger.write(plain, records)
            transactional.begin_transaction()
            records = [(each, "key", 1000) for each in partitions("transactional") * 3]
            self._ledger.write(transactional, records, abort=n % 3 == 1)
            self._rounds += 1


class Reader:
    """A consumer for which any error or offset reset is a failure."""

    def __init__(self, brokers: Brokers, settings: dict[str, Any] | None = None) -> None:
        defaults = {"group.id": "unused", "enable.auto.commit": False, "auto.offset.reset": "error"}
        self.consumer = Consumer(brokers.client() | defaults | {"fetch.wait.max.ms": 100} | (settings or {}))
        self._brokers = brokers
        self._read: Logs = defaultdict(list)

    def close(self) -> None:
        self.consumer.close()

    def assign(self, offsets: dict[Partition, int]) -> None:
        self.consumer.assign([TopicPartition(*each, offset) for each, offset in offsets.items()])

    def read_to(self, limits: dict[Partition, int]) -> Logs:
        """Reads until each partition has delivered the record before its limit. Returns all records up to there."""

        def is_done() -> bool:
            self._brokers.check_alive()
            for message in self.consumer.consume(100_000, 0):
                if error := message.error():
                    raise CheckFailed(f"a consumer of {message.topic()}-{message.partition()} got {error}")
                self._read[message.topic(), message.partition()].append(Record.of(message))
            return all(self._read[each] and self._read[each][-1].offset >= end - 1 for each, end in limits.items())

        wait_until(is_done, f"a consumer reaches {limits}")
        return {each: [record for record in self._read[each] if record.offset < end] for each, end in limits.items()}

    def check(self, expected: Logs) -> None:
        for each, log in self.read_to(ends(expected)).items():
            for found, sent in itertools.zip_longest(log, expected[each]):
                expect(found, sent, f"a record of {each}")


def check_records(brokers: Brokers, expected: Logs, settings: dict[str, Any] | None = None) -> None:
    with closing(Reader(brokers, settings)) as reader:
        reader.assign(dict.fromkeys(expected, 0))
        reader.check(expected)
