"""Compares what the brokers serve with what they acknowledged to the load."""

from collections import defaultdict
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, KafkaException, Producer, TopicPartition

from suite.checks import TIMEOUT, CheckFailed, wait_until
from suite.group import SILENT

from . import load

# The offset of each record by its number, in the order of the log.
Log = dict[int, int]
READING = {"group.id": load.GROUP, "enable.auto.commit": False, "enable.partition.eof": True, "fetch.wait.max.ms": 50}
# The load writes at most this many numbers in three seconds.
MAX_UNSYNCED_NUMBERS = 600


class Lost(CheckFailed):
    """Something that was acknowledged is gone."""


def acknowledged(path: Path) -> dict[str, Log]:
    """By topic or group. An offset of -1 is unknown."""
    streams: dict[str, Log] = defaultdict(dict)
    *lines, _unfinished = path.read_text().split("\n")
    for stream, number, offset in map(str.split, lines):
        streams[stream][int(number)] = int(offset)
    return streams


def read(consumer: Any, topic: str, partitions: int) -> list[Log]:
    """Reads the committed records. Each must be intact, in order, and stored once."""
    logs: list[Log] = [{} for _ in range(partitions)]
    unfinished = set(range(partitions))
    consumer.assign([TopicPartition(topic, partition, OFFSET_BEGINNING) for partition in unfinished])

    def has_finished() -> bool:
        for record in consumer.consume(10_000, 0.1):
            if not record.error():
                add(logs[record.partition()], record)
            elif record.error().code() != KafkaError._PARTITION_EOF:
                raise CheckFailed(f"cannot read {topic}: {record.error()}")
            else:
                unfinished.discard(record.partition())
        return not unfinished

    wait_until(has_finished, f"{topic} is read")
    return logs


def add(log: Log, record: Any) -> None:
    number = int(record.value().partition(b" ")[0])
    if record.value() != load.value_of(record.topic(), number) or number <= next(reversed(log), -1):
        raise CheckFailed(
            f"{record.topic()}-{record.partition()} has a changed or repeated record at {record.offset()}"
        )
    log[number] = record.offset()


def require(topic: str, expected: Log, logs: list[Log]) -> None:
    stored = {number: offset for log in logs for number, offset in log.items()}
    if lost := [
        number for number, offset in expected.items() if number not in stored or offset not in (-1, stored[number])
    ]:
        raise Lost(
            f"{len(lost)} of {len(expected)} acknowledged records of {topic} are lost or moved, such as {lost[:3]}"
        )


def forgive_unsynced(consumer: Any, topic: str, expected: Log) -> set[int]:
    """Returns the lost records of a cached topic. Each must be among the last, and its offset must be unused."""
    logs = read(consumer, topic, load.PARTITIONS)
    lost = {number for number in expected if number not in logs[number % load.PARTITIONS]}
    used, newest = [set(log.values()) for log in logs], max(expected)
    for number in lost:
        if number < newest - MAX_UNSYNCED_NUMBERS or expected[number] in used[number % load.PARTITIONS]:
            raise Lost(f"record {number} of {topic} is lost, and it was old or its offset was used again")
    return lost


def unsynced(bootstrap: str, streams: dict[str, Log]) -> dict[str, set[int]]:
    with closing(Consumer({"bootstrap.servers": bootstrap, "logger": SILENT} | READING)) as consumer:
        return {topic: forgive_unsynced(consumer, topic, streams[topic]) for topic in (load.WIDE, load.ROLLING)}


def check_compacted(consumer: Any, expected: Log) -> None:
    (log,) = read(consumer, load.COMPACTED, 1)
    newest = {number % load.COMPACTED_KEYS: number for number in log}
    unreplaced = {
        number: at for number, at in expected.items() if number >= newest.get(number % load.COMPACTED_KEYS, 0)
    }
    require(load.COMPACTED, unreplaced, [log])


def check_transactions(consumer: Any, settings: dict[str, Any], expected: Log) -> None:
    # This ends the transaction that the cut interrupted.
    Producer(settings | {"transactional.id": load.TRANSACTIONAL}).init_transactions(TIMEOUT)
    logs = read(consumer, load.TRANSACTIONAL, load.TRANSACTION_PARTITIONS)
    for log in logs:
        require(load.TRANSACTIONAL, expected, [log])
        if wrong := (log.keys() ^ logs[0].keys()) or set(filter(load.is_aborted, log)):
            raise CheckFailed(f"the transactions {wrong} are visible in part, or although they aborted")


def check_offset(consumer: Any, expected: int) -> None:
    def is_fetched() -> bool:
        # The coordinator may still be loading.
        with suppress(KafkaException):
            (found,) = consumer.committed([TopicPartition(load.WIDE, 0)], timeout=5)
            if not found.error and found.offset < expected:
                raise Lost(f"the committed offset {expected} became {found.offset}")
            return not found.error
        return False

    wait_until(is_fetched, "the committed offset is fetched")


def check(bootstrap: str, streams: dict[str, Log]) -> None:
    settings = {"bootstrap.servers": bootstrap, "logger": SILENT}
    with closing(Consumer(settings | READING)) as consumer:
        for stream, expected in streams.items():
            match stream:
                case load.GROUP:
                    check_offset(consumer, max(expected))
                case load.COMPACTED:
                    check_compacted(consumer, expected)
                case load.TRANSACTIONAL:
                    check_transactions(consumer, settings, expected)
                case _:
                    require(stream, expected, read(consumer, stream, load.PARTITIONS))
